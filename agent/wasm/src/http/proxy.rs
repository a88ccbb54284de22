//! Sends the HTTPS requests of a plugin with `allow.proxy` through the agent's `HTTPS_PROXY`.
//!
//! The proxy must not give a plugin more access than its grants do. The proxy therefore receives a host name only if
//! the name itself is granted. Otherwise the proxy receives an address that this module has checked. Connections to
//! loopback and link-local addresses always bypass the proxy, because on the proxy's host these addresses would refer
//! to different machines.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_tls::HostPort;
use agent_tls::proxy::{Proxy, ProxyUrlError};
use tokio::time::timeout;
use wasmtime_wasi_http::Error;

use super::{Destination, allowed_addresses, connect_to_first, resolve};
use crate::Grants;
use crate::failure::Denials;
use crate::grants::is_special_purpose_address;
use crate::run_log::sanitize_line;

/// The timeout of the local DNS lookup for a host name that will be passed to the proxy unresolved. The lookup only
/// serves to detect special-purpose addresses such as loopback. If it fails, the request goes to the proxy anyway.
///
/// The timeout is short, because a network that needs a proxy often cannot resolve public names.
const LOCAL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// How a request reaches its destination.
#[derive(Debug)]
enum Route<'a> {
    Direct(Vec<SocketAddr>),
    Tunnel(&'a Proxy, HostPort),
}

/// Opens a TCP connection to the destination, either directly or through the proxy, as `choose_route` decides.
pub(super) async fn connect(to: &Destination, grants: &Grants, denials: &Denials) -> Result<Box<dyn Stream>, Error> {
    match choose_route(to, grants, denials).await? {
        Route::Direct(addresses) => connect_to_first(&addresses).await.map_err(Error::Connect),
        Route::Tunnel(proxy, target) => {
            open_tunnel(to, proxy, &target).await.map_err(|cause| report_failure(to, cause, denials))
        }
    }
}

async fn choose_route<'a>(to: &'a Destination, grants: &Grants, denials: &Denials) -> Result<Route<'a>, Error> {
    let proxy = if grants.proxy { proxy_for(to).map_err(|cause| report_failure(to, cause, denials))? } else { None };
    let Some((proxy, named)) = proxy else {
        let found = resolve(&*to.lookup, &to.host).await?;
        return allowed_addresses(to, &found, grants, denials).map(Route::Direct);
    };
    Ok(match resolve_locally_if_required(to, grants, denials).await? {
        None => Route::Tunnel(proxy, named),
        Some(allowed) if is_special_purpose_address(allowed[0].ip()) => Route::Direct(allowed),
        Some(allowed) => Route::Tunnel(proxy, HostPort::from(allowed[0])),
    })
}

fn report_failure(to: &Destination, cause: impl Display, denials: &Denials) -> Error {
    denials.add(|| sanitize_line(&format!("could not reach {} through the proxy: {cause}", to.address())));
    Error::DestinationUnavailable
}

/// Records a hint for the operator when `HTTPS_PROXY` applies to this destination but `allow.proxy` is not set. Call
/// this after a direct connection has failed.
pub(super) fn record_missing_proxy_grant(to: &Destination, error: &Error, grants: &Grants, denials: &Denials) {
    if !grants.proxy && !matches!(error, Error::DestinationIpProhibited) && !matches!(proxy_for(to), Ok(None)) {
        denials.add(|| "did not use HTTPS_PROXY because allow.proxy is not set".to_owned());
    }
}

/// Returns the proxy that the environment selects for a destination, and the destination's host and port.
fn proxy_for(to: &Destination) -> Result<Option<(&Proxy, HostPort)>, ProxyUrlError> {
    let is_localhost = to.host.rsplit('.').next() == Some("localhost");
    let is_local =
        is_localhost || to.host.parse::<IpAddr>().is_ok_and(|ip| is_special_purpose_address(ip.to_canonical()));
    let Some(server) = HostPort::parse(&to.address(), to.port).filter(|_| to.https && !is_local) else {
        return Ok(None);
    };
    Ok(to.proxy.proxy_for(&server)?.map(|proxy| (proxy, server)))
}

