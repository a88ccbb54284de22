//! The [`ReleaseInstaller`] of a real agent process.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::level::HIGHEST_SUPPORTED_LEVEL;
use agent_endpoints::Api;
use agent_fleet_rules::release::{
    AcceptedReleases, LaunchParameters, NodeProperties, ReleaseRecord, StagingError, SupportedDataFormats,
};
use agent_raft::disk::open::{BASE_FORMAT_VERSION, FORMAT_VERSION};
use agent_runtime::env::BoxFuture;
use agent_runtime::task::spawn_blocking;
use tokio::sync::{Mutex, Notify};

use super::directory::ReleaseDirectory;
use super::handover::Handover;
use super::source::PackageSource;
use super::updater::{ReleaseInstaller, UpdaterDependencies};
use crate::config::Config;

/// The flavor of this binary.
const FLAVOR: &str = if cfg!(feature = "compiler") { "full" } else { "edge" };

pub(super) struct DiskReleaseInstaller {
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

/// Creates everything that this process needs to run its updater. The updater notifies `restart` when the agent must
/// restart. Performs blocking I/O.
///
/// # Errors
/// Fails if this server runs an unconfirmed release whose disk format the previous version cannot read.
pub(crate) fn prepare_updater(config: &Config, restart: Arc<Notify>) -> Result<UpdaterDependencies, String> {
    open_installation(config, restart).map(|(_, dependencies)| dependencies)
}

/// Like [`prepare_updater`], but also returns the installer with its own type.
pub(super) fn open_installation(
    config: &Config,
    restart: Arc<Notify>,
) -> Result<(Arc<DiskReleaseInstaller>, UpdaterDependencies), String> {
    let is_permitted = !config.release_keys.is_empty();
    let directory = ReleaseDirectory::in_data_dir(&config.data_dir.clone().unwrap_or_default());
    let record = if is_permitted { directory.load_record() } else { ReleaseRecord::default() };
    // An unconfirmed release may be rolled back, so the previous version must be able to read the Raft data that this
    // version writes. Refuse to start if the previous version does not support `BASE_FORMAT_VERSION`. Higher formats do
    // not matter here. A server uses them only after the feature level rises, which cannot happen before the release is
    // confirmed.
    //
    // A future version with a new disk layout must replace the condition below. That version must also keep writing the
    // old layout until its release is confirmed.
    if config.server.enabled
        && record.trial.as_ref().is_some_and(|it| it.compatibility.disk_format < BASE_FORMAT_VERSION)
    {
        return Err(format!(
            "the previous version could not read disk format {BASE_FORMAT_VERSION}: install the package"
        ));
    }
    let handover = Handover::current().cloned().unwrap_or_else(|| Handover::for_installed_binary(directory));
    let node = NodeProperties {
        site: config.identity.datacenter.clone(),
        is_server: config.server.enabled,
        platform: format!("{}-{FLAVOR}", std::env::consts::ARCH),
        configured_keys: config.release_keys.clone(),
        installed_version: handover.installed_version.clone(),
        compatibility: SupportedDataFormats { level: HIGHEST_SUPPORTED_LEVEL, disk_format: FORMAT_VERSION },
    };
    let launch: LaunchParameters = handover.launch.clone();
    let platform = node.platform.clone();
    let installed_plugins = config.plugins.directory.clone();
    let installation =
        DiskReleaseInstaller { handover, platform, installed_plugins, is_permitted, lock: Arc::default(), restart };
    let installation = Arc::new(installation);
    Ok((Arc::clone(&installation), UpdaterDependencies { installation, node, launch, record }))
}

impl DiskReleaseInstaller {
    /// Runs a file operation on a blocking thread, after all earlier operations have finished.
    pub async fn run_file_operation<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ReleaseDirectory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let guard = Arc::clone(&self.lock).lock_owned().await;
        let directory = self.handover.directory.clone();
        spawn_blocking(move || (work(&directory), guard).0).await.map_err(io::Error::other).flatten()
    }
}

impl ReleaseInstaller for DiskReleaseInstaller {
    fn stage<'a>(
        &'a self,
        api: &'a Arc<Api>,
        candidate: &'a AcceptedReleases,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), StagingError>> {
        Box::pin(async move {
            self.install_files(PackageSource::Site(api), candidate).await?;
            self.run_config_validation(&candidate.selection, timeout).await
        })
    }

    fn fetch<'a>(
        &'a self,
        api: &'a Arc<Api>,
        releases: &'a AcceptedReleases,
    ) -> BoxFuture<'a, Result<bool, StagingError>> {
        Box::pin(self.install_files(PackageSource::Site(api), releases))
    }

    fn store(&self, record: ReleaseRecord) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.run_file_operation(move |directory| directory.store_record(&record)))
    }

    fn keep_only<'a>(&'a self, api: &'a Arc<Api>, releases: Vec<Digest>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.is_permitted {
                return;
            }
            if matches!(&**api, Api::Client(_)) {
                api.site_node.release_files.remove(|_| true).await;
            }
            if let Err(error) = self.run_file_operation(move |directory| directory.keep_only(&releases)).await {
                tracing::warn!(%error, "release: could not delete the files of an unused release");
            }
        })
    }

    fn restart(&self) {
        self.restart.notify_one();
    }
}
