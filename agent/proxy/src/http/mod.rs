//! HTTP/1.1 and HTTP/2 for proxies and gateways: a server for any stream, a connection pool, and streaming bodies.
//!
//! Between the server and the pool, a request has the same form in both HTTP versions: a path without a host, one
//! `Host` header, and no hop-by-hop headers except those of an upgrade.

mod backpressure;
mod body;
mod client_stream;
mod connection_limit;
mod deadline;
mod http1_client;
mod http2_exchange;
mod message;
mod multiplexed;
mod path_rewrite;
mod per_client_pools;
mod pool;
#[cfg(test)]
mod pool_tests;
mod read_turns;
mod replay;
mod server;
mod upload;

pub(crate) use body::Body;
pub(crate) use deadline::{Deadline, run_until_deadline};
pub(crate) use message::{
    FORWARDING_HEADERS, Head, PREFIX_HEADER, apply_header_changes, apply_request_header_changes, host, is_upgrade,
    normalize_or_reject, remove_header, remove_identity_headers, text_response, with_connection_close,
};
pub(crate) use path_rewrite::apply_rewrite;
pub(crate) use per_client_pools::PerClientPools;
pub(crate) use pool::{
    AttemptFailure, Connect, OutgoingRequest, Pool, PoolLimits, STREAMS_PER_CONNECTION, WarningRateLimiter,
};
pub(crate) use server::{Handler, serve};

/// The size limit of a request or response head, in bytes.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The maximum number of bytes that one HTTP/2 stream buffers in each direction.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// The flow control window of an HTTP/2 connection. It is larger than the combined windows of all streams on a pooled
/// connection, so that streams with slow readers cannot stall the other streams.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * (STREAMS_PER_CONNECTION as u32 + 28);

type BoxError = Box<dyn std::error::Error + Send + Sync>;
