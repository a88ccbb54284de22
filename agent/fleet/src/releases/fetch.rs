//! Downloads the release files that this server lacks, one at a time.
//!
//! A server first copies what the other servers of its datacenter have. That includes a former leader's partial file.
//! The rest comes from the hub, through the one server that holds the site's connection. Each byte therefore crosses
//! the uplink once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use agent_cluster::wan::exchange::{SiblingRequest, read_message_up_to, split_message, write_message};
use agent_core::digest::Digest;
use agent_core::state::blob::BlobRef;
use agent_core::trailer;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::upcoming::UpcomingRecords;
use agent_fleet_records::release::transfer::{
    CHUNK_BYTES, ChunkLookupScope, ChunkRequest, ChunkResponseHeader, FetchError, ReleaseChunks, ReleaseRequest,
};
use agent_fleet_records::wire::SiteRequest;
use agent_runtime::silence;
use agent_uplink::Uplink;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::{ChunkResult, ReleaseFiles};
use crate::quota::with_silence_timeout;
use crate::siblings::send_sibling_request;

/// How long a request for a missing release file waits for this server to download the file. This is much shorter than
/// the time that a client agent waits for its server.
const FILE_DOWNLOAD_WAIT_MAX: Duration = Duration::from_secs(4);

/// How long a failed transfer's error is kept. During this time, requests for the file receive that error, so that
/// every waiting node learns of the failure.
const TRANSFER_ERROR_RETENTION: Duration = Duration::from_secs(3);

/// The delay before a chunk is requested again, after the source has replied that the chunk is not ready. The source
/// may still be downloading the file itself.
///
/// If that download fails, the source reports the error only for [`TRANSFER_ERROR_RETENTION`]. This delay must be
/// shorter, so that the next request does not miss the error.
const CHUNK_RETRY_DELAY: Duration = Duration::from_millis(500);

const SIBLING_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to skip a server that did not respond. Without this pause, every file transfer would wait for the
/// unresponsive server until its connection ends.
const UNRESPONSIVE_SIBLING_BACKOFF: Duration = Duration::from_secs(60);

const REPLY_BYTES_MAX: usize = CHUNK_BYTES + 1024;

/// The transfers, keyed by file. The value is `None` while a transfer is queued or running. For a transfer that has
/// just failed, the value holds the time of the failure and the error.
pub(super) type TransferStates = BTreeMap<BlobRef, Option<(Instant, FetchError)>>;

/// A server that may have a file.
enum FileSource {
    Sibling(Uplink, ChunkLookupScope),
    Hub(Uplink),
}

impl FileSource {
    async fn send_chunk_request(&self, request: ChunkRequest) -> io::Result<Bytes> {
        let mut stream = match self {
            FileSource::Sibling(uplink, scope) => {
                send_sibling_request(uplink, SiblingRequest::ReleaseChunk(request, *scope)).await?
            }
            FileSource::Hub(uplink) => {
                let mut stream = uplink.open_stream().await.map_err(io::Error::other)?;
                let encoded = trailer::encode(&ReleaseRequest::ReleaseChunk(request));
                write_message(&mut stream, &SiteRequest::Ping, &encoded).await?;
                stream
            }
        };
        read_message_up_to(&mut stream, REPLY_BYTES_MAX).await
    }

    async fn fetch_chunk(&self, request: ChunkRequest) -> ChunkResult {
        let message = match self {
            FileSource::Sibling(..) => silence::timeout(SIBLING_RESPONSE_TIMEOUT, self.send_chunk_request(request))
                .await
                .ok()
                .and_then(Result::ok),
            FileSource::Hub(_) => with_silence_timeout(self.send_chunk_request(request)).await.ok(),
        };
        decode_chunk(&message.ok_or(FetchError::Offline)?)
    }
}

pub(crate) fn decode_chunk(message: &Bytes) -> ChunkResult {
    match split_message::<ChunkResponseHeader>(message).map_err(|_| FetchError::Offline)? {
        (Ok(true), data) if data.is_empty() => Err(FetchError::Missing),
        (Ok(has_data), data) => Ok(has_data.then(|| data.to_vec())),
        (Err(FetchError::Disk(_)), _) => Err(FetchError::RemoteDisk),
        (Err(error), _) => Err(error),
    }
}

impl ReleaseFiles {
    /// Queues a transfer of `blob` unless one already exists. Returns whether the transfer has completed within
    /// [`FILE_DOWNLOAD_WAIT_MAX`].
    pub(super) async fn wait_for_transfer(&self, blob: BlobRef) -> Result<bool, FetchError> {
        self.transfers.send_modify(|all| {
            all.retain(|_, failure| failure.as_ref().is_none_or(|(at, _)| at.elapsed() < TRANSFER_ERROR_RETENTION));
            all.entry(blob).or_default();
        });
        let mut transfers = self.transfers.subscribe();
        let ended = async {
            let all = transfers.wait_for(|all| !matches!(all.get(&blob), Some(None))).await.ok()?;
            all.get(&blob).cloned().flatten()
        };
        match timeout(FILE_DOWNLOAD_WAIT_MAX, ended).await {
            Ok(Some((_, error))) => Err(error),
            Ok(None) => Ok(true),
            Err(_) => Ok(false),
        }
    }

