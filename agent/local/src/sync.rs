//! The event loop of local state: runs checks and syncs changes to the catalog.
//!
//! The rules are in the [`LocalState`] state machine; this loop feeds it events and executes its outputs. Other modules
//! use [`LocalHandle`]. Probes, disk writes and catalog requests run in separate tasks and report back.

mod catalog;
mod node_watchers;
mod running_probes;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::VecDeque;
use std::sync::Arc;

use agent_cluster::catalog::Catalog;
use agent_core::digest::Digest;
use agent_core::state::tables::Status;
use agent_http::message::ApiError;
use agent_node_rules::local::{
    Definitions, Input, LocalState, LocalView, LogLine, LogSeverity, Output, Refusal, Settings,
};
use agent_runtime::faults::FaultKind;
use agent_runtime::task::{SpawnBoxed, spawn};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

pub use catalog::RaftCatalog;

use agent_runtime::env::Env;

use crate::checks::Prober;
use crate::persist::RecordStore;
use node_watchers::NodeWatchers;
use running_probes::RunningProbes;
use writer::{RecordChange, StateWriter};

/// The capacity of the request queue. Senders wait when the queue is full.
const REQUEST_QUEUE_CAPACITY: usize = 256;

/// The capacity of the queue of background task results. Tasks wait when the queue is full.
const TASK_RESULT_QUEUE_CAPACITY: usize = 256;

/// The number of deregistered services that the agent remembers.
const DEREGISTERED_SERVICES_MAX: usize = 256;

/// The dependencies of the event loop.
pub struct SyncDependencies {
    /// The runtime environment.
    pub env: Env,
    /// The catalog to sync with.
    pub catalog: Arc<dyn Catalog>,
    /// The check runner.
    pub prober: Arc<dyn Prober>,
    /// The record store; `None` disables persistence (`-dev`).
    pub persist: Option<RecordStore>,
    /// The settings of the state machine.
    pub settings: Settings,
    /// Services and checks from configuration files.
    pub config: Definitions,
}

/// Why a change of local state failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalStateError {
    /// The change was rejected and had no effect. The message matches Consul's.
    #[error("{0}")]
    Refused(Refusal),
    /// The change was applied but not written to disk. Until a retry succeeds, a restart would lose the change.
    #[error("could not persist the definition: {0}; the change is in effect, and is saved when the disk accepts it")]
    NotPersisted(String),
    /// The event loop has stopped.
    #[error("the agent is shutting down")]
    Stopped,
}

impl From<LocalStateError> for ApiError {
    fn from(error: LocalStateError) -> Self {
        match error {
            LocalStateError::Refused(Refusal::Denied(missing)) => {
                ApiError::new(hyper::StatusCode::FORBIDDEN, missing.to_string())
            }
            LocalStateError::Refused(Refusal::NotPermitted(denial)) => {
                ApiError::new(hyper::StatusCode::FORBIDDEN, denial.to_string())
            }
            // Return 400 instead of Consul's usual 500. Consul has no plugin checks, so no client expects 500 for these
            // errors.
            LocalStateError::Refused(Refusal::UnknownPlugin(_) | Refusal::PluginConfig { .. }) => {
                ApiError::bad_request(error.to_string())
            }
            LocalStateError::Refused(_) | LocalStateError::NotPersisted(_) | LocalStateError::Stopped => {
                ApiError::internal(error.to_string())
            }
        }
    }
}

type ReplySender = oneshot::Sender<Result<(), LocalStateError>>;

/// A handle to the event loop that owns this agent's services and checks. Cheap to clone. The loop stops when the last
/// handle is dropped.
#[derive(Clone)]
pub struct LocalHandle {
    requests: mpsc::Sender<(Input, ReplySender)>,
    view: Arc<ArcSwap<LocalView>>,
    version: watch::Receiver<u64>,
    disk_shortage: watch::Receiver<Option<String>>,
    /// The digests of the service IDs that were last deregistered through the API, oldest first.
    deregistered: Arc<Mutex<VecDeque<Digest>>>,
}

