//! Gets the files that this server lacks, one at a time.
//!
//! A server first copies the data that the other servers of its datacenter have, including a former leader's partial
//! file. Only the server that holds the site's connection requests the rest from the hub, so each byte crosses the
//! uplink once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::fleet::blob::BlobRef;
use agent_core::fleet::release::transfer::{
    CHUNK_BYTES, ChunkReply, ChunkRequest, ChunkScope, FetchError, ReleaseRequest,
};
use agent_core::fleet::trailer;
use agent_core::fleet::wire::SiteRequest;
use agent_uplink::Uplink;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::ChunkResult;
use crate::wan::exchange::{SiblingRequest, read_up_to, split_message, write};
use crate::wan::fleet::Fleet;
use crate::wan::fleet::quota::with_transfer_timeout;
use crate::wan::fleet::siblings::send_sibling_request;

/// How long a request waits for a transfer. This is much shorter than the time that a client agent waits for its
/// server.
const TRANSFER_WAIT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a failed transfer's error is kept. During this time, requests for the file receive that error, so that
/// every waiting node learns of the failure.
const TRANSFER_ERROR_RETENTION: Duration = Duration::from_secs(3);

/// The delay before a request is repeated. It is shorter than [`TRANSFER_ERROR_RETENTION`].
const REPEAT_DELAY: Duration = Duration::from_millis(500);

const SIBLING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to skip a server that did not respond. Without this pause, every file transfer would wait for the
/// unresponsive server until its connection ends.
const UNRESPONSIVE_SIBLING_BACKOFF: Duration = Duration::from_secs(60);

const REPLY_BYTES_MAX: usize = CHUNK_BYTES + 1024;

/// The transfers, keyed by file. The value is `None` while a transfer is queued or running. For a transfer that has
/// just failed, the value holds the time of the failure and the error.
pub(super) type Transfers = BTreeMap<BlobRef, Option<(Instant, FetchError)>>;

/// A server that may have a file.
enum Source {
    Sibling(Uplink, ChunkScope),
    Hub(Uplink),
}

impl Source {
    async fn exchange(&self, request: ChunkRequest) -> io::Result<Bytes> {
        let mut stream = match self {
            Source::Sibling(uplink, scope) => {
                send_sibling_request(uplink, SiblingRequest::ReleaseChunk(request, *scope)).await?
            }
            Source::Hub(uplink) => {
                let mut stream = uplink.open().await.map_err(io::Error::other)?;
                let encoded = trailer::encode(&ReleaseRequest::ReleaseChunk(request));
                write(&mut stream, &SiteRequest::Ping, &encoded).await?;
                stream
            }
        };
        read_up_to(&mut stream, REPLY_BYTES_MAX).await
    }

    async fn chunk(&self, request: ChunkRequest) -> ChunkResult {
        let message = match self {
            Source::Sibling(..) => timeout(SIBLING_TIMEOUT, self.exchange(request)).await.ok().and_then(Result::ok),
            Source::Hub(_) => with_transfer_timeout(CHUNK_BYTES, self.exchange(request)).await.ok(),
        };
        decode_chunk(&message.ok_or(FetchError::Offline)?)
    }
}

fn decode_chunk(message: &Bytes) -> ChunkResult {
    if message.is_empty() {
        return Err(FetchError::OldHub);
    }
    match split_message::<ChunkReply>(message).map_err(|_| FetchError::Offline)? {
        (Ok(true), data) if data.is_empty() => Err(FetchError::Missing),
        (Ok(has_data), data) => Ok(has_data.then(|| data.to_vec())),
        (Err(FetchError::Disk(_)), _) => Err(FetchError::RemoteDisk),
        (Err(error), _) => Err(error),
    }
}

impl Fleet {
    /// Queues a transfer of `blob` unless one already exists. Returns whether the transfer has completed within
    /// [`TRANSFER_WAIT_TIMEOUT`].
    pub(super) async fn wait_for_transfer(&self, blob: BlobRef) -> Result<bool, FetchError> {
        self.releases.transfers.send_modify(|all| {
            all.retain(|_, failure| failure.as_ref().is_none_or(|(at, _)| at.elapsed() < TRANSFER_ERROR_RETENTION));
            all.entry(blob).or_default();
        });
        let mut transfers = self.releases.transfers.subscribe();
        let ended = async {
            let all = transfers.wait_for(|all| !matches!(all.get(&blob), Some(None))).await.ok()?;
            all.get(&blob).cloned().flatten()
        };
        match timeout(TRANSFER_WAIT_TIMEOUT, ended).await {
            Ok(Some((_, error))) => Err(error),
            Ok(None) => Ok(true),
            Err(_) => Ok(false),
        }
    }

