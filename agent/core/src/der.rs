//! DER, as far as keys and certificates are read here: elements with a tag, a length and a content.

/// A whole number.
pub const INTEGER: u8 = 0x02;
/// Bits, behind a byte that says how many of the last one are missing.
pub const BITS: u8 = 0x03;
/// Bytes.
pub const BYTES: u8 = 0x04;
/// An object identifier.
pub const NAME: u8 = 0x06;
/// Elements that belong together.
pub const SEQUENCE: u8 = 0x30;
/// Elements without an order.
pub const SET: u8 = 0x31;

/// The content of the element with this tag that DER begins with, and what follows it.
#[must_use]
pub fn element(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (found, rest) = der.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x83 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
        }
        _ => return None,
    };
    (*found == tag).then(|| rest.split_at_checked(length)).flatten()
}

/// What follows an element that may be missing.
#[must_use]
pub fn skip(der: &[u8], tag: u8) -> &[u8] {
    element(der, tag).map_or(der, |(_, rest)| rest)
}

/// The whole first element, with its tag and length, and what follows it.
#[must_use]
pub fn split(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    element(der, tag).map(|(_, rest)| der.split_at(der.len() - rest.len()))
}

/// Encodes an element.
#[must_use]
pub fn field(tag: u8, contents: &[u8]) -> Vec<u8> {
    let mut field = vec![tag];
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => field.push(short),
        _ => {
            let length = contents.len().to_be_bytes();
            let digits = &length[length.iter().take_while(|byte| **byte == 0).count()..];
            field.push(0x80 | digits.len() as u8);
            field.extend(digits);
        }
    }
    field.extend(contents);
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_read_one_after_the_other() {
        let der = [0x30, 3, 0x02, 1, 7, 0x04, 0x81, 1, 9];
        let (numbers, rest) = element(&der, SEQUENCE).expect("it is there");
        assert_eq!(
            (element(numbers, INTEGER), element(rest, BYTES)),
            (Some((&[7][..], &[][..])), Some((&[9][..], &[][..])))
        );
        assert_eq!((element(&der, SET), skip(&der, SEQUENCE), skip(&der, SET)), (None, rest, &der[..]));
        assert_eq!(element(&[0x30, 0x82, 0xff], SEQUENCE), None, "it ends too early");
    }

    #[test]
    fn an_encoded_element_reads_back() {
        for length in [0, 127, 128, 256, 70_000] {
            let contents = vec![7; length];
            assert_eq!(element(&field(BYTES, &contents), BYTES), Some((&contents[..], &[][..])));
        }
    }
}
