//! Finds HTTP/1.1 requests that have both `Content-Length` and `Transfer-Encoding`.
//!
//! Servers disagree about where such a request ends, which allows request smuggling. hyper follows `Transfer-Encoding`
//! and hides `Content-Length`, so the proxy needs the raw bytes to reject the request. The scanner only detects
//! requests to reject: it never decides where a forwarded message ends.

/// The number of bytes kept from the start of each line. This is enough for the name `Content-Length` or
/// `Transfer-Encoding`, and for any length value.
const LINE_PREFIX_BYTES_MAX: usize = 64;

/// A scanner that tracks the boundaries of the HTTP/1.1 requests on one connection.
#[derive(Debug, Default)]
pub struct FramingScanner {
    part: ExpectedHttpLine,
    /// The body bytes to skip before the next line.
    skip: u64,
    line: Vec<u8>,
    content_length: Option<u64>,
    is_chunked: bool,
    /// The number of complete request heads.
    requests: u64,
    first_ambiguous: Option<u64>,
}

/// The part of a request that `FramingScanner` expects on the next line.
#[derive(Clone, Copy, Debug, Default)]
enum ExpectedHttpLine {
    #[default]
    RequestLine,
    Header,
    ChunkSize,
    ChunkEnd,
    Trailer,
}

impl FramingScanner {
    /// Whether request number `request` (counted from 0) or an earlier request has both `Content-Length` and
    /// `Transfer-Encoding`.
    #[must_use]
    pub fn has_ambiguous_length(&self, request: u64) -> bool {
        self.first_ambiguous.is_some_and(|first| first <= request)
    }

    /// Whether the bytes so far end in the middle of a request.
    #[must_use]
    pub fn has_partial_request(&self) -> bool {
        self.skip > 0 || !self.line.is_empty() || !matches!(self.part, ExpectedHttpLine::RequestLine)
    }

    /// Reads the next bytes from the client.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = usize::try_from(self.skip).unwrap_or(usize::MAX).min(bytes.len());
            self.skip -= skipped as u64;
            bytes = &bytes[skipped..];
            let end = memchr::memchr(b'\n', bytes);
            let kept = end.unwrap_or(bytes.len()).min(LINE_PREFIX_BYTES_MAX - self.line.len());
            self.line.extend_from_slice(&bytes[..kept]);
            let Some(end) = end else { return };
            bytes = &bytes[end + 1..];
            self.end_line();
            self.line.clear();
        }
    }

    fn end_line(&mut self) {
        let line = self.line.trim_ascii();
        let value_of = |name: &str| {
            let (start, value) = line.split_at_checked(name.len())?;
            start.eq_ignore_ascii_case(name.as_bytes()).then_some(value)
        };
        self.part = match (self.part, line.is_empty()) {
            (ExpectedHttpLine::RequestLine | ExpectedHttpLine::Trailer, true) => ExpectedHttpLine::RequestLine,
            (ExpectedHttpLine::RequestLine, false) => ExpectedHttpLine::Header,
            (ExpectedHttpLine::Trailer, false) => ExpectedHttpLine::Trailer,
            (ExpectedHttpLine::Header, false) => {
                self.content_length =
                    value_of("content-length:").map(|value| leading_number(value, 10)).or(self.content_length);
                self.is_chunked |= value_of("transfer-encoding:").is_some();
                ExpectedHttpLine::Header
            }
            (ExpectedHttpLine::Header, true) => self.finish_request_head(),
            (ExpectedHttpLine::ChunkSize, _) => {
                self.skip = leading_number(line, 16);
                if self.skip == 0 { ExpectedHttpLine::Trailer } else { ExpectedHttpLine::ChunkEnd }
            }
            (ExpectedHttpLine::ChunkEnd, _) => ExpectedHttpLine::ChunkSize,
        };
    }

    fn finish_request_head(&mut self) -> ExpectedHttpLine {
        let length = self.content_length.take();
        let is_chunked = std::mem::take(&mut self.is_chunked);
        if is_chunked && length.is_some() {
            self.first_ambiguous.get_or_insert(self.requests);
        }
        self.requests += 1;
        if is_chunked {
            return ExpectedHttpLine::ChunkSize;
        }
        self.skip = length.unwrap_or(0);
        ExpectedHttpLine::RequestLine
    }
}

fn leading_number(text: &[u8], radix: u32) -> u64 {
    let digits = text.trim_ascii().iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |number: u64, digit| number.saturating_mul(radix.into()).saturating_add(digit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_framing_is_ambiguous_only_with_both_content_length_and_transfer_encoding() {
        let both = "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\ncontent-LENGTH: 5\r\n\r\n";
        let length = both.len();
        let bytes = format!(
            "POST / HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{both}\
             POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{length:x};a=b\r\n{both}\r\n0\r\nSum: 1\r\n\r\n\
             \r\nGET / HTTP/1.1\nHost: a\n\n{both}"
        );
        for size in 1..=bytes.len() {
            let mut scanner = FramingScanner::default();
            bytes.as_bytes().chunks(size).for_each(|chunk| scanner.feed(chunk));
            assert_eq!(
                [0, 1, 2, 3].map(|request| scanner.has_ambiguous_length(request)),
                [false, false, false, true],
                "{size}"
            );
        }
    }
}
