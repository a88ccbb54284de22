//! Starts ACLs on a server: installs the configured management token, and logs if any caller can still bootstrap.

use std::sync::Arc;
use std::time::Duration;

use agent_core::acl::enforcement::bootstrap_disabled_at_index;
use agent_core::watch::Topic;
use agent_endpoints::ServerApi;
use agent_endpoints::acl::{WanPrimaryClient, close_bootstrap_after_salvage, create_initial_management_token};
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Installs the configured management token at startup, and again after each snapshot restore. Never returns if ACLs
/// are enabled.
pub(super) async fn initialize_acls(api: Arc<ServerApi>) {
    if !api.access.settings.enabled {
        return;
    }
    api.access.set_primary(Box::new(WanPrimaryClient(Arc::downgrade(&api))));
    while let Err(error) = close_bootstrap_after_salvage(&api).await {
        tracing::debug!(%error, "could not record that the Raft log was salvaged; retrying");
        sleep(RETRY_DELAY).await;
    }
    loop {
        // Watch for snapshot restores, which change `Topic::Everything`. A restored snapshot may be from before ACLs
        // were enabled, so the management token must then be installed again.
        let restored = api.store.watch(&[Topic::Everything]);
        while let Err(error) = create_initial_management_token(&api).await {
            tracing::debug!(%error, "could not install the initial management token; retrying");
            sleep(RETRY_DELAY).await;
        }
        log_bootstrap_state(&api);
        restored.await;
    }
}

fn log_bootstrap_state(api: &ServerApi) {
    let settings = &api.access.settings;
    if settings.primary.is_empty() && api.store.read(bootstrap_disabled_at_index).is_none() {
        tracing::warn!(
            "ACLs are not bootstrapped: run `lictor acl bootstrap` now, because any caller can run it to get a \
             management token"
        );
    } else if !settings.first_secret.0.is_empty()
        && api.access.resolve_cached(&api.store, &settings.first_secret.0).is_err()
    {
        tracing::warn!("acl.tokens.initial_management is ignored because ACLs are already bootstrapped");
    }
}
