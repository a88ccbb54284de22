//! Padded RFC 4648 Base32. The `data-encoding` crate is not used because it accepts input that Go rejects.

const ALPHABET: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/// Encodes bytes as Base32, with eight characters for every five bytes.
pub fn encode(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len().div_ceil(5) * 8);
    for group in bytes.chunks(5) {
        let letters = (group.len() * 8).div_ceil(5);
        let bits = group.iter().fold(0, |bits, byte| bits << 8 | u64::from(*byte)) << (8 * (5 - group.len()));
        for place in 0..8 {
            let letter = ALPHABET[(bits >> (35 - 5 * place) & 31) as usize];
            out.push(if place < letters { char::from(letter) } else { '=' });
        }
    }
    out
}

/// Decodes a string, skipping line breaks.
///
/// # Errors
/// Returns `illegal base32 data at input byte N` if the input is invalid.
pub fn decode(text: &[u8]) -> Result<Vec<u8>, String> {
    let illegal = |at: usize| format!("illegal base32 data at input byte {at}");
    let symbols: Vec<(usize, u8)> =
        text.iter().copied().enumerate().filter(|(_, symbol)| !matches!(symbol, b'\r' | b'\n')).collect();
    let mut out = Vec::with_capacity(symbols.len() / 8 * 5);
    let mut groups = symbols.chunks(8).peekable();
    while let Some(group) = groups.next() {
        let letters = group.iter().take_while(|(_, symbol)| *symbol != b'=').count();
        let mut bits = 0;
        for (at, symbol) in &group[..letters] {
            let value = ALPHABET.iter().position(|letter| letter == symbol).ok_or_else(|| illegal(*at))?;
            bits = bits << 5 | value as u64;
        }
        let is_padded = group[letters..].iter().all(|(_, symbol)| *symbol == b'=') && groups.peek().is_none();
        if group.len() < 8 || letters < 8 && !(is_padded && matches!(letters, 2 | 4 | 5 | 7)) {
            return Err(illegal(group[0].0));
        }
        bits <<= 5 * (8 - letters);
        out.extend_from_slice(&bits.to_be_bytes()[3..3 + letters * 5 / 8]);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The test vectors from RFC 4648.
    #[test]
    fn the_rfc_4648_test_vectors_are_encoded_and_decoded() {
        for (text, encoded) in [
            ("", ""),
            ("f", "MY======"),
            ("fo", "MZXQ===="),
            ("foo", "MZXW6==="),
            ("foob", "MZXW6YQ="),
            ("fooba", "MZXW6YTB"),
            ("foobar", "MZXW6YTBOI======"),
        ] {
            assert_eq!(encode(text.as_bytes()), encoded);
            assert_eq!(decode(encoded.as_bytes()), Ok(text.as_bytes().to_vec()));
        }
    }

    #[test]
    fn a_decoding_error_includes_the_input_offset() {
        for (text, at) in
            [("my======", 0), ("MZXW6YT1", 7), ("MZXW6YTBOI", 8), ("M=======", 0), ("MY======MY======", 0)]
        {
            assert_eq!(decode(text.as_bytes()), Err(format!("illegal base32 data at input byte {at}")), "{text}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_unchanged_after_encoding_and_decoding(bytes in prop::collection::vec(any::<u8>(), 0..50)) {
            prop_assert_eq!(decode(encode(&bytes).as_bytes()), Ok(bytes));
        }
    }
}
