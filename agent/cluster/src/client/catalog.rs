//! Catalog reads and writes for a client agent's local services, sent to any available server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use agent_core::forwarding::timeouts::BACKGROUND_RESPONSE_SILENCE;
use agent_core::forwarding::{Attempt, Policy};
use agent_core::state::tables::Index;
use agent_core::state::{Command, Refusal, Reply};
use agent_node_rules::local::SyncResult;
use agent_node_rules::local::anti_entropy::CatalogNodeRecords;
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{AttemptError, ForwardError, ImportGate, Servers};
use crate::acl::{PERMISSION_DENIED_MESSAGE, TokenPurpose, UnknownToken};
use crate::catalog::{Catalog, WriteReply, decode_with_index, encode_with_index, to_sync_result};
use crate::rpc::{CatalogRequestHead, Pool, RequestHead, TrafficLane};

/// How often a write is sent while other writers keep changing its records.
const WRITE_ATTEMPTS_MAX: usize = 5;

/// The catalog as a client agent accesses it, through the servers.
pub struct ClientAgentCatalog {
    servers: Arc<Servers>,
    /// The index in the latest reply to a write. See [`encode_with_index`].
    seen_index: AtomicU64,
}

impl ClientAgentCatalog {
    /// Creates a catalog that uses any of `servers`.
    pub fn new(servers: Arc<Servers>) -> Self {
        ClientAgentCatalog { servers, seen_index: AtomicU64::new(0) }
    }

    async fn send_catalog_request(
        &self,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
    ) -> Result<Bytes, ForwardError> {
        let servers = &self.servers;
        let is_write = matches!(head, CatalogRequestHead::Write);
        // Retries are safe, because registrations are idempotent: they describe a state, not a change.
        let policy = Policy { needs_leader: is_write, hold: servers.hold_time, ..Policy::ONE_ROUND };
        let send = |Attempt { to, .. }| {
            let head = build_request_head(token, head.clone());
            let payload = payload.clone();
            async move {
                let reply = servers.pool.call_unary(to, TrafficLane::Requests, &head, payload).await?;
                match reports_no_leader(&reply, is_write) {
                    true => Err(AttemptError::NoLeader(ReadError::NoLeader.to_string())),
                    false => Ok(reply),
                }
            }
        };
        servers.check_rpc_rate_limit()?;
        servers.forward(policy.with_silence_timeout(BACKGROUND_RESPONSE_SILENCE), ImportGate::Wait, send).await
    }
}

fn reports_no_leader(reply: &[u8], is_write: bool) -> bool {
    // The unit type skips the data of a successful reply.
    match is_write {
        true => matches!(postcard::from_bytes(reply), Ok(Err::<(), _>(WriteError::NoLeader))),
        false => matches!(postcard::from_bytes(reply), Ok(Err::<(), _>(ReadError::NoLeader))),
    }
}

fn build_request_head(token: &str, head: CatalogRequestHead) -> RequestHead<'_> {
    if token.is_empty() { RequestHead::Catalog(head) } else { RequestHead::CatalogAs(token, head) }
}

impl ClientAgentCatalog {
    /// Sends a blocking query to one server, and waits for as long as that server is alive.
    async fn send_blocking_query<T: DeserializeOwned>(&self, token: &str, head: CatalogRequestHead) -> Option<T> {
        let servers = &self.servers;
        let address = servers.server_list().addresses_by_preference().next()?;
        let head = build_request_head(token, head);
        let call = servers.pool.call_unary(address, TrafficLane::Requests, &head, Bytes::new());
        let answer = servers.call_server(address, None, call).await.ok()?;
        postcard::from_bytes(&answer).ok()
    }
}

impl Catalog for ClientAgentCatalog {
    fn write<'a>(&'a self, command: Command, token: &'a str) -> BoxFuture<'a, SyncResult> {
        let send = move |payload| async move {
            self.send_catalog_request(token, CatalogRequestHead::Write, payload).await.map_err(|error| match error {
                ForwardError::Unknown(_) => WriteError::Unknown,
                _ => WriteError::NoLeader,
            })
        };
        Box::pin(async move { write_with_index(&command, &self.seen_index, send).await })
    }

