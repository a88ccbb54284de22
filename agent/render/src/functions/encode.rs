//! Encoding, decoding and hash functions.

use agent_compat::go::{self, StrconvError, parse_bool, strconv_error};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use md5::{Digest, Md5};
use ring::{digest, hmac};

use super::{Function, function};
use crate::data_formats::{json, toml, yaml};
use crate::language::{FunctionError, Value};

pub const FUNCTIONS: &[Function] = &[
    function("base64Decode", 1, |_, given| {
        let decoded = go::base64::decode(given.bytes(0)?.bytes());
        Ok(Value::from(decoded.map_err(|reason| format!("base64Decode: {reason}"))?))
    }),
    function("base64Encode", 1, |_, given| Ok(Value::from(STANDARD.encode(given.bytes(0)?.bytes())))),
    function("base64URLDecode", 1, |_, given| {
        // Map the URL-safe characters to the standard alphabet. `+` and `/` are invalid in URL-safe input, so map them
        // to an invalid character.
        let swapped = |byte: &u8| match byte {
            b'-' => b'+',
            b'_' => b'/',
            b'+' | b'/' => b'!',
            other => *other,
        };
        let text: Vec<u8> = given.bytes(0)?.bytes().iter().map(swapped).collect();
        Ok(Value::from(go::base64::decode(&text).map_err(|reason| format!("base64URLDecode: {reason}"))?))
    }),
    function("base64URLEncode", 1, |_, given| Ok(Value::from(URL_SAFE.encode(given.bytes(0)?.bytes())))),
    function("hmacSHA256Hex", 2, |_, given| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, given.bytes(1)?.bytes());
        Ok(encode_hex(hmac::sign(&key, given.bytes(0)?.bytes()).as_ref()))
    }),
    function("md5sum", 1, |_, given| Ok(encode_hex(&Md5::digest(given.bytes(0)?.bytes())))),
    function("parseBool", 1, |_, given| {
        parse_text_or_default(&given.text(0)?, Value::Bool(false), "parseBool", |text| {
            parse_bool(text).map(Value::Bool).ok_or_else(|| strconv_error("ParseBool", text, StrconvError::Syntax))
        })
    }),
    function("parseFloat", 1, |_, given| {
        parse_text_or_default(&given.text(0)?, Value::Float(0.0), "parseFloat", |text| {
            parse_float(text).map(Value::Float).map_err(|error| strconv_error("ParseFloat", text, error))
        })
    }),
    function("parseInt", 1, |_, given| {
        parse_text_or_default(&given.text(0)?, Value::Int(0), "parseInt", parse_signed_integer)
    }),
    function("parseJSON", 1, |_, given| match &*given.text(0)? {
        "" => Ok(Value::map(std::collections::BTreeMap::new())),
        text => Ok(json::read(text)?),
    }),
    function("parseUint", 1, |_, given| {
        parse_text_or_default(&given.text(0)?, Value::Uint(0), "parseUint", |text| {
            go::parse_uint(text).map(Value::Uint)
        })
    }),
    function("parseYAML", 1, |_, given| match &*given.text(0)? {
        "" => Ok(Value::map(std::collections::BTreeMap::new())),
        text => Ok(yaml::read(text)?),
    }),
    function("sha256Hex", 1, |_, given| {
        Ok(encode_hex(digest::digest(&digest::SHA256, given.bytes(0)?.bytes()).as_ref()))
    }),
    function("toJSON", 1, |_, given| {
        encoding_result_to_value(json::write(given.value(0), json::Style::COMPACT), "toJSON")
    }),
    function("toJSONPretty", 1, |_, given| {
        encoding_result_to_value(json::write(given.value(0), json::Style::PRETTY), "toJSONPretty")
    }),
    function("toTOML", 1, |_, given| encoding_result_to_value(toml::write(given.value(0)), "toTOML")),
    function("toUnescapedJSON", 1, |_, given| {
        encoding_result_to_value(json::write(given.value(0), json::Style::default()), "toUnescapedJSON")
    }),
    function("toUnescapedJSONPretty", 1, |_, given| {
        let style = json::Style { escapes_html: false, ..json::Style::PRETTY };
        encoding_result_to_value(json::write(given.value(0), style), "toUnescapedJSONPretty")
    }),
    function("toYAML", 1, |_, given| Ok(Value::from(yaml::write(given.value(0)).trim()))),
];

/// Encodes bytes as a hexadecimal string.
pub fn encode_hex(bytes: &[u8]) -> Value {
    Value::from(data_encoding::HEXLOWER.encode(bytes))
}

/// Parses `text` with `read`. Returns `empty` for an empty string, because a template sees empty strings until its data
/// has arrived.
fn parse_text_or_default(
    text: &str,
    empty: Value,
    name: &str,
    read: impl Fn(&str) -> Result<Value, String>,
) -> Result<Value, FunctionError> {
    if text.is_empty() {
        return Ok(empty);
    }
    read(text).map_err(|reason| format!("{name}: {reason}").into())
}

/// Parses a decimal number, which may have an underscore between two digits.
pub fn parse_float(text: &str) -> Result<f64, StrconvError> {
    let is_digit = |letter: char| letter.is_ascii_digit();
    let is_between_digits = |(at, _)| text[..at].ends_with(is_digit) && text[at + 1..].starts_with(is_digit);
    if !text.match_indices('_').all(is_between_digits) {
        return Err(StrconvError::Syntax);
    }
    match text.replace('_', "").parse::<f64>() {
        Ok(number) if number.is_infinite() && text.contains(is_digit) => Err(StrconvError::Range),
        parsed => parsed.map_err(|_| StrconvError::Syntax),
    }
}

/// Parses a decimal integer with an optional sign.
pub fn parse_signed_integer(text: &str) -> Result<Value, String> {
    go::atoi(text).map(Value::Int).map_err(|reason| reason.replacen("Atoi", "ParseInt", 1))
}

fn encoding_result_to_value(text: Result<String, String>, name: &str) -> Result<Value, FunctionError> {
    text.map(Value::from).map_err(|reason| format!("{name}: {reason}").into())
}
