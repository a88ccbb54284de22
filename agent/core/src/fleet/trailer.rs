//! Trailers: JSON objects that follow a postcard message in the same frame.
//!
//! postcard cannot skip or default a field, so a field that is added to a message breaks agents of other versions.
//! Version 0.7 ignores the bytes after a message, and later versions ignore the unknown members of a trailer.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A trailer is not valid JSON of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("the message has an invalid trailer: {0}")]
pub struct InvalidTrailer(#[from] serde_json::Error);

/// Encodes a trailer.
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("strings and numbers can be serialized")
}

/// Decodes the bytes after a message. Returns `None` if there are no such bytes.
///
/// # Errors
/// [`InvalidTrailer`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, InvalidTrailer> {
    Ok((!bytes.is_empty()).then(|| serde_json::from_slice(bytes)).transpose()?)
}

/// Whether a member of a trailer can be omitted. Use it with `skip_serializing_if`, because uplinks are metered.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A serde adapter for a field that travels in a trailer: JSON has the field, and postcard encodes it as zero bytes.
pub(super) mod json_only {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { value.serialize(serializer) } else { serializer.serialize_unit() }
    }

    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        if from.is_human_readable() { T::deserialize(from) } else { <()>::deserialize(from).map(|()| T::default()) }
    }
}
