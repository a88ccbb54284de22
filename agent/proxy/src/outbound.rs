//! Outbound connections: selects an instance of the upstream and verifies its identity.

use std::sync::Arc;
use std::time::Duration;

use agent_api::call::Caller;
use agent_core::mesh::authority::ServiceName;
use agent_core::mesh::way::Destination;
use agent_core::wan::target::RemoteTarget;
use agent_runtime::accept;
use agent_runtime::dial::connect;
use agent_runtime::env::{Env, Listener, Stream};
use rustls::pki_types::{IpAddr, Ipv4Addr, ServerName};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::destinations::Destinations;
use super::identity::Identity;
use super::limits::ConnectionLimits;
use super::{DRAIN, HANDSHAKE_TIME, Upstream, carry};

/// How long an instance may take to accept a connection.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// How many instances of a destination are tried for one connection.
const TRIES: usize = 3;

/// Takes connections for as long as it is polled.
pub(super) async fn serve(
    listener: Box<dyn Listener>,
    api: Arc<dyn Caller>,
    env: Env,
    identity: Identity,
    destinations: Destinations,
    upstream: Upstream,
    mut limits: ConnectionLimits,
) {
    if !limits.loaded().await {
        return;
    }
    let admit = |open: &mut JoinSet<()>, stream: Box<dyn Stream>, _| {
        let limit = limits.upstream(&upstream);
        if open.len() >= limit {
            tracing::warn!(upstream = upstream.service, limit, "connection rejected: the upstream is at its limit");
            return;
        }
        let (api, env, identity, destinations) =
            (Arc::clone(&api), env.clone(), identity.clone(), destinations.clone());
        open.spawn(async move {
            match reach(&*api, &env, &identity, &destinations).await {
                Ok(other) => carry(stream, other).await,
                Err(error) => tracing::warn!(error, "could not connect to the upstream service"),
            }
        });
    };
    accept::connections(listener, "an upstream connection", admit, std::future::pending(), DRAIN).await;
}

/// Opens a connection to the first instance that answers.
async fn reach(
    api: &dyn Caller,
    env: &Env,
    identity: &Identity,
    destinations: &Destinations,
) -> Result<TlsStream<Box<dyn Stream>>, String> {
    let mut why = "the service has no healthy instance in the mesh".to_owned();
    for (destination, addresses) in destinations.next(env.random.u64()).await? {
        for address in addresses.iter().take(TRIES) {
            match open(api, env, identity, &destination, address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => why = format!("{address} for {}: {error}", destination.service),
            }
        }
    }
    Err(why)
}

/// Opens a connection, by the links between data centres or with peers if it is in another one.
async fn stream_to(
    api: &dyn Caller,
    env: &Env,
    destination: &Destination,
    address: &str,
) -> Result<Box<dyn Stream>, String> {
    let parts =
        address.rsplit_once(':').and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    let to = match destination.peer.as_str() {
        "" => RemoteTarget::Site(&destination.datacenter),
        peer => RemoteTarget::Peer(peer),
    };
    let by_links = parts.and_then(|parts| api.proxy_elsewhere(to, &destination.service, parts));
    let Some(by_links) = by_links else { return connect(env, address, CONNECT_TIME).await };
    match by_links.await {
        Ok(stream) => Ok(stream),
        // It may have no links for this yet, and an address that leads there.
        Err(why) => connect(env, address, CONNECT_TIME).await.map_err(|direct| format!("{why}; {direct}")),
    }
}

async fn open(
    api: &dyn Caller,
    env: &Env,
    identity: &Identity,
    destination: &Destination,
    address: &str,
) -> Result<TlsStream<Box<dyn Stream>>, String> {
    let tls = identity.now().await?;
    let stream = stream_to(api, env, destination, address).await?;
    // Services are known by their certificates, and by no host's name.
    let nobody = ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0; 4])));
    let shaking = TlsConnector::from(Arc::clone(&tls.outgoing)).connect(nobody, stream);
    let shaken = tokio::time::timeout(HANDSHAKE_TIME, shaking).await;
    let secured = shaken.map_err(|_| "the TLS handshake timed out")?.map_err(|error| error.to_string())?;
    let (names, peer) = identity.names(&tls, secured.get_ref().1.peer_certificates().unwrap_or_default()).await?;
    let is_it = |name: &ServiceName| {
        let is_there = peer == destination.peer
            && (!peer.is_empty() || name.datacenter.eq_ignore_ascii_case(&destination.datacenter));
        is_there && name.service.eq_ignore_ascii_case(&destination.service)
    };
    match names.iter().filter_map(|name| ServiceName::parse(name)).any(|name| is_it(&name)) {
        true => Ok(secured),
        false => Err(format!("the upstream presented a certificate for another service: {}", names.join(", "))),
    }
}
