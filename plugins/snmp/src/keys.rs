//! The algorithms of SNMPv3: key derivation and HMAC (RFC 3414, RFC 7860), DES (RFC 3414) and AES (RFC 3826).

use aes::cipher::block_padding::{NoPadding, ZeroPadding};
use aes::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use hmac::digest::DynDigest;
use hmac::{Hmac, Mac};
use lictor_plugin::key_derivation::{Algorithm, hash_repeated};
use lictor_plugin::{Context, Result};
use serde::{Deserialize, Serialize};

/// The length of the hash input for key derivation, in bytes. The password is repeated to fill this length.
const EXPANDED_PASSWORD_BYTES: u32 = 1 << 20;

/// A user's keys for one device. The keys are saved between runs, because deriving each key requires hashing 1 MiB of
/// data.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Keys {
    pub engine_id: Vec<u8>,
    pub auth: Vec<u8>,
    pub privacy: Vec<u8>,
}

/// An authentication protocol.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthProtocol {
    Md5,
    Sha,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
}

/// A privacy (encryption) protocol. The variants whose names end in `c` use Cisco's method to extend a key that is too
/// short.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrivacyProtocol {
    Des,
    Aes,
    Aes192,
    Aes256,
    Aes192c,
    Aes256c,
}

/// The values that make up a message's initialization vector.
pub struct Nonce {
    pub boots: u32,
    pub time: u32,
    pub salt: [u8; 8],
}

impl AuthProtocol {
    fn hasher(self) -> Box<dyn DynDigest> {
        match self {
            AuthProtocol::Md5 => Box::new(md5::Md5::default()),
            AuthProtocol::Sha => Box::new(sha1::Sha1::default()),
            AuthProtocol::Sha224 => Box::new(sha2::Sha224::default()),
            AuthProtocol::Sha256 => Box::new(sha2::Sha256::default()),
            AuthProtocol::Sha384 => Box::new(sha2::Sha384::default()),
            AuthProtocol::Sha512 => Box::new(sha2::Sha512::default()),
        }
    }

    fn hash(self, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finalize().into()
    }

    /// Derives the authentication key for one device. The password must not be empty.
    pub fn derive_key(self, password: &[u8], engine_id: &[u8]) -> Result<Vec<u8>> {
        let algorithm = match self {
            AuthProtocol::Md5 => Algorithm::Md5,
            AuthProtocol::Sha => Algorithm::Sha1,
            AuthProtocol::Sha224 => Algorithm::Sha224,
            AuthProtocol::Sha256 => Algorithm::Sha256,
            AuthProtocol::Sha384 => Algorithm::Sha384,
            AuthProtocol::Sha512 => Algorithm::Sha512,
        };
        let master = hash_repeated(algorithm, password, EXPANDED_PASSWORD_BYTES)?;
        Ok(self.hash(&[&master, engine_id, &master].concat()))
    }

    /// The length of a message authentication code.
    pub fn mac_length(self) -> usize {
        match self {
            AuthProtocol::Md5 | AuthProtocol::Sha => 12,
            AuthProtocol::Sha224 => 16,
            AuthProtocol::Sha256 => 24,
            AuthProtocol::Sha384 => 32,
            AuthProtocol::Sha512 => 48,
        }
    }

    /// Computes the message authentication code of `message`.
    pub fn mac(self, key: &[u8], message: &[u8]) -> Vec<u8> {
        fn hmac<M: Mac + hmac::digest::KeyInit>(key: &[u8], message: &[u8]) -> Vec<u8> {
            let hmac = M::new_from_slice(key).expect("HMAC accepts keys of any length");
            hmac.chain_update(message).finalize().into_bytes().to_vec()
        }
        let mut mac = match self {
            AuthProtocol::Md5 => hmac::<Hmac<md5::Md5>>(key, message),
            AuthProtocol::Sha => hmac::<Hmac<sha1::Sha1>>(key, message),
            AuthProtocol::Sha224 => hmac::<Hmac<sha2::Sha224>>(key, message),
            AuthProtocol::Sha256 => hmac::<Hmac<sha2::Sha256>>(key, message),
            AuthProtocol::Sha384 => hmac::<Hmac<sha2::Sha384>>(key, message),
            AuthProtocol::Sha512 => hmac::<Hmac<sha2::Sha512>>(key, message),
        };
        mac.truncate(self.mac_length());
        mac
    }
}

