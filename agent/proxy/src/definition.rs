//! A proxy's listeners and upstreams, derived from its service registration.

use std::net::IpAddr;
use std::sync::Arc;

use agent_api::definition::Proxy;
use agent_compat::host_port::{join_host_port, split_host_port};
use agent_mesh_rules::routing::{ExposedPath, InboundSettings, UpstreamSettings};
use agent_node_rules::origin::{DefinitionAuthor, Denial, Origin, OriginPolicy, PrivilegedAction};
use serde_json::Value;

/// The default bind address of the inbound listener.
const UNSPECIFIED_ADDRESS: &str = "0.0.0.0";

/// The default address of the local service and of upstream listeners.
const LOOPBACK_ADDRESS: &str = "127.0.0.1";

/// The configuration of one proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySpec {
    /// The name of the proxied service.
    pub service: String,
    /// The listener for other services, if there is one.
    pub inbound: Option<InboundListener>,
    /// The services that the proxied service connects to.
    pub upstreams: Vec<Upstream>,
}

/// The listener for mTLS connections from other services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboundListener {
    /// The bind address, as `IP:PORT`.
    pub listen: String,
    /// The address of the local service, as `HOST:PORT`.
    pub local: String,
    /// The listener's settings from the proxy's service registration.
    pub config: InboundSettings,
    /// The exposed paths in the registration.
    pub exposed: Vec<ExposedPath>,
    /// The author of the registration.
    pub origin: Origin,
    /// The policy that decides which ports may be exposed.
    pub policy: Arc<OriginPolicy>,
    /// The reason why forwarding to the local service is denied; `None` if it is allowed.
    pub denial: Option<Denial>,
}

impl InboundListener {
    /// Returns the paths to expose. These are the registration's paths or, if it has none, the `central` paths from the
    /// config entries.
    ///
    /// Each path forwards to a local port, which the agent's policy may forbid. Each path is therefore paired with the
    /// policy's decision.
    pub(crate) fn effective_exposed_paths<'a>(
        &'a self,
        service: &'a str,
        central: &'a [ExposedPath],
    ) -> impl Iterator<Item = (&'a ExposedPath, Result<(), Denial>)> {
        // Authorize the paths from a config entry as if a hub had written them, because a config entry does not record
        // its author. The author may be a hub, or a token that is limited to this service.
        let (paths, origin) =
            if self.exposed.is_empty() { (central, Origin::Hub) } else { (&self.exposed[..], self.origin) };
        let own_port = split_host_port(&self.local).and_then(|(_, port)| port.parse().ok());
        paths.iter().map(move |path| match own_port == Some(path.local_port) {
            true => (path, Ok(())),
            false => (
                path,
                self.policy
                    .authorize(DefinitionAuthor { origin, service }, PrivilegedAction::ExposePort(path.local_port)),
            ),
        })
    }
}

/// A service that the proxied service connects to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upstream {
    /// The service name.
    pub service: String,
    /// The datacenter; empty for the local one.
    pub datacenter: String,
    /// The peer that exports the service; empty for none.
    pub peer: String,
    /// The local bind address, as `IP:PORT`.
    pub listen: String,
    /// Whether `service` is the name or ID of a prepared query.
    pub is_prepared_query: bool,
    /// This upstream's settings from the proxy's service registration.
    pub config: UpstreamSettings,
}

impl Upstream {
    /// The name in metrics and logs.
    pub(crate) fn label(&self) -> String {
        match non_empty_or(&self.peer, &self.datacenter) {
            "" => self.service.clone(),
            location => format!("{}@{location}", self.service),
        }
    }
}

fn non_empty_or<'a>(text: &'a str, otherwise: &'a str) -> &'a str {
    if text.is_empty() { otherwise } else { text }
}

impl ProxySpec {
    /// Reads a registered proxy: its address, its port and its stored `Proxy` field.
    #[must_use]
    pub fn new(address: &str, port: u16, proxy: &str) -> ProxySpec {
        let proxy = Proxy::from_json(proxy);
        let config = Value::Object(proxy.config.clone().unwrap_or_default());
        let [bind, own_port] = ["bind_address", "bind_port"].map(|name| match &config[name] {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        });
        // Bind to the registered address only if it is an IP address. A host name may resolve to another host.
        let own_address = address.parse::<IpAddr>().map_or(UNSPECIFIED_ADDRESS, |_| address);
        let listen = join_host_port(non_empty_or(&bind, own_address), non_empty_or(&own_port, &port.to_string()));
        let local =
            join_host_port(non_empty_or(&proxy.local_service_address, LOOPBACK_ADDRESS), proxy.local_service_port);
        // Skip unsupported upstreams that earlier versions stored: upstreams in other namespaces, and Unix socket
        // upstreams, which were stored with port 0.
        let upstreams = proxy.upstreams.iter().filter(|upstream| {
            upstream.local_bind_port != 0 && matches!(upstream.destination_namespace.as_str(), "" | "default")
        });
        ProxySpec {
            service: proxy.destination_service_name.clone(),
            inbound: (proxy.local_service_port > 0).then_some(InboundListener {
                listen,
                local,
                config: InboundSettings::read(&config),
                exposed: ExposedPath::read_all(&proxy.expose.clone().into()),
                // Treat the registration like a configuration file: a standalone proxy process has only the permissions
                // of the operator who starts it.
                origin: Origin::File,
                ..InboundListener::default()
            }),
            upstreams: upstreams
                .map(|upstream| Upstream {
                    service: upstream.destination_name.clone(),
                    datacenter: upstream.datacenter.clone(),
                    peer: upstream.destination_peer.clone(),
                    listen: join_host_port(
                        non_empty_or(&upstream.local_bind_address, LOOPBACK_ADDRESS),
                        upstream.local_bind_port,
                    ),
                    is_prepared_query: upstream.destination_type == "prepared_query",
                    config: UpstreamSettings::read(&upstream.config.clone().unwrap_or_default().into()),
                })
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_and_upstreams_are_derived_from_the_registration() {
        let proxy = r#"{"DestinationServiceName": "web", "LocalServicePort": 80, "LocalServiceAddress": "::1",
            "Config": {"bind_port": 9000, "max_inbound_connections": 3}, "Upstreams": [{"DestinationName": "db", "LocalBindPort": 9191, "Datacenter": "dc2",
            "Config": {"limits": {"max_connections": 4}}}, {"DestinationName": "socket"}]}"#;
        let [service, datacenter, listen] = ["db", "dc2", "127.0.0.1:9191"].map(str::to_owned);
        let config = UpstreamSettings { max_connections: Some(4), ..UpstreamSettings::default() };
        let expected = ProxySpec {
            service: "web".to_owned(),
            inbound: Some(InboundListener {
                listen: "0.0.0.0:9000".to_owned(),
                local: "[::1]:80".to_owned(),
                config: InboundSettings { max_connections: Some(3), ..InboundSettings::default() },
                origin: Origin::File,
                ..InboundListener::default()
            }),
            upstreams: vec![Upstream { service, datacenter, listen, config, ..Upstream::default() }],
        };
        assert_eq!(ProxySpec::new("web.example", 21000, proxy), expected);
        assert_eq!(ProxySpec::new("", 21000, r#"{"DestinationServiceName": "web"}"#).inbound, None);
    }
}
