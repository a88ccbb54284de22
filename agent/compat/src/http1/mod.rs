//! Repairs the malformed HTTP/1 response heads that embedded web servers send and browsers accept.
//!
//! The repair joins folded lines, removes stray spaces and drops lines that are not headers. Its output suits a strict
//! parser. `agent_runtime::repaired_stream` applies it to a connection.

mod chunks;

use std::mem::take;

use chunks::ChunkRepairer;

/// The headers that decide where a response ends.
const FRAMING_HEADERS: [&[u8]; 2] = [b"content-length", b"transfer-encoding"];

/// The initial capacity of the buffer that collects a response's status line and headers. For most responses, this
/// capacity avoids several reallocations.
const TYPICAL_HEAD_BYTES: usize = 512;

/// How many requests a connection carries, which decides what happens to a response that cannot be repaired safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionUse {
    /// The response is rejected. After a wrong guess about its end, its rest could reach the connection's next client.
    Pooled,
    /// An ambiguous line is dropped. Text that is not HTTP is passed on, so that the parser can quote it.
    OneRequest,
}

/// Why a response head (the status line and headers) is rejected instead of being corrected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResponseHeadError {
    /// The first line is not a status line.
    #[error("the response does not start with an HTTP/1 status line")]
    NotHttp,
    /// The head exceeds the limit.
    #[error("the response head is too large")]
    TooLarge,
    /// A line contains a byte that parsers may read as the end of the line.
    #[error("the response head contains a NUL byte or a carriage return inside a line")]
    AmbiguousLine,
    /// Parsers could disagree about the length of the body.
    #[error("the response has a malformed Content-Length or Transfer-Encoding header")]
    AmbiguousFraming,
}

/// Corrects malformed syntax in the status line and headers of one response, and of the interim (1xx) responses before
/// it.
#[derive(Debug)]
pub struct ResponseHeadRepairer {
    /// How many more bytes may arrive before the size limit is reached. The heads of any 1xx responses and of the final
    /// response share one limit.
    bytes_left: usize,
    connection: ConnectionUse,
    /// The bytes of the current line that have arrived so far.
    line: Vec<u8>,
    head: RepairedResponseHead,
    /// Set once the head of a chunked response is complete.
    chunks: Option<ChunkRepairer>,
}

#[derive(Debug, Default)]
struct RepairedResponseHead {
    /// The repaired lines, without the last line ending.
    bytes: Vec<u8>,
    is_interim: bool,
    last_line: PreviousLineKind,
    framing_headers: usize,
    has_repaired_framing: bool,
    is_chunked: bool,
    has_identity_encoding: bool,
}

/// The kind of the previous line. A folded line continues the previous line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PreviousLineKind {
    #[default]
    NotAHeader,
    Header,
    FramingHeader,
}

impl ResponseHeadRepairer {
    /// Creates a repairer that accepts heads of up to `bytes_max` in total.
    #[must_use]
    pub fn new(bytes_max: usize, connection: ConnectionUse) -> ResponseHeadRepairer {
        ResponseHeadRepairer {
            bytes_left: bytes_max,
            connection,
            line: Vec::new(),
            head: RepairedResponseHead::default(),
            chunks: None,
        }
    }

    /// Whether a part of a head has been fed, but not its end.
    #[must_use]
    pub fn has_partial_head(&self) -> bool {
        !self.line.is_empty() || !self.head.bytes.is_empty()
    }

    /// Returns true if the next `length` bytes need no repair. They must then not be fed.
    pub fn skip_chunk_data(&mut self, length: usize) -> bool {
        self.chunks.as_mut().is_some_and(|chunks| chunks.skip_data(length))
    }

