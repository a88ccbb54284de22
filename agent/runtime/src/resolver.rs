//! Resolves host names without using the threads that the runtime needs for file access.
//!
//! The C library does the lookup, so `/etc/hosts`, search domains, name service modules and a changed `resolv.conf`
//! apply exactly as for other programs. A DNS library would imitate only some of these features. Because the C call
//! cannot be canceled, each lookup runs on a dedicated thread, but concurrent lookups of the same name share one
//! thread. A [`FairQueue`] bounds the number of threads, and reserves some threads for names that have not timed out
//! before.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fs, io, thread};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::exhaustion;
use crate::fair_queue::FairQueue;

const THREADS_MAX: u32 = 32;
const STACK_BYTES: usize = 256 << 10;

/// The timeout of a lookup, including the time in the queue. A caller may apply a shorter timeout.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

type LookupResult = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;
type PendingLookup = watch::Receiver<Option<LookupResult>>;

static SYSTEM_RESOLVER: LazyLock<Arc<Resolver>> = LazyLock::new(|| Resolver::new(system_lookup));

/// The addresses of a host name or IP address, with `port`.
///
/// # Errors
/// The name does not exist, or the lookup failed or timed out.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![(address, port).into()]);
    }
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the name server did not respond");
    let mut addresses = timeout(LOOKUP_TIMEOUT, SYSTEM_RESOLVER.resolve(host)).await.map_err(timed_out)??;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Resolves `HOST:PORT` to socket addresses, as [`resolve`] does.
///
/// # Errors
/// [`resolve`] fails, or the port is missing.
pub async fn resolve_address(address: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the address has no port"))?;
    resolve(host.trim_matches(['[', ']']), port).await
}

/// Watches the number of lookups that have waited for a thread for more than a second.
pub fn watch_delayed_lookup_count() -> watch::Receiver<usize> {
    SYSTEM_RESOLVER.threads.watch_delayed_job_count()
}

struct Resolver {
    ask: fn(&str) -> io::Result<Vec<SocketAddr>>,
    threads: Arc<FairQueue>,
    pending: Mutex<BTreeMap<String, PendingLookup>>,
}

impl Resolver {
    fn new(ask: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Arc<Resolver> {
        Arc::new(Resolver { ask, threads: FairQueue::new(THREADS_MAX), pending: Mutex::default() })
    }

    fn pending(&self) -> MutexGuard<'_, BTreeMap<String, PendingLookup>> {
        self.pending.lock()
    }

    async fn resolve(self: &Arc<Self>, name: &str) -> io::Result<Vec<SocketAddr>> {
        let running = self.pending().get(name).cloned();
        let mut pending = match running {
            Some(pending) => pending,
            None => self.start_lookup(name).await?,
        };
        let answer = pending.wait_for(Option::is_some).await.map_err(io::Error::other)?.clone();
        answer.unwrap_or(Ok(Vec::new())).map_err(|(kind, message)| io::Error::new(kind, message))
    }

    async fn start_lookup(self: &Arc<Self>, name: &str) -> io::Result<PendingLookup> {
        // Skip the queue for `localhost`, because resolving it needs no name server and should not wait for lookups
        // that do.
        let permit = if is_localhost(name) { None } else { Some(self.threads.acquire(name.to_owned(), 1).await) };
        let mut pending = self.pending();
        if let Some(running) = pending.get(name) {
            return Ok(running.clone());
        }
        let ((tx, rx), resolver, owned) = (watch::channel(None), Arc::clone(self), name.to_owned());
        thread::Builder::new()
            .name("resolver".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || {
                let answer = (resolver.ask)(&owned).map_err(|error| (error.kind(), error.to_string()));
                resolver.pending().remove(&owned);
                drop(permit);
                tx.send_replace(Some(answer));
            })
            .inspect_err(exhaustion::report_if_spawn_shortage)?;
        pending.insert(name.to_owned(), rx.clone());
        Ok(rx)
    }
}

fn is_localhost(name: &str) -> bool {
    name.strip_suffix('.').unwrap_or(name).eq_ignore_ascii_case("localhost")
}

fn system_lookup(name: &str) -> io::Result<Vec<SocketAddr>> {
    if is_localhost(name) {
        return Ok(localhost_addresses(&String::from_utf8_lossy(&fs::read("/etc/hosts").unwrap_or_default())));
    }
    Ok((name, 0).to_socket_addrs()?.collect())
}

/// Returns the addresses of `localhost` in a hosts file, or the loopback addresses if the file has none (RFC 6761).
fn localhost_addresses(hosts: &str) -> Vec<SocketAddr> {
    let of_line = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        words.next()?.parse::<IpAddr>().ok().filter(|_| words.any(is_localhost))
    };
    let mut addresses: Vec<IpAddr> = hosts.lines().filter_map(of_line).collect();
    if addresses.is_empty() {
        addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    }
    addresses.into_iter().map(|address| (address, 0).into()).collect()
}

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn localhost_needs_no_hosts_file() {
        let addresses =
            |hosts| localhost_addresses(hosts).iter().map(|address| address.ip().to_string()).collect::<Vec<_>>();
        assert_eq!(addresses("10.0.0.1 till # localhost\n"), ["127.0.0.1", "::1"]);
        assert_eq!(addresses("127.0.0.1\ttill LOCALHOST\r\n"), ["127.0.0.1"]);
    }

    #[test]
    fn hanging_lookups_block_neither_other_lookups_nor_file_access() {
        static HANG_LOCK: RwLock<()> = RwLock::new(());
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        let resolver = Resolver::new(|name| {
            LOOKUPS.fetch_add(1, Ordering::Relaxed);
            let _silence = name.ends_with(".example").then(|| HANG_LOCK.read());
            Ok(localhost_addresses(""))
        });
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_time().build();
        let _silence = HANG_LOCK.write();
        runtime.unwrap().block_on(async {
            for number in 0..100 {
                let name = format!("far{}.example", number % 12);
                assert!(timeout(Duration::ZERO, resolver.resolve(&name)).await.is_err());
            }
            assert!(resolver.resolve("near.lan").await.is_ok() && tokio::fs::metadata("/").await.is_ok());
        });
        assert!(LOOKUPS.load(Ordering::Relaxed) <= 13);
    }
}
