//! `DATA_DIR/repair`. The installed binary reads these files too, so their fields are only added.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use agent_core::ca::pinned::PinnedCa;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_rules::repair::{RepairOrder, SiteIdentity};
use agent_runtime::{durable_file, mirrored};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::blocking;
use crate::config::ConnectionSettings;

/// What must happen before the agent starts. Because it is stored first, a power cut cannot leave half a repair.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(super) enum PendingWork {
    /// The server's cluster is retired, so the agent must not start until an order replaces this.
    Retired,
    Order {
        order: RepairOrder,
        starts_cluster: bool,
    },
}

/// Exists while the stored data keeps the agent from starting. A new release is then not to blame for that.
#[derive(Serialize, Deserialize)]
pub(super) struct DataFailure {}

/// The content of a file.
pub(super) trait Stored: Serialize + DeserializeOwned + Send + 'static {
    const NAME: &str;
}

impl Stored for PendingWork {
    const NAME: &str = "pending.json";
}

impl Stored for DataFailure {
    const NAME: &str = "data-failure.json";
}

impl Stored for ConnectionSettings {
    const NAME: &str = "connection.json";
}

impl Stored for SiteIdentity {
    const NAME: &str = "identity.json";
}

pub(super) struct RepairFiles {
    pub data_dir: PathBuf,
}

impl RepairFiles {
    fn path<T: Stored>(&self) -> PathBuf {
        self.data_dir.join("repair").join(T::NAME)
    }

    /// Reads a file, and repairs it or its copies. Nobody edits these files, so an intact copy always wins.
    pub async fn load<T: Stored>(&self) -> Option<T> {
        let path = self.path::<T>();
        let read = move || {
            let bytes = mirrored::read_backup(&path).map_or_else(|| durable_file::read_bounded(&path), Ok)?;
            let value = serde_json::from_slice(&bytes)?;
            if !matches!(mirrored::inspect(&path), Ok((mirrored::FileIntegrity::Intact, _))) {
                // `write` begins by removing the copies. The content is usable even if the disk is read-only.
                let _ = durable_file::replace_secret(&path, &bytes).and_then(|()| mirrored::write(&path, &bytes));
            }
            Ok(value)
        };
        blocking(read).await.ok()
    }

    pub async fn store<T: Stored>(&self, value: &T) -> io::Result<()> {
        let path = self.path::<T>();
        let bytes = serde_json::to_vec(value)?;
        let data_dir = self.data_dir.clone();
        blocking(move || mirrored::write(&path, &bytes).and_then(|()| File::open(data_dir)?.sync_all())).await
    }

    pub async fn remove<T: Stored>(&self) -> io::Result<()> {
        let path = self.path::<T>();
        blocking(move || mirrored::remove(&path)).await
    }
}

/// Returns the CAs of `hub` that the server in `data_dir` trusts. Performs blocking I/O, and writes nothing.
pub fn stored_hub_cas(data_dir: &Path, hub: &str) -> Vec<PinnedCa> {
    let bytes = durable_file::read_bounded(&RepairFiles { data_dir: data_dir.to_owned() }.path::<SiteIdentity>());
    let identity: SiteIdentity = serde_json::from_slice(&bytes.unwrap_or_default()).unwrap_or_default();
    identity.to_state().hubs().filter(|(name, _)| *name == hub).flat_map(|(_, hub)| hub.cas).collect()
}

/// Returns the connection settings with which the server in `data_dir` has last run. Performs blocking I/O.
pub(crate) fn stored_connection_settings(data_dir: &Path) -> Option<ConnectionSettings> {
    let path = RepairFiles { data_dir: data_dir.to_owned() }.path::<ConnectionSettings>();
    serde_json::from_slice(&mirrored::read_backup(&path).or_else(|| durable_file::read_bounded(&path).ok())?).ok()
}
