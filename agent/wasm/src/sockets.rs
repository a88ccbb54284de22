//! WASI sockets for plugins: limited in number, restricted to granted addresses, and resolved through [`NameResolver`].
//!
//! To count sockets and resolve names, this module overrides 3 interfaces of wasmtime-wasi. Addresses are checked
//! through wasmtime-wasi's address hook.

use crate::Grants;
use crate::failure::Denials;
use crate::grants::canonical_host;
use crate::lookup::{LookupFuture, NameResolver};
use crate::quotas::SocketQuotas;
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use wasmtime::component::Resource;
use wasmtime_wasi::p2::bindings::sockets::network::{self, ErrorCode, IpAddress, IpAddressFamily, Network};
use wasmtime_wasi::p2::bindings::sockets::{ip_name_lookup, tcp_create_socket, udp_create_socket};
use wasmtime_wasi::p2::{DynPollable, Pollable, SocketError, SocketResult, TcpSocket, UdpSocket};
use wasmtime_wasi::sockets::{SocketAddrUse, WasiSocketsCtxView};

/// The maximum number of addresses returned to a guest per name.
pub(crate) const ADDRESSES_PER_NAME_MAX: usize = 64;

/// The last part of the message that denies a connection to one of the agent's API ports (`closed_ports`).
pub(crate) const AGENT_API_DENIAL_SUFFIX: &str = "is the agent's own API and is not listed in shared_ports";

/// The end of the error message for a plugin that tried to open a plaintext connection although it has `tls_*`
/// settings. This text follows "was not allowed to connect to HOST".
pub(crate) const PLAINTEXT_DENIAL_SUFFIX: &str = "without TLS, because its tls_* settings would have no effect";

/// The names that a run has looked up, with their addresses. A grant for a host name covers only these addresses.
#[derive(Debug, Default)]
pub(crate) struct ResolvedNames(Mutex<Vec<(String, Vec<IpAddr>)>>);

impl ResolvedNames {
    fn add(&self, name: String, addresses: Vec<IpAddr>) {
        self.0.lock().push((name, addresses));
    }

    fn is_address_granted(&self, grants: &Grants, to: SocketAddr) -> bool {
        let names = self.0.lock();
        let mut matching = names.iter().filter(|(_, addresses)| addresses.contains(&to.ip().to_canonical()));
        grants.allows_address(to) || matching.any(|(name, _)| grants.allows_resolved_address(name, to))
    }
}

/// Returns whether a guest may use `address` for this operation. A guest may bind only to the unspecified address with
/// port 0, which is necessary for connecting and sending. Listening is never allowed.
pub(crate) fn is_socket_use_allowed(
    grants: &Grants,
    names: &ResolvedNames,
    denials: &Denials,
    address: SocketAddr,
    used: SocketAddrUse,
) -> bool {
    let (allowed, what) = match used {
        SocketAddrUse::TcpBind | SocketAddrUse::UdpBind => {
            (address.port() == 0 && address.ip().is_unspecified(), "bind a socket to")
        }
        SocketAddrUse::TcpListen | SocketAddrUse::TcpAccept => (false, "listen on"),
        SocketAddrUse::TcpConnect if grants.is_forbidden_local_port(address) => {
            denials.add(|| format!("was not allowed to connect to {address}, which {AGENT_API_DENIAL_SUFFIX}"));
            return false;
        }
        SocketAddrUse::TcpConnect if grants.requires_tls() => {
            denials.add(|| {
                format!("was not allowed to connect to {address} {PLAINTEXT_DENIAL_SUFFIX}: turn on TLS in its config")
            });
            return false;
        }
        SocketAddrUse::TcpConnect => (names.is_address_granted(grants, address), "connect to"),
        SocketAddrUse::UdpSend => (names.is_address_granted(grants, address), "send to"),
        // Drop datagrams from other addresses without recording a denial, since the plugin is not at fault.
        SocketAddrUse::UdpReceive => return names.is_address_granted(grants, address),
    };
    if !allowed {
        denials.add(|| format!("was not allowed to {what} {address} because allow.network does not grant it"));
    }
    allowed
}

/// A view of a run's socket state during one host call.
pub(crate) struct Sockets<'a> {
    pub(crate) wasi: WasiSocketsCtxView<'a>,
    pub(crate) opened: &'a SocketQuotas,
    pub(crate) denials: &'a Denials,
    pub(crate) grants: &'a Grants,
    pub(crate) lookup: &'a Arc<dyn NameResolver>,
    pub(crate) names: &'a Arc<ResolvedNames>,
}

/// The marker type that represents [`Sockets`] in a linker.
pub(crate) struct HasSockets;

impl wasmtime::component::HasData for HasSockets {
    type Data<'a> = Sockets<'a>;
}

impl Sockets<'_> {
    /// Checks that a socket may be created. Without a network grant no socket is usable, so this fails early.
    fn check_socket_allowed(&mut self) -> Result<(), SocketError> {
        if self.grants.network.is_empty() {
            self.denials.add(|| "was not allowed to open a socket because allow.network is empty".to_owned());
            return Err(ErrorCode::AccessDenied.into());
        }
        self.opened.recount(self.wasi.table);
        match self.opened.try_take_socket(self.denials) {
            true => Ok(()),
            false => Err(ErrorCode::NewSocketLimit.into()),
        }
    }

    /// Starts a DNS lookup, and records the addresses that it returns. If `name` is granted, the plugin may then
    /// connect to those addresses.
    fn look_up(&self, name: &str) -> LookupFuture {
        let pending = self.lookup.lookup(name);
        let names = self.names.clone();
        let name = canonical_host(name);
        Box::pin(async move {
            let mut addresses = pending.await?;
            addresses.truncate(ADDRESSES_PER_NAME_MAX);
            names.add(name, addresses.clone());
            Ok(addresses)
        })
    }
}

