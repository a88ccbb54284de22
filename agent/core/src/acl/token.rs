//! The rules for creating, updating, cloning and deleting tokens. Error messages match Consul's.

use agent_compat::duration;
use agent_compat::go::{format_time, parse_time, uuid_error};
use serde_json::Value;

use super::node_token;
use super::record::Record;
use crate::state::State;
use crate::state::tables::{Collection, UnixMs};

/// The minimum lifetime of a token that expires. `TTL_MAX_MS` is the maximum.
const TTL_MIN_MS: u64 = 60_000;
const TTL_MAX_MS: u64 = 24 * 3600 * 1000;

/// The ID prefix of built-in records.
const RESERVED_ID_PREFIX: &str = "00000000-0000-0000-0000-0000000000";

/// The fields of a request to create or update a token, except its policies, roles and identities. An empty string
/// means that the field is unset.
///
/// This type does not implement `Debug`, because it contains the secret.
#[derive(Clone, Default)]
pub struct TokenRequest {
    /// The token's accessor ID (`AccessorID`).
    pub accessor: String,
    /// The token's secret (`SecretID`).
    pub secret: String,
    /// The token's description (`Description`).
    pub description: String,
    /// Whether the token is local to its datacenter (`Local`).
    pub local: bool,
    /// `AuthMethod`, which only a login can set.
    pub auth_method: String,
    /// `Rules`, which only the legacy endpoints can set.
    pub rules: String,
    /// `ExpirationTTL` in nanoseconds; zero if unset.
    pub ttl_ns: i64,
    /// `ExpirationTime` in Unix milliseconds.
    pub expires_ms: Option<i64>,
}

