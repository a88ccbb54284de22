//! Opens the data that proxies and DNS need after a restart without servers.

use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_cluster::last_known::LastKnown;
use agent_dns::LastKnownDns;
use agent_runtime::env::Env;

use super::Settings;
use super::disks::Disks;

/// Loads the saved data. Returns `None` without a data directory, and if `acl.down_policy` forbids using such data.
pub(super) async fn load(settings: &Settings, env: &Env, disks: &dyn Disks) -> Option<Arc<LastKnown>> {
    let files = disks.last_known_files(settings.config.data_dir.as_deref()?);
    if !settings.access.may_serve_cached_responses() {
        // The files would miss all changes until the policy is changed back.
        LastKnown::erase(&*files).await;
        return None;
    }
    Some(LastKnown::load(env.clone(), files).await)
}

/// Creates the fallback of DNS; `None` if DNS is disabled.
pub(super) fn dns_fallback(
    settings: &Settings,
    store: Arc<LastKnown>,
    access: &Arc<AccessControl>,
) -> Option<Arc<LastKnownDns>> {
    let (network, node) = (&settings.config.network, settings.local.node.clone());
    let is_enabled = !network.dns.is_empty() || !network.encrypted_dns.is_empty();
    is_enabled.then(|| Arc::new(LastKnownDns::new(store, Arc::clone(access), &settings.identity.datacenter, node)))
}