    fn tokens(&self, command: &Command, given: &str) -> Vec<String> {
        self.servers.access.candidate_tokens_for_command(command, given)
    }

    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>> {
        Box::pin(async move {
            let token = self.servers.access.token(TokenPurpose::Agent);
            let head = |past| CatalogRequestHead::Read { node: name.to_owned(), past };
            if past > 0
                && let Some(Ok(answer)) = self.send_blocking_query::<Result<_, ReadError>>(&token, head(past)).await
            {
                return Ok(answer);
            }
            // `past` is zero, or the blocking query has failed. Read without an index, so that the server responds at
            // once. `past` may no longer be valid: the servers could have been replaced by a new cluster, whose indexes
            // restart from zero.
            decode_records(self.send_catalog_request(&token, head(0), Bytes::new()).await.ok())
        })
    }

    fn members(&self) -> usize {
        self.servers.members.load(Ordering::Relaxed)
    }

    fn introduce(&self) {
        self.servers.happened.forgotten.increment();
    }

    fn wait_for_new_server<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()> {
        Box::pin(async move { *seen = self.servers.happened.appeared.wait_for_change(*seen).await })
    }
}

/// Access to the catalog through a remote server. A server uses this when its own copy of the catalog is unusable.
pub struct RemoteCatalog<'a> {
    /// The connections to other servers.
    pub pool: &'a Pool,
    /// The server's RPC address.
    pub address: SocketAddr,
}

impl RemoteCatalog<'_> {
    async fn send_catalog_request(&self, token: &str, head: CatalogRequestHead, payload: Bytes) -> Option<Bytes> {
        self.pool.call_unary(self.address, TrafficLane::Requests, &build_request_head(token, head), payload).await.ok()
    }

    /// Writes `command` through the remote server. See [`Catalog::write`].
    pub async fn write(&self, command: &Command, token: &str) -> SyncResult {
        let send = |payload| async move {
            let reply = self.send_catalog_request(token, CatalogRequestHead::Write, payload);
            agent_runtime::silence::timeout(BACKGROUND_RESPONSE_SILENCE, reply)
                .await
                .ok()
                .flatten()
                .ok_or(WriteError::Unknown)
        };
        write_with_index(command, &AtomicU64::new(0), send).await
    }

    /// Reads the records of `node` from the remote server. See [`Catalog::read`].
    ///
    /// # Errors
    /// The server did not respond, or has no leader.
    pub async fn read(&self, node: &str, past: Index, token: &str) -> Result<(Index, CatalogNodeRecords), ReadError> {
        let head = CatalogRequestHead::Read { node: node.to_owned(), past };
        decode_records(self.send_catalog_request(token, head, Bytes::new()).await)
    }
}

fn decode_records(reply: Option<Bytes>) -> Result<(Index, CatalogNodeRecords), ReadError> {
    reply.and_then(|reply| postcard::from_bytes(&reply).ok()).unwrap_or(Err(ReadError::NoLeader))
}

/// Sends a write as [`encode_with_index`] describes.
async fn write_with_index<F: Future<Output = Result<Bytes, WriteError>>>(
    command: &Command,
    seen_index: &AtomicU64,
    send: impl Fn(Bytes) -> F,
) -> SyncResult {
    let (mut reply, mut index): (WriteReply, _) = (Err(WriteError::Unknown), seen_index.load(Ordering::Relaxed));
    for _ in 0..WRITE_ATTEMPTS_MAX {
        let response = send(encode_with_index(command, index).into()).await;
        (reply, index) = match response.and_then(|bytes| decode_with_index(&bytes).map_err(|_| WriteError::Unknown)) {
            Ok(indexed) => indexed,
            Err(error) => (Err(error), index),
        };
        // The index decreases if the servers were replaced by a new cluster.
        seen_index.store(index, Ordering::Relaxed);
        if reply != Ok(Reply::Bool(false)) {
            break;
        }
    }
    sync_result_from_reply(reply)
}

/// Converts a server's reply to a sync result. An ACL denial is recognized by its message. The wire format has no
/// variant for a denial.
fn sync_result_from_reply(reply: Result<Reply, WriteError>) -> SyncResult {
    match reply {
        Ok(Reply::Refused(Refusal::Other(message)))
            if message.starts_with(PERMISSION_DENIED_MESSAGE) || message == UnknownToken.to_string() =>
        {
            SyncResult::Blocked(message)
        }
        other => to_sync_result(other),
    }
}
