//! The web UI: its files, sessions and internal endpoints.

mod files;
mod links;
mod login;
pub(super) mod scope;
pub mod sessions;

use std::path::PathBuf;

use agent_cluster::acl::UnknownToken;
use agent_core::acl::record::Record;
use agent_core::overview::{Overview, ServiceDetail, TOPICS, index};
use agent_core::state::State;
use agent_core::state::tables::{Collection, fold};
use agent_core::watch::Topic;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use serde_json::{Value, json};

use super::ServerApi;
use super::catalog::named;
use super::read::{ReadOptions, read_shared};
use super::routes::{Route, route};

pub(super) use files::{answer, moved};

/// Where the web UI is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ui {
    /// The path that it is below, with a slash at both ends (`ui_config.content_path`).
    pub path: String,
    /// The folder with the files of another one (`ui_config.dir`); `None` for that in the binary.
    pub folder: Option<PathBuf>,
}

pub(super) const ROUTES: &[Route] = &[
    route!(here GET "/v1/internal/ui/login" => login::who).open(),
    route!(here POST "/v1/internal/ui/login" => login::sign_in).open(),
    route!(here DELETE "/v1/internal/ui/login" => login::sign_out).open(),
    route!(GET "/v1/internal/ui/overview" => overview),
    route!(GET "/v1/internal/ui/service/" => service),
    route!(GET "/v1/internal/ui/rights/" => rights).needs(Access::Read, Resource::Acl),
];

/// Every service and node at a glance. Waits for a change where the page wants that.
async fn overview(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let sees = |resource: Resource<'_>| request.authorizer.allows(Access::Read, resource);
    let encode = |state: &State| Response::json_body(request, false, &Overview::of(state, &api.store.history(), &sees));
    read_shared(api, request, &options, || TOPICS.to_vec(), index, encode).await
}

/// One service with all that its checks say.
async fn service(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let name = named(request, "service name")?;
    let sees = |resource: Resource<'_>| request.authorizer.allows(Access::Read, resource);
    let encode = |state: &State| {
        Response::json_body(request, false, &ServiceDetail::of(state, &api.store.history(), name, &sees))
    };
    let folded = fold(name);
    let topics = || vec![Topic::Service(folded.clone())];
    read_shared(api, request, &options, topics, |state| state.service_index(&folded), encode).await
}

/// The rules of a token, given its accessor.
async fn rights(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let accessor = named(request, "accessor")?;
    let token = api.store.read(|state| Record::by_id(state, Collection::AclToken, accessor));
    let token = token.ok_or(UnknownToken)?;
    let rights = api.access.resolve(&api.store, &token.name).await?;
    let rules = rights.iter().flat_map(|resolved| resolved.rights.rules());
    let shown = rules.map(|rule| {
        json!({"Resource": rule.kind.word(), "Name": rule.name, "IsPrefix": rule.is_prefix, "Access": rule.grant.word()})
    });
    Ok(Response::json(request, false, &shown.collect::<Vec<Value>>()))
}
