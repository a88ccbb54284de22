//! Translates `serde_json` errors to the messages of Go's JSON decoder.
//!
//! The messages must match Go's, because clients print them and scripts search for them.

use serde_json::Value;

use super::quote;

/// Returns Go's message for an `error` from parsing `json`.
#[must_use]
pub fn json_error(json: &str, error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "unexpected end of JSON input".to_owned();
    }
    let text = error.to_string();
    let reason = text.split(" at line ").next().unwrap_or_default();
    let Some((before, found)) = split_at_invalid_character(json, error) else {
        return text;
    };
    let context = match reason {
        "expected value" => "looking for beginning of value",
        "expected ident" => {
            return format!("invalid character {} {}", quote_character(found), describe_partial_literal(before));
        }
        "key must be a string" => "looking for beginning of object key string",
        "trailing comma" if found == '}' => "looking for beginning of object key string",
        "trailing comma" => "looking for beginning of value",
        "trailing characters" => "after top-level value",
        "expected `:`" => "after object key",
        "expected `,` or `}`" => "after object key:value pair",
        "expected `,` or `]`" => "after array element",
        "invalid escape" => "in string escape code",
        "invalid number" => describe_partial_number(before),
        "recursion limit exceeded" => return "exceeded max depth".to_owned(),
        reason if reason.starts_with("control character") => "in string literal",
        _ => return text,
    };
    format!("invalid character {} {context}", quote_character(found))
}

/// Returns Go's message for a document or list item that is not of type `go_type`.
#[must_use]
pub fn json_type_error(value: &Value, go_type: &str) -> String {
    format!("json: cannot unmarshal {} into Go value of type {go_type}", json_kind(value))
}

/// Returns Go's message for a field of the wrong type. `field` includes its struct type, as in `Entry.flags`.
#[must_use]
pub fn format_json_field_error(value: &Value, field: &str, go_type: &str) -> String {
    // If an integer field rejects a number, include the number in the message, because the problem is the value and not
    // its JSON type.
    let digits = match value {
        Value::Number(number) if matches!(go_type, "int" | "int64" | "uint" | "uint64") => format!(" {number}"),
        _ => String::new(),
    };
    format!("json: cannot unmarshal {}{digits} into Go struct field {field} of type {go_type}", json_kind(value))
}

/// Returns the name that Go's decoder uses for a value's type.
#[must_use]
pub fn json_kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

/// Returns the input that precedes the invalid character, together with that character.
fn split_at_invalid_character<'a>(json: &'a str, error: &serde_json::Error) -> Option<(&'a str, char)> {
    let start: usize = json.split_inclusive('\n').take(error.line().checked_sub(1)?).map(str::len).sum();
    // For an unexpected line feed, `serde_json` reports the start of the next line. Subtracting 1 then gives the
    // position of the line feed.
    let at = (start + error.column()).checked_sub(1)?;
    let (before, rest) = json.split_at_checked(at)?;
    Some((before, rest.chars().next()?))
}

/// Describes the expected next character of a partial literal such as `true`.
fn describe_partial_literal(before: &str) -> String {
    let begun = before.rsplit(|letter: char| !letter.is_ascii_lowercase()).next().unwrap_or_default();
    let word = match begun.chars().next() {
        Some('t') => "true",
        Some('f') => "false",
        _ => "null",
    };
    let next = word.get(begun.len()..).and_then(|rest| rest.chars().next()).unwrap_or_default();
    format!("in literal {word} (expecting {})", quote_character(next))
}

/// Describes the incomplete part of a number.
fn describe_partial_number(before: &str) -> &'static str {
    let before = before.strip_suffix(['+', '-']).filter(|number| number.ends_with(['e', 'E'])).unwrap_or(before);
    match before.chars().next_back() {
        Some('.') => "after decimal point in numeric literal",
        Some('e' | 'E') => "in exponent of numeric literal",
        _ => "in numeric literal",
    }
}

/// Puts a character in single quotes. For a non-ASCII character, Go shows only the first byte (`ï` for a byte order
/// mark). This function shows the whole character, which is more useful.
fn quote_character(found: char) -> String {
    match found {
        '"' => "'\"'".to_owned(),
        '\'' => r"'\''".to_owned(),
        found => quote(found.encode_utf8(&mut [0; 4])).replace('"', "'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected messages are those of `consul kv import` in Consul 1.8.7, except for the input with a byte order
    /// mark.
    #[test]
    fn syntax_error_messages_are_the_same_as_in_go() {
        for (json, expected) in [
            ("[", "unexpected end of JSON input"),
            ("x", "invalid character 'x' looking for beginning of value"),
            ("nonsense", "invalid character 'o' in literal null (expecting 'u')"),
            ("{\"a\": }", "invalid character '}' looking for beginning of value"),
            ("{\n\"a\": tru,", "invalid character ',' in literal true (expecting 'e')"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[1,]", "invalid character ']' looking for beginning of value"),
            ("[\u{feff}]", r"invalid character '\ufeff' looking for beginning of value"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\": 1 \"b\"}", "invalid character '\"' after object key:value pair"),
            ("{\"a\": 1,}", "invalid character '}' looking for beginning of object key string"),
            ("{a: 1}", "invalid character 'a' looking for beginning of object key string"),
            ("{'a': 1}", r"invalid character '\'' looking for beginning of object key string"),
            ("1 x", "invalid character 'x' after top-level value"),
            (r#""\x""#, "invalid character 'x' in string escape code"),
            ("\"a\nb\"", r"invalid character '\n' in string literal"),
            ("\"a\u{1}b\"", r"invalid character '\x01' in string literal"),
            ("[-]", "invalid character ']' in numeric literal"),
            ("1.x", "invalid character 'x' after decimal point in numeric literal"),
            ("1ex", "invalid character 'x' in exponent of numeric literal"),
            ("[1e+]", "invalid character ']' in exponent of numeric literal"),
        ] {
            let error = serde_json::from_str::<Value>(json).unwrap_err();
            assert_eq!(json_error(json, &error), expected, "{json}");
        }
    }

    #[test]
    fn type_error_messages_are_the_same_as_in_go() {
        let prefix = "json: cannot unmarshal";
        assert_eq!(
            json_type_error(&Value::from("x"), "api.TxnOps"),
            format!("{prefix} string into Go value of type api.TxnOps")
        );
        for (value, go_type, expected) in [
            (Value::from(1.5), "int", "number 1.5 into Go struct field A.B of type int"),
            (Value::from(-1), "uint64", "number -1 into Go struct field A.B of type uint64"),
            (Value::from(5), "string", "number into Go struct field A.B of type string"),
            (Value::from(true), "uint64", "bool into Go struct field A.B of type uint64"),
        ] {
            assert_eq!(format_json_field_error(&value, "A.B", go_type), format!("{prefix} {expected}"));
        }
    }
}
