//! Ed25519 signatures of plugin files.
//!
//! The signed message is [`DOMAIN_SEPARATION_PREFIX`] followed by the 32-byte SHA-256 digest, so a signature cannot be
//! reused for another purpose. The caller supplies random seeds and handles key files.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The domain separation prefix of the signed message.
pub const DOMAIN_SEPARATION_PREFIX: &[u8] = b"lictor plugin signature v1\0";

/// The first word of a `.sig` file. The public key and the signature follow in base64.
pub const FILE_MAGIC: &str = "lictor-plugin-signature-v1";

/// The bytes that precede the seed in the PKCS#8 encoding of an Ed25519 key (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// An Ed25519 public key that identifies a signer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

/// A signature and its claimed signer. The signature must be verified before the signer is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The claimed signer.
    pub key: PublicKey,
    /// The two 32-byte halves of the signature: R and S of RFC 8032.
    pub halves: [[u8; 32]; 2],
}

impl Signature {
    /// Creates a signature from its 64 bytes.
    pub fn new(key: PublicKey, bytes: &[u8; 64]) -> Signature {
        let (r, s) = bytes.split_at(32);
        let half = |half: &[u8]| half.try_into().expect("64 bytes have two halves of 32");
        Signature { key, halves: [half(r), half(s)] }
    }

    /// Decodes the base64 of a public key and of a signature.
    pub fn from_base64(key: &str, signature: &str) -> Option<Signature> {
        let key = PublicKey(STANDARD.decode(key).ok()?.try_into().ok()?);
        Some(Signature::new(key, &STANDARD.decode(signature).ok()?.try_into().ok()?))
    }

    /// Decodes a `.sig` file.
    pub fn from_file(text: &str) -> Option<Signature> {
        match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [FILE_MAGIC, key, signature] => Signature::from_base64(key, signature),
            _ => None,
        }
    }

    /// Returns the 64 bytes of the signature.
    pub fn bytes(&self) -> [u8; 64] {
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&self.halves[0]);
        bytes[32..].copy_from_slice(&self.halves[1]);
        bytes
    }

    /// Whether this is a valid signature of the file whose digest is `digest`. It is checked against the public key
    /// that the signature itself contains.
    pub fn is_valid_for(&self, digest: &Digest) -> bool {
        self.is_valid_with_prefix(DOMAIN_SEPARATION_PREFIX, digest)
    }

    /// Like [`Signature::is_valid_for`], but uses `prefix` as the domain separation prefix.
    pub fn is_valid_with_prefix(&self, prefix: &[u8], digest: &Digest) -> bool {
        // The all-zero key is rejected below, because anyone can forge signatures for it. An operator may have
        // configured that key as a placeholder.
        let key = UnparsedPublicKey::new(&ED25519, self.key.0);
        self.key.0 != [0; 32] && key.verify(&message_to_sign(prefix, digest), &self.bytes()).is_ok()
    }
}

/// The reason a file is not trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignatureError {
    /// The file has no signature.
    Unsigned,
    /// The signature does not match its key or the file.
    Forged,
    /// The signature is valid, but its key is not trusted.
    Unknown(PublicKey),
}

/// Verifies a file's signature. A signature that is present must always be valid. If `trusted` is not empty, the file
/// must be signed by one of those keys.
///
/// # Errors
/// The file is not trusted, for the reason in [`SignatureError`].
pub fn check_file_signature(
    digest: &Digest,
    signature: Option<&Signature>,
    trusted: &[PublicKey],
) -> Result<(), SignatureError> {
    match signature {
        Some(signature) if !signature.is_valid_for(digest) => Err(SignatureError::Forged),
        Some(signature) if !trusted.is_empty() && !trusted.contains(&signature.key) => {
            Err(SignatureError::Unknown(signature.key))
        }
        None if !trusted.is_empty() => Err(SignatureError::Unsigned),
        Some(_) | None => Ok(()),
    }
}

/// An Ed25519 private key.
pub struct SigningKey(Ed25519KeyPair);

