//! The interfaces between a proxy and its agent.

use std::time::Duration;

use agent_api::{BlockingQuery, Error};
use agent_mesh_rules::Kind;
use agent_mesh_rules::authorization::Connection;
use agent_mesh_rules::chain::{Chain, Destination};
use agent_mesh_rules::inbound::InboundPolicy;
use agent_mesh_rules::intention::Decision;
use agent_mesh_rules::proxy_policy::ProxySettings;
use agent_runtime::env::{BoxFuture, Stream};
use agent_wan_rules::target::{DatacenterOfflineError, NoRouteError, RemoteTarget};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// How long a request or connection waits for the first result of a blocking query, such as for intentions or
/// instances.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Everything that a proxy reads from its agent.
///
/// A source acts for one ACL token, and reports a missing permission or an unknown token with status 403.
pub trait ProxySource: Send + Sync {
    /// Watches the leaf certificate of a service. Requires `service:write`.
    fn leaf(&self, service: &str) -> BlockingQuery<LeafCertificate>;

    /// Watches the trusted roots of the local mesh, as PEM.
    fn roots(&self) -> BlockingQuery<Vec<String>>;

    /// Watches a config entry, which need not exist. Requires read access to the entry.
    fn settings(&self, kind: Kind, name: &str) -> BlockingQuery<ProxySettings>;

    /// Watches a discovery chain. An empty `datacenter` is the local one. Requires `service:read`.
    fn chain(&self, service: &str, datacenter: &str) -> BlockingQuery<Chain>;

    /// Watches a destination's healthy mesh instances. The result includes only instances that the token may read.
    fn instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>>;

    /// Watches a destination's mesh instances that are on failed nodes. Ignores `destination.only_passing`.
    fn failed_instances(&self, destination: &Destination) -> BlockingQuery<Vec<Endpoint>>;

    /// Polls a prepared query. Each result has the service and datacenter that the query selected, and the mesh
    /// instances that it found.
    fn prepared_query(&self, name: &str, datacenter: &str) -> BlockingQuery<(Destination, Vec<Endpoint>)>;

    /// Watches the data that is needed to authorize the callers of a service. Yields `None` if the server does not
    /// provide that data, like Consul's. Requires `service:write` and `intentions:read`.
    fn inbound_policy(&self, service: &str) -> BlockingQuery<Option<InboundPolicy>>;

    /// Yields a new index whenever the intentions for a service may have changed. Requires `intentions:read`.
    fn intention_changes(&self, service: &str) -> BlockingQuery<()>;

    /// Authorizes an inbound connection. Requires `service:write` for its target.
    fn authorize<'a>(&'a self, connection: Connection<'a>) -> BoxFuture<'a, Result<Decision, Error>>;

    /// The name of the peer that owns a trust domain, if any.
    fn peer_for_trust_domain<'a>(&'a self, trust_domain: &'a str) -> BoxFuture<'a, Result<Option<String>, Error>>;

    /// The trusted roots of a datacenter or peer, as PEM.
    fn roots_of<'a>(&'a self, target: RemoteTarget<'a>) -> BoxFuture<'a, Result<Vec<String>, Error>>;
}

/// Tunnels connections through the servers' WAN connections, which also reach instances behind NAT.
pub trait RemoteDialer: Send + Sync {
    /// Whether the target is remote and a tunnel to it is worth trying.
    fn reaches(&self, target: RemoteTarget<'_>) -> bool;

    /// Pings the target until it responds, or has been silent for long enough to give up a request. False if in doubt.
    fn is_silent<'a>(&'a self, target: RemoteTarget<'a>) -> BoxFuture<'a, bool>;

    /// Opens a tunnel to an instance of a service. TLS runs end to end inside it.
    fn dial<'a>(
        &'a self,
        target: RemoteTarget<'a>,
        service: &'a str,
        endpoint: &'a Endpoint,
    ) -> BoxFuture<'a, Result<Box<dyn Stream>, String>>;
}

/// A leaf certificate with its key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafCertificate {
    /// The certificate followed by any intermediate, as PEM.
    #[serde(rename = "CertPEM")]
    pub chain: String,
    /// The private key, as PEM.
    #[serde(rename = "PrivateKeyPEM")]
    pub key: String,
}

/// The address at which an instance accepts mesh connections.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// An IP address or host name.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The instance's share of the traffic, relative to the other instances.
    pub weight: u32,
}

/// The next result of a query, after any number of retries. `name` identifies the query in the log.
pub(crate) async fn next_value<T>(query: &mut BlockingQuery<T>, name: &str) -> T {
    loop {
        match query.next().await {
            Ok(response) => return response.value,
            Err(error) => log_failure(name, &error),
        }
    }
}

/// Returns the latest published value; `None` if no value is published within `FIRST_RESULT_TIMEOUT`.
pub(crate) async fn latest_value<T: Clone>(rx: &watch::Receiver<Option<T>>) -> Option<T> {
    let current = rx.borrow().clone();
    if current.is_some() {
        return current;
    }
    let mut rx = rx.clone();
    // Boxed to keep the future small: every request calls this function, but few have to wait.
    Box::pin(tokio::time::timeout(FIRST_RESULT_TIMEOUT, rx.wait_for(Option::is_some))).await.ok()?.ok()?.clone()
}

/// Whether a query failed because the target site is offline, or because the hub on the route to that site is offline.
pub(crate) fn is_site_offline(error: &Error) -> bool {
    let Error::Status { message, .. } = error else { return false };
    DatacenterOfflineError::decode(message).is_some() || NoRouteError::is_in(message)
}

pub(crate) fn log_failure(query: &str, error: &Error) {
    tracing::warn!(query, %error, "blocking query failed; the proxy keeps the last result, if it has one");
}
