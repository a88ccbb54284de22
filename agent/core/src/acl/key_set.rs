//! The public keys that verify JWT signatures: PEM keys, JSON Web Key Sets (RFC 7517) and OpenID Connect discovery.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::Value;
use x509_parser::oid_registry::{OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_SIG_ED25519};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey as X509Key;

/// The maximum number of keys in a key set. A token without a key ID is tested against every key.
pub const KEYS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyMaterial {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl KeyMaterial {
    fn rsa(modulus: &[u8], exponent: &[u8]) -> KeyMaterial {
        let unpadded = |number: &[u8]| number.iter().copied().skip_while(|byte| *byte == 0).collect();
        KeyMaterial::Rsa { modulus: unpadded(modulus), exponent: unpadded(exponent) }
    }

    /// Whether `signed` is a valid signature of `message`. Each algorithm belongs to one key type, so a token cannot
    /// choose how a key is interpreted.
    fn is_valid_signature(&self, algorithm: &str, message: &[u8], signed: &[u8]) -> bool {
        let (verifier, key): (&'static dyn VerificationAlgorithm, _) = match (self, algorithm) {
            (KeyMaterial::P256(point), "ES256") => (&signature::ECDSA_P256_SHA256_FIXED, point),
            (KeyMaterial::P384(point), "ES384") => (&signature::ECDSA_P384_SHA384_FIXED, point),
            (KeyMaterial::Ed25519(point), "EdDSA") => (&signature::ED25519, point),
            (KeyMaterial::Rsa { modulus, exponent }, _) => {
                let parameters = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                return RsaPublicKeyComponents { n: modulus, e: exponent }.verify(parameters, message, signed).is_ok();
            }
            _ => return false,
        };
        UnparsedPublicKey::new(verifier, key).verify(message, signed).is_ok()
    }
}

/// A key that verifies signatures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey {
    material: KeyMaterial,
    id: Option<String>,
    /// The only algorithm that the issuer allows for this key.
    algorithm: Option<String>,
}

/// The fields of a JSON Web Key that a verifier needs.
#[derive(Deserialize)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    purpose: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

impl PublicKey {
    /// Reads a `PUBLIC KEY` block, or else the key of the first `CERTIFICATE` block. Returns `None` if the block is
    /// malformed or its key type is not supported. As in Consul, a certificate's dates and issuer are not checked.
    #[must_use]
    pub fn from_pem(pem: &str) -> Option<PublicKey> {
        if let Some(der) = decode_pem_block(pem, "PUBLIC KEY") {
            return PublicKey::from_key_info(&SubjectPublicKeyInfo::from_der(&der).ok()?.1);
        }
        let der = decode_pem_block(pem, "CERTIFICATE")?;
        let (_, certificate) = X509Certificate::from_der(&der).ok()?;
        PublicKey::from_key_info(certificate.public_key())
    }

    fn from_key_info(info: &SubjectPublicKeyInfo<'_>) -> Option<PublicKey> {
        let key_type = match &info.algorithm.algorithm {
            oid if *oid == OID_KEY_TYPE_EC_PUBLIC_KEY => info.algorithm.parameters.clone()?.oid().ok()?,
            oid => oid.clone(),
        };
        let point = info.subject_public_key.data.to_vec();
        let material = match info.parsed() {
            Ok(X509Key::RSA(key)) => KeyMaterial::rsa(key.modulus, key.exponent),
            _ if key_type == OID_EC_P256 => KeyMaterial::P256(point),
            _ if key_type == OID_NIST_EC_P384 => KeyMaterial::P384(point),
            _ if key_type == OID_SIG_ED25519 => KeyMaterial::Ed25519(point),
            _ => return None,
        };
        (info.subject_public_key.unused_bits == 0).then_some(PublicKey { material, id: None, algorithm: None })
    }