/// The error for input that is not an Ed25519 key in PKCS#8 format.
#[derive(Debug, thiserror::Error)]
#[error("not an ed25519 key in PKCS#8 format: {0}")]
pub struct InvalidSigningKey(ring::error::KeyRejected);

impl SigningKey {
    /// Derives a key from a secret, random 32-byte seed. Also returns the key's PKCS#8 encoding (RFC 8410).
    pub fn from_seed(seed: &[u8; 32]) -> (SigningKey, Vec<u8>) {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a valid Ed25519 seed");
        (SigningKey(pair), [&PKCS8_PREFIX[..], seed].concat())
    }

    /// Parses a PKCS#8 key, with or without the embedded public key.
    ///
    /// # Errors
    /// The input is not an Ed25519 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<SigningKey, InvalidSigningKey> {
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der);
        pair.map(SigningKey).map_err(InvalidSigningKey)
    }

    /// Returns the public key.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key().as_ref().try_into().expect("an ed25519 key has 32 bytes"))
    }

    /// Signs the file whose digest is `digest`.
    pub fn sign(&self, digest: &Digest) -> Signature {
        self.sign_with_prefix(DOMAIN_SEPARATION_PREFIX, digest)
    }

    /// Like [`SigningKey::sign`], but uses `prefix` as the domain separation prefix.
    pub fn sign_with_prefix(&self, prefix: &[u8], digest: &Digest) -> Signature {
        let signature = self.0.sign(&message_to_sign(prefix, digest));
        Signature::new(self.public(), signature.as_ref().try_into().expect("an ed25519 signature has 64 bytes"))
    }
}

fn message_to_sign(prefix: &[u8], digest: &Digest) -> Vec<u8> {
    [prefix, digest.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(letter: u8) -> SigningKey {
        SigningKey::from_seed(&[letter; 32]).0
    }

    #[test]
    fn a_signing_key_can_be_restored_from_its_pkcs8_encoding() {
        let (key, pkcs8) = SigningKey::from_seed(&[7; 32]);
        let read = SigningKey::from_pkcs8(&pkcs8).unwrap();
        assert_eq!(read.public(), key.public());
        assert!(SigningKey::from_pkcs8(&pkcs8[1..]).is_err());
    }

    #[test]
    fn no_signature_is_valid_for_the_key_of_all_zeros() {
        // With the all-zero key, Ed25519 accepts this all-zero signature for about 25% of messages.
        let forged = Signature::new(PublicKey([0; 32]), &[0; 64]);
        assert!(!(0..=u8::MAX).any(|number| forged.is_valid_for(&Digest::of(&[number]))));
    }

    #[test]
    fn a_signature_is_valid_only_for_its_file_and_key() {
        let file = Digest::of(b"file");
        let other = Digest::of(b"other");
        let good = key(1).sign(&file);
        let mut bent = good;
        bent.halves[1][0] ^= 1;
        let foreign = Signature { key: key(2).public(), ..good };
        let trusted = [key(1).public()];
        for (signature, digest, trusted, expected) in [
            (Some(good), file, &trusted[..], Ok(())),
            (Some(good), file, &[], Ok(())),
            (None, file, &[], Ok(())),
            (None, file, &trusted, Err(SignatureError::Unsigned)),
            (Some(good), other, &trusted, Err(SignatureError::Forged)),
            (Some(good), other, &[], Err(SignatureError::Forged)),
            (Some(bent), file, &trusted, Err(SignatureError::Forged)),
            (Some(foreign), file, &trusted, Err(SignatureError::Forged)),
            (Some(key(2).sign(&file)), file, &trusted, Err(SignatureError::Unknown(key(2).public()))),
        ] {
            assert_eq!(check_file_signature(&digest, signature.as_ref(), trusted), expected);
        }
    }

    #[test]
    fn a_signature_made_without_the_domain_separation_prefix_is_invalid() {
        let file = Digest::of(b"file");
        let bare = key(1).0.sign(file.as_bytes());
        let bare = Signature::new(key(1).public(), bare.as_ref().try_into().unwrap());
        assert!(!bare.is_valid_for(&file), "a signature of the digest alone was made for something else");
    }
}
