//! A buffer for the last bytes of a stream of any length.

use std::collections::VecDeque;

/// A buffer that keeps the last `bytes_max` bytes pushed.
pub(super) struct TailBuffer {
    bytes: VecDeque<u8>,
    bytes_max: usize,
    total: u64,
}

impl TailBuffer {
    pub(super) fn new(bytes_max: usize) -> Self {
        TailBuffer { bytes: VecDeque::new(), bytes_max, total: 0 }
    }

    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.total += chunk.len() as u64;
        let chunk = &chunk[chunk.len().saturating_sub(self.bytes_max)..];
        let excess = (self.bytes.len() + chunk.len()).saturating_sub(self.bytes_max);
        self.bytes.drain(..excess);
        self.bytes.extend(chunk);
    }

    /// The total number of bytes pushed.
    pub(super) fn total_bytes_pushed(&self) -> u64 {
        self.total
    }

    /// The buffered bytes as a string, with invalid UTF-8 replaced.
    pub(super) fn text(&self) -> String {
        let bytes: Vec<u8> = self.bytes.iter().copied().collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_buffer_keeps_only_the_last_bytes() {
        let mut tail = TailBuffer::new(4);
        for chunk in ["ab", "", "cde", "f"] {
            tail.push(chunk.as_bytes());
        }
        assert_eq!((tail.text().as_str(), tail.total_bytes_pushed()), ("cdef", 6));
        tail.push(b"0123456789");
        assert_eq!((tail.text().as_str(), tail.total_bytes_pushed()), ("6789", 16));
    }
}
