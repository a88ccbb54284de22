//! Describes what a configuration leaves open to other hosts, for the log at startup.
//!
//! An agent cannot close these by itself, because the operator has to distribute a key, certificates or tokens.

use agent_core::acl::DefaultPolicy;

use crate::config::Config;

/// Returns one warning for each way in which a stranger can get in. `requires_key` is whether gossip needs a key.
pub(super) fn exposure_warnings(config: &Config, requires_key: bool) -> Vec<String> {
    let is_open_to_internet = config.network.has_chosen_public_address && config.gossip.allowed.is_empty();
    let strangers = if is_open_to_internet { "any host on the internet" } else { "any host on this network" };
    let denies_by_default = config.access.enabled && config.access.default == DefaultPolicy::Deny;
    let mut warnings = Vec::new();
    if config.is_networked() && !requires_key {
        warnings.push(format!(
            "{strangers} can join this cluster, because no gossip key is required: run `lictor keygen`, and set the \
             result as encrypt on every agent"
        ));
    }
    if config.is_networked() && config.server.enabled && !config.uses_mutual_tls() {
        warnings.push(format!(
            "{strangers} can read and change all data through the RPC port, which ACLs and a gossip key do not protect: \
             set verify_incoming, verify_outgoing and verify_server_hostname in tls.internal_rpc"
        ));
    }
    let exposed_api = config.exposed_api().join(", ");
    if !exposed_api.is_empty() && !denies_by_default {
        warnings.push(format!(
            "any host that reaches the HTTP API on {exposed_api} can use it: set acl.enabled = true and \
             acl.default_policy = \"deny\", or set client_addr to 127.0.0.1"
        ));
    }
    warnings
}
