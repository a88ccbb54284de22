//! `/v1/acl/token`: creates, reads, updates, clones and deletes tokens.

use agent_api::definition::Fields;
use agent_cluster::acl::UnknownToken;
use agent_compat::duration;
use agent_compat::go::{parse_time, uuid_error};
use agent_core::acl::record::Record;
use agent_core::state::State;
use agent_core::state::tables::{Collection, UnixMs};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Map, Value};

use super::{Kind, Missing, bad_request, enabled, hashed, links, put, write};
use crate::ServerApi;
use crate::view::time;

pub(super) const TOKEN: Kind = Kind {
    collection: Collection::AclToken,
    name: "token",
    title: "Token",
    besides: &["ExpirationTTL", "Namespace", "Rules"],
};

/// The shortest and the longest time that a token may be good for.
const TTL_MIN_MS: UnixMs = 60_000;
const TTL_MAX_MS: UnixMs = 24 * 3600 * 1000;

/// Ids that begin like this are Consul's own.
const RESERVED: &str = "00000000-0000-0000-0000-0000000000";

/// A token as Consul shows it; `secret` stands for what is shown of that.
pub(super) fn view(state: &State, token: &Record, secret: Option<&str>) -> Value {
    let mut view = hashed(token);
    links::show(state, token, &mut view);
    put(&mut view, "AccessorID", token.id.as_str());
    put(&mut view, "Description", token.text("Description"));
    view.entry("Local").or_insert(false.into());
    view.entry("CreateTime").or_insert("0001-01-01T00:00:00Z".into());
    if view.remove("Type").is_some() {
        put(&mut view, "Legacy", true);
    }
    match secret {
        Some(secret) => put(&mut view, "SecretID", secret),
        None => _ = view.remove("Rules"),
    }
    view.into()
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let now_ms = api.env.clock.wall_ms();
    let wanted = |name: &str| request.parameter(name).unwrap_or_default();
    let (policy, role, method) = (wanted("policy"), wanted("role"), wanted("authmethod"));
    super::show(api, request, Missing::NotFound, &|state| {
        let mut tokens = Record::all(state, Collection::AclToken);
        tokens.retain(|token| {
            token.is_live(now_ms)
                && (policy.is_empty() || token.texts("Policies").any(|id| id == policy))
                && (role.is_empty() || token.texts("Roles").any(|id| id == role))
                && (method.is_empty() || token.text("AuthMethod") == method)
        });
        Some(tokens.iter().map(|token| view(state, token, None)).collect())
    })
    .await
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    enabled(api)?;
    let id = request.rest();
    TOKEN.check_id(id)?;
    let now_ms = api.env.clock.wall_ms();
    let sees_secret = request.authorizer.allows(Access::Write, Resource::Acl);
    super::show(api, request, Missing::Unknown, &|state| {
        let token = Record::by_id(state, Collection::AclToken, id).filter(|token| token.is_live(now_ms))?;
        Some(view(state, &token, Some(if sees_secret { &token.name } else { "<hidden>" })))
    })
    .await
}

/// The token of the request, which needs no right for that.
pub(super) async fn show_own(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let secret = request.authorizer.token();
    super::show(api, request, Missing::Unknown, &|state| {
        let token = Record::named(state, Collection::AclToken, secret)?;
        Some(view(state, &token, Some(secret)))
    })
    .await
}

/// An id that a body gives a new token, or a new one.
fn new_id(api: &ServerApi, given: String, what: &str) -> Result<String, ApiError> {
    if given.is_empty() {
        return Ok(api.env.uuid());
    }
    if uuid_error(&given).is_some() {
        return Err(TOKEN.invalid(format!("{what} is not a valid UUID")));
    }
    if given.starts_with(RESERVED) {
        return Err(TOKEN.invalid(format!("UUIDs with the prefix {RESERVED:?} are reserved")));
    }
    let is_taken = api.store.read(|state| {
        Record::by_id(state, Collection::AclToken, &given).is_some()
            || Record::named(state, Collection::AclToken, &given).is_some()
    });
    if is_taken { Err(TOKEN.invalid(format!("{what} is already in use"))) } else { Ok(given) }
}

