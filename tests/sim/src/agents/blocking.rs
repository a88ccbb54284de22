//! Makes `spawn_blocking` deterministic.
//!
//! Blocking work runs on a real thread, so its result would normally arrive at an arbitrary point between the runtime's
//! tasks. This module lets that thread start only when the runtime is idle, and makes the runtime wait until the thread
//! has exited. Blocking work must therefore not wait for a task, or it deadlocks.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::Builder;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum WorkerState {
    #[default]
    Absent,
    Waiting,
    Running,
    /// The runtime is shutting down. A new blocking thread now starts at once, without waiting for the runtime to be
    /// idle.
    Released,
}

#[derive(Default)]
struct GateState {
    worker: Mutex<WorkerState>,
    changed: Condvar,
}

/// A gate that makes a runtime and its blocking thread take turns. Drop the gate before the runtime, because dropping
/// the runtime joins that thread.
pub(super) struct SpawnBlockingGate(Arc<GateState>);

impl SpawnBlockingGate {
    pub(super) fn install(builder: &mut Builder) -> SpawnBlockingGate {
        let shared = Arc::<GateState>::default();
        let [spawn, start, stop, park] = std::array::from_fn(|_| Arc::clone(&shared));
        builder
            .max_blocking_threads(1)
            .thread_keep_alive(Duration::ZERO)
            // Detect a new blocking thread in `thread_name_fn`, because no other hook runs on the spawning thread.
            .thread_name_fn(move || {
                spawn.transition_worker_state(WorkerState::Absent, WorkerState::Waiting);
                "blocking".to_owned()
            })
            .on_thread_start(move || start.wait_while_worker_is(WorkerState::Waiting))
            .on_thread_stop(move || stop.transition_worker_state(WorkerState::Running, WorkerState::Absent))
            .on_thread_park(move || park.let_waiting_worker_run());
        SpawnBlockingGate(shared)
    }
}

impl Drop for SpawnBlockingGate {
    fn drop(&mut self) {
        self.0.let_waiting_worker_run();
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

    fn wait_while_worker_is(&self, state: WorkerState) {
        drop(self.changed.wait_while(self.lock_worker_state(), |worker| *worker == state));
    }

    fn let_waiting_worker_run(&self) {
        self.transition_worker_state(WorkerState::Waiting, WorkerState::Running);
        self.wait_while_worker_is(WorkerState::Running);
    }
}
