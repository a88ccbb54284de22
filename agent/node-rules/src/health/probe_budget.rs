//! Decides how many probes may run at once, from the agent's memory and file descriptors.

use crate::health::spec::CheckKind;

/// The memory of a probe that waits on a socket, including the kernel's.
const SOCKET_KIB: u32 = 8;

/// The same for an HTTP request.
const REQUEST_KIB: u32 = 16;

/// The same with the buffers of TLS or HTTP/2.
const SESSION_KIB: u32 = 48;

/// The memory to expect of a script.
const PROCESS_BYTES: u64 = 8 << 20;

/// The capacity for running probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeBudget {
    /// The memory of all network probes.
    pub network_kib: u32,
    /// The number of script and Docker checks.
    pub processes: u32,
    /// The least that a network probe is charged, so that the budget also bounds their sockets.
    socket_kib_min: u32,
}

/// What one probe takes from a [`ProbeBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeCost {
    /// A part of [`ProbeBudget::network_kib`].
    NetworkKib(u32),
    /// One of [`ProbeBudget::processes`].
    Process,
    /// Nothing. Plugins have their own budget.
    Elsewhere,
}

impl ProbeBudget {
    /// Gives network probes a quarter of the memory and of the descriptors that the agent may use.
    pub fn new(memory_bytes: u64, open_files_max: u64) -> ProbeBudget {
        let network_kib = (memory_bytes / 4 / 1024).clamp(1 << 10, 1 << 20) as u32;
        let sockets = (open_files_max / 4).clamp(1, 1 << 14) as u32;
        let processes = (memory_bytes / PROCESS_BYTES).clamp(64, 512).min((open_files_max / 16).max(4)) as u32;
        ProbeBudget { network_kib, processes, socket_kib_min: network_kib.div_ceil(sockets) }
    }

    /// Returns the cost of one run of a check.
    pub fn cost_of(&self, kind: &CheckKind) -> ProbeCost {
        let kib = match kind {
            CheckKind::Tcp { use_tls: false, .. } | CheckKind::Udp { .. } => SOCKET_KIB,
            CheckKind::Http { url, .. } if url.starts_with("http:") => REQUEST_KIB,
            CheckKind::Http { .. } | CheckKind::Tcp { .. } | CheckKind::Grpc { .. } | CheckKind::H2ping { .. } => {
                SESSION_KIB
            }
            CheckKind::Script { .. } | CheckKind::Docker { .. } => return ProbeCost::Process,
            CheckKind::Plugin { .. } | CheckKind::Ttl { .. } | CheckKind::Alias { .. } | CheckKind::Fixed => {
                return ProbeCost::Elsewhere;
            }
        };
        ProbeCost::NetworkKib(kib.max(self.socket_kib_min))
    }
}

/// The budget of a small device.
impl Default for ProbeBudget {
    fn default() -> ProbeBudget {
        ProbeBudget::new(64 << 20, 4096)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn concurrent_udp_probes(budget: ProbeBudget) -> u32 {
        let ProbeCost::NetworkKib(kib) = budget.cost_of(&CheckKind::Udp { address: String::new() }) else { panic!() };
        budget.network_kib / kib
    }

    #[test]
    fn the_scarcer_of_memory_and_descriptors_bounds_the_probes() {
        assert_eq!(concurrent_udp_probes(ProbeBudget::new(64 << 20, 1 << 20)), 2048);
        assert_eq!(concurrent_udp_probes(ProbeBudget::new(8 << 30, 1024)), 256);
    }
}
