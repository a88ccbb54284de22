//! Accepts request lines with bytes that are invalid in a URI: `curl '…/v1/agent/services?filter=Service=="web"'`.
//!
//! Consul accepts these bytes. hyper rejects them, except for `#`, which it treats as the start of a URL fragment.
//! [`RequestLineEncoder`] sits between the socket and hyper and percent-encodes the bytes. The encoder does not parse
//! HTTP: it rewrites only a connection's first line, and the line after a request that had no body. After a body or a
//! pipelined request, all bytes pass unchanged, because mistaking a body for a request line would alter stored data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection wrapper that percent-encodes invalid URI bytes in request lines.
pub struct RequestLineEncoder<'a, S> {
    stream: S,
    place: LinePosition,
    /// Encoded bytes that did not fit in the caller's buffer.
    left: Vec<u8>,
    /// Whether the last request that hyper parsed has no body. If so, the next bytes start a new request line.
    bodiless: &'a AtomicBool,
}

/// Which part of an HTTP request the next byte belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinePosition {
    /// In the method, or in empty lines before it.
    Method,
    /// In the request target.
    Target,
    /// In the rest of the head, or in the data after it.
    Rest,
    /// Directly after an empty line, which probably ends the request's headers.
    Ended,
    /// Somewhere after a request that may have had a body. There is no way to tell where the next request starts, so
    /// all further bytes pass unchanged.
    Beyond,
}

impl<'a, S> RequestLineEncoder<'a, S> {
    /// Wraps a new connection.
    ///
    /// The caller must update `bodiless` for each request that hyper parses: true if the request has no body. The
    /// encoder needs this flag to know whether a request line comes next.
    pub fn new(stream: S, bodiless: &'a AtomicBool) -> Self {
        RequestLineEncoder { stream, place: LinePosition::Method, left: Vec::new(), bodiless }
    }

    /// Returns the underlying stream, for use after the last request.
    pub fn into_stream(self) -> S {
        self.stream
    }

    /// Percent-encodes the invalid URI bytes in `read`, the next bytes from the connection, and updates `self.place`.
    /// Returns the encoded bytes, or `None` if they are unchanged.
    fn encode(&mut self, read: &[u8]) -> Option<Vec<u8>> {
        let mut encoded: Option<Vec<u8>> = None;
        let mut at = 0;
        while at < read.len() && matches!(self.place, LinePosition::Method | LinePosition::Target) {
            let byte = read[at];
            if self.place == LinePosition::Target && needs_percent_encoding(byte) {
                let encoded = encoded.get_or_insert_with(|| read[..at].to_vec());
                encoded.extend_from_slice(format!("%{byte:02X}").as_bytes());
            } else if let Some(encoded) = &mut encoded {
                encoded.push(byte);
            }
            self.place = match (self.place, byte) {
                (LinePosition::Method, b' ') => LinePosition::Target,
                (LinePosition::Target, b' ' | b'\n') => LinePosition::Rest,
                (same, _) => same,
            };
            at += 1;
        }
        if let Some(encoded) = &mut encoded {
            encoded.extend_from_slice(&read[at..]);
        }
        if self.place == LinePosition::Rest && (read.ends_with(b"\r\n\r\n") || read.ends_with(b"\n\n")) {
            self.place = LinePosition::Ended;
        }
        encoded
    }

    /// Copies as many pending bytes as fit into `buffer`.
    fn copy_pending_bytes(&mut self, buffer: &mut ReadBuf<'_>) {
        let count = self.left.len().min(buffer.remaining());
        buffer.put_slice(&self.left[..count]);
        // `split_off` moves the rest to a new, smaller buffer, so the old one is freed. This matters with thousands of
        // connections.
        self.left = self.left.split_off(count);
    }
}

