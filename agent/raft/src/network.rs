//! openraft's network over a byte [`Transport`].
//!
//! This module maps errors to Raft's, locates servers whose address changed, and splits snapshots into chunks.
//! The caller supplies the transport; a standalone server uses [`NoPeersTransport`].

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::Stream;
use openraft::base::BoxStream;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout};

use crate::Server;
use crate::disk::{BoxFuture, SnapshotData};
use crate::lease;
use crate::links::Links;
use crate::replication::{AppendOutcome, AppendRequest, send_requests};
use crate::snapshot::{SnapshotStore, read_chunk};
use crate::types::{ServerNode, Snapshot, TypeConfig, Vote};
use crate::wire::{
    self, ASKS_FOR_LEASE, AppendResponse, Chunk, ChunkResponse, Envelope, Rpc, RpcRejection, VoteMessage,
};

/// The reason that a message got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// There is no connection to the server, and nothing was sent. Raft backs off before it retries.
    #[error("server is unreachable: {0}")]
    Unreachable(String),
    /// The server received the message, but [`crate::Consensus::handle`] rejected it without acting on it.
    #[error("server refused the message: {0}")]
    Refused(String),
    /// The connection broke, or the response was invalid. The server may have acted on the message.
    #[error("server did not respond to the Raft message: {0}")]
    Broken(String),
}

impl From<RpcRejection> for TransportError {
    fn from(refused: RpcRejection) -> Self {
        TransportError::Refused(refused.to_string())
    }
}

/// A pending response.
pub type ResponseFuture<'a> = BoxFuture<'a, Result<Vec<u8>, TransportError>>;

/// Sends Raft messages between servers.
pub trait Transport: Send + Sync + 'static {
    /// Sends `body` to `target` and returns the response from its [`crate::Consensus::handle`].
    ///
    /// The call must fail when the connection falls silent, and must not fail while data is moving: Raft sets no time
    /// limit for a transfer. Bodies have at most [`crate::wire::MESSAGE_BYTES_MAX`] bytes.
    ///
    /// # Errors
    /// Returns a [`TransportError`] if the message gets no response. `Unreachable` and `Refused` guarantee that the
    /// message had no effect, so writes are retried after those errors.
    fn call<'a>(&'a self, target: &'a Server, rpc: Rpc, body: Vec<u8>) -> ResponseFuture<'a>;

    /// Returns the address that the server with this node ID currently advertises. If the result is `None`, the caller
    /// uses the address in the membership, which is stale if the server has moved.
    fn address_of(&self, _node_id: &str) -> Option<SocketAddr> {
        None
    }

    /// How long the connection that carries entries and snapshots to `target` has shown no sign of life, beyond what its
    /// round trip explains. Zero while data moves, however slowly.
    fn transfer_silence(&self, _target: &Server) -> Duration {
        Duration::ZERO
    }
}

/// Returns `server` with its current address.
pub(crate) fn with_current_address(transport: &dyn Transport, server: Server) -> Server {
    Server { address: transport.address_of(&server.id).unwrap_or(server.address), ..server }
}

/// The transport of a server that has no peers.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoPeersTransport;

impl Transport for NoPeersTransport {
    fn call<'a>(&'a self, target: &'a Server, _: Rpc, _: Vec<u8>) -> ResponseFuture<'a> {
        Box::pin(async move { Err(TransportError::Unreachable(format!("{} is not connected", target.node))) })
    }
}

impl From<TransportError> for RPCError<TypeConfig> {
    fn from(error: TransportError) -> Self {
        match error {
            // A server that rejects one message tends to keep rejecting for a while, so report the server as
            // unreachable to make Raft back off.
            TransportError::Unreachable(_) | TransportError::Refused(_) => Unreachable::new(&error).into(),
            TransportError::Broken(_) => NetworkError::new(&error).into(),
        }
    }
}

/// Sends an encoded message and decodes the response.
pub(crate) async fn send_rpc<A: DeserializeOwned>(
    transport: &dyn Transport,
    target: &Server,
    rpc: Rpc,
    body: Vec<u8>,
) -> Result<A, TransportError> {
    // Look up the address for every message, because Raft reuses a member's client even after the server moves.
    let address = transport.address_of(&target.id).filter(|address| *address != target.address);
    let moved = address.map(|address| Server { address, ..target.clone() });
    let answer = transport.call(moved.as_ref().unwrap_or(target), rpc, body).await?;
    wire::decode_message(&answer).map_err(|why| TransportError::Broken(why.to_string()))
}

/// Creates a [`Peer`] for every other server.
pub struct Network {
    pub(crate) id: u64,
    pub(crate) links: Arc<Links>,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) transport: Arc<dyn Transport>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &ServerNode) -> Peer {
        let envelope = Envelope { cluster: node.cluster, from: self.id, to: target };
        Peer {
            envelope,
            links: self.links.clone(),
            server: node.to_server(true),
            transport: self.transport.clone(),
            snapshots: self.snapshots.clone(),
        }
    }
}