/// When a token ends, by its body; zero for never.
fn expiration(fields: &Fields<'_>, now_ms: UnixMs) -> Result<UnixMs, ApiError> {
    let undecoded = |error| TOKEN.mistake(error);
    let ttl_ns = match fields.get("ExpirationTTL") {
        Some(Value::String(text)) if text.is_empty() => 0,
        Some(Value::String(text)) => duration::parse(text).map_err(|error| TOKEN.undecoded(error))?,
        Some(_) => fields.integer("ExpirationTTL").map_err(undecoded)?,
        None => 0,
    };
    let refused = |why: String| Err(ApiError::internal(why));
    let at = fields.string("ExpirationTime").map_err(undecoded)?;
    let at_ms = if at.is_empty() { 0 } else { u64::try_from(parse_time(&at)).unwrap_or(1) };
    let expires_ms = match (ttl_ns, at_ms) {
        (0, 0) => return Ok(0),
        (0, at_ms) => at_ms,
        (_, 1..) => return refused("Token Expiration TTL and Expiration Time cannot both be set".to_owned()),
        (..0, 0) => return refused(format!("Token Expiration TTL '{}' should be > 0", duration::format(ttl_ns))),
        (_, 0) => now_ms.saturating_add(ttl_ns.unsigned_abs() / 1_000_000),
    };
    let Some(left_ms) = expires_ms.checked_sub(now_ms) else {
        return refused("ExpirationTime cannot be before CreateTime".to_owned());
    };
    let shown = |ms: u64| duration::format(i64::try_from(ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX));
    let limits = |than: &str, limit| {
        format!("ExpirationTime cannot be {than} than {} in the future (was {})", shown(limit), shown(left_ms))
    };
    match left_ms {
        ..TTL_MIN_MS => refused(limits("less", TTL_MIN_MS)),
        TTL_MIN_MS..=TTL_MAX_MS => Ok(expires_ms),
        _ => refused(limits("more", TTL_MAX_MS)),
    }
}

/// Takes what may be changed of a token from a body.
fn take(api: &ServerApi, token: &mut Record, fields: &Fields<'_>) -> Result<(), ApiError> {
    if !TOKEN.text(fields, "Rules")?.is_empty() {
        return Err(ApiError::internal("Rules cannot be specified for this token"));
    }
    token.set("Description", TOKEN.text(fields, "Description")?.into());
    links::take(api, &TOKEN, token, fields)
}

async fn written(api: &ServerApi, request: &Request, token: &Record) -> Result<Response, ApiError> {
    write(api, vec![token.put()]).await?;
    Ok(shown(api, request, &token.id))
}

/// A token that was just written, with its secret.
pub(super) fn shown(api: &ServerApi, request: &Request, id: &str) -> Response {
    let view = api.store.read(|state| {
        let token = Record::by_id(state, Collection::AclToken, id)?;
        Some(view(state, &token, Some(&token.name)))
    });
    Response::json(request, api.limits.pretty, &view)
}

pub(super) async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    enabled(api)?;
    let body = TOKEN.body(request)?;
    let fields = TOKEN.fields(&body)?;
    if !TOKEN.text(&fields, "AuthMethod")?.is_empty() {
        return Err(ApiError::internal("AuthMethod field is disallowed outside of Login"));
    }
    let accessor = TOKEN.text(&fields, "AccessorID")?;
    if !accessor.is_empty() && accessor.len() != 36 {
        let why =
            "Failed acl token lookup by accessor: failed acl token lookup: index error: UUID must be 36 characters";
        return Err(ApiError::internal(why));
    }
    let accessor = new_id(api, accessor, "AccessorID")?;
    let secret = new_id(api, TOKEN.text(&fields, "SecretID")?, "SecretID")?;
    let now_ms = api.env.clock.wall_ms();
    let mut token = Record::new(Collection::AclToken, &accessor, &secret);
    token.expires_ms = expiration(&fields, now_ms)?;
    if token.expires_ms > 0 {
        token.set("ExpirationTime", time(token.expires_ms).into());
    }
    token.set("CreateTime", time(now_ms).into());
    token.set("Local", fields.flag("Local").map_err(|error| TOKEN.mistake(error))?.unwrap_or(false).into());
    take(api, &mut token, &fields)?;
    written(api, request, &token).await
}

