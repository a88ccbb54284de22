//! The gateways that an agent runs.
//!
//! ```text
//! client ──▶ ingress ══ mTLS ══▶ sidecar ──▶ service
//! service ──▶ sidecar ══ mTLS ══▶ terminating ──▶ external service
//! ```
//!
//! An ingress or API gateway accepts traffic on its listeners, and forwards it into the mesh with the proxy's upstream
//! clients. A terminating gateway listens on one port, and passes each connection to the inbound proxy of one of its
//! linked services. Both kinds keep their configuration while the servers are unreachable.

mod certificates;
mod dead_visitors;
mod ingress;
mod overload;
mod terminating;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use agent_api::definition::Proxy;
use agent_api::{BlockingQuery, Rejection};
use agent_compat::host_port::join_host_port;
use agent_core::state::catalog::TERMINATING_SERVICE_KIND;
use agent_core::state::tables::Service;
use agent_mesh_rules::gateway::{self, Snapshot};
use agent_mesh_rules::routing::InboundSettings;
use agent_node_rules::pressure::Level;
use agent_runtime::env::BoxFuture;
use agent_runtime::task::SpawnBoxed;
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::overload::GatewayCapacity;
use crate::source::{log_failure, next_value};
use crate::{Endpoint, LeafCertificate, ProxyDependencies};

/// The data that a gateway reads from its agent, in addition to the data that a proxy reads.
pub trait GatewaySource: Send + Sync {
    /// Watches the configuration of a gateway.
    fn snapshot(&self, kind: &str, name: &str) -> BlockingQuery<Snapshot>;

    /// Watches the non-critical instances of a service that is outside the mesh.
    fn external_instances(&self, service: &str) -> BlockingQuery<Vec<Endpoint>>;

    /// Watches a service that is outside the mesh, and returns its instances on failed nodes.
    fn failed_external_instances(&self, service: &str) -> BlockingQuery<Vec<Endpoint>>;

    /// Watches the gateway's leaf certificate. Each call gets a newly signed certificate instead of a cached one, so
    /// that the certificate has the gateway's current DNS names.
    fn listener_certificate(&self, gateway: &str) -> BlockingQuery<LeafCertificate>;

    /// Whether `port` on the agent's own host is a forbidden destination for `service`. `service` is one of the
    /// external services that a terminating gateway forwards to.
    fn is_local_port_forbidden(&self, service: &str, port: u16) -> bool;

    /// Watches the agent's load shedding level; `None` if the agent has no memory limit.
    fn shedding_level(&self) -> Option<watch::Receiver<Level>>;

    /// Reports that client traffic has increased the agent's memory usage by at most `bytes`. During a burst of
    /// traffic, these reports make the agent check its memory usage earlier than scheduled.
    fn record_input(&self, bytes: u64);
}

/// The registration of a gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GatewaySpec {
    kind: String,
    name: String,
    address: IpAddr,
    /// The registered port. Only a terminating gateway listens on it.
    port: u16,
    max_connections: Option<usize>,
}

impl GatewaySpec {
    /// Reads a registered service; `None` if it is not a gateway.
    ///
    /// # Errors
    /// The registration has an invalid or unsupported setting for the gateway's address or port.
    pub fn new(service: &Service) -> Option<Result<GatewaySpec, String>> {
        gateway::KINDS.contains(&service.kind.as_str()).then(|| {
            let config = Value::Object(Proxy::from_json(&service.proxy_json).config.unwrap_or_default());
            // Reject this unsupported setting, because ignoring it would open a port on an address that the operator
            // has excluded.
            if config["envoy_gateway_no_default_bind"] == true || config["envoy_gateway_no_default_bind"] == "true" {
                return Err("envoy_gateway_no_default_bind is not supported: set proxy.config.bind_address".to_owned());
            }
            if service.kind == TERMINATING_SERVICE_KIND && service.port == 0 {
                return Err("a terminating gateway needs a port".to_owned());
            }
            let address = match &config["bind_address"] {
                Value::Null => service.address.parse().ok().or(Some(IpAddr::from([0; 4]))),
                address => address.as_str().and_then(|address| address.parse().ok()),
            };
            let address = address.ok_or("proxy.config.bind_address must be an IP address")?;
            let kind = service.kind.clone();
            let name = service.name.clone();
            let max_connections = InboundSettings::read(&config).max_connections;
            Ok(GatewaySpec { kind, name, address, port: service.port, max_connections })
        })
    }

