//! openraft's network over a byte [`Transport`].
//!
//! This module maps timeouts to Raft errors, locates servers whose address changed, and splits snapshots into chunks.
//! The caller supplies the transport; a standalone server uses [`NoPeersTransport`].

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::{RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Server;
use crate::disk::{BoxFuture, SnapshotData};
use crate::snapshot::{SnapshotStore, read_chunk};
use crate::types::{ServerNode, Snapshot, TypeConfig, Vote};
use crate::wire::{self, AppendResponse, Chunk, ChunkResponse, Envelope, Rpc, RpcRejection, VoteMessage};

/// The timeout for one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for the last chunk of a snapshot. It is longer than `CHUNK_TIMEOUT`, because the receiver installs the
/// snapshot before it responds.
const SNAPSHOT_INSTALL_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Raft applies its own timeout, and drops the future when that timeout expires. Bodies have at most
    /// [`crate::wire::MESSAGE_BYTES_MAX`] bytes.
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

/// The reason that an RPC failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallError {
    /// The server did not receive the message.
    NotSent(TransportError),
    /// The server did not act on the message.
    Refused(TransportError),
    /// The server may have acted on the message.
    Lost(TransportError),
    /// The call timed out. As with `Lost`, the server may have acted on the message.
    Timeout,
}

/// Sends a message and decodes the response.
pub(crate) async fn send_rpc<A: DeserializeOwned>(
    transport: &dyn Transport,
    envelope: Envelope,
    target: &Server,
    rpc: Rpc,
    message: &impl Serialize,
) -> Result<A, CallError> {
    let body = wire::encode_with_envelope(envelope, message);
    // Look up the address for every message, because Raft reuses a member's client even after the server moves.
    let address = transport.address_of(&target.id).filter(|address| *address != target.address);
    let moved = address.map(|address| Server { address, ..target.clone() });
    match transport.call(moved.as_ref().unwrap_or(target), rpc, body).await {
        Ok(answer) => {
            wire::decode_message(&answer).map_err(|why| CallError::Lost(TransportError::Broken(why.to_string())))
        }
        Err(error @ TransportError::Unreachable(_)) => Err(CallError::NotSent(error)),
        Err(error @ TransportError::Refused(_)) => Err(CallError::Refused(error)),
        Err(error @ TransportError::Broken(_)) => Err(CallError::Lost(error)),
    }
}

/// Creates a [`Peer`] for every other server.
pub struct Network {
    pub(crate) id: u64,
    pub(crate) snapshots: SnapshotStore,
    pub(crate) transport: Arc<dyn Transport>,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &ServerNode) -> Peer {
        let envelope = Envelope { cluster: node.cluster, from: self.id, to: target };
        Peer {
            envelope,
            server: node.to_server(true),
            transport: self.transport.clone(),
            snapshots: self.snapshots.clone(),
        }
    }
}

/// Raft's client for another server.
pub struct Peer {
    envelope: Envelope,
    server: Server,
    snapshots: SnapshotStore,
    transport: Arc<dyn Transport>,
}

impl Peer {
    async fn call<A: DeserializeOwned>(
        &self,
        rpc: Rpc,
        action: RPCTypes,
        limit: Duration,
        message: &impl Serialize,
    ) -> Result<A, RPCError<TypeConfig>> {
        let answer = send_rpc(&*self.transport, self.envelope, &self.server, rpc, message);
        match tokio::time::timeout(limit, answer).await.unwrap_or(Err(CallError::Timeout)) {
            Ok(answer) => Ok(answer),
            // A server that rejects one message tends to keep rejecting for a while, so report the server as
            // unreachable to make Raft back off.
            Err(CallError::NotSent(error) | CallError::Refused(error)) => Err(Unreachable::new(&error).into()),
            Err(CallError::Lost(error)) => Err(NetworkError::new(&error).into()),
            Err(CallError::Timeout) => {
                let Envelope { from: id, to: target, .. } = self.envelope;
                Err(Timeout { action, id, target, timeout: limit }.into())
            }
        }
    }

    /// Sends a snapshot in chunks, starting at the offset that the receiver requests.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, RPCError<TypeConfig>> {
        let Snapshot { meta, snapshot } = snapshot;
        let mut chunk = Chunk { vote, meta, size_bytes: snapshot.size_bytes(), offset: 0, bytes: Vec::new() };
        loop {
            chunk.bytes = read_chunk(&snapshot, chunk.offset).await.map_err(|error| {
                self.snapshots.report_unreadable(&error);
                NetworkError::new(&error)
            })?;
            let is_last = chunk.offset + chunk.bytes.len() as u64 == chunk.size_bytes;
            let limit = if is_last { SNAPSHOT_INSTALL_TIMEOUT } else { CHUNK_TIMEOUT };
            match self.call(Rpc::Snapshot, RPCTypes::InstallSnapshot, limit, &chunk).await? {
                ChunkResponse::Whole(response) => return Ok(response),
                ChunkResponse::From(offset) if offset != chunk.offset && offset < chunk.size_bytes => {
                    chunk.offset = offset
                }
                ChunkResponse::From(offset) => {
                    let why = format!(
                        "could not send the snapshot: the follower requested invalid offset {offset} (size: {} bytes)",
                        chunk.size_bytes
                    );
                    return Err(NetworkError::new(&TransportError::Broken(why)).into());
                }
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let kind = if rpc.entries.is_empty() { Rpc::Heartbeat } else { Rpc::Append };
        let response: AppendResponse = self.call(kind, RPCTypes::AppendEntries, option.soft_ttl(), &rpc).await?;
        let invalid = || TransportError::Broken("the follower reported a conflict before the first entry".to_owned());
        response.into_result(&rpc).ok_or_else(|| NetworkError::new(&invalid()).into())
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Rpc::Vote, RPCTypes::Vote, option.soft_ttl(), &VoteMessage::from(rpc)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Rpc::PreVote, RPCTypes::Vote, option.soft_ttl(), &VoteMessage::from(rpc)).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            answer = self.send_snapshot(vote, snapshot) => answer.map_err(Into::into),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(Rpc::TransferLeader, RPCTypes::TransferLeader, option.soft_ttl(), &request).await
    }
}
