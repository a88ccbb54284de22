//! Template groups. Their files are checked and replaced together, and rolled back if the reload fails.
//!
//! Each group runs in its own task, because the reload, the health check and the wait for other agents take time.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use agent_api::health::CheckStatus;
use agent_api::{Client, Lock};
use agent_compat::go::quote;
use agent_node_rules::secret::command_without_credentials;
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use agent_runtime::telemetry::Level;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::check::check_file;
use super::file_transaction::{FileTransaction, ReplacedFile, roll_back_if_interrupted};
use super::program::{EnvVars, run_shell_line, run_write_step};
use super::retries::WriteError;
use super::runner::{LogCallback, Runner};
use super::settings::{GroupSettings, Settings, TemplateSettings};
use super::staging::{PendingFileChanges, RenderedOutput, sanitize_file_name, split_base_directory, stage_all_changes};
use super::writing::run_blocking;

/// The interval at which the health check is polled after a reload.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The delay between attempts to acquire the reload lock.
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The KV prefix of the locks that limit how many agents reload a template group at once. Each group appends its own
/// name.
const LOCK_PREFIX: &str = "lictor/reload";

/// The output of each template in a group, by the template's index.
type Outputs = BTreeMap<usize, Arc<RenderedOutput>>;

/// The latest rendered output of each template in a group.
#[derive(Debug, Default)]
struct LatestOutputs {
    products: Outputs,
    /// The output that is on disk. Empty until the first replacement has succeeded.
    installed: Outputs,
    /// Whether there is output that no task has picked up yet.
    is_new: bool,
}

/// The runtime state of a group.
struct GroupState {
    /// The indexes of the group's templates in the configuration.
    places: Vec<usize>,
    latest: Arc<Mutex<LatestOutputs>>,
    /// Whether an earlier process was interrupted while it replaced this group's files. If so, the group's `reload`
    /// command must run, even if no file changes.
    owes_reload: bool,
    is_busy: bool,
}

/// The result of replacing a group's files.
pub struct FileReplacementResult {
    /// The group name.
    pub name: String,
    /// The indexes of the group's templates.
    pub places: Vec<usize>,
    /// `Ok(true)` if any file changed, and `Ok(false)` if none did. After an `Err`, all files are unchanged.
    pub outcome: Result<bool, WriteError>,
}

/// The template groups of a running configuration, and the tasks that replace their files.
pub struct TemplateGroups {
    groups: BTreeMap<String, GroupState>,
    tasks: JoinSet<(String, Result<bool, WriteError>)>,
    stopping: watch::Sender<bool>,
}

impl TemplateGroups {
    /// Creates the groups, rolling back any replacement that an earlier run left unfinished.
    ///
    /// # Errors
    /// The rollback failed.
    pub async fn new(runner: &Runner) -> Result<TemplateGroups, String> {
        let mut groups = BTreeMap::new();
        for name in runner.settings.groups.keys().filter(|_| !runner.is_dry) {
            let of_group = |place: &usize| runner.settings.templates[*place].group == *name;
            let places: Vec<usize> = (0..runner.settings.templates.len()).filter(of_group).collect();
            let Some(first) = places.first() else { continue };
            let journal = journal_path(&runner.settings.templates[*first], name);
            let recovered = spawn_blocking(move || roll_back_if_interrupted(&journal)).await;
            let owes_reload = recovered.map_err(|error| error.to_string())??;
            if owes_reload {
                let called = group_display_name(name);
                (runner.report)(
                    Level::Warn,
                    &format!("{called}: an earlier update was interrupted; restored the previous files"),
                );
            }
            groups.insert(name.clone(), GroupState { places, latest: Arc::default(), owes_reload, is_busy: false });
        }
        Ok(TemplateGroups { groups, tasks: JoinSet::new(), stopping: watch::Sender::new(false) })
    }

    /// Records a template's output. The group's files are replaced once all of its templates have output.
    pub(crate) fn record_output(&mut self, runner: &Runner, name: &str, place: usize, product: RenderedOutput) {
        if let Some(running) = self.groups.get(name) {
            let mut latest = running.latest.lock();
            latest.products.insert(place, Arc::new(product));
            latest.is_new = true;
        }
        self.start_file_replacement_if_ready(runner, name);
    }

    /// Retries replacing the files of a group.
    pub(crate) fn retry_file_replacement(&mut self, runner: &Runner, name: &str) {
        if let Some(running) = self.groups.get(name).filter(|running| !running.is_busy) {
            running.latest.lock().is_new = true;
        }
        self.start_file_replacement_if_ready(runner, name);
    }

