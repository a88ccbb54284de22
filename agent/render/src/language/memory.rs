//! Bounds the memory of one render.
//!
//! Values are shared, so their sizes cannot be added up. Instead, each value adds its allocation to a counter when the
//! value is created, and subtracts it when the value is freed. A render never leaves its thread, so the counter is
//! thread-local. Once the limit is exceeded, new values are empty and the evaluator fails at its next step. Template
//! functions therefore need no error handling for the limit.

use std::cell::Cell;

/// The default memory limit of a render, in bytes. It applies if the host sets no limit.
const DEFAULT_RENDER_BYTES_MAX: usize = 512 << 20;

/// The size limit of a single string or output, in bytes, regardless of the host's memory limit.
const TEXT_BYTES_MAX: usize = 64 << 20;

#[derive(Clone, Copy)]
struct Budget {
    max: usize,
    used: usize,
    is_exceeded: bool,
}

thread_local! {
    static BUDGET: Cell<Option<Budget>> = const { Cell::new(None) };
}

/// Runs `render` under a memory limit. If calls are nested, the outermost limit applies.
pub fn with_memory_limit<T>(bytes_max: Option<usize>, render: impl FnOnce() -> T) -> T {
    struct BudgetResetGuard;
    impl Drop for BudgetResetGuard {
        fn drop(&mut self) {
            BUDGET.set(None);
        }
    }
    let _reset = BUDGET.get().is_none().then(|| {
        let max = bytes_max.unwrap_or(usize::MAX).min(DEFAULT_RENDER_BYTES_MAX);
        BUDGET.set(Some(Budget { max, used: 0, is_exceeded: false }));
        BudgetResetGuard
    });
    render()
}

fn update_budget(change: impl FnOnce(&mut Budget)) {
    if let Some(mut budget) = BUDGET.get() {
        change(&mut budget);
        BUDGET.set(Some(budget));
    }
}

/// Returns the memory limit of the current render, in bytes.
pub fn render_bytes_max() -> usize {
    BUDGET.get().map_or(DEFAULT_RENDER_BYTES_MAX, |budget| budget.max)
}

/// Returns the current render's size limit for its output or any single string, in bytes.
pub fn text_bytes_max() -> usize {
    TEXT_BYTES_MAX.min(render_bytes_max() / 2)
}

/// Whether the current render has exceeded its memory limit.
pub fn is_memory_limit_exceeded() -> bool {
    BUDGET.get().is_some_and(|budget| budget.is_exceeded)
}

/// Whether an allocation of `bytes` fits within the limit. If not, this call marks the render as failed. The caller can
/// then skip the allocation and return a dummy value.
pub fn admit_allocation(bytes: usize) -> bool {
    update_budget(|budget| budget.is_exceeded |= budget.used.saturating_add(bytes) > budget.max);
    !is_memory_limit_exceeded()
}

pub(super) fn record_allocation(bytes: usize) {
    admit_allocation(bytes);
    update_budget(|budget| budget.used += bytes);
}

pub(super) fn record_deallocation(bytes: usize) {
    update_budget(|budget| budget.used = budget.used.saturating_sub(bytes));
}

/// An amount of memory that counts toward the limit until this `MemoryCharge` is dropped. All charges compare as equal,
/// regardless of their amounts.
#[derive(Debug, Default)]
pub struct MemoryCharge(usize);

impl MemoryCharge {
    /// Counts `bytes` toward the limit.
    pub fn new(bytes: usize) -> MemoryCharge {
        record_allocation(bytes);
        MemoryCharge(bytes)
    }

    /// Counts `bytes` more toward the limit. Returns whether the render is within its limit.
    pub fn add(&mut self, bytes: usize) -> bool {
        record_allocation(bytes);
        self.0 += bytes;
        !is_memory_limit_exceeded()
    }
}

impl Clone for MemoryCharge {
    fn clone(&self) -> MemoryCharge {
        MemoryCharge::new(self.0)
    }
}

impl PartialEq for MemoryCharge {
    fn eq(&self, _: &MemoryCharge) -> bool {
        true
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        record_deallocation(self.0);
    }
}
