//! `/v1/connect/intentions`: the rules that allow or deny connections between services.

use agent_api::definition::{Fields, Source};
use agent_cluster::ServerError;
use agent_core::acl::effect::MissingPermission;
use agent_core::digest::Digest;
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::decode::parse_first_json_value;
use agent_http::message::{ApiError, Request, Response};
use agent_mesh_rules::intention::{Intention, authorize_l4_connection};
use agent_mesh_rules::namespaced::NamespacedName;
use agent_mesh_rules::{Entry, Kind};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use serde_json::{Map, Value, json};

use super::require_entry_write_access;
use super::settings::connection_policy_for_request;
use crate::ServerApi;
use crate::imported_id::imported_or_generated_id;
use crate::read::{Consistency, ReadOptions, barrier, check_namespace, read};
use crate::routes::{Route, ServingLocation, route};
use crate::shared_index::wait_for_new_entries;
use crate::view::format_consul_time;
use crate::write::update_documents_with_retry;

pub(super) const ROUTES: &[Route] = &[
    route!(GET "/v1/connect/intentions" => list),
    route!(POST "/v1/connect/intentions" => create).with_serving_location(ServingLocation::Primary),
    route!(GET "/v1/connect/intentions/match" => list_matching_intentions),
    route!(GET "/v1/connect/intentions/check" => check_connection_allowed),
    route!(GET "/v1/connect/intentions/exact" => show_exact_intention),
    route!(PUT "/v1/connect/intentions/exact" => put_exact_intention).with_serving_location(ServingLocation::Primary),
    route!(DELETE "/v1/connect/intentions/exact" => delete_exact_intention)
        .with_serving_location(ServingLocation::Primary),
    route!(GET "/v1/connect/intentions/" => show),
    route!(PUT "/v1/connect/intentions/" => update).with_serving_location(ServingLocation::Primary),
    route!(DELETE "/v1/connect/intentions/" => delete).with_serving_location(ServingLocation::Primary),
];

const INTENTION_FIELDS: &[&str] = &[
    "ID",
    "Description",
    "SourceNS",
    "SourceName",
    "SourcePartition",
    "SourcePeer",
    "DestinationNS",
    "DestinationName",
    "DestinationPartition",
    "SourceType",
    "Action",
    "Permissions",
    "DefaultAddr",
    "DefaultPort",
    "Meta",
    "Precedence",
    "CreatedAt",
    "UpdatedAt",
    "Hash",
    "CreateIndex",
    "ModifyIndex",
];

fn intention_topics() -> Vec<Topic> {
    vec![Topic::documents(Collection::ConfigEntry)]
}

fn intention_view(one: &Intention) -> Value {
    let mut view = json!({
        "ID": one.id, "Description": one.description, "SourceNS": one.source.namespace, "SourceName": one.source.name,
        "DestinationNS": one.destination.namespace, "DestinationName": one.destination.name, "SourceType": "consul", "Action": one.action,
        "DefaultAddr": "", "DefaultPort": 0, "Meta": one.meta, "Precedence": one.precedence(),
        "CreatedAt": one.created_at, "UpdatedAt": one.updated_at,
    });
    let hash = Digest::of(view.to_string().as_bytes());
    view["Hash"] = STANDARD.encode(hash.as_bytes()).into();
    view["CreateIndex"] = one.create_index.into();
    view["ModifyIndex"] = one.modify_index.into();
    if !one.peer.is_empty() {
        view["SourcePeer"] = one.peer.as_str().into();
    }
    if !one.permissions.is_empty() {
        view["Permissions"] = one.permissions.clone().into();
    }
    view
}

/// Whether the token may see an intention. That needs read access to the intentions of its source or its destination.
fn may_read_intention(request: &Request, one: &Intention) -> bool {
    [&one.source.name, &one.destination.name]
        .iter()
        .any(|name| request.authorizer.allows(Access::Read, Resource::Intention(name)))
}

fn read_denial(request: &Request, one: &Intention) -> ApiError {
    request.authorizer.denial(&MissingPermission::new(Access::Read, Resource::Intention(&one.destination.name)))
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    check_namespace(request)?;
    let options = ReadOptions::parse(api, request)?;
    let filter = Filter::compile(RecordKind::Intentions, &options.filter).map_err(ApiError::internal)?;
    let ask = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::ConfigEntry).max(1),
        value: Intention::all(state),
    };
    let found = read(api, &options, intention_topics, ask).await?;
    let seen = found.value.iter().filter(|one| may_read_intention(request, one) && filter.matches(*one));
    Ok(found.json_array(api, request, seen.map(intention_view)))
}

