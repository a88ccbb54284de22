//! `/v1/session`: sessions, on which locks depend.
//!
//! The handler generates the ID; the state machine validates the node and checks. A renewal only resets the leader's
//! timer and does not change the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_api::definition::{Fields, Source, milliseconds};
use agent_compat::duration;
use agent_core::state::Command;
use agent_core::state::catalog::SERF_HEALTH;
use agent_core::state::tables::{Session, SessionBehavior};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_json_body;
use agent_http::message::{ApiError, Request, Response};
use agent_raft::{LeaderTerm, ReadMode};
use serde::Serialize;
use serde_json::Value;

use super::ServerApi;
use super::read::{Consistency, ReadOptions, barrier, read};
use super::routes::criteria::reject_other_namespace_in;
use super::routes::{Route, route};
use super::token_resolution::require_unchanged_permissions;
use crate::imported_id::imported_or_generated_id;

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/session/create" => create).urgent(),
    route!(PUT "/v1/session/destroy/" => destroy).urgent(),
    route!(PUT "/v1/session/renew/" => renew).renewal(),
    route!(GET "/v1/session/info/" => show_session).urgent(),
    route!(GET "/v1/session/node/" => list_node_sessions).urgent(),
    route!(GET "/v1/session/list" => list).urgent(),
];

/// The default lock-delay, in milliseconds.
const LOCK_DELAY_MS_DEFAULT: u64 = 15_000;

/// The maximum TTL, in milliseconds: 1 day.
const TTL_MS_MAX: i64 = 86_400_000;

/// The length of a UUID in text form.
const UUID_TEXT_BYTES: usize = 36;

/// A session in Consul's format.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SessionView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    node: &'a str,
    lock_delay: u64,
    behavior: &'static str,
    #[serde(rename = "TTL")]
    ttl: &'a str,
    node_checks: Vec<&'a String>,
    service_checks: Option<Vec<ServiceCheckView<'a>>>,
    /// The checks that the client listed in the deprecated field `Checks`. A list of only `serfHealth` is not reported
    /// here, because it is stored in the same way as the default node check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    checks: Vec<&'a String>,
    create_index: u64,
    modify_index: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceCheckView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    namespace: &'static str,
}

impl<'a> SessionView<'a> {
    fn new(session: &'a Session) -> Self {
        let service_check = |id: &'a String| ServiceCheckView { id, namespace: "" };
        let mut seen = BTreeSet::new();
        let (node_checks, repeated): (Vec<_>, Vec<_>) = session.node_checks.iter().partition(|id| seen.insert(*id));
        SessionView {
            id: &session.id,
            name: &session.name,
            node: &session.node,
            lock_delay: session.lock_delay_ms.saturating_mul(1_000_000),
            behavior: match session.behavior {
                SessionBehavior::Release => "release",
                SessionBehavior::Delete => "delete",
            },
            ttl: &session.ttl,
            node_checks,
            service_checks: (!session.service_checks.is_empty())
                .then(|| session.service_checks.iter().map(service_check).collect()),
            checks: repeated,
            create_index: session.create_index,
            modify_index: session.modify_index,
        }
    }
}

#[derive(Serialize)]
struct SessionCreatedView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body = if request.body.is_empty() { Value::Null } else { parse_json_body(&request.body)? };
    let exists = |id: &str| api.store.read(|state| state.session(id).value.is_some());
    let session = Session {
        id: imported_or_generated_id(request, api.env.uuid(), exists)?,
        ..decode_session(api, request.receiving_agent_name(&api.identity.node_name), &body)?
    };
    let id = session.id.clone();
    api.authorize_and_write(request, Command::SessionCreate(Box::new(session))).await?;
    Ok(Response::json(request, api.limits.pretty, &SessionCreatedView { id: &id }))
}

/// Decodes a session from a request body, leaving the session's ID unset. If the body names no node, the `agent`
/// argument supplies the node name.
fn decode_session(api: &ServerApi, agent: &str, body: &Value) -> Result<Session, ApiError> {
    let empty = Value::Object(serde_json::Map::new());
    let body = if body.is_null() { &empty } else { body };
    let go_type = "struct { LockDelay interface {}; *structs.Alias }";
    let fields = Fields::open_any(body, Source::Http, go_type)?;
    reject_other_namespace_in(body)?;
    let node = fields.get("Node").map_or(Ok(agent.to_owned()), |_| fields.string("Node"));
    let session = Session {
        name: fields.string("Name")?,
        node: node?,
        node_checks: decode_node_checks(&fields)?,
        service_checks: decode_service_checks(&fields)?,
        lock_delay_ms: decode_lock_delay_ms(&fields)?,
        ttl: fields.string("TTL")?,
        ..Session::default()
    };
    let behavior = decode_behavior(&fields)?;
    if session.node.is_empty() {
        return Err(ApiError::internal("Must provide Node"));
    }
    let ttl_ms = parse_ttl_ms(api, &session.ttl)?;
    Ok(Session { behavior: behavior.map_err(ApiError::internal)?, ttl_ms, ..session })
}

