//! Verifies JSON Web Tokens against the public keys and the settings of an auth method.

mod error;

use std::collections::BTreeMap;

use agent_compat::duration;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

use super::key_set::{KeySet, PublicKey};
use super::login::Identity;
use crate::state::tables::UnixMs;

pub use error::{ClaimError, JwtError, SettingsError};

/// The maximum token size in bytes.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The default, in seconds, of the settings `ExpirationLeeway` and `NotBeforeLeeway`.
///
/// A token may lack an expiration time or a start time. `check_times` then computes the missing time from the other
/// one, and uses these settings as the token's assumed lifetime.
const DEFAULT_TOKEN_LIFETIME_S: u64 = 150;

/// The default tolerance for the issuer's clock skew, in seconds.
const DEFAULT_CLOCK_SKEW_S: u64 = 60;

/// The settings of an auth method of type `jwt`.
pub(crate) const JWT_SETTING_NAMES: [&str; 13] = [
    "BoundAudiences",
    "BoundIssuer",
    "ClaimMappings",
    "ClockSkewLeeway",
    "ExpirationLeeway",
    "JWTSupportedAlgs",
    "JWTValidationPubKeys",
    "ListClaimMappings",
    "NotBeforeLeeway",
    "JWKSCACert",
    "JWKSURL",
    "OIDCDiscoveryCACert",
    "OIDCDiscoveryURL",
];

/// The origin of an auth method's public keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// Fixed keys, which are listed in the `JWTValidationPubKeys` setting.
    Static(KeySet),
    /// `JWKSURL` or `OIDCDiscoveryURL`.
    Remote(RemoteKeySource),
}

/// The location of an issuer's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteKeySource {
    /// The URL of the key set, or the issuer's URL if `is_discovered`.
    pub url: String,
    /// The CAs to trust, in PEM format; empty for the system's CAs.
    pub ca_pem: String,
    /// Whether the key set is found through OpenID Connect discovery.
    pub is_discovered: bool,
}

impl RemoteKeySource {
    /// The names of the auth method settings that hold the URL and the CA certificates, such as `JWKSURL` and
    /// `JWKSCACert`.
    #[must_use]
    pub fn setting_names(&self) -> [&'static str; 2] {
        if self.is_discovered { DISCOVERY_SETTING_NAMES } else { JWKS_SETTING_NAMES }
    }
}

const JWKS_SETTING_NAMES: [&str; 2] = ["JWKSURL", "JWKSCACert"];
const DISCOVERY_SETTING_NAMES: [&str; 2] = ["OIDCDiscoveryURL", "OIDCDiscoveryCACert"];

/// Validates the settings of an auth method, and returns the origin of its keys.
///
/// # Errors
/// A setting is invalid. The message matches Consul's.
pub fn key_source(settings: &Map<String, Value>) -> Result<KeySource, SettingsError> {
    reject_unknown_settings(settings, &JWT_SETTING_NAMES)?;
    check_setting_types(settings)?;
    let is_set =
        |name: &str| settings.get(name).is_some_and(|value| !matches!(value.as_str(), Some("")) && !value.is_null());
    let string = |name: &str| settings.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let pems = as_string_list(settings.get("JWTValidationPubKeys"));
    let remote: Vec<[&'static str; 2]> =
        [JWKS_SETTING_NAMES, DISCOVERY_SETTING_NAMES].into_iter().filter(|[url, _]| is_set(url)).collect();
    for name in ["ClockSkewLeeway", "ExpirationLeeway", "NotBeforeLeeway"] {
        leeway_s(settings, name, 0)?;
    }
    match remote[..] {
        [] if is_set("JWTValidationPubKeys") => parse_static_keys(&pems).map(KeySource::Static),
        [names @ [url, ca]] if pems.iter().all(String::is_empty) => {
            let [other_url, other_ca] =
                if names == JWKS_SETTING_NAMES { DISCOVERY_SETTING_NAMES } else { JWKS_SETTING_NAMES };
            if is_set(other_ca) {
                return Err(SettingsError::MisplacedCa { unused_ca: other_ca, unset_url: other_url, ca });
            }
            Ok(KeySource::Remote(RemoteKeySource {
                url: string(url),
                ca_pem: string(ca),
                is_discovered: names != JWKS_SETTING_NAMES,
            }))
        }
        _ => Err(SettingsError::KeySourceCount),
    }
}

/// Rejects a setting that is not in `known`, with Consul's error message.
pub(super) fn reject_unknown_settings(settings: &Map<String, Value>, known: &[&str]) -> Result<(), SettingsError> {
    match settings.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(SettingsError::Unknown(name.clone())),
        None => Ok(()),
    }
}

