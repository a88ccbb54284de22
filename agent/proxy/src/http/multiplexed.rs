//! A pooled HTTP/2 connection that knows how many concurrent requests its server accepts.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::silence;
use hyper::client::conn::http2;
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{Body, CONNECTION_WINDOW_BYTES, HEAD_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_PER_CONNECTION};
use crate::HANDSHAKE_TIMEOUT;

type Connection = http2::Connection<TokioIo<Box<dyn Stream>>, Body, NotifyingExecutor>;

/// An HTTP/2 connection. It closes when this value is dropped and the last response is complete.
pub(super) struct Http2Connection {
    pub sender: http2::SendRequest<Body>,
    connection: Weak<Mutex<Connection>>,
}

impl Http2Connection {
    /// Starts a connection on `stream`, and waits until the server announces its limit on concurrent streams. A request
    /// beyond that limit would have to wait for another request to end, and that other request may be an endless
    /// stream.
    pub async fn open(stream: Box<dyn Stream>, round_trip: Duration) -> Result<Http2Connection, String> {
        let executor = NotifyingExecutor::default();
        let mut builder = http2::Builder::new(executor.clone());
        builder
            .initial_max_send_streams(0)
            // Each late response to a canceled request counts as an error, for the connection's whole life.
            .max_local_error_reset_streams(None)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(HEAD_BYTES_MAX)
            .max_header_list_size(HEAD_BYTES_MAX as u32);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        let connection = Arc::new(Mutex::new(connection));
        let opened = Http2Connection { sender, connection: Arc::downgrade(&connection) };
        executor.execute(async move { poll_fn(move |cx| Pin::new(&mut *connection.lock()).poll(cx)).await });
        let limit = HANDSHAKE_TIMEOUT + silence::ordinary_pause(round_trip);
        let ready = timeout(limit, opened.until_server_accepts_requests(&executor.0)).await;
        ready.map_err(|_| "the HTTP/2 handshake timed out")??;
        Ok(opened)
    }

    /// The number of concurrent requests that the connection may carry.
    pub fn capacity(&self) -> usize {
        let limit = self.connection.upgrade().map_or(0, |connection| connection.lock().current_max_send_streams());
        limit.min(STREAMS_PER_CONNECTION)
    }

    async fn until_server_accepts_requests(&self, progress: &Notify) -> Result<(), &'static str> {
        loop {
            let progressed = progress.notified();
            if self.capacity() > 0 {
                return Ok(());
            }
            if self.connection.strong_count() == 0 {
                return Err("the connection closed during the HTTP/2 handshake");
            }
            progressed.await;
        }
    }
}

/// Runs the tasks of a connection, and sends a notification each time a task is polled. This is needed because hyper
/// does not report when the server's settings arrive.
#[derive(Clone, Default)]
struct NotifyingExecutor(Arc<Notify>);

impl<F: Future + Send + 'static> Executor<F> for NotifyingExecutor {
    fn execute(&self, future: F) {
        let progress = Arc::clone(&self.0);
        tokio::spawn(async move {
            let mut future = pin!(future);
            poll_fn(|cx| {
                let polled = future.as_mut().poll(cx).map(drop);
                progress.notify_waiters();
                polled
            })
            .await;
        });
    }
}
