//! Lets the simulator give all P-256 signatures the same length.
//!
//! The length depends on a nonce, which ring takes from the operating system. On a simulated narrow link, one more byte
//! can change when a packet arrives, and so the rest of the run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::crypto::{KeyProvider, ring};
use rustls::pki_types::{PrivateKeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

/// Half of all P-256 signatures have this length.
const USUAL_BYTES: usize = 71;

static IS_FIXED: AtomicBool = AtomicBool::new(false);

/// Makes this process sign again until a signature has the usual length. Only the simulator calls this.
pub fn fix_signature_length() {
    IS_FIXED.store(true, Ordering::Relaxed);
}

/// A key that obeys [`fix_signature_length`].
#[derive(Debug)]
pub(crate) struct Repeatable<K>(pub K);

fn sign_repeatably<E>(is_p256: bool, sign: impl Fn() -> Result<Vec<u8>, E>) -> Result<Vec<u8>, E> {
    loop {
        let signature = sign()?;
        if !IS_FIXED.load(Ordering::Relaxed) || !is_p256 || signature.len() == USUAL_BYTES {
            return Ok(signature);
        }
    }
}

/// Loads keys with ring, as [`Repeatable`] ones in the simulator.
#[derive(Debug)]
pub(crate) struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        load_key(&key)
    }
}

pub(crate) fn load_key(key: &PrivateKeyDer<'_>) -> Result<Arc<dyn SigningKey>, Error> {
    let key = ring::sign::any_supported_type(key)?;
    Ok(if IS_FIXED.load(Ordering::Relaxed) { Arc::new(Repeatable(key)) } else { key })
}

impl SigningKey for Repeatable<Arc<dyn SigningKey>> {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(Repeatable(self.0.choose_scheme(offered)?)))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.0.public_key()
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl Signer for Repeatable<Box<dyn Signer>> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        sign_repeatably(self.scheme() == SignatureScheme::ECDSA_NISTP256_SHA256, || self.0.sign(message))
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}

impl rcgen::PublicKeyData for Repeatable<&rcgen::KeyPair> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl rcgen::SigningKey for Repeatable<&rcgen::KeyPair> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        sign_repeatably(self.0.algorithm() == &rcgen::PKCS_ECDSA_P256_SHA256, || self.0.sign(message))
    }
}