/// The reason why a token write is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The accessor does not have the length of a UUID.
    #[error("Failed acl token lookup by accessor: failed acl token lookup: index error: UUID must be 36 characters")]
    AccessorLength,
    /// The named field is not a UUID.
    #[error("Invalid Token: {0} is not a valid UUID")]
    InvalidId(&'static str),
    /// An ID is in the range that is reserved for built-in records.
    #[error("Invalid Token: UUIDs with the prefix {RESERVED_ID_PREFIX:?} are reserved")]
    ReservedId,
    /// The value of the named field is already the accessor ID or secret of another token.
    #[error("Invalid Token: {0} is already in use")]
    IdInUse(&'static str),
    /// A request to create a token specifies an auth method.
    #[error("AuthMethod field is disallowed outside of Login")]
    AuthMethodSet,
    /// The request contains legacy rules.
    #[error("Rules cannot be specified for this token")]
    RulesSet,
    /// The request has both a TTL and an expiration time.
    #[error("Token Expiration TTL and Expiration Time cannot both be set")]
    AmbiguousExpiration,
    /// The TTL, in nanoseconds, is negative.
    #[error("Token Expiration TTL '{}' should be > 0", duration::format(*.0))]
    NegativeTtl(i64),
    /// The expiration time is in the past.
    #[error("ExpirationTime cannot be before CreateTime")]
    AlreadyExpired,
    /// The lifetime, in milliseconds, is below the minimum.
    #[error("ExpirationTime cannot be less than {} in the future (was {})", format_lifetime(TTL_MIN_MS), format_lifetime(*.0))]
    LifetimeTooShort(u64),
    /// The lifetime, in milliseconds, is above the maximum.
    #[error("ExpirationTime cannot be more than {} in the future (was {})", format_lifetime(TTL_MAX_MS), format_lifetime(*.0))]
    LifetimeTooLong(u64),
    /// The token does not exist or has expired.
    #[error("Cannot find token {0:?}")]
    NotFound(String),
    /// An update changes the secret.
    #[error("Changing a tokens SecretID is not permitted")]
    SecretChanged,
    /// An update changes `Local`.
    #[error("cannot toggle local mode of {0}")]
    LocalChanged(String),
    /// An update changes the auth method.
    #[error("Cannot change AuthMethod of {0}")]
    AuthMethodChanged(String),
    /// An update changes the expiration time.
    #[error("Cannot change expiration time of {0}")]
    ExpirationChanged(String),
    /// The token to clone is a legacy token.
    #[error("Cannot clone a legacy ACL with this endpoint")]
    LegacyClone,
    /// A request tries to delete the token that it is authenticated with.
    #[error("Deletion of the request's authorization token is not permitted")]
    SelfDeletion,
    /// The token to update or clone is a node token.
    #[error("a node token cannot be updated or cloned: delete it to replace its secret, or create another token")]
    NodeToken,
}

/// The token with this accessor, unless it has expired.
pub fn find(state: &State, accessor: &str, now_ms: UnixMs) -> Option<Record> {
    Record::by_id(state, Collection::AclToken, accessor).filter(|token| token.is_unexpired(now_ms))
}

/// Builds a new token. `uuid` generates the IDs that the request omits.
///
/// # Errors
/// An ID or the expiration is invalid, or the request sets a field that only another endpoint may set.
pub fn create(
    state: &State,
    request: &TokenRequest,
    now_ms: UnixMs,
    mut uuid: impl FnMut() -> String,
) -> Result<Record, TokenError> {
    if !request.auth_method.is_empty() {
        return Err(TokenError::AuthMethodSet);
    }
    if !matches!(request.accessor.len(), 0 | 36) {
        return Err(TokenError::AccessorLength);
    }
    let accessor = validate_requested_id(state, &request.accessor, "AccessorID")?.unwrap_or_else(&mut uuid);
    let secret = validate_requested_id(state, &request.secret, "SecretID")?.unwrap_or_else(uuid);
    let mut token = Record::new(Collection::AclToken, &accessor, &secret);
    if let Some(expires_ms) = requested_expiration_ms(request, now_ms)? {
        token.expires_ms = expires_ms;
        token.set("ExpirationTime", timestamp_value(expires_ms));
    }
    token.set("CreateTime", timestamp_value(now_ms));
    token.set("Local", request.local.into());
    set_updatable_fields(token, request)
}

/// Builds the updated version of a token. A legacy token loses its rules and becomes an ordinary token.
///
/// # Errors
/// The token does not exist, or the request changes an immutable field.
pub fn update(state: &State, accessor: &str, request: &TokenRequest, now_ms: UnixMs) -> Result<Record, TokenError> {
    let mut token = find(state, accessor, now_ms).ok_or_else(|| TokenError::NotFound(accessor.to_owned()))?;
    if node_token::has_node_token_metadata(&token) {
        return Err(TokenError::NodeToken);
    }
    if !request.secret.is_empty() && request.secret != token.name {
        return Err(TokenError::SecretChanged);
    }
    if token.members.get("Local").and_then(Value::as_bool).unwrap_or(false) != request.local {
        return Err(TokenError::LocalChanged(token.id));
    }
    if !request.auth_method.is_empty() && request.auth_method != token.string_field("AuthMethod") {
        return Err(TokenError::AuthMethodChanged(token.id));
    }
    if request.ttl_ns != 0
        || request.expires_ms.is_some_and(|at_ms| at_ms != parse_time(token.string_field("ExpirationTime")))
    {
        return Err(TokenError::ExpirationChanged(token.id));
    }
    for field in ["Type", "Rules"] {
        token.members.remove(field);
    }
    set_updatable_fields(token, request)
}

/// Builds a copy of a token with new IDs and the same permissions and expiration time. If `description` is empty, the
/// copy keeps the original's description.
///
/// # Errors
/// The original is a legacy token or a node token.
pub fn clone_token(
    original: Record,
    description: &str,
    now_ms: UnixMs,
    mut uuid: impl FnMut() -> String,
) -> Result<Record, TokenError> {
    if original.members.contains_key("Type") {
        return Err(TokenError::LegacyClone);
    }
    if node_token::has_node_token_metadata(&original) {
        return Err(TokenError::NodeToken);
    }
    let mut token = Record { id: uuid(), name: uuid(), create_index: 0, modify_index: 0, ..original };
    token.set("CreateTime", timestamp_value(now_ms));
    if !description.is_empty() {
        token.set("Description", description.into());
    }
    Ok(token)
}

/// Validates the deletion of a token.
///
/// # Errors
/// The token is the caller's own token.
pub fn check_deletion(state: &State, accessor: &str, caller_secret: &str, now_ms: UnixMs) -> Result<(), TokenError> {
    match find(state, accessor, now_ms) {
        Some(token) if token.name == caller_secret => Err(TokenError::SelfDeletion),
        _ => Ok(()),
    }
}

/// Validates the ID in `field`, if the caller supplied an ID.
fn validate_requested_id(state: &State, id: &str, field: &'static str) -> Result<Option<String>, TokenError> {
    if id.is_empty() {
        return Ok(None);
    }
    if uuid_error(id).is_some() {
        return Err(TokenError::InvalidId(field));
    }
    if id.starts_with(RESERVED_ID_PREFIX) {
        return Err(TokenError::ReservedId);
    }
    match Record::by_id(state, Collection::AclToken, id).or_else(|| Record::by_name(state, Collection::AclToken, id)) {
        Some(_) => Err(TokenError::IdInUse(field)),
        None => Ok(Some(id.to_owned())),
    }
}

fn requested_expiration_ms(request: &TokenRequest, now_ms: UnixMs) -> Result<Option<UnixMs>, TokenError> {
    let lifetime_ms = match (request.ttl_ns, request.expires_ms) {
        (0, None) => return Ok(None),
        (0, Some(at_ms)) => {
            u64::try_from(at_ms).ok().and_then(|at_ms| at_ms.checked_sub(now_ms)).ok_or(TokenError::AlreadyExpired)?
        }
        (_, Some(_)) => return Err(TokenError::AmbiguousExpiration),
        (ttl_ns, None) => u64::try_from(ttl_ns).map_err(|_| TokenError::NegativeTtl(ttl_ns))? / 1_000_000,
    };
    match lifetime_ms {
        ..TTL_MIN_MS => Err(TokenError::LifetimeTooShort(lifetime_ms)),
        TTL_MIN_MS..=TTL_MAX_MS => Ok(Some(now_ms.saturating_add(lifetime_ms))),
        _ => Err(TokenError::LifetimeTooLong(lifetime_ms)),
    }
}

fn set_updatable_fields(mut token: Record, request: &TokenRequest) -> Result<Record, TokenError> {
    if !request.rules.is_empty() {
        return Err(TokenError::RulesSet);
    }
    token.set("Description", request.description.as_str().into());
    Ok(token)
}

/// Formats a time for a token's record.
pub fn timestamp_value(unix_ms: UnixMs) -> Value {
    format_time(i64::try_from(unix_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05.999Z07:00").into()
}

fn format_lifetime(ms: u64) -> String {
    duration::format(i64::try_from(ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests;
