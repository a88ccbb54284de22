//! The host side of `wit/capabilities.wit` and `wit/extensions.wit`. Each function checks its grant before it touches
//! the operating system.
//!
//! Open resources live in the run's resource table, so they are released when the run ends for any reason.

pub(crate) mod channel;
mod delivery;
mod device_queues;
mod gateway;
mod http;
pub(crate) mod icmp;
mod key_derivation;
pub(crate) mod lasting_state;
pub(crate) mod machine;
pub(crate) mod progress;
pub(crate) mod saved_state;
mod serial;
mod system;
mod tls;
pub(crate) mod udp;

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::format_io_error;
use agent_compat::host_port::split_host_port;
use agent_node_rules::plugin::notification::RetryTiming;
use agent_runtime::{isolated, unit_sandbox};
use wasmtime::component::{HasSelf, Linker, Resource};

use crate::bindings;
use crate::bindings::device::Failure;
use crate::grants::canonical_host;
use crate::quotas::DNS_LOOKUPS_MAX;
use crate::run_log::sanitize_line;
use crate::sockets::{ADDRESSES_PER_NAME_MAX, AGENT_API_DENIAL_SUFFIX};
use crate::state::RunState;

/// The maximum number of a host's addresses that are tried for a TCP connection.
const CONNECT_ATTEMPTS_MAX: usize = 4;

/// The result of a capability function. The outer error traps the guest, and the inner error is returned to the guest.
type Reply<T> = wasmtime::Result<Result<T, Failure>>;

/// The data that the capability functions keep during one plugin run.
#[derive(Default)]
pub(crate) struct Capabilities {
    /// Identifies the check, notifier or discoverer that started this run. The value does not change between runs.
    job: Arc<str>,
    /// The plugin's saved state. If this run returns normally, the next run receives this value.
    pub(crate) state: Vec<u8>,
    /// The state that the next run receives if this one fails.
    pub(crate) fallback_state: Option<Vec<u8>>,
    /// What an earlier run has saved for the time after a restart.
    pub(crate) lasting_state: lasting_state::LastingState,
    /// Replaces it, if this run returns normally.
    pub(crate) next_lasting_state: Option<Vec<u8>>,
    /// When to retry the delivery. Applies if a notifier's run returns an error.
    pub(crate) retry: RetryTiming,
    pub(crate) findings: progress::Findings,
    echoes_sent: u32,
    datagrams_sent: u32,
}

impl Capabilities {
    pub(crate) fn new(job: Arc<str>) -> Capabilities {
        Capabilities { job, ..Capabilities::default() }
    }
}

pub(crate) fn add_to_linker(linker: &mut Linker<RunState>) -> wasmtime::Result<()> {
    bindings::delivery::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::device::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::gateway::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::key_derivation::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::http::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::icmp::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::bound_icmp::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::lasting_state::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::machine::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::progress::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::serial::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::unix::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::tls::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::udp::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::state::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)?;
    bindings::system::add_to_linker::<RunState, HasSelf<RunState>>(linker, |state| state)
}

impl RunState {
    /// Returns a `Failure::Denied` for the plugin, and also records the denial for the operator, because the plugin
    /// might not report the error. `clause` is the message without its leading "the plugin".
    fn record_denial(&self, clause: String) -> Failure {
        let clause = sanitize_line(&clause);
        let failure = Failure::Denied(format!("the plugin {clause}"));
        self.denials.add(|| clause);
        failure
    }

    /// Looks up `path` in `granted`, and returns the granted entry. `key` names the `allow` setting for the denial
    /// message.
    ///
    /// The comparison ignores redundant slashes and `.` components. The host always opens the path as the operator
    /// spelled it, not as the plugin spelled it.
    fn granted_path(&self, granted: &[PathBuf], key: &str, path: &str) -> Result<PathBuf, Failure> {
        match granted.iter().find(|granted| *granted == Path::new(path)) {
            Some(granted) => Ok(granted.clone()),
            None => Err(self.record_denial(format!("was not allowed to access {path}: add {path:?} to allow.{key}"))),
        }
    }

    /// Counts a socket or serial port against `limits.sockets`.
    fn consume_socket_quota(&mut self) -> Result<(), Failure> {
        self.opened.recount(&mut self.table);
        match self.opened.try_take_socket(&self.denials) {
            true => Ok(()),
            false => Err(Failure::Denied(self.opened.exhaustion_message().unwrap_or_else(|| {
                "the plugin opened too many sockets: close some, or raise limits.sockets".to_owned()
            }))),
        }
    }

