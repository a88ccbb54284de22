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

/// The delay between attempts to resolve the tokens of the stored registrations.
const TOKEN_RESOLUTION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(60));

/// Looks up the token of each stored API registration. If the token has `agent:write`, changes the registration's
/// origin to administrator. Registrations that already have that origin are skipped.
///
/// A token lookup can fail, for example while no server is reachable. The lookup is then retried for as long as a
/// registration still needs it. Returns when no lookups remain.
pub(super) async fn restore_administrator_origins(api: Arc<Api>) {
    if !api.access.settings.enabled {
        return;
    }
    if let Api::Server(server) = &*api {
        server.store.wait_for_import().await;
    }
    let mut pending: Vec<String> =
        api.local.view().promotable_registration_tokens().into_iter().map(str::to_owned).collect();
    let mut backoff = TOKEN_RESOLUTION_BACKOFF;
    while !pending.is_empty() {
        for token in std::mem::take(&mut pending) {
            match token_has_agent_write(&api, &token).await {
                // Mark this token's registrations as made by an administrator. If saving that fails, ignore the error,
                // because this task runs again at the agent's next start.
                Some(true) => _ = api.local.send(Input::Promote(Secret(token))).await,
                None if api.local.view().promotable_registration_tokens().contains(token.as_str()) => {
                    pending.push(token)
                }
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
