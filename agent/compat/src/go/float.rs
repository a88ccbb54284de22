//! Formats floating-point numbers like Go's `strconv.FormatFloat`.

/// The notation of a formatted number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notation {
    /// `1.5e+06`
    Exponent,
    /// Decimal notation without an exponent, such as `1500000`.
    Plain,
    /// The shorter of `Exponent` and `Plain`: very large and very small numbers get an exponent.
    Shorter,
}

/// The maximum precision that is passed to the standard library. No `f64` has a nonzero digit beyond this many decimal
/// places.
const DIGITS_MAX: usize = 1_100;

/// Formats a number with `precision` fractional digits (significant digits for [`Notation::Shorter`]). Without a
/// precision, uses the fewest digits that identify the number uniquely.
#[must_use]
pub fn format_float(number: f64, notation: Notation, precision: Option<usize>) -> String {
    if number.is_nan() {
        return "NaN".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    match (notation, precision) {
        (Notation::Exponent, None) => normalize_exponent(&format!("{number:e}")),
        (Notation::Exponent, Some(precision)) => {
            let written = format!("{number:.*e}", precision.min(DIGITS_MAX));
            let (digits, exponent) = written.split_once('e').unwrap_or((&written, "0"));
            normalize_exponent(&format!("{digits}{}e{exponent}", padding_zeros(precision)))
        }
        (Notation::Plain, None) => format!("{number}"),
        (Notation::Plain, Some(precision)) => {
            format!("{number:.*}{}", precision.min(DIGITS_MAX), padding_zeros(precision))
        }
        (Notation::Shorter, precision) => {
            let written = match precision {
                None => format!("{number:e}"),
                Some(digits) => {
                    let written = format!("{number:.*e}", (digits.max(1) - 1).min(DIGITS_MAX));
                    let (digits, exponent) = written.split_once('e').unwrap_or((&written, "0"));
                    let short =
                        if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits };
                    format!("{short}e{exponent}")
                }
            };
            let (digits, exponent) = written.split_once('e').unwrap_or((&written, "0"));
            let exponent: i32 = exponent.parse().unwrap_or(0);
            let count = digits.bytes().filter(u8::is_ascii_digit).count();
            // Go uses exponent notation if the exponent is at least `limit`, which is:
            //
            // - 6, if no precision is given.
            // - `count`, the number of significant digits, if it is below the precision and those digits reach the
            //   decimal point. They do in 12.5 (3 significant digits), but not in 1200 (2 significant digits).
            // - The precision, in all other cases.
            let limit = match precision {
                None => 6,
                Some(precision)
                    if precision.max(1) > count && i32::try_from(count).is_ok_and(|count| count > exponent) =>
                {
                    count
                }
                Some(precision) => precision.max(1),
            };
            let is_large = i32::try_from(limit).is_ok_and(|limit| exponent >= limit);
            match exponent < -4 || is_large {
                true => normalize_exponent(&written),
                false => to_plain_notation(digits, exponent),
            }
        }
    }
}

/// Returns the trailing zeros for a precision above `DIGITS_MAX`. They are added separately, because the standard
/// library supports a precision of at most 65,535.
fn padding_zeros(precision: usize) -> String {
    "0".repeat(precision.saturating_sub(DIGITS_MAX))
}

/// Rewrites the exponent with a sign and at least 2 digits.
fn normalize_exponent(written: &str) -> String {
    let (digits, exponent) = written.split_once('e').unwrap_or((written, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |exponent| ('-', exponent));
    format!("{digits}e{sign}{exponent:0>2}")
}

/// Converts a mantissa such as `1.25` and its exponent to plain notation.
fn to_plain_notation(digits: &str, exponent: i32) -> String {
    let (sign, digits) = digits.strip_prefix('-').map_or(("", digits), |digits| ("-", digits));
    let mut plain: String = digits.chars().filter(|digit| *digit != '.').collect();
    let point = match usize::try_from(exponent) {
        Ok(exponent) => exponent + 1,
        Err(_) => {
            plain.insert_str(0, &"0".repeat(exponent.unsigned_abs() as usize));
            1
        }
    };
    while plain.len() < point {
        plain.push('0');
    }
    if plain.len() > point {
        plain.insert(point, '.');
    }
    format!("{sign}{plain}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are the output of Go 1.19.
    #[test]
    fn floats_are_formatted_as_in_go() {
        let shortest = |number| format_float(number, Notation::Shorter, None);
        for (number, expected) in [
            (0.0, "0"),
            (-2.5, "-2.5"),
            (123_456.0, "123456"),
            (1_000_000.0, "1e+06"),
            (1_234_567.5, "1.2345675e+06"),
            (0.000_01, "1e-05"),
            (0.000_12, "0.00012"),
            (1e21, "1e+21"),
        ] {
            assert_eq!(shortest(number), expected);
        }
        let shorter = |number, digits| format_float(number, Notation::Shorter, Some(digits));
        assert_eq!([shorter(1_234.5, 3), shorter(100.0, 3), shorter(2.5, 8)], ["1.23e+03", "100", "2.5"]);
        assert_eq!(format_float(12_345.678, Notation::Exponent, Some(6)), "1.234568e+04");
        assert_eq!(format_float(1e21, Notation::Plain, None), "1000000000000000000000");
        assert_eq!(format_float(0.5, Notation::Plain, Some(70_000)), format!("0.5{}", "0".repeat(69_999)));
        assert_eq!(format_float(0.5, Notation::Exponent, Some(70_000)), format!("5.{}e-01", "0".repeat(70_000)));
        assert_eq!(shorter(0.5, 70_000), "0.5");
    }
}
