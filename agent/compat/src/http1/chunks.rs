//! Completes the bare line feeds in the chunked body of a response. Everything else is left to the HTTP parser.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    /// The size line, and its number so far.
    Size(u64),
    /// An extension of the size line. Parsers disagree on a line feed in it, so that stays an error.
    Extension(u64),
    /// The number of data bytes left.
    Data(u64),
    DataEnd,
    /// The trailers. The next response gets another repairer.
    Trailers,
}

#[derive(Debug)]
pub(super) struct ChunkRepairer {
    part: Part,
    previous: u8,
}

impl ChunkRepairer {
    pub fn new() -> ChunkRepairer {
        ChunkRepairer { part: Part::Size(0), previous: b'\n' }
    }

    /// Moves past `length` bytes if they are all data.
    pub fn skip_data(&mut self, length: usize) -> bool {
        let Part::Data(left) = self.part else { return false };
        let Some(left) = left.checked_sub(length as u64) else { return false };
        self.part = if left == 0 { Part::DataEnd } else { Part::Data(left) };
        true
    }

    pub fn feed(&mut self, mut input: &[u8], output: &mut Vec<u8>) {
        while let [byte, rest @ ..] = input {
            if let Part::Data(left) = self.part {
                let (data, rest) = input.split_at(left.min(input.len() as u64) as usize);
                output.extend_from_slice(data);
                self.skip_data(data.len());
                input = rest;
                continue;
            }
            if *byte == b'\n' && self.previous != b'\r' && !matches!(self.part, Part::Extension(_)) {
                output.push(b'\r');
            }
            output.push(*byte);
            (self.previous, input) = (*byte, rest);
            self.part = match (self.part, byte, char::from(*byte).to_digit(16)) {
                (Part::Size(0) | Part::Extension(0), b'\n', _) => Part::Trailers,
                (Part::Size(size) | Part::Extension(size), b'\n', _) => Part::Data(size),
                (Part::Size(size), b';', _) => Part::Extension(size),
                (Part::Size(size), _, Some(digit)) => Part::Size(size.saturating_mul(16) | u64::from(digit)),
                (Part::DataEnd, b'\n', _) => Part::Size(0),
                (part, ..) => part,
            };
        }
    }
}
