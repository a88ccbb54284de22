//! The wire format of server-sent events.

use agent_http::message::json::push_number;
use bytes::Bytes;

/// The amount of an event's data that is encoded at a time.
const PIECE_BYTES: usize = 16 << 10;

/// An event, as an iterator over its encoded pieces. Large data is encoded as it is sent, instead of being copied whole.
#[derive(Clone, Debug, Default)]
pub struct EncodedEvent {
    first: Bytes,
    /// The data that has not been encoded yet.
    rest: Bytes,
}

impl EncodedEvent {
    /// `places` holds the current index of each query, and becomes the event's ID. An event without data has only the
    /// ID, and acts as a keep-alive.
    pub fn new(places: &[u64], name: &str, data: Option<Bytes>) -> EncodedEvent {
        let mut head = String::from("id: ");
        for (number, place) in places.iter().enumerate() {
            head.push_str(if number > 0 { "," } else { "" });
            push_number(*place, &mut head);
        }
        match data {
            None => EncodedEvent { first: (head + "\n\n").into(), rest: Bytes::new() },
            Some(data) if name.is_empty() => EncodedEvent::with_data(head, data),
            Some(data) => EncodedEvent::with_data(head + "\nevent: " + name, data),
        }
    }

    /// The event that reports why a stream ends.
    pub fn error(text: &[u8]) -> EncodedEvent {
        EncodedEvent::with_data("event: error".to_owned(), Bytes::copy_from_slice(text))
    }

    fn with_data(head: String, mut rest: Bytes) -> EncodedEvent {
        rest.truncate(rest.len() - usize::from(rest.ends_with(b"\r")));
        EncodedEvent { first: encode_piece((head + "\ndata: ").into_bytes(), &mut rest), rest }
    }
}

impl Iterator for EncodedEvent {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if !self.first.is_empty() {
            return Some(std::mem::take(&mut self.first));
        }
        (!self.rest.is_empty()).then(|| encode_piece(Vec::with_capacity(PIECE_BYTES + 2), &mut self.rest))
    }
}

/// Moves the start of `rest` to `out`. Events cannot contain carriage returns, so each is treated as a line break.
fn encode_piece(mut out: Vec<u8>, rest: &mut Bytes) -> Bytes {
    let piece = rest.split_to(rest.len().min(PIECE_BYTES));
    let mut start = 0;
    for at in (0..piece.len()).filter(|at| matches!(piece[*at], b'\r' | b'\n')) {
        out.extend_from_slice(&piece[start..at]);
        start = at + 1;
        if piece[at] == b'\n' || piece.get(start).or(rest.first()) != Some(&b'\n') {
            out.extend_from_slice(b"\ndata: ");
        }
    }
    out.extend_from_slice(&piece[start..]);
    if rest.is_empty() {
        *rest = Bytes::new();
        out.extend_from_slice(b"\n\n");
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_are_encoded_wherever_a_piece_ends() {
        for length in PIECE_BYTES - 8..=PIECE_BYTES {
            let line = "x".repeat(length);
            let event = EncodedEvent::new(&[1, 2], "q", Some(format!("{line}\r\na\rb\n\r").into()));
            let expected = format!("id: 1,2\nevent: q\ndata: {line}\ndata: a\ndata: b\ndata: \n\n");
            assert!(Vec::from_iter(event).concat() == expected.as_bytes(), "{length}");
        }
    }
}
