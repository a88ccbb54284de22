//! `/v1/config`: config entries.

use std::sync::Arc;

use agent_cluster::ServerError;
use agent_cluster::mesh::config_entry;
use agent_core::filter::{Filter, JsonRow, RecordKind};
use agent_core::state::tables::{Collection, Document};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::decode::parse_first_json_value;
use agent_http::message::response::names;
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::client_json::encode_entry;
use agent_mesh_rules::entry::{Entry, field_order};
use agent_mesh_rules::{Kind, check_entry, report};
use hyper::StatusCode;
use hyper::header::HeaderValue;
use serde_json::{Value, json};

use super::{may_read, require_entry_write_access};
use crate::ServerApi;
use crate::kv::parse_uint_parameter;
use crate::read::{ReadOptions, ReadResult, check_namespace, read};
use crate::routes::{Route, ServingLocation, route};

pub(super) const ROUTES: &[Route] = &[
    route!(PUT "/v1/config" => put).with_serving_location(ServingLocation::Primary),
    route!(GET "/v1/config/" => show),
    route!(DELETE "/v1/config/" => delete).with_serving_location(ServingLocation::Primary),
    route!(GET "/v1/internal/ui/config-warnings" => list_entries_with_warnings),
];

/// The maximum number of warning headers in a response. Clients limit the total size of headers, so `WARNING_CHARS_MAX`
/// also limits the length of each warning.
const WARNINGS_MAX: usize = 24;
const WARNING_CHARS_MAX: usize = 320;

async fn put(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let undecoded = |why: String| ApiError::bad_request(format!("Bad request: Request decoding failed: {why}"));
    let written = parse_first_json_value(&request.body).map_err(undecoded)?;
    let mut entry = Entry::decode(&written).map_err(|error| undecoded(error.to_string()))?;
    require_entry_write_access(api, request, &entry)?;
    let cas = parse_uint_parameter(request, "cas")?;
    check_entry(&mut entry).map_err(ApiError::internal)?;
    if entry.kind == Kind::InlineCertificate {
        agent_tls::gateway::parse_certificate_and_key(
            entry.string_field("Certificate"),
            entry.string_field("PrivateKey"),
        )
        .map_err(ApiError::internal)?;
    }
    let done = config_entry::put(api.server(), entry.clone(), cas).await?;
    Ok(with_warnings(
        config_entry::entry_warnings(api.server(), &entry),
        Response::json(request, api.limits.pretty, &done),
    ))
}

/// Adds a response header for each warning. A warning names a part of a config entry that does not behave as written.
/// Warnings go in headers so that the body keeps the format that Consul's clients expect.
fn with_warnings(mut warnings: Vec<String>, mut response: Response) -> Response {
    if warnings.len() > WARNINGS_MAX {
        let omitted = warnings.drain(WARNINGS_MAX - 1..).count();
        warnings.push(format!("{omitted} more warnings are in the server's log and on the Mesh page of the web UI"));
    }
    for warning in warnings {
        let printable = warning.chars().map(|one| if one.is_ascii_graphic() || one == ' ' { one } else { '?' });
        if let Ok(value) = HeaderValue::try_from(printable.take(WARNING_CHARS_MAX).collect::<String>()) {
            response.headers.append(&names::WARNING, value);
        }
    }
    response
}

/// Returns an entry as JSON. A private key is redacted unless the token is authorized to replace that key.
fn entry_view(token: &Authorizer, entry: &Entry) -> Value {
    let has_key = entry.kind == Kind::InlineCertificate;
    let is_redacted = has_key && !token.allows(Access::Write, Resource::Mesh);
    encode_entry(entry.kind, &if is_redacted { entry.to_redacted_api_json() } else { entry.to_api_json() })
}

async fn read_all(
    api: &ServerApi,
    options: &ReadOptions,
    kind: Option<Kind>,
) -> Result<ReadResult<Vec<Arc<Document>>>, ApiError> {
    let topics = || vec![Topic::documents(Collection::ConfigEntry)];
    let query = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::ConfigEntry).max(1),
        value: Entry::documents(state, kind).cloned().collect(),
    };
    read(api, options, topics, query).await
}

fn readable_entries(request: &Request, documents: &[Arc<Document>]) -> impl Iterator<Item = Entry> + Send {
    let entries = documents.iter().filter_map(|document| Entry::from_document(document));
    entries.filter(|entry| may_read(&request.authorizer, entry.kind, &entry.name))
}

