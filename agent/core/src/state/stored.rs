//! The storage and wire encoding of records: one version byte, then postcard.
//!
//! Defines the versioned encoding of [`Proposal`] and the decoding errors. Unknown versions are rejected.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::command::{COMMAND_VERSION, Proposal};
use crate::encoding;

/// An error decoding stored bytes. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is empty.
    #[error("could not read the {what}: the data is empty")]
    Empty {
        /// The kind of data being decoded.
        what: &'static str,
    },
    /// The input was written by a newer version.
    #[error(
        "could not read the {what}: format version {found} is not supported (the newest supported is {known}); upgrade lictor"
    )]
    UnknownVersion {
        /// The kind of data being decoded.
        what: &'static str,
        /// The version that was found.
        found: u8,
        /// The newest version this program reads.
        known: u8,
    },
    /// The input is truncated or corrupt.
    #[error("could not read the {what}: {why}")]
    Malformed {
        /// The kind of data being decoded.
        what: &'static str,
        /// The cause.
        why: String,
    },
}

impl Proposal {
    /// Encodes the proposal as `[COMMAND_VERSION][postcard]`.
    pub fn encode(&self) -> Vec<u8> {
        to_postcard(self, vec![COMMAND_VERSION])
    }

    /// Decodes a proposal.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is from a newer version, truncated or corrupt.
    pub fn decode(bytes: &[u8]) -> Result<Proposal, DecodeError> {
        let what = "command";
        let body = strip_version_byte(what, bytes, COMMAND_VERSION)?;
        from_postcard(what, body)
    }
}

/// Checks the version byte and returns the bytes that follow it.
pub(super) fn strip_version_byte<'a>(what: &'static str, bytes: &'a [u8], known: u8) -> Result<&'a [u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty { what }),
        Some((found, body)) if *found == known => Ok(body),
        Some((found, _)) => Err(DecodeError::UnknownVersion { what, found: *found, known }),
    }
}

/// Appends the postcard form of `record` to `bytes`. `to_extend` would copy a value byte by byte.
pub(super) fn to_postcard<T: Serialize>(record: &T, bytes: Vec<u8>) -> Vec<u8> {
    postcard::serialize_with_flavor(record, bytes).expect("records are serializable")
}

/// Returns the number of bytes that [`to_postcard`] appends.
pub(super) fn size_of_postcard<T: Serialize>(record: &T) -> usize {
    postcard::serialized_size(record).expect("records are serializable")
}

/// Decodes a record that must span all of `bytes`.
pub(super) fn from_postcard<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, DecodeError> {
    match encoding::take_from_bytes(bytes) {
        Ok((record, [])) => Ok(record),
        Ok((_, rest)) => Err(DecodeError::Malformed { what, why: format!("{} unexpected trailing bytes", rest.len()) }),
        Err(error) => Err(DecodeError::Malformed { what, why: error.to_string() }),
    }
}

/// Serde helpers that serialize a byte slice in one call. The encoding is the same as when serializing byte by byte.
pub(super) mod shared_bytes {
    use std::fmt;
    use std::sync::Arc;

    use serde::de::{Error, Visitor};
    use serde::{Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[u8]>, D::Error> {
        deserializer.deserialize_bytes(SharedBytesVisitor)
    }

    struct SharedBytesVisitor;

    impl Visitor<'_> for SharedBytesVisitor {
        type Value = Arc<[u8]>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bytes")
        }

        fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Self::Value, E> {
            Ok(bytes.into())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::Command;

    fn proposal() -> Proposal {
        Proposal { id: 7, now_ms: 5, command: Command::TombstoneReap { up_to: 3 } }
    }

    #[test]
    fn a_proposal_is_unchanged_after_encoding_and_decoding() {
        assert_eq!(Proposal::decode(&proposal().encode()), Ok(proposal()));
    }

    #[test]
    fn decoding_an_invalid_proposal_fails_with_an_error_that_gives_the_reason() {
        let good = proposal().encode();
        let newer = [&[COMMAND_VERSION + 1], &good[1..]].concat();
        let longer = [&good[..], &[0]].concat();
        let cases: [(&[u8], &str); 4] = [
            (&[], "could not read the command: the data is empty"),
            (
                &newer,
                "could not read the command: format version 2 is not supported (the newest supported is 1); upgrade lictor",
            ),
            (&longer, "could not read the command: 1 unexpected trailing bytes"),
            (&good[..good.len() - 1], "could not read the command: the data ends too early"),
        ];
        for (bytes, expected) in cases {
            assert_eq!(Proposal::decode(bytes).map_err(|error| error.to_string()), Err(expected.to_string()));
        }
    }
}
