//! Verifies JSON Web Tokens against the public keys of an auth method.

use std::collections::BTreeMap;

use agent_compat::duration;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::{Map, Value};
use x509_parser::asn1_rs::Oid;
use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use super::login::Identity;
use crate::state::tables::UnixMs;

/// The longest that is read, in bytes.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// How long a token counts that says only when it begins, or only when it ends, in seconds.
const USUAL_LIFE_S: u64 = 150;

/// How far the clock of whoever made it may be off, in seconds.
const USUAL_SKEW_S: u64 = 60;

/// The settings of an auth method of type `jwt`. The last ones mean what the first ones do, but from elsewhere.
pub const SETTINGS: [&str; 13] = [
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

type Algorithm = &'static dyn VerificationAlgorithm;

/// The supported algorithms: the name in a token, the OID of the key type or curve, and the verifier.
fn algorithms() -> [(&'static str, Oid<'static>, Algorithm); 4] {
    [
        ("RS256", OID_PKCS1_RSAENCRYPTION, &signature::RSA_PKCS1_2048_8192_SHA256),
        ("ES256", OID_EC_P256, &signature::ECDSA_P256_SHA256_FIXED),
        ("ES384", OID_NIST_EC_P384, &signature::ECDSA_P384_SHA384_FIXED),
        ("EdDSA", OID_SIG_ED25519, &signature::ED25519),
    ]
}

/// A public key in PEM form.
struct Key {
    algorithm: &'static str,
    key: UnparsedPublicKey<Vec<u8>>,
}

impl Key {
    fn parse(pem: &str) -> Option<Key> {
        let (_, rest) = pem.split_once("-----BEGIN PUBLIC KEY-----")?;
        let (body, _) = rest.split_once("-----END PUBLIC KEY-----")?;
        let body: String = body.split_whitespace().collect();
        let der = STANDARD.decode(body).ok()?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&der).ok()?;
        let key_type = match info.algorithm.algorithm {
            oid if oid == OID_KEY_TYPE_EC_PUBLIC_KEY => info.algorithm.parameters?.oid().ok()?,
            oid => oid,
        };
        let (algorithm, _, verifier) = algorithms().into_iter().find(|(_, oid, _)| *oid == key_type)?;
        let bits = info.subject_public_key;
        (bits.unused_bits == 0).then(|| Key { algorithm, key: UnparsedPublicKey::new(verifier, bits.data.to_vec()) })
    }
}

/// Whether an auth method can be used with these settings.
///
/// # Errors
/// What is wrong with them, in Consul's words.
pub fn check_settings(settings: &Map<String, Value>) -> Result<(), String> {
    if let Some(unknown) = settings.keys().find(|name| !SETTINGS.contains(&name.as_str())) {
        return Err(format!("error decoding config: 1 error(s) decoding:\n\n* '' has invalid keys: {unknown}"));
    }
    check_types(settings)?;
    let is_set =
        |name: &str| settings.get(name).is_some_and(|value| !matches!(value.as_str(), Some("")) && !value.is_null());
    let sources = ["JWTValidationPubKeys", "JWKSURL", "OIDCDiscoveryURL"];
    if sources.iter().filter(|name| is_set(name)).count() != 1 {
        let names = "exactly one of 'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL'";
        return Err(format!("{names} must be set for type \"jwt\""));
    }
    if let Some(name) = sources[1..].iter().find(|name| is_set(name)) {
        return Err(format!("{name} is not supported: list the public keys in JWTValidationPubKeys"));
    }
    for name in ["ClockSkewLeeway", "ExpirationLeeway", "NotBeforeLeeway"] {
        leeway_s(settings, name, 0)?;
    }
    let keys = texts(settings.get("JWTValidationPubKeys"));
    match keys.iter().position(|key| Key::parse(key).is_none()) {
        Some(place) => Err(format!(
            "error parsing public key JWTValidationPubKeys[{place}]: data does not contain any valid RSA, ECDSA, or ED25519 public keys"
        )),
        None => Ok(()),
    }
}

