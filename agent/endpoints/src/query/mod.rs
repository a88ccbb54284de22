//! `/v1/query`: manages and executes prepared queries, with failover to other datacenters.

pub(crate) mod body;

use agent_api::definition::Source;
use agent_cluster::wan::QueryClient;
use agent_compat::go::{StrconvError, strconv_error, uuid_error};
use agent_core::split_mix::shuffle;
use agent_core::state::catalog::HealthInstance;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::state::{Command, QueryResult, Reply, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::decode::parse_json_body;
use agent_http::message::{ApiError, Request, Response};
use agent_query_rules::prepared::{Query, QueryDnsSettings, REDACTED_TOKEN};
use hyper::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};

use super::ServerApi;
use super::catalog::listing;
use super::imported_id::imported_or_generated_id;
use super::read::{ReadOptions, read};
use super::routes::{Route, route};
use super::view::HealthView;
use super::wan_addresses::substitute_wan_addresses;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/query" => list),
    route!(POST "/v1/query" => create),
    route!(GET "/v1/query/" => show),
    route!(PUT "/v1/query/" => update),
    route!(DELETE "/v1/query/" => delete),
    route!(POST "/v1/internal/query" => execute_for_remote_datacenter).read_only(),
];

/// The result of executing a query. The fields are in Consul's order.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryResultView<'a> {
    service: &'a str,
    nodes: InstanceViews<'a>,
    #[serde(rename = "DNS")]
    dns: &'a QueryDnsSettings,
    datacenter: &'a str,
    failovers: usize,
    // Consul includes this field and the following ones in the body as well as in the headers.
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

/// The instances of a result. Each local one becomes JSON only while it is written.
struct InstanceViews<'a> {
    local: &'a [HealthInstance],
    datacenter: &'a str,
    remote: Vec<Value>,
    limit: usize,
}

impl Serialize for InstanceViews<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let local = self.local.iter().map(|one| json!(HealthView::new(one, self.datacenter)));
        let limit = if self.limit > 0 { self.limit } else { usize::MAX };
        serializer.collect_seq(local.chain(self.remote.iter().cloned()).take(limit))
    }
}

fn not_found() -> ApiError {
    ApiError::not_found("Query not found")
}

/// Checks that the request has `access` to a query. An unnamed query is open to any client that knows its ID.
fn require_query_access(request: &Request, access: Access, query: &Query) -> Result<(), ApiError> {
    let is_named = !query.name.is_empty() || query.is_template();
    if is_named { request.require(access, Resource::Query(&query.name)) } else { Ok(()) }
}

/// Returns the query with its token redacted, unless the request has `acl = "write"`.
fn redacted_query(request: &Request, query: &Query) -> Query {
    let hides = !query.token.is_empty() && !request.authorizer.allows(Access::Write, Resource::Acl);
    Query { token: if hides { REDACTED_TOKEN.to_owned() } else { query.token.clone() }, ..query.clone() }
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::documents(Collection::Query)];
    let ask = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::Query).max(1),
        value: Query::all(state),
    };
    let found = read(api, &options, topics, ask).await?;
    let is_seen = |query: &&Query| match query.name.is_empty() && !query.is_template() {
        true => request.authorizer.allows(Access::Write, Resource::Acl),
        false => request.authorizer.allows(Access::Read, Resource::Query(&query.name)),
    };
    let seen: Vec<Query> = found.value.iter().filter(is_seen).map(|query| redacted_query(request, query)).collect();
    Ok(found.json(api, request, &seen))
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    if let Some(asked) = request.path_after_route().strip_suffix("/execute") {
        return execute_with_failover(api, request, asked).await;
    }
    if let Some(asked) = request.path_after_route().strip_suffix("/explain") {
        let query = find_query(api, asked)?;
        request.require(Access::Read, Resource::Query(&query.name))?;
        let view = json!({
            "Query": redacted_query(request, &query),
            "Index": 0, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": "leader",
        });
        return Ok(Response::json(request, api.limits.pretty, &view));
    }
    let id = request.path_after_route();
    validate_query_id(id).map_err(ApiError::internal)?;
    let options = ReadOptions::parse(api, request)?;
    let topics = || vec![Topic::document(Collection::Query, id)];
    let ask = |state: &State| QueryResult {
        index: state.document(Collection::Query, id).index,
        value: Query::by_id(state, id),
    };
    let found = read(api, &options, topics, ask).await?;
    let query = found.value.as_ref().ok_or_else(not_found)?;
    require_query_access(request, Access::Read, query)?;
    Ok(found.json(api, request, &[redacted_query(request, query)]))
}

