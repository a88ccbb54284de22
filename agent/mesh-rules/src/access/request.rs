//! Authorizes one HTTP request by the permissions and JWT requirements of an intention.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::state::tables::UnixMs;
use serde_json::Value;

use super::JwtProviders;
use crate::entry::Entry;
use crate::jwt_provider::{KeyLookup, TokenRejection, VerifiedToken, claim_includes};
use crate::kinds::{HeaderCondition, IntentionSource};
use crate::normalization::{decode_path, leniently_decoded_path};
use crate::routing::{HeaderChanges, RequestHead, RequestMatch, TextMatch};
use crate::shape;
use crate::typed_views::{DecodedWithJson, Field, NullableStrings, blocks};
use crate::unsupported::check_jwt_providers;
use crate::validation::{ErrorPathExt, ValidationError, invalid};

blocks! {
    /// One item of the free-form `Permissions` field of an intention source.
    struct IntentionPermission<'a> {
        "Action" as action: &'a str, IfSet, Applied;
        "HTTP" as http: DecodedWithJson<'a, PermissionHttp<'a>>, IfSet, Applied;
        "JWT" as jwt: IntentionJwt<'a>, IfSet, Applied;
    }

    /// The `HTTP` block of a permission: the conditions that a request must match. They are a subset of the conditions
    /// that a route supports.
    struct PermissionHttp<'a> {
        "PathExact" as path_exact: &'a str, IfSet, Applied;
        "PathPrefix" as path_prefix: &'a str, IfSet, Applied;
        "PathRegex": &str, IfSet, Applied;
        "Header": Vec<HeaderCondition<'a>>, IfSet, Applied;
        "Methods": NullableStrings<'a>, IfSet, Applied;
    }

    /// The content of the `JWT` field of a permission or of a `service-intentions` entry.
    struct IntentionJwt<'a> {
        "Providers" as providers: Vec<IntentionProvider<'a>>, IfSet, Applied;
    }

    struct IntentionProvider<'a> {
        "Name" as name: &'a str, IfSet, Applied;
        "VerifyClaims" as claims: Vec<RequiredClaim<'a>>, IfSet, Applied;
    }

    struct RequiredClaim<'a> {
        "Path" as path: NullableStrings<'a>, IfSet, Applied;
        "Value" as value: &'a str, IfSet, Applied;
    }
}

/// Why a request is not forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The HTTP status: 401 if the request lacks a valid JWT, and otherwise 403.
    pub status: u16,
    /// The reason for the denial. It contains no part of a token.
    pub reason: String,
}

/// The rules for the requests of one source service.
pub struct RequestRules {
    pub(super) required: Vec<Arc<JwtRequirement>>,
    /// The permissions, in order. The first permission that matches a request decides.
    pub(super) permissions: Arc<[Permission]>,
    pub(super) allows_unmatched: bool,
    pub(super) providers: Arc<JwtProviders>,
}

/// One item of an intention's `Permissions`.
pub(crate) struct Permission {
    allows: bool,
    http: RequestMatch,
    /// A copy of `http` in which the path's escape sequences are decoded; `None` if the path has no escape sequences.
    decoded: Option<RequestMatch>,
    pub jwt: Option<JwtRequirement>,
}

/// A `JWT` block of an intention. A request satisfies the block with a token from any of the listed providers.
pub(crate) struct JwtRequirement(Vec<JwtProviderClaims>);

struct JwtProviderClaims {
    /// The provider's name, in lowercase.
    provider: String,
    /// The path and the value of each claim that the token must have.
    claims: Vec<(Vec<String>, String)>,
}

/// Returns the permissions of an intention source, with field names spelled as in the API. The stored permissions keep
/// their original spelling.
pub(crate) fn canonical_permissions(source: &IntentionSource<'_>) -> Result<Vec<Value>, ValidationError> {
    let read = |(place, written)| {
        shape::read(written, IntentionPermission::FIELDS)
            .map(Value::Object)
            .within(format_args!("Permissions[{place}]: "))
    };
    shape::values_at_path(source.permissions, "").into_iter().enumerate().map(read).collect()
}

