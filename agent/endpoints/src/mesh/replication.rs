//! Replication of config entries and intentions from the primary datacenter.

use agent_cluster::acl::TokenPurpose;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::{parse_first_json_value, string_field_or_empty};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::intention::Intention;
use agent_mesh_rules::namespaced::NamespacedName;
use agent_mesh_rules::{Entry, Kind};
use agent_wan_rules::replication::records::{CONFIG_ENTRY_COLLECTIONS, is_local_kind};
use serde_json::Value;

use super::may_read;
use crate::ServerApi;
use crate::acl::changes_since;
use crate::routes::{Route, route};

pub(super) const ROUTES: &[Route] = &[route!(GET "/v1/internal/config/records" => list_config_entry_changes)
    .with_permission(Access::Read, Resource::Operator)];

/// Returns the changes since an index, for other datacenters. The result is never filtered, because a partial replica
/// could lack deny rules.
async fn list_config_entry_changes(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let response = changes_since(api, request, CONFIG_ENTRY_COLLECTIONS).await?;
    let reads_all =
        || Entry::iter(&api.store.snapshot(), None).all(|entry| may_read(&request.authorizer, entry.kind, &entry.name));
    // Accept a token with `acl = "write"`, such as the replication token, because it can grant itself any permission.
    request.authorizer.require_rule(|allows| allows(Access::Write, Resource::Acl) || reads_all())?;
    Ok(response)
}

/// Returns the primary datacenter if a write to a config entry must be forwarded there. A write to an existing entry
/// that was created in this datacenter is not forwarded.
pub fn datacenter_to_forward_to(api: &ServerApi, request: &Request) -> Option<String> {
    let primary = api.replication.config_entry_source_datacenter()?;
    let changed = affected_entry(api, request);
    if changed.as_ref().is_some_and(|(kind, _)| is_local_kind(*kind)) {
        return None;
    }
    let stored = changed.and_then(|(kind, name)| api.store.read(|state| Entry::find(state, kind, &name)));
    let is_primarys = match stored {
        Some(entry) => !entry.source.is_empty(),
        None => should_create_entry_in_primary(api, request.authorizer.token()),
    };
    is_primarys.then(|| primary.to_owned())
}

/// Whether a new config entry is created in the primary datacenter, instead of in this one.
///
/// This is normally true. If ACLs are enabled without token replication, it is true only if both of these hold:
///
/// - The request's `token` is resolved by the primary.
/// - This agent's `replication` token is set. This datacenter needs that token to read the entry back from the primary.
fn should_create_entry_in_primary(api: &ServerApi, token: &str) -> bool {
    let access = &api.access;
    access.settings.token_lookup_datacenter().is_none()
        || access.token_without_default_fallback(TokenPurpose::Replication).is_some()
            && access.is_resolved_by_primary(&api.store, token)
}

/// Returns the kind and name of the entry that a request would change.
fn affected_entry(api: &ServerApi, request: &Request) -> Option<(Kind, String)> {
    let body = || parse_first_json_value(&request.body).unwrap_or_default();
    let Some(intention) = request.path.strip_prefix("/v1/connect/intentions") else {
        return match request.path_after_route().split_once('/') {
            Some((wanted, name)) => Some((wanted.parse().ok()?, name.to_owned())),
            None => Entry::decode(&body()).ok().map(|entry| (entry.kind, entry.name)),
        };
    };
    let destination = match intention.trim_start_matches('/') {
        "exact" => NamespacedName::parse(request.parameter("destination")?).ok()?,
        "" => destination_in_body(&body()),
        id => api.store.read(|state| Intention::by_id(state, id))?.destination,
    };
    Some((Kind::ServiceIntentions, destination.config_entry_name()))
}

/// Returns the destination of a new intention.
fn destination_in_body(body: &Value) -> NamespacedName {
    NamespacedName::new(string_field_or_empty(body, "DestinationNS"), string_field_or_empty(body, "DestinationName"))
}
