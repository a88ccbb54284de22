//! Raft's transport over the RPC connection pool.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_raft::{ResponseFuture, Rpc, Server, Transport, TransportError};

use super::address_book::AddressBook;
use super::frame::RequestHead;
use super::pool::{CallError, Pool, TrafficLane};

/// Sends Raft messages to other servers.
pub struct RpcTransport {
    pool: Pool,
    book: Arc<AddressBook>,
}

impl RpcTransport {
    /// Creates a transport over `pool`. The transport looks up server addresses in `book`, and falls back to the
    /// addresses in the Raft membership.
    pub fn new(pool: Pool, book: Arc<AddressBook>) -> Self {
        RpcTransport { pool, book }
    }
}

impl Transport for RpcTransport {
    fn call<'a>(&'a self, target: &'a Server, rpc: Rpc, body: Vec<u8>) -> ResponseFuture<'a> {
        Box::pin(async move {
            match self
                .pool
                .call_unary(target.address, TrafficLane::for_raft_rpc(rpc), &RequestHead::Raft(rpc), body.into())
                .await
            {
                Ok(answer) => Ok(answer.into()),
                Err(CallError::NotSent(why)) => Err(TransportError::Unreachable(why)),
                Err(CallError::Refused(why)) => Err(TransportError::Refused(why)),
                Err(CallError::Lost(why)) => Err(TransportError::Broken(why)),
            }
        })
    }

    fn address_of(&self, node_id: &str) -> Option<SocketAddr> {
        self.book.address_of(node_id)
    }

    fn transfer_silence(&self, target: &Server) -> Duration {
        self.pool.bulk_silence(target.address)
    }
}