    pub(super) async fn run_release_transfers(&self) {
        let mut transfers = self.releases.transfers.subscribe();
        while transfers.changed().await.is_ok() {
            let next = transfers.borrow().iter().find(|(_, failure)| failure.is_none()).map(|(blob, _)| *blob);
            let Some(blob) = next else { continue };
            let result = Box::pin(self.transfer_release_file(blob)).await;
            if let Err(error @ (FetchError::Disk(_) | FetchError::Damaged | FetchError::Missing)) = &result {
                tracing::warn!(digest = %blob.digest, %error, "could not get a file of a release");
            }
            // Changing `transfers` also wakes the enclosing loop, which then starts the next transfer.
            self.releases.transfers.send_modify(|all| match result {
                Ok(()) => _ = all.remove(&blob),
                Err(error) => _ = all.insert(blob, Some((Instant::now(), error))),
            });
        }
    }

    async fn transfer_release_file(&self, blob: BlobRef) -> Result<(), FetchError> {
        if self.deps.release_files.stored_bytes(blob).await == 0 {
            self.remove_replaced_release_files().await;
        }
        match self.download_from_any_source(blob, ChunkScope::Partial).await {
            // Retry, and this time copy only from complete files. The damaged data may have come from another server's
            // partial file, which has not been verified against a digest.
            Err(FetchError::Damaged) => self.download_from_any_source(blob, ChunkScope::Complete).await,
            result => result,
        }
    }

    /// At a site: deletes the files of earlier releases. This happens only when the download of another release starts,
    /// so that a partial download can resume if a rollout is undone and then repeated.
    async fn remove_replaced_release_files(&self) {
        let kept: Option<BTreeSet<Digest>> = self.deps.store.read(|state| {
            state.applied_bundle_record().filter(|applied| !applied.is_undo)?;
            Some(state.assigned_downloads().iter().map(|blob| blob.digest).collect())
        });
        if let Some(kept) = kept.filter(|kept| !kept.is_empty()) {
            self.deps.release_files.remove(move |digest| !kept.contains(digest)).await;
        }
    }

    async fn download_from_any_source(&self, blob: BlobRef, scope: ChunkScope) -> Result<(), FetchError> {
        if self.deps.release_files.append(blob, 0, Vec::new()).await? == blob.size {
            return Ok(());
        }
        let siblings = self.releases.siblings.lock().clone();
        let unresponsive = &self.releases.unresponsive;
        unresponsive.lock().retain(|_, since| since.elapsed() < UNRESPONSIVE_SIBLING_BACKOFF);
        for sibling in siblings {
            let address = sibling.address();
            if sibling.has_ended() || unresponsive.lock().contains_key(&address) {
                continue;
            }
            match self.download_from_source(&Source::Sibling(sibling, scope), blob).await {
                result @ (Ok(()) | Err(FetchError::Disk(_) | FetchError::Damaged)) => return result,
                Err(FetchError::Offline) => _ = unresponsive.lock().insert(address, Instant::now()),
                Err(_) => {}
            }
        }
        let hub = self.hub_assigning_releases().ok_or(FetchError::Missing)?;
        let source = match self.route_to_hub(&hub).ok_or(FetchError::Offline)? {
            route if route.is_local => Source::Hub(route.uplink),
            route => Source::Sibling(route.uplink, ChunkScope::Hub),
        };
        self.download_from_source(&source, blob).await
    }

    /// Appends a source's chunks until the file is complete.
    async fn download_from_source(&self, source: &Source, blob: BlobRef) -> Result<(), FetchError> {
        let files = &self.deps.release_files;
        let mut offset = files.append(blob, 0, Vec::new()).await?;
        while offset < blob.size {
            match source.chunk(ChunkRequest { blob, offset }).await? {
                Some(data) => offset = files.append(blob, offset, data).await?,
                None => sleep(REPEAT_DELAY).await,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_chunk_reply_indicates_an_old_hub_and_remote_error_text_is_discarded() {
        let decode = |reply: ChunkReply, data: &[u8]| {
            decode_chunk(&Bytes::from([&postcard::to_allocvec(&reply).unwrap()[..], data].concat()))
        };
        assert_eq!(decode_chunk(&Bytes::new()), Err(FetchError::OldHub));
        assert_eq!(decode(Ok(true), b"data"), Ok(Some(b"data".to_vec())));
        assert_eq!(decode(Ok(false), b""), Ok(None));
        assert_eq!(decode(Ok(true), b""), Err(FetchError::Missing));
        assert_eq!(decode(Err(FetchError::Disk("\x1b".into())), b""), Err(FetchError::RemoteDisk));
    }
}
