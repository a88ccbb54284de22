//! The `jwt-provider` entry: where a request carries a JSON Web Token, and how a proxy verifies the token.

use std::sync::Arc;
use std::time::Duration;

use agent_compat::duration;
use agent_compat::go::parse_query;
use agent_core::acl::jwt::Jwt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::entry::{Entry, array_items};
use super::kinds::{JsonWebKeySet, JwtLocation, JwtProvider, LocalKeySet, NamedLocation, RemoteKeySet};
use super::routing::RequestHead;
use super::validation::{ErrorPathExt, ValidationError, invalid};
pub use agent_core::acl::key_set::KeySet;
use agent_core::state::tables::UnixMs;

const DEFAULT_CLOCK_SKEW_S: u64 = 30;
const DEFAULT_JWKS_CACHE_TTL: Duration = Duration::from_secs(300);
const DEFAULT_JWKS_FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest time for which a remote key set is cached.
const JWKS_CACHE_TTL_MIN: Duration = Duration::from_secs(1);

/// Finds the key set that a proxy has fetched for a provider.
pub type KeyLookup<'a> = dyn Fn(&str) -> Option<Arc<KeySet>> + 'a;

/// A key set that a proxy must fetch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RemoteJwks {
    /// The name of the provider.
    pub provider: String,
    /// The `http` or `https` URL.
    pub uri: String,
    /// How long the key set is used before it is fetched again.
    pub cache: Duration,
    /// The time limit of one fetch.
    pub timeout: Duration,
    /// The trusted CAs as PEM; empty to trust the system's CAs.
    pub ca_pem: String,
}

enum JwksSource {
    Inline(Arc<KeySet>),
    Remote(RemoteJwks),
    /// A key source that proxies cannot read, so they reject every token for this provider. The string is the name of
    /// the field that configures the key source.
    Unsupported(&'static str),
}

enum TokenLocation {
    Header { name: String, prefix: String, is_forwarded: bool },
    Query(String),
    Cookie(String),
}

/// A validated `jwt-provider` entry.
pub(super) struct Provider {
    issuer: String,
    audiences: Vec<String>,
    keys: JwksSource,
    locations: Vec<TokenLocation>,
    skew_s: u64,
    /// The header in which the service receives the token's payload.
    pub payload_header: Option<String>,
    pads_payload: bool,
}

/// A valid token.
pub(super) struct VerifiedToken {
    pub claims: Value,
    /// The payload in base64url.
    pub payload: String,
    /// The header that carried the token, if the proxy must remove it from the request.
    pub consumed_header: Option<String>,
}

/// Why a proxy rejects the JWT of a request. The messages never contain the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TokenRejection {
    #[error("the request has no JWT")]
    Missing,
    #[error("the request has several different JWTs")]
    Ambiguous,
    #[error("the provider's key set could not be fetched")]
    KeysUnavailable,
    #[error("the provider uses {0}, which is not supported")]
    UnsupportedKeys(&'static str),
    #[error("the JWT is malformed")]
    Malformed,
    #[error("no key of the provider has signed the JWT")]
    BadSignature,
    #[error("the JWT has the wrong issuer")]
    WrongIssuer,
    #[error("the JWT has the wrong audience")]
    WrongAudience,
    #[error("a time in the JWT is not a number")]
    MalformedTime,
    #[error("the JWT has expired")]
    Expired,
    #[error("the JWT is not valid yet")]
    NotYetValid,
}

impl Provider {
    pub fn read(entry: &Entry) -> Result<Provider, ValidationError> {
        let fields = JwtProvider::of(&entry.members);
        let mut locations: Vec<TokenLocation> =
            fields.locations.iter().map(TokenLocation::read).collect::<Result<_, _>>()?;
        if locations.is_empty() {
            let name = "authorization".to_owned();
            let prefix = "Bearer ".to_owned();
            locations.push(TokenLocation::Header { name, prefix, is_forwarded: false });
            locations.push(TokenLocation::Query("access_token".to_owned()));
        }
        let forwarding = fields.forwarding.as_ref();
        let payload_header =
            forwarding.map(|to| parse_header_name(to.header_name, "Forwarding.HeaderName")).transpose()?;
        let skew_s = fields.clock_skew_s.map_or(Some(DEFAULT_CLOCK_SKEW_S), |seconds| u64::try_from(seconds).ok());
        Ok(Provider {
            issuer: fields.issuer.to_owned(),
            audiences: fields.audiences.into_iter().flatten().map(str::to_owned).collect(),
            keys: JwksSource::read(&entry.name, &fields.key_set)?,
            locations,
            skew_s: skew_s.ok_or_else(|| invalid!("ClockSkewSeconds must not be negative"))?,
            payload_header,
            pads_payload: forwarding.is_some_and(|to| to.pads_payload),
        })
    }

