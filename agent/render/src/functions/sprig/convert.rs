//! Sprig's number, hash, encoding, path and default-value functions.

use std::num::IntErrorKind;

use agent_compat::go;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest;

use super::super::encode::{encode_hex, parse_float};
use super::super::{ANY_ARGUMENT_COUNT, Function, function, variadic_function};
use super::base32;
use crate::data_formats::json;
use crate::language::{FunctionError, Value, format_value};

pub const FUNCTIONS: &[Function] = &[
    variadic_function("add", 0, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Int(given.0.iter().map(to_integer).fold(0, i64::wrapping_add)))
    }),
    function("add1", 1, |_, given| Ok(Value::Int(to_integer(given.value(0)).wrapping_add(1)))),
    function("adler32sum", 1, |_, given| Ok(Value::from(adler32(given.bytes(0)?.bytes()).to_string()))),
    variadic_function("all", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::Bool(given.0.iter().all(Value::is_true)))),
    variadic_function("any", 0, ANY_ARGUMENT_COUNT, |_, given| Ok(Value::Bool(given.0.iter().any(Value::is_true)))),
    function("atoi", 1, |_, given| {
        Ok(Value::Int(given.text(0)?.parse::<i64>().unwrap_or_else(|error| match error.kind() {
            IntErrorKind::PosOverflow => i64::MAX,
            IntErrorKind::NegOverflow => i64::MIN,
            _ => 0,
        })))
    }),
    function("b32dec", 1, |_, given| {
        Ok(Value::from(base32::decode(given.bytes(0)?.bytes()).unwrap_or_else(String::into_bytes)))
    }),
    function("b32enc", 1, |_, given| Ok(Value::from(base32::encode(given.bytes(0)?.bytes())))),
    function("b64dec", 1, |_, given| {
        Ok(Value::from(go::base64::decode(given.bytes(0)?.bytes()).unwrap_or_else(String::into_bytes)))
    }),
    function("b64enc", 1, |_, given| Ok(Value::from(STANDARD.encode(given.bytes(0)?.bytes())))),
    function("base", 1, |_, given| Ok(Value::from(path_base_name(&given.text(0)?)))),
    function("ceil", 1, |_, given| Ok(Value::Float(to_float(given.value(0)).ceil()))),
    function("clean", 1, |_, given| Ok(Value::from(go::clean_path(&given.text(0)?)))),
    variadic_function("coalesce", 0, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(given.0.iter().find(|value| value.is_true()).cloned().unwrap_or(Value::Nil))
    }),
    function("deepEqual", 2, |_, given| Ok(Value::Bool(given.value(0) == given.value(1)))),
    variadic_function("default", 1, ANY_ARGUMENT_COUNT, |_, given| {
        let value = given.value(1);
        Ok(if value.is_true() { value.clone() } else { given.value(0).clone() })
    }),
    function("dir", 1, |_, given| Ok(Value::from(path_directory(&given.text(0)?)))),
    function("div", 2, |_, given| divide_integers(given.value(0), given.value(1), i64::wrapping_div)),
    function("empty", 1, |_, given| Ok(Value::Bool(!given.value(0).is_true()))),
    function("ext", 1, |_, given| {
        let path = given.text(0)?;
        let name = path.rsplit('/').next().unwrap_or_default();
        Ok(Value::from(name.rfind('.').map_or("", |place| &name[place..])))
    }),
    function("fail", 1, |_, given| Err(given.text(0)?.into_owned().into())),
    function("float64", 1, |_, given| Ok(Value::Float(to_float(given.value(0))))),
    function("floor", 1, |_, given| Ok(Value::Float(to_float(given.value(0)).floor()))),
    function("fromJson", 1, |_, given| Ok(json::read(&given.text(0)?).unwrap_or(Value::Nil))),
    function("int", 1, |_, given| Ok(Value::Int(to_integer(given.value(0))))),
    function("int64", 1, |_, given| Ok(Value::Int(to_integer(given.value(0))))),
    function("isAbs", 1, |_, given| Ok(Value::Bool(given.text(0)?.starts_with('/')))),
    function("kindIs", 2, |_, given| Ok(Value::Bool(go_kind_name(given.value(1)) == given.text(0)?))),
    function("kindOf", 1, |_, given| Ok(Value::from(go_kind_name(given.value(0))))),
    variadic_function("max", 1, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Int(given.0.iter().map(to_integer).max().unwrap_or(0)))
    }),
    variadic_function("maxf", 1, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Float(given.0.iter().map(to_float).fold(f64::NEG_INFINITY, f64::max)))
    }),
    variadic_function("min", 1, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Int(given.0.iter().map(to_integer).min().unwrap_or(0)))
    }),
    variadic_function("minf", 1, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Float(given.0.iter().map(to_float).fold(f64::INFINITY, f64::min)))
    }),
    function("mod", 2, |_, given| divide_integers(given.value(0), given.value(1), i64::wrapping_rem)),
    variadic_function("mul", 1, ANY_ARGUMENT_COUNT, |_, given| {
        Ok(Value::Int(given.0.iter().map(to_integer).fold(1, i64::wrapping_mul)))
    }),
    function("mustFromJson", 1, |_, given| Ok(json::read(&given.text(0)?)?)),
    function("mustToJson", 1, |_, given| to_json_string(given.value(0), json::Style::COMPACT)),
    function("mustToPrettyJson", 1, |_, given| to_json_string(given.value(0), json::Style::PRETTY)),
    function("mustToRawJson", 1, |_, given| to_json_string(given.value(0), json::Style::default())),
    variadic_function("round", 2, 3, |_, given| {
        let scale = 10_f64.powi(i32::try_from(given.integer(1)?).unwrap_or(0));
        let threshold = if given.count() == 3 { to_float(given.value(2)) } else { 0.5 };
        let scaled = to_float(given.value(0)) * scale;
        let size = if scaled.abs().fract() >= threshold { scaled.abs().ceil() } else { scaled.abs().floor() };
        Ok(Value::Float(size.copysign(scaled) / scale))
    }),
    function("sha1sum", 1, |_, given| Ok(hex_digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, given.bytes(0)?.bytes()))),
    function("sha256sum", 1, |_, given| Ok(hex_digest(&digest::SHA256, given.bytes(0)?.bytes()))),
    function("sha512sum", 1, |_, given| Ok(hex_digest(&digest::SHA512, given.bytes(0)?.bytes()))),
    function("sub", 2, |_, given| Ok(Value::Int(to_integer(given.value(0)).wrapping_sub(to_integer(given.value(1)))))),
    function("ternary", 3, |_, given| Ok(given.value(if given.value(2).is_true() { 0 } else { 1 }).clone())),
    function("toDecimal", 1, |_, given| {
        Ok(Value::Int(i64::from_str_radix(&format_value(given.value(0)), 8).unwrap_or(0)))
    }),
    function("toJson", 1, |_, given| to_json_or_empty(given.value(0), json::Style::COMPACT)),
    function("toPrettyJson", 1, |_, given| to_json_or_empty(given.value(0), json::Style::PRETTY)),
    function("toRawJson", 1, |_, given| to_json_or_empty(given.value(0), json::Style::default())),
    function("toString", 1, |_, given| Ok(Value::from(format_value(given.value(0))))),
    function("typeIs", 2, |_, given| Ok(Value::Bool(has_type(given.value(1), &given.text(0)?)))),
    function("typeIsLike", 2, |_, given| {
        let wanted = given.text(0)?;
        let value = given.value(1);
        Ok(Value::Bool(has_type(value, &wanted) || has_type(value, &format!("*{wanted}"))))
    }),
    function("typeOf", 1, |_, given| Ok(Value::from(go_type_name(given.value(0))))),
];