impl Permission {
    /// Reads the permissions of an intention source. The list may be empty.
    pub fn read_all(source: &IntentionSource<'_>) -> Result<Vec<Permission>, ValidationError> {
        check_jwt_providers("Permissions.JWT", &shape::values_at_path(source.permissions, "JWT"))?;
        let written = canonical_permissions(source)?;
        if !written.is_empty() && !source.action.is_empty() {
            return Err(invalid!("Action must be omitted if Permissions are specified"));
        }
        let read =
            |(place, fields)| Permission::read(&Field::decode(fields)).within(format_args!("Permissions[{place}]."));
        written.iter().enumerate().map(read).collect()
    }

    fn read(fields: &IntentionPermission<'_>) -> Result<Permission, ValidationError> {
        let allows = match fields.action {
            "allow" => true,
            "deny" => false,
            _ => return Err(invalid!("Action must be allow or deny")),
        };
        // Reject a path that no request can match, because a `deny` permission with that path would have no effect.
        let paths = [("PathExact", fields.http.path_exact), ("PathPrefix", fields.http.path_prefix)];
        for (field, path) in paths.into_iter().filter(|(_, path)| !path.is_empty()) {
            if !path.starts_with('/') {
                return Err(invalid!("HTTP.{field} must start with a slash"));
            }
            if !allows && path.contains('?') {
                return Err(invalid!("HTTP.{field} must not contain a query: only the path is matched"));
            }
        }
        let http = RequestMatch::read(fields.http.json).within("HTTP: ")?;
        let http = RequestMatch { splits_header_values: !allows, ..http };
        let decoded = match &http.path {
            Some(TextMatch::Exact(path)) if path.contains('%') => Some(TextMatch::Exact(decode_path(path).into())),
            Some(TextMatch::Prefix(path)) if path.contains('%') => Some(TextMatch::Prefix(decode_path(path).into())),
            _ => None,
        };
        let decoded = decoded.map(|path| RequestMatch { path: Some(path), ..http.clone() });
        Ok(Permission { allows, http, decoded, jwt: JwtRequirement::read(&fields.jwt)? })
    }
}

impl JwtRequirement {
    /// Reads the `JWT` field of a `service-intentions` entry.
    pub fn of_entry(entry: &Entry) -> Result<Option<JwtRequirement>, ValidationError> {
        check_jwt_providers("JWT", &entry.values_at_path("JWT"))?;
        let written = entry.members.get("JWT").unwrap_or_default();
        let fields = shape::read(written, IntentionJwt::FIELDS).within("JWT: ")?;
        JwtRequirement::read(&IntentionJwt::of(&fields))
    }

    fn read(fields: &IntentionJwt<'_>) -> Result<Option<JwtRequirement>, ValidationError> {
        let claim = |claim: &RequiredClaim<'_>| {
            let path: Vec<String> = claim.path.iter().map(|key| key.unwrap_or_default().to_owned()).collect();
            match path.is_empty() {
                true => Err(invalid!("JWT.Providers.VerifyClaims.Path must name a claim")),
                false => Ok((path, claim.value.to_owned())),
            }
        };
        let mut providers = Vec::new();
        for provider in &fields.providers {
            let claims = provider.claims.iter().map(claim).collect::<Result<_, _>>()?;
            match provider.name {
                "" => return Err(invalid!("JWT.Providers.Name must name a jwt-provider entry")),
                name => providers.push(JwtProviderClaims { provider: name.to_lowercase(), claims }),
            }
        }
        Ok((!providers.is_empty()).then_some(JwtRequirement(providers)))
    }

    pub fn providers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|one| one.provider.as_str())
    }
}

impl RequestRules {
    /// Authorizes a request whose path has been normalized. Returns the changes to make to its headers.
    ///
    /// # Errors
    /// The request is denied.
    pub fn authorize(
        &self,
        request: &dyn RequestHead,
        keys: &KeyLookup<'_>,
        now_ms: UnixMs,
    ) -> Result<HeaderChanges, Denial> {
        let mut tokens = RequestJwts { providers: &self.providers, request, keys, now_ms, verified: BTreeMap::new() };
        for requirement in &self.required {
            tokens.check_jwt_requirement(requirement)?;
        }
        self.check_permissions(&|one| one.http.matches(request), &mut tokens)?;
        // Many servers interpret `//admin` and `/public/..%2Fadmin` as `/admin`, and `/%40me` as `/@me`. The
        // permissions must therefore also allow the path as such a server would interpret it.
        let lenient = leniently_decoded_path(request.path());
        if lenient.is_some() || request.path().contains('%') || self.permissions.iter().any(|one| one.decoded.is_some())
        {
            let path = lenient.as_deref().unwrap_or(request.path());
            let lenient = RequestWithReplacedPath { request, path };
            let decoded = RequestWithReplacedPath { request, path: &decode_path(path) };
            let matches = |one: &Permission| {
                one.http.matches(&lenient) || one.decoded.as_ref().unwrap_or(&one.http).matches(&decoded)
            };
            self.check_permissions(&matches, &mut tokens)?;
        }
        Ok(tokens.into_header_changes())
    }