    fn from_jwk(key: Value) -> Option<PublicKey> {
        let key: Jwk = serde_json::from_value(key).ok()?;
        let may_verify = key.key_ops.is_none_or(|operations| operations.iter().any(|name| name == "verify"));
        if !may_verify || key.purpose.is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let bytes = |field: &Option<String>| URL_SAFE_NO_PAD.decode(field.as_deref()?.trim_end_matches('=')).ok();
        // SEC 1 marks an uncompressed point with the byte 4.
        let point = || Some([vec![4], bytes(&key.x)?, bytes(&key.y)?].concat());
        let material = match (key.kty.as_str(), key.crv.as_deref()) {
            ("RSA", _) => KeyMaterial::rsa(&bytes(&key.n)?, &bytes(&key.e)?),
            ("EC", Some("P-256")) => KeyMaterial::P256(point()?),
            ("EC", Some("P-384")) => KeyMaterial::P384(point()?),
            ("OKP", Some("Ed25519")) => KeyMaterial::Ed25519(bytes(&key.x)?),
            _ => return None,
        };
        Some(PublicKey { material, id: key.kid, algorithm: key.alg })
    }
}

/// Returns the contents of the first PEM block with this label. The `pem` crate would reject a block that has an empty
/// line, which a stored auth method may contain.
fn decode_pem_block(pem: &str, label: &str) -> Option<Vec<u8>> {
    let (_, rest) = pem.split_once(&format!("-----BEGIN {label}-----"))?;
    let (body, _) = rest.split_once(&format!("-----END {label}-----"))?;
    STANDARD.decode(body.split_whitespace().collect::<String>()).ok()
}

/// The keys of one issuer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    keys: Vec<PublicKey>,
    issuer: Option<String>,
}

impl FromIterator<PublicKey> for KeySet {
    fn from_iter<I: IntoIterator<Item = PublicKey>>(keys: I) -> KeySet {
        KeySet { keys: keys.into_iter().collect(), issuer: None }
    }
}

/// Why a key set or a discovery document is unusable.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// The document is not a JSON Web Key Set.
    #[error("the key set must be a JSON object with a \"keys\" list")]
    Malformed,
    /// The key set has more than [`KEYS_MAX`] keys. Holds the number of keys.
    #[error("the key set has {0} keys, but the limit is {KEYS_MAX}")]
    TooManyKeys(usize),
    /// The document is not an OpenID Connect discovery document.
    #[error("the discovery document must be a JSON object with \"issuer\" and \"jwks_uri\"")]
    MalformedDiscovery,
    /// The discovery document belongs to a different issuer. Holds the issuer that is named in the document.
    #[error("the discovery document names the issuer {0:?}: set OIDCDiscoveryURL to that URL")]
    WrongIssuer(String),
}

impl KeySet {
    /// Reads a JSON Web Key Set. As RFC 7517 requires, keys that are malformed, unsupported or not for signatures are
    /// skipped, so the result may be empty.
    ///
    /// # Errors
    /// The document is not a key set, or has more than [`KEYS_MAX`] keys.
    pub fn parse(json: &[u8]) -> Result<KeySet, KeySetError> {
        let keys = serde_json::from_slice::<Value>(json).ok().and_then(|mut set| set.get_mut("keys").map(Value::take));
        match keys {
            Some(Value::Array(keys)) if keys.len() > KEYS_MAX => Err(KeySetError::TooManyKeys(keys.len())),
            Some(Value::Array(keys)) => Ok(keys.into_iter().filter_map(PublicKey::from_jwk).collect()),
            _ => Err(KeySetError::Malformed),
        }
    }

    /// Makes the keys valid only for tokens whose `iss` claim equals `issuer`.
    #[must_use]
    pub fn with_required_issuer(self, issuer: String) -> KeySet {
        KeySet { issuer: Some(issuer), ..self }
    }

