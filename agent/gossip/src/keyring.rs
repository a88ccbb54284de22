//! The gossip encryption keyring.
//!
//! The primary key encrypts, and any key decrypts. An empty keyring disables encryption. Error messages match Consul's.
//! Debug output never includes a key.

use std::fmt;

use ring::aead::{AES_128_GCM, AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};
use serde::{Deserialize, Serialize};

/// The maximum number of keys in a keyring.
pub const KEYS_MAX: usize = 16;

/// The nonce size in bytes.
pub(super) const NONCE_BYTES: usize = 12;

/// The encryption overhead in bytes, including the nonce.
pub(super) const ENCRYPTION_OVERHEAD_BYTES: usize = NONCE_BYTES + 16;

/// The HKDF info string for 24-byte keys. It must not change, or members would derive different keys.
const HKDF_INFO: &[u8] = b"lictor gossip AES-256-GCM";

/// A gossip key as the operator supplied it: 16 bytes (AES-128-GCM), 32 bytes (AES-256-GCM) or 24 bytes.
///
/// Consul uses AES-192 for 24-byte keys, which `ring` does not support. Since the protocol is lictor's own, such a key
/// is expanded to an AES-256-GCM key by HKDF-SHA256, with no salt and `HKDF_INFO` as the info. The key is displayed,
/// stored and compared as supplied.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>", into = "Vec<u8>")]
pub struct Key(Vec<u8>);

impl Key {
    /// Creates a key from raw bytes.
    ///
    /// # Errors
    /// The length is not 16, 24 or 32 bytes.
    pub fn new(bytes: &[u8]) -> Result<Key, String> {
        match bytes.len() {
            16 | 24 | 32 => Ok(Key(bytes.to_vec())),
            _ => Err("key size must be 16, 24 or 32 bytes".to_owned()),
        }
    }

    /// Returns a value that identifies the key without revealing it. It has the form of a key, so that it takes a key's
    /// place in messages.
    #[must_use]
    pub fn fingerprint(&self) -> Key {
        Key(digest(&SHA256, &[b"lictor gossip key fingerprint", self.bytes()].concat()).as_ref().to_vec())
    }

    /// Returns the raw bytes, for display in base64 or for the keyring file.
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    fn cipher(&self) -> LessSafeKey {
        let as_written =
            |algorithm| UnboundKey::new(algorithm, &self.0).expect("a key has the length of its algorithm");
        LessSafeKey::new(match self.0.len() {
            16 => as_written(&AES_128_GCM),
            24 => {
                let derived = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
                let derived = derived.expand(&[HKDF_INFO], &AES_256_GCM);
                UnboundKey::from(derived.expect("HKDF can derive 32 bytes"))
            }
            _ => as_written(&AES_256_GCM),
        })
    }
}

impl TryFrom<Vec<u8>> for Key {
    type Error = String;

    fn try_from(bytes: Vec<u8>) -> Result<Key, String> {
        Key::new(&bytes)
    }
}

impl From<Key> for Vec<u8> {
    fn from(key: Key) -> Vec<u8> {
        key.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Key({} bytes)", self.0.len())
    }
}

/// A pool's gossip keys, primary first. Empty if encryption is disabled.
#[derive(Clone, Default)]
pub struct KeyRing {
    keys: Vec<(Key, LessSafeKey)>,
}

impl KeyRing {
    /// Creates a keyring whose first key is the primary. Duplicates and keys beyond [`KEYS_MAX`] are ignored.
    pub fn new(keys: impl IntoIterator<Item = Key>) -> KeyRing {
        let mut ring = KeyRing::default();
        for key in keys {
            if !ring.contains_key(&key) && ring.keys.len() < KEYS_MAX {
                ring.push(key);
            }
        }
        ring
    }

    /// The keys, the primary first.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().map(|(key, _)| key)
    }

    /// Returns the primary key, which encrypts.
    pub fn primary(&self) -> Option<&Key> {
        self.keys().next()
    }

    /// Whether there are no keys, so that encryption is disabled.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Installs a key for decryption. Installing an existing key is not an error.
    ///
    /// # Errors
    /// The keyring is empty or full.
    pub fn install(&mut self, key: Key) -> Result<(), String> {
        self.require_not_empty()?;
        if self.contains_key(&key) {
            return Ok(());
        }
        if self.keys.len() >= KEYS_MAX {
            return Err(format!("keyring is full: remove one of its {KEYS_MAX} keys first"));
        }
        self.push(key);
        Ok(())
    }

    /// Makes an installed key the primary.
    ///
    /// # Errors
    /// The keyring is empty, or the key is not installed.
    pub fn use_key(&mut self, key: &Key) -> Result<(), String> {
        self.require_not_empty()?;
        let at = self.keys().position(|held| held == key).ok_or("Requested key is not in the keyring")?;
        let primary = self.keys.remove(at);
        self.keys.insert(0, primary);
        Ok(())
    }

    /// Removes a key. Removing an absent key is not an error.
    ///
    /// # Errors
    /// The keyring is empty, or the key is the primary.
    pub fn remove(&mut self, key: &Key) -> Result<(), String> {
        self.require_not_empty()?;
        if self.primary() == Some(key) {
            return Err("Removing the primary key is not allowed".to_owned());
        }
        self.keys.retain(|(held, _)| held != key);
        Ok(())
    }

    /// Encrypts `body[start..]` in place with the primary key and appends the tag. Returns `false` if there is no key.
    pub(super) fn seal(&self, nonce: [u8; NONCE_BYTES], clear: &[u8], start: usize, body: &mut Vec<u8>) -> bool {
        let Some((_, cipher)) = self.keys.first() else { return false };
        let nonce = Nonce::assume_unique_for_key(nonce);
        let sealed = cipher.seal_in_place_separate_tag(nonce, Aad::from(clear), &mut body[start..]);
        let tag = sealed.expect("a gossip frame is within the AES-GCM size limit");
        body.extend_from_slice(tag.as_ref());
        true
    }

    /// Returns the plaintext if any key decrypts `sealed`.
    pub(super) fn open(&self, nonce: [u8; NONCE_BYTES], clear: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
        self.keys.iter().find_map(|(_, cipher)| {
            let mut body = sealed.to_vec();
            let nonce = Nonce::assume_unique_for_key(nonce);
            let plain_bytes = cipher.open_in_place(nonce, Aad::from(clear), &mut body).ok()?.len();
            body.truncate(plain_bytes);
            Some(body)
        })
    }

    fn contains_key(&self, key: &Key) -> bool {
        self.keys().any(|held| held == key)
    }

    fn push(&mut self, key: Key) {
        let cipher = key.cipher();
        self.keys.push((key, cipher));
    }

    fn require_not_empty(&self) -> Result<(), String> {
        if self.is_empty() { Err("Keyring is empty (encryption not enabled)".to_owned()) } else { Ok(()) }
    }
}

