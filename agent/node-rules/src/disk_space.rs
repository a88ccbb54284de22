//! How a server divides the free space of its disk between new data, deletions and the next Raft snapshot.
//!
//! The log shrinks only after a new snapshot has been written next to the previous snapshot. If data filled the space
//! that the new snapshot needs, the server could never free any space. The server therefore reserves that space, and
//! rejects writes whose new data would use it.

use agent_core::state::growth::StateGrowth;

/// The maximum number of Raft log bytes that the journal holds. Entries in the journal need no extra disk space until
/// they move to the database. The server keeps space free for that move.
const JOURNAL_CAPACITY_BYTES: u64 = 1 << 20;

/// The worst-case ratio of disk space to log entry size: the database rounds an entry up to a power of two.
const DISK_BYTES_PER_LOG_BYTE_MAX: u64 = 2;

/// The space that is reserved for deletions and for updates of existing records.
const RESERVE_BYTES: u64 = 256 << 10;

/// The minimum log growth that justifies an early snapshot.
const EARLY_SNAPSHOT_LOG_BYTES_MIN: u64 = 32 << 10;

/// The disk usage figures that decide whether a write is accepted, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// The free space of the file system.
    pub free: u64,
    /// The size of the current snapshot.
    pub snapshot: u64,
    /// The size of the log entries after the current snapshot.
    pub log: u64,
}

impl DiskUsage {
    /// Returns the minimum size of the log before low disk space triggers a snapshot.
    ///
    /// Each snapshot rewrites the whole state, so snapshots must not be too frequent. The minimum is at least 1/16 of
    /// the snapshot size. Snapshots then write at most 16 bytes for each byte that is added to the log.
    fn min_log_bytes_between_snapshots(&self) -> u64 {
        EARLY_SNAPSHOT_LOG_BYTES_MIN.max(self.snapshot / 16)
    }

    /// Returns the free space that is required to accept writes with a total size of `bytes`. Returns zero for writes
    /// that do not grow the state, because they are always attempted.
    pub fn required_free_bytes(&self, growth: StateGrowth, bytes: u64) -> u64 {
        let reserve = RESERVE_BYTES + (DISK_BYTES_PER_LOG_BYTE_MAX + 1) * self.min_log_bytes_between_snapshots();
        let reserve = match growth {
            StateGrowth::Shrinks | StateGrowth::Steady => return 0,
            StateGrowth::Control => reserve,
            StateGrowth::Data => 2 * reserve,
        };
        let next_snapshot = self.snapshot + self.log;
        next_snapshot
            + DISK_BYTES_PER_LOG_BYTE_MAX * self.log.min(JOURNAL_CAPACITY_BYTES)
            + (DISK_BYTES_PER_LOG_BYTE_MAX + 1) * bytes
            + reserve
    }

    /// Whether the disk has enough free space for writes with a total size of `bytes`. `growth` is their effect on the
    /// size of the state.
    pub fn has_space_for(&self, growth: StateGrowth, bytes: u64) -> bool {
        self.free >= self.required_free_bytes(growth, bytes)
    }

    /// Whether a snapshot must compact the log before the log reaches the usual size threshold. Otherwise the log would
    /// use up the disk space that is left for new data.
    pub fn needs_early_snapshot(&self) -> bool {
        let headroom = self.free.saturating_sub(self.required_free_bytes(StateGrowth::Data, 0));
        self.log > self.min_log_bytes_between_snapshots().max(headroom / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn low_disk_space_rejects_new_application_data_before_other_writes() {
        let admitted = |free| {
            let usage = DiskUsage { free, snapshot: 10 * MIB, log: 0 };
            [StateGrowth::Data, StateGrowth::Control, StateGrowth::Steady, StateGrowth::Shrinks]
                .map(|growth| usage.has_space_for(growth, 100))
        };
        assert_eq!(admitted(15 * MIB), [true; 4]);
        assert_eq!(admitted(13 * MIB), [false, true, true, true]);
        assert_eq!(admitted(10 * MIB), [false, false, true, true]);
        assert_eq!(admitted(0), [false, false, true, true]);
    }

    #[test]
    fn a_write_is_admitted_only_if_it_leaves_disk_space_for_the_next_snapshot() {
        for (total, size) in [(3 * MIB, 100), (3 * MIB, 60_000), (31 * MIB, 20_000), (31 * MIB, 500_000)] {
            let mut usage = DiskUsage { free: total, snapshot: 0, log: 0 };
            while usage.has_space_for(StateGrowth::Data, size) {
                (usage.free, usage.log) = (usage.free - DISK_BYTES_PER_LOG_BYTE_MAX * size, usage.log + size);
                let state = usage.snapshot + usage.log;
                assert!(usage.free >= state + RESERVE_BYTES, "{usage:?}");
                if usage.needs_early_snapshot() {
                    usage = DiskUsage { free: total - state, snapshot: state, log: 0 };
                }
            }
            assert!(usage.snapshot + usage.log > total / 4, "{usage:?} wastes most of {total} bytes");
        }
    }

    #[test]
    fn the_log_is_not_compacted_early_if_the_disk_has_plenty_of_space() {
        assert!(!DiskUsage { free: 1000 * MIB, snapshot: 50 * MIB, log: 50 * MIB }.needs_early_snapshot());
    }
}
