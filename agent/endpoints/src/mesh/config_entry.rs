//! `/v1/config`: config entries.

use std::sync::Arc;
use std::time::Duration;

use agent_core::level;
use agent_core::mesh::entry::{Entry, kind};
use agent_core::mesh::{chain, check, intention, unsupported};
use agent_core::state::tables::{Collection, Index};
use agent_core::state::{Answer, State};
use agent_core::watch::Topic;
use agent_http::message::decode::first_value;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;
use serde_json::{Value, json};

use super::{may_read, overtaken, require_write, write};
use crate::ServerApi;
use crate::kv::uint;
use crate::read::{Consistency, ReadOptions, barrier, check_namespace, read};
use crate::routes::{Reach, Route, route};
use crate::view::time;

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/config" => put).reaching(Reach::Primary),
    route!(GET "/v1/config/" => show),
    route!(DELETE "/v1/config/" => delete).reaching(Reach::Primary),
];

/// How soon it is tried again to write the entries of the configuration while nobody leads.
const PAUSE: Duration = Duration::from_secs(1);

async fn put(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decoding failed: {why}"));
    let written = first_value(&request.body).map_err(undecoded)?;
    let mut entry = Entry::read(&written).map_err(undecoded)?;
    require_write(api, request, &entry)?;
    let cas = uint(request, "cas")?;
    check(&mut entry).map_err(ApiError::internal)?;
    let done = store(api, entry, cas).await?;
    Ok(Response::json(request, api.limits.pretty, &done))
}

/// Writes an entry that makes sense by itself, if its record still has this index.
async fn store(api: &ServerApi, mut entry: Entry, cas: Option<Index>) -> Result<bool, ApiError> {
    let before = api.store.read(|state| Entry::find(state, entry.kind, &entry.name));
    if entry.kind == intention::KIND {
        let now = time(api.env.clock.wall_ms());
        intention::identify(&mut entry, before.as_ref(), &now, || api.env.uuid());
    }
    if chain::KINDS.contains(&entry.kind) {
        check_chains(api, &entry, true)?;
    }
    let is_written = write(api, vec![entry.put(cas)]).await?;
    if is_written {
        report_unsupported(&entry);
    }
    Ok(is_written)
}

/// Logs the fields of a stored entry that do not behave as written.
fn report_unsupported(entry: &Entry) {
    for problem in unsupported::check(entry).err().into_iter().chain(unsupported::warnings(entry)) {
        tracing::warn!(kind = entry.kind, name = entry.name, "config entry: {problem}");
    }
}

/// Logs stored entries with unsupported fields, once the state is current.
pub(super) async fn report_stored(api: &ServerApi) {
    while barrier(api, Consistency::Default).await.is_err() {
        tokio::time::sleep(PAUSE).await;
    }
    api.store.read(|state| Entry::list(state, None)).iter().for_each(report_unsupported);
}

/// Writes the entries of `config_entries.bootstrap` that do not exist, unless entries are replicated to this datacenter.
pub(super) async fn bootstrap(api: Arc<ServerApi>, written: Vec<Value>) {
    if written.is_empty() || api.replication.entries_from().is_some() {
        return;
    }
    // What makes no sense was left out with the configuration.
    let read = |written| Entry::read(written).and_then(|mut entry| check(&mut entry).map(|()| entry)).ok();
    let mut entries: Vec<Entry> = written.iter().filter_map(read).collect();
    api.levels.until(level::MESH).await;
    // What others build upon comes first.
    entries.sort_by_cached_key(|entry| chain::KINDS.iter().position(|kind| *kind == entry.kind));
    for entry in entries {
        let (kind, name) = (entry.kind, entry.name.clone());
        loop {
            let is_there = match barrier(&api, Consistency::Default).await {
                Ok(()) if api.store.read(|state| Entry::find(state, kind, &name)).is_some() => Ok(false),
                Ok(()) => store(&api, entry.clone(), Some(0)).await,
                Err(error) => Err(error),
            };
            let Err(error) = is_there else { break };
            if api.consensus.has_leader() {
                tracing::warn!(kind, name, %error, "could not write a config entry from config_entries.bootstrap");
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Refuses a change after which entries do not fit together that did before.
fn check_chains(api: &ServerApi, changed: &Entry, stays: bool) -> Result<(), ApiError> {
    let before = api.store.read(|state| Entry::list(state, None));
    let is_it = |entry: &&Entry| entry.kind == changed.kind && entry.name.eq_ignore_ascii_case(&changed.name);
    let others = before.iter().filter(|entry| !is_it(entry)).cloned();
    let after: Vec<Entry> = others.chain(stays.then(|| changed.clone())).collect();
    chain::check_change(&before, &after, &changed.name, &api.identity.datacenter).map_err(ApiError::internal)
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let options = ReadOptions::parse(api, request)?;
    let (wanted, name) = request.rest().split_once('/').unwrap_or((request.rest(), ""));
    let kind = if wanted.is_empty() { None } else { Some(kind(wanted).map_err(ApiError::internal)?) };
    let Some(kind) = kind.filter(|_| !name.is_empty()) else {
        let topics = || vec![Topic::documents(Collection::ConfigEntry)];
        let ask = |state: &State| Answer {
            index: state.documents_changed(Collection::ConfigEntry).max(1),
            value: Entry::list(state, kind),
        };
        let found = read(api, &options, topics, ask).await?;
        let seen = found.value.iter().filter(|entry| may_read(request, entry.kind, &entry.name));
        let views: Vec<_> = seen.map(Entry::view).collect();
        return Ok(found.json(api, request, &views));
    };
    if !may_read(request, kind, name) {
        return Err(request.refusal());
    }
    let id = Entry::id(kind, name);
    let topics = || vec![Topic::document(Collection::ConfigEntry, &id)];
    let ask = |state: &State| {
        let Answer { index, value } = state.document(Collection::ConfigEntry, &id);
        Answer { index, value: value.as_deref().and_then(Entry::of) }
    };
    let found = read(api, &options, topics, ask).await?;
    Ok(match &found.value {
        Some(entry) if !may_read(request, kind, &entry.name) => return Err(request.refusal()),
        Some(entry) => found.json(api, request, &entry.view()),
        None => {
            let why = format!("Config entry not found for {kind:?} / {name:?}");
            found.with_headers(Response::text(StatusCode::NOT_FOUND, why))
        }
    })
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let Some((wanted, name)) = request.rest().split_once('/').filter(|(_, name)| !name.is_empty()) else {
        return Err(ApiError::not_found("Must provide both a kind and name to delete"));
    };
    let kind = kind(wanted).map_err(ApiError::bad_request)?;
    require_write(api, request, &Entry::new(kind, name))?;
    let cas = uint(request, "cas")?;
    let entry = api.store.read(|state| Entry::find(state, kind, name)).unwrap_or_else(|| Entry::new(kind, name));
    if chain::KINDS.contains(&kind) {
        check_chains(api, &entry, false)?;
    }
    let done = write(api, vec![entry.delete(cas)]).await?;
    match cas {
        Some(_) => Ok(Response::json(request, api.limits.pretty, &done)),
        None if done => Ok(Response::json(request, api.limits.pretty, &json!({}))),
        None => Err(overtaken()),
    }
}
