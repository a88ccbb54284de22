//! Per-run resource limits and the shared memory budget.
//!
//! [`Limits`] comes from a plugin's `limits` block. A run waits until the host's [`MemoryBudget`] has the memory that
//! the run is expected to need. The memory returns to the budget when the run's wasmtime `Store` is dropped, even on
//! cancellation. `run.rs` enforces the time limits.

use crate::engine::RUN_STACK_BYTES;
use crate::failure::{Denials, FailureKind, MemoryExcess};
use agent_runtime::fair_queue::{FairQueue, GrowPermitError, Permit};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use wasmtime::{Engine, ResourceLimiter};

/// The highest value of `limits.memory`.
pub(crate) const MEMORY_BYTES_MAX: u64 = 1 << 30;

/// The resource limits of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The total linear memory of the component's modules, in bytes. Defaults to 16 MiB; ranges from 64 KiB to 1 GiB.
    pub memory_bytes: u64,
    /// The CPU time, excluding waits, enforced to within about 10 ms. Defaults to 100 ms; ranges from 1 ms to 1 minute.
    pub cpu: Duration,
    /// The CPU time limit for plugins that run as interpreted (portable) bytecode. It applies instead of `cpu`.
    /// Defaults to 2 s, and has the same range as `cpu`.
    pub portable_cpu: Duration,
    /// The memory limit of a plain program, instead of `memory_bytes`. Defaults to 32 MiB, because Zig reserves 16 MiB
    /// for the stack.
    pub program_memory_bytes: u64,
    /// The CPU time limit of a plain program, instead of `cpu`. Defaults to 1 s, because each run of such a program
    /// starts its language's runtime.
    pub program_cpu: Duration,
    /// The wall time, including waits. Defaults to 10 s; ranges from 10 ms to 1 hour.
    pub wall: Duration,
    /// The size of a check's output, in bytes. Longer output is truncated at a character boundary. Defaults to 4 KiB;
    /// at most 1 MiB.
    pub output_bytes: u64,
    /// The total size of a renderer's files and their paths, in bytes. A larger render fails. Defaults to 1 MiB; at
    /// most 64 MiB.
    pub files_bytes: u64,
    /// The number of sockets, serial ports and HTTP requests that can be open at once. Defaults to 8; at most 256.
    pub sockets: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            memory_bytes: 16 << 20,
            cpu: Duration::from_millis(100),
            portable_cpu: Duration::from_secs(2),
            program_memory_bytes: 32 << 20,
            program_cpu: Duration::from_secs(1),
            wall: Duration::from_secs(10),
            output_bytes: 4 << 10,
            files_bytes: 1 << 20,
            sockets: 8,
        }
    }
}