/// Raft's client for another server.
pub struct Peer {
    envelope: Envelope,
    links: Arc<Links>,
    server: Server,
    snapshots: SnapshotStore,
    transport: Arc<dyn Transport>,
}

impl Peer {
    async fn call<A: DeserializeOwned>(&self, rpc: Rpc, message: &impl Serialize) -> Result<A, TransportError> {
        send_rpc(&*self.transport, &self.server, rpc, wire::encode_with_envelope(self.envelope, message)).await
    }

    fn reject_if_muted(&self) -> Result<(), TransportError> {
        match self.links.is_muted.load(Ordering::Relaxed) {
            true => Err(TransportError::Unreachable("the leader cannot commit".to_owned())),
            false => Ok(()),
        }
    }

    async fn append(&self, request: AppendRequest) -> AppendOutcome {
        self.reject_if_muted()?;
        let body = wire::encode_with_envelope(Envelope { from: ASKS_FOR_LEASE, ..self.envelope }, &request);
        let to = (request.vote.leader_id.term, self.envelope.to);
        let sent = Instant::now();
        let response = if request.entries.is_empty() {
            self.send_heartbeat(body).await?
        } else {
            let bytes = body.len() as u64;
            let transfer = send_rpc(&*self.transport, &self.server, Rpc::Append, body);
            self.links.track_transfer(to, bytes, transfer, |_| true).await?
        };
        if let AppendResponse::SuccessWithLease(ms) = response {
            self.links.record_lease(to, sent + lease::usable_part(Duration::from_millis(ms.into())));
        }
        let invalid = || TransportError::Broken("the follower reported a conflict before the first entry".to_owned());
        response.into_result(&request).ok_or_else(|| invalid().into())
    }

    /// Sends a heartbeat. It has a time limit, because the next one waits for it.
    async fn send_heartbeat(&self, body: Vec<u8>) -> Result<AppendResponse, TransportError> {
        let sent = Instant::now();
        let heartbeat = send_rpc(&*self.transport, &self.server, Rpc::Heartbeat, body);
        let response = timeout(self.links.contact_timeout_of(self.envelope.to), heartbeat).await;
        let response = response.map_err(|_| TransportError::Broken("timed out".to_owned()))??;
        self.links.record_round_trip(self.envelope.to, sent.elapsed());
        Ok(response)
    }

    /// Sends a snapshot in chunks, starting at the offset that the receiver requests.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, TransportError> {
        let Snapshot { meta, snapshot } = snapshot;
        let mut chunk = Chunk { vote, meta, size_bytes: snapshot.size_bytes(), offset: 0, bytes: Vec::new() };
        let to = (vote.leader_id.term, self.envelope.to);
        let bytes = chunk.size_bytes;
        loop {
            self.reject_if_muted()?;
            let transfer = self.send_chunk(&snapshot, &mut chunk);
            if let Some(response) = self.links.track_transfer(to, bytes, transfer, Option::is_some).await? {
                return Ok(response);
            }
        }
    }

    /// Sends the chunk at `chunk.offset`, and advances that offset. Returns the response to the last chunk.
    async fn send_chunk(
        &self,
        snapshot: &SnapshotData,
        chunk: &mut Chunk,
    ) -> Result<Option<SnapshotResponse<TypeConfig>>, TransportError> {
        chunk.bytes = read_chunk(snapshot, chunk.offset).await.map_err(|error| {
            self.snapshots.report_unreadable(&error);
            TransportError::Broken(format!("could not read the snapshot: {error}"))
        })?;
        match self.call(Rpc::Snapshot, &*chunk).await? {
            ChunkResponse::Whole(response) => Ok(Some(response)),
            ChunkResponse::From(offset) if offset != chunk.offset && offset < chunk.size_bytes => {
                chunk.offset = offset;
                Ok(None)
            }
            ChunkResponse::From(offset) => Err(TransportError::Broken(format!(
                "could not send the snapshot: the follower requested invalid offset {offset} (size: {} bytes)",
                chunk.size_bytes
            ))),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(&mut self, request: AppendRequest, _: RPCOption) -> AppendOutcome {
        self.append(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendOutcome>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        let peer = &*self;
        let responses: BoxStream<'s, _> =
            Box::pin(send_requests(requests, &peer.links.awaited_commit, move |request| peer.append(request)));
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call(Rpc::Vote, &VoteMessage::from(rpc)).await?)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call(Rpc::PreVote, &VoteMessage::from(rpc)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let transfer = self.send_snapshot(vote, snapshot);
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            answer = transfer => answer.map_err(|error| RPCError::<TypeConfig>::from(error).into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.call(Rpc::TransferLeader, &request).await?)
    }
}
