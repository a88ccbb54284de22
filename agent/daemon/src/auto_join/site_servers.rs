//! Finds the servers of a site on the LAN. Any host can respond, so the result is only a hint.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::labels::is_valid_name;
use agent_dns::mdns::{self, Instance, SERVER_SERVICE_TYPE};
use agent_node_rules::auto_join::MdnsQuery;

/// How long responses are collected. The query is sent twice in this time.
const MDNS_BROWSE_DURATION: Duration = Duration::from_secs(3);

/// The servers of one site.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SiteServers {
    /// Their RPC addresses.
    pub addresses: Vec<SocketAddr>,
    /// Their node names, in lowercase.
    pub names: Vec<String>,
}

/// Why the servers of a site were not found.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FindServersError {
    #[error("could not look for the site's server: {0}")]
    Multicast(String),
    #[error(
        "found no server of {0} on the local network: check that the server is running with \
         `announce = true`, and that the firewalls allow UDP port 5353"
    )]
    NoServer(String),
    #[error("found servers of several sites on the local network ({0}): select the site with -datacenter")]
    SeveralSites(String),
}

/// The `key=value` strings with which a server announces its name, its datacenter, its RPC port and its hubs.
pub fn server_mdns_attributes(node: &str, datacenter: &str, rpc_port: u16, hubs: &[String]) -> Vec<String> {
    vec![
        format!("dc={datacenter}"),
        format!("port={rpc_port}"),
        format!("hub={}", hubs.join(",")),
        format!("node={node}"),
    ]
}

/// Returns the servers that claim to belong to a site of `hub`. If `site` is given, only the
/// servers of that site are returned.
///
/// # Errors
/// There is no such server, or `site` is `None` and the servers belong to several sites.
pub async fn find_site_servers(hub: &str, site: Option<&str>) -> Result<SiteServers, FindServersError> {
    let query = MdnsQuery { name: SERVER_SERVICE_TYPE.to_owned(), timeout: MDNS_BROWSE_DURATION, v4: true, v6: true };
    select_site_servers(&mdns::browse_instances(&query).await.map_err(FindServersError::Multicast)?, hub, site)
}

fn select_site_servers(instances: &[Instance], hub: &str, site: Option<&str>) -> Result<SiteServers, FindServersError> {
    let mut sites = BTreeSet::new();
    let mut servers = BTreeSet::new();
    let mut names = Vec::new();
    for instance in instances {
        let port = instance.attribute("port").and_then(|port| port.parse().ok());
        if let (Some(datacenter), Some(hubs), Some(port)) = (instance.attribute("dc"), instance.attribute("hub"), port)
            && is_valid_name(datacenter)
            && hubs.split(',').any(|name| name == hub)
            && site.is_none_or(|site| site.eq_ignore_ascii_case(datacenter))
        {
            sites.insert(datacenter);
            names.extend(instance.attribute("node").map(str::to_lowercase));
            servers.extend(instance.addresses.iter().map(|address| SocketAddr::new(address.ip(), port)));
        }
    }
    if sites.len() > 1 {
        return Err(FindServersError::SeveralSites(Vec::from_iter(sites).join(", ")));
    }
    if servers.is_empty() {
        let wanted = site.map_or_else(|| format!("a site of hub {hub}"), |site| format!("site {site} of hub {hub}"));
        return Err(FindServersError::NoServer(wanted));
    }
    Ok(SiteServers { addresses: servers.into_iter().collect(), names })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(host: u8, datacenter: &str, hubs: &[&str]) -> Instance {
        let hubs: Vec<String> = hubs.iter().map(|hub| (*hub).to_owned()).collect();
        let addresses = vec![([10, 0, 0, host], 8301).into()];
        Instance { addresses, attributes: server_mdns_attributes("Box", datacenter, 8300, &hubs) }
    }

    #[test]
    fn finding_site_servers_needs_a_site_name_if_the_lan_has_several_sites() {
        let lan = [server(1, "shop", &["other", "hub"]), server(2, "office", &[]), server(3, "bakery", &["hub"])];
        let shop = Ok(SiteServers { addresses: vec![([10, 0, 0, 1], 8300).into()], names: vec!["box".into()] });
        assert_eq!(select_site_servers(&lan[..2], "hub", None), shop);
        assert_eq!(select_site_servers(&lan, "hub", Some("Shop")), shop);
        assert_eq!(
            select_site_servers(&lan, "hub", None),
            Err(FindServersError::SeveralSites("bakery, shop".to_owned()))
        );
        assert!(matches!(select_site_servers(&lan, "hub", Some("office")), Err(FindServersError::NoServer(_))));
    }
}
