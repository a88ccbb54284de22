//! The server side of a TLS connection. The handshake runs on first use, so that it never blocks an accept loop.

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::Stream;
use bytes::Bytes;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::certificate::dns_names_and_uris;
use super::prefixed_stream::PrefixedStream;

/// The content type of a TLS handshake record, which is the first byte that every TLS client sends.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// The policy for plaintext clients.
#[derive(Clone, Copy, Debug)]
pub enum PlaintextPolicy {
    /// Send this message and close the connection.
    Refused(&'static str),
    /// Serve the client without TLS.
    Served,
}

/// The verified identity of a client. Available after the first successful read from the connection.
#[derive(Clone, Debug, Default)]
pub struct VerifiedNames(Arc<OnceLock<(Vec<String>, Vec<CertificateDer<'static>>)>>);

impl VerifiedNames {
    /// Returns the DNS names and URIs in the client's certificate, which a trusted CA has signed. Returns `None` if the
    /// client presented no certificate.
    pub fn names(&self) -> Option<&[String]> {
        self.0.get().map(|(names, _)| names.as_slice())
    }

    /// Returns the client's certificate chain, which is empty if the client presented none.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        self.0.get().map_or(&[], |(_, chain)| chain)
    }

    fn record_certificate(&self, leaf: &CertificateDer<'_>, chain: &[CertificateDer<'static>]) {
        // Ignore the result: each connection has only one handshake, so the value is set only once.
        let _ = self.0.set((dns_names_and_uris(leaf), chain.to_vec()));
    }
}

/// An accepted connection.
pub struct InboundStream {
    state: StreamState,
    /// The handshake deadline, or `None` once the handshake is over.
    deadline: Option<Pin<Box<Sleep>>>,
    config: Option<Arc<ServerConfig>>,
    plain_text: PlaintextPolicy,
    proof: VerifiedNames,
}

enum StreamState {
    /// No bytes have been received yet.
    Silent(Box<dyn Stream>),
    Handshake(Box<Accept<PrefixedStream>>),
    /// The rejection message is being sent to a plaintext client. The `usize` is the number of bytes sent so far.
    Refusing(PrefixedStream, usize),
    Open(Box<TlsStream<PrefixedStream>>),
    /// A plaintext connection.
    Plain(PrefixedStream),
    /// The client was rejected, but may still be sending data.
    Refused(PrefixedStream),
    Over,
}

impl InboundStream {
    /// Wraps a connection that has not been read from yet. Without `config`, TLS clients are disconnected.
    pub fn new(
        stream: Box<dyn Stream>,
        config: Option<Arc<ServerConfig>>,
        handshake_timeout: Duration,
        plain_text: PlaintextPolicy,
    ) -> Self {
        let deadline = Some(Box::pin(tokio::time::sleep(handshake_timeout)));
        InboundStream {
            state: StreamState::Silent(stream),
            deadline,
            config,
            plain_text,
            proof: VerifiedNames::default(),
        }
    }

    /// Returns a handle to the client's verified names, which the handshake fills in.
    pub fn verified_names(&self) -> VerifiedNames {
        self.proof.clone()
    }

    /// Selects the next state from the client's first byte.
    fn select_state_by_first_byte(&mut self, begun: PrefixedStream) -> io::Result<StreamState> {
        Ok(match (begun.first.first().copied(), self.config.take()) {
            (None, _) => StreamState::Plain(begun),
            (Some(HANDSHAKE_RECORD_TYPE), Some(config)) => {
                StreamState::Handshake(Box::new(TlsAcceptor::from(config).accept(begun)))
            }
            (Some(HANDSHAKE_RECORD_TYPE), None) => {
                return Err(io::Error::other("cannot accept a TLS connection: no certificate is loaded"));
            }
            (Some(_), _) => match self.plain_text {
                PlaintextPolicy::Refused(_) => StreamState::Refusing(begun, 0),
                PlaintextPolicy::Served => StreamState::Plain(begun),
            },
        })
    }

    /// Drives the handshake, then returns the stream to read from and write to.
    fn poll_established_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        if let Some(deadline) = &mut self.deadline
            && deadline.as_mut().poll(context).is_ready()
        {
            self.state = StreamState::Over;
            self.deadline = None;
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client did not finish the TLS handshake",
            )));
        }
        loop {
            match &mut self.state {
                StreamState::Silent(stream) => {
                    let mut first = [0];
                    let mut buffer = ReadBuf::new(&mut first);
                    ready!(Pin::new(stream).poll_read(context, &mut buffer))?;
                    let first = Bytes::copy_from_slice(buffer.filled());
                    let StreamState::Silent(stream) = std::mem::replace(&mut self.state, StreamState::Over) else {
                        unreachable!()
                    };
                    self.state = self.select_state_by_first_byte(PrefixedStream { first, stream })?;
                    if matches!(self.state, StreamState::Plain(_)) {
                        self.deadline = None;
                    }
                }
                StreamState::Handshake(accept) => {
                    let opened = ready!(Pin::new(accept).poll(context));
                    self.deadline = None;
                    self.state = StreamState::Over;
                    let session = opened?;
                    if let Some(chain @ [leaf, ..]) = session.get_ref().1.peer_certificates() {
                        self.proof.record_certificate(leaf, chain);
                    }
                    self.state = StreamState::Open(Box::new(session));
                }
                StreamState::Refusing(begun, sent) => {
                    let text = match self.plain_text {
                        PlaintextPolicy::Refused(text) => text,
                        PlaintextPolicy::Served => "",
                    };
                    if *sent < text.len() {
                        *sent += ready!(Pin::new(begun).poll_write(context, &text.as_bytes()[*sent..]))?;
                        continue;
                    }
                    self.deadline = None;
                    let StreamState::Refusing(begun, _) = std::mem::replace(&mut self.state, StreamState::Over) else {
                        unreachable!()
                    };
                    self.state = StreamState::Refused(begun);
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the client did not use TLS")));
                }
                StreamState::Refused(_) | StreamState::Over => {
                    return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
                }
                StreamState::Open(_) | StreamState::Plain(_) => break,
            }
        }
        match &mut self.state {
            StreamState::Open(session) => Poll::Ready(Ok(Pin::new(&mut **session))),
            StreamState::Plain(begun) => Poll::Ready(Ok(Pin::new(begun))),
            _ => unreachable!("the handshake loop exits only with a readable stream"),
        }
    }
}

impl AsyncRead for InboundStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Keep reading from a rejected client, so that the client can receive the rejection message.
        if let StreamState::Refused(begun) = &mut self.state {
            return Pin::new(begun).poll_read(context, into);
        }
        ready!(self.poll_established_stream(context))?.poll_read(context, into)
    }
}

impl AsyncWrite for InboundStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_established_stream(context))?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_established_stream(context))?.poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            StreamState::Open(session) => Pin::new(session).poll_flush(context),
            StreamState::Plain(begun) => Pin::new(begun).poll_flush(context),
            // No data can be written in the remaining states, so there is nothing to flush.
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            StreamState::Open(session) => Pin::new(session).poll_shutdown(context),
            StreamState::Silent(stream) => Pin::new(stream).poll_shutdown(context),
            StreamState::Refused(begun) | StreamState::Refusing(begun, _) | StreamState::Plain(begun) => {
                Pin::new(begun).poll_shutdown(context)
            }
            StreamState::Handshake(_) | StreamState::Over => Poll::Ready(Ok(())),
        }
    }
}
