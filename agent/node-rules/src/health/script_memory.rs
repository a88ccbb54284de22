//! Decides when a script check is killed for using up the host's memory.

use std::time::Duration;

/// An estimate of the memory that holds the executable code of running programs. The kernel reports this memory as
/// available, but the programs need it to keep running.
const EXECUTABLE_CODE_ESTIMATE_KIB: u64 = 24 << 10;

/// The assumed maximum rate at which a process fills memory: 2 GB per second.
const ALLOCATION_RATE_MAX_KIB_PER_MS: u64 = 2_000;

/// The host's memory, as the kernel reports it.
#[derive(Clone, Copy, Debug)]
pub struct HostMemoryStats {
    /// The host's total usable memory.
    pub total_kib: u64,
    /// The memory that is free or can be reclaimed.
    pub available_kib: u64,
}

impl HostMemoryStats {
    fn headroom_kib(self) -> Option<u64> {
        self.available_kib.checked_sub(EXECUTABLE_CODE_ESTIMATE_KIB.max(self.total_kib / 10))
    }

    /// Whether the host has run out of memory. At this point, the kernel is about to evict the code of running
    /// programs.
    pub fn is_exhausted(self) -> bool {
        self.headroom_kib().is_none()
    }

    /// Whether memory is exhausted and a script that uses `script_kib` is a main cause.
    pub fn is_exhausted_by_script(self, script_kib: u64) -> bool {
        self.is_exhausted() && script_kib >= self.total_kib / 4
    }

    /// Returns the delay before the host's memory is measured again. The delay is short enough that a script cannot
    /// allocate much more than the remaining headroom in the meantime.
    pub fn poll_interval(self) -> Duration {
        Duration::from_millis((self.headroom_kib().unwrap_or(0) / ALLOCATION_RATE_MAX_KIB_PER_MS).clamp(10, 1_000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_memory_is_polled_more_often_as_available_memory_decreases() {
        let interval =
            |available_kib| HostMemoryStats { total_kib: 8_000_000, available_kib }.poll_interval().as_millis();
        assert_eq!([7_000_000, 1_000_000, 810_000, 0].map(interval), [1_000, 100, 10, 10]);
    }
}
