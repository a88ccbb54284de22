//! The startup banner, printed before the first log line.

use agent_cluster::gossip::has_keyring;
use agent_core::API_VERSION;

use crate::config::Config;

/// Returns the product name to print, based on the executable's name. Scripts wait for lines that contain the product
/// name.
pub fn product_name(program: &str) -> &'static str {
    if program == "consul" { "Consul" } else { "lictor" }
}

/// Returns the banner in Consul's format: version, node, datacenter and addresses.
pub fn banner_text(name: &str, config: &Config, node_id: &str) -> String {
    let port = |port: Option<u16>| port.map_or_else(|| "-1".to_owned(), |port| port.to_string());
    let ports = &config.network.ports;
    let client: Vec<String> = config.network.http.iter().map(ToString::to_string).collect();
    let has_stored_key = config.gossip.keyring_file && config.data_dir.as_deref().is_some_and(has_keyring);
    let rows = [
        ("Version", format!("'{}' (Consul API {API_VERSION})", env!("CARGO_PKG_VERSION"))),
        ("Node ID", format!("'{node_id}'")),
        ("Node name", format!("'{}'", config.identity.node_name)),
        ("Datacenter", format!("'{}'", config.identity.datacenter)),
        ("Server", format!("{} (Bootstrap: {})", config.server.enabled, config.server.bootstrap)),
        (
            "Client Addr",
            format!(
                "[{}] (HTTP: {}, HTTPS: {}, DNS: {})",
                client.join(" "),
                port(ports.http),
                port(ports.https),
                port(ports.dns)
            ),
        ),
        ("Encrypt", format!("Gossip: {}", config.gossip.key.is_some() || has_stored_key)),
        (
            "Cluster Addr",
            format!("{} (LAN: {}, RPC: {})", config.network.advertise, port(ports.serf_lan), port(ports.server)),
        ),
        (
            "Data dir",
            config.data_dir.as_ref().map_or_else(|| "none: memory only".to_owned(), |dir| dir.display().to_string()),
        ),
    ];
    let rows: String = rows.iter().map(|(name, value)| format!("{name:>18}: {value}\n")).collect();
    format!("==> Starting {name} agent...\n{rows}\n==> Log data will now stream in as it occurs:\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_product_name_in_the_banner_depends_on_the_executable_name() {
        let config = Config::dev_for_tests("a");
        for (program, called) in [("consul", "Consul"), ("lictor", "lictor"), ("agent", "lictor")] {
            let first = format!("==> Starting {called} agent...\n");
            assert!(banner_text(product_name(program), &config, "id").starts_with(&first), "{program}");
        }
    }
}
