//! Decodes user-written JSON into typed values.
//!
//! Serde's own errors name Rust types, such as `struct Window` or `u64`, and do not say which field is wrong. The
//! errors of this module name the field and the JSON type that it needs.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

use crate::text;

/// Why a document could not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub struct DecodeError {
    /// The path of the invalid field, such as `Stages[1]`. Empty if the error concerns the whole document.
    field: String,
    reason: String,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.field.is_empty() {
            true => f.write_str(&self.reason),
            false => write!(f, "{}: {}", self.field, self.reason),
        }
    }
}

impl DecodeError {
    fn at(path: &Path, error: &serde_json::Error) -> DecodeError {
        let mut decode_error = DecodeError::from(error);
        if !error.is_data() {
            return decode_error;
        }
        // The message about an unknown field already names that field, which is the last segment of the path.
        let skipped = usize::from(decode_error.reason.starts_with("unknown field"));
        for segment in path.iter().take(path.iter().len().saturating_sub(skipped)) {
            if !decode_error.field.is_empty() && !matches!(segment, Segment::Seq { .. }) {
                decode_error.field.push('.');
            }
            decode_error.field.push_str(&segment.to_string());
        }
        // The position adds nothing to the path, and would be wrong for a document that was converted from HCL.
        let position = format!(" at line {} column {}", error.line(), error.column());
        decode_error.reason.truncate(decode_error.reason.trim_end_matches(&position).len());
        decode_error
    }
}

/// Rewords an error without a field path. The message keeps the line and column instead.
impl From<&serde_json::Error> for DecodeError {
    fn from(error: &serde_json::Error) -> DecodeError {
        let message = error.to_string();
        let (cause, position) =
            message.split_at(message.rfind(" at line ").filter(|_| error.line() > 0).unwrap_or(message.len()));
        let cause = reword_type_mismatch(cause).unwrap_or_else(|| cause.to_owned());
        DecodeError { field: String::new(), reason: cause + position }
    }
}

/// Decodes a JSON document in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// The document is not valid text or JSON, or does not have the structure of `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let text = text::decode(bytes).map_err(|error| DecodeError { field: String::new(), reason: error.to_string() })?;
    let mut input = serde_json::Deserializer::from_str(&text);
    let value =
        serde_path_to_error::deserialize(&mut input).map_err(|error| DecodeError::at(error.path(), error.inner()))?;
    input.end().map_err(|error| DecodeError::from(&error))?;
    Ok(value)
}

/// Decodes a value that has already been parsed.
///
/// # Errors
/// The value does not have the structure of `T`.
pub fn decode_value<T: DeserializeOwned>(value: &Value) -> Result<T, DecodeError> {
    // Go through text, so that the binary contains only one deserializer for each `T`.
    decode(value.to_string().as_bytes())
}

/// Rewrites serde's `invalid type: FOUND, expected WANTED` in terms of JSON. Returns `None` for other messages.
fn reword_type_mismatch(message: &str) -> Option<String> {
    let (found, wanted) = message.rsplit_once(", expected ").filter(|_| message.starts_with("invalid "))?;
    let is_struct = wanted.starts_with("struct ");
    let found = match found {
        "invalid type: sequence" => "invalid type: list",
        "invalid type: map" => "invalid type: object",
        // Serde also decodes a struct from a list of its fields, and then complains about the length of the list.
        _ if is_struct && found.starts_with("invalid length ") => "invalid type: list",
        _ => found,
    };
    let wanted = match wanted {
        _ if is_struct => "an object",
        "a map" => "an object",
        "a sequence" => "a list",
        "u8" => "an integer from 0 to 255",
        "u16" => "an integer from 0 to 65535",
        "u32" => "an integer from 0 to 4294967295",
        "u64" | "usize" => "a non-negative integer",
        "i32" | "i64" => "an integer",
        "f32" | "f64" => "a number",
        _ => wanted,
    };
    Some(format!("{found}, expected {wanted}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Plan {
        count: u16,
        labels: BTreeMap<String, String>,
        stages: Vec<Stage>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Stage {
        name: String,
    }

    #[test]
    fn an_error_names_the_field_and_its_json_type() {
        let cases = [
            (r#""x""#, r#"invalid type: string "x", expected an object"#),
            (r#"{"count": []}"#, "count: invalid type: list, expected an integer from 0 to 65535"),
            (r#"{"count": -1}"#, "count: invalid value: integer `-1`, expected an integer from 0 to 65535"),
            (r#"{"labels": 1}"#, "labels: invalid type: integer `1`, expected an object"),
            (r#"{"labels": {"a": {}}}"#, "labels.a: invalid type: object, expected a string"),
            (r#"{"stages": "a, expected u8"}"#, r#"stages: invalid type: string "a, expected u8", expected a list"#),
            (r#"{"stages": [[]]}"#, "stages[0]: invalid type: list, expected an object"),
            (r#"{"stages": [{}]}"#, "stages[0]: missing field `name`"),
            (r#"{"stages": [{"name": 1}]}"#, "stages[0].name: invalid type: integer `1`, expected a string"),
            (r#"{"stages": [{"nme": ""}]}"#, "stages[0]: unknown field `nme`, expected `name`"),
            (r#"{"count": 1, "count": 2}"#, "duplicate field `count`"),
        ];
        for (document, message) in cases {
            assert_eq!(decode::<Plan>(document.as_bytes()).unwrap_err().to_string(), message, "{document}");
        }
    }

    #[test]
    fn a_syntax_error_gives_the_position() {
        for (document, message) in [
            ("{\n\"count\" 1}", "expected `:` at line 2 column 9"),
            ("{} {}", "trailing characters at line 1 column 4"),
        ] {
            assert_eq!(decode::<Plan>(document.as_bytes()).unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn a_document_with_a_bom_or_in_utf16_is_accepted() {
        let text = "\u{feff}{\"count\": 3}\r\n";
        for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            assert_eq!(decode(&bytes), Ok(Plan { count: 3, ..Plan::default() }));
        }
    }
}
