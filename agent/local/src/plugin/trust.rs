//! Text formats of plugin keys and signatures in `plugin_trust`, the API and `.sig` files.
//!
//! Verification is in `plugin::signature`.

use agent_core::signature::{FILE_MAGIC as SIG_FILE, PublicKey, Signature, SignatureError};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The maximum size of a `.sig` file, in bytes.
pub const SIG_FILE_BYTES_MAX: u64 = 1024;

/// Why a string is not a public key, a signature or a `.sig` file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustFormatError {
    /// The key is malformed. Holds up to 80 characters of the string.
    #[error("{0:?} is not a public key: expected 32 bytes in base64, as printed by `lictor plugin keygen`")]
    InvalidKey(String),
    /// The signature is malformed.
    #[error("the signature is not 64 bytes in base64")]
    InvalidSignature,
    /// The file does not consist of the format name, a key and a signature.
    #[error("the file is not a plugin signature: the first word must be {SIG_FILE}")]
    InvalidSigFile,
}

/// Encodes a public key in base64.
pub fn key_text(key: &PublicKey) -> String {
    STANDARD.encode(key.0)
}

/// Parses a base64 public key.
///
/// # Errors
/// The string is not 32 bytes in base64.
pub fn parse_key(text: &str) -> Result<PublicKey, TrustFormatError> {
    let bytes = STANDARD.decode(text.trim()).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    bytes.map(PublicKey).ok_or_else(|| TrustFormatError::InvalidKey(text.chars().take(80).collect()))
}

/// Encodes the 64 bytes of a signature in base64.
pub fn signature_text(signature: &Signature) -> String {
    STANDARD.encode(signature.bytes())
}

/// Parses a signature from two base64 strings: the public key and the 64 signature bytes.
///
/// # Errors
/// The key or the signature is invalid.
pub fn parse_signature(key: &str, signature: &str) -> Result<Signature, TrustFormatError> {
    let key = parse_key(key)?;
    let bytes = STANDARD.decode(signature.trim()).ok().and_then(|bytes| <[u8; 64]>::try_from(bytes).ok());
    let bytes = bytes.ok_or(TrustFormatError::InvalidSignature)?;
    Ok(Signature::new(key, &bytes))
}

/// Returns the contents of a `.sig` file.
pub fn format_sig_file(signature: &Signature) -> String {
    format!("{SIG_FILE} {} {}\n", key_text(&signature.key), signature_text(signature))
}

/// Parses a `.sig` file.
///
/// # Errors
/// The text is not a valid `.sig` file.
pub fn parse_sig_file(text: &str) -> Result<Signature, TrustFormatError> {
    let words: Vec<&str> = text.split_ascii_whitespace().collect();
    match words[..] {
        [SIG_FILE, key, signature] => parse_signature(key, signature),
        _ => Err(TrustFormatError::InvalidSigFile),
    }
}

/// Explains to an operator why a file is not trusted.
pub fn signature_error_message(distrust: &SignatureError) -> String {
    match distrust {
        SignatureError::Unsigned => {
            "the plugin is not signed, and plugin_trust is set: sign it with `lictor plugin sign`, or push it with -key"
                .to_owned()
        }
        SignatureError::Forged => {
            "the plugin's signature does not match its content: sign the file again with `lictor plugin sign`"
                .to_owned()
        }
        SignatureError::Unknown(key) => {
            format!("the plugin is signed by {}, which is not one of the keys of plugin_trust", key_text(key))
        }
    }
}

#[cfg(test)]
mod tests {
    use agent_core::digest::Digest;
    use agent_core::signature::SigningKey;

    use super::*;

    #[test]
    fn keys_and_signatures_round_trip() {
        let signature = SigningKey::from_seed(&[1; 32]).0.sign(&Digest::of(b"file"));
        assert_eq!(parse_sig_file(&format_sig_file(&signature)), Ok(signature));
        assert_eq!(parse_key(&key_text(&signature.key)), Ok(signature.key));
    }

    #[test]
    fn malformed_keys_and_signatures_are_rejected() {
        let key = key_text(&PublicKey([1; 32]));
        for text in ["", "x", SIG_FILE, &format!("{SIG_FILE} {key}"), &format!("{SIG_FILE} {key} {key}")] {
            assert!(parse_sig_file(text).is_err(), "{text}");
        }
        for text in ["", "AAAA", "no base 64"] {
            assert!(parse_key(text).unwrap_err().to_string().contains("is not a public key"));
        }
    }
}
