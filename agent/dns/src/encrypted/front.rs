//! Accepts a bounded number of connections and proxies them to hickory-server's listeners.
//!
//! Connections that have sent nothing use a separate set of slots, so they cannot evict active connections.

use std::net::SocketAddr;

use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::slots::ConnectionSlots;
use crate::stream::IDLE;
use crate::tcp::ACCEPT_RETRY;

/// The buffer of each direction, in bytes: a question or an answer mostly fits.
const BUFFER_BYTES: usize = 2 << 10;

/// Relays every connection to the listener at `behind`, for as long as the task lives.
pub(super) async fn relay(listener: TcpListener, behind: SocketAddr) {
    let (mut silent, mut speaking) = (ConnectionSlots::default(), ConnectionSlots::default());
    let (speaks, mut spoken) = mpsc::channel(1);
    loop {
        tokio::select! {
            biased;
            Some(client) = spoken.recv() => speaking.admit(carry(client, behind)),
            accepted = listener.accept() => match accepted {
                Ok((client, _)) => silent.admit(listen_to(client, speaks.clone())),
                Err(_) => sleep(ACCEPT_RETRY).await,
            },
        }
    }
}

/// Hands a client on as soon as it says something.
async fn listen_to(client: TcpStream, speaks: mpsc::Sender<TcpStream>) {
    // Nothing is what it says that has closed the connection.
    if let Ok(Ok(1..)) = timeout(IDLE, client.peek(&mut [0])).await {
        // An error means that the server is gone, and this with it.
        let _ = speaks.send(client).await;
    }
}

async fn carry(mut client: TcpStream, behind: SocketAddr) {
    let Ok(mut server) = TcpStream::connect(behind).await else { return };
    for stream in [&client, &server] {
        // Without it messages arrive a little later.
        let _ = stream.set_nodelay(true);
    }
    // However it ends, the client sees the connection close.
    let _ = copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await;
}
