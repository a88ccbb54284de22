//! Makes `spawn_blocking` deterministic.
//!
//! Blocking work runs on a real thread, so its result would arrive at an arbitrary point between the runtime's tasks.
//! Here that thread starts only when the runtime is idle, and the runtime waits until the thread has exited. Blocking
//! work that waits for a task would deadlock.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Builder;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum WorkerState {
    #[default]
    Absent,
    Waiting,
    Running,
    /// The runtime is shutting down and will not be idle again.
    Released,
}

#[derive(Default)]
struct GateState {
    worker: Mutex<WorkerState>,
    changed: Condvar,
}

/// A gate that makes a runtime and its blocking thread take turns. The gate must be dropped before the runtime, which
/// joins the thread.
pub(super) struct BlockingGate(Arc<GateState>);

impl BlockingGate {
    pub(super) fn install(builder: &mut Builder) -> BlockingGate {
        let shared = Arc::<GateState>::default();
        let [spawn, start, stop, park] = std::array::from_fn(|_| Arc::clone(&shared));
        builder
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            // `thread_name_fn` is the only hook that runs on the spawning thread.
            .thread_name_fn(move || {
                spawn.transition_worker_state(WorkerState::Absent, WorkerState::Waiting);
                "blocking".to_owned()
            })
            .on_thread_start(move || start.wait_while(WorkerState::Waiting))
            .on_thread_stop(move || stop.transition_worker_state(WorkerState::Running, WorkerState::Absent))
            .on_thread_park(move || park.run_worker());
        BlockingGate(shared)
    }
}

impl Drop for BlockingGate {
    fn drop(&mut self) {
        self.0.run_worker();
        self.0.transition_worker_state(WorkerState::Absent, WorkerState::Released);
    }
}

impl GateState {
    fn lock_worker_state(&self) -> MutexGuard<'_, WorkerState> {
        self.worker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn transition_worker_state(&self, from: WorkerState, to: WorkerState) {
        let mut worker = self.lock_worker_state();
        if *worker == from {
            *worker = to;
            self.changed.notify_all();
        }
    }

    fn wait_while(&self, state: WorkerState) {
        drop(self.changed.wait_while(self.lock_worker_state(), |worker| *worker == state));
    }

    fn run_worker(&self) {
        self.transition_worker_state(WorkerState::Waiting, WorkerState::Running);
        self.wait_while(WorkerState::Running);
    }
}
