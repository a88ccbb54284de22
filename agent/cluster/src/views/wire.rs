//! The encoding of polls and updates: postcard, compressed if that is worthwhile.

use std::io::{Read, Write};

use agent_query_rules::subscription::Update;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

/// The HTTP route that a subscriber polls for updates of a view. The request body is an
/// [`agent_query_rules::subscription::PollRequest`].
pub const VIEW_POLL_PATH: &str = "/v1/internal/view";

/// The first byte of an uncompressed update. A compressed update starts with `DEFLATE_MARKER`.
const UNCOMPRESSED_MARKER: u8 = 0;
const DEFLATE_MARKER: u8 = 1;

/// The maximum size of an update that is sent uncompressed on the LAN, in bytes. On the LAN, saving CPU time matters
/// more than saving a few hundred bytes.
const LAN_COMPRESSION_THRESHOLD_BYTES: usize = 1024;
const WAN_COMPRESSION_THRESHOLD_BYTES: usize = 256;

/// Why an update could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("the update is malformed")]
    Malformed,
    #[error("the update is too large for a view")]
    TooLarge,
}

/// Encodes an update for a subscriber in this or another datacenter.
pub fn encode(update: &Update, is_remote: bool) -> Vec<u8> {
    let plain = postcard::serialize_with_flavor(update, vec![UNCOMPRESSED_MARKER]).expect("updates can be serialized");
    let (plain_bytes_max, level) = match is_remote {
        true => (WAN_COMPRESSION_THRESHOLD_BYTES, Compression::default()),
        false => (LAN_COMPRESSION_THRESHOLD_BYTES, Compression::fast()),
    };
    if plain.len() <= plain_bytes_max {
        return plain;
    }
    let mut encoder = DeflateEncoder::new(vec![DEFLATE_MARKER], level);
    encoder.write_all(&plain[1..]).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail")
}

/// Whether an update is small and uncompressed, and therefore quick to decode.
pub(super) fn is_small_and_uncompressed(message: &[u8]) -> bool {
    message.len() <= LAN_COMPRESSION_THRESHOLD_BYTES && message.first() == Some(&UNCOMPRESSED_MARKER)
}

/// Decodes an update of at most `bytes_max` uncompressed bytes.
pub(super) fn decode(message: &[u8], bytes_max: usize) -> Result<Update, DecodeError> {
    let mut inflated = Vec::new();
    let plain = match message.split_first() {
        Some((&UNCOMPRESSED_MARKER, plain)) => plain,
        Some((&DEFLATE_MARKER, compressed)) => {
            let mut decoder = DeflateDecoder::new(compressed).take(bytes_max as u64 + 1);
            decoder.read_to_end(&mut inflated).map_err(|_| DecodeError::Malformed)?;
            &inflated[..]
        }
        _ => return Err(DecodeError::Malformed),
    };
    if plain.len() > bytes_max {
        return Err(DecodeError::TooLarge);
    }
    postcard::from_bytes(plain).map_err(|_| DecodeError::Malformed)
}

#[cfg(test)]
mod tests {
    use agent_query_rules::subscription::{Cursor, UpdateBase};

    use super::*;

    #[test]
    fn large_updates_are_compressed_and_their_decoded_size_is_limited() {
        let cursor = Cursor { publisher: 1, version: 2, state_index: 3, permissions: None, is_filtered: false };
        let base = UpdateBase::Delta { removed: vec![("node".to_owned(), "web".to_owned()); 10_000] };
        let update = Update { cursor, index: 2, pretty: false, base, instances: Vec::new() };
        let message = encode(&update, true);
        assert!(message.len() < 1000, "{}", message.len());
        assert_eq!(decode(&message, 100_000), Ok(update));
        assert_eq!(decode(&message, 10_000), Err(DecodeError::TooLarge));
        for malformed in [&message[..20], &[], &[UNCOMPRESSED_MARKER], &[7, 0]] {
            assert_eq!(decode(malformed, 100_000), Err(DecodeError::Malformed));
        }
    }
}
