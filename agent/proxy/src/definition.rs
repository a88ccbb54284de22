//! What a proxy is to do, by the registration of its service.

use std::net::IpAddr;

use agent_api::call::text;
use agent_api::definition::Proxy;
use agent_core::mesh::proxy_policy::{inbound_limit, upstream_limit};
use agent_runtime::dial::joined;
use serde_json::Value;

/// Where a proxy listens where nobody says.
const EVERYWHERE: &str = "0.0.0.0";

/// Where it listens for its own service.
const HERE: &str = "127.0.0.1";

/// What a proxy does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxied {
    /// The service that it stands for.
    pub service: String,
    /// How others reach it; `None` where they don't.
    pub inbound: Option<Inbound>,
    /// What the service reaches.
    pub upstreams: Vec<Upstream>,
}

/// Connections of others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inbound {
    /// Where they come in, `IP:PORT`.
    pub listen: String,
    /// Where the service is, `HOST:PORT`.
    pub local: String,
    /// The connection limit in the registration.
    pub connections_max: Option<usize>,
}

/// A service that the proxied one reaches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Upstream {
    /// Its name.
    pub service: String,
    /// Where to look for it; empty for here.
    pub datacenter: String,
    /// The peer that exports it; empty for none.
    pub peer: String,
    /// Where connections to it come in, `IP:PORT`.
    pub listen: String,
    /// The connection limit in the registration.
    pub connections_max: Option<usize>,
}

fn or<'a>(text: &'a str, otherwise: &'a str) -> &'a str {
    if text.is_empty() { otherwise } else { text }
}

impl Proxied {
    /// By a registered proxy: its address and port, and its `Proxy` as JSON text.
    #[must_use]
    pub fn new(address: &str, port: u16, proxy: &str) -> Proxied {
        let proxy = Proxy::from_json(proxy);
        let config = Value::Object(proxy.config.clone().unwrap_or_default());
        let (bind, own_port) = (text(&config, "bind_address"), text(&config, "bind_port"));
        // A name stands for an address that may be another host's.
        let own_address = address.parse::<IpAddr>().map_or(EVERYWHERE, |_| address);
        let listen = joined(or(&bind, own_address), or(&own_port, &port.to_string()));
        let local = joined(or(&proxy.local_service_address, HERE), proxy.local_service_port);
        let upstreams = proxy.upstreams.iter().filter(|upstream| upstream.destination_type != "prepared_query");
        // Earlier versions stored upstreams for other namespaces, and Unix socket upstreams as port 0.
        let upstreams = upstreams.filter(|upstream| {
            upstream.local_bind_port != 0 && matches!(upstream.destination_namespace.as_str(), "" | "default")
        });
        Proxied {
            service: proxy.destination_service_name.clone(),
            inbound: (proxy.local_service_port > 0).then_some(Inbound {
                listen,
                local,
                connections_max: inbound_limit(&config),
            }),
            upstreams: upstreams
                .map(|upstream| Upstream {
                    service: upstream.destination_name.clone(),
                    datacenter: upstream.datacenter.clone(),
                    peer: upstream.destination_peer.clone(),
                    listen: joined(or(&upstream.local_bind_address, HERE), upstream.local_bind_port),
                    connections_max: upstream_limit(&upstream.config.clone().unwrap_or_default().into()),
                })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_does_what_its_registration_says() {
        let proxy = r#"{"DestinationServiceName": "web", "LocalServicePort": 80, "LocalServiceAddress": "::1",
            "Config": {"bind_port": 9000, "max_inbound_connections": 3}, "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191, "Datacenter": "dc2",
            "Config": {"limits": {"max_connections": 4}}}, {"DestinationName": "socket"}]}"#;
        let [service, datacenter, listen] = ["db", "dc2", "127.0.0.1:9191"].map(str::to_owned);
        let expected = Proxied {
            service: "web".to_owned(),
            inbound: Some(Inbound {
                listen: "0.0.0.0:9000".to_owned(),
                local: "[::1]:80".to_owned(),
                connections_max: Some(3),
            }),
            upstreams: vec![Upstream { service, datacenter, peer: String::new(), listen, connections_max: Some(4) }],
        };
        assert_eq!(Proxied::new("web.example", 21000, proxy), expected);
        assert_eq!(Proxied::new("", 21000, r#"{"DestinationServiceName": "web"}"#).inbound, None);
    }
}
