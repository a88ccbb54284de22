//! Reads the response of an HTTP check, with Go's error messages.
//!
//! The status line determines the result. Only the headers for body length and redirects are read, after
//! [`RepairedStream`] has corrected their syntax. Headers and bodies have size limits.

use std::io;

use agent_compat::http1::ResponseHeadError;
use agent_runtime::repaired_stream::RepairedStream;
use percent_encoding::{AsciiSet, percent_encode};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

use crate::checks::dial::go_style_os_error;
use crate::checks::tail::TailBuffer;

/// The maximum size of the status line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 1 << 20;

/// The maximum number of body bytes to read.
const BODY_BYTES_MAX: u64 = 1 << 20;

/// The maximum number of characters of a malformed line to quote in an error.
const QUOTED_CHARS_MAX: usize = 80;

/// The limit on consecutive informational (1xx) responses. Reading fails when the limit is reached.
const INFORMATIONAL_RESPONSES_MAX: usize = 5;

/// The connection of one request.
pub(super) type Connection<S> = BufReader<RepairedStream<S>>;

pub(super) fn buffered_connection<S: AsyncRead + Unpin>(stream: S) -> Connection<S> {
    BufReader::new(RepairedStream::for_one_request(stream, HEAD_BYTES_MAX))
}

/// The status line and headers of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Head {
    /// The status code.
    pub(super) code: u16,
    /// The status code and reason phrase, as received.
    pub(super) status: String,
    /// The redirect target.
    pub(super) location: Option<String>,
    body: BodyFraming,
}

/// How the body is delimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BodyFraming {
    Length(u64),
    Chunks,
    UntilClosed,
}

/// Reads a response head, skipping informational (1xx) responses.
///
/// # Errors
/// The connection closed, or the response is not HTTP. The messages match Go's.
pub(super) async fn read_head(stream: &mut Connection<impl AsyncRead + Unpin>) -> Result<Head, String> {
    for _ in 0..INFORMATIONAL_RESPONSES_MAX {
        let head = read_single_head(stream).await?;
        if !matches!(head.code, 100 | 102..=199) {
            return Ok(head);
        }
    }
    Err("net/http: too many 1xx informational responses".to_owned())
}

async fn read_single_head(stream: &mut Connection<impl AsyncRead + Unpin>) -> Result<Head, String> {
    let mut line = Vec::new();
    // The repair does not bound text that is not HTTP.
    read_line(&mut stream.take(HEAD_BYTES_MAX as u64), &mut line).await?;
    if line.is_empty() {
        let is_truncated = stream.get_ref().has_partial_head();
        return Err(if is_truncated { transport_error("unexpected EOF".to_owned()) } else { "EOF".to_owned() });
    }
    let (code, status) = parse_status_line(&String::from_utf8_lossy(&line)).map_err(transport_error)?;
    let mut location = None;
    let mut length = None;
    let mut is_chunked = false;
    loop {
        line.clear();
        read_line(stream, &mut line).await?;
        let Some(colon) = line.iter().position(|byte| *byte == b':') else { break };
        line[..colon].make_ascii_lowercase();
        let value = line[colon + 1..].trim_ascii();
        match &line[..colon] {
            b"location" if location.is_none() && !value.is_empty() => location = Some(escape_non_ascii(value)),
            b"content-length" => length = length.or(String::from_utf8_lossy(value).parse().ok()),
            b"transfer-encoding" => is_chunked |= value.to_ascii_lowercase().ends_with(b"chunked"),
            _ => {}
        }
    }
    let body = match length {
        _ if matches!(code, 101 | 204 | 304) => BodyFraming::Length(0),
        _ if is_chunked => BodyFraming::Chunks,
        Some(length) => BodyFraming::Length(length),
        None => BodyFraming::UntilClosed,
    };
    Ok(Head { code, status, location, body })
}

