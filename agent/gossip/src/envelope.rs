//! The envelope of every packet and frame: version, pool label and encryption.
//!
//! ```text
//! 'L'  version  flags  label length  label  [nonce  ciphertext  tag] or [plain body]
//! ```
//!
//! The encryption authenticates both the body and all bytes before the nonce, including the pool label. Another pool
//! therefore rejects the packet even if that pool uses the same key. On a stream, each frame has a 4-byte length
//! prefix.

use std::borrow::Cow;

use rand::{Rng, RngExt};

use super::keyring::{ENCRYPTION_OVERHEAD_BYTES, KeyRing, NONCE_BYTES};

const MAGIC: u8 = b'L';

/// The version of this protocol.
const VERSION: u8 = 1;

const FLAG_PLAIN: u8 = 0;
const FLAG_SEALED: u8 = 1;

/// The size of the fixed header before the label.
const FIXED_HEADER_BYTES: usize = 4;

/// The size of a frame header, which is the body length in big-endian order.
pub const FRAME_HEADER_BYTES: usize = 4;

/// The maximum size of a response frame in bytes, enough for about 30,000 members.
pub const RESPONSE_FRAME_BYTES_MAX: usize = 32 << 20;

/// Returns the body length in a frame header.
///
/// # Errors
/// The length exceeds `bytes_max`. The caller must close the stream.
pub fn frame_length(header: [u8; FRAME_HEADER_BYTES], bytes_max: usize) -> Result<usize, String> {
    let length = u32::from_be_bytes(header) as usize;
    if length <= bytes_max {
        Ok(length)
    } else {
        Err(format!("a gossip message of {length} bytes exceeds the limit of {bytes_max}"))
    }
}

/// The reason a packet was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PacketRejection {
    /// The packet is malformed or truncated.
    #[error("could not decode the peer's response")]
    Malformed,
    /// The packet uses another protocol version.
    #[error("the peer uses unsupported gossip protocol version {0}")]
    OtherVersion(u8),
    /// The packet belongs to another pool.
    #[error("the peer belongs to another gossip pool: {0}")]
    OtherPool(String),
    /// The packet is unencrypted, but encryption is required.
    #[error("Encryption is configured but remote state is not encrypted")]
    NotEncrypted,
    /// No key decrypts the packet.
    #[error("No installed keys could decrypt the message")]
    NotAuthentic,
    /// The packet is encrypted, but no keys are installed.
    #[error("Remote state is encrypted and encryption is not configured")]
    NoKeys,
}

/// Wraps and unwraps the packets of one pool, encrypting them if there are keys.
#[derive(Debug)]
pub(super) struct Envelope {
    label: String,
    pub(super) ring: KeyRing,
    verify_incoming: bool,
    verify_outgoing: bool,
}

impl Envelope {
    pub(super) fn new(label: &str, ring: KeyRing, verify_incoming: bool, verify_outgoing: bool) -> Envelope {
        let end = label.floor_char_boundary(super::config::LABEL_BYTES_MAX);
        Envelope { label: label[..end].to_owned(), ring, verify_incoming, verify_outgoing }
    }

    /// Returns the number of bytes that the envelope adds to a body.
    pub(super) fn overhead(&self) -> usize {
        FIXED_HEADER_BYTES + self.label.len() + if self.encrypts_outgoing() { ENCRYPTION_OVERHEAD_BYTES } else { 0 }
    }

    /// Wraps `body` in a packet.
    pub(super) fn seal(&self, body: &[u8], rng: &mut impl Rng) -> Vec<u8> {
        let mut packet = Vec::with_capacity(self.overhead() + body.len());
        self.seal_into(&mut packet, body, rng);
        packet
    }

    /// Wraps `body` in a frame, including the length prefix.
    pub(super) fn frame(&self, body: &[u8], rng: &mut impl Rng) -> Vec<u8> {
        let length = u32::try_from(self.overhead() + body.len()).expect("a pool's state is far below 4 GiB");
        let mut frame = length.to_be_bytes().to_vec();
        self.seal_into(&mut frame, body, rng);
        frame
    }

