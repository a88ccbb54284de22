//! Decodes postcard, the encoding of stored records and of messages between agents, with errors that an operator can
//! read. Postcard's own errors print only the name of a variant, such as "Pop".

use postcard::{DeserializerError, UnexpectedEnd};
use serde::Deserialize;

/// A value has a type that postcard cannot encode.
pub type EncodeError = postcard::SerializerError<!, !>;

/// The bytes are not a value of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end before the value does.
    #[error("the data ends too early")]
    Truncated,
    /// A part of the value is invalid, or is a variant that this version does not know.
    #[error("the data is damaged, or is from a newer version")]
    Invalid,
}

/// Decodes the value at the start of `bytes`. Ignores what follows it, because newer versions append fields.
///
/// # Errors
/// The bytes do not start with a `T`.
pub fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    take_from_bytes(bytes).map(|(value, _)| value)
}

/// Decodes the value at the start of `bytes`, and also returns the bytes after it.
///
/// # Errors
/// The bytes do not start with a `T`.
pub fn take_from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, &'a [u8]), DecodeError> {
    postcard::take_from_bytes(bytes).map_err(|error| match error {
        DeserializerError::Decode(postcard::DecodeError::Pop(UnexpectedEnd)) => DecodeError::Truncated,
        _ => DecodeError::Invalid,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appended_fields_are_ignored_and_an_error_tells_short_from_invalid_data() {
        assert_eq!(from_bytes::<(u8, bool)>(&[5, 1, 9]), Ok((5, true)));
        assert_eq!(from_bytes::<(u8, bool)>(&[5]), Err(DecodeError::Truncated));
        assert_eq!(from_bytes::<(u8, bool)>(&[5, 2]), Err(DecodeError::Invalid));
    }
}