// Implement the `network` interface too, because `tcp_create_socket`, `udp_create_socket` and `ip_name_lookup`, which
// this module overrides, depend on it. The implementation delegates to wasmtime-wasi.
impl network::Host for Sockets<'_> {
    fn convert_error_code(&mut self, error: SocketError) -> wasmtime::Result<ErrorCode> {
        self.wasi.convert_error_code(error)
    }

    fn network_error_code(&mut self, error: Resource<wasmtime::Error>) -> wasmtime::Result<Option<ErrorCode>> {
        self.wasi.network_error_code(error)
    }
}

impl network::HostNetwork for Sockets<'_> {
    fn drop(&mut self, network: Resource<Network>) -> wasmtime::Result<()> {
        network::HostNetwork::drop(&mut self.wasi, network)
    }
}

impl tcp_create_socket::Host for Sockets<'_> {
    fn create_tcp_socket(&mut self, family: IpAddressFamily) -> SocketResult<Resource<TcpSocket>> {
        self.check_socket_allowed()?;
        self.wasi.create_tcp_socket(family)
    }
}

impl udp_create_socket::Host for Sockets<'_> {
    async fn create_udp_socket(&mut self, family: IpAddressFamily) -> SocketResult<Resource<UdpSocket>> {
        self.check_socket_allowed()?;
        self.wasi.create_udp_socket(family).await
    }
}

/// A pending or completed DNS lookup. It replaces wasmtime-wasi's resource type in the resource table, and only this
/// module accesses it.
struct NameLookup {
    pending: Option<LookupFuture>,
    found: Result<std::vec::IntoIter<IpAddr>, ErrorCode>,
}

impl NameLookup {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(pending) = &mut self.pending else { return Poll::Ready(()) };
        let Poll::Ready(result) = pending.as_mut().poll(cx) else { return Poll::Pending };
        self.pending = None;
        self.found = result.map(Vec::into_iter).map_err(|_| ErrorCode::NameUnresolvable);
        Poll::Ready(())
    }
}

impl Pollable for NameLookup {
    fn ready<'life, 'future>(&'life mut self) -> Pin<Box<dyn Future<Output = ()> + Send + 'future>>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(std::future::poll_fn(|cx| self.poll(cx)))
    }
}

type AddressStream = Resource<ip_name_lookup::ResolveAddressStream>;

impl ip_name_lookup::Host for Sockets<'_> {
    fn resolve_addresses(&mut self, network: Resource<Network>, name: String) -> Result<AddressStream, SocketError> {
        self.wasi.table.get(&network)?;
        if self.grants.network.is_empty() {
            self.denials.add(|| {
                format!(
                    "was not allowed to resolve {} because allow.network is empty",
                    crate::run_log::sanitize_line(&name)
                )
            });
            return Err(ErrorCode::AccessDenied.into());
        }
        let literal = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
        let found = match literal {
            Ok(ip) => NameLookup { pending: None, found: Ok(vec![ip].into_iter()) },
            Err(_) if name.is_empty() || name.len() > 255 => return Err(ErrorCode::InvalidArgument.into()),
            Err(_) if !self.grants.allows_dns_lookup(&canonical_host(&name)) => {
                let name = crate::run_log::sanitize_line(&name);
                self.denials
                    .add(|| format!("was not allowed to resolve {name} because allow.network does not grant it"));
                return Err(ErrorCode::AccessDenied.into());
            }
            Err(_) if !self.opened.try_take_dns_lookup(self.denials) => return Err(ErrorCode::AccessDenied.into()),
            Err(_) => NameLookup { pending: Some(self.look_up(&name)), found: Err(ErrorCode::WouldBlock) },
        };
        let found = self.wasi.table.push(found)?;
        Ok(Resource::new_own(found.rep()))
    }
}

impl ip_name_lookup::HostResolveAddressStream for Sockets<'_> {
    fn resolve_next_address(&mut self, stream: AddressStream) -> Result<Option<IpAddress>, SocketError> {
        let found = self.wasi.table.get_mut(&Resource::<NameLookup>::new_borrow(stream.rep()))?;
        if found.poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            return Err(ErrorCode::WouldBlock.into());
        }
        match &mut found.found {
            Ok(addresses) => Ok(addresses.next().map(Into::into)),
            Err(code) => Err((*code).into()),
        }
    }

    fn subscribe(&mut self, stream: AddressStream) -> wasmtime::Result<Resource<DynPollable>> {
        wasmtime_wasi::p2::subscribe(self.wasi.table, Resource::<NameLookup>::new_borrow(stream.rep()))
    }

    fn drop(&mut self, stream: AddressStream) -> wasmtime::Result<()> {
        self.wasi.table.delete(Resource::<NameLookup>::new_own(stream.rep()))?;
        Ok(())
    }
}