    /// Resolves an IP address or a canonical host name to its addresses. The caller must have checked that the lookup
    /// is allowed.
    async fn resolve(&mut self, host: &str) -> Result<Vec<IpAddr>, Failure> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![ip.to_canonical()]);
        }
        if host.is_empty() || host.len() > 255 {
            return Err(Failure::Failed("a host name must have 1 to 255 characters".to_owned()));
        }
        if !self.opened.try_take_dns_lookup(&self.denials) {
            return Err(Failure::Denied(format!("the plugin exceeded its limit of {DNS_LOOKUPS_MAX} DNS lookups")));
        }
        let mut addresses = self.lookup.lookup(host).await.map_err(os_failure(format!("could not resolve {host}")))?;
        addresses.truncate(ADDRESSES_PER_NAME_MAX);
        match addresses.is_empty() {
            true => Err(Failure::Failed(format!("could not resolve {host}: the name has no addresses"))),
            false => Ok(addresses),
        }
    }

    /// Resolves `HOST:PORT`, and returns the addresses that `allow.network` grants. Fails if it grants none. `action`,
    /// such as `send to`, describes the operation in the denial message.
    async fn resolve_granted_addresses(&mut self, address: &str, action: &str) -> Result<Vec<SocketAddr>, Failure> {
        let (host, port) = parse_address(address)?;
        let denied = |what: &str| format!("was not allowed to {action} {address}: add {what:?} to allow.network");
        if !self.grants.allows_dns_lookup(&host) {
            return Err(self.record_denial(denied(address)));
        }
        let mut addresses: Vec<_> =
            self.resolve(&host).await?.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
        let first = addresses[0];
        addresses.retain(|to| self.grants.allows_resolved_address(&host, *to));
        if addresses.is_empty() { Err(self.record_denial(denied(&first.to_string()))) } else { Ok(addresses) }
    }

    /// Like [`RunState::resolve_granted_addresses`], for a TCP connection, which must not reach the agent's own API.
    async fn resolve_granted_tcp_addresses(&mut self, address: &str) -> Result<Vec<SocketAddr>, Failure> {
        let mut addresses = self.resolve_granted_addresses(address, "connect to").await?;
        addresses.retain(|to| !self.grants.is_forbidden_local_port(*to));
        if addresses.is_empty() {
            return Err(
                self.record_denial(format!("was not allowed to connect to {address}, which {AGENT_API_DENIAL_SUFFIX}"))
            );
        }
        addresses.truncate(CONNECT_ATTEMPTS_MAX);
        Ok(addresses)
    }

    /// Adds an opened resource to the run's resource table, and returns its handle for the guest.
    fn register_resource<T: Send + 'static>(&mut self, opened: Result<T, Failure>) -> Reply<Resource<T>> {
        match opened {
            Ok(resource) => Ok(Ok(self.table.push(resource)?)),
            Err(failure) => Ok(Err(failure)),
        }
    }
}

/// Splits `HOST:PORT` into the canonical host and the port.
fn parse_address(address: &str) -> Result<(String, u16), Failure> {
    let parsed = split_host_port(address).and_then(|(host, port)| Some((canonical_host(host), port.parse().ok()?)));
    parsed.ok_or_else(|| Failure::Failed(format!("{address:?} is not an address of the form HOST:PORT")))
}

/// Returns a closure for `map_err` that converts an operating system error to a failure of `operation`.
fn os_failure<E: Into<std::io::Error>>(operation: impl Display) -> impl FnOnce(E) -> Failure {
    move |error| Failure::Failed(format!("{operation}: {}", describe_io_error(&error.into())))
}

/// Like [`os_failure`], for a socket or device at `path`, which the service's sandbox may hide.
async fn failure_at_path(operation: String, error: std::io::Error, path: PathBuf) -> Failure {
    let message = format!("{operation}: {}", describe_io_error(&error));
    if !unit_sandbox::is_active() {
        return Failure::Failed(message);
    }
    let explained = isolated::run(&path.clone(), move || unit_sandbox::explain_failed_read(message, &path)).await;
    Failure::Failed(explained.unwrap_or(operation))
}

/// Formats an error. For an operating system error, omits the error number, which means nothing to an operator.
pub(crate) fn describe_io_error(error: &std::io::Error) -> String {
    if error.raw_os_error().is_some() { format_io_error(error) } else { error.to_string() }
}

async fn with_timeout_ms<T>(
    timeout_ms: u32,
    operation: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::time::timeout(Duration::from_millis(timeout_ms.into()), operation).await.unwrap_or(Err(Failure::TimedOut))
}
