//! Lingering close, for a client that may still be sending.
//!
//! The kernel resets a connection that is closed with unread data, and the client can then lose the last response. The
//! agent therefore closes only its write side, and discards input until the client closes or a byte or time limit is
//! reached.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::Stream;
use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tokio::time::{Instant, timeout_at};

/// The maximum number of bytes to read and discard from a connection that is being closed.
const DISCARDED_BYTES_MAX: usize = 256 << 20;

/// The maximum time for which a client may keep sending after the agent starts to close the connection.
const LINGER_TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The idle timeout, after which the connection is closed anyway.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of each read, in bytes.
const DISCARD_CHUNK_BYTES: usize = 16 << 10;

/// Closes a connection without losing the last response written to it.
pub async fn close(mut stream: Box<dyn Stream>) {
    let end = Instant::now() + LINGER_TOTAL_TIMEOUT;
    let mut left = DISCARDED_BYTES_MAX;
    // Ignore an error, because it means that the client has already disconnected.
    let _ = timeout_at(end, stream.shutdown()).await;
    while left > 0 {
        let patience = end.min(Instant::now() + LINGER_IDLE_TIMEOUT);
        match timeout_at(patience, poll_fn(|context| poll_discard(&mut stream, context))).await {
            Ok(Ok(count)) if count > 0 => left = left.saturating_sub(count),
            Ok(_) | Err(_) => return,
        }
    }
}

/// Reads and discards one chunk. The buffer is on the stack, so it takes no memory between polls.
fn poll_discard(stream: &mut Box<dyn Stream>, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
    let mut room = [MaybeUninit::uninit(); DISCARD_CHUNK_BYTES];
    let mut piece = ReadBuf::uninit(&mut room);
    ready!(Pin::new(stream).poll_read(context, &mut piece))?;
    Poll::Ready(Ok(piece.filled().len()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;

    /// Starts a lingering close. Returns the client's end of the connection, and a future that resolves to the duration
    /// of the close.
    fn start_lingering_close() -> (DuplexStream, impl Future<Output = Duration>) {
        let (client, server) = duplex(DISCARD_CHUNK_BYTES);
        let closed = tokio::spawn(async {
            let started = Instant::now();
            close(Box::new(server)).await;
            started.elapsed()
        });
        (client, async { closed.await.unwrap() })
    }

    #[tokio::test(start_paused = true)]
    async fn a_closing_connection_discards_input_until_the_client_closes_its_side() {
        let (mut client, closed) = start_lingering_close();
        for _ in 0..10 {
            client.write_all(&[0; 3 * DISCARD_CHUNK_BYTES]).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the agent's side is closed at once");
        drop(client);
        assert_eq!(closed.await.as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_client_times_out() {
        let (client, closed) = start_lingering_close();
        assert_eq!(closed.await, LINGER_IDLE_TIMEOUT);
        drop(client);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lingering_close_ends_at_the_time_limit_or_the_byte_limit() {
        let (mut client, closed) = start_lingering_close();
        while client.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(closed.await, LINGER_TOTAL_TIMEOUT);

        let (mut client, closed) = start_lingering_close();
        let mut sent = 0;
        while client.write_all(&[0; DISCARD_CHUNK_BYTES]).await.is_ok() {
            sent += DISCARD_CHUNK_BYTES;
        }
        assert_eq!(closed.await, Duration::ZERO);
        assert!((DISCARDED_BYTES_MAX..=DISCARDED_BYTES_MAX + 2 * DISCARD_CHUNK_BYTES).contains(&sent), "{sent}");
    }
}
