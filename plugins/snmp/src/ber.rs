//! Repairs a common mistake in the BER of devices: an unsigned number without the zero byte that keeps its highest bit
//! from being a sign. A strict decoder rejects the whole message once a counter has passed 2^31.

/// The tags of Counter32, Gauge32, TimeTicks and Counter64.
const UNSIGNED_TAGS: [u8; 4] = [0x41, 0x42, 0x43, 0x46];

const CONSTRUCTED_BIT: u8 = 0x20;

/// Deeper than any SNMP message.
const DEPTH_MAX: u8 = 8;

/// Returns the first element of `bytes` with valid unsigned numbers, or `None` if its structure is not understood.
pub fn with_valid_unsigned_numbers(mut bytes: &[u8]) -> Option<Vec<u8>> {
    take_element(&mut bytes, 0)
}

fn take_element(bytes: &mut &[u8], depth: u8) -> Option<Vec<u8>> {
    let tag = *bytes.split_off_first()?;
    let length = take_length(bytes)?;
    let mut content = bytes.split_off(..length)?;
    let mut repaired = Vec::new();
    if tag & CONSTRUCTED_BIT != 0 && depth < DEPTH_MAX {
        while !content.is_empty() {
            repaired.extend(take_element(&mut content, depth + 1)?);
        }
    } else if UNSIGNED_TAGS.contains(&tag) && content.first().is_some_and(|byte| byte & 0x80 != 0) {
        repaired.push(0);
    }
    repaired.extend(content);
    let [high, low] = u16::try_from(repaired.len()).ok()?.to_be_bytes();
    Some([&[tag, 0x82, high, low], &repaired[..]].concat())
}

fn take_length(bytes: &mut &[u8]) -> Option<usize> {
    match *bytes.split_off_first()? {
        short @ 0..=0x7f => Some(short.into()),
        long @ 0x81..=0x84 => {
            let digits = bytes.split_off(..usize::from(long & 0x7f))?;
            Some(digits.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rasn_snmp::v2::VarBind;

    use crate::client::decode;
    use crate::value::Value;

    fn value_of(encoded: &[u8]) -> Value {
        let binding = [&[0x30, 3 + encoded.len() as u8, 0x06, 1, 0x2b], encoded].concat();
        decode::<VarBind>(&binding).unwrap().value.into()
    }

    #[test]
    fn an_unsigned_number_is_read_with_and_without_its_leading_zero() {
        assert_eq!(value_of(&[0x41, 5, 0, 0x80, 0, 0, 1]), Value::Counter32(0x8000_0001));
        assert_eq!(value_of(&[0x41, 4, 0x80, 0, 0, 1]), Value::Counter32(0x8000_0001));
        assert_eq!(value_of(&[0x42, 1, 200]), Value::Text("200".into()));
        assert_eq!(value_of(&[0x46, 8, 255, 255, 255, 255, 255, 255, 255, 255]), Value::Counter64(u64::MAX));
        assert_eq!(value_of(&[0x02, 1, 255]), Value::Text("-1".into()));
    }
}