fn validate_query_id(id: &str) -> Result<(), String> {
    match id.len() {
        36 => Ok(()),
        _ => Err("failed prepared query lookup: index error: UUID must be 36 characters".to_owned()),
    }
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let query = query_from_body(request)?;
    if !query.id.is_empty() {
        return Err(ApiError::internal("ID must be empty when creating a new prepared query"));
    }
    let exists = |id: &str| api.store.read(|state| Query::by_id(state, id).is_some());
    let query = Query { id: imported_or_generated_id(request, api.env.uuid(), exists)?, ..query };
    validate_and_store_query(api, request, &query, 0).await?;
    Ok(Response::json(request, api.limits.pretty, &json!({"ID": query.id})))
}

async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let before = find_query_for_write(api, request)?;
    let query = Query { id: before.id, ..query_from_body(request)? };
    validate_and_store_query(api, request, &query, before.modify_index).await?;
    Ok(Response::empty(StatusCode::OK))
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let Query { id, .. } = find_query_for_write(api, request)?;
    api.write(Command::Documents(vec![DocumentOp::Delete { collection: Collection::Query, id, cas: None }])).await?;
    Ok(Response::empty(StatusCode::OK))
}

/// Decodes the query in the request body.
fn query_from_body(request: &Request) -> Result<Query, ApiError> {
    Ok(body::decode(&parse_json_body(&request.body)?, Source::Http)?)
}

/// Looks up a query by ID or name.
fn find_query(api: &ServerApi, asked: &str) -> Result<Query, ApiError> {
    api.store.read(|state| Query::find(state, asked)).map_err(ApiError::internal)?.ok_or_else(not_found)
}

/// Returns the query named in the path, after checking write permission.
fn find_query_for_write(api: &ServerApi, request: &Request) -> Result<Query, ApiError> {
    let id = request.path_after_route();
    validate_query_id(id).map_err(|why| ApiError::internal(format!("Prepared Query lookup failed: {why}")))?;
    let query = api.store.read(|state| Query::by_id(state, id));
    let query =
        query.ok_or_else(|| ApiError::internal(format!("Cannot modify non-existent prepared query: '{id}'")))?;
    require_query_access(request, Access::Write, &query).map(|()| query)
}

/// Writes a query, with a check-and-set on the index `cas`.
async fn validate_and_store_query(api: &ServerApi, request: &Request, query: &Query, cas: u64) -> Result<(), ApiError> {
    require_query_access(request, Access::Write, query)?;
    if !query.session.is_empty() {
        if uuid_error(&query.session).is_some() {
            return Err(ApiError::internal("invalid session: index error: UUID must be 36 characters"));
        }
        if !api.store.read(|state| state.sessions.contains_key(&query.session)) {
            return Err(ApiError::internal(format!("invalid session {:?}", query.session)));
        }
    }
    query.check().map_err(ApiError::internal)?;
    let document = Box::new(query.to_document());
    let holder = document.names.first().and_then(|name| {
        api.store.read(|state| state.document_by_name(Collection::Query, name).value.map(|other| other.id.clone()))
    });
    if holder.is_some_and(|holder| holder != query.id) {
        return Err(ApiError::internal(match query.name.as_str() {
            "" => "a query template with an empty name already exists".to_owned(),
            name => format!("name '{name}' aliases an existing query name"),
        }));
    }
    let applied = api.write(Command::Documents(vec![DocumentOp::Put { document, cas: Some(cas) }])).await?;
    match applied.reply {
        Reply::Bool(false) => {
            Err(ApiError::new(StatusCode::CONFLICT, "the prepared query was modified concurrently: try again"))
        }
        _ => Ok(()),
    }
}