/// Lists the config entries that have warnings and that the token may read.
async fn list_entries_with_warnings(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let found = read_all(api, &ReadOptions::parse(api, request)?, None).await?;
    let mut views = Vec::new();
    for entry in readable_entries(request, &found.value) {
        let warnings = config_entry::entry_warnings(api.server(), &entry);
        if !warnings.is_empty() {
            views.push(json!({"Kind": entry.kind, "Name": entry.name, "Warnings": warnings}));
        }
        // Let other tasks run, because finding an entry's warnings compiles regular expressions and key sets, which
        // takes time.
        tokio::task::consume_budget().await;
    }
    Ok(found.json(api, request, &views))
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let options = ReadOptions::parse(api, request)?;
    let (wanted, name) = request.path_after_route().split_once('/').unwrap_or((request.path_after_route(), ""));
    let kind = (!wanted.is_empty()).then(|| wanted.parse::<Kind>()).transpose();
    let kind = kind.map_err(ApiError::internal)?;
    let Some(kind) = kind.filter(|_| !name.is_empty()) else {
        let filter = parse_list_filter(request, kind)?;
        let found = read_all(api, &options, kind).await?;
        let seen = readable_entries(request, &found.value);
        let views = seen.map(|entry| entry_view(&request.authorizer, &entry));
        return Ok(found.json_array(api, request, views.filter(|view| filter.matches(&JsonRow(view)))));
    };
    let found = read_entry(api, &request.authorizer, &options, kind, name).await?;
    Ok(match &found.value {
        Some(entry) => with_warnings(
            config_entry::entry_warnings(api.server(), entry),
            found.json(api, request, &entry_view(&request.authorizer, entry)),
        ),
        None => {
            let why = format!("Config entry not found for {:?} / {name:?}", kind.name());
            found.add_read_headers(Response::text(StatusCode::NOT_FOUND, why))
        }
    })
}

/// Parses the `filter` parameter for a list of entries. Each selector in the filter must start with a field that
/// entries of this `kind` have.
fn parse_list_filter(request: &Request, kind: Option<Kind>) -> Result<Filter, ApiError> {
    let filter = crate::agent::service::compile_filter_parameter(request, RecordKind::ConfigEntries)?;
    let known = field_order(kind);
    if let Some(unknown) = filter.fields().into_iter().find(|field| !known.contains(field)) {
        let why = format!("invalid filter: Selector {unknown:?} is not valid: use one of {}", known.join(", "));
        return Err(ApiError::bad_request(why));
    }
    Ok(filter)
}

/// Reads one config entry. Entry names are case-insensitive, so the stored name may differ from `name`. The token needs
/// read access to both spellings.
pub(super) async fn read_entry(
    api: &ServerApi,
    token: &Authorizer,
    options: &ReadOptions,
    kind: Kind,
    name: &str,
) -> Result<ReadResult<Option<Entry>>, ApiError> {
    super::require_entry_read_access(token, kind, name)?;
    let id = Entry::id(kind, name);
    let topics = || vec![Topic::document(Collection::ConfigEntry, &id)];
    let ask = |state: &State| {
        let QueryResult { index, value } = state.document(Collection::ConfigEntry, &id);
        QueryResult { index, value: value.as_deref().and_then(Entry::from_document) }
    };
    let found = read(api, options, topics, ask).await?;
    match &found.value {
        Some(entry) => super::require_entry_read_access(token, kind, &entry.name).map(|()| found),
        _ => Ok(found),
    }
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let Some((wanted, name)) = request.path_after_route().split_once('/').filter(|(_, name)| !name.is_empty()) else {
        return Err(ApiError::not_found("Must provide both a kind and name to delete"));
    };
    let kind = wanted.parse::<Kind>().map_err(ApiError::bad_request)?;
    require_entry_write_access(api, request, &Entry::new(kind, name))?;
    let cas = parse_uint_parameter(request, "cas")?;
    let affected = api.server().read(|state| report::deletion_warnings(kind, name, state));
    let done = config_entry::delete(api.server(), kind, name, cas).await?;
    let response = match cas {
        Some(_) => Response::json(request, api.limits.pretty, &done),
        None if done => Response::json(request, api.limits.pretty, &json!({})),
        None => return Err(ServerError::Conflict.into()),
    };
    let visible = affected.iter().filter(|(entry, _)| done && may_read(&request.authorizer, entry.kind, &entry.name));
    let warnings = visible.map(|(entry, warning)| format!("{}/{}: {warning}", entry.kind, entry.name));
    Ok(with_warnings(warnings.collect(), response))
}