/// Decodes the intention in the request body.
fn intention_from_body(request: &Request) -> Result<Intention, ApiError> {
    let undecoded = |why: String| ApiError::internal(format!("Failed to decode request body: {why}"));
    let body = parse_first_json_value(&request.body).map_err(undecoded)?;
    let known = Fields::open(&body, INTENTION_FIELDS, Source::Http, "api.Intention")
        .map_err(|error| undecoded(error.to_string()))?;
    let known = known.of("Intention");
    let text = |name: &str| known.string(name).map_err(|error| undecoded(error.to_string()));
    let kind = text("SourceType")?;
    if !matches!(kind.as_str(), "" | "consul") {
        return Err(ApiError::internal("1 error occurred:\n\t* SourceType must be set to 'consul'\n\n"));
    }
    if known.get("Permissions").is_some_and(|given| given.as_array().is_none_or(|given| !given.is_empty())) {
        return Err(ApiError::internal(
            "Permissions is not supported by this endpoint: use a service-intentions config entry",
        ));
    }
    for field in ["SourcePartition", "DestinationPartition"] {
        if !matches!(text(field)?.as_str(), "" | "default") {
            return Err(ApiError::bad_request(format!(
                "{field} is not supported: remove the field or use \"default\""
            )));
        }
    }
    let one = Intention {
        id: text("ID")?,
        source: NamespacedName::new(&text("SourceNS")?, &text("SourceName")?),
        peer: text("SourcePeer")?,
        destination: NamespacedName::new(&text("DestinationNS")?, &text("DestinationName")?),
        action: text("Action")?,
        description: text("Description")?,
        meta: known.string_map("Meta").map_err(|error| undecoded(error.to_string()))?,
        ..Intention::default()
    };
    Ok(one)
}

fn require_intention_write(api: &ServerApi, request: &Request, destination: &NamespacedName) -> Result<(), ApiError> {
    require_entry_write_access(api, request, &Entry::new(Kind::ServiceIntentions, &destination.config_entry_name()))
}

/// Stores an intention, replacing `before`.
async fn store(api: &ServerApi, mut one: Intention, before: Option<&Intention>) -> Result<(), ApiError> {
    one.check().map_err(ApiError::internal)?;
    one.updated_at = format_consul_time(api.env.clock.wall_ms());
    one.created_at = before.map_or_else(|| one.updated_at.clone(), |before| before.created_at.clone());
    // The intentions of one destination share an entry, and Terraform writes them in parallel.
    update_documents_with_retry(api, |state| match before {
        Some(before) if Intention::by_id(state, &before.id).is_none_or(|now| now.destination != before.destination) => {
            Err(ServerError::Conflict.into())
        }
        _ => one.write_ops(state, before).map_err(ApiError::internal),
    })
    .await
}

async fn create(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let one = intention_from_body(request)?;
    if !one.id.is_empty() {
        return Err(ApiError::internal("ID must be empty when creating a new intention"));
    }
    require_intention_write(api, request, &one.destination)?;
    let id = api.env.uuid();
    store(api, Intention { id: id.clone(), ..one }, None).await?;
    Ok(Response::json(request, api.limits.pretty, &json!({"ID": id})))
}

fn validate_intention_id(id: &str) -> Result<(), String> {
    match id.len() {
        36 => Ok(()),
        _ => Err("failed intention lookup: index error: UUID must be 36 characters".to_owned()),
    }
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let id = request.path_after_route();
    validate_intention_id(id).map_err(|why| ApiError::bad_request(format!("Bad request: {why}")))?;
    let options = ReadOptions::parse(api, request)?;
    let ask = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::ConfigEntry).max(1),
        value: Intention::by_id(state, id),
    };
    let found = read(api, &options, intention_topics, ask).await?;
    match &found.value {
        None => Ok(found.add_read_headers(Response::text(StatusCode::NOT_FOUND, "Intention not found"))),
        Some(one) if !may_read_intention(request, one) => Err(read_denial(request, one)),
        Some(one) => Ok(found.json(api, request, &intention_view(one))),
    }
}

async fn update(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let id = request.path_after_route();
    let one = intention_from_body(request)?;
    require_intention_write(api, request, &one.destination)?;
    let before = api.store.read(|state| Intention::by_id(state, id));
    let before = before.ok_or_else(|| ApiError::internal(format!("Cannot modify non-existent intention: '{id}'")))?;
    require_intention_write(api, request, &before.destination)?;
    store(api, Intention { id: before.id.clone(), ..one }, Some(&before)).await?;
    Ok(Response::json(request, api.limits.pretty, &json!({"ID": before.id})))
}

async fn delete(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let id = request.path_after_route();
    validate_intention_id(id).map_err(|why| ApiError::internal(format!("Intention lookup failed: {why}")))?;
    let before = api.store.read(|state| Intention::by_id(state, id));
    let before = before.ok_or_else(|| ApiError::internal(format!("Cannot delete non-existent intention: '{id}'")))?;
    authorize_and_delete_intention(api, request, &before).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn authorize_and_delete_intention(
    api: &ServerApi,
    request: &Request,
    before: &Intention,
) -> Result<(), ApiError> {
    require_intention_write(api, request, &before.destination)?;
    update_documents_with_retry(api, |state| Ok(before.delete_ops(state))).await
}

/// Returns the value of a required query parameter.
fn required_parameter<'a>(request: &'a Request, name: &str) -> Result<&'a str, ApiError> {
    let given = request.parameter(name).filter(|given| !given.is_empty());
    given.ok_or_else(|| ApiError::internal(format!("required query parameter '{name}' not set")))
}

