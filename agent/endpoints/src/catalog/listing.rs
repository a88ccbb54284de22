//! Decodes the query parameters that the catalog and health endpoints share into a [`Listing`].

use agent_compat::go::parse_bool;
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::catalog::{Listing, Near};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request};

use crate::coordinate::node_coordinates;
use crate::read::ReadOptions;
use crate::{AgentApi, ServerApi};

/// Decodes the selection criteria for records of `family`.
///
/// # Errors
/// 400 for an invalid `passing`, 500 for an invalid `filter`.
pub async fn parse<'a>(
    api: &ServerApi,
    request: &'a Request,
    options: &ReadOptions,
    family: RecordKind,
) -> Result<Listing<'a>, ApiError> {
    let listing = parse_ignoring_near(api, request, options, family)?;
    Ok(Listing { near: parse_near(api, request, request.parameter("near").unwrap_or_default()).await?, ..listing })
}

/// Decodes the selection criteria as [`parse`] does, but ignores `near`.
///
/// # Errors
/// The same as for [`parse`].
pub(crate) fn parse_ignoring_near<'a>(
    api: &AgentApi,
    request: &'a Request,
    options: &ReadOptions,
    family: RecordKind,
) -> Result<Listing<'a>, ApiError> {
    let filter = Filter::compile(family, &options.filter).map_err(ApiError::internal)?;
    let passing = match request.parameter("passing").filter(|_| family == RecordKind::Health) {
        None => false,
        Some("") => true,
        Some(text) => parse_bool(text).ok_or_else(|| ApiError::bad_request("Invalid value for ?passing"))?,
    };
    let tags = request.parameters("tag").map(str::to_owned).collect();
    Ok(Listing { filter, tags, passing, ..listing_by_node_meta(api, request, options) })
}

/// A listing that selects only by `node-meta` and permissions.
pub(crate) fn listing_by_node_meta<'a>(api: &AgentApi, request: &'a Request, options: &ReadOptions) -> Listing<'a> {
    Listing {
        datacenter: api.identity.datacenter.clone(),
        filter: Filter::default(),
        near: Near::default(),
        node_meta: options.node_meta.clone(),
        tags: Vec::new(),
        passing: false,
        authorizer: &request.authorizer,
    }
}

/// The sort order for a `near` value: empty, `_agent` or a node name.
///
/// # Errors
/// The agent is shutting down.
pub(crate) async fn parse_near(api: &ServerApi, request: &Request, near: &str) -> Result<Near, ApiError> {
    let node = match near {
        "" => return Ok(Near::default()),
        "_agent" => request.agent_name(&api.identity.node_name),
        // Sorting by distance would reveal the location of a node that the token may not read.
        node if !request.authorizer.allows(Access::Read, Resource::Node(node)) && request.has_parameter("near") => {
            return Ok(Near::default());
        }
        node => node,
    };
    Ok(Near::new(node, Box::pin(node_coordinates(api)).await?))
}