/// Rejects settings of the wrong type, which would otherwise restrict nothing.
fn check_types(settings: &Map<String, Value>) -> Result<(), String> {
    for (name, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
        let (is_valid, expected) = match name.as_str() {
            "BoundIssuer" => (value.is_string(), "a string"),
            "BoundAudiences" | "JWTSupportedAlgs" | "JWTValidationPubKeys" => {
                (items(Some(value)).iter().all(Value::is_string), "a list of strings")
            }
            "ClaimMappings" | "ListClaimMappings" => {
                (value.as_object().is_some_and(|names| names.values().all(Value::is_string)), "a map of strings")
            }
            _ => continue,
        };
        if !is_valid {
            return Err(format!("error decoding config: {name} must be {expected}"));
        }
    }
    Ok(())
}

/// The items of a list. A single value is a list of one.
fn items(value: Option<&Value>) -> &[Value] {
    match value {
        Some(Value::Array(items)) => items,
        None | Some(Value::Null) => &[],
        Some(one) => std::slice::from_ref(one),
    }
}

/// One text, or a list of them.
fn texts(value: Option<&Value>) -> Vec<String> {
    items(value).iter().filter_map(text).collect()
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Who a token stands for, by the settings of an auth method.
///
/// # Errors
/// Why it proves nothing.
pub fn verify(token: &str, settings: &Map<String, Value>, now_ms: UnixMs) -> Result<Identity, String> {
    if token.is_empty() {
        return Err("missing jwt".to_owned());
    }
    if token.len() > TOKEN_BYTES_MAX {
        return Err(format!("error parsing token: the token is longer than {TOKEN_BYTES_MAX} bytes"));
    }
    // Earlier versions stored auth methods without this check.
    check_types(settings)?;
    let parse = |why: &str| format!("error parsing token: {why}");
    let [header, payload, signed] = token.split('.').collect::<Vec<_>>()[..] else {
        return Err(parse("square/go-jose: compact JWS format must have three parts"));
    };
    let object =
        |part: &str| -> Option<Map<String, Value>> { serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok() };
    let header = object(header).ok_or_else(|| parse("the JWT header is not valid JSON"))?;
    // RFC 7515, section 4.1.11: a critical extension must be understood, and none is implemented.
    if header.contains_key("crit") {
        return Err(parse("the JWT has a crit header, which is not supported"));
    }
    let claims = object(payload).ok_or_else(|| parse("the JWT claims are not valid JSON"))?;
    let signature = URL_SAFE_NO_PAD.decode(signed).map_err(|_| parse("the JWT signature is not valid base64"))?;
    let algorithm = header.get("alg").and_then(Value::as_str).unwrap_or_default();
    let supported = texts(settings.get("JWTSupportedAlgs"));
    if !supported.is_empty() && !supported.iter().any(|name| name == algorithm) {
        return Err(format!("the token's signing algorithm {algorithm:?} is not listed in JWTSupportedAlgs"));
    }
    let message = &token[..token.len() - signed.len() - 1];
    let is_valid = |key: Key| key.algorithm == algorithm && key.key.verify(message.as_bytes(), &signature).is_ok();
    if !texts(settings.get("JWTValidationPubKeys")).iter().filter_map(|key| Key::parse(key)).any(is_valid) {
        return Err("no known key successfully validated the token signature".to_owned());
    }
    check_claims(&claims, settings, now_ms / 1000)?;
    identity(&claims.into(), settings)
}

fn check_claims(claims: &Map<String, Value>, settings: &Map<String, Value>, now_s: u64) -> Result<(), String> {
    let invalid = |what: &str| Err(format!("error validating claims: {what}"));
    for (name, value) in claims.iter().filter(|(_, value)| !value.is_null()) {
        let (is_valid, expected) = match name.as_str() {
            "iss" | "sub" | "jti" => (value.is_string(), "a string"),
            "aud" => (items(Some(value)).iter().all(Value::is_string), "a string or a list of strings"),
            "exp" | "nbf" | "iat" => (value.as_f64().is_some_and(|seconds| seconds >= 0.0), "a non-negative number"),
            _ => continue,
        };
        if !is_valid {
            return invalid(&format!("{name} must be {expected}"));
        }
    }
    let issuer = settings.get("BoundIssuer").and_then(Value::as_str).unwrap_or_default();
    if !issuer.is_empty() && claims.get("iss").and_then(Value::as_str) != Some(issuer) {
        return invalid("invalid issuer (iss)");
    }
    let (wanted, audiences) = (texts(settings.get("BoundAudiences")), texts(claims.get("aud")));
    if wanted.is_empty() && !audiences.is_empty() {
        return invalid("audience claim found in JWT but no audiences are bound");
    }
    if !wanted.is_empty() && !wanted.iter().any(|name| audiences.contains(name)) {
        return invalid("invalid audience (aud)");
    }
    check_times(claims, settings, now_s).or_else(|why| invalid(&why))
}

/// Whether a token counts now. One that does not say when it ends does so soon after its beginning, and the other way round.
fn check_times(claims: &Map<String, Value>, settings: &Map<String, Value>, now_s: u64) -> Result<(), String> {
    let time = |name: &str| claims.get(name).and_then(Value::as_f64).map_or(0, |seconds| seconds as u64);
    let (issued, from, until) = (time("iat"), time("nbf"), time("exp"));
    if issued.max(from).max(until) == 0 {
        return Err("no issue time, notBefore, or expiration time encoded in token".to_owned());
    }
    let until = match until {
        0 => issued.max(from).saturating_add(leeway_s(settings, "ExpirationLeeway", USUAL_LIFE_S)?),
        until => until,
    };
    let from = match (from, issued) {
        (0, 0) => until.saturating_sub(leeway_s(settings, "NotBeforeLeeway", USUAL_LIFE_S)?),
        (0, issued) => issued,
        (from, _) => from,
    };
    let skew = leeway_s(settings, "ClockSkewLeeway", USUAL_SKEW_S)?;
    let latest = now_s.saturating_add(skew);
    let fault = match () {
        () if latest < from => "token not valid yet (nbf)",
        () if now_s > until.saturating_add(skew) => "token is expired (exp)",
        () if latest < issued => "token issued in the future (iat)",
        () => return Ok(()),
    };
    Err(format!("square/go-jose/jwt: validation failed, {fault}"))
}

/// A setting in seconds: the usual for none or zero, and nothing for less than that, as in Consul. It is written in nanoseconds, or as
/// a duration.
fn leeway_s(settings: &Map<String, Value>, name: &str, usual_s: u64) -> Result<u64, String> {
    let ns = match settings.get(name) {
        None | Some(Value::Null) => Some(0),
        Some(Value::String(text)) => text.parse().or_else(|_| duration::parse(text)).ok(),
        Some(number) => number.as_i64(),
    };
    match ns.ok_or_else(|| format!("error decoding config: {name} must be a duration such as \"30s\""))? {
        0 => Ok(usual_s),
        ..0 => Ok(0),
        ns => Ok(ns.unsigned_abs() / duration::SECOND.unsigned_abs()),
    }
}

/// The mapped claims. A claim of the wrong type is an error: dropping it could satisfy a negative selector.
fn identity(claims: &Value, settings: &Map<String, Value>) -> Result<Identity, String> {
    let claim = |path: &str| if path.starts_with('/') { claims.pointer(path) } else { claims.get(path) };
    let mapped = |setting: &str| {
        let mappings = settings.get(setting).and_then(Value::as_object).into_iter().flatten();
        mappings.filter_map(|(path, name)| {
            Some((path, name.as_str()?.to_owned(), claim(path).filter(|value| !value.is_null())?))
        })
    };
    let (mut values, mut lists) = (BTreeMap::new(), BTreeMap::new());
    for (path, name, value) in mapped("ClaimMappings") {
        values.insert(name, text(value).ok_or_else(|| format!("error converting claim {path:?} to a string"))?);
    }
    for (path, name, value) in mapped("ListClaimMappings") {
        let list: Option<Vec<String>> = items(Some(value)).iter().map(text).collect();
        lists.insert(name, list.ok_or_else(|| format!("error converting claim {path:?} to a list of strings"))?);
    }
    Ok(Identity { values, lists })
}

#[cfg(test)]
mod tests {
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    const NOW_MS: u64 = 1_790_000_000_000;

    fn encode(bytes: &[u8]) -> String {
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// The key as PEM, with the identifiers of its algorithm.
    fn pem(names: &[u8], key: &[u8]) -> String {
        let wrapped = |tag: u8, content: &[u8]| [&[tag, u8::try_from(content.len()).expect("short")], content].concat();
        let bits = wrapped(3, &[&[0], key].concat());
        let der = wrapped(0x30, &[wrapped(0x30, names), bits].concat());
        format!("-----BEGIN PUBLIC KEY-----\n{}\n-----END PUBLIC KEY-----\n", STANDARD.encode(&der))
    }

    fn signed(algorithm: &str, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
        let header = json!({"alg": algorithm, "typ": "JWT"}).to_string();
        let message = format!("{}.{}", encode(header.as_bytes()), encode(claims.to_string().as_bytes()));
        format!("{message}.{}", encode(&sign(message.as_bytes())))
    }

    fn settings(key: &str) -> Map<String, Value> {
        let settings = json!({
            "JWTValidationPubKeys": [key], "BoundIssuer": "us", "BoundAudiences": ["lictor"],
            "ClaimMappings": {"sub": "name", "/more/age": "age"}, "ListClaimMappings": {"groups": "groups"},
        });
        settings.as_object().expect("an object").clone()
    }

    #[test]
    fn a_token_proves_who_its_signer_says() {
        let random = SystemRandom::new();
        let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref(), &random).unwrap();
        let names =
            [&[6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1][..], &[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7]].concat();
        let settings = settings(&pem(&names, pair.public_key().as_ref()));
        assert_eq!(check_settings(&settings), Ok(()));
        let sign = |message: &[u8]| pair.sign(&random, message).unwrap().as_ref().to_vec();
        let now_s = NOW_MS / 1000;
        let claims = json!({"iss": "us", "aud": "lictor", "sub": "alice", "groups": ["a", "b"], "more": {"age": 7},
            "exp": now_s});
        let identity = verify(&signed("ES256", &claims, sign), &settings, NOW_MS).expect("it is right");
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
            let refused = verify(&signed("ES256", &claims, sign), &settings, NOW_MS).expect_err(why);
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
            assert!(check_settings(&settings).expect_err(name).contains(name));
            assert!(verify(&signed("ES256", &claims, sign), &settings, NOW_MS).expect_err(name).contains(name));
        }
        let header = encode(br#"{"alg": "ES256", "crit": ["x"], "x": 1}"#);
        let message = format!("{header}.{}", encode(claims.to_string().as_bytes()));
        let critical = format!("{message}.{}", encode(&sign(message.as_bytes())));
        assert!(verify(&critical, &settings, NOW_MS).expect_err("the extension is unknown").contains("crit"));
        let other = Ed25519KeyPair::from_pkcs8(Ed25519KeyPair::generate_pkcs8(&random).unwrap().as_ref()).unwrap();
        for token in [
            signed("ES256", &claims, |message| other.sign(message).as_ref().to_vec()),
            signed("none", &claims, |_| Vec::new()),
            signed("HS256", &claims, sign),
        ] {
            let refused = verify(&token, &settings, NOW_MS).expect_err("nobody signed it");
            assert_eq!(refused, "no known key successfully validated the token signature");
        }
        assert!(verify("a.b", &settings, NOW_MS).expect_err("nonsense").contains("three parts"));
    }

    #[test]
    fn settings_that_could_not_work_are_refused() {
        let check =
            |settings: Value| check_settings(settings.as_object().expect("an object")).expect_err("it is wrong");
        assert!(check(json!({})).starts_with("exactly one of"));
        assert!(check(json!({"JWTValidationPubKeys": ["x"]})).contains("JWTValidationPubKeys[0]"));
        assert!(check(json!({"Nope": 1})).ends_with("has invalid keys: Nope"));
        assert!(check(json!({"JWTValidationPubKeys": ["x"], "ClockSkewLeeway": "soon"})).contains("ClockSkewLeeway"));
        assert!(check(json!({"JWKSURL": "https://x"})).contains("list the public keys"));
    }
    /// As Consul 1.8.7 judges them.
    #[test]
    fn a_token_counts_for_a_while_around_the_times_that_it_names() {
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
                fault => assert!(judged.as_ref().is_err_and(|why| why.contains(fault)), "{claims:?}: {judged:?}"),
            }
        }
    }
}