/// Parses `?limit=`, the maximum number of instances in the response; zero for all.
fn parse_limit(request: &Request) -> Result<usize, ApiError> {
    let Some(text) = request.parameter("limit").filter(|text| !text.is_empty()) else { return Ok(0) };
    let limit: i64 = text
        .parse()
        .map_err(|_| ApiError::internal(format!("Bad limit: {}", strconv_error("Atoi", text, StrconvError::Syntax))))?;
    Ok(usize::try_from(limit).unwrap_or(0))
}

/// Executes a query locally, and then in its failover datacenters until a datacenter has results.
async fn execute_with_failover(api: &ServerApi, request: &Request, asked: &str) -> Result<Response, ApiError> {
    let mut query = find_query(api, asked)?;
    if let Some(near) = request.parameter("near").filter(|near| !near.is_empty()) {
        near.clone_into(&mut query.service.near);
    }
    query.service.connect |= request.is_parameter_enabled("connect");
    let limit = parse_limit(request)?;
    let local = execute_locally(api, request, &query).await?;
    let mut found = Vec::new();
    let mut datacenter = api.identity.datacenter.clone();
    let mut failovers = 0;
    if local.is_empty() && query.has_failover_targets() {
        let elsewhere = api.wan.execute_failover(&query, request.authorizer.token(), QueryClient::Http).await;
        let elsewhere = elsewhere.map_err(ApiError::internal)?;
        (found, failovers) = (elsewhere.instances, elsewhere.failovers);
        datacenter = elsewhere.datacenter.unwrap_or(datacenter);
        if api.limits.wan_addresses {
            found.iter_mut().for_each(substitute_wan_addresses);
        }
    }
    let view = QueryResultView {
        service: &query.service.service,
        nodes: InstanceViews { local: &local, datacenter: &api.identity.datacenter, remote: found, limit },
        dns: &query.dns,
        datacenter: &datacenter,
        failovers,
        index: 0,
        last_contact: 0,
        known_leader: true,
        consistency_level: "leader",
    };
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Executes a query in this datacenter.
async fn execute_locally(api: &ServerApi, request: &Request, query: &Query) -> Result<Vec<HealthInstance>, ApiError> {
    let mut instances = api.store.read(|state| query.instances(state));
    // Ignore the query's own token if the request came over a site connection, because that token must not give the
    // request additional permissions.
    let own = match query.token.is_empty() || agent_cluster::acl::is_delegated_token(request.authorizer.token()) {
        true => None,
        false => {
            let mut authorizer = Authorizer::new(query.token.clone());
            authorizer.restrict_to_permissions(Ok(api.access.resolve(&api.store, &query.token).await?));
            Some(authorizer)
        }
    };
    let authorizer = own.as_ref().unwrap_or(&request.authorizer);
    instances.retain(|one| {
        authorizer.allows(Access::Read, Resource::Node(&one.node.name))
            && authorizer.allows(Access::Read, Resource::Service(&one.service.name))
    });
    shuffle(&mut instances, api.env.random.u64());
    let near = listing::parse_near(api, request, &query.service.near).await?;
    near.sort_nearest_first(&mut instances, |one| &one.node.name);
    Ok(instances)
}

/// Executes a query on behalf of another datacenter.
async fn execute_for_remote_datacenter(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let query = query_from_body(request)?;
    let instances = execute_locally(api, request, &query).await?;
    let views: Vec<_> = instances.iter().map(|one| HealthView::new(one, &api.identity.datacenter)).collect();
    Ok(Response::json(request, false, &views))
}
