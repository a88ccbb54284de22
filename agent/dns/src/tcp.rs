//! DNS over TCP: a bounded number of connections, several questions on each, closed when idle.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::stream::{IDLE, StreamHandler, read, write};

/// Connections open at a time on one address; more wait to be accepted.
const CONNECTIONS_MAX: usize = 256;

/// How long to wait when the system can't accept (no file descriptors).
pub(super) const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Accepts connections, for as long as the task lives.
pub(super) async fn serve(listener: TcpListener, answers: StreamHandler) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // Dropped with this task, so connections end when the server does.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let place = Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
        while connections.try_join_next().is_some() {}
        agent_runtime::exhaustion::wait_for_client_descriptor(&listener).await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let answers = answers.clone();
                connections.spawn(async move {
                    // However it ends, the client sees the connection close.
                    let _ = converse(stream, &answers).await;
                    drop(place);
                });
            }
            Err(_) => sleep(ACCEPT_RETRY).await,
        }
    }
}

async fn converse(mut stream: TcpStream, answers: &StreamHandler) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut request = Vec::new();
    let mut reply = Vec::new();
    loop {
        timeout(IDLE, read(&mut stream, &mut request)).await??;
        if !answers.answer(&request, &mut reply).await {
            return Ok(());
        }
        timeout(IDLE, write(&mut stream, &reply)).await??;
    }
}
