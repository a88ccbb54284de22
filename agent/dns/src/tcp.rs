//! DNS over TCP. The number of connections is limited. A client can send several questions on one connection, and idle
//! connections are closed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::stream::{STREAM_IDLE_TIMEOUT, StreamHandler, read, write};

/// The maximum number of open connections per listen address. Further connections wait in the accept queue.
const CONNECTIONS_MAX: usize = 256;

/// The backoff after `accept` fails, such as when file descriptors run out.
pub(super) const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);

/// Accepts connections until the task is dropped.
pub(super) async fn serve(listener: TcpListener, answers: StreamHandler) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    // The set is dropped with this task, so all connections close when the server stops.
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let place = Arc::clone(&places).acquire_owned().await.expect("the semaphore is never closed");
        while connections.try_join_next().is_some() {}
        agent_runtime::exhaustion::wait_for_spare_descriptor(&listener).await;
        match listener.accept().await {
            Ok((stream, _)) => {
                let answers = answers.clone();
                connections.spawn(async move {
                    // Ignore the result: the client sees the connection close on both success and failure.
                    let _ = serve_tcp_connection(stream, &answers).await;
                    drop(place);
                });
            }
            Err(_) => sleep(ACCEPT_ERROR_BACKOFF).await,
        }
    }
}

async fn serve_tcp_connection(mut stream: TcpStream, answers: &StreamHandler) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut request = Vec::new();
    let mut reply = Vec::new();
    loop {
        timeout(STREAM_IDLE_TIMEOUT, read(&mut stream, &mut request)).await??;
        if !answers.answer(&request, &mut reply).await {
            return Ok(());
        }
        timeout(STREAM_IDLE_TIMEOUT, write(&mut stream, &reply)).await??;
    }
}
