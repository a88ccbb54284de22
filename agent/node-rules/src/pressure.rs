//! Load shedding levels for an agent that approaches its memory limit.
//!
//! The caller measures resident memory and acts on the resulting level. A level ends only when memory use falls well
//! below the level's threshold, which prevents flapping.

/// A load shedding level. Each level also sheds the load that the lower levels shed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No load shedding.
    #[default]
    None,
    /// Drops cached responses, whether they were cached for speed or for use during a server outage. All such responses
    /// can be recomputed or fetched again.
    Caches,
    /// Rejects blocking queries, which can keep thousands of idle connections open. Also rejects new requests at
    /// gateways. Clients retry the rejected requests.
    BlockingQueries,
    /// Sheds every request that is not about this agent itself, and closes the open connections of gateways. Health
    /// checks, DNS, gossip, Raft and sidecar proxies keep running.
    Requests,
}

impl Level {
    /// Whether the leader rejects writes that add data at this load shedding level.
    ///
    /// If the replicated state kept growing, memory would eventually run so short that reads had to be rejected too. A
    /// restarted server might also lack the memory to load the state.
    #[must_use]
    pub fn rejects_state_growth(self) -> bool {
        self >= Level::Caches
    }

    /// Whether ingress and API gateways reject new connections and requests.
    #[must_use]
    pub fn rejects_gateway_clients(self) -> bool {
        self >= Level::BlockingQueries
    }

    /// Whether ingress and API gateways close their open connections.
    #[must_use]
    pub fn disconnects_gateway_clients(self) -> bool {
        self >= Level::Requests
    }
}

/// Returns the maximum number of connections, and of in-flight requests, for all ingress and API gateways of an agent
/// together.
///
/// Gateways may use half of the agent's file descriptors, and a request to a local service takes 4. The result is
/// therefore one eighth of `open_files_max`, but at most 8192.
#[must_use]
pub fn gateway_clients_max(open_files_max: Option<u64>) -> usize {
    (open_files_max.unwrap_or(u64::MAX) / 8).clamp(1, 8192) as usize
}

/// Returns the number of open file descriptors at which listeners stop accepting connections. The remaining descriptors
/// are reserved for checks, files and outbound connections.
#[must_use]
pub fn listener_fd_limit(open_files_max: Option<u64>) -> u64 {
    let limit = open_files_max.unwrap_or(u64::MAX);
    limit - (limit / 4).min(256)
}

/// How many RPC connections a server accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RpcConnectionLimits {
    /// The limit of all connections.
    pub total: usize,
    /// The count beyond which only other servers are accepted, so that client agents cannot lock Raft out.
    pub for_clients: usize,
}

impl RpcConnectionLimits {
    /// Leaves an eighth of the listeners' descriptors to HTTP and DNS.
    #[must_use]
    pub fn for_open_files(open_files_max: Option<u64>) -> RpcConnectionLimits {
        let descriptors = listener_fd_limit(open_files_max).min(1 << 17) as usize;
        let total = descriptors - descriptors / 8;
        RpcConnectionLimits { total, for_clients: total - (total / 8).min(256) }
    }
}

/// The minimum memory limit. With a lower limit, even an idle agent would shed all load.
pub const MEMORY_LIMIT_BYTES_MIN: u64 = 16 << 20;

/// If no memory limit is configured, the agent derives one from the host's memory. If the result is above this many
/// bytes, the agent runs without a limit instead, because enforcing one reduces throughput.
const DERIVED_MEMORY_LIMIT_BYTES_MAX: u64 = 2 << 30;

/// The memory that the kernel lets the agent use, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostMemory {
    /// The total RAM, excluding what the kernel reserves.
    pub total: Option<u64>,
    /// The lowest memory limit among the agent's cgroup and that cgroup's ancestors.
    pub cgroup: Option<u64>,
    /// The limit of the address space (`ulimit -v`).
    pub address_space: Option<u64>,
    /// The kernel's commit limit, if overcommit is disabled (`vm.overcommit_memory=2`).
    pub commit_limit: Option<u64>,
}

/// An estimate of the non-heap address space, in bytes: the executable, thread stacks and running plugins.
const NON_HEAP_BYTES_ESTIMATE: u64 = 128 << 20;

fn lowest_limit(limits: impl IntoIterator<Item = Option<u64>>) -> Option<u64> {
    limits.into_iter().flatten().min()
}

