//! Length-prefixed DNS messages over a byte stream.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_query_rules::dns::MESSAGE_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::agent_responder::Responder;
use super::recursor::{Recursors, finish_pending_request, try_acquire_query_permit};
use super::respond::{NextStep, Transport};

/// The timeout for an idle connection, and for reading or writing one message.
pub(super) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// Answers questions from stream transports. Cheap to clone.
#[derive(Clone)]
pub(super) struct StreamHandler {
    pub responder: Arc<Responder>,
    pub recursors: Arc<Recursors>,
}

impl StreamHandler {
    /// Writes the answer to `request` into `reply`, waiting for any forwarding or recursion. Returns `false` if the
    /// packet must be dropped without a reply.
    pub async fn answer(&self, request: &[u8], reply: &mut Vec<u8>) -> bool {
        let StreamHandler { responder, recursors } = self;
        let next = responder.respond_to_new_request(request, Transport::Tcp, None, reply);
        match next {
            NextStep::Drop => return false,
            NextStep::Send => {}
            _ => {
                if let Some(_permit) = try_acquire_query_permit(recursors, responder, &next) {
                    finish_pending_request(recursors, responder, request, Transport::Tcp, next, reply).await;
                }
            }
        }
        true
    }
}

/// Reads one message.
///
/// # Errors
/// An I/O error, including the end of the stream.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), message: &mut Vec<u8>) -> io::Result<()> {
    let length = stream.read_u16().await?;
    message.resize(usize::from(length), 0);
    stream.read_exact(message).await?;
    Ok(())
}

/// Writes one message.
///
/// # Errors
/// An I/O error.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length =
        u16::try_from(message.len().min(MESSAGE_BYTES_MAX)).expect("the length is capped at the DNS message limit");
    let mut framed = Vec::with_capacity(2 + message.len());
    framed.extend_from_slice(&length.to_be_bytes());
    framed.extend_from_slice(&message[..usize::from(length)]);
    stream.write_all(&framed).await
}