fn parse_static_keys(pems: &[String]) -> Result<KeySet, SettingsError> {
    let parse = |(position, pem): (usize, &String)| PublicKey::from_pem(pem).ok_or(SettingsError::InvalidKey(position));
    pems.iter().enumerate().map(parse).collect()
}

/// Rejects settings of the wrong type. Such a setting would otherwise be ignored, so its restriction would not be
/// enforced.
fn check_setting_types(settings: &Map<String, Value>) -> Result<(), SettingsError> {
    for (name, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
        let (is_valid, expected) = match name.as_str() {
            "BoundIssuer" | "JWKSURL" | "OIDCDiscoveryURL" => (value.is_string(), "a string"),
            "JWKSCACert" | "OIDCDiscoveryCACert" => (value.is_string(), "a string"),
            "BoundAudiences" | "JWTSupportedAlgs" | "JWTValidationPubKeys" => {
                (as_value_list(Some(value)).iter().all(Value::is_string), "a list of strings")
            }
            "ClaimMappings" | "ListClaimMappings" => {
                (value.as_object().is_some_and(|names| names.values().all(Value::is_string)), "a map of strings")
            }
            _ => continue,
        };
        if !is_valid {
            return Err(SettingsError::WrongType { name: name.clone(), expected });
        }
    }
    Ok(())
}

/// Returns the items of a list. A single value is treated as a list with one item.
fn as_value_list(value: Option<&Value>) -> &[Value] {
    match value {
        Some(Value::Array(items)) => items,
        None | Some(Value::Null) => &[],
        Some(one) => std::slice::from_ref(one),
    }
}

/// Converts a single value or a list to strings.
fn as_string_list(value: Option<&Value>) -> Vec<String> {
    as_value_list(value).iter().filter_map(scalar_to_string).collect()
}