impl LocalHandle {
    /// Sends `input` to the state machine. Waits until it is applied, and until the service and check definitions that
    /// it changes are on disk. An input for which the state machine sends no reply returns `Ok` once it has been
    /// processed.
    ///
    /// # Errors
    /// Returns a [`LocalStateError`] if the change fails.
    pub async fn send(&self, input: Input) -> Result<(), LocalStateError> {
        let (answer, answered) = oneshot::channel();
        self.requests.send((input, answer)).await.map_err(|_| LocalStateError::Stopped)?;
        answered.await.unwrap_or(Err(LocalStateError::Stopped))
    }

    /// Returns a receiver for the error that prevents changes from being saved. The value is `None` while all changes
    /// are saved.
    pub fn disk_shortage(&self) -> watch::Receiver<Option<String>> {
        self.disk_shortage.clone()
    }

    /// Remembers a deregistration, so that a repetition can be told from a request that is meant for another agent.
    pub fn record_deregistration(&self, id: &str) {
        let mut deregistered = self.deregistered.lock();
        if deregistered.len() == DEREGISTERED_SERVICES_MAX {
            deregistered.pop_front();
        }
        deregistered.push_back(Digest::of(id.as_bytes()));
    }

    /// Whether a service with this ID was recently deregistered.
    pub fn was_deregistered(&self, id: &str) -> bool {
        self.deregistered.lock().contains(&Digest::of(id.as_bytes()))
    }

    /// The latest snapshot. Never waits.
    pub fn view(&self) -> Arc<LocalView> {
        self.view.load_full()
    }

    /// Waits until the version of the `LocalView` differs from `seen`, and returns that view. Stays pending if the
    /// event loop has stopped.
    pub async fn wait_for_view_change(&self, seen: u64) -> Arc<LocalView> {
        let mut version = self.version.clone();
        if version.wait_for(|v| *v != seen).await.is_err() {
            std::future::pending::<()>().await;
        }
        self.view()
    }
}

/// Starts the loop. Returns once all persisted and configured definitions are loaded.
///
/// # Errors
/// If a definition from a configuration file is rejected, returns [`LocalStateError::Refused`] for the first such
/// definition, and the loop stops. If a persisted definition is rejected, the rejection is only logged.
pub async fn start(deps: SyncDependencies) -> Result<(LocalHandle, JoinHandle<()>), LocalStateError> {
    let (requests, incoming) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
    let view = Arc::new(ArcSwap::from_pointee(LocalView::default()));
    let (published, version) = watch::channel(0);
    let (shortage, disk_shortage) = watch::channel(None);
    let handle = LocalHandle { requests, view: view.clone(), version, disk_shortage, deregistered: Arc::default() };
    let (answer, loaded) = oneshot::channel();
    let task = spawn(SyncLoop::run(deps, incoming, view, published, shortage, answer));
    match loaded.await.unwrap_or(Err(LocalStateError::Stopped)) {
        // A persistence failure is already logged, and does not prevent startup.
        Ok(()) | Err(LocalStateError::NotPersisted(_)) => Ok((handle, task)),
        Err(error @ (LocalStateError::Refused(_) | LocalStateError::Stopped)) => Err(error),
    }
}

fn log(line: &LogLine) {
    let LogLine { severity, message, service, check, status, error } = line;
    let service = service.as_deref();
    let check = check.as_deref();
    let error = error.as_deref();
    let status = status.map(Status::as_str);
    match severity {
        LogSeverity::Debug => tracing::debug!(service, check, status, error, "{message}"),
        LogSeverity::Info => tracing::info!(service, check, status, error, "{message}"),
        LogSeverity::Warn => tracing::warn!(service, check, status, error, "{message}"),
    }
}

enum Event {
    Request(Input, ReplySender),
    Report(Input),
    Tick,
    Closed,
}

struct SyncLoop {
    env: Env,
    local: LocalState,
    catalog: Arc<dyn Catalog>,
    prober: Arc<dyn Prober>,
    runs: RunningProbes,
    mirrors: NodeWatchers,
    writer: StateWriter,
    /// The channel for the results of background tasks.
    reports: mpsc::Sender<Input>,
    view: Arc<ArcSwap<LocalView>>,
    published: watch::Sender<u64>,
}

