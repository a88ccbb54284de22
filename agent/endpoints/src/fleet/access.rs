//! Authorizes a caller that lacks `acl:write` but has a `fleet` or `rollout` ACL rule. The authorization logic is in
//! [`agent_fleet_rules::access`].

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_api::definition::{self, Defaults};
use agent_core::acl::record::Record;
use agent_core::acl::resolve::{TokenResolutionContext, resolve};
use agent_core::acl::rules::ResourceKind;
use agent_core::acl::{DefaultPolicy, ResolvedToken};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::Collection;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::desired::plan::changed_assignments;
use agent_fleet_records::desired::{Definition, ItemKind, Revision, RevisionRecords, store};
use agent_fleet_records::release::ReleasePart;
use agent_fleet_rules::access::{RequiredPermission, RevisionItemAuthorizer, has_policy_changes};
use agent_fleet_rules::rollout::operations::RolloutError;
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request};
use agent_wan_rules::replication::records::is_local_token;

use super::blob::spawn_blocking_if_large;
use super::rollout::api_error;
use crate::ServerApi;

/// A caller without `acl:write`.
#[derive(Clone)]
pub(super) struct UnprivilegedCaller(Arc<ResolvedToken>);

impl UnprivilegedCaller {
    /// Identifies a caller that lacks `acl:write`. Returns `None` if the caller has `acl:write` or is not restricted by
    /// ACLs, and so needs no further checks.
    ///
    /// `role` is the kind of ACL rule that the route requires: `fleet` or `rollout`. A caller that has neither
    /// `acl:write` nor a rule of that kind is denied.
    pub fn of(request: &Request, role: ResourceKind) -> Result<Option<UnprivilegedCaller>, ApiError> {
        UnprivilegedCaller::with_token(request.permissions_to_enforce()?, role)
    }

    fn with_token(
        token: Option<&Arc<ResolvedToken>>,
        role: ResourceKind,
    ) -> Result<Option<UnprivilegedCaller>, ApiError> {
        match token.filter(|token| !token.rights.allows(Access::Write, Resource::Acl)) {
            Some(token) if !token.rights.has_rule(role) => Err(permission_denied_error(format!(
                "the token lacks permission '{}:write' or 'acl:write'",
                role.resource_keyword()
            ))),
            token => Ok(token.cloned().map(UnprivilegedCaller)),
        }
    }

    fn authorizer<'a>(&'a self, state: &'a State) -> RevisionItemAuthorizer<'a> {
        RevisionItemAuthorizer { state, token: &self.0.rights, definition_needs: permissions_for_definition }
    }

    /// Authorizes storing a revision whose content has been uploaded.
    pub fn authorize_storing_revision(&self, state: &State, base: RevisionId, new: &Revision) -> Result<(), ApiError> {
        // The new revision can refer, by digest, to content that is already stored. Check first that the caller may
        // read that content, because an error from `authorize_change` can quote it.
        self.authorizer(state).authorize_content_references(new).map_err(permission_denied_error)?;
        self.authorizer(state).authorize_change(&stored_revision(state, base)?, new).map_err(permission_denied_error)
    }

    /// Authorizes rolling out one stored revision in place of another.
    pub async fn authorize_revision_change(
        &self,
        api: &ServerApi,
        from: RevisionId,
        to: RevisionId,
    ) -> Result<(), ApiError> {
        let caller = self.clone();
        let authorize = move |state: &State| {
            let old = stored_revision(state, from)?;
            let new = stored_revision(state, to)?;
            caller.authorizer(state).authorize_change(&old, &new).map_err(permission_denied_error)
        };
        spawn_blocking_if_blobs_are_large(api, authorize).await?
    }

    /// Authorizes the upload of a release file. The caller needs write access to the key `lictor-release/agent` or
    /// `lictor-release/config`.
    pub fn authorize_release_upload(&self) -> Result<(), ApiError> {
        match ReleasePart::ALL.into_iter().any(|part| self.0.rights.allows(Access::Write, Resource::Key(part.key()))) {
            true => Ok(()),
            false => {
                Err(permission_denied_error("uploading a release needs write on the keys below \"lictor-release/\""))
            }
        }
    }

    /// Authorizes reading the blob with this `digest`, which holds the content of a revision's item.
    pub async fn authorize_blob_read(self, api: &ServerApi, digest: Digest) -> Result<(), ApiError> {
        let is_readable =
            spawn_blocking_if_blobs_are_large(api, move |state| self.authorizer(state).may_read_content(&digest))
                .await?;
        if is_readable {
            Ok(())
        } else {
            Err(permission_denied_error("the token may not read any item with this content"))
        }
    }
}