    /// Starts replacing a group's files if there is new output and no replacement is in progress.
    pub fn start_file_replacement_if_ready(&mut self, runner: &Runner, name: &str) {
        let Some(running) = self.groups.get_mut(name).filter(|running| !running.is_busy) else { return };
        {
            let latest = running.latest.lock();
            if !latest.is_new || latest.products.len() < running.places.len() {
                return;
            }
        }
        running.is_busy = true;
        let settings = &runner.settings;
        let first = running.places[0];
        let mut places = running.places.iter().copied();
        let with_token = places.find(|place| !settings.templates[*place].token.0.is_empty());
        let data = runner.data_of_template(with_token.unwrap_or(first));
        let work = FileReplacementTask {
            journal: journal_path(&settings.templates[first], name),
            name: name.to_owned(),
            group: settings.groups.get(name).cloned().unwrap_or_default(),
            settings: Arc::clone(settings),
            places: running.places.clone(),
            latest: Arc::clone(&running.latest),
            owes_reload: running.owes_reload,
            client: data.client(),
            variables: runner.variables.clone(),
            report: Arc::clone(&runner.report),
            stopping: self.stopping.subscribe(),
        };
        self.tasks.spawn_boxed(async move {
            let outcome = work.run().await;
            (work.name, outcome)
        });
    }

    /// Waits until a group's task has replaced its files or has failed. The caller must then call
    /// [`TemplateGroups::start_file_replacement_if_ready`].
    pub async fn next_result(&mut self) -> FileReplacementResult {
        // Do not report a task that panicked, because the panic has already been reported.
        let Some(Ok((name, outcome))) = self.tasks.join_next().await else { return pending().await };
        let mut places = Vec::new();
        if let Some(running) = self.groups.get_mut(&name) {
            running.is_busy = false;
            running.owes_reload &= outcome.is_err();
            places.clone_from(&running.places);
        }
        FileReplacementResult { name, places, outcome }
    }

