//! Scheduled backups: each server with a `backup` block saves its own copy of the state.
//!
//! A run writes and verifies an archive if the state has changed, passes it to the configured command, and removes old
//! archives. Everything that must survive a restart is in the backup [`directory`].

mod directory;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::state::tables::Index;
use agent_core::watch::Topic;
use agent_endpoints::ServerApi;
use agent_endpoints::read::{Consistency, barrier};
use agent_endpoints::snapshot::status::BackupStatus;
use agent_runtime::task::spawn_blocking;
use agent_runtime::unit_sandbox::explain_write_error;
use agent_template::run_shell_line;
use tokio::time::{Instant, sleep, timeout};

use directory::{Backup, Directory};

/// The delay after the first failed run. The delay doubles with each failure, up to the backup interval.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(15);

/// The minimum timeout of the backup command. If the backup interval is longer, the timeout is one interval.
const COMMAND_TIMEOUT_MIN: Duration = Duration::from_secs(600);

/// The `backup` block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSettings {
    /// The time between runs.
    pub interval: Duration,
    /// How many archives are kept; zero keeps all.
    pub retain: usize,
    /// The directory that holds the archives.
    pub directory: PathBuf,
    /// A shell command that receives each new archive.
    pub command: Option<String>,
}

/// Saves backups on schedule until the future is dropped.
pub async fn run(api: Arc<ServerApi>, settings: BackupSettings) {
    let mut status = BackupStatus { measured_at: Instant::now(), age: Duration::ZERO, index: 0, failures: 0 };
    api.backup.store(Some(Arc::new(status)));
    let directory = Arc::new(Directory::new(
        &settings.directory,
        &api.identity.datacenter,
        &api.identity.node_name,
        wait_for_cluster_id(&api).await,
    ));
    // Ignore an error here, because the first backup run reports an unreadable directory.
    let mut newest = run_blocking_io(&directory, Directory::newest_backup_if_intact).await.unwrap_or_default();
    let mut wait = Duration::ZERO;
    if let Some(backup) = newest.as_ref().filter(|backup| !backup.is_pending) {
        // Continue the schedule from the newest backup, so that a restart does not reset it. If the clock is earlier
        // than that backup's timestamp, start the next run immediately.
        let age = api.env.clock.wall_ms().checked_sub(backup.saved_ms).map_or(settings.interval, Duration::from_millis);
        (status.age, status.index, wait) = (age, backup.index, settings.interval.saturating_sub(age));
    }
    loop {
        api.backup.store(Some(Arc::new(status)));
        sleep(wait).await;
        let started = Instant::now();
        match back_up(&api, &settings, &directory, &mut newest).await {
            Ok(index) => {
                status = BackupStatus { measured_at: started, age: Duration::ZERO, index, failures: 0 };
                wait = settings.interval;
            }
            Err(error) => {
                tracing::error!(%error, directory = %settings.directory.display(), "scheduled backup failed");
                wait = Backoff::new(FIRST_RETRY_DELAY, settings.interval).delay_after_doublings(status.failures);
                status.failures = status.failures.saturating_add(1);
            }
        }
    }
}

/// Waits until this server belongs to a cluster, and returns the cluster ID.
async fn wait_for_cluster_id(api: &ServerApi) -> u128 {
    loop {
        match api.consensus.cluster_id() {
            Some(cluster) => return cluster,
            None => sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Waits until the leader of a new cluster has registered itself, so that the first archive is not empty.
async fn wait_for_nonempty_catalog(api: &ServerApi) -> io::Result<()> {
    loop {
        let changed = api.store.watch(&[Topic::Nodes]);
        if api.store.read(|state| !state.nodes.is_empty()) {
            return Ok(());
        }
        timeout(FIRST_RETRY_DELAY, changed)
            .await
            .map_err(|_| io::Error::other("the backup was postponed because the catalog has no nodes yet"))?;
    }
}

/// Performs one backup run. Returns the Raft index of the new backup, or of the existing one if it is still up to date.
async fn back_up(
    api: &ServerApi,
    settings: &BackupSettings,
    directory: &Arc<Directory>,
    newest: &mut Option<Backup>,
) -> io::Result<Index> {
    // Without the barrier, a partitioned server would mistake its outdated state for an unchanged state.
    barrier(api, Consistency::Default).await.map_err(io::Error::other)?;
    wait_for_nonempty_catalog(api).await?;
    let state = api.store.snapshot();
    let term = api.consensus.stats().term;
    let now_ms = api.env.clock.wall_ms();
    let last = newest.clone();
    let retain = settings.retain;
    let has_command = settings.command.is_some();
    let current = run_blocking_io(directory, move |directory| {
        directory.set_aside_backups_newer_than(state.index)?;
        let backup = match last.filter(|last| last.is_up_to_date(&state)) {
            Some(unchanged) => Backup { is_inherited: false, ..unchanged },
            None => directory.save(&state, term, now_ms, has_command)?,
        };
        directory.prune(retain, &backup).map(|()| backup)
    });
    let backup = newest.insert(current.await?);
    if backup.is_pending {
        if let Some(command) = &settings.command {
            let variables = vec![("LICTOR_BACKUP_FILE".to_owned(), backup.path.to_string_lossy().into_owned())];
            let ran = run_shell_line(command, settings.interval.max(COMMAND_TIMEOUT_MIN), &variables).await;
            ran.map_err(|why| io::Error::other(format!("backup.command failed: {why}")))?;
        }
        run_blocking_io(directory, Directory::mark_backup_command_succeeded).await?;
        backup.is_pending = false;
    }
    Ok(backup.index)
}

async fn run_blocking_io<T: Send + 'static>(
    directory: &Arc<Directory>,
    work: impl FnOnce(&Directory) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let directory = Arc::clone(directory);
    spawn_blocking(move || work(&directory).map_err(|error| explain_write_error(error, directory.path()))).await?
}