impl HostMemory {
    /// Returns the memory limit to enforce. If `configured` is more than the kernel allows, returns a lower limit
    /// instead.
    #[must_use]
    pub fn limit(&self, configured: Option<u64>) -> Option<u64> {
        // Leave headroom, because the host's memory is shared with other processes and the page cache.
        let of_host = self.total.map(|total| total - (total / 8).max((total / 2).min(128 << 20)));
        let of_cgroup = self.cgroup.map(|max| max - max / 8);
        // The process aborts if an allocation exceeds the address space limit or the commit limit. Pages count toward
        // both limits even if they are not resident.
        let allocatable = lowest_limit([
            self.address_space.map(|max| max.saturating_sub(NON_HEAP_BYTES_ESTIMATE)),
            self.commit_limit,
        ]);
        let default = lowest_limit([of_host, of_cgroup, allocatable.map(|max| max - max / 4)]);
        let default = default.map(|bytes| bytes.max(MEMORY_LIMIT_BYTES_MIN));
        let reachable = lowest_limit([self.total.map(|total| total - total / 8), self.cgroup, allocatable]);
        match configured {
            Some(bytes) if reachable.is_none_or(|reachable| bytes <= reachable) => Some(bytes),
            Some(bytes) => default.map(|default| default.min(bytes)),
            None => default.filter(|bytes| *bytes <= DERIVED_MEMORY_LIMIT_BYTES_MAX),
        }
    }
}

/// The resident memory of a process, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResidentMemory {
    /// All resident pages.
    pub total_bytes: u64,
    /// The part of the total that is mapped from files, mainly from the binary.
    pub file_bytes: u64,
}

impl ResidentMemory {
    /// Returns the memory use that counts toward `limit_bytes`. Mapped files count for at most a quarter of the limit.
    ///
    /// The mapped files are mainly the agent's binary. The code that runs needs memory, so it counts. However, the
    /// kernel also maps code that never runs, in amounts that depend on the page size and the page cache. Shedding load
    /// cannot free those pages, so they must not count in full. The kernel evicts them only when the whole host is
    /// short of memory.
    #[must_use]
    pub fn bytes_counted_toward_limit(self, limit_bytes: u64) -> u64 {
        self.total_bytes.saturating_sub(self.file_bytes.saturating_sub(limit_bytes / 4))
    }
}

/// Estimates how much memory the agent can use under strict overcommit.
///
/// The kernel also charges stacks, untouched pages and other processes, so a fixed limit is not safe. The charge alone
/// does not tell either, because memory stays charged while the allocator keeps it for reuse.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommitBudget {
    /// The largest size of the heap, less what has been unmapped since.
    reusable_bytes: u64,
    mapped_bytes: u64,
}

impl CommitBudget {
    /// Returns the heap's limit, given the size of the agent's writable mappings and what the kernel can still commit.
    pub fn heap_limit(&mut self, heap_bytes: u64, mapped_bytes: u64, uncommitted_bytes: u64) -> u64 {
        let unmapped = std::mem::replace(&mut self.mapped_bytes, mapped_bytes).saturating_sub(mapped_bytes);
        self.reusable_bytes = self.reusable_bytes.saturating_sub(unmapped).max(heap_bytes);
        // Growth stops at 75%, and thus while twice the heap is left for a backup.
        self.reusable_bytes + uncommitted_bytes / 6
    }
}

/// The memory use at which each load shedding level starts, in percent of the memory limit.
const LEVEL_THRESHOLDS: [(Level, u64); 3] = [(Level::Caches, 75), (Level::BlockingQueries, 85), (Level::Requests, 95)];

/// How far memory use must fall below a level's threshold for that level to end, in percent of the limit.
const HYSTERESIS_PERCENT: u64 = 5;

/// The agent's measured memory use, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryUse {
    /// The memory limit.
    pub limit_bytes: u64,
    /// The latest measurement.
    pub used_bytes: u64,
    /// The lowest measurement since the agent started.
    pub lowest_bytes: u64,
}

impl MemoryUse {
    /// Returns how much data a server can add before it rejects new data, if its memory use stays as it is.
    pub fn free_bytes(self) -> u64 {
        let (_, percent) = LEVEL_THRESHOLDS[0];
        (self.limit_bytes / 100 * percent).saturating_sub(self.used_bytes)
    }

    /// Like [`MemoryUse::free_bytes`], once caches and connections have given their memory back. `state_bytes` is the
    /// memory of the replicated state.
    pub fn free_bytes_at_best(self, state_bytes: u64) -> u64 {
        MemoryUse { used_bytes: self.used_bytes.min(self.lowest_bytes + state_bytes), ..self }.free_bytes()
    }
}

/// Tracks the load shedding level for a memory limit.
#[derive(Clone, Copy, Debug)]
pub struct MemoryPressure {
    limit_bytes: u64,
    level: Level,
}

impl MemoryPressure {
    /// Creates a tracker for `limit_bytes`, initially shedding nothing.
    pub fn new(limit_bytes: u64) -> Self {
        MemoryPressure { limit_bytes, level: Level::None }
    }

    /// Returns the current level.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Changes the limit, from the next measurement on.
    pub fn set_limit(&mut self, limit_bytes: u64) {
        self.limit_bytes = limit_bytes;
    }