impl PrivacyProtocol {
    /// Derives the privacy key for one device. The password must not be empty.
    pub fn derive_key(self, auth: AuthProtocol, password: &[u8], engine_id: &[u8]) -> Result<Vec<u8>> {
        let length = match self {
            PrivacyProtocol::Des | PrivacyProtocol::Aes => 16,
            PrivacyProtocol::Aes192 | PrivacyProtocol::Aes192c => 24,
            PrivacyProtocol::Aes256 | PrivacyProtocol::Aes256c => 32,
        };
        let mut key = auth.derive_key(password, engine_id)?;
        // The derived key is as long as the hash, which may be too short for the cipher. In that case, append a second
        // hash value. Two values always suffice: each has at least 16 bytes, and no cipher needs more than 32.
        if key.len() < length {
            key.extend(match self {
                PrivacyProtocol::Aes192c | PrivacyProtocol::Aes256c => auth.derive_key(&key, engine_id)?,
                _ => auth.hash(&key),
            });
        }
        key.truncate(length);
        Ok(key)
    }

    /// Encrypts a scoped PDU.
    pub fn encrypt(self, key: &[u8], nonce: &Nonce, mut bytes: Vec<u8>) -> Vec<u8> {
        let iv = self.iv(key, nonce);
        let length = bytes.len();
        let key = &key[..self.cipher_key_length(key)];
        let iv = iv.as_slice();
        match key.len() {
            8 => {
                bytes.resize(length.next_multiple_of(8), 0);
                let cipher = new_cipher::<cbc::Encryptor<des::Des>>(key, iv);
                cipher.encrypt_padded::<ZeroPadding>(&mut bytes, length).expect("the buffer includes the padding");
            }
            16 => new_cipher::<cfb_mode::Encryptor<aes::Aes128>>(key, iv).encrypt(&mut bytes),
            24 => new_cipher::<cfb_mode::Encryptor<aes::Aes192>>(key, iv).encrypt(&mut bytes),
            _ => new_cipher::<cfb_mode::Encryptor<aes::Aes256>>(key, iv).encrypt(&mut bytes),
        }
        bytes
    }

    /// Decrypts a scoped PDU. Padding is not removed.
    pub fn decrypt(self, key: &[u8], nonce: &Nonce, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
        let iv = self.iv(key, nonce);
        let key = &key[..self.cipher_key_length(key)];
        let iv = iv.as_slice();
        match key.len() {
            8 => {
                let cipher = new_cipher::<cbc::Decryptor<des::Des>>(key, iv);
                cipher.decrypt_padded::<NoPadding>(&mut bytes).ok().context("incomplete DES block")?;
            }
            16 => new_cipher::<cfb_mode::Decryptor<aes::Aes128>>(key, iv).decrypt(&mut bytes),
            24 => new_cipher::<cfb_mode::Decryptor<aes::Aes192>>(key, iv).decrypt(&mut bytes),
            _ => new_cipher::<cfb_mode::Decryptor<aes::Aes256>>(key, iv).decrypt(&mut bytes),
        }
        Ok(bytes)
    }

    /// Returns how many bytes of `key` the cipher uses. DES uses the second half of its key for the initialization
    /// vector.
    fn cipher_key_length(self, key: &[u8]) -> usize {
        if matches!(self, PrivacyProtocol::Des) { 8 } else { key.len() }
    }

    fn iv(self, key: &[u8], nonce: &Nonce) -> Vec<u8> {
        match self {
            PrivacyProtocol::Des => key[8..].iter().zip(nonce.salt).map(|(key, salt)| key ^ salt).collect(),
            _ => [&nonce.boots.to_be_bytes()[..], &nonce.time.to_be_bytes(), &nonce.salt].concat(),
        }
    }
}

fn new_cipher<C: KeyIvInit>(key: &[u8], iv: &[u8]) -> C {
    C::new_from_slices(key, iv).expect("the caller selects the cipher by the length of its key")
}