/// Values do not record which of Go's integer or list types they would have, so each of these matches.
fn has_type(value: &Value, name: &str) -> bool {
    matches!((value, name), (Value::Int(_), "int64") | (Value::List(_), "[]interface {}"))
        || go_type_name(value) == name
}

fn hex_digest(algorithm: &'static digest::Algorithm, bytes: &[u8]) -> Value {
    encode_hex(digest::digest(algorithm, bytes).as_ref())
}

fn to_json_string(value: &Value, style: json::Style) -> Result<Value, FunctionError> {
    Ok(Value::from(json::write(value, style)?))
}

/// Encodes a value as JSON. Returns an empty string if the value cannot be encoded, as in Sprig. The `must` variants
/// fail instead.
fn to_json_or_empty(value: &Value, style: json::Style) -> Result<Value, FunctionError> {
    Ok(to_json_string(value, style).unwrap_or_else(|_| Value::from("")))
}

/// The Adler-32 checksum (RFC 1950).
fn adler32(bytes: &[u8]) -> u32 {
    let (sum, sums) = bytes.iter().fold((1, 0), |(sum, sums), byte| {
        let sum = (sum + u32::from(*byte)) % 65_521;
        (sum, (sums + sum) % 65_521)
    });
    sums << 16 | sum
}

fn divide_integers(one: &Value, other: &Value, divide: fn(i64, i64) -> i64) -> Result<Value, FunctionError> {
    match to_integer(other) {
        0 => Err("runtime error: integer divide by zero".into()),
        other => Ok(Value::Int(divide(to_integer(one), other))),
    }
}

/// Converts a value to an integer, or to 0 if it is not convertible.
pub fn to_integer(value: &Value) -> i64 {
    match value {
        Value::Int(number) => *number,
        Value::Uint(number) => i64::try_from(*number).unwrap_or(i64::MAX),
        Value::Float(number) => *number as i64,
        Value::Bool(on) => i64::from(*on),
        Value::Text(text) => go::parse_int_literal(&text.chars()).unwrap_or_else(|_| to_float(value) as i64),
        _ => 0,
    }
}

/// Converts a value to a float, or to 0 if it is not convertible.
pub fn to_float(value: &Value) -> f64 {
    match value {
        Value::Float(number) => *number,
        Value::Text(text) => parse_float(&text.chars()).unwrap_or(0.0),
        other => to_integer(other) as f64,
    }
}

fn go_type_name(value: &Value) -> &'static str {
    if matches!(value, Value::Absent | Value::Nil) { "<nil>" } else { value.type_name() }
}

/// Go's name for the value's kind.
fn go_kind_name(value: &Value) -> &'static str {
    match value {
        Value::Absent | Value::Nil => "invalid",
        Value::List(_) => "slice",
        Value::Map(_) => "map",
        Value::Record(record) if record.shape.name.starts_with('*') => "ptr",
        Value::Record(_) | Value::Time(_) => "struct",
        other => other.type_name(),
    }
}

/// The last component of a path.
pub fn path_base_name(path: &str) -> String {
    match path.trim_end_matches('/') {
        "" if path.is_empty() => ".".to_owned(),
        "" => "/".to_owned(),
        path => path.rsplit('/').next().unwrap_or_default().to_owned(),
    }
}

/// A path without its last component.
pub fn path_directory(path: &str) -> String {
    go::clean_path(path.rfind('/').map_or("", |place| &path[..=place]))
}
