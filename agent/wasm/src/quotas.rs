//! Limits the sockets and DNS lookups of one run.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use wasmtime::component::ResourceTable;
use wasmtime_wasi::p2::{TcpSocket, UdpSocket};

use crate::capability::{channel, icmp, udp};
use crate::failure::Denials;

/// The maximum number of DNS lookups per run. This is a quarter of the process's limit on concurrent lookups, so that one run
/// can't starve other runs.
pub(crate) const DNS_LOOKUPS_MAX: u32 = 16;

/// The maximum number of sockets that a run opens one after the other, so that an endless loop cannot flood a device.
const SOCKETS_PER_RUN_MAX: u32 = 1024;

/// Counts a run's sockets and DNS lookups.
#[derive(Debug, Default)]
pub(crate) struct SocketQuotas {
    open_max: u32,
    open_sockets: AtomicU32,
    open_requests: AtomicU32,
    opened_in_total: AtomicU32,
    lookups: AtomicU32,
}

/// Counts an HTTP request as an open socket until it is dropped.
pub(crate) struct OpenRequest(Arc<SocketQuotas>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.open_requests.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SocketQuotas {
    pub(crate) fn new(open_max: u32) -> Arc<SocketQuotas> {
        Arc::new(SocketQuotas { open_max, ..SocketQuotas::default() })
    }

    /// Counts the sockets that the guest holds. Call this before opening another one, because wasmtime-wasi does not
    /// report when a guest closes a socket.
    pub(crate) fn recount(&self, table: &mut ResourceTable) {
        let open = table.iter_mut().map(|resource| u32::from(is_socket(resource))).sum();
        self.open_sockets.store(open, Ordering::Relaxed);
    }

    /// Returns whether the run may open another socket. Records a denial if not.
    pub(crate) fn try_take_socket(&self, denials: &Denials) -> bool {
        if self.open_sockets.load(Ordering::Relaxed) + self.open_requests.load(Ordering::Relaxed) >= self.open_max {
            let max = self.open_max;
            denials.add(|| format!("exceeded its limit of {max} sockets and requests open at once (limits.sockets)"));
            return false;
        }
        try_increment(&self.opened_in_total, SOCKETS_PER_RUN_MAX, "sockets and requests in one run", denials)
    }

    /// Like [`SocketQuotas::try_take_socket`], for a connection that is not in the guest's resource table.
    pub(crate) fn try_open_request(self: &Arc<Self>, denials: &Denials) -> Option<OpenRequest> {
        self.try_take_socket(denials).then(|| {
            self.open_requests.fetch_add(1, Ordering::Relaxed);
            OpenRequest(Arc::clone(self))
        })
    }

    /// Explains a denial for which `limits.sockets` is not the cause.
    pub(crate) fn exhaustion_message(&self) -> Option<String> {
        (self.opened_in_total.load(Ordering::Relaxed) >= SOCKETS_PER_RUN_MAX)
            .then(|| format!("the plugin exceeded its limit of {SOCKETS_PER_RUN_MAX} sockets and requests in one run"))
    }

    /// Consumes one DNS lookup from the quota. Records a denial and returns `false` if none is left.
    pub(crate) fn try_take_dns_lookup(&self, denials: &Denials) -> bool {
        try_increment(&self.lookups, DNS_LOOKUPS_MAX, "DNS lookups", denials)
    }
}

fn is_socket(resource: &(dyn Any + Send)) -> bool {
    resource.is::<TcpSocket>()
        || resource.is::<UdpSocket>()
        || resource.is::<channel::Channel>()
        || resource.is::<icmp::Target>()
        || resource.is::<udp::Socket>()
}

fn try_increment(count: &AtomicU32, max: u32, what: &str, denials: &Denials) -> bool {
    let result = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| (count < max).then_some(count + 1));
    result.inspect_err(|_| denials.add(|| format!("exceeded its limit of {max} {what}"))).is_ok()
}