/// Parses a required query parameter of the form `[NAMESPACE/]NAME`.
fn namespaced_parameter(request: &Request, name: &str) -> Result<NamespacedName, ApiError> {
    NamespacedName::parse(required_parameter(request, name)?)
        .map_err(|why| ApiError::bad_request(format!("{name} {why}")))
}

/// Parses the `source` and `destination` parameters, and looks up the intention with exactly those names.
fn find_exact_intention(
    api: &ServerApi,
    request: &Request,
) -> Result<(NamespacedName, NamespacedName, Option<Intention>), ApiError> {
    let source = namespaced_parameter(request, "source")?;
    let destination = namespaced_parameter(request, "destination")?;
    let found = api.store.read(|state| Intention::find_exact_intention(state, &source, &destination));
    Ok((source, destination, found))
}

async fn show_exact_intention(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, Consistency::Default).await?;
    let (source, destination, found) = find_exact_intention(api, request)?;
    // Authorize before returning 404, so that the status does not reveal whether the intention exists.
    let requested = Intention { source, destination, ..Intention::default() };
    if !may_read_intention(request, &requested) {
        return Err(read_denial(request, &requested));
    }
    match found {
        None => Err(ApiError::not_found("Intention not found")),
        Some(one) if !may_read_intention(request, &one) => Err(read_denial(request, &one)),
        Some(one) => Ok(Response::json(request, api.limits.pretty, &intention_view(&one))),
    }
}

async fn put_exact_intention(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let source = namespaced_parameter(request, "source")?;
    let destination = namespaced_parameter(request, "destination")?;
    let one = intention_from_body(request)?;
    let before =
        api.store.read(|state| Intention::find_exact_intention_for_peer(state, &source, &one.peer, &destination));
    for (given, wanted) in [(&one.source, &source), (&one.destination, &destination)] {
        if !given.name.is_empty() && !given.eq_ignore_case(wanted) {
            return Err(ApiError::bad_request(format!(
                "Bad request: service {given} in the request body does not match {wanted} in the URL"
            )));
        }
    }
    require_intention_write(api, request, &destination)?;
    let exists = |id: &str| api.store.read(|state| Intention::by_id(state, id).is_some());
    let id = before
        .as_ref()
        .map_or_else(|| imported_or_generated_id(request, api.env.uuid(), exists), |before| Ok(before.id.clone()))?;
    store(api, Intention { id, source, destination, ..one }, before.as_ref()).await?;
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn delete_exact_intention(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let (_, destination, before) = find_exact_intention(api, request)?;
    match before {
        Some(before) => authorize_and_delete_intention(api, request, &before).await?,
        None => require_intention_write(api, request, &destination)?,
    }
    Ok(Response::json(request, api.limits.pretty, &true))
}

async fn list_matching_intentions(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let by_source = match required_parameter(request, "by")? {
        "source" => true,
        "destination" => false,
        _ => return Err(ApiError::internal("'by' parameter must be one of 'source' or 'destination'")),
    };
    required_parameter(request, "name")?;
    let read_name = |name| Ok((name, NamespacedName::parse(name).map_err(ApiError::bad_request)?));
    let names: Vec<(&str, NamespacedName)> =
        request.parameters("name").map(read_name).collect::<Result<_, ApiError>>()?;
    for (_, service) in &names {
        request.require(Access::Read, Resource::Intention(&service.name))?;
    }
    let options = ReadOptions::parse(api, request)?;
    let ask = |state: &State| {
        let of = |(name, service): &(&str, NamespacedName)| {
            let found = Intention::intentions_matching_service(state, service, by_source);
            ((*name).to_owned(), found.iter().map(intention_view).collect())
        };
        let value: Map<String, Value> = names.iter().map(of).collect();
        QueryResult { index: state.last_document_change_index(Collection::ConfigEntry).max(1), value }
    };
    let inputs = |state: &State| {
        let of =
            |(_, service): &(&str, NamespacedName)| Intention::documents_matching_service(state, service, by_source);
        Vec::from_iter(names.iter().map(of))
    };
    let found = wait_for_new_entries(api, &options, inputs).await?.with_result(api.store.read(ask));
    Ok(found.json(api, request, &found.value))
}

async fn check_connection_allowed(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let source = namespaced_parameter(request, "source")?;
    let destination = namespaced_parameter(request, "destination")?;
    if let Some(kind) = request.parameter("source-type").filter(|kind| !matches!(*kind, "" | "consul")) {
        return Err(ApiError::internal(format!("unsupported SourceType: {kind:?}")));
    }
    request.require(Access::Read, Resource::Service(&destination.name))?;
    barrier(api, Consistency::Default).await?;
    let by_default = connection_policy_for_request(api, request).default_decision().allowed;
    let verdict = api.store.read(|state| authorize_l4_connection(state, &source, "", &destination, by_default));
    Ok(Response::json(request, api.limits.pretty, &json!({"Allowed": verdict.allowed})))
}
