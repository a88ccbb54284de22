//! Keys for issuing certificates: a CA's private key in any common encoding, and the public key to be certified.

use rcgen::{
    KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, PKCS_RSA_SHA256, PublicKeyData,
    SignatureAlgorithm,
};
use rustls::pki_types::{AlgorithmIdentifier, PrivateKeyDer, PrivatePkcs8KeyDer, alg_id};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::issue::ParseError;
use crate::issue::der::{self, Tag};

/// Reads a key in PKCS#8, PKCS#1 or SEC1 form. rcgen takes only PKCS#8, so the other forms are wrapped in PKCS#8 (RFC
/// 5208).
pub(super) fn parse_key_pair(key: &PrivateKeyDer<'_>) -> Result<KeyPair, ParseError> {
    let wrapped = |algorithm: AlgorithmIdentifier| {
        let fields = [
            der::encode(Tag::Integer, &[0]),
            der::encode(Tag::Sequence, algorithm.as_ref()),
            der::encode(Tag::OctetString, key.secret_der()),
        ];
        KeyPair::try_from(&PrivatePkcs8KeyDer::from(der::encode(Tag::Sequence, &fields.concat())))
    };
    let pair = match key {
        PrivateKeyDer::Pkcs1(_) => wrapped(alg_id::RSA_ENCRYPTION),
        PrivateKeyDer::Sec1(_) => wrapped(alg_id::ECDSA_P256).or_else(|_| wrapped(alg_id::ECDSA_P384)),
        key => KeyPair::try_from(key),
    };
    pair.map_err(|_| ParseError::CaKeyType)
}

/// A public key for which a certificate is requested.
pub(super) struct PublicKey {
    algorithm: &'static SignatureAlgorithm,
    bits: Vec<u8>,
}

impl PublicKey {
    /// Reads a `SubjectPublicKeyInfo`; `None` if it is malformed, or of an unsupported type.
    pub(super) fn read(der: &[u8]) -> Option<PublicKey> {
        let (_, parsed) = SubjectPublicKeyInfo::from_der(der).ok()?;
        [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519, &PKCS_RSA_SHA256]
            .into_iter()
            .map(|algorithm| PublicKey { algorithm, bits: parsed.subject_public_key.data.to_vec() })
            .find(|key| key.subject_public_key_info() == der)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.bits
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_round_trips_through_der() {
        for algorithm in [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519] {
            let key = KeyPair::generate_for(algorithm).unwrap().subject_public_key_info();
            assert_eq!(PublicKey::read(&key).unwrap().subject_public_key_info(), key);
            assert!(PublicKey::read(&key[1..]).is_none());
        }
    }
}