impl Limits {
    /// Checks that every limit is within its range. The error names the limit and its range. Call this before using the
    /// limits, because a plugin run does not validate them.
    pub fn check(&self) -> Result<(), String> {
        let Limits { memory_bytes, cpu, portable_cpu, program_memory_bytes, program_cpu, .. } = self;
        let Limits { wall, output_bytes, files_bytes, sockets, .. } = self;
        let within = |ok: bool, text: &str| if ok { Ok(()) } else { Err(text.to_owned()) };
        within(
            [memory_bytes, program_memory_bytes].iter().all(|bytes| (64 << 10..=MEMORY_BYTES_MAX).contains(*bytes)),
            "limits.memory must be between 64 KiB and 1 GiB",
        )?;
        within(
            [cpu, portable_cpu, program_cpu]
                .iter()
                .all(|cpu| (Duration::from_millis(1)..=Duration::from_secs(60)).contains(*cpu)),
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

    /// Returns these limits with the `cpu` and `memory_bytes` that apply to a run on `engine`.
    pub(crate) fn for_run(&self, engine: &Engine, is_program: bool) -> Limits {
        let (cpu, memory_bytes) =
            if is_program { (self.program_cpu, self.program_memory_bytes) } else { (self.cpu, self.memory_bytes) };
        Limits { cpu: if engine.is_pulley() { self.portable_cpu } else { cpu }, memory_bytes, ..self.clone() }
    }
}

/// The maximum number of concurrent runs. Besides its memory, each has a stack and sockets.
const RUNS_MAX: u64 = 256;

/// The memory budget that all plugin runs share. Each element of a WebAssembly table counts as 8 bytes.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    max: u64,
    used: AtomicU64,
    /// The least that a run reserves, which limits the number of concurrent runs.
    run_bytes_min: u64,
    /// The queue in which runs wait for memory. Its amounts are in KiB.
    pub(crate) queue: Arc<FairQueue>,
}

impl MemoryBudget {
    /// Under strict overcommit, the kernel charges the whole stack of each run. The stacks may then take a fifth of
    /// `commit_limit`.
    pub(crate) fn new(max: u64, commit_limit: Option<u64>) -> Arc<MemoryBudget> {
        let run_bytes_min = commit_limit.map_or(0, |limit| max / (limit / 5 / RUN_STACK_BYTES as u64).max(1));
        let run_bytes_min = run_bytes_min.max(max / RUNS_MAX);
        Arc::new(MemoryBudget { max, used: AtomicU64::new(0), run_bytes_min, queue: FairQueue::new(bytes_to_kib(max)) })
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

fn bytes_to_kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX)
}

/// The maximum total number of table elements in a run. CPython and SpiderMonkey need on the order of 10,000.
const TABLE_ELEMENTS_MAX: usize = 100_000;
/// The maximum number of WebAssembly module instances in one component instance. The same limit applies separately to
/// memories and to tables.
const MODULE_INSTANCES_MAX: usize = 64;

/// Tracks the memory of one run, and returns that memory to the budget when the run's store is dropped.
pub(crate) struct MemoryMeter {
    budget: Arc<MemoryBudget>,
    pub(crate) permit: Permit,
    denials: Arc<Denials>,
    max: u64,
    used: u64,
    table_elements: usize,
}

impl MemoryMeter {
    /// Waits until `expected` bytes, but at most `max`, can be reserved in `budget`.
    ///
    /// `job` identifies runs with similar memory use. If the previous such run needed more memory, that larger amount
    /// is reserved instead.
    pub(crate) async fn acquire(
        budget: Arc<MemoryBudget>,
        denials: Arc<Denials>,
        job: String,
        expected: u64,
        max: u64,
    ) -> MemoryMeter {
        let reserved = expected.min(max).min(budget.max).max(budget.run_bytes_min);
        let permit = budget.queue.acquire(job, bytes_to_kib(reserved)).await;
        MemoryMeter { budget, permit, denials, max, used: 0, table_elements: 0 }
    }

    /// Returns the peak memory use. This is the current use, because memory never shrinks within a run.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        self.used
    }

    fn grow(&mut self, by: u64) -> bool {
        let wanted = self.used.saturating_add(by);
        if wanted > self.max {
            self.denials.record_exceeded_memory(FailureKind::OutOfMemory(MemoryExcess { limit: self.max, wanted }));
            return false;
        }
        let grown = self.permit.grow_to(bytes_to_kib(wanted));
        match grown {
            Ok(()) => {
                self.budget.used.fetch_add(by, Ordering::Relaxed);
                self.used = wanted;
            }
            Err(GrowPermitError::Busy) => self.denials.set_starved_of_memory(true),
            Err(GrowPermitError::TooLarge) => {
                let excess = MemoryExcess { limit: self.budget.max, wanted };
                self.denials.record_exceeded_memory(FailureKind::HostOutOfMemory(excess));
            }
        }
        grown.is_ok()
    }
}

impl Drop for MemoryMeter {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.used, Ordering::Relaxed);
    }
}

impl ResourceLimiter for MemoryMeter {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> wasmtime::Result<bool> {
        // Do not count growth beyond the module's own maximum, because such growth always fails.
        if maximum.is_some_and(|max| desired > max) {
            return Ok(false);
        }
        Ok(self.grow(desired.saturating_sub(current) as u64))
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        if crate::error::is_out_of_memory(&error) {
            self.denials.record_system_out_of_memory();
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
        MODULE_INSTANCES_MAX
    }

    fn tables(&self) -> usize {
        MODULE_INSTANCES_MAX
    }

    fn memories(&self) -> usize {
        MODULE_INSTANCES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn under_strict_overcommit_the_stacks_of_runs_take_a_fifth_of_the_commit_limit() {
        for (commit_limit, expected) in [(None, 40), (Some(120 << 20), 16), (Some(1 << 20), 1)] {
            let budget = MemoryBudget::new(64 << 20, commit_limit);
            let mut running = Vec::new();
            for job in 0..40 {
                tokio::select! {
                    biased;
                    run = MemoryMeter::acquire(budget.clone(), Arc::default(), job.to_string(), 1, 1) => running.push(run),
                    () = async {} => {}
                }
            }
            assert_eq!(running.len(), expected);
        }
    }
}
