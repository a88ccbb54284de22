//! HTTP response bodies on WAN streams. A body ends with its stream, and an incomplete body resets the stream.

use std::io;
use std::time::Duration;

use agent_http::message::Response;
use agent_http::{ChunkSender, Chunks, Content};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_runtime::task::spawn;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::exchange::{write_message, write_stream_head};
use crate::load_shedding::STREAM_WINDOW_BYTES;
use crate::rpc::forward::LENGTH_HEADER;
use crate::rpc::frame::ReplyHead;

/// The size threshold for streaming a response body, in bytes. Smaller bodies are read whole.
pub const UNSTREAMED_BODY_BYTES_MAX: usize = 256 << 10;

/// The longest pause in a body that is read whole. The total time has no limit, because it depends on the link.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const CHUNK_BYTES: usize = 16 << 10;
const BUFFERED_CHUNKS_MAX: usize = 4;

/// The memory of a streamed body whose reader stalls, in bytes.
pub(super) const STREAMED_BODY_BYTES: usize = STREAM_WINDOW_BYTES + (BUFFERED_CHUNKS_MAX + 2) * CHUNK_BYTES;

/// Sends a response, and ends the stream unless the body is incomplete.
pub(super) async fn write_response(to: &mut (impl AsyncWrite + Unpin), response: Box<Response>) -> io::Result<()> {
    let Response { status, mut headers, body } = *response;
    // The receiver checks the length, and learns from it whether to stream the body.
    if let Some(length) = body.length() {
        headers.insert(LENGTH_HEADER, length.into());
    }
    let headers = headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    let head = ReplyHead::Http { status: status.as_u16(), headers };
    match body {
        Content::Whole(bytes) => write_stream_head(to, &head, &bytes).await?,
        Content::Stream(mut pieces) => {
            write_message(to, &head, &[]).await?;
            while let Some(piece) = pieces.recv().await.map_err(io::Error::other)? {
                to.write_all(&piece).await?;
            }
        }
    }
    to.shutdown().await
}

/// Reads the rest of `stream` as a response body. A short body is returned whole, and a long body in chunks as it
/// arrives.
pub async fn read_body(mut stream: Box<dyn Stream>, length: Option<usize>) -> io::Result<Content> {
    let check_length = move |read: usize| match length {
        Some(length) if length != read => Err(io::Error::other(format!("received {read} of {length} bytes"))),
        _ => Ok(()),
    };
    let is_long = length.is_some_and(|length| length >= UNSTREAMED_BODY_BYTES_MAX);
    let start_bytes = if is_long { CHUNK_BYTES } else { UNSTREAMED_BODY_BYTES_MAX };
    let mut start = Vec::new();
    let mut limited = (&mut stream).take(start_bytes as u64);
    while silence::timeout(STALL_TIMEOUT, limited.read_buf(&mut start)).await?? > 0 {}
    if start.len() < start_bytes {
        return check_length(start.len()).map(|()| Content::Whole(start.into()));
    }
    let (sender, body) = Chunks::channel(BUFFERED_CHUNKS_MAX);
    spawn(async move {
        let copied = copy_to_body(io::Cursor::new(start).chain(stream), &sender).await;
        sender.finish(copied.and_then(check_length));
    });
    Ok(Content::Stream(body.with_sizes(length.filter(|_| is_long), start_bytes + STREAMED_BODY_BYTES)))
}

/// Copies a stream until it ends or the body is dropped. Returns the number of bytes.
pub async fn copy_to_body(mut from: impl AsyncRead + Unpin, to: &ChunkSender) -> io::Result<usize> {
    let mut total = 0;
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        total += tokio::select! {
            biased;
            () = to.chunks.closed() => 0,
            read = from.read_buf(&mut chunk) => read?,
        };
        if chunk.is_empty() || to.chunks.send(chunk.into()).await.is_err() {
            return Ok(total);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_body_that_ends_before_its_announced_length_is_an_error() {
        for (sent, announced) in [(9, 9), (9, 10), (400_000, 400_000), (400_000, 500_000)] {
            let (here, mut there) = tokio::io::duplex(sent);
            there.write_all(&vec![7; sent]).await.unwrap();
            drop(there);
            let read =
                async { read_body(Box::new(here), Some(announced)).await.ok()?.collect_limited(sent).await.ok() };
            assert_eq!(read.await.map(|body| body.len()), (sent == announced).then_some(sent));
        }
    }
}
