//! Writes PEM.

use ::pem::{EncodeConfig, LineEnding, Pem};

/// Encodes one block. Lines end with LF, because certificates are compared as strings.
pub fn encode(label: &str, der: &[u8]) -> String {
    ::pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

#[cfg(test)]
mod tests {
    #[test]
    fn lines_have_64_characters_and_end_with_lf() {
        let expected = format!("-----BEGIN KEY-----\n{}\nAA==\n-----END KEY-----\n", "A".repeat(64));
        assert_eq!(super::encode("KEY", &[0; 49]), expected);
    }
}
