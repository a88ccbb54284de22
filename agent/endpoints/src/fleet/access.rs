//! Authorizes a caller that lacks `acl:write` but has a `fleet` or `rollout` ACL rule. The authorization logic is in
//! [`agent_fleet_rules::access`].

use std::sync::Arc;

use agent_api::definition::{self, Defaults};
use agent_core::acl::ResolvedToken;
use agent_core::acl::rules::ResourceKind;
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::{Definition, ItemKind, Revision, RevisionRecords, store};
use agent_fleet_records::release::ReleasePart;
use agent_fleet_rules::access::{RequiredPermission, RevisionItemAuthorizer, has_policy_changes};
use agent_fleet_rules::rollout::operations::RolloutError;
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::{ApiError, Request};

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
        match request.permissions_to_enforce()?.filter(|token| !token.rights.allows(Access::Write, Resource::Acl)) {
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
