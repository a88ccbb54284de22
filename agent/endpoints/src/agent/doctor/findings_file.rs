//! Keeps an agent's findings across a restart.

use std::path::PathBuf;
use std::time::Duration;

use agent_monitor_rules::doctor::findings::{FindingTracker, SavedFindings};
use agent_runtime::durable_file::{self, Durability};
use agent_runtime::isolated;
use tokio::time::timeout;

/// The name of the file in the data directory.
pub(super) const FILE_NAME: &str = "findings.json";

/// A hung disk must delay neither the findings nor a shutdown.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);

/// A damaged file loses only the history.
pub(super) async fn load(file: Option<PathBuf>) -> Option<SavedFindings> {
    let file = file?;
    let bytes = timeout(FILE_TIMEOUT, isolated::run(&file.clone(), move || durable_file::read_bounded(&file)))
        .await
        .ok()?
        .ok()?
        .ok()?;
    serde_json::from_slice(&bytes).ok()
}

pub(super) async fn save(tracker: &mut FindingTracker, file: Option<&PathBuf>) {
    let (Some(file), Ok(bytes)) = (file.cloned(), serde_json::to_vec(&tracker.saved())) else { return };
    match timeout(
        FILE_TIMEOUT,
        isolated::run(&file.clone(), move || durable_file::replace(&file, &bytes, Durability::Synced)),
    )
    .await
    {
        // A slow write goes on, and repeating it would only take another thread.
        Ok(Ok(Ok(()))) | Err(_) => tracker.record_save(),
        Ok(failed) => tracing::debug!(?failed, "could not save the findings"),
    }
}
