//! Loads the saved data that proxies and DNS need if no server is reachable after the agent restarts.

use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_cluster::last_known::LastKnownResults;
use agent_dns::LastKnownDns;
use agent_runtime::env::Env;

use super::Settings;
use super::disks::Disks;

/// Loads the saved data. Returns `None` if there is no data directory, or if `acl.down_policy` forbids using saved
/// data.
pub(super) async fn load(settings: &Settings, env: &Env, disks: &dyn Disks) -> Option<Arc<LastKnownResults>> {
    let files = disks.last_known_files(settings.config.data_dir.as_deref()?);
    if !settings.access.may_serve_cached_responses() {
        // `acl.down_policy` forbids using saved data, so the saved files are no longer updated. Erase them, because
        // they would become outdated.
        LastKnownResults::erase(&*files).await;
        return None;
    }
    Some(LastKnownResults::load(env.clone(), files).await)
}

/// Creates the fallback that answers DNS queries from the last known data. Returns `None` if DNS is disabled.
pub(super) fn dns_fallback(
    settings: &Settings,
    store: Arc<LastKnownResults>,
    access: &Arc<AccessControl>,
) -> Option<Arc<LastKnownDns>> {
    let network = &settings.config.network;
    let node = settings.local.node.clone();
    let is_enabled = !network.dns.is_empty() || !network.encrypted_dns.is_empty();
    is_enabled.then(|| Arc::new(LastKnownDns::new(store, Arc::clone(access), &settings.identity.datacenter, node)))
}