async fn read_line(stream: &mut (impl AsyncBufRead + Unpin), bytes: &mut Vec<u8>) -> Result<(), String> {
    match stream.read_until(b'\n', bytes).await {
        Err(error) if error.get_ref().is_some_and(|cause| cause.is::<ResponseHeadError>()) => {
            Err(format!("the response headers exceed {HEAD_BYTES_MAX} bytes"))
        }
        // Treat `UnexpectedEof` as the end of the stream, because TLS reports this error when the peer closes without
        // `close_notify`.
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
            Err(format!("read: {}", go_style_os_error(&error)))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

fn transport_error(why: String) -> String {
    format!("net/http: HTTP/1.x transport connection broken: {why}")
}

/// Parses a status line into the code, and the code with its reason phrase.
fn parse_status_line(line: &str) -> Result<(u16, String), String> {
    let line = line.trim_end_matches(['\r', '\n']);
    let shown = |text: &str| text.chars().take(QUOTED_CHARS_MAX).collect::<String>();
    let (protocol, status) =
        line.split_once(' ').ok_or_else(|| format!("malformed HTTP response {:?}", shown(line)))?;
    let digits = status.split(' ').next().unwrap_or_default();
    let code = digits.parse().ok().filter(|_| digits.len() == 3 && digits.bytes().all(|c| c.is_ascii_digit()));
    let code = code.ok_or_else(|| format!("malformed HTTP status code {:?}", shown(digits)))?;
    let version = protocol.strip_prefix("HTTP/").and_then(|version| version.split_once('.'));
    if !version.is_some_and(|(major, minor)| major.parse::<u8>().is_ok() && minor.parse::<u8>().is_ok()) {
        return Err(format!("malformed HTTP version {:?}", shown(protocol)));
    }
    Ok((code, status.to_owned()))
}

/// Percent-encodes the non-ASCII bytes of a URL, whatever their encoding.
fn escape_non_ascii(bytes: &[u8]) -> String {
    percent_encode(bytes, &AsciiSet::EMPTY).to_string()
}

/// Reads the body that follows `head` into `tail`, up to a limit. An error stops the read and is not reported, because
/// the status is already known.
pub(super) async fn read_body(stream: &mut (impl AsyncBufRead + Unpin), head: &Head, tail: &mut TailBuffer) {
    let mut stream = stream.take(BODY_BYTES_MAX);
    match head.body {
        BodyFraming::Length(length) => read_into_tail_buffer(&mut stream, length, tail).await,
        BodyFraming::UntilClosed => read_into_tail_buffer(&mut stream, u64::MAX, tail).await,
        BodyFraming::Chunks => loop {
            let mut line = Vec::new();
            if read_line(&mut stream, &mut line).await.is_err() {
                return;
            }
            // Parse the chunk size, ignoring any extensions after a semicolon. Skip an empty line, because it is the
            // terminator of the previous chunk.
            let size = String::from_utf8_lossy(&line);
            let size = size.split(';').next().unwrap_or_default().trim();
            match u64::from_str_radix(size, 16) {
                Ok(size @ 1..) => read_into_tail_buffer(&mut stream, size, tail).await,
                _ if size.is_empty() && !line.is_empty() => {}
                _ => return,
            }
        },
    }
}

async fn read_into_tail_buffer(stream: &mut (impl AsyncBufRead + Unpin), length: u64, tail: &mut TailBuffer) {
    let mut stream = stream.take(length);
    while let Ok(bytes @ [_, ..]) = stream.fill_buf().await {
        tail.push(bytes);
        let count = bytes.len();
        stream.consume(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a response into its status, location and body.
    async fn read(answer: &[u8]) -> Result<(String, Option<String>, String), String> {
        let mut stream = buffered_connection(answer);
        let head = read_head(&mut stream).await?;
        let mut tail = TailBuffer::new(100);
        read_body(&mut stream, &head, &mut tail).await;
        Ok((head.status, head.location, tail.text()))
    }

    #[tokio::test]
    async fn malformed_headers_are_tolerated() {
        for headers in [
            "Server : x\r\nContent-Length : 2",
            "Server: a\r\n  b\r\n\tc\r\nContent-Length: 2",
            "Server: a\u{1}\u{7f}\0\r\nContent-Length: 2",
            "Server:\r\n: x\r\nX Y(z): \u{e9}\r\nContent-Length: 2",
            " Server: x\r\nno colon\r\nContent-Length: 2",
            "Content-Length: 2\r\nContent-Length: 3",
            &("X: y\r\n".repeat(5_000) + "Content-Length: 2"),
        ] {
            let answer = format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\nhi and more");
            let expected = ("200 OK".to_owned(), None, "hi".to_owned());
            assert_eq!(read(answer.as_bytes()).await, Ok(expected), "{}", &headers[..20]);
        }
    }

    #[tokio::test]
    async fn a_malformed_status_line_gets_the_error_of_go() {
        for (line, expected) in [
            ("HTTP/1.1 200", Ok("200")),
            ("HTTP/1.1 200 ", Ok("200 ")),
            ("HTTP/1.1  200 OK", Ok("200 OK")),
            ("HTTP/2.0 099 caf\u{e9}", Ok("099 caf\u{e9}")),
            ("HTTP/1.1 20 OK", Err("malformed HTTP status code \"20\"")),
            ("HTTP/1 200 OK", Err("malformed HTTP version \"HTTP/1\"")),
            ("ICY 200 OK", Err("malformed HTTP version \"ICY\"")),
            ("Hello", Err("malformed HTTP response \"Hello\"")),
            ("\r\nHTTP/1.1 200 OK", Ok("200 OK")),
        ] {
            let found = read(format!("{line}\n\n").as_bytes()).await.map(|(status, ..)| status);
            assert_eq!(found, expected.map(str::to_owned).map_err(|why| transport_error(why.to_owned())), "{line}");
        }
    }

    #[tokio::test]
    async fn a_truncated_or_oversized_response_head_is_an_error() {
        for (answer, error) in [
            ("", "EOF"),
            ("HTTP/1.1 200 OK\r\nServer: x\r\n", &transport_error("unexpected EOF".to_owned())),
            ("<html>", &transport_error("malformed HTTP response \"<html>\"".to_owned())),
            (&("HTTP/1.1 100 Continue\r\n\r\n".repeat(9)), "net/http: too many 1xx informational responses"),
        ] {
            assert_eq!(read(answer.as_bytes()).await, Err(error.to_owned()), "{answer}");
        }
        let endless = "HTTP/1.1 200 OK\r\nX: ".to_owned() + &"y".repeat(HEAD_BYTES_MAX);
        assert_eq!(read(endless.as_bytes()).await, Err("the response headers exceed 1048576 bytes".to_owned()));
    }

    #[tokio::test]
    async fn headers_determine_the_body_length() {
        for (answer, expected) in [
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\nhi", "hi"),
            ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhi", "hi"),
            ("HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\nhi", "hi"),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: Chunked\r\n\r\n1;x\r\nh\r\n01\r\ni\r\n0\r\n\r\nmore", "hi"),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\nhi", ""),
            ("HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi", "hi"),
            ("HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\nhi", ""),
        ] {
            assert_eq!(read(answer.as_bytes()).await.map(|(.., body)| body), Ok(expected.to_owned()), "{answer}");
        }
    }

    #[tokio::test]
    async fn non_ascii_bytes_in_a_location_header_are_escaped() {
        let answer = b"HTTP/1.1 302 Found\r\nlocation : /pl\xe4in \"x\"\r\n\r\n";
        let found = read(answer).await.expect("an answer");
        assert_eq!(found.1.as_deref(), Some("/pl%E4in \"x\""));
    }
}
