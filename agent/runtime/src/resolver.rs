//! Resolves host names from `/etc/hosts` and the name servers of `/etc/resolv.conf`.
//!
//! The C library is not used: musl's lookups miss names that the host resolves, and no lookup can be canceled. Both
//! files are read for each lookup and no answer is cached, so a change applies at once. Concurrent lookups of one name
//! share their queries. A [`FairQueue`] bounds the sockets, and reserves some for names that have not timed out.

mod hosts;
mod name_servers;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use agent_compat::host_port::split_host_port;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

pub use self::name_servers::ServiceRecord;
use crate::fair_queue::FairQueue;
use crate::isolated;
use crate::task::spawn;

/// The maximum number of names that are looked up at once.
const LOOKUPS_MAX: u32 = 64;

/// The timeout of a lookup, including the time in the queue. A caller may apply a shorter timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

type LookupResult = Result<Vec<IpAddr>, (io::ErrorKind, String)>;
type PendingLookup = watch::Receiver<Option<LookupResult>>;

static QUEUE: LazyLock<Arc<FairQueue>> = LazyLock::new(|| FairQueue::new(LOOKUPS_MAX));
static PENDING: Mutex<BTreeMap<String, PendingLookup>> = Mutex::new(BTreeMap::new());

/// The addresses of a host name or IP address, with `port`. Those to which this host has a route come first.
///
/// # Errors
/// The name does not exist, or the lookup failed or timed out.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_literal(host, port) {
        return Ok(vec![address]);
    }
    let found = timeout(LOOKUP_TIMEOUT, look_up(host)).await.map_err(|_| name_servers::timeout_error())??;
    let mut addresses: Vec<SocketAddr> = found.into_iter().map(|address| (address, port).into()).collect();
    addresses.sort_by_cached_key(|address| !has_route(address.ip()));
    Ok(addresses)
}

/// Resolves `HOST:PORT` to socket addresses, as [`resolve`] does.
///
/// # Errors
/// [`resolve`] fails, or the port is missing.
pub async fn resolve_address(address: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = split_host_port(address).and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address has no port"))?;
    resolve(host, port).await
}

/// The SRV records of `name`.
///
/// # Errors
/// The name has none, or the lookup failed or timed out.
pub async fn resolve_service(name: &str) -> io::Result<Vec<ServiceRecord>> {
    timeout(LOOKUP_TIMEOUT, name_servers::service_records(name)).await.map_err(|_| name_servers::timeout_error())?
}

/// Watches the number of lookups that have waited for their turn for more than a second.
pub fn watch_delayed_lookup_count() -> watch::Receiver<usize> {
    QUEUE.watch_delayed_job_count()
}

/// Parses an IP address. A link-local one may end in `%` and the name or index of its interface.
fn parse_literal(host: &str, port: u16) -> Option<SocketAddr> {
    let Some((address, zone)) = host.split_once('%') else {
        return Some(SocketAddr::new(host.parse().ok()?, port));
    };
    let interface = zone.parse().ok().or_else(|| nix::net::if_::if_nametoindex(zone).ok())?;
    Some(SocketAddrV6::new(address.parse().ok()?, port, 0, interface).into())
}

async fn look_up(name: &str) -> io::Result<Vec<IpAddr>> {
    let owned = name.to_owned();
    let listed = isolated::run(Path::new(hosts::PATH), move || hosts::look_up(&owned)).await?;
    if !listed.is_empty() {
        return Ok(listed);
    }
    let mut pending = join_or_start_lookup(name);
    let answer = pending.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
    answer.expect("the lookup has ended").map_err(|(kind, message)| io::Error::new(kind, message))
}

/// The lookup outlives a caller that gives up, so that the queue learns whether the name hangs.
fn join_or_start_lookup(name: &str) -> PendingLookup {
    let mut pending = PENDING.lock();
    // A lookup without a sender belonged to a runtime that has ended.
    if let Some(running) = pending.get(name).filter(|running| running.has_changed().is_ok()) {
        return running.clone();
    }
    let (tx, rx) = watch::channel(None);
    pending.insert(name.to_owned(), rx.clone());
    let name = name.to_owned();
    spawn(async move {
        let queued = QUEUE.run(&name, 1, || name_servers::addresses(&name), Result::is_err);
        let answer = timeout(LOOKUP_TIMEOUT, queued).await.unwrap_or_else(|_| Err(name_servers::timeout_error()));
        PENDING.lock().remove(&name);
        tx.send_replace(Some(answer.map_err(|error| (error.kind(), error.to_string()))));
    });
    rx
}

/// Connecting a UDP socket consults the routing table, and sends nothing.
fn has_route(address: IpAddr) -> bool {
    const DISCARD_PORT: u16 = 9;
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((any, 0)).and_then(|socket| socket.connect((address, DISCARD_PORT))).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_local_address_may_name_its_interface() {
        for host in ["fe80::1%lo", "fe80::1%1"] {
            assert_eq!(parse_literal(host, 80), "[fe80::1%1]:80".parse().ok(), "{host}");
        }
        assert_eq!(parse_literal("printer", 80), None);
    }
}