    pub fn remote_jwks(&self) -> Option<&RemoteJwks> {
        if let JwksSource::Remote(remote) = &self.keys { Some(remote) } else { None }
    }

    /// If the provider's key set uses an unsupported field, returns that field's name. Such a provider rejects every
    /// token.
    pub fn unsupported_field(&self) -> Option<&'static str> {
        if let JwksSource::Unsupported(field) = self.keys { Some(field) } else { None }
    }

    /// Verifies the request's token. The token is taken from the first configured location in which the request has a
    /// token. An error never contains the token.
    pub fn verify(
        &self,
        request: &dyn RequestHead,
        fetched: &KeyLookup<'_>,
        now_ms: UnixMs,
    ) -> Result<VerifiedToken, TokenRejection> {
        let mut found = self.locations.iter().filter_map(|location| Some((location, location.extract_token(request)?)));
        let (location, token) = found.next().ok_or(TokenRejection::Missing)?;
        // Reject a request with two different tokens. Only the first is verified, but the service could read the
        // second.
        if found.any(|(_, other)| other != token) {
            return Err(TokenRejection::Ambiguous);
        }
        let keys = match &self.keys {
            JwksSource::Inline(keys) => Arc::clone(keys),
            JwksSource::Remote(remote) => fetched(&remote.provider).ok_or(TokenRejection::KeysUnavailable)?,
            JwksSource::Unsupported(field) => return Err(TokenRejection::UnsupportedKeys(field)),
        };
        let jwt = Jwt::parse(&token).map_err(|_| TokenRejection::Malformed)?;
        if !jwt.is_signed_by(&keys) {
            return Err(TokenRejection::BadSignature);
        }
        let claims = Value::Object(jwt.claims);
        self.check_claims(&claims, now_ms / 1000)?;
        let mut payload = token.split('.').nth(1).unwrap_or_default().to_owned();
        while self.pads_payload && !payload.len().is_multiple_of(4) {
            payload.push('=');
        }
        let consumed_header = match location {
            TokenLocation::Header { name, is_forwarded: false, .. } => Some(name.clone()),
            TokenLocation::Header { .. } | TokenLocation::Query(_) | TokenLocation::Cookie(_) => None,
        };
        Ok(VerifiedToken { claims, payload, consumed_header })
    }

    fn check_claims(&self, claims: &Value, now_s: u64) -> Result<(), TokenRejection> {
        if !self.issuer.is_empty() && claims["iss"] != self.issuer.as_str() {
            return Err(TokenRejection::WrongIssuer);
        }
        if !self.audiences.is_empty() && !self.audiences.iter().any(|audience| claim_includes(&claims["aud"], audience))
        {
            return Err(TokenRejection::WrongAudience);
        }
        let time = |name: &str| {
            let seconds = claims.get(name).map(|value| value.as_f64().ok_or(TokenRejection::MalformedTime));
            seconds.transpose().map(|seconds| seconds.map(|seconds| seconds as u64))
        };
        if time("exp")?.is_some_and(|until| now_s > until.saturating_add(self.skew_s)) {
            return Err(TokenRejection::Expired);
        }
        if time("nbf")?.is_some_and(|from| now_s.saturating_add(self.skew_s) < from) {
            return Err(TokenRejection::NotYetValid);
        }
        Ok(())
    }
}

/// Whether a claim is the string `wanted`, or a list that contains that string.
pub(super) fn claim_includes(claim: &Value, wanted: &str) -> bool {
    claim == wanted || array_items(Some(claim)).iter().any(|item| item == wanted)
}

fn parse_header_name(name: &str, field: &str) -> Result<String, ValidationError> {
    match !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        true => Ok(name.to_ascii_lowercase()),
        false => Err(invalid!("{field} must be a valid HTTP header name")),
    }
}

