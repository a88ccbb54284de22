//! Trailers: JSON objects that follow a postcard message in the same frame.
//!
//! postcard cannot skip a field or supply a default for it, so adding a field to a message breaks agents of other
//! versions. A trailer avoids this problem: a receiver ignores a trailer that it does not expect, and the unknown
//! fields of one that it does.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A trailer is not valid JSON of the expected type.
#[derive(Debug, thiserror::Error)]
#[error("the message has an invalid trailer: {0}")]
pub struct InvalidTrailer(#[from] serde_json::Error);

/// Encodes `value` as a trailer: the JSON that follows a postcard message.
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

/// Decodes a trailer that the sender always appends.
///
/// # Errors
/// [`InvalidTrailer`], also if there are no bytes.
pub fn decode_required<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, InvalidTrailer> {
    Ok(serde_json::from_slice(bytes)?)
}

/// Whether a field of a trailer has its default value and can be omitted. Use this function with `skip_serializing_if`
/// to save traffic on metered uplinks.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A serde adapter that includes a field in JSON, but leaves it out of the postcard encoding. The postcard message thus
/// stays readable for older versions. The sender must put the field into the message's JSON trailer.
pub mod json_only {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    /// Writes the field only in JSON.
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { value.serialize(serializer) } else { serializer.serialize_unit() }
    }

    /// Reads the field from JSON, and uses its default in postcard.
    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        if from.is_human_readable() { T::deserialize(from) } else { <()>::deserialize(from).map(|()| T::default()) }
    }
}