/// Whether `byte` needs percent-encoding. Some bytes in a path or query pass hyper's parser but are rejected by the
/// `http` crate. `#` needs encoding too, because it would cut off the rest of the target.
fn needs_percent_encoding(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`')
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestLineEncoder<'_, S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.left.is_empty() {
            this.copy_pending_bytes(buffer);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
        let has_more = buffer.filled().len() > before;
        if has_more && this.place == LinePosition::Ended {
            let has_no_body = this.bodiless.swap(false, Ordering::Relaxed);
            this.place = if has_no_body { LinePosition::Method } else { LinePosition::Beyond };
        }
        if let Some(encoded) = this.encode(&buffer.filled()[before..]) {
            buffer.set_filled(before);
            this.left = encoded;
            this.copy_pending_bytes(buffer);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestLineEncoder<'_, S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const UNESCAPED_REQUEST: &str = "GET /v1/kv/a#b`c?filter=Service==\"web\"&x=<> HTTP/1.1\r\nX: \"<>`#\r\n\r\n";
    const ESCAPED_REQUEST: &str =
        "GET /v1/kv/a%23b%60c?filter=Service==%22web%22&x=%3C%3E HTTP/1.1\r\nX: \"<>`#\r\n\r\n";
    const BODY: &str = "say \"hello\" <world>\n\nsay #1 `x` y";

    #[tokio::test]
    async fn a_request_line_is_percent_encoded_even_if_it_arrives_in_two_reads() {
        for split in 1..UNESCAPED_REQUEST.len() {
            let (first, second) = UNESCAPED_REQUEST.split_at(split);
            assert_eq!(
                read_through_encoder(&[(first, false), (second, false)]).await,
                ESCAPED_REQUEST,
                "split at {split}"
            );
        }
        assert_eq!(
            read_through_encoder(&[("\r\n", false), (UNESCAPED_REQUEST, false)]).await,
            format!("\r\n{ESCAPED_REQUEST}")
        );
    }

    #[tokio::test]
    async fn no_bytes_are_lost_when_the_read_buffer_is_small() {
        let bodiless = AtomicBool::new(false);
        let mut lines = RequestLineEncoder::new(UNESCAPED_REQUEST.as_bytes(), &bodiless);
        let mut got = Vec::new();
        let mut room = [0; 5];
        loop {
            let count = lines.read(&mut room).await.unwrap();
            if count == 0 {
                break;
            }
            got.extend_from_slice(&room[..count]);
        }
        assert_eq!(String::from_utf8(got).unwrap(), ESCAPED_REQUEST);
        assert_eq!(lines.left.capacity(), 0);
    }

    #[tokio::test]
    async fn percent_encoding_leaves_valid_request_lines_and_bodies_unchanged() {
        let plain = "GET /v1/kv/a%22?raw&x={}|\\^[]~!$'()*+,;:@é HTTP/1.1\r\nHost: x\r\n\r\n";
        let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 33\r\n\r\n";
        let at_once = format!("{head}{BODY}");
        let bare = "PUT /v1/kv/a HTTP/1.0\n\n";
        let cases: [&[(&str, bool)]; 4] = [
            &[(plain, false)],
            &[(at_once.as_str(), false)],
            &[(head, false), (BODY, false), (UNESCAPED_REQUEST, true)],
            &[(bare, false), (BODY, false), (BODY, true)],
        ];
        for pieces in cases {
            let sent: String = pieces.iter().map(|(piece, _)| *piece).collect();
            assert_eq!(read_through_encoder(pieces).await, sent);
        }
    }

    #[tokio::test]
    async fn request_lines_after_a_request_body_are_left_unchanged() {
        let head = "PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 33\r\n\r\n";
        let (first, second) = UNESCAPED_REQUEST.split_at(20);
        let pieces = [
            (UNESCAPED_REQUEST, false),
            (first, true),
            (second, false),
            (head, true),
            (BODY, false),
            (UNESCAPED_REQUEST, true),
        ];
        assert_eq!(
            read_through_encoder(&pieces).await,
            [ESCAPED_REQUEST, ESCAPED_REQUEST, head, BODY, UNESCAPED_REQUEST].concat()
        );
    }

    #[tokio::test]
    async fn a_pipelined_request_line_is_left_unchanged() {
        let pipelined = [UNESCAPED_REQUEST, UNESCAPED_REQUEST].concat();
        let expected = [ESCAPED_REQUEST, UNESCAPED_REQUEST, ESCAPED_REQUEST].concat();
        assert_eq!(read_through_encoder(&[(pipelined.as_str(), false), (UNESCAPED_REQUEST, true)]).await, expected);
    }

    proptest! {
        #[test]
        fn only_the_request_target_is_percent_encoded(pieces in vec(vec(any::<u8>(), 1..40), 1..8)) {
            let bodiless = AtomicBool::new(false);
            let mut lines = RequestLineEncoder::new(tokio::io::empty(), &bodiless);
            let passed = pieces.iter().flat_map(|piece| lines.encode(piece).unwrap_or_else(|| piece.clone()));
            let got: Vec<u8> = passed.collect();

            let sent = pieces.concat();
            let (method, target) = sent.split_at(sent.iter().position(|byte| *byte == b' ').map_or(sent.len(), |at| at + 1));
            let end = target.iter().position(|byte| matches!(byte, b' ' | b'\n')).unwrap_or(target.len());
            let encoded = target[..end].iter().flat_map(|byte| match needs_percent_encoding(*byte) {
                true => format!("%{byte:02X}").into_bytes(),
                false => Vec::from([*byte]),
            });
            let expected: Vec<u8> = method.iter().copied().chain(encoded).chain(target[end..].iter().copied()).collect();
            prop_assert_eq!(got, expected);
        }
    }

    /// Sends `pieces` through the encoder one by one, and returns the bytes that hyper would read. Each piece is a
    /// string and a flag. The flag tells the encoder that the previous request had no body.
    async fn read_through_encoder(pieces: &[(&str, bool)]) -> String {
        let bodiless = AtomicBool::new(false);
        let (mut client, server) = tokio::io::duplex(4096);
        let mut lines = RequestLineEncoder::new(server, &bodiless);
        let mut got = String::new();
        for (piece, told) in pieces {
            bodiless.store(*told, Ordering::Relaxed);
            client.write_all(piece.as_bytes()).await.unwrap();
            let mut room = [0; 4096];
            let count = lines.read(&mut room).await.unwrap();
            got.push_str(std::str::from_utf8(&room[..count]).unwrap());
        }
        got
    }
}