    /// Reads the next bytes from the service, and appends each complete head to `output`. When the final head is
    /// complete, also appends the rest of `input` and returns true. A chunked body must be fed to its end.
    ///
    /// # Errors
    /// The head cannot be repaired safely.
    pub fn feed(&mut self, mut input: &[u8], output: &mut Vec<u8>) -> Result<bool, ResponseHeadError> {
        while !input.is_empty() {
            if let Some(chunks) = &mut self.chunks {
                chunks.feed(input, output);
                break;
            }
            let end = memchr::memchr(b'\n', input);
            let (piece, rest) = input.split_at(end.map_or(input.len(), |end| end + 1));
            input = rest;
            self.bytes_left = self.bytes_left.checked_sub(piece.len()).ok_or(ResponseHeadError::TooLarge)?;
            let line = if self.line.is_empty() && end.is_some() {
                piece
            } else {
                self.line.extend_from_slice(piece);
                &self.line[..]
            };
            if self.head.bytes.is_empty() && !may_be_status_line(line) {
                if self.connection == ConnectionUse::Pooled {
                    return Err(ResponseHeadError::NotHttp);
                }
                output.extend_from_slice(line);
                output.extend_from_slice(input);
                return Ok(true);
            }
            let Some(line) = line.strip_suffix(b"\n") else { break };
            let is_complete = self.head.add_line(line.strip_suffix(b"\r").unwrap_or(line), self.connection)?;
            self.line.clear();
            if is_complete {
                let head = take(&mut self.head);
                output.extend_from_slice(&head.bytes);
                output.extend_from_slice(b"\r\n\r\n");
                if head.is_chunked && !head.is_informational() {
                    self.chunks = Some(ChunkRepairer::new());
                } else if !head.is_interim {
                    output.extend_from_slice(input);
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

impl RepairedResponseHead {
    /// Adds a line without its ending. Returns whether the line ends the head.
    fn add_line(&mut self, line: &[u8], connection: ConnectionUse) -> Result<bool, ResponseHeadError> {
        let is_pooled = connection == ConnectionUse::Pooled;
        if is_pooled && memchr::memchr2(b'\r', 0, line).is_some() {
            return Err(ResponseHeadError::AmbiguousLine);
        }
        if self.bytes.is_empty() {
            self.add_status_line(line);
            return Ok(false);
        }
        let added = match line.first() {
            None => self.finish_framing(),
            Some(b' ' | b'\t') => self.add_folded_line(line.trim_ascii()),
            Some(_) => self.add_header(line),
        };
        if is_pooled {
            added?;
        }
        Ok(line.is_empty())
    }

    fn is_informational(&self) -> bool {
        self.bytes.get("HTTP/1.1 ".len()) == Some(&b'1')
    }

    /// HTTP/1.0 has no chunks, but devices send them. Their connections are not reused, as HTTP/1.0 has it.
    fn finish_framing(&mut self) -> Result<(), ResponseHeadError> {
        if self.is_chunked && self.bytes.starts_with(b"HTTP/1.0") {
            self.bytes["HTTP/1.".len()] = b'1';
            self.bytes.extend_from_slice(b"\r\nConnection: close");
        }
        if self.has_repaired_framing && self.framing_headers > 1 || self.has_identity_encoding && self.is_chunked {
            return Err(ResponseHeadError::AmbiguousFraming);
        }
        Ok(())
    }

    /// Adds the status line. An empty line before it is skipped.
    fn add_status_line(&mut self, line: &[u8]) {
        let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).peekable();
        let Some(version) = words.next() else { return };
        self.is_interim = words.peek().is_some_and(|status| status.starts_with(b"1") && **status != *b"101");
        self.bytes.reserve(TYPICAL_HEAD_BYTES);
        self.bytes.extend(version.iter().map(u8::to_ascii_uppercase));
        let has_empty_reason = words.clone().count() == 1 && line.ends_with(b" ");
        words.for_each(|word| self.append_text(word));
        self.bytes.extend(has_empty_reason.then_some(b' '));
    }

    fn add_folded_line(&mut self, text: &[u8]) -> Result<(), ResponseHeadError> {
        let is_like_framing_header = split_at_colon(text).is_some_and(|(name, _)| contains_framing_header_name(name));
        match self.last_line {
            _ if text.is_empty() => {}
            PreviousLineKind::Header if !is_like_framing_header => self.append_text(text),
            PreviousLineKind::NotAHeader if !contains_framing_header_name(text) => {}
            _ => return Err(ResponseHeadError::AmbiguousFraming),
        }
        Ok(())
    }

    fn add_header(&mut self, line: &[u8]) -> Result<(), ResponseHeadError> {
        let header = split_at_colon(line).filter(|(name, _)| is_token(name.trim_ascii_end()));
        let Some((sent_name, value)) = header else {
            self.last_line = PreviousLineKind::NotAHeader;
            return if contains_framing_header_name(line) { Err(ResponseHeadError::AmbiguousFraming) } else { Ok(()) };
        };
        let name = sent_name.trim_ascii_end();
        self.last_line = PreviousLineKind::Header;
        if FRAMING_HEADERS.iter().any(|framing| name.eq_ignore_ascii_case(framing)) {
            self.last_line = PreviousLineKind::FramingHeader;
            let is_encoding = |encoding: &[u8]| {
                name.eq_ignore_ascii_case(b"transfer-encoding") && value.trim_ascii().eq_ignore_ascii_case(encoding)
            };
            if is_encoding(b"identity") {
                self.has_identity_encoding = true;
                return Ok(());
            }
            self.is_chunked |= is_encoding(b"chunked");
            self.framing_headers += 1;
            self.has_repaired_framing |= name != sent_name || value.iter().copied().any(is_forbidden_in_value);
        }
        self.bytes.extend_from_slice(b"\r\n");
        self.bytes.extend_from_slice(name);
        self.bytes.push(b':');
        self.append_text(value.trim_ascii());
        Ok(())
    }

    /// Appends a space and then `text`. Replaces each control character in `text` with a space.
    fn append_text(&mut self, text: &[u8]) {
        self.bytes.push(b' ');
        self.bytes.extend(text.iter().map(|byte| if is_forbidden_in_value(*byte) { b' ' } else { *byte }));
    }
}

/// Whether `start` could be the beginning of a status line. A few leading spaces are allowed.
fn may_be_status_line(start: &[u8]) -> bool {
    let start = start[..start.len().min(16)].trim_ascii_start();
    start.iter().zip(b"HTTP/").all(|(sent, expected)| sent.eq_ignore_ascii_case(expected))
}

fn split_at_colon(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((&line[..colon], &line[colon + 1..]))
}

fn contains_framing_header_name(text: &[u8]) -> bool {
    FRAMING_HEADERS.iter().any(|name| text.windows(name.len()).any(|part| part.eq_ignore_ascii_case(name)))
}

fn is_token(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte))
}

fn is_forbidden_in_value(byte: u8) -> bool {
    byte.is_ascii_control() && byte != b'\t'
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repairs a response that arrives in pieces of `size` bytes.
    fn repair_response(response: &str, size: usize) -> Result<String, ResponseHeadError> {
        repair_response_on(ConnectionUse::Pooled, response, size)
    }

    fn repair_response_on(connection: ConnectionUse, response: &str, size: usize) -> Result<String, ResponseHeadError> {
        let mut repairer = ResponseHeadRepairer::new(200, connection);
        let mut output = Vec::new();
        let mut is_done = false;
        for piece in response.as_bytes().chunks(size) {
            match is_done {
                true => output.extend_from_slice(piece),
                false => is_done = repairer.feed(piece, &mut output)?,
            }
        }
        Ok(String::from_utf8(output).unwrap())
    }

    #[test]
    fn a_malformed_response_head_is_repaired_and_the_body_is_unchanged() {
        let sent = "\r\nHTTP/1.1  100\n\nhttp/1.0  200  OK \r\n stray\r\nA : 1,\r\n\t2\r\nno colon\r\n more\r\n\
                    B C: 3\r\nD:\x014\nContent-Length : 6 \r\n\r\nE :\n\n ";
        let repaired = "HTTP/1.1 100\r\n\r\nHTTP/1.0 200 OK\r\nA: 1, 2\r\nD:  4\r\nContent-Length: 6\r\n\r\nE :\n\n ";
        for size in 1..=sent.len() {
            assert_eq!(repair_response(sent, size).as_deref(), Ok(repaired), "{size}");
        }
    }

    #[test]
    fn only_the_line_feeds_that_frame_a_chunk_are_completed() {
        let sent = "HTTP/1.0 200 OK\nTransfer-Encoding: chunked\n\n3\n\na\r\n1;x\r\n\n\r\n1;y\nb\n0\nA: 1\n\n";
        let repaired = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n\
                        3\r\n\na\r\r\n1;x\r\n\n\r\n1;y\nb\r\n0\r\nA: 1\r\n\r\n";
        for size in 1..=sent.len() {
            assert_eq!(repair_response(sent, size).as_deref(), Ok(repaired), "{size}");
        }
    }

    #[test]
    fn the_bytes_after_a_protocol_switch_are_unchanged() {
        let sent = "HTTP/1.1 101 Switching\r\nUpgrade: raw\r\n\r\n\0 a :\n";
        assert_eq!(repair_response(sent, 100).as_deref(), Ok(sent));
    }

    #[test]
    fn a_head_with_ambiguous_framing_is_rejected() {
        for headers in [
            " Content-Length: 1",
            "A: 1\r\n Content-Length: 1",
            "Content-Length: 1\r\n 0",
            "Content-Length 1",
            "Transfer-Encoding: identity\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding\x0b: chunked",
            "Content-Length: 1\r\nTransfer-Encoding : chunked",
            "Content-Length: 1\r\nTransfer-Encoding: \x0bchunked",
        ] {
            let result = repair_response(&format!("HTTP/1.1 200 OK\r\n{headers}\r\n\r\n"), 100);
            assert_eq!(result, Err(ResponseHeadError::AmbiguousFraming), "{headers:?}");
        }
        assert_eq!(
            repair_response("HTTP/1.1 200 OK\r\nA: 1\rB: 2\r\n\r\n", 100),
            Err(ResponseHeadError::AmbiguousLine)
        );
    }

    #[test]
    fn a_connection_for_one_request_drops_ambiguous_lines_and_passes_other_protocols_on() {
        for (sent, repaired) in [
            (
                "HTTP/1.1   200 OK\nA: 1\r\0\n Content-Length: 1\nContent-Length 2\n\nhi",
                "HTTP/1.1 200 OK\r\nA: 1  \r\n\r\nhi",
            ),
            ("Hello\n\nHTTP/1.1", "Hello\n\nHTTP/1.1"),
        ] {
            for size in 1..=sent.len() {
                assert_eq!(
                    repair_response_on(ConnectionUse::OneRequest, sent, size).as_deref(),
                    Ok(repaired),
                    "{size}"
                );
            }
        }
    }

    #[test]
    fn non_http_data_and_oversized_heads_are_rejected_early() {
        assert_eq!(repair_response("SSH-2.0", 1), Err(ResponseHeadError::NotHttp));
        assert_eq!(repair_response(&"HTTP/1.1 100\r\n\r\n".repeat(20), 7), Err(ResponseHeadError::TooLarge));
    }
}