    /// Validates a packet and returns its body, decrypted if necessary.
    pub(super) fn open<'a>(&self, packet: &'a [u8]) -> Result<Cow<'a, [u8]>, PacketRejection> {
        let (fixed, rest) = packet.split_first_chunk::<FIXED_HEADER_BYTES>().ok_or(PacketRejection::Malformed)?;
        let [magic, version, flags, label_length] = *fixed;
        if magic != MAGIC {
            return Err(PacketRejection::Malformed);
        }
        if version != VERSION {
            return Err(PacketRejection::OtherVersion(version));
        }
        let (label, body) = rest.split_at_checked(usize::from(label_length)).ok_or(PacketRejection::Malformed)?;
        if label != self.label.as_bytes() {
            return Err(PacketRejection::OtherPool(String::from_utf8_lossy(label).into_owned()));
        }
        match flags {
            FLAG_PLAIN if self.verify_incoming && !self.ring.is_empty() => Err(PacketRejection::NotEncrypted),
            FLAG_PLAIN => Ok(Cow::Borrowed(body)),
            FLAG_SEALED if self.ring.is_empty() => Err(PacketRejection::NoKeys),
            FLAG_SEALED => {
                let clear = &packet[..FIXED_HEADER_BYTES + label.len()];
                let (nonce, sealed) = body.split_first_chunk::<NONCE_BYTES>().ok_or(PacketRejection::Malformed)?;
                self.ring.open(*nonce, clear, sealed).map(Cow::Owned).ok_or(PacketRejection::NotAuthentic)
            }
            _ => Err(PacketRejection::Malformed),
        }
    }

    fn encrypts_outgoing(&self) -> bool {
        self.verify_outgoing && !self.ring.is_empty()
    }

    fn seal_into(&self, packet: &mut Vec<u8>, body: &[u8], rng: &mut impl Rng) {
        let clear_at = packet.len();
        let flags = if self.encrypts_outgoing() { FLAG_SEALED } else { FLAG_PLAIN };
        packet.extend_from_slice(&[MAGIC, VERSION, flags, self.label.len() as u8]);
        packet.extend_from_slice(self.label.as_bytes());
        if !self.encrypts_outgoing() {
            packet.extend_from_slice(body);
            return;
        }
        let clear = packet[clear_at..].to_vec();
        let nonce: [u8; NONCE_BYTES] = rng.random();
        packet.extend_from_slice(&nonce);
        let body_at = packet.len();
        packet.extend_from_slice(body);
        self.ring.seal(nonce, &clear, body_at, packet);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::keyring::Key;

    fn rng() -> StdRng {
        StdRng::seed_from_u64(1)
    }

    fn keyring_with_key(byte: u8) -> KeyRing {
        KeyRing::new([Key::new(&[byte; 16]).unwrap()])
    }

    fn plain_envelope(label: &str) -> Envelope {
        Envelope::new(label, KeyRing::default(), true, true)
    }

    fn encrypted_envelope(label: &str, byte: u8) -> Envelope {
        Envelope::new(label, keyring_with_key(byte), true, true)
    }

    #[test]
    fn a_packet_with_the_wrong_pool_label_or_encryption_is_rejected() {
        let rolling_in = Envelope::new("lan.dc1", keyring_with_key(1), false, false);
        let rolling_out = Envelope::new("lan.dc1", keyring_with_key(1), false, true);
        let cases = [
            (plain_envelope("lan.dc1"), plain_envelope("lan.dc1"), Ok(())),
            (
                plain_envelope("lan.dc2"),
                plain_envelope("lan.dc1"),
                Err(PacketRejection::OtherPool("lan.dc2".to_owned())),
            ),
            (plain_envelope("lan.dc1"), encrypted_envelope("lan.dc1", 1), Err(PacketRejection::NotEncrypted)),
            (encrypted_envelope("lan.dc1", 1), plain_envelope("lan.dc1"), Err(PacketRejection::NoKeys)),
            (encrypted_envelope("lan.dc1", 1), encrypted_envelope("lan.dc1", 2), Err(PacketRejection::NotAuthentic)),
            (encrypted_envelope("lan.dc1", 1), encrypted_envelope("lan.dc1", 1), Ok(())),
            (rolling_in, plain_envelope("lan.dc1"), Ok(())),
            (rolling_out, encrypted_envelope("lan.dc1", 1), Ok(())),
            (plain_envelope("lan.dc1"), Envelope::new("lan.dc1", keyring_with_key(1), false, true), Ok(())),
        ];
        for (from, to, expected) in cases {
            let packet = from.seal(b"hello", &mut rng());
            assert_eq!(packet.len(), from.overhead() + 5);
            assert_eq!(to.open(&packet).map(|body| assert_eq!(&*body, b"hello")), expected, "{from:?} {to:?}");
        }
    }

    #[test]
    fn a_packet_with_a_newer_protocol_version_is_rejected() {
        let mut packet = plain_envelope("lan.dc1").seal(b"hello", &mut rng());
        packet[1] = 9;
        assert_eq!(plain_envelope("lan.dc1").open(&packet), Err(PacketRejection::OtherVersion(9)));
    }

    #[test]
    fn every_flipped_bit_of_a_sealed_packet_is_detected() {
        let envelope = encrypted_envelope("lan", 1);
        let packet = envelope.seal(b"hello", &mut rng());
        for bit in 0..packet.len() * 8 {
            let mut changed = packet.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(envelope.open(&changed).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_frame_header_contains_the_body_length() {
        let envelope = encrypted_envelope("lan", 1);
        let frame = envelope.frame(b"hello", &mut rng());
        let (header, body) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
        assert_eq!(frame_length(*header, 1000), Ok(body.len()));
        assert!(frame_length(*header, 10).is_err());
        assert_eq!(&*envelope.open(body).unwrap(), b"hello");
    }

    proptest! {
        #[test]
        fn opening_an_arbitrary_packet_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), is_sealed in any::<bool>()) {
            let envelope = if is_sealed { encrypted_envelope("l", 1) } else { plain_envelope("l") };
            let _ = envelope.open(&bytes);
            let shaped = [&[MAGIC, VERSION, u8::from(is_sealed), 1, b'l'], &bytes[..]].concat();
            let _ = envelope.open(&shaped);
        }
    }
}
