//! Authorizes a caller that holds a `fleet` or `rollout` rule in place of `acl:write`. The rules are in
//! [`agent_core::fleet::access`].

use std::sync::Arc;

use agent_api::definition::{self, Defaults};
use agent_core::acl::ResolvedToken;
use agent_core::acl::rules::Kind;
use agent_core::digest::Digest;
use agent_core::fleet::access::{ItemAuthorizer, RequiredPermission, changes_policies};
use agent_core::fleet::desired::{Definition, ItemKind, Revision, RevisionId, store};
use agent_core::fleet::release::Part;
use agent_core::fleet::rollout::operations::RolloutError;
use agent_core::state::State;
use agent_http::message::authorize::{Access, PERMISSION_DENIED_MESSAGE, Resource};
use agent_http::message::{ApiError, Request};
use hyper::StatusCode;

use super::blob::run_on_state;
use super::rollout::api_error;
use crate::ServerApi;

/// A caller without `acl:write`.
#[derive(Clone)]
pub(super) struct LimitedCaller(Arc<ResolvedToken>);

/// Returns a 403 error with the given reason.
pub(super) fn denied(reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::FORBIDDEN, format!("{PERMISSION_DENIED_MESSAGE}: {reason}"))
}

impl LimitedCaller {
    /// Returns `None` for a caller with full control. Any other caller must have a rule of the kind `role`.
    pub fn of(request: &Request, role: Kind) -> Result<Option<LimitedCaller>, ApiError> {
        match request.restricting_permissions()?.filter(|token| !token.rights.allows(Access::Write, Resource::Acl)) {
            Some(token) if !token.rights.has_rule(role) => Err(ApiError::denied()),
            token => Ok(token.cloned().map(LimitedCaller)),
        }
    }

    fn authorizer<'a>(&'a self, state: &'a State) -> ItemAuthorizer<'a> {
        ItemAuthorizer { state, token: &self.0.rights, definition_needs }
    }

    /// Authorizes storing a revision whose content has been uploaded.
    pub fn authorize_storing_revision(&self, state: &State, base: RevisionId, new: &Revision) -> Result<(), ApiError> {
        // Call `authorize_content_reuse` first, because the errors of `require_change` can quote the content.
        self.authorizer(state).authorize_content_reuse(new).map_err(denied)?;
        self.authorizer(state).require_change(&stored_revision(state, base)?, new).map_err(denied)
    }

    /// Authorizes rolling out one stored revision in place of another.
    pub async fn require_change(&self, api: &ServerApi, from: RevisionId, to: RevisionId) -> Result<(), ApiError> {
        let caller = self.clone();
        let authorize = move |state: &State| {
            let (old, new) = (stored_revision(state, from)?, stored_revision(state, to)?);
            caller.authorizer(state).require_change(&old, &new).map_err(denied)
        };
        run_on_revisions(api, authorize).await?
    }

    /// Authorizes the upload of a release file. The caller needs permission to assign either an agent release or a
    /// configuration release.
    pub fn require_release_upload(&self) -> Result<(), ApiError> {
        match Part::ALL.into_iter().any(|part| self.0.rights.allows(Access::Write, Resource::Key(part.key()))) {
            true => Ok(()),
            false => Err(denied("uploading a release needs write on the keys below \"lictor-release/\"")),
        }
    }

    /// Authorizes reading stored content.
    pub async fn require_readable(self, api: &ServerApi, digest: Digest) -> Result<(), ApiError> {
        let is_readable = run_on_revisions(api, move |state| self.authorizer(state).may_read_content(&digest)).await?;
        if is_readable { Ok(()) } else { Err(denied("the token may not read any item with this content")) }
    }
}

/// Whether two stored revisions differ in their ACL policies.
pub(super) async fn policies_differ(api: &ServerApi, one: RevisionId, other: RevisionId) -> Result<bool, ApiError> {
    let compare = move |state: &State| -> Result<bool, ApiError> {
        Ok(changes_policies(&stored_revision(state, one)?, &stored_revision(state, other)?))
    };
    run_on_revisions(api, compare).await?
}

async fn run_on_revisions<T: Send + 'static>(
    api: &ServerApi,
    work: impl FnOnce(&State) -> T + Send + 'static,
) -> Result<T, ApiError> {
    run_on_state(api, api.store.read(store::stored_bytes), work).await
}

fn stored_revision(state: &State, id: RevisionId) -> Result<Revision, ApiError> {
    state.revision(id).ok_or_else(|| api_error(RolloutError::UnknownRevision(id)))
}

/// Returns the permissions that a service or a check needs.
fn definition_needs(kind: ItemKind, content: &[u8]) -> Vec<RequiredPermission> {
    let Ok(Definition { body, .. }) = serde_json::from_slice(content) else {
        return vec![RequiredPermission::WriteAcls];
    };
    // Require `acl:write` if the definition refers to a node's secret, because a check can send that secret to any
    // address and no ACL rule covers such secrets. Also require `acl:write` for the escape `$${`, because the escape
    // could become a secret reference when placeholders are expanded.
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