fn scalar_to_string(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// A JWT in compact form. Nothing in it can be trusted until its signature is verified.
pub struct Jwt<'a> {
    /// The `alg` header.
    pub algorithm: String,
    /// The claims.
    pub claims: Map<String, Value>,
    key_id: Option<String>,
    message: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    /// Decodes a token.
    ///
    /// # Errors
    /// The token is malformed or too long. The error contains no part of the token.
    pub fn parse(token: &'a str) -> Result<Jwt<'a>, JwtError> {
        if token.is_empty() {
            return Err(JwtError::Missing);
        }
        if token.len() > TOKEN_BYTES_MAX {
            return Err(JwtError::TooLong(TOKEN_BYTES_MAX));
        }
        let [header, payload, signed] = token.split('.').collect::<Vec<_>>()[..] else {
            return Err(JwtError::Malformed("square/go-jose: compact JWS format must have three parts"));
        };
        let object = |part: &str| -> Option<Map<String, Value>> {
            serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
        };
        let header = object(header).ok_or(JwtError::Malformed("the JWT header is not valid JSON"))?;
        // Reject any critical extension. RFC 7515, section 4.1.11 requires a verifier to understand critical
        // extensions, and this module implements none.
        if header.contains_key("crit") {
            return Err(JwtError::Malformed("the JWT has a crit header, which is not supported"));
        }
        let field = |name: &str| header.get(name).and_then(Value::as_str).map(str::to_owned);
        Ok(Jwt {
            algorithm: field("alg").unwrap_or_default(),
            claims: object(payload).ok_or(JwtError::Malformed("the JWT claims are not valid JSON"))?,
            key_id: field("kid"),
            message: &token[..token.len() - signed.len() - 1],
            signature: URL_SAFE_NO_PAD
                .decode(signed)
                .map_err(|_| JwtError::Malformed("the JWT signature is not valid base64"))?,
        })
    }

    /// Whether the token was signed by one of `keys`.
    #[must_use]
    pub fn is_signed_by(&self, keys: &KeySet) -> bool {
        keys.verifies(&self.algorithm, self.key_id.as_deref(), self.message.as_bytes(), &self.signature)
    }

    /// Verifies the token with an auth method's keys and settings, and returns the mapped claims.
    ///
    /// # Errors
    /// The reason the token is rejected.
    pub fn verify(&self, keys: &KeySet, settings: &Map<String, Value>, now_ms: UnixMs) -> Result<Identity, JwtError> {
        // Check the setting types again, because earlier versions stored auth methods without this check.
        check_setting_types(settings)?;
        let algorithm = &self.algorithm;
        let supported = as_string_list(settings.get("JWTSupportedAlgs"));
        if !supported.is_empty() && !supported.contains(algorithm) {
            return Err(JwtError::UnlistedAlgorithm(algorithm.clone()));
        }
        if !self.is_signed_by(keys) {
            return Err(JwtError::BadSignature);
        }
        if keys.issuer().is_some_and(|issuer| self.claims.get("iss").and_then(Value::as_str) != Some(issuer)) {
            return Err(ClaimError::WrongIssuer.into());
        }
        check_claims(&self.claims, settings, now_ms / 1000)?;
        identity_from_claims(&self.claims.clone().into(), settings)
    }
}

/// Verifies a token with the keys in `JWTValidationPubKeys`.
///
/// # Errors
/// The reason the token is rejected.
pub fn verify(token: &str, settings: &Map<String, Value>, now_ms: UnixMs) -> Result<Identity, JwtError> {
    let keys = as_string_list(settings.get("JWTValidationPubKeys"))
        .iter()
        .filter_map(|pem| PublicKey::from_pem(pem))
        .collect();
    Jwt::parse(token)?.verify(&keys, settings, now_ms)
}

fn check_claims(claims: &Map<String, Value>, settings: &Map<String, Value>, now_s: u64) -> Result<(), ClaimError> {
    for (name, value) in claims.iter().filter(|(_, value)| !value.is_null()) {
        let (is_valid, expected) = match name.as_str() {
            "iss" | "sub" | "jti" => (value.is_string(), "a string"),
            "aud" => (as_value_list(Some(value)).iter().all(Value::is_string), "a string or a list of strings"),
            "exp" | "nbf" | "iat" => (value.as_f64().is_some_and(|seconds| seconds >= 0.0), "a non-negative number"),
            _ => continue,
        };
        if !is_valid {
            return Err(ClaimError::WrongType { name: name.clone(), expected });
        }
    }
    let issuer = settings.get("BoundIssuer").and_then(Value::as_str).unwrap_or_default();
    if !issuer.is_empty() && claims.get("iss").and_then(Value::as_str) != Some(issuer) {
        return Err(ClaimError::WrongIssuer);
    }
    let wanted = as_string_list(settings.get("BoundAudiences"));
    let audiences = as_string_list(claims.get("aud"));
    if wanted.is_empty() && !audiences.is_empty() {
        return Err(ClaimError::UnexpectedAudience);
    }
    if !wanted.is_empty() && !wanted.iter().any(|name| audiences.contains(name)) {
        return Err(ClaimError::WrongAudience);
    }
    check_times(claims, settings, now_s)
}

/// Checks that a token is currently valid.
///
/// A token without an expiration time expires `ExpirationLeeway` after it starts. A token without a start time starts
/// at its issue time. If the issue time is missing too, the token starts `NotBeforeLeeway` before it expires.
fn check_times(claims: &Map<String, Value>, settings: &Map<String, Value>, now_s: u64) -> Result<(), ClaimError> {
    let time = |name: &str| claims.get(name).and_then(Value::as_f64).map_or(0, |seconds| seconds as u64);
    let issued = time("iat");
    let from = time("nbf");
    let until = time("exp");
    if issued.max(from).max(until) == 0 {
        return Err(ClaimError::NoTime);
    }
    let until = match until {
        0 => issued.max(from).saturating_add(leeway_s(settings, "ExpirationLeeway", DEFAULT_TOKEN_LIFETIME_S)?),
        until => until,
    };
    let from = match (from, issued) {
        (0, 0) => until.saturating_sub(leeway_s(settings, "NotBeforeLeeway", DEFAULT_TOKEN_LIFETIME_S)?),
        (0, issued) => issued,
        (from, _) => from,
    };
    let skew = leeway_s(settings, "ClockSkewLeeway", DEFAULT_CLOCK_SKEW_S)?;
    let latest = now_s.saturating_add(skew);
    match () {
        () if latest < from => Err(ClaimError::NotYetValid),
        () if now_s > until.saturating_add(skew) => Err(ClaimError::Expired),
        () if latest < issued => Err(ClaimError::IssuedInFuture),
        () => Ok(()),
    }
}

/// Reads a leeway setting, written in nanoseconds or as a duration, and returns it in seconds. As in Consul, a missing
/// or zero value selects the default, and a negative value means no leeway.
fn leeway_s(settings: &Map<String, Value>, name: &str, usual_s: u64) -> Result<u64, SettingsError> {
    let ns = match settings.get(name) {
        None | Some(Value::Null) => Some(0),
        Some(Value::String(text)) => text.parse().or_else(|_| duration::parse(text)).ok(),
        Some(number) => number.as_i64(),
    };
    let expected = "a duration such as \"30s\"";
    match ns.ok_or_else(|| SettingsError::WrongType { name: name.to_owned(), expected })? {
        0 => Ok(usual_s),
        ..0 => Ok(0),
        ns => Ok(ns.unsigned_abs() / duration::SECOND.unsigned_abs()),
    }
}

/// Builds an identity from the mapped claims. A claim of the wrong type is an error, because ignoring the claim could
/// make a negated selector match.
fn identity_from_claims(claims: &Value, settings: &Map<String, Value>) -> Result<Identity, JwtError> {
    let claim = |path: &str| if path.starts_with('/') { claims.pointer(path) } else { claims.get(path) };
    let mapped = |setting: &str| {
        let mappings = settings.get(setting).and_then(Value::as_object).into_iter().flatten();
        mappings.filter_map(|(path, name)| {
            Some((path, name.as_str()?.to_owned(), claim(path).filter(|value| !value.is_null())?))
        })
    };
    let wrong_type = |path: &str, expected| JwtError::Mapping { path: path.to_owned(), expected };
    let mut values = BTreeMap::new();
    let mut lists = BTreeMap::new();
    for (path, name, value) in mapped("ClaimMappings") {
        values.insert(name, scalar_to_string(value).ok_or_else(|| wrong_type(path, "a string"))?);
    }
    for (path, name, value) in mapped("ListClaimMappings") {
        let list: Option<Vec<String>> = as_value_list(Some(value)).iter().map(scalar_to_string).collect();
        lists.insert(name, list.ok_or_else(|| wrong_type(path, "a list of strings"))?);
    }
    Ok(Identity { values, lists, service_account: None })
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    const NOW_MS: u64 = 1_790_000_000_000;

    fn encode_base64url(bytes: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Encodes a key and its algorithm identifiers as PEM.
    fn encode_pem(names: &[u8], key: &[u8]) -> String {
        let wrapped = |tag: u8, content: &[u8]| [&[tag, u8::try_from(content.len()).expect("short")], content].concat();
        let bits = wrapped(3, &[&[0], key].concat());
        let der = wrapped(0x30, &[wrapped(0x30, names), bits].concat());
        format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", STANDARD.encode(&der))
    }

    fn signed_jwt(algorithm: &str, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let header = json!({"alg": algorithm, "typ": "JWT"}).to_string();
        let message =
            format!("{}.{}", encode_base64url(header.as_bytes()), encode_base64url(claims.to_string().as_bytes()));
        format!("{message}.{}", encode_base64url(&sign(message.as_bytes())))
    }

    fn settings_with_key(key: &str) -> Map<String, Value> {
        let settings = json!({
            "JWTValidationPubKeys": [key], "BoundIssuer": "us", "BoundAudiences": ["lictor"],
            "ClaimMappings": {"sub": "name", "/more/age": "age"}, "ListClaimMappings": {"groups": "groups"},
        });
        settings.as_object().expect("an object").clone()
    }

    #[test]
    fn verification_checks_the_signature_and_the_claims_and_returns_the_mapped_identity() {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref(), &random).unwrap();
        let names =
            [&[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1][..], &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7]].concat();
        let settings = settings_with_key(&encode_pem(&names, pair.public_key().as_ref()));
        assert!(matches!(key_source(&settings), Ok(KeySource::Static(_))));
        let sign = |message: &[u8]| pair.sign(&random, message).unwrap().as_ref().to_vec();
        let now_s = NOW_MS / 1000;
        let claims = json!({"iss": "us", "aud": "lictor", "sub": "alice", "groups": ["a", "b"], "more": {"age": 7},
            "exp": now_s});
        let identity = verify(&signed_jwt("ES256", &claims, sign), &settings, NOW_MS).expect("it is right");
        assert_eq!((identity.values["name"].as_str(), identity.values["age"].as_str()), ("alice", "7"));
        assert_eq!(identity.lists["groups"], ["a", "b"]);

        for (change, value, why) in [
            ("iss", json!("them"), "issuer"),
            ("aud", json!(["other"]), "audience"),
            ("exp", json!(now_s - 200), "expired"),
            ("nbf", json!(now_s + 200), "not valid yet"),
            ("iat", json!(now_s + 200), "not valid yet"),
            ("exp", json!("1"), "exp must be"),
            ("exp", json!(-1), "exp must be"),
            ("nbf", json!((now_s + 200).to_string()), "nbf must be"),
            ("aud", json!(["lictor", {}]), "aud must be"),
            ("sub", json!(["alice"]), "sub must be"),
            ("more", json!({"age": [7]}), "converting claim"),
            ("groups", json!([["banned"]]), "converting claim"),
        ] {
            let mut claims = claims.clone();
            claims[change] = value;
            let refused = verify(&signed_jwt("ES256", &claims, sign), &settings, NOW_MS).expect_err(why).to_string();
            assert!(refused.contains(why), "{refused}");
        }
        for (name, value) in [
            ("BoundIssuer", json!(["them"])),
            ("BoundAudiences", json!({"a": "b"})),
            ("JWTSupportedAlgs", json!([["RS256"]])),
            ("ClaimMappings", json!(["sub"])),
            ("ListClaimMappings", json!({"groups": 1})),
        ] {
            let mut settings = settings.clone();
            settings.insert(name.to_owned(), value);
            assert!(key_source(&settings).expect_err(name).to_string().contains(name));
            assert!(
                verify(&signed_jwt("ES256", &claims, sign), &settings, NOW_MS)
                    .expect_err(name)
                    .to_string()
                    .contains(name)
            );
        }
        let header = encode_base64url(br#"{"alg": "ES256", "crit": ["x"], "x": 1}"#);
        let message = format!("{header}.{}", encode_base64url(claims.to_string().as_bytes()));
        let critical = format!("{message}.{}", encode_base64url(&sign(message.as_bytes())));
        assert!(
            verify(&critical, &settings, NOW_MS).expect_err("the extension is unknown").to_string().contains("crit")
        );
        let other = Ed25519KeyPair::from_pkcs8(Ed25519KeyPair::generate_pkcs8(&random).unwrap().as_ref()).unwrap();
        for token in [
            signed_jwt("ES256", &claims, |message| other.sign(message).as_ref().to_vec()),
            signed_jwt("none", &claims, |_| Vec::new()),
            signed_jwt("HS256", &claims, sign),
        ] {
            let refused = verify(&token, &settings, NOW_MS).expect_err("nobody signed it").to_string();
            assert_eq!(refused, "no known key successfully validated the token signature");
        }
        assert!(verify("a.b", &settings, NOW_MS).expect_err("nonsense").to_string().contains("three parts"));
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let check = |settings: Value| {
            key_source(settings.as_object().expect("an object")).expect_err("it is wrong").to_string()
        };
        assert!(check(json!({})).starts_with("exactly one of"));
        assert!(check(json!({"JWTValidationPubKeys": ["x"]})).contains("JWTValidationPubKeys[0]"));
        assert!(check(json!({"Nope": 1})).ends_with("has invalid keys: Nope"));
        assert!(check(json!({"JWTValidationPubKeys": ["x"], "ClockSkewLeeway": "soon"})).contains("ClockSkewLeeway"));
        assert!(check(json!({"JWKSURL": "https://x", "OIDCDiscoveryURL": "https://x"})).starts_with("exactly one of"));
        assert!(check(json!({"JWKSURL": "https://x", "JWTValidationPubKeys": ["x"]})).starts_with("exactly one of"));
        assert!(check(json!({"JWKSURL": "https://x", "OIDCDiscoveryCACert": "x"})).contains("use 'JWKSCACert'"));
        assert!(check(json!({"JWKSURL": "https://x", "JWKSCACert": ["x"]})).contains("JWKSCACert must be a string"));
    }

    /// Matches the behavior of Consul 1.8.7.
    #[test]
    fn time_claims_are_checked_with_leeway() {
        let usual = json!({});
        let lenient = json!({"ClockSkewLeeway": 600_000_000_000_i64});
        let strict = json!({"ClockSkewLeeway": "-1ns", "ExpirationLeeway": "10s"});
        for (settings, [issued, from, until], fault) in [
            (&usual, [-190, 0, 0], ""),
            (&usual, [-240, 0, 0], "expired"),
            (&usual, [0, -500, 0], "expired"),
            (&usual, [0, 0, -30], ""),
            (&usual, [0, 0, -100], "expired"),
            (&usual, [0, 0, 200], ""),
            (&usual, [0, 0, 900], "not valid yet"),
            (&usual, [0, 30, 0], ""),
            (&usual, [0, 100, 0], "not valid yet"),
            (&usual, [100, 0, 900], "not valid yet"),
            (&usual, [100, -10, 900], "issued in the future"),
            (&usual, [-5000, 0, 900], ""),
            (&lenient, [0, 0, -170], ""),
            (&lenient, [100, 0, 900], ""),
            (&strict, [-5, 0, 0], ""),
            (&strict, [-15, 0, 0], "expired"),
        ] {
            let now_s = NOW_MS / 1000;
            let mut claims = Map::new();
            for (name, at) in [("iat", issued), ("nbf", from), ("exp", until)].into_iter().filter(|(_, at)| *at != 0) {
                claims.insert(name.to_owned(), now_s.saturating_add_signed(at).into());
            }
            let judged = check_times(&claims, settings.as_object().expect("an object"), now_s);
            match fault {
                "" => assert_eq!(judged, Ok(()), "{claims:?}"),
                fault => {
                    assert!(judged.as_ref().is_err_and(|why| why.to_string().contains(fault)), "{claims:?}: {judged:?}")
                }
            }
        }
    }
}