/// The token that a path names, which has to be there.
fn known(api: &ServerApi, id: &str) -> Option<Record> {
    let now_ms = api.env.clock.wall_ms();
    api.store.read(|state| Record::by_id(state, Collection::AclToken, id)).filter(|token| token.is_live(now_ms))
}

pub(super) async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    enabled(api)?;
    let body = TOKEN.body(request)?;
    let fields = TOKEN.fields(&body)?;
    if let Some((id, what)) = request.rest().split_once('/') {
        return match what {
            "clone" => clone(api, request, id, &fields).await,
            _ => Err(ApiError::not_found(format!("unknown token operation {what:?}: only \"clone\" is supported"))),
        };
    }
    let id = request.rest();
    let accessor = TOKEN.text(&fields, "AccessorID")?;
    if !accessor.is_empty() && accessor != id {
        return Err(bad_request("Token Accessor ID in URL and payload do not match"));
    }
    TOKEN.check_id(id)?;
    let refused = |why: String| Err(ApiError::internal(why));
    let Some(mut token) = known(api, id) else { return refused(format!("Cannot find token {id:?}")) };
    let secret = TOKEN.text(&fields, "SecretID")?;
    if !secret.is_empty() && secret != token.name {
        return refused("Changing a tokens SecretID is not permitted".to_owned());
    }
    let local = fields.flag("Local").map_err(|error| TOKEN.mistake(error))?.unwrap_or(false);
    if token.members.get("Local").and_then(Value::as_bool).unwrap_or(false) != local {
        return refused(format!("cannot toggle local mode of {id}"));
    }
    let method = TOKEN.text(&fields, "AuthMethod")?;
    if !method.is_empty() && method != token.text("AuthMethod") {
        return refused(format!("Cannot change AuthMethod of {id}"));
    }
    let ends = TOKEN.text(&fields, "ExpirationTime")?;
    let has_ttl = fields.get("ExpirationTTL").is_some_and(|ttl| !matches!(ttl.as_str(), Some("" | "0s")) && *ttl != 0);
    if has_ttl || !ends.is_empty() && parse_time(&ends) != parse_time(token.text("ExpirationTime")) {
        return refused(format!("Cannot change expiration time of {id}"));
    }
    take(api, &mut token, &fields)?;
    // A legacy token becomes one like all others.
    for member in ["Type", "Rules"] {
        token.members.remove(member);
    }
    written(api, request, &token).await
}

async fn clone(api: &ServerApi, request: &Request, id: &str, fields: &Fields<'_>) -> Result<Response, ApiError> {
    TOKEN.check_id(id)?;
    let token = known(api, id).ok_or(UnknownToken)?;
    if token.members.contains_key("Type") {
        return Err(ApiError::internal("Cannot clone a legacy ACL with this endpoint"));
    }
    let mut clone = Record::new(Collection::AclToken, &api.env.uuid(), &api.env.uuid());
    (clone.members, clone.expires_ms) = (Map::clone(&token.members), token.expires_ms);
    clone.set("CreateTime", time(api.env.clock.wall_ms()).into());
    let description = TOKEN.text(fields, "Description")?;
    if !description.is_empty() {
        clone.set("Description", description.into());
    }
    written(api, request, &clone).await
}

pub(super) async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    enabled(api)?;
    let own = request.authorizer.token();
    if known(api, request.rest()).is_some_and(|token| token.name == own) {
        return Err(ApiError::internal("Deletion of the request's authorization token is not permitted"));
    }
    TOKEN.delete(api, request).await
}
