//! A minimal DER parser that extracts a certificate's validity period (RFC 5280, section 4.1).

use lictor_plugin::{Context, Result, bail};

const INTEGER: u8 = 0x02;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;

/// Returns the start and end of the validity period, in Unix seconds.
pub fn parse_validity_period(certificate: &[u8]) -> Result<(i64, i64)> {
    let (certificate, _) = parse_der_element(certificate, SEQUENCE)?;
    let (mut fields, _) = parse_der_element(certificate, SEQUENCE)?;
    if fields.first() == Some(&VERSION) {
        fields = parse_der_element(fields, VERSION)?.1;
    }
    // Skip the serial number, the signature algorithm and the issuer.
    for tag in [INTEGER, SEQUENCE, SEQUENCE] {
        fields = parse_der_element(fields, tag)?.1;
    }
    let (validity, _) = parse_der_element(fields, SEQUENCE)?;
    let (start, rest) = parse_der_time(validity)?;
    let (end, _) = parse_der_time(rest)?;
    Ok((start, end))
}

/// Parses an element with this tag. Returns its contents and the remaining bytes.
fn parse_der_element(bytes: &[u8], tag: u8) -> Result<(&[u8], &[u8])> {
    let (head, rest) = bytes.split_at_checked(2).context("the certificate is truncated")?;
    if head[0] != tag {
        bail!("the data is not an X.509 certificate");
    }
    let (length, rest) = match head[1] {
        short @ 0..=0x7f => (usize::from(short), rest),
        long @ 0x81..=0x83 => {
            let (digits, rest) =
                rest.split_at_checked(usize::from(long & 0x7f)).context("the certificate is truncated")?;
            (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
        }
        _ => bail!("the data is not an X.509 certificate"),
    };
    rest.split_at_checked(length).context("the certificate is truncated")
}

fn parse_der_time(bytes: &[u8]) -> Result<(i64, &[u8])> {
    let tag = *bytes.first().context("the certificate is truncated")?;
    let (text, rest) = parse_der_element(bytes, tag)?;
    let text =
        std::str::from_utf8(text).ok().filter(|text| text.is_ascii()).context("a validity date is not valid UTF-8")?;
    let (year, text) = match tag {
        // Two-digit years cover 1950 to 2049.
        UTC_TIME => text
            .split_at_checked(2)
            .map(|(year, text)| (parse_date_digits(year).map(|year| year + if year < 50 { 2000 } else { 1900 }), text)),
        GENERALIZED_TIME => text.split_at_checked(4).map(|(year, text)| (parse_date_digits(year), text)),
        _ => bail!("the validity period is missing"),
    }
    .context("a validity date is truncated")?;
    if text.len() != 11 || !text.ends_with('Z') {
        bail!("a validity date has an unsupported format");
    }
    let mut parts = [0; 5];
    for (place, part) in parts.iter_mut().enumerate() {
        *part = parse_date_digits(&text[place * 2..place * 2 + 2])?;
    }
    let [month, day, hour, minute, second] = parts;
    Ok((((days_since_unix_epoch(year?, month, day) * 24 + hour) * 60 + minute) * 60 + second, rest))
}

fn parse_date_digits(digits: &str) -> Result<i64> {
    if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        bail!("a validity date contains non-digit characters");
    }
    digits.parse().context("a validity date is truncated")
}

/// Converts a Gregorian date to days since 1970 (Howard Hinnant's `days_from_civil`).
fn days_since_unix_epoch(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let era = year.div_euclid(400);
    let year_of_era = year.rem_euclid(400);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_times_are_parsed_as_unix_seconds() {
        let cases: [(u8, &str, i64); 4] = [
            (UTC_TIME, "700101000000Z", 0),
            (UTC_TIME, "491231235959Z", 2_524_607_999),
            (GENERALIZED_TIME, "20500101000000Z", 2_524_608_000),
            (UTC_TIME, "240229120000Z", 1_709_208_000),
        ];
        for (tag, text, expected) in cases {
            let bytes = [&[tag, text.len() as u8], text.as_bytes()].concat();
            assert_eq!(parse_der_time(&bytes).expect("a time").0, expected, "{text}");
        }
    }

    #[test]
    fn malformed_certificates_are_rejected() {
        for bytes in [&[][..], &[0x30], &[0x30, 0x84, 1, 1, 1, 1], &[0x30, 2, 0x30, 0], &[0xff; 40]] {
            assert!(parse_validity_period(bytes).is_err(), "{bytes:?}");
        }
    }
}
