//! Opens the storage for the Raft log and for the last known data of proxies and DNS. The simulator substitutes its own
//! storage.

use std::path::Path;
use std::sync::Arc;

use agent_cluster::last_known::{DataDirFiles, SavedResultFiles};
use agent_raft::disk::Disk;
use agent_raft::disk::file::{DiskTuning, FileDisk};
use agent_raft::disk::memory::MemoryDisk;
use agent_raft::disk::open::{OnDamage, OpenError};
use agent_runtime::env::BoxFuture;

/// Opens the storage that must stay consistent after a power cut: the Raft log, and the data that proxies and DNS save
/// for use while no server is reachable.
pub trait Disks: Send + Sync {
    /// Opens the log under `data_dir`, or an in-memory log if there is no data directory (`-dev`).
    ///
    /// # Errors
    /// [`OpenError`].
    fn open<'a>(&'a self, data_dir: Option<&'a Path>) -> BoxFuture<'a, Result<Arc<dyn Disk>, OpenError>>;

    /// Returns the files under `data_dir` in which proxies and DNS save their last known data.
    fn last_known_files(&self, data_dir: &Path) -> Arc<dyn SavedResultFiles>;
}

/// Storage backed by the file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemDisks {
    /// The Raft log's settings for disk and memory use.
    pub tuning: DiskTuning,
    /// How to handle a corrupt log.
    pub on_damage: OnDamage,
}

impl Disks for SystemDisks {
    fn open<'a>(&'a self, data_dir: Option<&'a Path>) -> BoxFuture<'a, Result<Arc<dyn Disk>, OpenError>> {
        Box::pin(async move {
            match data_dir {
                Some(data_dir) => {
                    FileDisk::open_with(data_dir, self.tuning, self.on_damage).await.map(|disk| disk as Arc<dyn Disk>)
                }
                None => Ok(Arc::new(MemoryDisk::new()) as Arc<dyn Disk>),
            }
        })
    }

    fn last_known_files(&self, data_dir: &Path) -> Arc<dyn SavedResultFiles> {
        Arc::new(DataDirFiles::new(data_dir))
    }
}
