//! `/v1/catalog/register` and `/v1/catalog/deregister`: direct catalog writes that bypass an agent's local state.

use agent_http::message::decode::parse_json_body;
use agent_http::message::{ApiError, Request, Response};

use super::body::{BodyError, CatalogWrite, CheckWarning, decode_deregister, decode_register};
use crate::ServerApi;
use crate::routes::{Route, ServingLocation, no_path_to_datacenter, route};

/// The routes for catalog writes. They accept any token, because the body may name another datacenter, whose tokens are
/// unknown here. The handler checks the token only if the write is for the local datacenter.
pub(crate) const ROUTES: &[Route] = &[
    route!(PUT "/v1/catalog/register" => register).with_serving_location(ServingLocation::Here).allow_without_token(),
    route!(PUT "/v1/catalog/deregister" => deregister)
        .with_serving_location(ServingLocation::Here)
        .allow_without_token(),
];

impl From<BodyError> for ApiError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Malformed(text) => ApiError::bad_request(text),
            BodyError::Refused(text) => ApiError::internal(text),
        }
    }
}

async fn register(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    write(api, request, decode_register(&parse_json_body(&request.body)?)?).await
}

async fn deregister(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    write(api, request, decode_deregister(&parse_json_body(&request.body)?)?).await
}

async fn write(api: &ServerApi, request: &Request, write: CatalogWrite) -> Result<Response, ApiError> {
    let CatalogWrite { command, datacenter, mut warnings } = write;
    // Some clients send `?dc=` with every request, so the body takes precedence.
    let datacenter = if datacenter.is_empty() { request.parameter("dc").unwrap_or_default() } else { &datacenter };
    if !datacenter.is_empty() && !datacenter.eq_ignore_ascii_case(&api.identity.datacenter) {
        if request.sender.is_remote() {
            return Err(no_path_to_datacenter());
        }
        return api.forward_to_datacenter(datacenter, request).await;
    }
    warnings.retain(|warning| api.store.read(|state| warning.is_new(state)));
    api.authorize_and_write(request, command).await?;
    warnings.iter().for_each(CheckWarning::log);
    Ok(Response::json(request, api.limits.pretty, &true))
}
