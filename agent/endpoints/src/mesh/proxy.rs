//! Tunnels proxy connections to and from other datacenters and peers.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::load_shedding::rate::RateLimitKind;
use agent_cluster::rpc::frame::ProxyAddress;
use agent_core::state::catalog::HealthInstance;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::chain::Destination;
use agent_mesh_rules::peering::{PEERING_DISABLED_MESSAGE, PeeringRecords};
use agent_proxy::Endpoint;
use agent_runtime::dial::connect_unless_forbidden;
use agent_runtime::env::Stream;
use agent_wan_rules::target::RemoteTarget;

use super::source::queries::{instance_endpoint, read_instances};
use crate::ServerApi;
use crate::read::{Consistency, ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};
use crate::token_resolution::resolve_authorizer;

// No token is needed, as for reading another datacenter's CA roots, which reveals and costs more.
pub(super) const ROUTES: &[Route] = &[route!(GET "/v1/internal/connect/silent" => check_silence)
    .allow_without_token()
    .with_serving_location(ServingLocation::Ours)];

/// Where a client agent asks whether a datacenter or peer is silent.
pub(crate) const SILENCE_PATH: &str = "/v1/internal/connect/silent";

/// How long a proxy may take to accept a connection.
const PROXY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects a tunnel from another datacenter or a peer to a local mesh instance.
///
/// # Errors
/// No instance that the caller may read is registered at that address, or the connection fails.
pub async fn open_inbound_tunnel(
    api: Arc<ServerApi>,
    peer: Option<Arc<str>>,
    to: &ProxyAddress<'_>,
) -> Result<Box<dyn Stream>, String> {
    let Endpoint { host, port, .. } = authorize(&api, peer.as_deref(), to).await.map_err(|error| error.to_string())?;
    let is_closed = api.local.view().is_forbidden_gateway_target(&to.service, port);
    connect_unless_forbidden(&api.env, (&host, port), is_closed, PROXY_CONNECT_TIMEOUT).await
}

/// Authorizes a tunnel to an address. Only the addresses of registered mesh instances are allowed: otherwise a tunnel
/// could reach any host of this network. Returns the LAN address of the instance, which a caller with
/// `translate_wan_addrs` knows only by its WAN address.
pub(super) async fn authorize(
    api: &ServerApi,
    peer: Option<&str>,
    to: &ProxyAddress<'_>,
) -> Result<Endpoint, ApiError> {
    let ProxyAddress { service, host, port, token } = to;
    api.limits.rates.admit(RateLimitKind::Tunnel, api.env.now(), &api.metrics)?;
    barrier(api, Consistency::Stale).await?;
    let caller = match peer {
        None => resolve_authorizer(api, token).await?,
        Some(_) if api.limits.mesh.peering_disabled => return Err(ApiError::bad_request(PEERING_DISABLED_MESSAGE)),
        Some(peer) => {
            let mut exports = Authorizer::new(String::new());
            exports.restrict_to_permissions(Ok(Some(Arc::new(api.store.read(|state| state.peer_permissions(peer))))));
            exports
        }
    };
    let options = ReadOptions { consistency: Consistency::Stale, ..ReadOptions::blocking(0, Duration::ZERO) };
    let destination = Destination { service: service.to_string(), ..Destination::default() };
    let instances = read_instances(api, &caller, &options, &destination).await?.value;
    let has_address = |instance: &HealthInstance| {
        let registered = instance_endpoint(instance);
        registered.host == *host && registered.port == *port
    };
    let has_wan_address = |HealthInstance { node, service, .. }: &HealthInstance| {
        has_address(&HealthInstance {
            node: node.with_wan_address(),
            service: service.with_wan_address(),
            checks: Vec::new(),
        })
    };
    // The instances behind one NAT can share a WAN address, so spread the tunnels over them.
    let found = instances.iter().filter(|one| has_address(one) || has_wan_address(one));
    let found = found.max_by_key(|one| (has_address(one), api.env.random.u64())).map(instance_endpoint);
    found.ok_or_else(|| ApiError::not_found(format!("service {service} has no proxy at {host}:{port} in the catalog")))
}

/// Opens a tunnel to an instance in another datacenter or a peer.
///
/// If the target is another datacenter, that datacenter checks the token. If the target is a peer, this function checks
/// `service:read`, because tokens are never sent to a peer.
///
/// # Errors
/// The token is rejected, or the instance is unreachable.
pub async fn open_outbound_tunnel(
    api: &ServerApi,
    to: RemoteTarget<'_>,
    proxy: &ProxyAddress<'_>,
) -> Result<Box<dyn Stream>, String> {
    let mut proxy = proxy.clone();
    if matches!(to, RemoteTarget::Peer(_)) {
        let rights = match api.fetch_permissions_from_leader(&proxy.token).await {
            Some(found) => found,
            None => api.access.resolve(&api.store, &proxy.token).await,
        };
        let mut authorizer = Authorizer::new(String::new());
        authorizer.restrict_to_permissions(rights);
        authorizer.require(Access::Read, Resource::Service(&proxy.service)).map_err(|error| error.to_string())?;
        proxy.token = Cow::Borrowed("");
    }
    api.wan.open_proxy_tunnel(to, &proxy).await.map_err(|error| error.to_string())
}

async fn check_silence(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let target = match request.parameter("peer-name") {
        Some(name) => RemoteTarget::Peer(name),
        None => RemoteTarget::Datacenter(request.parameter("datacenter").unwrap_or_default()),
    };
    Ok(Response::json(request, false, &api.wan.is_silent(target).await))
}
