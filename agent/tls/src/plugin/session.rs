//! An established TLS connection of a plugin.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use agent_runtime::env::Stream;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_rustls::client::TlsStream;

use super::TlsError;
use crate::HandshakeError;
use crate::first_bytes_recorder::FirstBytesRecorder;

/// A TLS connection. Many devices close a connection without `close_notify`, so such a close is treated as the end of
/// the data, as in curl and Go. An alert from the server is an I/O error that contains a [`TlsError`].
pub struct Session(Box<TlsStream<FirstBytesRecorder<Box<dyn Stream>>>>);

impl Session {
    pub(super) fn new(stream: TlsStream<FirstBytesRecorder<Box<dyn Stream>>>) -> Session {
        Session(Box::new(stream))
    }

    /// Sends all bytes, leaving none in the session's buffer.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn write_and_flush(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes).await?;
        self.flush().await
    }
}

impl AsyncRead for Session {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Err(error) = ready!(Pin::new(&mut self.0).poll_read(context, into)) else { return Poll::Ready(Ok(())) };
        Poll::Ready(match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::AlertReceived(alert)) => {
                Err(io::Error::other(TlsError::Handshake(HandshakeError::Refused(*alert))))
            }
            _ if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            _ => Err(error),
        })
    }
}

impl AsyncWrite for Session {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// Sends `close_notify` if it can be sent without waiting. Without `close_notify`, servers would log an error for every
/// run of a check.
impl Drop for Session {
    fn drop(&mut self) {
        let _ = Pin::new(&mut self.0).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}