/// Authorizes replacing the revision `from` with `to` in the other datacenters that this changes. The token must
/// permit the change in each of them, as it would have to if that datacenter were the hub.
///
/// `role` is [`ResourceKind::Rollout`] for an undo, which needs no permissions for the items.
pub(super) async fn authorize_in_other_datacenters(
    api: &ServerApi,
    request: &Request,
    role: ResourceKind,
    [from, to]: [RevisionId; 2],
) -> Result<(), ApiError> {
    if request.permissions_to_enforce()?.is_none() || api.store.read(State::selected_datacenters_index) == 0 {
        return Ok(());
    }
    let own = api.identity.datacenter.clone();
    let secret = request.authorizer.token().to_owned();
    let now_ms = api.env.clock.wall_ms();
    let authorize = move |state: &State| {
        let revisions = [stored_revision(state, from)?, stored_revision(state, to)?];
        let mut authorized = BTreeSet::new();
        for datacenter in other_changed_datacenters(state, &revisions, &own) {
            let denied = |why: &str| {
                permission_denied_error(format!("the revision selects the datacenter {datacenter:?}, where {why}"))
            };
            let is_global =
                Record::by_name(state, Collection::AclToken, &secret).is_some_and(|token| !is_local_token(&token));
            // The hub does not know the default policy of another datacenter.
            let context = TokenResolutionContext { datacenter: datacenter.clone(), default: DefaultPolicy::Deny };
            let token = resolve(state, &secret, now_ms, &context).filter(|_| is_global);
            let token = Arc::new(token.ok_or_else(|| denied("the token is not valid: use a global token"))?);
            if !authorized.insert(token.mark) {
                continue;
            }
            let resource = if role == ResourceKind::Rollout { Resource::Rollout } else { Resource::Fleet };
            let caller = UnprivilegedCaller::with_token(Some(&token), role)
                .ok()
                .filter(|_| token.rights.allows(Access::Write, resource));
            let caller = caller
                .ok_or_else(|| denied(&format!("the token lacks permission '{}:write'", role.resource_keyword())))?;
            if let Some(caller) = caller.filter(|_| role == ResourceKind::Fleet) {
                let change = caller.authorizer(state).authorize_change(&revisions[0], &revisions[1]);
                change.map_err(|error| denied(&error.to_string()))?;
            }
        }
        Ok(())
    };
    spawn_blocking_if_blobs_are_large(api, authorize).await?
}

/// The members of the federation that the changed assignments select. A pattern stands for the members that join later,
/// in which only policies without `Datacenters` are sure to apply.
fn other_changed_datacenters(state: &State, [from, to]: &[Revision; 2], own: &str) -> BTreeSet<String> {
    let changed = changed_assignments(from, to).into_iter().flatten().flatten();
    let patterns: BTreeSet<&str> =
        changed.flat_map(|assignment| assignment.datacenters.values()).map(String::as_str).collect();
    let mut names = state.selectable_datacenters(own);
    names.retain(|name| patterns.iter().any(|pattern| agent_compat::go::matches(pattern, name)));
    names.extend(patterns.into_iter().map(str::to_owned));
    names.remove(own);
    names
}

/// Whether two stored revisions differ in their ACL policies.
pub(super) async fn policies_differ(api: &ServerApi, one: RevisionId, other: RevisionId) -> Result<bool, ApiError> {
    let compare = move |state: &State| -> Result<bool, ApiError> {
        Ok(has_policy_changes(&stored_revision(state, one)?, &stored_revision(state, other)?))
    };
    spawn_blocking_if_blobs_are_large(api, compare).await?
}

async fn spawn_blocking_if_blobs_are_large<T: Send + 'static>(
    api: &ServerApi,
    work: impl FnOnce(&State) -> T + Send + 'static,
) -> Result<T, ApiError> {
    spawn_blocking_if_large(api, api.store.read(store::stored_bytes), work).await
}

fn stored_revision(state: &State, id: RevisionId) -> Result<Revision, ApiError> {
    state.revision(id).ok_or_else(|| api_error(RolloutError::UnknownRevision(id)))
}

/// Returns the permissions that a service or a check needs.
fn permissions_for_definition(kind: ItemKind, content: &[u8]) -> Vec<RequiredPermission> {
    let Ok(Definition { body, .. }) = serde_json::from_slice(content) else {
        return vec![RequiredPermission::WriteAcls];
    };
    // A definition can use one of the node's secrets with `${secret:`. A check could send that secret to any address,
    // and no ACL rule covers a node's secrets, so require `acl:write`.
    //
    // Do the same for the escape sequence `$${`. Placeholder expansion turns it into `${`, so it could be used to build
    // `${secret:` later.
    let text = body.to_string();
    if text.contains("${secret:") || text.contains("$${") {
        return vec![RequiredPermission::WriteAcls];
    }
    if kind == ItemKind::Check {
        // A check with a `service_id` needs write access to all services, because only the node knows which service has
        // that ID.
        return match definition::decode_check(&body, &Defaults::file()) {
            Ok(check) if check.service_id.is_empty() => vec![RequiredPermission::WriteAllNodes],
            Ok(_) => vec![RequiredPermission::WriteAllServices],
            Err(_) => vec![RequiredPermission::WriteAllNodes, RequiredPermission::WriteAllServices],
        };
    }
    let Ok(services) = definition::decode_services(&body, &Defaults::file()) else {
        return vec![RequiredPermission::WriteAllServices];
    };
    let names = services.iter().flat_map(|spec| [Some(spec.service.name.clone()), spec.service.proxy_destination()]);
    // A name that contains a placeholder can expand to any name, so it needs write access to all services.
    let need = |name: String| {
        if name.contains("${") { RequiredPermission::WriteAllServices } else { RequiredPermission::WriteService(name) }
    };
    names.flatten().map(need).collect()
}