    /// The settings in the registration, which override those in config entries.
    fn inbound_settings(&self) -> InboundSettings {
        InboundSettings { max_connections: self.max_connections, ..InboundSettings::default() }
    }

    fn listen_address(&self, port: u16) -> String {
        join_host_port(&self.address.to_string(), port)
    }
}

/// A gateway's registration, together with the data sources and limits that it needs to run.
pub struct Gateway {
    /// The registration.
    pub spec: GatewaySpec,
    /// The dependencies that the agent also gives to an ordinary proxy. `host.source` queries the agent with the
    /// gateway's ACL token.
    pub host: ProxyDependencies,
    /// The source of gateway-specific data.
    pub source: Arc<dyn GatewaySource>,
    /// The limits that this gateway shares with the agent's other gateways.
    pub capacity: Arc<GatewayCapacity>,
    /// The only directory from which config entries can make the gateway read a private key.
    pub key_directory: Option<PathBuf>,
}

/// The current configuration. The channel closes when the gateway is to stop.
type Snapshots = watch::Receiver<Snapshot>;

impl Gateway {
    /// Runs the gateway until `stop` resolves, and then drains its connections. Until then, `is_denied` says whether
    /// the gateway serves no traffic because ACLs reject its token.
    pub fn run<'a>(self, is_denied: watch::Sender<bool>, stop: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let gateway = Arc::new(self);
            let (tx, snapshots) = watch::channel(Snapshot::default());
            let published = async {
                tokio::select! {
                    biased;
                    () = stop => {}
                    () = gateway.publish_snapshots(tx, is_denied) => {}
                }
            };
            let served = async {
                match gateway.spec.kind == TERMINATING_SERVICE_KIND {
                    true => terminating::run(&gateway, snapshots).await,
                    false => ingress::run(&gateway, snapshots).await,
                }
            };
            tokio::join!(published, served);
        })
    }

    async fn publish_snapshots(&self, tx: watch::Sender<Snapshot>, is_denied: watch::Sender<bool>) {
        let GatewaySpec { kind, name, .. } = &self.spec;
        let mut query = self.source.snapshot(kind, name);
        loop {
            let snapshot = match query.next().await {
                Ok(response) => {
                    is_denied.send_if_modified(std::mem::take);
                    response.value
                }
                // Stop serving if the query is denied. If the gateway kept its cached configuration, as it does during
                // an outage, it would miss every later change.
                Err(error) if error.rejection().is_some_and(Rejection::is_denial) => {
                    tracing::warn!(
                        gateway = name,
                        "the gateway is not serving traffic: its ACL token was deleted or lacks service:write"
                    );
                    is_denied.send_replace(true);
                    Snapshot::default()
                }
                Err(error) => {
                    log_failure("gateway configuration", &error);
                    continue;
                }
            };
            if *tx.borrow() != snapshot {
                tx.send_replace(snapshot);
            }
        }
    }

    /// Watches the gateway's leaf certificate. The listeners that use the mesh CA present this certificate to clients.
    fn watch_certificate(&self, tasks: &mut JoinSet<()>) -> watch::Receiver<Option<LeafCertificate>> {
        let mut query = self.source.listener_certificate(&self.spec.name);
        let (tx, rx) = watch::channel(None);
        tasks.spawn_boxed(async move {
            loop {
                tx.send_replace(Some(next_value(&mut query, "certificate of an ingress gateway").await));
            }
        });
        rx
    }
}
