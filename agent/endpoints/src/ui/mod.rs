//! The web UI: its files, sessions and internal endpoints.

mod files;
mod links;
mod login;
pub(super) mod open_requests;
pub(super) mod scope;
pub mod sessions;

use std::path::PathBuf;
use std::sync::Arc;

use agent_cluster::acl::UnknownToken;
use agent_core::acl::record::Record;
use agent_core::history::CheckHistory;
use agent_core::state::tables::{Collection, Index, fold_case};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Authorizer, Resource};
use agent_http::message::{ApiError, Request, Response, json};
use agent_query_rules::overview::{Overview, ServiceDetail, TOPICS, last_change_index};
use serde_json::{Value, json};

use super::ServerApi;
use super::catalog::required_name_from_path;
use super::read::{ReadOptions, wait_for_query_index};
use super::routes::{Route, RouteKind, route};

pub(super) use files::{redirect_response, serve_ui_request};

/// The URL path of the web UI, and the source of its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ui {
    /// The URL path, with a slash at both ends (`ui_config.content_path`).
    pub path: String,
    /// The directory of a custom UI (`ui_config.dir`); `None` for the built-in UI.
    pub folder: Option<PathBuf>,
}

/// The path at which a page signs in and out.
const LOGIN_PATH: &str = "/v1/internal/ui/login";

/// The number of instances and checks above which summaries are computed on a blocking thread.
const INLINE_SUMMARY_RECORDS_MAX: usize = 500;

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/v1/internal/ui/login" => login::sign_in_status).allow_without_token(),
    route!(here POST "/v1/internal/ui/login" => login::sign_in).allow_without_token(),
    route!(here DELETE "/v1/internal/ui/login" => login::sign_out).allow_without_token(),
    route!(GET "/v1/internal/ui/overview" => show_catalog_overview),
    route!(GET "/v1/internal/ui/service/" => show_service_details),
    route!(GET "/v1/internal/ui/rights/" => token_rules)
        .of_kind(RouteKind::AclRecord(Some(agent_core::state::tables::Collection::AclToken)))
        .with_permission(Access::Read, Resource::Acl),
];

/// Returns a summary of all services and nodes. Supports blocking queries.
async fn show_catalog_overview(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let pretty = request.has_parameter("pretty");
    let encode = move |state: &State, history: &CheckHistory, sees: CanReadFn<'_>| {
        json::encode(&Overview::build(state, history, sees), pretty)
    };
    respond_with_catalog_summary(api, request, &options, TOPICS.to_vec(), last_change_index, encode).await
}

/// Returns one service with the details of its checks.
async fn show_service_details(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = required_name_from_path(request, "service name")?;
    let (name, folded, pretty) = (name.to_owned(), fold_case(name), request.has_parameter("pretty"));
    let encode = move |state: &State, history: &CheckHistory, sees: CanReadFn<'_>| {
        json::encode(&ServiceDetail::of(state, history, &name, sees), pretty)
    };
    let topics = vec![Topic::Service(folded.clone())];
    respond_with_catalog_summary(api, request, &options, topics, move |state| state.service_index(&folded), encode)
        .await
}

/// A predicate that reports whether the request may read a resource.
type CanReadFn<'a> = &'a dyn Fn(Resource<'_>) -> bool;

/// Answers a blocking query with a summary of the catalog. Identical requests share one computation of the summary.
async fn respond_with_catalog_summary(
    api: &ServerApi,
    request: &Request,
    options: &ReadOptions,
    topics: Vec<Topic>,
    index: impl Fn(&State) -> Index + Send + Sync + 'static,
    encode: impl FnOnce(&State, &CheckHistory, CanReadFn<'_>) -> Vec<u8> + Send + 'static,
) -> Result<Response, ApiError> {
    let found = wait_for_query_index(api, options, || topics, &index).await?;
    let is_large = api.store.read(|state| state.services.len() + state.checks.len() > INLINE_SUMMARY_RECORDS_MAX);
    let store = Arc::clone(&api.store);
    let encode = move |authorizer: &Authorizer| {
        let state = store.snapshot();
        let value =
            encode(&state, &store.health_check_history(), &|resource| authorizer.allows(Access::Read, resource));
        QueryResult { index: index(&state), value }
    };
    let body = api.lists.get_or_encode_whole_body(request, found.value, is_large, Box::new(encode)).await?;
    Ok(found.with_result(body).into_response_with_consistency())
}

/// Returns the rules of the token with the given accessor ID.
async fn token_rules(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let accessor = required_name_from_path(request, "accessor")?;
    let token = api.store.read(|state| Record::by_id(state, Collection::AclToken, accessor));
    let token = token.ok_or(UnknownToken)?;
    let rights = api.access.resolve(&api.store, &token.name).await?;
    let rules = rights.iter().flat_map(|resolved| resolved.rights.rules());
    let shown = rules.map(|rule| {
        json!({"Resource": rule.kind.resource_keyword(), "Name": rule.name, "IsPrefix": rule.is_prefix, "Access": rule.grant.policy_keyword()})
    });
    Ok(Response::json(request, false, &shown.collect::<Vec<Value>>()))
}