impl SyncLoop {
    async fn run(
        deps: SyncDependencies,
        mut incoming: mpsc::Receiver<(Input, ReplySender)>,
        view: Arc<ArcSwap<LocalView>>,
        published: watch::Sender<u64>,
        shortage: watch::Sender<Option<String>>,
        loaded: ReplySender,
    ) {
        let SyncDependencies { env, catalog, prober, persist, settings, config } = deps;
        let (reports, mut reported) = mpsc::channel(TASK_RESULT_QUEUE_CAPACITY);
        let (writer, persisted) = StateWriter::start(persist, env.clone(), shortage).await;
        let runs = RunningProbes::new(prober.clone(), reports.clone());
        let mirrors = NodeWatchers::new(catalog.clone(), reports.clone());
        let local = LocalState::new(settings);
        let mut followers = JoinSet::new();
        followers.spawn_boxed(catalog::report_server_changes(catalog.clone(), reports.clone()));
        let node = local.node_name().to_owned();
        let changed = |_, remote: Option<_>| remote.map(Input::RemoteChanged);
        followers.spawn_boxed(node_watchers::watch_node_records(catalog.clone(), node, reports.clone(), changed));
        let mut this = SyncLoop { env, local, catalog, prober, runs, mirrors, writer, reports, view, published };
        this.step(Input::Load { config, persisted }, Some(loaded)).await;
        loop {
            match this.next_event(&mut incoming, &mut reported).await {
                Event::Request(input, answer) => this.step(input, Some(answer)).await,
                Event::Report(input) => this.step(input, None).await,
                Event::Tick => this.step(Input::Tick, None).await,
                Event::Closed => break,
            }
        }
        drop(followers);
        this.writer.stop().await;
    }

    /// Waits for the next event. Task results have priority over timers, and timers over new requests.
    async fn next_event(
        &self,
        incoming: &mut mpsc::Receiver<(Input, ReplySender)>,
        reported: &mut mpsc::Receiver<Input>,
    ) -> Event {
        let due = async {
            match self.local.deadline() {
                Some((at, _)) => tokio::time::sleep_until(self.env.to_tokio_instant(at)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            Some(input) = reported.recv() => Event::Report(input),
            () = due => Event::Tick,
            request = incoming.recv() => match request {
                Some((input, answer)) => Event::Request(input, answer),
                None => Event::Closed,
            },
        }
    }

    async fn step(&mut self, input: Input, answer: Option<ReplySender>) {
        let outputs = self.local.step(self.env.now(), input);
        let mut changes = Vec::new();
        let mut result = Ok(());
        self.publish_local_view();
        for output in outputs {
            match output {
                Output::Run { spec, run } => self.runs.start(spec, run),
                Output::Cancel { id: _, run } => self.runs.cancel(run),
                Output::ReadRemote => self.spawn_catalog_read(),
                Output::Sync { id, commands, tokens } => {
                    let writes = commands.into_iter().zip(tokens).collect();
                    spawn(catalog::write_sync_batch(self.catalog.clone(), id, writes, self.reports.clone()));
                }
                Output::Introduce => self.catalog.introduce(),
                Output::Persist(record) => changes.push(RecordChange::Store(record)),
                Output::ForgetService(id) => changes.push(RecordChange::ForgetService(id)),
                Output::ForgetCheck(id) => changes.push(RecordChange::ForgetCheck(id)),
                Output::WatchNodes(nodes) => self.mirrors.watch(nodes),
                Output::Reply(replied) => result = replied.map_err(LocalStateError::Refused),
                Output::StatusChanged(id) => _ = self.env.faults.record(FaultKind::CheckChange, &id, &""),
                Output::Log(line) => log(&line),
            }
        }
        self.writer.queue_changes(changes, answer, result).await;
    }

    fn publish_local_view(&self) {
        let view = self.local.view();
        if *self.published.borrow() != view.version {
            self.view.store(Arc::new(view.clone()));
            self.published.send_replace(view.version);
            self.prober.forget_removed_checks(view);
        }
    }

    fn spawn_catalog_read(&self) {
        let catalog = self.catalog.clone();
        let reports = self.reports.clone();
        let node = self.local.node_name().to_owned();
        spawn(async move {
            let remote = catalog.read(&node, 0).await;
            let remote = remote.map(|(_, remote)| Box::new(remote)).map_err(|error| error.to_string());
            for input in [Input::ClusterSize(catalog.members()), Input::RemoteView(remote)] {
                // Ignore a send error, because the event loop may have stopped.
                let _ = reports.send(input).await;
            }
        });
    }
}
