//! Finds the stored registrations that were made with an administrator's token (`agent:write`).
//!
//! Version 0.7 stored the token of a registration, but not the registration's origin. Without this task, such
//! registrations would lose their privileges in an upgrade even if their token still has `agent:write`. Checks would
//! then fail, and mesh traffic would stop.

use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::local::Input;
use agent_core::secret::Secret;
use agent_endpoints::Api;
use agent_http::message::authorize::{Access, Resource};
use tokio::time::sleep;

/// The delay before a token is resolved again.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(60));

/// Resolves the token of each unprivileged registration. If the token has `agent:write`, changes the registration's
/// origin to administrator. Returns when each token is either resolved or not used by any remaining unprivileged
/// registration.
pub(super) async fn promote_registrations_with_agent_write(api: Arc<Api>) {
    if !api.access.settings.enabled {
        return;
    }
    let mut pending: Vec<String> = api.local.view().unprivileged_tokens().into_iter().map(str::to_owned).collect();
    let mut backoff = BACKOFF;
    while !pending.is_empty() {
        for token in std::mem::take(&mut pending) {
            match token_has_agent_write(&api, &token).await {
                // If the new origin cannot be saved, the next start resolves the token again.
                Some(true) => _ = api.local.send(Input::Promote(Secret(token))).await,
                None if api.local.view().unprivileged_tokens().contains(token.as_str()) => pending.push(token),
                Some(false) | None => {}
            }
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Whether a token has `agent:write` on this node. `None` if the token is unknown, or if no server has confirmed its
/// permissions.
async fn token_has_agent_write(api: &Api, secret: &str) -> Option<bool> {
    let permissions = match api {
        Api::Server(server) => server.access.resolve(&server.store, secret).await,
        Api::Client(client) => client.permissions(secret).await,
    };
    let token = permissions.ok()?.filter(|token| !token.is_from_down_policy())?;
    Some(token.rights.allows(Access::Write, Resource::Agent(&api.identity.node_name)))
}
