//! The operations of a node's updater. A server uses its own site connections, and a client agent asks a server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::escape_path;
use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::desired::RevisionId;
use agent_core::fleet::release::HubContact;
use agent_core::fleet::release::transfer::{FetchError, RevisionStability};
use agent_runtime::release_files::StoreError;
use hyper::StatusCode;
use tokio::time::{sleep, timeout};

use super::CHUNK_PATH;
use crate::Api;
use crate::own_api::OwnApi;

const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a client agent asks again for a file that its server is still getting.
const PENDING_FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before an interrupted download resumes. By then, the server has discarded its record of the failed
/// transfer.
const RESUME_DELAY: Duration = Duration::from_secs(4);

const MESSAGE_BYTES_MAX: usize = 99;

/// Why a download has failed. The bytes downloaded so far are kept unless they are corrupt. The error message is
/// shorter than 100 bytes.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// The servers or the hub did not provide the file. The string is the reason.
    #[error("{0}")]
    Interrupted(String),
    /// This node cannot store the file. The string is the reason.
    #[error("{0}")]
    Disk(String),
}

fn shorten(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, character)| at + character.len_utf8() <= MESSAGE_BYTES_MAX);
    fitting.map(|(_, character)| character).collect()
}

fn interrupted(cause: impl ToString) -> DownloadError {
    DownloadError::Interrupted(shorten(&cause.to_string()))
}

impl From<FetchError> for DownloadError {
    fn from(error: FetchError) -> DownloadError {
        if let FetchError::Disk(cause) = &error { DownloadError::Disk(shorten(cause)) } else { interrupted(error) }
    }
}

impl From<StoreError> for DownloadError {
    fn from(error: StoreError) -> DownloadError {
        FetchError::from(error).into()
    }
}

/// Tests the whole path to the hub, and asks whether `revision` is stable. Returns `None` if the hub does not respond
/// within about 10 seconds. If this node is a server and `opens_connection` is true, also tests whether this server can
/// open its own connection to the hub.
pub async fn contact_hub(api: &Arc<Api>, revision: RevisionId, opens_connection: bool) -> Option<HubContact> {
    if let Api::Server(server) = &**api {
        return server.fleet.contact_hub(revision, opens_connection).await;
    }
    let path = format!("/v1/internal/hub-contact/{}?revision={revision}", escape_path(&api.identity.node_name));
    let own_api = OwnApi::new(Arc::clone(api));
    let response = timeout(CONTACT_TIMEOUT, own_api.get_as_agent(&path)).await.ok()?.ok()?;
    if response.status != StatusCode::OK {
        return None;
    }
    let RevisionStability { is_stable, restarts } =
        serde_json::from_slice::<Option<RevisionStability>>(response.body_bytes()).ok()??;
    Some(HubContact { is_stable, has_own_connection: false, restarts })
}

/// Downloads a file of an assigned release, and returns the path of the complete, verified file. The download resumes
/// where an earlier one has stopped, and retries only while it makes progress. The future can be dropped at any time.
///
/// # Errors
/// Returns a [`DownloadError`] if the file cannot be fetched or stored.
pub async fn download(api: &Arc<Api>, blob: BlobRef) -> Result<PathBuf, DownloadError> {
    loop {
        if let Some(path) = api.release_files.verified_path(blob).await? {
            return Ok(path);
        }
        let before = stored_bytes(api, blob).await;
        let Err(error) = fetch_remaining_chunks(api, blob).await else {
            return api.release_files.verified_path(blob).await?.ok_or_else(|| FetchError::Damaged.into());
        };
        if matches!(error, DownloadError::Disk(_)) || stored_bytes(api, blob).await <= before {
            return Err(error);
        }
        sleep(RESUME_DELAY).await;
    }
}

async fn fetch_remaining_chunks(api: &Arc<Api>, blob: BlobRef) -> Result<(), DownloadError> {
    let Api::Server(server) = &**api else { return copy_from_servers(api, blob).await };
    while !server.fleet.fetch_release_file(blob).await? {}
    Ok(())
}

async fn copy_from_servers(api: &Arc<Api>, blob: BlobRef) -> Result<(), DownloadError> {
    let (own_api, node) = (OwnApi::new(Arc::clone(api)), escape_path(&api.identity.node_name));
    let mut offset = api.release_files.append(blob, 0, Vec::new()).await?;
    while offset < blob.size {
        let path = format!("{CHUNK_PATH}{node}?digest={}&size={}&offset={offset}", blob.digest.hex(), blob.size);
        let response = own_api.get_as_agent(&path).await.map_err(interrupted)?;
        let (status, body) = (response.status, response.body_bytes().to_vec());
        drop(response);
        match status {
            StatusCode::ACCEPTED => sleep(PENDING_FILE_POLL_INTERVAL).await,
            StatusCode::FORBIDDEN => return Err(interrupted("the agent token needs node:write on this node")),
            _ if body.is_empty() => return Err(interrupted("a server cannot deliver releases: upgrade it to 0.8")),
            StatusCode::OK => offset = api.release_files.append(blob, offset, body).await?,
            _ => return Err(interrupted(String::from_utf8_lossy(&body))),
        }
    }
    Ok(())
}

/// Returns how many bytes of a file are already in this node's store. The stored file may be complete or partial.
pub async fn stored_bytes(api: &Arc<Api>, blob: BlobRef) -> u64 {
    api.release_files.stored_bytes(blob).await
}

/// Deletes a client agent's downloads. A server keeps its files for the other nodes.
pub async fn discard(api: &Arc<Api>) {
    if matches!(&**api, Api::Client(_)) {
        api.release_files.remove(|_| true).await;
    }
}