impl PartialEq for KeyRing {
    fn eq(&self, other: &KeyRing) -> bool {
        self.keys().eq(other.keys())
    }
}

impl Eq for KeyRing {}

impl fmt::Debug for KeyRing {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DERIVED_KEY: [u8; 32] = [
        0xa0, 0x6d, 0xff, 0x72, 0x72, 0x27, 0x4b, 0x85, 0x59, 0xda, 0xf7, 0xa1, 0xc9, 0x54, 0x50, 0x19, 0x79, 0x9e,
        0x98, 0x29, 0xf0, 0xee, 0xc2, 0xa7, 0x89, 0x11, 0xb9, 0x1c, 0xde, 0x1f, 0x50, 0x41,
    ];

    fn key(byte: u8) -> Key {
        Key::new(&[byte; 32]).unwrap()
    }

    #[test]
    fn a_key_must_have_16_24_or_32_bytes() {
        let sizes: Vec<usize> = (0..64).filter(|bytes| Key::new(&vec![0; *bytes]).is_ok()).collect();
        assert_eq!(sizes, [16, 24, 32]);
    }

    #[test]
    fn a_24_byte_key_is_stored_as_given_but_encrypts_with_a_derived_key() {
        let written: Vec<u8> = (0..24).collect();
        let ring = KeyRing::new([Key::new(&written).unwrap()]);
        assert_eq!(ring.primary().map(Key::bytes), Some(&written[..]));
        let mut body = b"text".to_vec();
        assert!(ring.seal([7; NONCE_BYTES], b"label", 0, &mut body));
        assert_eq!(ring.open([7; NONCE_BYTES], b"label", &body).unwrap(), b"text");
        // `DERIVED_KEY` is the expected HKDF-SHA256 output, computed independently of this code. All members must
        // derive the same key, whichever version they run.
        let derived = KeyRing::new([Key::new(&DERIVED_KEY).unwrap()]);
        assert_eq!(derived.open([7; NONCE_BYTES], b"label", &body).unwrap(), b"text");
    }

    #[test]
    fn a_keyring_can_decrypt_with_a_non_primary_key() {
        let old = KeyRing::new([Key::new(&[1; 16]).unwrap()]);
        let both = KeyRing::new([key(2), Key::new(&[1; 16]).unwrap()]);
        let mut body = b"clear text".to_vec();
        assert!(old.seal([7; NONCE_BYTES], b"label", 5, &mut body));
        assert_eq!(both.open([7; NONCE_BYTES], b"label", &body[5..]).unwrap(), b" text");
        assert_eq!(both.open([7; NONCE_BYTES], b"other", &body[5..]), None);
        assert_eq!(both.open([8; NONCE_BYTES], b"label", &body[5..]), None);
        assert_eq!(KeyRing::new([key(2)]).open([7; NONCE_BYTES], b"label", &body[5..]), None);
    }

    #[test]
    fn a_key_can_be_rotated() {
        let mut ring = KeyRing::new([key(1)]);
        assert_eq!(ring.use_key(&key(2)), Err("Requested key is not in the keyring".to_owned()));
        ring.install(key(2)).unwrap();
        ring.install(key(2)).unwrap();
        ring.use_key(&key(2)).unwrap();
        assert_eq!(ring.remove(&key(2)), Err("Removing the primary key is not allowed".to_owned()));
        ring.remove(&key(1)).unwrap();
        ring.remove(&key(1)).unwrap();
        assert_eq!(ring, KeyRing::new([key(2)]));
    }

    #[test]
    fn an_empty_keyring_rejects_changes() {
        let refused = Err("Keyring is empty (encryption not enabled)".to_owned());
        assert_eq!(KeyRing::default().install(key(1)), refused);
        assert_eq!(KeyRing::default().use_key(&key(1)), refused);
        assert_eq!(KeyRing::default().remove(&key(1)), refused);
    }

    #[test]
    fn the_number_of_keys_is_bounded() {
        let mut ring = KeyRing::new((0..=40).map(key));
        assert_eq!(ring.keys().count(), KEYS_MAX);
        assert!(ring.install(key(99)).is_err());
    }

    #[test]
    fn debug_output_hides_the_keys() {
        assert_eq!(format!("{:?}", KeyRing::new([key(65)])), "[Key(32 bytes)]");
    }
}
