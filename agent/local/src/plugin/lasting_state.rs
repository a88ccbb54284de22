//! The file that keeps [`agent_wasm::LastingStates`] across a restart. It has a CRC-32 and the entries in postcard.

use std::io;
use std::path::Path;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::encoding;
use agent_runtime::durable_file::{checksum, read_bounded, replace_secret};
use agent_runtime::task::spawn_blocking;

use super::Plugins;

/// How long new owners are collected for one write.
const WRITE_DELAY: Duration = Duration::from_secs(1);

type Entries = Vec<(Digest, Option<Vec<u8>>)>;

impl Plugins {
    pub(super) async fn restore_lasting_states(&self) {
        let Some(path) = self.options.lasting_state_file.clone() else { return };
        match spawn_blocking(move || read(&path)).await.map_err(io::Error::other).flatten() {
            Ok(entries) => self.lasting_states.restore(entries),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, "could not read the lasting state of plugins: checks may miss log lines")
            }
        }
    }

    /// Keeps the list of owners on disk, and saves their states once `stopped` resolves.
    pub async fn save_lasting_states(&self, stopped: impl Future<Output = ()>) {
        let mut stopped = std::pin::pin!(stopped);
        loop {
            let is_outdated = async {
                self.lasting_states.wait_until_owners_are_outdated().await;
                tokio::time::sleep(WRITE_DELAY).await;
            };
            tokio::select! {
                biased;
                () = &mut stopped => return self.write_lasting_states(true).await,
                () = is_outdated => self.write_lasting_states(false).await,
            }
        }
    }

    async fn write_lasting_states(&self, is_final: bool) {
        let Some(path) = self.options.lasting_state_file.clone() else { return };
        let Some(entries) = self.lasting_states.changed_entries() else { return };
        let entries = entries.into_iter().map(|(owner, state)| (owner, state.filter(|_| is_final))).collect();
        if let Err(error) = spawn_blocking(move || write(&path, &entries)).await.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "could not save the lasting state of plugins: checks may miss log lines at a restart");
        }
    }
}

fn read(path: &Path) -> io::Result<Entries> {
    match read_bounded(path)?.split_first_chunk() {
        Some((stored, body)) if u32::from_le_bytes(*stored) == checksum(body) => {
            encoding::from_bytes(body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the file is damaged")),
    }
}

fn write(path: &Path, entries: &Entries) -> io::Result<()> {
    let body = postcard::to_vec(entries).map_err(io::Error::other)?;
    replace_secret(path, &[&checksum(&body).to_le_bytes()[..], &body].concat())
}