    /// Records the memory use (see [`ResidentMemory::bytes_counted_toward_limit`]). Returns the new level if the level
    /// changed.
    pub fn record_memory_use(&mut self, used_bytes: u64) -> Option<Level> {
        let share = used_bytes.saturating_mul(100) / self.limit_bytes.max(1);
        let holds = |(level, mark): &(Level, u64)| {
            let relief = if *level <= self.level { HYSTERESIS_PERCENT } else { 0 };
            share + relief >= *mark
        };
        let level = LEVEL_THRESHOLDS.iter().rfind(|mark| holds(mark)).map_or(Level::None, |(level, _)| *level);
        (level != std::mem::replace(&mut self.level, level)).then_some(level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_take_no_room_from_new_data_but_the_state_does() {
        let memory = MemoryUse { limit_bytes: 1000, used_bytes: 700, lowest_bytes: 200 };
        assert_eq!(memory.free_bytes(), 50);
        assert_eq!([0, 300, 900].map(|state_bytes| memory.free_bytes_at_best(state_bytes)), [550, 250, 50]);
    }

    #[test]
    fn the_commit_budget_stops_growth_in_time_and_counts_freed_memory() {
        let mut budget = CommitBudget::default();
        let mut pressure = MemoryPressure::new(81);
        // The first figures are from a device that can commit 108 MiB, whose agent aborted with a heap of 50 MiB.
        for (used, mapped, uncommitted, rejects) in
            [(2, 24, 79, false), (12, 51, 52, false), (21, 64, 40, true), (9, 64, 40, false), (9, 45, 8, true)]
        {
            pressure.set_limit(budget.heap_limit(used, mapped, uncommitted));
            pressure.record_memory_use(used);
            assert_eq!(pressure.level().rejects_state_growth(), rejects, "{used} {mapped}");
        }
    }

    #[test]
    fn the_pressure_level_rises_with_memory_use_and_falls_with_hysteresis() {
        let mut pressure = MemoryPressure::new(1000);
        let told: Vec<Option<Level>> = [100, 749, 750, 710, 860, 955, 905, 899, 860, 799, 702, 699]
            .map(|bytes| pressure.record_memory_use(bytes))
            .into();
        use Level::{BlockingQueries, Caches, None as Nothing, Requests};
        let expected = [
            None,
            None,
            Some(Caches),
            None,
            Some(BlockingQueries),
            Some(Requests),
            None,
            Some(BlockingQueries),
            None,
            Some(Caches),
            None,
            Some(Nothing),
        ];
        assert_eq!(told, expected);
        assert_eq!(pressure.level(), Nothing);
    }

    #[test]
    fn mapped_files_count_for_at_most_a_quarter_of_the_memory_limit() {
        let used =
            |file_bytes| ResidentMemory { total_bytes: 100 + file_bytes, file_bytes }.bytes_counted_toward_limit(1000);
        assert_eq!([0, 249, 250, 251, 5000].map(used), [100, 349, 350, 350, 350]);
    }

    #[test]
    fn the_memory_limit_stays_within_the_host_memory_and_the_cgroup_limit() {
        let bytes = |mib: Option<u64>| mib.map(|mib| mib << 20);
        for (total, cgroup, configured, expected) in [
            (Some(88), None, None, Some(44)),
            (Some(88), None, Some(224), Some(44)),
            (Some(88), None, Some(64), Some(64)),
            (Some(230), Some(256), Some(224), Some(115)),
            (Some(1024), Some(256), None, Some(224)),
            (Some(1024), Some(256), Some(512), Some(224)),
            (Some(1024), None, None, Some(896)),
            (Some(8192), None, None, None),
            (Some(8192), None, Some(4096), Some(4096)),
            (Some(20), None, None, Some(16)),
            (None, None, Some(32), Some(32)),
            (None, None, None, None),
        ] {
            let host = HostMemory { total: bytes(total), cgroup: bytes(cgroup), ..HostMemory::default() };
            assert_eq!(host.limit(bytes(configured)), bytes(expected), "{host:?} with {configured:?}");
        }
    }

    #[test]
    fn the_memory_limit_stays_below_the_address_space_limit_and_the_kernel_commit_limit() {
        let large = HostMemory { total: Some(8 << 30), ..HostMemory::default() };
        let limited = HostMemory { address_space: Some(256 << 20), ..large };
        assert_eq!([None, Some(200 << 20)].map(|configured| limited.limit(configured)), [Some(96 << 20); 2]);
        assert_eq!(HostMemory { commit_limit: Some(40 << 20), ..large }.limit(None), Some(30 << 20));
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert_eq!(MemoryPressure::new(0).record_memory_use(u64::MAX), Some(Level::Requests));
        assert_eq!(MemoryPressure::new(u64::MAX).record_memory_use(1), None);
    }
}
