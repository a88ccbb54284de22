//! `/v1/config`: config entries.

use agent_cluster::ServerError;
use agent_cluster::mesh::config_entry;
use agent_core::filter::{Family, Filter, JsonRow};
use agent_core::mesh::check;
use agent_core::mesh::entry::{Entry, kind, order};
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::Authorizer;
use agent_http::message::decode::first_value;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde_json::json;

use super::{may_read, require_write};
use crate::ServerApi;
use crate::kv::uint;
use crate::read::{ReadOptions, ReadResult, check_namespace, read};
use crate::routes::{Reach, Route, route};

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/config" => put).reaching(Reach::Primary),
    route!(GET "/v1/config/" => show),
    route!(DELETE "/v1/config/" => delete).reaching(Reach::Primary),
];

async fn put(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decoding failed: {why}"));
    let written = first_value(&request.body).map_err(undecoded)?;
    let mut entry = Entry::read(&written).map_err(undecoded)?;
    require_write(api, request, &entry)?;
    let cas = uint(request, "cas")?;
    check(&mut entry).map_err(ApiError::internal)?;
    let done = config_entry::put(api.server(), entry, cas).await?;
    Ok(Response::json(request, api.limits.pretty, &done))
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let options = ReadOptions::parse(api, request)?;
    let (wanted, name) = request.rest().split_once('/').unwrap_or((request.rest(), ""));
    let kind = if wanted.is_empty() { None } else { Some(kind(wanted).map_err(ApiError::internal)?) };
    let Some(kind) = kind.filter(|_| !name.is_empty()) else {
        let filter = list_filter(request, kind)?;
        let topics = || vec![Topic::documents(Collection::ConfigEntry)];
        let ask = |state: &State| QueryResult {
            index: state.documents_changed(Collection::ConfigEntry).max(1),
            value: Entry::list(state, kind),
        };
        let found = read(api, &options, topics, ask).await?;
        let seen = found.value.iter().filter(|entry| may_read(&request.authorizer, entry.kind, &entry.name));
        let views: Vec<_> = seen.map(Entry::view).filter(|view| filter.matches(&JsonRow(view))).collect();
        return Ok(found.json(api, request, &views));
    };
    let found = read_entry(api, &request.authorizer, &options, kind, name).await?;
    Ok(match &found.value {
        Some(entry) => found.json(api, request, &entry.view()),
        None => {
            let why = format!("Config entry not found for {kind:?} / {name:?}");
            found.with_headers(Response::text(StatusCode::NOT_FOUND, why))
        }
    })
}

/// The `filter` of a list of entries. Its selectors must start with fields of that kind.
fn list_filter(request: &Request, kind: Option<&str>) -> Result<Filter, ApiError> {
    let filter = crate::agent::service::filter(request, Family::ConfigEntries)?;
    let known = order(kind.unwrap_or_default());
    if let Some(unknown) = filter.fields().into_iter().find(|field| !known.contains(field)) {
        let why = format!("invalid filter: Selector {unknown:?} is not valid: use one of {}", known.join(", "));
        return Err(ApiError::bad_request(why));
    }
    Ok(filter)
}

/// Reads one entry. The token needs access to the requested name and to the stored spelling of it.
pub(super) async fn read_entry(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    kind: &str,
    name: &str,
) -> Result<ReadResult<Option<Entry>>, ApiError> {
    if !may_read(token, kind, name) {
        return Err(ApiError::denied());
    }
    let id = Entry::id(kind, name);
    let topics = || vec![Topic::document(Collection::ConfigEntry, &id)];
    let ask = |state: &State| {
        let QueryResult { index, value } = state.document(Collection::ConfigEntry, &id);
        QueryResult { index, value: value.as_deref().and_then(Entry::of) }
    };
    let found = read(api, options, topics, ask).await?;
    match &found.value {
        Some(entry) if !may_read(token, kind, &entry.name) => Err(ApiError::denied()),
        _ => Ok(found),
    }
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let Some((wanted, name)) = request.rest().split_once('/').filter(|(_, name)| !name.is_empty()) else {
        return Err(ApiError::not_found("Must provide both a kind and name to delete"));
    };
    let kind = kind(wanted).map_err(ApiError::bad_request)?;
    require_write(api, request, &Entry::new(kind, name))?;
    let cas = uint(request, "cas")?;
    let done = config_entry::delete(api.server(), kind, name, cas).await?;
    match cas {
        Some(_) => Ok(Response::json(request, api.limits.pretty, &done)),
        None if done => Ok(Response::json(request, api.limits.pretty, &json!({}))),
        None => Err(ServerError::Conflict.into()),
    }
}
