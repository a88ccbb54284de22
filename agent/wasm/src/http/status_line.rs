//! Repairs a status line that has several spaces before the status code, because hyper's client has no option to accept
//! such a line.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The length of `HTTP/1.1` and one space.
const STATUS_CODE_OFFSET: usize = 9;

/// The maximum number of spaces to remove. The response is invalid if it has more.
const EXTRA_SPACES_MAX: usize = 64;

/// Wraps the reader of an HTTP response, and removes any extra spaces before the status code.
pub(super) struct StatusLineNormalizer<R> {
    reader: R,
    /// The number of bytes that have been returned.
    position: usize,
    removed_spaces: usize,
}

impl<R> StatusLineNormalizer<R> {
    pub(super) fn new(reader: R) -> StatusLineNormalizer<R> {
        StatusLineNormalizer { reader, position: 0, removed_spaces: 0 }
    }

    /// Removes the extra spaces from `bytes`, the next chunk of the response. Returns the chunk's new length.
    fn remove_extra_spaces(&mut self, bytes: &mut [u8]) -> usize {
        let code = STATUS_CODE_OFFSET.checked_sub(self.position).and_then(|offset| bytes.get_mut(offset..));
        let code = code.unwrap_or_default();
        let spaces = code.iter().take(EXTRA_SPACES_MAX - self.removed_spaces).take_while(|byte| **byte == b' ').count();
        code.rotate_left(spaces);
        self.removed_spaces += spaces;
        self.position += bytes.len() - spaces;
        bytes.len() - spaces
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for StatusLineNormalizer<R> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = into.filled().len();
        loop {
            ready!(Pin::new(&mut self.reader).poll_read(context, into))?;
            let is_closed = into.filled().len() == start;
            let length = self.remove_extra_spaces(&mut into.filled_mut()[start..]);
            into.set_filled(start + length);
            // Read again if this read contained only extra spaces, because the caller would interpret an empty read as
            // the end of the stream.
            if length > 0 || is_closed {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn extra_spaces_before_the_status_code_are_removed_however_the_input_is_split() {
        let response = b"HTTP/1.1    200  OK\r\n\r\n          body";
        for first in 0..response.len() {
            for second in first..response.len() {
                let reads = response[..first].chain(&response[first..second]).chain(&response[second..]);
                let mut repaired = String::new();
                StatusLineNormalizer::new(reads).read_to_string(&mut repaired).await.unwrap();
                assert_eq!(repaired, "HTTP/1.1 200  OK\r\n\r\n          body", "{first}, {second}");
            }
        }
    }
}
