//! Decodes the query parameters that the catalog and health endpoints share into a [`CatalogListing`].

use agent_compat::go::parse_bool;
use agent_core::filter::{Filter, RecordKind};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request};
use agent_query_rules::listing::{CatalogListing, DistanceOrder};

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
) -> Result<CatalogListing<'a>, ApiError> {
    let listing = parse_unsorted_listing(api, request, options, family)?;
    Ok(CatalogListing {
        near: parse_near(api, request, request.parameter("near").unwrap_or_default()).await?,
        ..listing
    })
}

/// Decodes the selection criteria as [`parse`] does, but ignores `near`.
///
/// # Errors
/// The same as for [`parse`].
pub(crate) fn parse_unsorted_listing<'a>(
    api: &AgentApi,
    request: &'a Request,
    options: &ReadOptions,
    family: RecordKind,
) -> Result<CatalogListing<'a>, ApiError> {
    let filter = Filter::compile(family, &options.filter).map_err(ApiError::internal)?;
    let passing = match request.parameter("passing") {
        None => false,
        Some("") => true,
        Some(text) => parse_bool(text).ok_or_else(|| ApiError::bad_request("Invalid value for ?passing"))?,
    };
    let tags = request.parameters("tag").map(str::to_owned).collect();
    Ok(CatalogListing { filter, tags, passing, ..listing_filtered_by_node_meta(api, request, options) })
}

/// Returns selection criteria that filter only by the `node-meta` parameter and the token's permissions.
pub(crate) fn listing_filtered_by_node_meta<'a>(
    api: &AgentApi,
    request: &'a Request,
    options: &ReadOptions,
) -> CatalogListing<'a> {
    CatalogListing {
        datacenter: api.identity.datacenter.clone(),
        filter: Filter::default(),
        near: DistanceOrder::default(),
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
pub(crate) async fn parse_near(api: &ServerApi, request: &Request, near: &str) -> Result<DistanceOrder, ApiError> {
    let node = match near {
        "" => return Ok(DistanceOrder::default()),
        "_agent" => request.receiving_agent_name(&api.identity.node_name),
        // Sorting by distance would reveal the location of a node that the token may not read.
        node if !request.authorizer.allows(Access::Read, Resource::Node(node)) && request.has_parameter("near") => {
            return Ok(DistanceOrder::default());
        }
        node => node,
    };
    Ok(DistanceOrder::new(node, Box::pin(node_coordinates(api)).await?))
}
