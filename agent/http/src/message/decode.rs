//! Decodes JSON request bodies, with Go's error messages.
//!
//! Some clients match on these messages. Like Go's stream decoder, this decoder reads the first value and ignores the
//! rest. It also accepts a byte order mark and UTF-16, which Windows tools produce. The parser bounds the nesting
//! depth, and the route bounds the body size.

use std::borrow::Cow;

use agent_compat::go::json_error;
use agent_compat::json;
use agent_compat::text::{self, DecodeError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ApiError;

/// Parses a request body as JSON.
///
/// # Errors
/// 400 `Request decode failed: ...`.
pub fn parse_json_body(body: &[u8]) -> Result<Value, ApiError> {
    parse_first_json_value(body).map_err(|reason| ApiError::bad_request(format!("Request decode failed: {reason}")))
}

/// Decodes the body of a route that Consul does not have. Such a body need not follow Go's rules or messages.
///
/// # Errors
/// 400 `Request decode failed: ...`, with the name of the invalid field.
pub fn decode_typed_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    json::decode(body).map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))
}

/// Parses the first JSON value in `body`.
///
/// # Errors
/// The JSON is invalid, or the encoding is unsupported. For invalid JSON, the message matches that of Go's decoder.
pub fn parse_first_json_value(body: &[u8]) -> Result<Value, String> {
    let (text, replaced) = decode_text_lossy(body)?;
    if let Some(why) = replaced {
        tracing::warn!("replaced invalid characters in a JSON request body with U+FFFD: {why}");
    }
    if text.trim_ascii().is_empty() {
        return Err("EOF".to_owned());
    }
    let mut decoder = serde_json::Deserializer::from_str(&text);
    Value::deserialize(&mut decoder).map_err(|error| match error.is_eof() {
        true => "unexpected EOF".to_owned(),
        false => json_error(&text, &error),
    })
}

/// Returns a field of an object, matched case-insensitively as in Go.
pub fn field_of<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let exact = object.get(name).filter(|value| !value.is_null());
    let folded =
        || object.as_object()?.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    exact.or_else(folded).filter(|value| !value.is_null())
}

/// Returns a string field; empty if it is missing.
pub fn string_field_or_empty<'a>(object: &'a Value, name: &str) -> &'a str {
    field_of(object, name).and_then(Value::as_str).unwrap_or_default()
}

/// Decodes a body as text. If invalid characters were replaced, also returns the decoding error that describes them.
fn decode_text_lossy(body: &[u8]) -> Result<(Cow<'_, str>, Option<DecodeError>), String> {
    match text::decode(body) {
        Ok(text) => Ok((text, None)),
        // Replace invalid UTF-8 instead of rejecting it, because Go does so and some clients rely on that behavior.
        Err(error @ DecodeError::NotUtf8 { .. }) => {
            let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
            Ok((String::from_utf8_lossy(body), Some(error)))
        }
        Err(error @ (DecodeError::NotUtf16 | DecodeError::Nul)) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_errors_match_go() {
        let cases = [
            ("", "EOF"),
            ("  ", "EOF"),
            ("{", "unexpected EOF"),
            (r#"{"Name":"#, "unexpected EOF"),
            ("x", "invalid character 'x' looking for beginning of value"),
        ];
        for (body, text) in cases {
            assert_eq!(parse_first_json_value(body.as_bytes()).unwrap_err(), text, "{body}");
        }
    }

    #[test]
    fn data_after_the_first_json_value_is_ignored() {
        assert_eq!(parse_first_json_value(b"{} trailing"), Ok(Value::Object(serde_json::Map::new())));
    }

    #[test]
    fn bodies_with_a_bom_or_in_utf16_are_accepted() {
        let text = "\u{feff}{\"Name\": \"café\"}\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for body in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(parse_first_json_value(&body), Ok(serde_json::json!({"Name": "café"})), "{body:?}");
        }
        assert_eq!(parse_first_json_value(b"\xef\xbb\xbf\"\xe9\""), Ok(Value::String("\u{fffd}".to_owned())));
        assert_eq!(parse_first_json_value(b"\xef\xbb\xbf"), Err("EOF".to_owned()));
        assert!(parse_first_json_value(b"\xff\xfe\0\0{\0\0\0").unwrap_err().contains("save the text as UTF-8"));
    }

    #[test]
    fn invalid_utf8_is_replaced_and_reported() {
        let (_, replaced) = decode_text_lossy(b"{\n\"Name\": \"K\xfcche\"}").unwrap();
        let said = replaced.unwrap().to_string();
        assert_eq!(said, "line 2, column 11: byte 0xFC is not UTF-8; save the text as UTF-8");
        assert_eq!(parse_first_json_value(b"\"\xff\""), Ok(Value::String("\u{fffd}".to_owned())));
    }
}
