//! The [`Installation`] of a real agent process.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::fleet::release::{Candidate, Compatibility, Launch, NodeFacts, Record, StageError};
use agent_core::level::HIGHEST_SUPPORTED_LEVEL;
use agent_endpoints::Api;
use agent_endpoints::fleet::release::discard;
use agent_raft::disk::open::{BASE_FORMAT_VERSION, FORMAT_VERSION};
use agent_runtime::env::BoxFuture;
use agent_runtime::task::spawn_blocking;
use tokio::sync::{Mutex, Notify};

use super::directory::ReleaseDirectory;
use super::handover::Handover;
use super::updater::{Installation, UpdateDependencies};
use crate::config::Config;

/// The flavor of this binary.
const FLAVOR: &str = if cfg!(feature = "compiler") { "full" } else { "edge" };

pub(super) struct DiskInstallation {
    pub handover: Handover,
    pub platform: String,
    /// The value of the `plugin_dir` setting.
    pub installed_plugins: PathBuf,
    is_permitted: bool,
    /// Held during each file operation. An operation continues on its thread even if its caller is canceled, so the
    /// next operation must wait for this lock.
    lock: Arc<Mutex<()>>,
    restart: Arc<Notify>,
}

/// Prepares the dependencies of this process's updater, which signals `restart` when the agent must restart. Performs
/// blocking I/O.
///
/// # Errors
/// This binary is running as a trial release, and would write data that the previous version cannot read.
pub(crate) fn update_dependencies(config: &Config, restart: Arc<Notify>) -> Result<UpdateDependencies, String> {
    let is_permitted = !config.release_keys.is_empty();
    let directory = ReleaseDirectory::in_data_dir(&config.data_dir.clone().unwrap_or_default());
    let record = if is_permitted { directory.load_record() } else { Record::default() };
    // If a future version changes the disk layout, that version must replace this check, and must keep writing the old
    // layout during its trial. Checking the base format is enough: higher formats require a higher feature level, and
    // the level does not rise during a trial.
    if config.server.enabled
        && record.trial.as_ref().is_some_and(|it| it.compatibility.disk_format < BASE_FORMAT_VERSION)
    {
        return Err(format!(
            "the previous version could not read disk format {BASE_FORMAT_VERSION}: install the package"
        ));
    }
    let handover = Handover::current().cloned().unwrap_or_else(|| Handover::of_installed_binary(directory));
    let node = NodeFacts {
        site: config.identity.datacenter.clone(),
        is_server: config.server.enabled,
        platform: format!("{}-{FLAVOR}", std::env::consts::ARCH),
        configured_keys: config.release_keys.clone(),
        installed_version: handover.installed_version.clone(),
        compatibility: Compatibility { level: HIGHEST_SUPPORTED_LEVEL, disk_format: FORMAT_VERSION },
    };
    let launch: Launch = handover.launch.clone();
    let (platform, installed_plugins) = (node.platform.clone(), config.plugins.directory.clone());
    let installation =
        DiskInstallation { handover, platform, installed_plugins, is_permitted, lock: Arc::default(), restart };
    Ok(UpdateDependencies { installation: Arc::new(installation), node, launch, record })
}

impl DiskInstallation {
    /// Runs a file operation on a blocking thread, after all earlier operations have finished.
    pub async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ReleaseDirectory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (guard, directory) = (Arc::clone(&self.lock).lock_owned().await, self.handover.directory.clone());
        spawn_blocking(move || (work(&directory), guard).0).await.map_err(io::Error::other).flatten()
    }
}

impl Installation for DiskInstallation {
    fn stage<'a>(
        &'a self,
        api: &'a Arc<Api>,
        candidate: &'a Candidate,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), StageError>> {
        Box::pin(async move {
            self.install_files(api, candidate).await?;
            self.validate_with_selected_binary(&candidate.selection, timeout).await
        })
    }

    fn store(&self, record: Record) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.on_disk(move |directory| directory.store_record(&record)))
    }

    fn keep_only<'a>(&'a self, api: &'a Arc<Api>, releases: Vec<Digest>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.is_permitted {
                return;
            }
            discard(api).await;
            if let Err(error) = self.on_disk(move |directory| directory.keep_only(&releases)).await {
                tracing::warn!(%error, "release: could not delete the files of an unused release");
            }
        })
    }

    fn restart(&self) {
        self.restart.notify_one();
    }
}
