//! ACL replication: secondary datacenters replicate tokens, policies and roles from the primary.

use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_http::message::decode::{field_of, parse_first_json_value};
use agent_http::message::{ApiError, Request, Response};
use agent_wan_rules::replication::records::{
    ACL_COLLECTIONS, ReplicaSummary, changed_records_since, source_datacenter_of,
};
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use super::require_acls_enabled;
use crate::kv::parse_uint_parameter;
use crate::read::{ReadOptions, read};
use crate::{ServerApi, view};

/// Returns the ACL changes since an index, including secrets, for secondary datacenters.
pub(super) async fn list_acl_changes(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    changes_since(api, request, ACL_COLLECTIONS).await
}

/// Returns the changes to `collections` since an index.
pub async fn changes_since(
    api: &ServerApi,
    request: &Request,
    collections: &[Collection],
) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let since = parse_uint_parameter(request, "since")?.unwrap_or(0);
    let summary = request.parameter("summary").filter(|_| since == 0).map(str::parse::<ReplicaSummary>).transpose();
    let summary = summary.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let topics = || collections.iter().copied().map(Topic::documents).collect();
    // The caller sends the index of the previous response as `since`. A response's index is never below `index_min`,
    // the last change to the caller's token. If the token changed more recently than these collections, `since` is
    // therefore ahead of them. `changed_records_since` would take that as a reason to return all records. To avoid
    // this, use the index of the collections' last change instead.
    let ask = |state: &State| {
        let changed =
            collections.iter().map(|collection| state.last_document_change_index(*collection)).max().unwrap_or(0);
        changed_records_since(state, collections, if since == options.index_min { since.min(changed) } else { since })
    };
    let mut found = read(api, &options, topics, ask).await?;
    if !api.access.settings.primary.is_empty() {
        // This datacenter is still a secondary, so it has not taken over the records of its source.
        found.value.former_primaries.clear();
    }
    if let Some(summary) = summary {
        summary.omit_known_records(&mut found.value);
    }
    let encoded = found.value.encode().map_err(ApiError::internal)?;
    Ok(found.add_read_headers(Response::text(StatusCode::OK, encoded)))
}

/// Returns the leader's ACL replication status.
pub(super) async fn acl_replication_status(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    require_acls_enabled(api)?;
    crate::wan::require_replicating_leader(api)?;
    let copy = api.replication.acl_progress(&api.wan);
    let (running, index) = copy.as_ref().map_or((false, 0), |copy| (copy.error.is_empty(), copy.index));
    let time = |at: Option<u64>| at.map_or("0001-01-01T00:00:00Z".to_owned(), view::format_consul_time);
    let view = json!({
        "Enabled": copy.is_some(),
        "Running": running,
        "SourceDatacenter": copy.as_ref().map_or("", |copy| &copy.datacenter),
        "ReplicationType": if copy.is_some() { "tokens" } else { "" },
        "ReplicatedIndex": index,
        "ReplicatedRoleIndex": index,
        "ReplicatedTokenIndex": index,
        "LastSuccess": time(copy.as_ref().and_then(|copy| copy.succeeded_ms)),
        "LastError": time(copy.as_ref().and_then(|copy| copy.failed_ms)),
    });
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Returns the remote datacenter that owns the token, policy or role being written, if any. A new record belongs to the
/// primary datacenter, unless it is a local token. So does a replica, even if it came from a former primary.
pub fn owning_datacenter(api: &ServerApi, request: &Request, collection: Collection) -> Option<String> {
    let primary = api.access.settings.replication_source_datacenter()?;
    let id = request.path_after_route().split('/').next().unwrap_or_default();
    if !id.is_empty() {
        let known = api.store.read(|state| Record::by_id(state, collection, id));
        return match known {
            Some(record) => source_datacenter_of(&record).map(|_| primary.to_owned()),
            None => Some(primary.to_owned()),
        };
    }
    let stays = request.method == Method::PUT && collection == Collection::AclToken && wants_local_token(request);
    (!stays).then(|| primary.to_owned())
}

/// Whether the body of a token write sets `Local`.
pub(super) fn wants_local_token(request: &Request) -> bool {
    field_of(&parse_first_json_value(&request.body).unwrap_or_default(), "Local") == Some(&Value::Bool(true))
}