/// Resolves the destination locally, and returns its allowed addresses as a non-empty list. Returns `None` instead if
/// the host name can be passed to the proxy unresolved.
async fn resolve_locally_if_required(
    to: &Destination,
    grants: &Grants,
    denials: &Denials,
) -> Result<Option<Vec<SocketAddr>>, Error> {
    let lookup = resolve(&*to.lookup, &to.host);
    if grants.restricts_addresses_of(&to.host, to.port) || grants.closed_ports.contains(&to.port) {
        return allowed_addresses(to, &lookup.await?, grants, denials).map(Some);
    }
    let found = timeout(LOCAL_LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok).unwrap_or_default();
    match found.iter().any(|ip| is_special_purpose_address(ip.to_canonical())) {
        true => allowed_addresses(to, &found, grants, denials).map(Some),
        false => Ok(None),
    }
}

/// Opens a tunnel to `target`. The error never contains the proxy's credentials.
async fn open_tunnel(to: &Destination, proxy: &Proxy, target: &HostPort) -> Result<Box<dyn Stream>, String> {
    let host = proxy.address.host.to_str();
    let found = resolve(&*to.lookup, &host).await.map_err(|_| format!("could not resolve {host}"))?;
    let addresses: Vec<_> = found.into_iter().map(|ip| SocketAddr::new(ip, proxy.address.port)).collect();
    let connected = connect_to_first(&addresses).await;
    let mut stream = connected.map_err(|error| format!("could not connect to {}: {}", proxy.address, error.kind()))?;
    proxy.request_tunnel(&mut stream, target).await.map_err(|error| error.to_string())?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use agent_tls::proxy::ProxySettings;

    use super::*;
    use crate::{LookupFuture, NameResolver, NetworkGrant};

    struct FakeResolver;

    impl NameResolver for FakeResolver {
        fn lookup(&self, name: &str) -> LookupFuture {
            let found = match name {
                "public.test" | "exempt.test" => Ok(vec![[192, 0, 2, 1].into()]),
                "forged.test" | "localhost" => Ok(vec![[127, 0, 0, 1].into()]),
                _ => Err(std::io::Error::other("no such name")),
            };
            Box::pin(std::future::ready(found))
        }
    }

    /// Describes the route of an HTTPS request to `host`, without connecting.
    async fn route(host: &str, grants: &Grants) -> String {
        let to = Destination {
            https: true,
            host: host.to_owned(),
            port: 443,
            lookup: Arc::new(FakeResolver),
            tls: agent_tls::plugin::default_config().await.unwrap(),
            proxy: Arc::new(ProxySettings::new("proxy.test:3128", "exempt.test")),
        };
        match choose_route(&to, grants, &Denials::default()).await {
            Ok(Route::Direct(addresses)) => format!("direct to {}", addresses[0].ip()),
            Ok(Route::Tunnel(_, target)) => format!("tunnel to {}", target.host.to_str()),
            Err(_) => "none".to_owned(),
        }
    }

    #[tokio::test]
    async fn the_proxy_is_used_only_for_granted_destinations() {
        for (host, network, expected) in [
            ("public.test", None, "tunnel to public.test"),
            ("unresolved.test", None, "tunnel to unresolved.test"),
            ("unresolved.test", Some("unresolved.test:443"), "tunnel to unresolved.test"),
            ("unresolved.test", Some("192.0.2.0/24:443"), "none"),
            ("public.test", Some("192.0.2.0/24:443"), "tunnel to 192.0.2.1"),
            ("public.test", Some("public.test:80"), "tunnel to public.test"),
            ("192.0.2.1", None, "tunnel to 192.0.2.1"),
            ("192.0.2.1", Some("10.0.0.0/8:443"), "tunnel to 192.0.2.1"),
            ("public.test", Some("10.0.0.0/8:25"), "tunnel to public.test"),
            ("public.test", Some("10.0.0.0/8:443"), "none"),
            ("forged.test", Some("10.0.0.0/8:25"), "none"),
            ("forged.test", None, "none"),
            ("forged.test", Some("127.0.0.1:443"), "direct to 127.0.0.1"),
        ] {
            let network = network.map(|grant| NetworkGrant::parse(grant).unwrap()).into_iter().collect();
            let grants = Grants { proxy: true, network, ..Grants::default() };
            assert_eq!(route(host, &grants).await, expected, "{host} with {:?}", grants.network);
        }
    }

    #[tokio::test]
    async fn a_request_connects_directly_when_the_proxy_does_not_apply() {
        for (host, proxy) in [("localhost", true), ("::1", true), ("exempt.test", true), ("public.test", false)] {
            let route = route(host, &Grants { proxy, ..Grants::default() }).await;
            assert!(route.starts_with("direct"), "{host}: {route}");
        }
    }
}