/// Decodes `Behavior`. The outer error reports a wrong JSON type, and the inner error an invalid value. Consul returns
/// a different HTTP status for each.
fn decode_behavior(fields: &Fields<'_>) -> Result<Result<SessionBehavior, String>, ApiError> {
    let text = match fields.get("Behavior") {
        None => "",
        Some(Value::String(text)) => text.as_str(),
        Some(other) => return Err(fields.mismatch(other, "Behavior", "structs.SessionBehavior").into()),
    };
    Ok(match text {
        "" | "release" => Ok(SessionBehavior::Release),
        "delete" => Ok(SessionBehavior::Delete),
        other => Err(format!("Invalid Behavior setting '{other}'")),
    })
}

/// Returns the IDs of the session's node checks: those in `NodeChecks` (default: `serfHealth`), plus those in the
/// legacy field `Checks`.
///
/// An empty `Checks` disables all node checks. Clients that know only `Checks` have no other way to disable them.
///
/// When the session is read later, [`SessionView`] must return the legacy IDs in `Checks` again. But a stored session
/// has only one list of node checks. As a workaround, a legacy ID is stored twice, and the duplicate marks it as
/// legacy:
///
/// - `Checks: ["a"]` gives `["serfHealth", "a", "a"]`.
/// - `Checks: ["serfHealth"]` is a special case that gets no duplicate. It gives `["serfHealth"]`.
fn decode_node_checks(fields: &Fields<'_>) -> Result<Vec<String>, ApiError> {
    let old = decode_check_list(fields, "Checks", "[]types.CheckID")?;
    let node_checks = decode_check_list(fields, "NodeChecks", "[]string")?;
    if old.as_ref().is_some_and(Vec::is_empty) {
        return Ok(Vec::new());
    }
    let old = without_duplicates(old.unwrap_or_default());
    let mut checks =
        without_duplicates([node_checks.unwrap_or_else(|| vec![SERF_HEALTH.to_owned()]), old.clone()].concat());
    if old != [SERF_HEALTH] {
        checks.extend(old);
    }
    Ok(checks)
}

fn without_duplicates(mut ids: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    ids
}

/// Reads a list of check IDs. Returns `None` if the field is absent, and an empty list if it is `null`.
fn decode_check_list(fields: &Fields<'_>, name: &str, go_type: &str) -> Result<Option<Vec<String>>, ApiError> {
    match fields.get(name) {
        None => Ok(fields.is_null(name).then(Vec::new)),
        Some(Value::Array(_)) => Ok(Some(fields.strings(name)?)),
        Some(other) => Err(fields.mismatch(other, name, go_type).into()),
    }
}

/// Decodes `ServiceChecks`. Each item is an object with an `ID` field, or a plain ID string. Consul's documentation
/// showed plain strings for a long time.
fn decode_service_checks(fields: &Fields<'_>) -> Result<Vec<String>, ApiError> {
    let items = fields.list("ServiceChecks", "[]structs.ServiceCheck")?;
    let id = |item: &Value| match item {
        Value::String(id) => Ok(id.clone()),
        Value::Object(_) => reject_other_namespace_in(item)
            .and_then(|()| Fields::open_any(item, Source::Http, "structs.ServiceCheck"))
            .and_then(|check| check.string("ID"))
            .map_err(ApiError::from),
        other => Err(fields.mismatch(other, "ServiceChecks", "structs.ServiceCheck").into()),
    };
    items.iter().map(id).collect()
}

/// Decodes `LockDelay`: a duration string, or a number whose unit is inferred from its magnitude.
fn decode_lock_delay_ms(fields: &Fields<'_>) -> Result<u64, ApiError> {
    let nanoseconds = match fields.get("LockDelay") {
        None => return Ok(LOCK_DELAY_MS_DEFAULT),
        Some(Value::String(text)) => {
            duration::parse(text).map_err(|error| ApiError::bad_request(format!("Request decode failed: {error}")))?
        }
        Some(Value::Number(number)) => {
            let number = number.as_i64().unwrap_or_else(|| number.as_f64().map_or(0, |n| n as i64));
            number.saturating_mul(duration::infer_nanoseconds_per_unit(number as f64))
        }
        Some(Value::Null | Value::Bool(_) | Value::Array(_) | Value::Object(_)) => 0,
    };
    Ok(milliseconds(nanoseconds))
}

fn parse_ttl_ms(api: &ServerApi, text: &str) -> Result<u64, ApiError> {
    if text.is_empty() {
        return Ok(0);
    }
    let nanoseconds =
        duration::parse(text).map_err(|error| ApiError::internal(format!("Session TTL '{text}' invalid: {error}")))?;
    let min_ms = i64::try_from(api.limits.session_ttl_min_ms).unwrap_or(TTL_MS_MAX);
    let allowed = min_ms.saturating_mul(1_000_000)..=TTL_MS_MAX * 1_000_000;
    if nanoseconds != 0 && !allowed.contains(&nanoseconds) {
        let min = duration::format(*allowed.start());
        let text = format!("Invalid Session TTL '{nanoseconds}', must be between [{min}=24h0m0s]");
        return Err(ApiError::internal(text));
    }
    Ok(milliseconds(nanoseconds))
}