    fn check_permissions(
        &self,
        matches: &dyn Fn(&Permission) -> bool,
        tokens: &mut RequestJwts<'_>,
    ) -> Result<(), Denial> {
        let mut unsatisfied = None;
        for (place, permission) in self.permissions.iter().enumerate().filter(|(_, one)| matches(one)) {
            match (permission.jwt.as_ref().map_or(Ok(()), |jwt| tokens.check_jwt_requirement(jwt)), permission.allows) {
                (Ok(()), true) => return Ok(()),
                (Ok(()), false) => return Err(forbidden(format!("Permissions[{place}] denies the request"))),
                (Err(denial), true) => unsatisfied = Some(denial),
                (Err(_), false) => {}
            }
        }
        // `unsatisfied` is set if an `allow` permission matched, but the request lacks the JWT that the permission
        // requires. Such a request is denied regardless of the default policy.
        match unsatisfied {
            Some(denial) => Err(denial),
            None if self.allows_unmatched => Ok(()),
            None => Err(forbidden("no permission matches the request, and the default policy is deny".to_owned())),
        }
    }
}

fn forbidden(reason: String) -> Denial {
    Denial { status: 403, reason }
}

/// The JWTs of one request, with cached verification results so that at most one signature is verified per provider.
struct RequestJwts<'a> {
    providers: &'a JwtProviders,
    request: &'a dyn RequestHead,
    keys: &'a KeyLookup<'a>,
    now_ms: UnixMs,
    verified: BTreeMap<&'a str, Result<VerifiedToken, TokenRejection>>,
}

impl RequestJwts<'_> {
    fn check_jwt_requirement(&mut self, requirement: &JwtRequirement) -> Result<(), Denial> {
        let RequestJwts { providers, request, keys, now_ms, .. } = *self;
        let mut denial = Denial { status: 401, reason: "the intention's jwt-provider entry does not exist".to_owned() };
        for JwtProviderClaims { provider, claims } in &requirement.0 {
            let Some((name, provider)) = providers.get_key_value(provider) else { continue };
            let token = self.verified.entry(name.as_str()).or_insert_with(|| provider.verify(request, keys, now_ms));
            let has = |token: &VerifiedToken, (path, value): &(Vec<String>, String)| {
                claim_includes(path.iter().fold(&token.claims, |parent, key| &parent[key.as_str()]), value)
            };
            match &*token {
                Ok(token) if claims.iter().all(|claim| has(token, claim)) => return Ok(()),
                Ok(_) => denial = forbidden("the JWT lacks a required claim".to_owned()),
                Err(reason) if denial.status == 401 => denial.reason = reason.to_string(),
                Err(_) => {}
            }
        }
        Err(denial)
    }

    fn into_header_changes(self) -> HeaderChanges {
        let mut changes = HeaderChanges::default();
        for (name, provider) in self.providers {
            let token = self.verified.get(name.as_str()).and_then(|token| token.as_ref().ok());
            changes.remove.extend(token.and_then(|token| token.consumed_header.clone()));
            changes.remove.extend(provider.payload_header.clone());
            changes.set.extend(provider.payload_header.clone().zip(token.map(|token| token.payload.clone())));
        }
        // Drop a header from `remove` if it is also in `set`, because setting a header replaces its old value anyway.
        // The removals and the `set` changes can then be applied in any order.
        changes.remove.retain(|name| changes.set.iter().all(|(set, _)| set != name));
        changes
    }
}

/// A view of a request with its path replaced.
struct RequestWithReplacedPath<'a> {
    request: &'a dyn RequestHead,
    path: &'a str,
}

impl RequestHead for RequestWithReplacedPath<'_> {
    fn method(&self) -> &str {
        self.request.method()
    }

    fn path(&self) -> &str {
        self.path
    }

    fn query(&self) -> &str {
        self.request.query()
    }

    fn header(&self, name: &str) -> Option<Cow<'_, str>> {
        self.request.header(name)
    }
}
