//! Carries the files of releases between servers. The rules are in [`agent_fleet_records::release::transfer`].
//!
//! ```text
//! mod.rs        serves chunks to nodes, to the other servers and to sites
//! fetch.rs      the task that gets missing files from the other servers, and then from the hub
//! retention.rs  a hub server deletes unused files
//! hub_probe.rs  a node's test of its path to the hub
//! ```
//!
//! A server sends chunks to nodes and sites only from complete files in its own store. If a requested file is missing,
//! the server queues a transfer and waits for it only briefly. A slow uplink therefore does not hold a request open,
//! and the transfer continues when a node stops waiting.

pub(crate) mod fetch;
mod hub_probe;
mod retention;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use agent_cluster::wan::exchange::write_message;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::release::transfer::{
    ChunkLookupScope, ChunkRequest, ChunkResponseHeader, FetchError, ReleaseChunks, UnusedFileTracker,
};
use agent_runtime::env::Stream;
use agent_uplink::Uplink;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::connections::{Connections, Route};
use crate::context::Context;
use crate::delivery::{BundleReceiver, BundleSender};
use crate::dialer::HubDialer;
use crate::quota::with_transfer_timeout;
use crate::windows::MaintenanceWindows;

/// The maximum number of chunks that a hub server sends to its sites concurrently. Chunks have their own limit, so that
/// a rollout over slow uplinks cannot use up the buffers of other requests.
const CHUNKS_IN_FLIGHT_MAX: usize = 128;

/// How long a site's chunk request waits while the hub server is already sending `CHUNKS_IN_FLIGHT_MAX` chunks. After
/// this time, the site is told to repeat the request.
const CHUNK_QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

/// A chunk of a release file. `None` means that the chunk is not ready yet, for example because the server is still
/// downloading the file.
type ChunkResult = Result<Option<Vec<u8>>, FetchError>;

/// This server's state for downloading, serving and expiring release files.
pub struct ReleaseFiles {
    context: Arc<Context>,
    connections: Arc<Connections>,
    dialer: Arc<HubDialer>,
    windows: Arc<MaintenanceWindows>,
    sender: Arc<BundleSender>,
    receiver: Arc<BundleReceiver>,
    /// The connections to the other servers of this datacenter.
    siblings: Mutex<Vec<Uplink>>,
    /// The time at which each of the other servers last failed to respond to a request.
    unresponsive: Mutex<BTreeMap<SocketAddr, Instant>>,
    transfers: watch::Sender<fetch::TransferStates>,
    chunks_in_flight: Semaphore,
    retention: Mutex<UnusedFileTracker>,
    has_reached_hub: AtomicBool,
}

async fn write_chunk(stream: &mut Box<dyn Stream>, chunk: ChunkResult) -> io::Result<()> {
    let reply: ChunkResponseHeader = chunk.as_ref().map(Option::is_some).map_err(FetchError::clone);
    let data = chunk.ok().flatten().unwrap_or_default();
    with_transfer_timeout(data.len(), write_message(stream, &reply, &data)).await
}

impl ReleaseFiles {
    pub(crate) fn new(
        context: &Arc<Context>,
        connections: &Arc<Connections>,
        dialer: &Arc<HubDialer>,
        windows: &Arc<MaintenanceWindows>,
        sender: &Arc<BundleSender>,
        receiver: &Arc<BundleReceiver>,
    ) -> Arc<Self> {
        Arc::new(ReleaseFiles {
            context: Arc::clone(context),
            connections: Arc::clone(connections),
            dialer: Arc::clone(dialer),
            windows: Arc::clone(windows),
            sender: Arc::clone(sender),
            receiver: Arc::clone(receiver),
            siblings: Mutex::default(),
            unresponsive: Mutex::default(),
            transfers: watch::Sender::default(),
            chunks_in_flight: Semaphore::new(CHUNKS_IN_FLIGHT_MAX),
            retention: Mutex::default(),
            has_reached_hub: AtomicBool::new(false),
        })
    }

    /// Records a connection to another server of this datacenter.
    pub(crate) fn add_sibling(&self, sibling: &Uplink) {
        let mut siblings = self.siblings.lock();
        siblings.retain(|known| !known.has_ended());
        siblings.push(sibling.clone());
        self.unresponsive.lock().remove(&sibling.address());
    }

    /// The open connections to the other servers of this datacenter.
    pub(crate) fn siblings(&self) -> Vec<Uplink> {
        self.siblings.lock().iter().filter(|sibling| !sibling.has_ended()).cloned().collect()
    }