    pub(super) async fn run_release_transfers(&self) {
        let mut transfers = self.transfers.subscribe();
        while transfers.changed().await.is_ok() {
            let next = transfers.borrow().iter().find(|(_, failure)| failure.is_none()).map(|(blob, _)| *blob);
            let Some(blob) = next else { continue };
            let result = Box::pin(self.transfer_release_file(blob)).await;
            if let Err(error @ (FetchError::Disk(_) | FetchError::Damaged | FetchError::Missing)) = &result {
                tracing::warn!(digest = %blob.digest, %error, "could not get a file of a release");
            }
            // Changing `transfers` also wakes the enclosing loop, which then starts the next transfer.
            self.transfers.send_modify(|all| match result {
                Ok(()) => _ = all.remove(&blob),
                Err(error) => _ = all.insert(blob, Some((Instant::now(), error))),
            });
        }
    }

    async fn transfer_release_file(&self, blob: BlobRef) -> Result<(), FetchError> {
        if self.context.release_files.stored_bytes(blob).await == 0 {
            self.remove_unassigned_release_files().await;
        }
        match self.download_from_any_source(blob, ChunkLookupScope::Partial).await {
            // The file failed its digest check. The bad data may have come from another server's partial file, which is
            // unverified. Retry, and copy only from complete files.
            Err(FetchError::Damaged) => self.download_from_any_source(blob, ChunkLookupScope::Complete).await,
            result => result,
        }
    }

    /// At a site: deletes the files of releases that are no longer assigned to the site.
    ///
    /// This method is called only when a new download starts, not as soon as a release is unassigned. A rollout may be
    /// undone and later repeated. Its partly downloaded files are then still there, and the download can resume.
    pub async fn remove_unassigned_release_files(&self) {
        let kept: Option<BTreeSet<Digest>> = self.context.store.read(|state| {
            if state.upcoming_releases().is_none() {
                state.applied_bundle_record().filter(|applied| !applied.is_undo)?;
            }
            Some(state.assigned_release_blobs().iter().map(|blob| blob.digest).collect())
        });
        if let Some(kept) = kept.filter(|kept| !kept.is_empty()) {
            self.context.release_files.remove(move |digest| !kept.contains(digest)).await;
        }
    }

    async fn download_from_any_source(&self, blob: BlobRef, scope: ChunkLookupScope) -> Result<(), FetchError> {
        if self.context.release_files.append(blob, 0, Vec::new()).await? == blob.size {
            return Ok(());
        }
        let siblings = self.siblings.lock().clone();
        let unresponsive = &self.unresponsive;
        unresponsive.lock().retain(|_, since| since.elapsed() < UNRESPONSIVE_SIBLING_BACKOFF);
        for sibling in siblings {
            let address = sibling.address();
            if sibling.has_ended() || unresponsive.lock().contains_key(&address) {
                continue;
            }
            match self.download_from_source(&FileSource::Sibling(sibling, scope), blob).await {
                result @ (Ok(()) | Err(FetchError::Disk(_) | FetchError::Damaged)) => return result,
                Err(FetchError::Offline) => _ = unresponsive.lock().insert(address, Instant::now()),
                Err(_) => {}
            }
        }
        let hub = self.hub_for_releases().ok_or(FetchError::Missing)?;
        let source = match self.route_to_hub(&hub).ok_or(FetchError::Offline)? {
            route if route.is_local => FileSource::Hub(route.uplink),
            route => FileSource::Sibling(route.uplink, ChunkLookupScope::Hub),
        };
        self.download_from_source(&source, blob).await
    }

    /// Downloads the rest of the file `blob` from `source`, and appends each chunk to this server's copy.
    async fn download_from_source(&self, source: &FileSource, blob: BlobRef) -> Result<(), FetchError> {
        let files = &self.context.release_files;
        let mut offset = files.append(blob, 0, Vec::new()).await?;
        while offset < blob.size {
            match source.fetch_chunk(ChunkRequest { blob, offset }).await? {
                Some(data) => offset = files.append(blob, offset, data).await?,
                None => sleep(CHUNK_RETRY_DELAY).await,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_replies_are_decoded_to_data_or_a_fetch_error() {
        let decode = |reply: ChunkResponseHeader, data: &[u8]| {
            decode_chunk(&Bytes::from([&postcard::to_vec(&reply).unwrap()[..], data].concat()))
        };
        assert_eq!(decode_chunk(&Bytes::new()), Err(FetchError::Offline));
        assert_eq!(decode(Ok(true), b"data"), Ok(Some(b"data".to_vec())));
        assert_eq!(decode(Ok(false), b""), Ok(None));
        assert_eq!(decode(Ok(true), b""), Err(FetchError::Missing));
        assert_eq!(decode(Err(FetchError::Disk("\x1b".into())), b""), Err(FetchError::RemoteDisk));
    }
}
