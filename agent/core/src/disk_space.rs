//! How a server divides the free space of its disk between new data, deletions and the next Raft snapshot.
//!
//! The log shrinks only after a new snapshot has been written next to the previous snapshot. If data filled the space
//! that the new snapshot needs, the server could never free any space. The server therefore reserves that space, and
//! rejects writes whose new data would use it.

use crate::state::growth::Growth;

/// The maximum number of Raft log bytes that the journal holds. Entries in the journal take additional disk space only
/// when they move to the database.
const JOURNAL_CAPACITY_BYTES: u64 = 1 << 20;

/// The worst-case ratio of disk space to log entry size: the database rounds an entry up to a power of two.
const LOG_DISK_OVERHEAD_FACTOR: u64 = 2;

/// The space that is reserved for deletions and for updates of existing records.
const RESERVE_BYTES: u64 = 256 << 10;

/// The minimum log growth that justifies an early snapshot.
const EARLY_SNAPSHOT_LOG_BYTES_MIN: u64 = 32 << 10;

/// The disk usage figures that decide whether a write is accepted, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The free space of the file system.
    pub free: u64,
    /// The size of the current snapshot.
    pub snapshot: u64,
    /// The size of the log entries after the current snapshot.
    pub log: u64,
}

impl Usage {
    /// Returns the minimum log growth between two snapshots when space is short. The minimum is at least 1/16 of the
    /// snapshot size, so snapshots write at most 16 bytes for each byte of log.
    fn min_log_bytes_between_snapshots(&self) -> u64 {
        EARLY_SNAPSHOT_LOG_BYTES_MIN.max(self.snapshot / 16)
    }

    /// Returns the free space that is required to accept writes with a total size of `bytes`. Returns zero for writes
    /// that do not grow the state, because they are always attempted.
    pub fn required_free_bytes(&self, growth: Growth, bytes: u64) -> u64 {
        let reserve = RESERVE_BYTES + (LOG_DISK_OVERHEAD_FACTOR + 1) * self.min_log_bytes_between_snapshots();
        let reserve = match growth {
            Growth::Shrinks | Growth::Steady => return 0,
            Growth::Control => reserve,
            Growth::Data => 2 * reserve,
        };
        let next_snapshot = self.snapshot + self.log;
        next_snapshot
            + LOG_DISK_OVERHEAD_FACTOR * self.log.min(JOURNAL_CAPACITY_BYTES)
            + (LOG_DISK_OVERHEAD_FACTOR + 1) * bytes
            + reserve
    }

    /// Whether writes of `bytes` may be added to the log.
    pub fn admits(&self, growth: Growth, bytes: u64) -> bool {
        self.free >= self.required_free_bytes(growth, bytes)
    }

    /// Whether the log must be compacted before it reaches its usual size, so that the log does not use up the space
    /// for new data.
    pub fn needs_early_snapshot(&self) -> bool {
        let headroom = self.free.saturating_sub(self.required_free_bytes(Growth::Data, 0));
        self.log > self.min_log_bytes_between_snapshots().max(headroom / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn low_disk_space_blocks_new_data_first_and_never_blocks_deletions() {
        let admitted = |free| {
            let usage = Usage { free, snapshot: 10 * MIB, log: 0 };
            [Growth::Data, Growth::Control, Growth::Steady, Growth::Shrinks].map(|growth| usage.admits(growth, 100))
        };
        assert_eq!(admitted(15 * MIB), [true; 4]);
        assert_eq!(admitted(13 * MIB), [false, true, true, true]);
        assert_eq!(admitted(10 * MIB), [false, false, true, true]);
        assert_eq!(admitted(0), [false, false, true, true]);
    }

    #[test]
    fn a_write_is_admitted_only_if_it_leaves_disk_space_for_the_next_snapshot() {
        for (total, size) in [(3 * MIB, 100), (3 * MIB, 60_000), (31 * MIB, 20_000), (31 * MIB, 500_000)] {
            let mut usage = Usage { free: total, snapshot: 0, log: 0 };
            while usage.admits(Growth::Data, size) {
                (usage.free, usage.log) = (usage.free - LOG_DISK_OVERHEAD_FACTOR * size, usage.log + size);
                let state = usage.snapshot + usage.log;
                assert!(usage.free >= state + RESERVE_BYTES, "{usage:?}");
                if usage.needs_early_snapshot() {
                    usage = Usage { free: total - state, snapshot: state, log: 0 };
                }
            }
            assert!(usage.snapshot + usage.log > total / 4, "{usage:?} wastes most of {total} bytes");
        }
    }

    #[test]
    fn a_large_disk_needs_no_early_snapshot() {
        assert!(!Usage { free: 1000 * MIB, snapshot: 50 * MIB, log: 50 * MIB }.needs_early_snapshot());
    }
}
