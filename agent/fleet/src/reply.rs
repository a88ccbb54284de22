//! The responses on a site connection. A response is untrusted input: it reaches the hub's clients and their browsers.

use std::io;
use std::time::Duration;

use agent_cluster::load_shedding::ResponseBudget;
use agent_cluster::rpc::forward::header_map;
use agent_cluster::wan::exchange::{read_exactly, split_message, write_message, write_stream_head};
use agent_cluster::wan::site_connections::{copy_to_body, read_body, until_closed};
use agent_fleet_records::wire::{Operation, RemoteCall};
use agent_http::Chunks;
use agent_http::message::Response;
use agent_http::message::response::{Content, names};
use agent_runtime::env::Stream;
use agent_runtime::task::spawn;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::outbound::is_read;
use crate::quota::with_transfer_timeout;

/// The status for a request whose destination datacenter does not exist, or is hidden from the calling site.
pub(super) const UNKNOWN_DATACENTER_STATUS: StatusCode = StatusCode::MISDIRECTED_REQUEST;

/// The maximum size of a response body, in bytes.
pub(super) const BODY_BYTES_MAX: usize = 16 << 20;

/// The maximum size of a site's response, in bytes. It is lower than `BODY_BYTES_MAX`, because the hub may have to
/// parse the response or forward it to another site.
///
/// There is one exception: if a client of the hub itself sends a `/v1/kv/` request to a site, the response may be as
/// large as `BODY_BYTES_MAX`.
const SITE_RESPONSE_BYTES_MAX: usize = 2 << 20;

/// The maximum size of a streamed site log, in bytes. Size and duration are limited because a client that is left
/// running would use up a metered uplink.
const LOG_STREAM_BYTES_MAX: u64 = 16 << 20;
const LOG_STREAM_DURATION_MAX: Duration = Duration::from_secs(3600);

/// The maximum size of an encoded [`ReplyHeader`], in bytes.
pub(super) const REPLY_HEADER_BYTES_MAX: usize = 4 << 10;

/// The content types that a browser does not execute.
const SAFE_CONTENT_TYPES: [&str; 6] = [
    "application/json",
    "text/plain; charset=utf-8",
    "text/plain",
    "application/octet-stream",
    "application/x-gzip",
    "application/pem-certificate-chain",
];

/// The result of a call.
pub(super) enum Reply {
    /// An HTTP response. A tunnel request that fails also gets one, which gives the reason.
    Http(Response),
    /// An open tunnel.
    Tunnel(Box<dyn Stream>),
}

/// The header of a reply, which is its first message. New variants must be appended at the end.
#[derive(Serialize, Deserialize)]
pub(super) enum ReplyHeader<'a> {
    /// An HTTP response, whose body follows. `length` is `None` only for a streamed log or a snapshot. A snapshot needs
    /// no length to detect truncation, because it has its own checksum.
    Http {
        status: u16,
        #[serde(borrow)]
        headers: Vec<(&'a str, &'a [u8])>,
        length: Option<usize>,
    },
    /// The tunnel is open, and the rest of the stream carries its data. This message ends with a
    /// [`crate::tunnel::flow_control_trailer`].
    Tunnel,
}

/// Sends an HTTP response.
pub(super) async fn write_response(stream: &mut Box<dyn Stream>, response: Response) -> io::Result<()> {
    let Response { status, headers, body } = response;
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let head = |length| ReplyHeader::Http { status: status.as_u16(), headers, length };
    match body {
        Content::Whole(bytes) => {
            with_transfer_timeout(bytes.len(), write_stream_head(stream, &head(Some(bytes.len())), &bytes)).await?
        }
        Content::Stream(mut chunks) => {
            with_transfer_timeout(0, write_message(stream, &head(None), &[])).await?;
            while let Some(chunk) = tokio::select! {
                biased;
                () = until_closed(stream) => None,
                chunk = chunks.recv() => chunk.map_err(io::Error::other)?,
            } {
                with_transfer_timeout(chunk.len(), stream.write_all(&chunk)).await?;
            }
        }
    }
    stream.shutdown().await
}

impl Reply {
    /// Reads the HTTP response to `call`. `message` is the start of the response, and the rest is read from `stream`.
    pub(super) async fn read(
        message: &Bytes,
        mut stream: Box<dyn Stream>,
        call: &RemoteCall,
        is_from_site: bool,
        budget: &ResponseBudget,
    ) -> io::Result<Reply> {
        let uri = if let Operation::Http { uri, .. } = &call.operation { Some(uri) } else { None };
        let (status, headers, length) = match split_message(message).map_err(io::Error::other)?.0 {
            ReplyHeader::Http { status: status @ 200..600, headers, length } => (status, headers, length),
            _ => return Err(io::Error::other("the remote datacenter's response is malformed")),
        };
        let is_forwarded = call.caller.site.is_some();
        let is_own_kv = !is_forwarded && uri.is_some_and(|uri| uri.starts_with("/v1/kv/"));
        let bytes_max = if is_from_site && !is_own_kv { SITE_RESPONSE_BYTES_MAX } else { BODY_BYTES_MAX };
        let body = match length {
            Some(length) if length <= bytes_max => {
                let _charge = match budget.reserve_for_incoming(Some(length)).await {
                    Err(shortage) if is_read(call) => return Ok(Reply::Http(shortage.response())),
                    charge => charge,
                };
                Content::Whole(with_transfer_timeout(length, read_exactly(&mut stream, length)).await?)
            }
            None if !is_forwarded && uri.is_some_and(|uri| uri.starts_with("/v1/snapshot?")) => {
                read_body(stream, None).await?
            }
            None if !is_forwarded && uri.is_some_and(|uri| uri.starts_with("/v1/agent/monitor?")) => {
                forward_log_stream(stream)
            }
            _ => return Err(io::Error::other(format!("the response exceeds {} MiB", bytes_max >> 20))),
        };
        let status = StatusCode::from_u16(status).map_err(io::Error::other)?;
        Ok(Reply::Http(Response { status, headers: sanitize_response_headers(&header_map(&headers, message)), body }))
    }
}

/// Forwards a log stream as it arrives, until the client disconnects or a limit is reached.
fn forward_log_stream(stream: Box<dyn Stream>) -> Content {
    let (sender, body) = Chunks::channel(1);
    spawn(async move {
        let copied = timeout(LOG_STREAM_DURATION_MAX, copy_to_body(stream.take(LOG_STREAM_BYTES_MAX), &sender)).await;
        sender.finish(copied.map_or(Ok(()), |result| result.map(drop)));
    });
    Content::Stream(body)
}

/// Drops any headers that a site could use to set cookies, redirect clients or run scripts in the hub's origin.
fn sanitize_response_headers(received: &HeaderMap) -> HeaderMap {
    let is_api_header = |name: &str| {
        name.starts_with("x-consul-") || name.starts_with("x-lictor-") || ["x-cache", "retry-after"].contains(&name)
    };
    let kept = received.iter().filter(|(name, _)| is_api_header(name.as_str()) && **name != names::TOKEN_EXPIRES);
    let mut headers: HeaderMap = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    let content_type =
        SAFE_CONTENT_TYPES.into_iter().find(|known| received.get(CONTENT_TYPE).is_some_and(|sent| sent == known));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type.unwrap_or("text/plain")));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers
}
