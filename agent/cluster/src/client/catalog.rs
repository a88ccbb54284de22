//! Catalog reads and writes for a client agent's local services, sent to any available server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_core::local::SyncResult;
use agent_core::local::anti_entropy::CatalogNodeRecords;
use agent_core::state::tables::Index;
use agent_core::state::{Command, Refusal, Reply};
use agent_raft::consensus::{ReadError, WriteError};
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{ForwardError, RetryPolicy, Servers};
use crate::acl::{PERMISSION_DENIED_MESSAGE, TokenPurpose, UnknownToken};
use crate::catalog::{Catalog, to_sync_result};
use crate::rpc::{CatalogRequestHead, Pool, RequestHead, TrafficLane};

/// The per-server timeout for a write or a non-blocking read. Both can take a long time, because a server holds
/// requests while there is no leader.
const CATALOG_CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The catalog as a client agent accesses it, through the servers.
pub struct ClientAgentCatalog(pub Arc<Servers>);

impl ClientAgentCatalog {
    async fn send_catalog_request<T: DeserializeOwned>(
        &self,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
        limit: Option<Duration>,
    ) -> Result<T, ForwardError> {
        let servers = &self.0;
        // Retries are safe, because registrations are idempotent: they describe a state, not a change.
        let patience =
            RetryPolicy { until: Instant::now() + servers.hold_time, repeatable: true, per_server_timeout: limit };
        let send = |to| {
            let (head, payload) =
                (build_request_head(servers.token_for_server(to, token), head.clone()), payload.clone());
            async move { servers.pool.call_unary(to, TrafficLane::Requests, &head, payload).await }
        };
        let answer = servers.call_with_rate_limit(patience, send).await?;
        postcard::from_bytes(&answer).map_err(|error| ForwardError::Unknown(error.to_string()))
    }
}

fn build_request_head(token: &str, head: CatalogRequestHead) -> RequestHead<'_> {
    if token.is_empty() { RequestHead::Catalog(head) } else { RequestHead::CatalogAs(token, head) }
}

impl ClientAgentCatalog {
    /// Sends a blocking query to one server, and waits for as long as that server is alive.
    async fn send_blocking_query<T: DeserializeOwned>(&self, token: &str, head: CatalogRequestHead) -> Option<T> {
        let servers = &self.0;
        let address = servers.server_list().addresses_by_preference().next()?;
        let head = build_request_head(servers.token_for_server(address, token), head);
        let call = servers.pool.call_unary(address, TrafficLane::Requests, &head, Bytes::new());
        let answer = servers.call_server(address, None, call).await.ok()?;
        postcard::from_bytes(&answer).ok()
    }
}

impl Catalog for ClientAgentCatalog {
    fn write<'a>(&'a self, command: Command, token: &'a str) -> BoxFuture<'a, SyncResult> {
        Box::pin(async move {
            let payload = postcard::to_allocvec(&command).expect("commands are serializable");
            sync_result_from_reply(
                match self
                    .send_catalog_request(token, CatalogRequestHead::Write, payload.into(), Some(CATALOG_CALL_TIMEOUT))
                    .await
                {
                    Ok(answer) => answer,
                    Err(ForwardError::NoServers | ForwardError::Unreachable(_)) => Err(WriteError::NoLeader),
                    Err(ForwardError::Unknown(_)) => Err(WriteError::Unknown),
                },
            )
        })
    }

    fn tokens(&self, command: &Command, given: &str) -> Vec<String> {
        self.0.access.candidate_tokens_for_command(command, given)
    }

    fn read<'a>(&'a self, name: &'a str, past: Index) -> BoxFuture<'a, Result<(Index, CatalogNodeRecords), ReadError>> {
        Box::pin(async move {
            let token = self.0.access.token(TokenPurpose::Agent);
            let head = |past| CatalogRequestHead::Read { node: name.to_owned(), past };
            if past > 0
                && let Some(Ok(answer)) = self.send_blocking_query::<Result<_, ReadError>>(&token, head(past)).await
            {
                return Ok(answer);
            }
            // `past` is zero, or the blocking query has failed. Read without an index, so that the server responds at
            // once. `past` may no longer be valid: the servers could have been replaced by a new cluster, whose indexes
            // restart from zero.
            self.send_catalog_request(&token, head(0), Bytes::new(), Some(CATALOG_CALL_TIMEOUT))
                .await
                .unwrap_or(Err(ReadError::NoLeader))
        })
    }

    fn members(&self) -> usize {
        self.0.members.load(Ordering::Relaxed)
    }

    fn introduce(&self) {
        self.0.happened.forgotten.increment();
    }

    fn wait_for_new_server<'a>(&'a self, seen: &'a mut u64) -> BoxFuture<'a, ()> {
        Box::pin(async move { *seen = self.0.happened.appeared.wait_for_change(*seen).await })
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
    async fn send_catalog_request<T: DeserializeOwned>(
        &self,
        token: &str,
        head: CatalogRequestHead,
        payload: Bytes,
    ) -> Option<T> {
        let response =
            self.pool.call_unary(self.address, TrafficLane::Requests, &build_request_head(token, head), payload).await;
        postcard::from_bytes(&response.ok()?).ok()
    }

    /// Writes `command` through the remote server. See [`Catalog::write`].
    pub async fn write(&self, command: &Command, token: &str) -> SyncResult {
        let payload = postcard::to_allocvec(command).expect("commands are serializable");
        let reply = tokio::time::timeout(
            CATALOG_CALL_TIMEOUT,
            self.send_catalog_request(token, CatalogRequestHead::Write, payload.into()),
        )
        .await;
        sync_result_from_reply(reply.ok().flatten().unwrap_or(Err(WriteError::Unknown)))
    }

    /// Reads the records of `node` from the remote server. See [`Catalog::read`].
    ///
    /// # Errors
    /// The server did not respond, or has no leader.
    pub async fn read(&self, node: &str, past: Index, token: &str) -> Result<(Index, CatalogNodeRecords), ReadError> {
        let head = CatalogRequestHead::Read { node: node.to_owned(), past };
        self.send_catalog_request(token, head, Bytes::new()).await.unwrap_or(Err(ReadError::NoLeader))
    }
}

/// Converts a server's reply to a sync result. An ACL denial is recognized by its message. The wire format has no
/// variant for a denial, because older agents could not decode a new variant.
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
