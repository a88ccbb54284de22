//! Rejects a transfer whose announced size exceeds a server's free memory. Its chunks would otherwise fill that memory,
//! and the server would then reject all new data.

use std::sync::Arc;

use agent_core::state::snapshot::memory_estimate_of;
use agent_core::store::Store;
use agent_node_rules::pressure::MemoryUse;
use agent_runtime::task::spawn_blocking;
use parking_lot::Mutex;

/// The memory for new replicated data. It is unlimited until memory has been measured. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct DataBudget(Arc<Mutex<Option<MemoryUse>>>);

/// A file does not fit into the server's memory.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the file has {bytes} bytes, but the server has memory for only {free_bytes} more: raise limits.memory, or delete \
     data first"
)]
pub struct InsufficientMemory {
    bytes: u64,
    free_bytes: u64,
}

impl DataBudget {
    /// Records a measurement.
    pub fn record_memory_use(&self, used_bytes: u64, limit_bytes: u64) {
        let mut last = self.0.lock();
        let lowest_bytes = last.map_or(used_bytes, |last| last.lowest_bytes.min(used_bytes));
        *last = Some(MemoryUse { limit_bytes, used_bytes, lowest_bytes });
    }

    /// Checks that `bytes` more can fit beside the state in `store`. Reserves nothing.
    ///
    /// # Errors
    /// [`InsufficientMemory`].
    pub async fn check(&self, store: &Store, bytes: u64) -> Result<(), InsufficientMemory> {
        let Some(memory) = self.0.lock().filter(|memory| bytes > memory.free_bytes()) else { return Ok(()) };
        let state = store.snapshot();
        let state_bytes = spawn_blocking(move || memory_estimate_of(&state)).await.unwrap_or(memory.used_bytes);
        match memory.free_bytes_at_best(state_bytes) {
            free_bytes if bytes > free_bytes => Err(InsufficientMemory { bytes, free_bytes }),
            _ => Ok(()),
        }
    }
}
