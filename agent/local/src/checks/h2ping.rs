//! HTTP/2 ping checks, which pass if a PING is acknowledged. Also opens the HTTP/2 connections for gRPC checks.

use std::time::Duration;

use agent_node_rules::health::spec::{CheckOutcome, TlsOptions};
use agent_runtime::task::SpawnBoxed;
use agent_tls::TlsConnector;
use bytes::Bytes;
use h2::Ping;
use h2::client::{self, Connection, SendRequest};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::dial::{dial, host_of};
use super::{critical_outcome, passing_outcome};

/// An HTTP/2 connection. A background task drives it until this value is dropped.
pub(super) struct Session {
    pub(super) requests: SendRequest<Bytes>,
    ping_pong: Option<h2::PingPong>,
    _driver: JoinSet<()>,
}

/// Opens an HTTP/2 connection to `address`.
///
/// # Errors
/// Dialing or a handshake failed. The messages match Go's.
pub(super) async fn open_http2_connection(
    address: &str,
    tls: Option<(&TlsConnector, &TlsOptions)>,
    deadline: Instant,
) -> Result<Session, OpenError> {
    let stream = dial(address, deadline).await.map_err(OpenError::Dial)?;
    match tls {
        None => start_http2_session(stream).await,
        Some((connector, options)) => {
            let handshake = connector.connect(stream, host_of(address), options, &[b"h2"]);
            start_http2_session(handshake.await.map_err(|error| OpenError::Tls(error.to_string()))?).await
        }
    }
}

/// The stage at which opening a connection failed, with the error message.
pub(super) enum OpenError {
    Dial(String),
    Tls(String),
    Http2(String),
}

async fn start_http2_session<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    stream: S,
) -> Result<Session, OpenError> {
    let handshake = client::Builder::new().handshake::<_, Bytes>(stream).await;
    let (requests, mut connection): (_, Connection<S>) = handshake.map_err(|e| OpenError::Http2(e.to_string()))?;
    let ping_pong = connection.ping_pong();
    let mut driver = JoinSet::new();
    driver.spawn_boxed(async move {
        // Ignore a connection error here, because the pending requests report it themselves.
        let _ = connection.await;
    });
    Ok(Session { requests, ping_pong, _driver: driver })
}

pub(super) async fn probe(address: &str, tls: Option<(&TlsConnector, &TlsOptions)>, timeout: Duration) -> CheckOutcome {
    let deadline = Instant::now() + timeout;
    let run = async {
        let mut session = open_http2_connection(address, tls, deadline).await.map_err(|error| match error {
            OpenError::Dial(why) | OpenError::Tls(why) | OpenError::Http2(why) => {
                format!("Failed to dial to {address}: {why}")
            }
        })?;
        let mut ping_pong = session.ping_pong.take().expect("a new HTTP/2 connection has a ping handle");
        ping_pong.ping(Ping::opaque()).await.map_err(|error| format!("HTTP2 ping failed: {error}"))
    };
    match timeout_at(deadline, run).await {
        Ok(Ok(_)) => passing_outcome("HTTP2 ping was successful".to_owned()),
        Ok(Err(error)) => critical_outcome(error),
        Err(_) => critical_outcome("HTTP2 ping failed: context deadline exceeded".to_owned()),
    }
}
