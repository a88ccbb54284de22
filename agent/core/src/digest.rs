//! The SHA-256 digest that identifies a plugin file.
//!
//! Configuration, KV keys, URLs and commands all use the format `sha256:<64 hexadecimal digits>`.

use std::fmt;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// The prefix of the text format.
const TEXT_PREFIX: &str = "sha256:";

/// The SHA-256 of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest([u8; 32]);

/// The error for a string that is not a valid digest.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{shown:?} is not a digest: expected \"sha256:\" followed by 64 hexadecimal digits")]
pub struct InvalidDigest {
    /// The first characters of the invalid string, for the error message.
    shown: String,
}

impl Digest {
    /// Hashes a byte slice.
    pub fn of(bytes: &[u8]) -> Digest {
        Digest::of_chunks([bytes])
    }

    /// Hashes a file given as a sequence of chunks.
    pub fn of_chunks<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Digest {
        let mut context = Context::new(&SHA256);
        for piece in pieces {
            context.update(piece);
        }
        Digest::finish(context)
    }

    /// Finalizes a SHA-256 context.
    pub fn finish(context: Context) -> Digest {
        Digest(context.finish().as_ref().try_into().expect("a SHA-256 has 32 bytes"))
    }

    /// Parses `sha256:<hex>` or bare hex digits, ignoring surrounding whitespace.
    ///
    /// # Errors
    /// The text is not a digest. The message describes the expected format.
    pub fn parse(text: &str) -> Result<Digest, InvalidDigest> {
        let text = text.trim();
        let digits = text.strip_prefix(TEXT_PREFIX).unwrap_or(text).as_bytes();
        let bytes = HEXLOWER_PERMISSIVE.decode(digits).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Digest).ok_or_else(|| InvalidDigest { shown: text.chars().take(80).collect() })
    }

    /// The 32 bytes.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the lowercase hex digits without the prefix, as used in file names.
    pub fn hex(&self) -> String {
        HEXLOWER.encode(&self.0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{TEXT_PREFIX}{}", self.hex())
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of FIPS 180-2, B.1.
    const DIGEST_OF_ABC: &str = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    #[test]
    fn chunked_input_has_the_same_digest_as_contiguous_input() {
        assert_eq!(Digest::of(b"abc").to_string(), DIGEST_OF_ABC);
        assert_eq!(Digest::of_chunks([&b"a"[..], b"", b"bc"]), Digest::of(b"abc"));
    }

    #[test]
    fn a_digest_is_parsed_with_or_without_the_sha256_prefix() {
        for text in
            [DIGEST_OF_ABC, &DIGEST_OF_ABC[7..], &DIGEST_OF_ABC[7..].to_uppercase(), &format!(" {DIGEST_OF_ABC}\n")]
        {
            assert_eq!(Digest::parse(text), Ok(Digest::of(b"abc")), "{text:?}");
        }
        for text in [
            "",
            "sha256:",
            "latest",
            &DIGEST_OF_ABC[..70],
            &format!("{DIGEST_OF_ABC}0"),
            &DIGEST_OF_ABC.replace('b', "x"),
            &"é".repeat(32),
        ] {
            assert!(Digest::parse(text).is_err(), "{text:?}");
        }
    }
}