    /// Stops all tasks. Tasks waiting for the reload lock stop immediately, and the others finish first.
    pub async fn stop(mut self) {
        self.stopping.send_replace(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Returns a group's name for use in messages, such as `group web`.
///
/// The implicit group of a `for_each` template is already named `for_each ...`, so it gets no `group` prefix.
pub fn group_display_name(name: &str) -> String {
    if name.starts_with("for_each ") { name.to_owned() } else { format!("group {name}") }
}

/// Returns the path of the journal that records an unfinished replacement of a group's files. The journal is next to
/// the group's first file.
fn journal_path(first: &TemplateSettings, group: &str) -> PathBuf {
    let name = format!(".{}.template-group", sanitize_file_name(group));
    match split_base_directory(&first.destination) {
        Some((folder, _)) if !first.for_each.is_empty() => Path::new(folder).join(name),
        _ => Path::new(&first.destination).with_file_name(name),
    }
}

/// A task that replaces the files of a template group.
struct FileReplacementTask {
    name: String,
    group: GroupSettings,
    settings: Arc<Settings>,
    places: Vec<usize>,
    journal: PathBuf,
    latest: Arc<Mutex<LatestOutputs>>,
    owes_reload: bool,
    client: Client,
    variables: EnvVars,
    report: LogCallback,
    stopping: watch::Receiver<bool>,
}

impl FileReplacementTask {
    /// Replaces the files. Returns whether any changed.
    async fn run(&self) -> Result<bool, WriteError> {
        let Some(limit) = self.group.reload_limit else { return self.replace_files().await };
        // Don't take the lock if there is nothing to do.
        let changes = self.stage_and_check_files(&self.take_latest_outputs()).await?;
        if changes.into_iter().all(|changes| changes.is_empty()) && !self.owes_reload {
            return Ok(false);
        }
        self.replace_files_under_lock(limit).await
    }

    /// Acquires the group's reload lock, and replaces the files while holding it. The lock is a semaphore in the KV
    /// store, which lets at most `limit` agents reload at the same time.
    async fn replace_files_under_lock(&self, limit: usize) -> Result<bool, WriteError> {
        let prefix = format!("{LOCK_PREFIX}/{}", self.name);
        let mut stopping = self.stopping.clone();
        let keys = loop {
            let taken = tokio::select! {
                biased;
                _ = stopping.wait_for(|is_stopping| *is_stopping) => return Ok(false),
                taken = self.acquire_reload_lock(&prefix, limit) => taken,
            };
            match taken {
                Ok(keys) => break keys,
                Err(reason) => self
                    .warn(&format!("could not acquire the reload lock: {reason} (retrying in {LOCK_RETRY_DELAY:?})")),
            }
            tokio::select! {
                biased;
                _ = stopping.wait_for(|is_stopping| *is_stopping) => return Ok(false),
                () = tokio::time::sleep(LOCK_RETRY_DELAY) => {}
            }
        };
        let mut replacing = pin!(self.replace_files());
        let replaced = tokio::select! {
            biased;
            replaced = &mut replacing => replaced,
            () = keys.keep_alive() => {
                self.warn("lost the reload lock while replacing files; finishing the update without the lock");
                replacing.await
            }
        };
        // A failed release causes just a warning, because the lock's session will expire anyway.
        if let Err(reason) = keys.release().await {
            self.warn(&format!("could not release the reload lock: {reason}"));
        }
        // Clean up the lock's key, which is not needed while the lock is free.
        let _ = keys.clean_up().await;
        replaced
    }

    async fn acquire_reload_lock(&self, prefix: &str, limit: usize) -> Result<Lock, String> {
        let keys =
            Lock::open(&self.client, prefix, limit, &format!("reload of {}", group_display_name(&self.name))).await;
        let keys = keys.map_err(|error| error.to_string())?;
        let taken = tokio::select! {
            biased;
            taken = keys.acquire() => taken.map_err(|error| error.to_string()),
            () = keys.keep_alive() => Err("the lock's session expired or was destroyed".to_owned()),
        };
        match taken {
            Ok(()) => Ok(keys),
            Err(reason) => {
                // Ignore a failure to abandon the lock, because the lock's session will expire anyway.
                let _ = keys.abandon().await;
                Err(reason)
            }
        }
    }

    fn warn(&self, message: &str) {
        (self.report)(Level::Warn, &format!("{}: {message}", group_display_name(&self.name)));
    }

    fn take_latest_outputs(&self) -> Outputs {
        let mut latest = self.latest.lock();
        latest.is_new = false;
        latest.products.clone()
    }

    /// Stages the output and runs the check commands. Returns the pending changes.
    async fn stage_and_check_files(&self, products: &Outputs) -> Result<Vec<PendingFileChanges>, WriteError> {
        let mut all = Vec::new();
        for place in &self.places {
            let product = products.get(place).cloned().unwrap_or_default();
            let installed = self.latest.lock().installed.get(place).cloned();
            if installed.as_ref().is_some_and(|installed| Arc::ptr_eq(installed, &product)) {
                continue;
            }
            let template = &self.settings.templates[*place];
            let staged = template.clone();
            let changes = run_blocking(move || stage_all_changes(&staged, &product, installed.as_deref())).await?;
            for file in &changes.destinations {
                check_file(template, file.staged_path(), file.path()).await?;
            }
            all.push(changes);
        }
        Ok(all)
    }

    async fn replace_files(&self) -> Result<bool, WriteError> {
        let products = self.take_latest_outputs();
        let changes = self.stage_and_check_files(&products).await?;
        let replaced =
            self.apply(changes.into_iter().flat_map(PendingFileChanges::into_replaced_files).collect()).await;
        // A rollback can fail too, so the next attempt compares every file.
        self.latest.lock().installed = if replaced.is_ok() { products } else { Outputs::new() };
        replaced
    }

    async fn apply(&self, files: Vec<ReplacedFile>) -> Result<bool, WriteError> {
        if files.is_empty() && !self.owes_reload {
            return Ok(false);
        }
        let switch = Arc::new(FileTransaction::new(self.journal.clone(), files));
        let on_disk = |act: fn(&FileTransaction) -> Result<(), String>| {
            let switch = Arc::clone(&switch);
            run_blocking(move || act(&switch))
        };
        on_disk(FileTransaction::execute).await?;
        let Err(error) = self.reload_and_check_health().await else {
            on_disk(FileTransaction::finish).await?;
            return Ok(true);
        };
        on_disk(FileTransaction::roll_back).await?;
        let after = match &self.group.reload {
            Some(reload) => match run_shell_line(reload, self.group.timeout, &self.variables).await {
                Ok(()) => "restored the previous files".to_owned(),
                Err(also) => format!("restored the previous files, but the reload command failed again: {also}"),
            },
            None => "restored the previous files".to_owned(),
        };
        Err(WriteError { reason: format!("{}; {after}", error.reason), ..error })
    }

    /// Runs the reload command, then polls the health check for `health_timeout`.
    async fn reload_and_check_health(&self) -> Result<(), WriteError> {
        if let Some(reload) = &self.group.reload {
            let done = run_write_step(reload, self.group.timeout, &self.variables).await;
            done.map_err(|error| {
                error.with_context(&format!("reload {}", quote(&command_without_credentials(reload))))
            })?;
        }
        self.check_health().await.map_err(WriteError::rejected)
    }

    async fn check_health(&self) -> Result<(), String> {
        let Some(check) = &self.group.health_check else { return Ok(()) };
        let mut status = self.fetch_check_status(check).await?;
        let mut left = self.group.health_timeout;
        while !left.is_zero() {
            let pause = left.min(HEALTH_POLL_INTERVAL);
            tokio::time::sleep(pause).await;
            left -= pause;
            status = self.fetch_check_status(check).await?;
        }
        match status {
            CheckStatus::Critical => Err(format!("health check {} is critical after the reload", quote(check))),
            _ => Ok(()),
        }
    }

    async fn fetch_check_status(&self, check: &str) -> Result<CheckStatus, String> {
        let status = self.client.agent().checks().await?.get(check).map(|check| check.status);
        status.ok_or_else(|| format!("the group's health_check {} is not registered on the agent", quote(check)))
    }
}
