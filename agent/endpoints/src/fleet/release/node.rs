//! The operations that a node uses to update itself: downloading release files and testing contact with the hub. A
//! server uses its own site connections, and a client agent asks a server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::escape_path;
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet::release_files::StoreError;
use agent_fleet_records::release::transfer::{FetchError, RevisionQueryResponse};
use agent_fleet_rules::release::ConnectionTestResponse;
use agent_runtime::silence;
use hyper::StatusCode;
use tokio::time::sleep;

use super::{CHUNK_PATH, HUB_CONTACT_PATH};
use crate::Api;
use crate::in_process_api::InProcessApi;

/// How long a client agent waits for its server, which gives up sooner if its link to the hub is fast.
const HUB_CONTACT_TIMEOUT: Duration = Duration::from_secs(10).saturating_add(silence::UNMEASURED_PAUSE);

/// The delay before a client agent asks again for a file that its server is still getting.
const DOWNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before an interrupted download resumes. An earlier retry would get the same error again, because the
/// server caches a failed transfer's error for a few seconds.
const DOWNLOAD_RESUME_DELAY: Duration = Duration::from_secs(4);

const DOWNLOAD_ERROR_BYTES_MAX: usize = 99;

/// Why a download has failed. The bytes downloaded so far are kept unless they are corrupt. The error message is
/// truncated to `DOWNLOAD_ERROR_BYTES_MAX` bytes.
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
    let fitting =
        text.char_indices().take_while(|(at, character)| at + character.len_utf8() <= DOWNLOAD_ERROR_BYTES_MAX);
    fitting.map(|(_, character)| character).collect()
}

fn interrupted_error(cause: impl ToString) -> DownloadError {
    DownloadError::Interrupted(shorten(&cause.to_string()))
}

impl From<FetchError> for DownloadError {
    fn from(error: FetchError) -> DownloadError {
        if let FetchError::Disk(cause) = &error {
            DownloadError::Disk(shorten(cause))
        } else {
            interrupted_error(error)
        }
    }
}

impl From<StoreError> for DownloadError {
    fn from(error: StoreError) -> DownloadError {
        FetchError::from(error).into()
    }
}

/// Asks the hub whether `revision` is stable, which also tests that the hub is reachable. Returns `None` if the hub
/// is silent for about 10 seconds, or longer on a slow link.
///
/// `opens_connection` matters only on a server. If it is true, the server also tests whether it can open its own
/// connection to the hub.
pub async fn contact_hub(
    api: &Arc<Api>,
    revision: RevisionId,
    opens_connection: bool,
) -> Option<ConnectionTestResponse> {
    if let Api::Server(server) = &**api {
        return server.fleet.releases.contact_hub(revision, opens_connection).await;
    }
    let path = format!("{HUB_CONTACT_PATH}{}?revision={revision}", escape_path(&api.identity.node_name));
    let own_api = InProcessApi::new(Arc::clone(api));
    let response = silence::timeout(HUB_CONTACT_TIMEOUT, own_api.get_as_agent(&path)).await.ok()?.ok()?;
    if response.status != StatusCode::OK {
        return None;
    }
    let RevisionQueryResponse { is_stable, restarts } =
        serde_json::from_slice::<Option<RevisionQueryResponse>>(response.body_bytes()).ok()??;
    Some(ConnectionTestResponse { is_stable, has_own_connection: false, restarts })
}

/// Downloads a file of an assigned release, and returns the path of the complete, verified file. The download resumes
/// where an earlier one has stopped, and retries only while it makes progress. The future can be dropped at any time.
///
/// # Errors
/// Returns a [`DownloadError`] if the file cannot be fetched or stored.
pub async fn download(api: &Arc<Api>, blob: BlobRef) -> Result<PathBuf, DownloadError> {
    loop {
        if let Some(path) = api.site_node.release_files.verified_path(blob).await? {
            return Ok(path);
        }
        let before = downloaded_byte_count(api, blob).await;
        let Err(error) = fetch_remaining_chunks(api, blob).await else {
            return api.site_node.release_files.verified_path(blob).await?.ok_or_else(|| FetchError::Damaged.into());
        };
        if matches!(error, DownloadError::Disk(_)) || downloaded_byte_count(api, blob).await <= before {
            return Err(error);
        }
        sleep(DOWNLOAD_RESUME_DELAY).await;
    }
}

async fn fetch_remaining_chunks(api: &Arc<Api>, blob: BlobRef) -> Result<(), DownloadError> {
    let Api::Server(server) = &**api else { return copy_file_from_servers(api, blob).await };
    while !server.fleet.releases.fetch_release_file(blob).await? {}
    Ok(())
}

async fn copy_file_from_servers(api: &Arc<Api>, blob: BlobRef) -> Result<(), DownloadError> {
    let own_api = InProcessApi::new(Arc::clone(api));
    let node = escape_path(&api.identity.node_name);
    let mut offset = api.site_node.release_files.append(blob, 0, Vec::new()).await?;
    while offset < blob.size {
        let path = format!("{CHUNK_PATH}{node}?digest={}&size={}&offset={offset}", blob.digest.hex(), blob.size);
        let response = own_api.get_as_agent(&path).await.map_err(interrupted_error)?;
        let status = response.status;
        let body = response.body_bytes().to_vec();
        drop(response);
        match status {
            StatusCode::ACCEPTED => sleep(DOWNLOAD_POLL_INTERVAL).await,
            StatusCode::FORBIDDEN => return Err(interrupted_error("the agent token needs node:write on this node")),
            _ if body.is_empty() => {
                return Err(interrupted_error(format!("a server sent an empty response ({status})")));
            }
            StatusCode::OK => offset = api.site_node.release_files.append(blob, offset, body).await?,
            _ => return Err(interrupted_error(String::from_utf8_lossy(&body))),
        }
    }
    Ok(())
}

/// Returns how many bytes of a file are already in this node's store. The stored file may be complete or partial.
async fn downloaded_byte_count(api: &Arc<Api>, blob: BlobRef) -> u64 {
    api.site_node.release_files.stored_bytes(blob).await
}
