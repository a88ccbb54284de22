//! DNS over QUIC (RFC 9250), with one stream per question.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use agent_query_rules::dns::MESSAGE_BYTES_MAX;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Endpoint, EndpointConfig, Incoming, RecvStream, SendStream, TokioRuntime, TransportConfig, VarInt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::slots::{CONNECTIONS_MAX, ConnectionSlots};
use crate::stream::{STREAM_IDLE_TIMEOUT, StreamHandler, read, write};

/// The maximum number of concurrent questions per connection.
const QUESTIONS_PER_CONNECTION_MAX: u32 = 16;

/// The receive window of one stream, in bytes. The connection's windows are twice this size.
const STREAM_RECEIVE_WINDOW_BYTES: u32 = MESSAGE_BYTES_MAX as u32 + 2;

/// Listens on `address`.
///
/// # Errors
/// The socket cannot be bound, or the TLS configuration is unusable for QUIC.
pub(super) fn listen(address: SocketAddr, tls: Arc<rustls::ServerConfig>) -> io::Result<Endpoint> {
    let crypto = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(STREAM_IDLE_TIMEOUT.try_into().map_err(io::Error::other)?))
        .max_concurrent_bidi_streams(VarInt::from_u32(QUESTIONS_PER_CONNECTION_MAX))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(STREAM_RECEIVE_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(2 * STREAM_RECEIVE_WINDOW_BYTES))
        .send_window(u64::from(2 * STREAM_RECEIVE_WINDOW_BYTES))
        .datagram_receive_buffer_size(None);
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(transport)).max_incoming(CONNECTIONS_MAX);
    let socket = UdpSocket::bind(address)?;
    Endpoint::new(EndpointConfig::default(), Some(config), socket, Arc::new(TokioRuntime))
}

/// Accepts and serves connections until the task is dropped.
pub(super) async fn serve(endpoint: Endpoint, answers: StreamHandler) {
    let mut places = ConnectionSlots::default();
    while let Some(incoming) = endpoint.accept().await {
        // Validate the source address first, so that a spoofed address costs no handshake and no connection slot.
        if !incoming.remote_address_validated() {
            let _ = incoming.retry();
            continue;
        }
        let answers = answers.clone();
        places.admit(async move {
            // Ignore the result: the client sees the connection close on both success and failure.
            let _ = serve_quic_connection(incoming, &answers).await;
        });
    }
}

async fn serve_quic_connection(incoming: Incoming, answers: &StreamHandler) -> Result<(), quinn::ConnectionError> {
    let connection = incoming.await?;
    let mut questions = JoinSet::new();
    loop {
        let (to, from) = connection.accept_bi().await?;
        while questions.try_join_next().is_some() {}
        let answers = answers.clone();
        questions.spawn(async move {
            // Ignore errors, because the client needs no further notice: either the client closed the stream, or the
            // client sees the stream close when it is dropped here.
            let _ = answer(to, from, &answers).await;
        });
    }
}

async fn answer(mut to: SendStream, mut from: RecvStream, answers: &StreamHandler) -> io::Result<()> {
    let mut request = Vec::new();
    let mut reply = Vec::new();
    timeout(STREAM_IDLE_TIMEOUT, read(&mut from, &mut request)).await??;
    if answers.answer(&request, &mut reply).await {
        timeout(STREAM_IDLE_TIMEOUT, write(&mut to, &reply)).await??;
        to.finish().map_err(io::Error::other)?;
    }
    Ok(())
}