impl TokenLocation {
    fn read(fields: &JwtLocation<'_>) -> Result<TokenLocation, ValidationError> {
        let name = |location: &NamedLocation<'_>| match location.name {
            "" => Err(invalid!("each item of Locations must have a Name")),
            name => Ok(name.to_owned()),
        };
        match (&fields.header, &fields.query, &fields.cookie) {
            (Some(header), None, None) => Ok(TokenLocation::Header {
                name: parse_header_name(header.name, "Locations.Header.Name")?,
                prefix: header.value_prefix.to_owned(),
                is_forwarded: header.forward,
            }),
            (None, Some(parameter), None) => name(parameter).map(TokenLocation::Query),
            (None, None, Some(cookie)) => name(cookie).map(TokenLocation::Cookie),
            _ => Err(invalid!("each item of Locations must set exactly one of Header, QueryParam and Cookie")),
        }
    }

    /// Returns the request's token from this location. If the location occurs more than once in the request, the values
    /// are joined by commas, which makes the token invalid.
    fn extract_token(&self, request: &dyn RequestHead) -> Option<String> {
        let values: Vec<String> = match self {
            TokenLocation::Header { name, prefix, .. } => {
                let value = request.header(name)?;
                let (start, token) = value.split_at_checked(prefix.len())?;
                return start.eq_ignore_ascii_case(prefix).then(|| token.trim().to_owned());
            }
            TokenLocation::Query(name) => {
                parse_query(request.query())?.into_iter().filter(|(key, _)| key == name).map(|pair| pair.1).collect()
            }
            TokenLocation::Cookie(name) => {
                let cookies = request.header("cookie")?;
                let pairs = cookies.split([';', ',']).filter_map(|cookie| cookie.trim().split_once('='));
                pairs.filter(|(key, _)| key == name).map(|(_, value)| value.trim_matches('"').to_owned()).collect()
            }
        };
        (!values.is_empty()).then(|| values.join(","))
    }
}

impl JwksSource {
    fn read(provider: &str, fields: &JsonWebKeySet<'_>) -> Result<JwksSource, ValidationError> {
        match (&fields.local, &fields.remote) {
            (Some(local), None) => JwksSource::read_local(local).within("JSONWebKeySet.Local"),
            (None, Some(remote)) => JwksSource::read_remote(provider, remote).within("JSONWebKeySet.Remote"),
            _ => Err(invalid!("JSONWebKeySet must set exactly one of Local and Remote")),
        }
    }

    fn read_local(fields: &LocalKeySet<'_>) -> Result<JwksSource, ValidationError> {
        match (fields.jwks, fields.filename) {
            ("", "") => Err(invalid!(" must set JWKS")),
            ("", _) => Ok(JwksSource::Unsupported("JSONWebKeySet.Local.Filename")),
            (encoded, "") => {
                let encoded: String = encoded.split_whitespace().collect();
                let json = STANDARD.decode(encoded).map_err(|_| invalid!(".JWKS must be a key set in base64"))?;
                match KeySet::parse(&json).map_err(|why| invalid!(".JWKS: {why}"))? {
                    keys if keys.is_empty() => Err(invalid!(".JWKS has no RSA, P-256, P-384 or Ed25519 signing key")),
                    keys => Ok(JwksSource::Inline(Arc::new(keys))),
                }
            }
            _ => Err(invalid!(" must not set both JWKS and Filename")),
        }
    }

    fn read_remote(provider: &str, fields: &RemoteKeySet<'_>) -> Result<JwksSource, ValidationError> {
        let uri = fields.uri;
        if !uri.starts_with("https://") && !uri.starts_with("http://") {
            return Err(invalid!(".URI must be an https or http URL"));
        }
        let certificates = &fields.cluster.certificates;
        let trusted = &certificates.trusted_ca;
        let ca_pem = match trusted.inline_string {
            "" => String::from_utf8(STANDARD.decode(trusted.inline_bytes).unwrap_or_default()),
            pem => Ok(pem.to_owned()),
        };
        let ca_pem = ca_pem.unwrap_or_default();
        // The entry has certificate settings but no inline CAs. Do not fall back to the system's CAs, because that
        // would trust more CAs than the entry specifies.
        if ca_pem.is_empty() && !super::shape::values_at_path(certificates.json, "*.*").is_empty() {
            return Ok(JwksSource::Unsupported("JSONWebKeySet.Remote.JWKSCluster.TLSCertificates without inline CAs"));
        }
        if !ca_pem.is_empty() && !ca_pem.contains("-----BEGIN CERTIFICATE-----") {
            return Err(invalid!(".JWKSCluster.TLSCertificates.TrustedCA must be in PEM format"));
        }
        let cache_ns = duration::parse(fields.cache_duration.0).ok().and_then(|ns| u64::try_from(ns).ok());
        let timeout_ms = fields.timeout_ms.and_then(|ms| u64::try_from(ms).ok());
        Ok(JwksSource::Remote(RemoteJwks {
            provider: provider.to_owned(),
            uri: uri.to_owned(),
            cache: cache_ns.map_or(DEFAULT_JWKS_CACHE_TTL, Duration::from_nanos).max(JWKS_CACHE_TTL_MIN),
            timeout: timeout_ms.map_or(DEFAULT_JWKS_FETCH_TIMEOUT, Duration::from_millis),
            ca_pem,
        }))
    }
}