async fn destroy(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let id = session_id(request)?;
    // Get an up-to-date state, and write to Raft only if the session exists. Destroying a missing session needs no
    // permission, so any caller could otherwise cause writes.
    barrier(api, Consistency::Default).await?;
    if api.store.read(|state| state.session(id).value.is_some()) {
        api.authorize_and_write(request, Command::SessionDestroy { id: id.to_owned() }).await?;
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Renews a session at the leader, which alone has the deadlines. A renewal can safely be repeated, so it follows the
/// leadership through an election.
async fn renew(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    ReadOptions::parse(api, request)?;
    let id = session_id(request)?;
    api.serve_at_leader(request, || async {
        renew_as_leader(api, request, &api.consensus.leader_term()?, id).await.transpose()
    })
    .await
}

/// Returns `None` if this server cannot confirm that it still leads.
async fn renew_as_leader(
    api: &ServerApi,
    request: &Request,
    term: &LeaderTerm,
    id: &str,
) -> Result<Option<Response>, ApiError> {
    // A lease is not enough, because the clock of a suspended machine stands still.
    if term.barrier(ReadMode::Quorum).await.is_err() {
        return Ok(None);
    }
    require_unchanged_permissions(api, request)?;
    let not_found = || ApiError::not_found(format!("Session id '{id}' not found"));
    let session = api.store.read(|state| state.session(id).value).ok_or_else(not_found)?;
    request.require(Access::Write, Resource::Session(&session.node))?;
    match api.sessions.renew(&api.env, term, &api.store, &session) {
        Ok(true) => Ok(Some(Response::json(request, api.limits.pretty, &[SessionView::new(&session)]))),
        Ok(false) => Err(not_found()),
        Err(_) => Ok(None),
    }
}

async fn show_session(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let id = session_id(request)?;
    let found = read(api, &options, || vec![Topic::session(id)], |state| state.session(id)).await?;
    let readable = |session: &&Arc<Session>| request.authorizer.allows(Access::Read, Resource::Session(&session.node));
    let views: Vec<SessionView<'_>> =
        found.value.iter().filter(readable).map(|session| SessionView::new(session)).collect();
    Ok(found.json(api, request, &views))
}

async fn list_node_sessions(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let node = match request.path_after_route() {
        "" => return Err(ApiError::bad_request("Missing node name")),
        node => node,
    };
    let found = read(api, &options, || vec![Topic::SESSIONS], |state| state.node_sessions(node)).await?;
    Ok(found.json(api, request, &readable_session_views(request, &found.value)))
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let found = read(api, &options, || vec![Topic::SESSIONS], agent_core::state::State::session_list).await?;
    Ok(found.json(api, request, &readable_session_views(request, &found.value)))
}

/// Returns views of the sessions that the token may read.
fn readable_session_views<'a>(request: &Request, sessions: &'a [Arc<Session>]) -> Vec<SessionView<'a>> {
    let readable = |session: &&Arc<Session>| request.authorizer.allows(Access::Read, Resource::Session(&session.node));
    sessions.iter().filter(readable).map(|session| SessionView::new(session)).collect()
}

fn session_id(request: &Request) -> Result<&str, ApiError> {
    match request.path_after_route() {
        "" => Err(ApiError::bad_request("Missing session")),
        id if id.len() == UUID_TEXT_BYTES => Ok(id),
        _ => Err(ApiError::internal("failed session lookup: index error: UUID must be 36 characters")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_node_checks_of_a_session_default_to_serf_health_unless_the_request_overrides_them() {
        let cases: [(&str, &[&str]); 9] = [
            ("{}", &[SERF_HEALTH]),
            (r#"{"NodeChecks": ["a"]}"#, &["a"]),
            (r#"{"NodeChecks": []}"#, &[]),
            (r#"{"NodeChecks": null}"#, &[]),
            (r#"{"Checks": ["a"]}"#, &[SERF_HEALTH, "a", "a"]),
            (r#"{"Checks": ["a"], "NodeChecks": ["b", "a"]}"#, &["b", "a", "a"]),
            (r#"{"Checks": ["a"], "NodeChecks": null}"#, &["a", "a"]),
            (r#"{"Checks": [], "NodeChecks": ["b"]}"#, &[]),
            (r#"{"checks": null}"#, &[]),
        ];
        for (text, expected) in cases {
            let body: Value = serde_json::from_str(text).expect("JSON");
            let fields = Fields::open_any(&body, Source::Http, "a session").expect("an object");
            assert_eq!(decode_node_checks(&fields).expect("lists"), expected, "{text}");
        }
    }

    #[test]
    fn a_service_check_may_be_given_as_an_object_or_as_an_id() {
        let body = json!({"ServiceChecks": [{"ID": "a"}, "b", {"ID": "c", "Namespace": "default"}]});
        let fields = Fields::open_any(&body, Source::Http, "a session").expect("an object");
        assert_eq!(decode_service_checks(&fields).expect("checks"), ["a", "b", "c"]);
    }
}
