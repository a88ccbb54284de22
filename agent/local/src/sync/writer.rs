//! Writes local state to disk in order, in a background task. A request completes once its records are written.
//!
//! A change that cannot be written still takes effect. The failure is reported through `LocalHandle::disk_shortage`,
//! and the write is retried until it succeeds.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_core::state::tables::{CheckId, ServiceId};
use agent_node_rules::local::{PersistedRecord, PersistedState};
use agent_runtime::env::Env;
use agent_runtime::task::{spawn, spawn_blocking};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, error};

use super::{LocalStateError, ReplySender};
use crate::persist::RecordStore;

/// The capacity of the write queue. The event loop waits when the queue is full.
const WRITE_QUEUE_CAPACITY: usize = 256;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A change to the persisted records.
pub(super) enum RecordChange {
    Store(PersistedRecord),
    ForgetService(ServiceId),
    ForgetCheck(CheckId),
}

impl RecordChange {
    /// Identifies the file that the change replaces or removes.
    fn file_key(&self) -> (&'static str, String) {
        match self {
            RecordChange::Store(PersistedRecord::Service(spec)) => ("service", spec.service.id.clone()),
            RecordChange::ForgetService(id) => ("service", id.clone()),
            RecordChange::Store(PersistedRecord::Check(spec)) => ("check", spec.id.clone()),
            RecordChange::ForgetCheck(id) => ("check", id.clone()),
            RecordChange::Store(PersistedRecord::Ttl { id, .. }) => ("result", id.clone()),
        }
    }
}

/// The changes from one step of the state machine, and the channel for that step's reply.
struct WriteJob {
    changes: Vec<RecordChange>,
    answer: Option<ReplySender>,
    result: Result<(), LocalStateError>,
}

/// The only writer of the services, checks and TTL states that are persisted in the data directory.
pub(super) struct StateWriter {
    /// The job queue and the background task; `None` when persistence is disabled.
    worker: Option<(mpsc::Sender<WriteJob>, JoinHandle<()>)>,
}

impl StateWriter {
    /// Loads the persisted state and starts the writer.
    pub(super) async fn start(
        persist: Option<RecordStore>,
        env: Env,
        shortage: watch::Sender<Option<String>>,
    ) -> (Self, PersistedState) {
        let Some(persist) = persist else { return (StateWriter { worker: None }, PersistedState::default()) };
        let now_ms = env.clock.wall_ms();
        let loading = persist.clone();
        let persisted = spawn_blocking(move || loading.load(now_ms)).await.unwrap_or_else(|panic| {
            error!("could not load registered services and checks: {panic}");
            PersistedState::default()
        });
        let (jobs, incoming) = mpsc::channel(WRITE_QUEUE_CAPACITY);
        let worker = spawn(run_writer(persist, env, incoming, shortage));
        (StateWriter { worker: Some((jobs, worker)) }, persisted)
    }

    /// Queues the changes from one step of the state machine. The reply is sent once the changes are written.
    pub(super) async fn queue_changes(
        &mut self,
        changes: Vec<RecordChange>,
        answer: Option<ReplySender>,
        result: Result<(), LocalStateError>,
    ) {
        let job = WriteJob { changes, answer, result };
        match &self.worker {
            Some((jobs, _)) if !job.changes.is_empty() => {
                if let Err(unsent) = jobs.send(job).await {
                    unsent.0.finish(Err("internal error writing to the data directory; restart the agent".to_owned()));
                }
            }
            Some(_) | None => job.finish(Ok(())),
        }
    }

    /// Waits for queued writes, then stops the writer.
    pub(super) async fn stop(self) {
        if let Some((jobs, worker)) = self.worker {
            drop(jobs);
            let _ = worker.await;
        }
    }
}

impl WriteJob {
    fn finish(self, written: Result<(), String>) {
        if let Err(why) = &written {
            error!("could not persist a service or check: {why}");
        }
        if let Some(answer) = self.answer {
            // Ignore a send error, because the caller may have stopped waiting.
            let _ = answer.send(self.result.and(written.map_err(LocalStateError::NotPersisted)));
        }
    }
}

async fn run_writer(
    persist: RecordStore,
    env: Env,
    mut incoming: mpsc::Receiver<WriteJob>,
    shortage: watch::Sender<Option<String>>,
) {
    let mut unsaved = BTreeMap::new();
    let mut retry_at = Instant::now();
    loop {
        let (changes, job): (Vec<RecordChange>, _) = tokio::select! {
            biased;
            () = sleep_until(retry_at), if !unsaved.is_empty() => (std::mem::take(&mut unsaved).into_values().collect(), None),
            job = incoming.recv() => match job {
                Some(mut job) => (std::mem::take(&mut job.changes), Some(job)),
                None => return,
            },
        };
        if unsaved.is_empty() {
            retry_at = Instant::now() + RETRY_INTERVAL;
        }
        let persist = persist.clone();
        let now_ms = env.clock.wall_ms();
        // One failed change must not prevent the others from being attempted.
        let apply = move |change: RecordChange| (apply(&persist, &change, now_ms), change);
        let applied = spawn_blocking(move || changes.into_iter().map(apply).collect::<Vec<_>>()).await;
        let mut written = applied.as_ref().map(drop).map_err(ToString::to_string);
        for (result, change) in applied.unwrap_or_default() {
            match result {
                Ok(()) => unsaved.remove(&change.file_key()),
                Err(_) => unsaved.insert(change.file_key(), change),
            };
            written = written.and(result);
        }
        if written.is_err() || unsaved.is_empty() {
            let detail =
                written.as_ref().err().map(|why| format!("{why}; a restart would lose changes of services and checks"));
            shortage.send_if_modified(|known| std::mem::replace(known, detail) != *known);
        }
        if let Some(job) = job {
            job.finish(written);
        }
    }
}

fn apply(persist: &RecordStore, change: &RecordChange, now_ms: u64) -> Result<(), String> {
    let applied = match change {
        // Ignore a failed write: the TTL result is already in effect, and the saved copy matters only after a restart.
        // A full disk must not fail a heartbeat.
        RecordChange::Store(record @ PersistedRecord::Ttl { id, .. }) => {
            persist.store(record, now_ms).or_else(|error| {
                debug!(check = %id, %error, "could not save the result of a TTL check");
                // Remove the previously saved result, which must not reappear after a restart.
                let _ = persist.remove_ttl_record(id);
                Ok(())
            })
        }
        RecordChange::Store(record) => persist.store(record, now_ms),
        RecordChange::ForgetService(id) => persist.remove_service_record(id),
        RecordChange::ForgetCheck(id) => persist.remove_check_record(id),
    };
    applied.map_err(|error| error.to_string())
}