    /// Downloads missing release files on request, and deletes a hub's unused release files. Runs until the future is
    /// dropped.
    pub async fn maintain_release_files(self: Arc<Self>) {
        tokio::join!(self.run_release_transfers(), self.expire_release_files());
    }

    /// At a site: returns a chunk of a release file that the hub has assigned to this site. Returns `None` while this
    /// server is still downloading the file.
    ///
    /// # Errors
    /// Returns a [`FetchError`] if the file is not assigned to this site, or cannot be fetched or read.
    pub async fn read_release_chunk(&self, request: ChunkRequest) -> Result<Option<Vec<u8>>, FetchError> {
        self.require_file_assigned_to_site(request.blob).await?;
        self.read_or_fetch_chunk(request).await
    }

    /// At a site: downloads a release file that the hub has assigned to this site, and stores it on this server.
    /// Returns false if that takes more than a few seconds, in which case the download continues.
    ///
    /// # Errors
    /// Returns a [`FetchError`] if the file is not assigned to this site, or the transfer fails.
    pub async fn fetch_release_file(&self, blob: BlobRef) -> Result<bool, FetchError> {
        self.require_file_assigned_to_site(blob).await?;
        self.wait_for_transfer(blob).await
    }

    async fn require_file_assigned_to_site(&self, blob: BlobRef) -> Result<(), FetchError> {
        let is_assigned = || self.context.store.read(|state| state.assigned_release_blobs().contains(&blob));
        // Check again after a read barrier, because the requesting node may have learned of the release from a server
        // that is ahead of this server.
        if is_assigned() || self.context.server().barrier().await.is_ok() && is_assigned() {
            return Ok(());
        }
        Err(FetchError::NotAssigned)
    }

    async fn read_or_fetch_chunk(&self, ChunkRequest { blob, offset }: ChunkRequest) -> ChunkResult {
        let files = &self.context.release_files;
        let chunk = files.read(blob, offset, false).await?;
        if chunk.is_some() || !self.wait_for_transfer(blob).await? {
            return Ok(chunk);
        }
        Ok(files.read(blob, offset, false).await?)
    }

    /// The hub that assigns releases to this site.
    fn hub_for_releases(&self) -> Option<String> {
        self.receiver.managing_hub().or_else(|| self.context.hubs().into_iter().next())
    }

    /// Returns a route to `hub`. Prefers this server's own connection. Otherwise the route goes through the site's
    /// leader, which holds the connection.
    fn route_to_hub(&self, hub: &str) -> Option<Route> {
        self.connections.local_route(hub).or_else(|| self.connections.routes(hub).into_iter().next())
    }

    /// Sends a chunk of a release file to another server of this datacenter.
    pub(super) async fn send_release_chunk_to_sibling(
        &self,
        request: ChunkRequest,
        scope: ChunkLookupScope,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        let chunk = match scope {
            ChunkLookupScope::Complete | ChunkLookupScope::Partial => {
                let read =
                    self.context.release_files.read(request.blob, request.offset, scope == ChunkLookupScope::Partial);
                read.await.map_err(FetchError::from).and_then(|chunk| chunk.map(Some).ok_or(FetchError::Missing))
            }
            // Fail if this server has no connection of its own to the hub. Passing the request on could cause a
            // deadlock: two former leaders might each wait for the chunk from the other.
            ChunkLookupScope::Hub
                if self.hub_for_releases().and_then(|hub| self.connections.local_route(&hub)).is_none() =>
            {
                Err(FetchError::Offline)
            }
            ChunkLookupScope::Hub => self.read_release_chunk(request).await,
        };
        write_chunk(&mut stream, chunk).await
    }

    /// At a hub: sends a chunk of a release file to a site, if the file belongs to a release that is assigned to that
    /// site.
    pub(super) async fn send_release_chunk_to_site(
        &self,
        site: &str,
        request: ChunkRequest,
        mut stream: Box<dyn Stream>,
    ) -> io::Result<()> {
        if !self.sender.is_release_file_of_site(site, &request.blob).await {
            return write_chunk(&mut stream, Err(FetchError::NotAssigned)).await;
        }
        let Ok(_turn) = timeout(CHUNK_QUEUE_TIMEOUT, self.chunks_in_flight.acquire()).await else {
            return write_chunk(&mut stream, Ok(None)).await;
        };
        let chunk = self.read_or_fetch_chunk(request).await;
        write_chunk(&mut stream, chunk).await
    }
}
