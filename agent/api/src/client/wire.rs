//! Serde adapters for Go's JSON conventions.

use std::time::Duration;

use agent_compat::duration;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Deserializes `null` as the default value, because Go encodes an empty list or map as `null`.
pub(super) fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(input: D) -> Result<T, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

pub(super) fn bytes<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    STANDARD.decode(nullable::<D, String>(input)?).map_err(D::Error::custom)
}

pub(super) fn deserialize_empty_as_none<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<String>::deserialize(input)?.filter(|string| !string.is_empty()))
}

pub(super) fn duration<S: Serializer>(value: &Option<Duration>, output: S) -> Result<S::Ok, S::Error> {
    value.map(|value| duration::format(i64::try_from(value.as_nanos()).unwrap_or(i64::MAX))).serialize(output)
}

/// Deserializes a port, or 0 if the number is out of range. Consul stores any integer as a port, and one invalid
/// instance must not make a whole list unreadable.
pub(super) fn port<'de, D: Deserializer<'de>>(input: D) -> Result<u16, D::Error> {
    Ok(u16::try_from(i64::deserialize(input)?).unwrap_or(0))
}
