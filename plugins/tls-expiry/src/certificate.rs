//! A minimal DER parser that extracts a certificate's names and validity period (RFC 5280, section 4.1). It ignores all
//! other fields, so it also accepts the nonconforming certificates of old devices.

use lictor_plugin::{Context, Result, bail};

const INTEGER: u8 = 0x02;
const OBJECT_IDENTIFIER: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const VERSION_TAG: u8 = 0xa0;

/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 0x04, 0x03];

/// The maximum length of a name in the check's output, in characters.
const NAME_CHARS_MAX: usize = 64;

pub struct Certificate<'a> {
    pub issuer: Name<'a>,
    pub subject: Name<'a>,
    /// The start of the validity period, in Unix seconds.
    pub start: i64,
    /// The end of the validity period, in Unix seconds.
    pub end: i64,
}

impl Certificate<'_> {
    pub fn parse(certificate: &[u8]) -> Result<Certificate<'_>> {
        let (certificate, _) = parse_der_element(certificate, SEQUENCE)?;
        let (mut fields, _) = parse_der_element(certificate, SEQUENCE)?;
        if fields.first() == Some(&VERSION_TAG) {
            fields = parse_der_element(fields, VERSION_TAG)?.1;
        }
        // Skip the serial number and the signature algorithm.
        for tag in [INTEGER, SEQUENCE] {
            fields = parse_der_element(fields, tag)?.1;
        }
        let (issuer, fields) = parse_der_element(fields, SEQUENCE)?;
        let (validity, fields) = parse_der_element(fields, SEQUENCE)?;
        let (subject, _) = parse_der_element(fields, SEQUENCE)?;
        let (start, rest) = parse_der_time(validity)?;
        let (end, _) = parse_der_time(rest)?;
        Ok(Certificate { issuer: Name(issuer), subject: Name(subject), start, end })
    }
}

/// The contents of a distinguished name.
#[derive(Clone, Copy)]
pub struct Name<'a>(pub &'a [u8]);

impl<'a> Name<'a> {
    /// Returns the common name, or the last attribute if there is no common name.
    pub fn short_name(self) -> String {
        let common = self.attributes().filter(|(kind, _)| *kind == COMMON_NAME).last();
        let (_, value) = common.or_else(|| self.attributes().last()).unwrap_or_default();
        // Dropping the zero bytes makes the Latin letters of a UTF-16 name readable.
        String::from_utf8_lossy(value).chars().filter(|letter| *letter != '\0').take(NAME_CHARS_MAX).collect()
    }

    /// Compares two names, ignoring the string type and the letter case, as TLS clients do.
    pub fn matches(self, other: Name<'_>) -> bool {
        let mut others = other.attributes();
        let is_next = |(kind, value): (&[u8], &[u8])| {
            others.next().is_some_and(|next| next.0 == kind && next.1.eq_ignore_ascii_case(value))
        };
        self.attributes().all(is_next) && others.next().is_none()
    }

    /// Returns the type and value of the first attribute in each component (relative distinguished name) of this name.
    fn attributes(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let component;
            (component, rest) = parse_der_element(rest, SET).ok()?;
            let (attribute, _) = parse_der_element(component, SEQUENCE).ok()?;
            let (kind, value) = parse_der_element(attribute, OBJECT_IDENTIFIER).ok()?;
            Some((kind, parse_der_element(value, *value.first()?).ok()?.0))
        })
    }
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
            assert!(Certificate::parse(bytes).is_err(), "{bytes:?}");
        }
    }
}
