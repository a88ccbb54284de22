//! Per-run resource limits and the shared memory budget.
//!
//! [`Limits`] comes from a plugin's `limits` block. A run waits until the host's [`Budget`] has the memory that it
//! is expected to need, and returns it when its store is dropped, even on cancellation.
//! `run.rs` enforces the time limits.

use crate::failure::Denials;
use agent_runtime::fair_queue::{FairQueue, GrowError, Permit};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use wasmtime::ResourceLimiter;

/// The resource limits of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Linear memory of all modules of the component together, in bytes: 16 MiB unless set; 64 KiB to 1 GiB.
    pub memory_bytes: u64,
    /// CPU time of the run, not counting what it waits: 100 ms unless set; 1 ms to 1 minute. It is noticed within about 10 ms.
    pub cpu: Duration,
    /// Time from start to end, waiting included: 10 s unless set; 10 ms to 1 hour.
    pub wall: Duration,
    /// Bytes of a check's output, which is cut there, at a character's end: 4 KiB unless set; at most 1 MiB.
    pub output_bytes: u64,
    /// Bytes of all files of a renderer together, paths included; a render with more fails: 1 MiB unless set; at most 64 MiB.
    pub files_bytes: u64,
    /// Sockets, serial ports and HTTP requests a run may open, counted when they are made: 8 unless set; at most 256.
    pub sockets: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            memory_bytes: 16 << 20,
            cpu: Duration::from_millis(100),
            wall: Duration::from_secs(10),
            output_bytes: 4 << 10,
            files_bytes: 1 << 20,
            sockets: 8,
        }
    }
}

impl Limits {
    /// Whether every limit is within its bounds; otherwise which is not, and what they are. A run does not check again.
    pub fn check(&self) -> Result<(), String> {
        let Limits { memory_bytes, cpu, wall, output_bytes, files_bytes, sockets } = self;
        let within = |ok: bool, text: &str| if ok { Ok(()) } else { Err(text.to_owned()) };
        within((64 << 10..=1 << 30).contains(memory_bytes), "limits.memory must be between 64 KiB and 1 GiB")?;
        within(
            (Duration::from_millis(1)..=Duration::from_secs(60)).contains(cpu),
            "limits.cpu must be between 1 ms and 1 minute, such as \"100ms\"",
        )?;
        within(
            (Duration::from_millis(10)..=Duration::from_secs(3600)).contains(wall),
            "limits.wall must be between 10 ms and 1 hour, such as \"10s\"",
        )?;
        within(*output_bytes <= 1 << 20, "limits.output must be at most 1 MiB")?;
        within(*files_bytes <= 64 << 20, "limits.files must be at most 64 MiB")?;
        within(*sockets <= 256, "limits.sockets must be at most 256")
    }
}

/// The memory of all runs of a host together, with tables counted at eight bytes an element.
#[derive(Debug)]
pub(crate) struct Budget {
    max: u64,
    used: AtomicU64,
    /// Measured in KiB.
    pub(crate) queue: Arc<FairQueue>,
}

impl Budget {
    pub(crate) fn new(max: u64) -> Arc<Budget> {
        Arc::new(Budget { max, used: AtomicU64::new(0), queue: FairQueue::new(kib(max)) })
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX)
}

/// Elements of all tables of a run. CPython and SpiderMonkey need some ten thousand.
const TABLE_ELEMENTS_MAX: usize = 100_000;
/// Core instances, memories and tables of one component instance.
const PARTS_MAX: usize = 64;

/// The memory of one run. What it took goes back when it is dropped, which happens with the run's store.
pub(crate) struct Meter {
    budget: Arc<Budget>,
    permit: Permit,
    denials: Arc<Denials>,
    max: u64,
    used: u64,
    table_elements: usize,
}

impl Meter {
    /// Waits for a share of the budget. `job` identifies the runs that behave alike.
    pub(crate) async fn acquire(
        budget: Arc<Budget>,
        denials: Arc<Denials>,
        job: String,
        expected: u64,
        max: u64,
    ) -> Meter {
        let permit = budget.queue.acquire(job, kib(expected.min(max))).await;
        Meter { budget, permit, denials, max, used: 0, table_elements: 0 }
    }

    /// Memory never shrinks within a run, so what is used is the peak.
    pub(crate) fn peak(&self) -> u64 {
        self.used
    }

    fn grow(&mut self, by: u64) -> bool {
        let Some(wanted) = self.used.checked_add(by).filter(|sum| *sum <= self.max) else {
            self.denials.memory_limit();
            return false;
        };
        let grown = self.permit.grow_to(kib(wanted));
        match grown {
            Ok(()) => {
                self.budget.used.fetch_add(by, Ordering::Relaxed);
                self.used = wanted;
            }
            Err(GrowError::Busy) => self.denials.set_starved(true),
            Err(GrowError::TooLarge) => self.denials.memory_budget(self.budget.max),
        }
        grown.is_ok()
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.used, Ordering::Relaxed);
    }
}

impl ResourceLimiter for Meter {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        // What the module's own maximum refuses was never taken, so it must not be counted.
        if maximum.is_some_and(|max| desired > max) {
            return Ok(false);
        }
        Ok(self.grow(desired.saturating_sub(current) as u64))
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        if crate::error::is_out_of_memory(&error) {
            self.denials.system_memory();
        }
        Ok(())
    }

    fn table_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        if maximum.is_some_and(|max| desired > max) {
            return Ok(false);
        }
        let by = desired.saturating_sub(current);
        if self.table_elements.saturating_add(by) > TABLE_ELEMENTS_MAX || !self.grow(by as u64 * 8) {
            return Ok(false);
        }
        self.table_elements += by;
        Ok(true)
    }

    fn instances(&self) -> usize {
        PARTS_MAX
    }

    fn tables(&self) -> usize {
        PARTS_MAX
    }

    fn memories(&self) -> usize {
        PARTS_MAX
    }
}
