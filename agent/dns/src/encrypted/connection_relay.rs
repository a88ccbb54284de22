//! Accepts a bounded number of connections and proxies them to hickory-server's listeners.
//!
//! Connections that have sent nothing use a separate set of slots, so they cannot evict active connections.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::slots::ConnectionSlots;
use crate::stream::STREAM_IDLE_TIMEOUT;
use crate::tcp::ACCEPT_ERROR_BACKOFF;

/// The buffer size for each direction, in bytes. Most DNS messages fit.
const BUFFER_BYTES: usize = 2 << 10;

/// Proxies every connection to the listener at `behind`, until the task is dropped.
pub(super) async fn relay(listener: TcpListener, behind: SocketAddr) {
    let mut silent = ConnectionSlots::default();
    let mut speaking = ConnectionSlots::default();
    let (speaks, mut spoken) = mpsc::channel(1);
    loop {
        tokio::select! {
            biased;
            Some(client) = spoken.recv() => speaking.admit(proxy_connection(client, behind)),
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => silent.admit(await_first_byte(client, speaks.clone())),
                Err(_) => sleep(ACCEPT_ERROR_BACKOFF).await,
            },
        }
    }
}

/// Waits until the client sends data, and then sends the connection on the channel `speaks`.
async fn await_first_byte(client: TcpStream, speaks: mpsc::Sender<TcpStream>) {
    // Zero bytes means that the client closed the connection.
    if let Ok(Ok(1..)) = timeout(STREAM_IDLE_TIMEOUT, client.peek(&mut [0])).await {
        // An error means that the server has stopped, which also ends this task.
        let _ = speaks.send(client).await;
    }
}

async fn proxy_connection(mut client: TcpStream, behind: SocketAddr) {
    let Ok(mut server) = TcpStream::connect(behind).await else { return };
    for stream in [&client, &server] {
        // If `TCP_NODELAY` cannot be set, the connection only has a little more latency.
        let _ = stream.set_nodelay(true);
    }
    // Ignore the result: the client sees the connection close on both success and failure.
    let _ = copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await;
}
