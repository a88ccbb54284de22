//! Parses integers like Go's `strconv`, with the same error messages.

use std::num::IntErrorKind;

use super::quote;

/// Why a string could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StrconvError {
    /// The syntax is invalid.
    #[error("invalid syntax")]
    Syntax,
    /// The value is out of range for the type.
    #[error("value out of range")]
    Range,
}

/// Formats the error of a `strconv` function, such as `strconv.Atoi: parsing "x": invalid syntax`.
#[must_use]
pub fn strconv_error(function: &str, text: &str, fault: StrconvError) -> String {
    format!("strconv.{function}: parsing {}: {fault}", quote(text))
}

/// Parses an unsigned decimal integer (`ParseUint`).
///
/// # Errors
/// The input is invalid or out of range. [`strconv_error`] formats the message.
pub fn parse_uint(text: &str) -> Result<u64, String> {
    parse_digits(text, 10).map_err(|fault| strconv_error("ParseUint", text, fault))
}

/// Parses a decimal integer with an optional sign (`Atoi`).
///
/// # Errors
/// The input is invalid or out of range. [`strconv_error`] formats the message.
pub fn atoi(text: &str) -> Result<i64, String> {
    parse_with_sign(text, |text| parse_digits(text, 10)).map_err(|fault| strconv_error("Atoi", text, fault))
}

/// Parses an unsigned Go integer literal: `0x`, `0o`, `0b` or a leading zero sets the base, and underscores separate
/// digits.
///
/// # Errors
/// Returns only the kind of error, because each caller formats its own message.
pub fn parse_uint_literal(text: &str) -> Result<u64, StrconvError> {
    let lower = text.to_ascii_lowercase();
    let (radix, body) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    // An underscore is allowed only between digits, or between the base prefix and the first digit.
    let has_base = body.len() < lower.len();
    if body.ends_with('_') || body.contains("__") || (body.starts_with('_') && !has_base) {
        return Err(StrconvError::Syntax);
    }
    parse_digits(&body.replace('_', ""), radix)
}

/// Parses a Go integer literal with an optional sign.
///
/// # Errors
/// Fails with the same kinds of error as [`parse_uint_literal`].
pub fn parse_int_literal(text: &str) -> Result<i64, StrconvError> {
    parse_with_sign(text, parse_uint_literal)
}

fn parse_with_sign(text: &str, unsigned: impl Fn(&str) -> Result<u64, StrconvError>) -> Result<i64, StrconvError> {
    let magnitude = |text| unsigned(text).map(i128::from);
    let number = match text.strip_prefix('-') {
        Some(text) => -magnitude(text)?,
        None => magnitude(text.strip_prefix('+').unwrap_or(text))?,
    };
    i64::try_from(number).map_err(|_| StrconvError::Range)
}

fn parse_digits(text: &str, radix: u32) -> Result<u64, StrconvError> {
    // Rust accepts a plus sign here, but Go does not.
    if text.starts_with('+') {
        return Err(StrconvError::Syntax);
    }
    u64::from_str_radix(text, radix).map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow => StrconvError::Range,
        _ => StrconvError::Syntax,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_decimal_numbers_are_rejected_as_in_go() {
        assert_eq!(parse_uint("18446744073709551615"), Ok(u64::MAX));
        assert_eq!((atoi("-5"), atoi("+5")), (Ok(-5), Ok(5)));
        for (text, fault) in [
            ("", "invalid syntax"),
            ("x", "invalid syntax"),
            ("-1", "invalid syntax"),
            ("+1", "invalid syntax"),
            ("0x1", "invalid syntax"),
            ("18446744073709551616", "value out of range"),
        ] {
            assert_eq!(parse_uint(text), Err(format!("strconv.ParseUint: parsing \"{text}\": {fault}")));
        }
        for (text, fault) in [("--1", StrconvError::Syntax), ("9223372036854775808", StrconvError::Range)] {
            assert_eq!(atoi(text), Err(strconv_error("Atoi", text, fault)));
        }
    }

    /// `consul kv put -flags` of Consul 1.8.7 accepts and rejects the same inputs.
    #[test]
    fn integer_literals_are_parsed_as_in_go() {
        for (text, expected) in [
            ("80", Ok(80)),
            ("-5", Ok(-5)),
            ("+80", Ok(80)),
            ("0x50", Ok(80)),
            ("0X_50", Ok(80)),
            ("0x5_0", Ok(80)),
            ("0o120", Ok(80)),
            ("0b1010000", Ok(80)),
            ("0120", Ok(80)),
            ("0_120", Ok(80)),
            ("8_0", Ok(80)),
            ("0", Ok(0)),
            ("-0", Ok(0)),
            ("9223372036854775807", Ok(i64::MAX)),
            ("-9223372036854775808", Ok(i64::MIN)),
            ("9223372036854775808", Err(StrconvError::Range)),
            ("99999999999999999999x", Err(StrconvError::Range)),
            ("", Err(StrconvError::Syntax)),
            (" 80", Err(StrconvError::Syntax)),
            ("_80", Err(StrconvError::Syntax)),
            ("80_", Err(StrconvError::Syntax)),
            ("8__0", Err(StrconvError::Syntax)),
            ("0x", Err(StrconvError::Syntax)),
            ("--5", Err(StrconvError::Syntax)),
            ("+-5", Err(StrconvError::Syntax)),
            ("09", Err(StrconvError::Syntax)),
        ] {
            assert_eq!(parse_int_literal(text), expected, "{text:?}");
        }
        assert_eq!(
            (parse_uint_literal("18446744073709551615"), parse_uint_literal("+1")),
            (Ok(u64::MAX), Err(StrconvError::Syntax))
        );
    }
}
