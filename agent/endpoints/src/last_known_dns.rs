//! The task that saves DNS data, so that the agent can answer DNS queries after a restart while no server is reachable.
//!
//! DNS lookups trigger the task, so on an idle agent the task sends and writes nothing.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::{TokenPermissions, TokenPurpose};
use agent_core::backoff::Backoff;
use agent_dns::LastKnownDns;
use tokio::time::sleep;

use crate::Api;

/// The delay between a DNS lookup and saving the service's instances. The lookup starts a subscription, which needs
/// this time to receive the instances.
const SAVE_DELAY_AFTER_LOOKUP: Duration = Duration::from_secs(1);

/// The minimum time between two saves of the queried services' instances and the DNS token's permissions.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The backoff while the DNS token cannot be resolved.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Saves the instances of recently queried services and the DNS token's permissions in `dns`, and keeps them current.
/// Runs until the future is dropped.
pub async fn save_dns_data(api: Arc<Api>, dns: Arc<LastKnownDns>) {
    let local = api.local.clone();
    dns.set_local_services(move || local.view());
    tokio::select! {
        biased;
        () = dns.wait_until_save_needed() => {}
        () = wait_for_any_local_service(&api) => {}
    }
    let mut backoff = BACKOFF;
    loop {
        sleep(SAVE_DELAY_AFTER_LOOKUP).await;
        let token = api.access.token(TokenPurpose::Dns);
        let token_changed = api.access.wait_for_token_change(TokenPurpose::Dns);
        dns.save_instances(&api.subscriptions.views).await;
        if api.access.settings.enabled {
            let Some(permissions) = dns_permissions(&api, &token).await else {
                sleep(backoff.next_delay()).await;
                continue;
            };
            backoff.reset();
            dns.save_permissions(&token, permissions).await;
        }
        sleep(SAVE_INTERVAL - SAVE_DELAY_AFTER_LOOKUP).await;
        tokio::select! {
            biased;
            () = dns.wait_until_save_needed() => {}
            () = token_changed => {}
        }
    }
}

async fn wait_for_any_local_service(api: &Api) {
    let mut view = api.local.view();
    while view.services.is_empty() {
        view = api.local.wait_for_view_change(view.version).await;
    }
}

/// Returns the ACL permissions that apply to DNS queries with `token`. Returns `None` during an outage.
async fn dns_permissions(api: &Api, token: &str) -> Option<TokenPermissions> {
    let permissions = match api {
        Api::Server(server) if !server.store.is_ready_for_stale_reads() => return None,
        Api::Server(server) => {
            server.access.resolve_dns_tokens(&server.store, token).await;
            server.access.dns_permissions(&server.store, token)
        }
        Api::Client(client) => match client.fetch_current_permissions(token).await? {
            Ok(permissions) => permissions,
            // DNS treats an unknown token as the anonymous token.
            Err(_) => client.fetch_current_permissions("").await?.ok()?,
        },
    };
    Some(permissions).filter(|permissions| !permissions.as_ref().is_some_and(|token| token.is_from_down_policy()))
}