    /// Returns the `iss` claim that tokens must have, if OpenID Connect discovery named an issuer.
    #[must_use]
    pub fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    /// Whether there is no usable key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether one of the keys signed `message`. If both the token and the key have a key ID, the IDs must match.
    #[must_use]
    pub fn verifies(&self, algorithm: &str, key_id: Option<&str>, message: &[u8], signature: &[u8]) -> bool {
        self.keys.iter().any(|key| {
            key.id.as_deref().zip(key_id).is_none_or(|(id, wanted)| id == wanted)
                && key.algorithm.as_deref().is_none_or(|allowed| allowed == algorithm)
                && key.material.is_valid_signature(algorithm, message, signature)
        })
    }
}

/// The fields of an OpenID Connect discovery document that locate the keys.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct OidcDiscoveryDocument {
    /// The `iss` claim of the issuer's tokens.
    pub issuer: String,
    /// The URL of the key set.
    pub jwks_uri: String,
}

impl OidcDiscoveryDocument {
    /// The document's path below the issuer's URL.
    pub const PATH: &'static str = "/.well-known/openid-configuration";

    /// Reads the document of the issuer at `issuer_url`.
    ///
    /// # Errors
    /// The document is malformed, or describes another issuer.
    pub fn parse(json: &[u8], issuer_url: &str) -> Result<OidcDiscoveryDocument, KeySetError> {
        let found: OidcDiscoveryDocument = serde_json::from_slice(json).map_err(|_| KeySetError::MalformedDiscovery)?;
        if found.issuer.trim_end_matches('/') != issuer_url.trim_end_matches('/') {
            return Err(KeySetError::WrongIssuer(found.issuer.chars().take(200).collect()));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_key_verifies_a_signature_only_if_the_key_id_and_usage_and_algorithm_all_match() {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let signature = pair.sign(b"message");
        let x = URL_SAFE_NO_PAD.encode(pair.public_key());
        for (field, value, key_id, is_accepted) in [
            ("use", json!("sig"), Some("a"), true),
            ("use", json!("sig"), None, true),
            ("use", json!("sig"), Some("b"), false),
            ("kid", json!(null), Some("b"), true),
            ("use", json!("enc"), None, false),
            ("use", json!(["enc"]), None, false),
            ("key_ops", json!(["verify"]), None, true),
            ("key_ops", json!(["encrypt"]), None, false),
            ("alg", json!("ES256"), None, false),
            ("kty", json!("oct"), None, false),
        ] {
            let mut key = json!({"kty": "OKP", "crv": "Ed25519", "kid": "a", "x": x});
            key[field] = value;
            let document = json!({"keys": [5, {"kty": "EC", "crv": "P-521"}, key]}).to_string();
            let keys = KeySet::parse(document.as_bytes()).unwrap();
            assert_eq!(keys.verifies("EdDSA", key_id, b"message", signature.as_ref()), is_accepted, "{document}");
            assert!(!keys.verifies("EdDSA", key_id, b"other", signature.as_ref()));
            assert!(!keys.verifies("none", key_id, b"message", signature.as_ref()));
        }
    }

    #[test]
    fn invalid_key_sets_and_discovery_documents_are_rejected() {
        let many = json!({"keys": vec![json!({}); KEYS_MAX + 1]}).to_string();
        for document in ["", "<html>", "{}", "[[]]", r#"{"keys": {}}"#, many.as_str()] {
            assert!(KeySet::parse(document.as_bytes()).is_err(), "{document}");
        }
        assert!(KeySet::parse(br#"{"keys": []}"#).unwrap().is_empty());
        let document = br#"{"issuer": "https://a.example/", "jwks_uri": "https://a.example/keys"}"#;
        assert_eq!(OidcDiscoveryDocument::parse(document, "https://a.example").unwrap().issuer, "https://a.example/");
        assert!(
            OidcDiscoveryDocument::parse(document, "https://b.example")
                .unwrap_err()
                .to_string()
                .contains("names the issuer")
        );
    }
}
