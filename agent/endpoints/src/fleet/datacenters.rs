//! The hub of a cluster or federation: where its requests go, and which datacenters a directory can select.

use std::collections::BTreeSet;

use agent_api::revision::SelectableTargets;
use agent_cluster::acl::is_delegated_token;
use agent_core::state::State;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] = &[route!(GET "/v1/fleet/targets" => show)
    .with_permission(Access::Read, Resource::Operator)
    .with_serving_location(ServingLocation::Hub)];

/// Forwards a request about the fleet to the server that can answer it. Returns `None` if this server can.
///
/// In a federation, the primary stores the revisions, unless this datacenter has sites of its own. At the hub, only the
/// leader has sessions with datacenters.
pub(crate) async fn forward_to_hub(api: &ServerApi, request: &Request) -> Option<Result<Response, ApiError>> {
    if is_delegated_token(request.authorizer.token()) {
        return None;
    }
    let primary = &api.access.settings.primary;
    if primary.is_empty() {
        let has_datacenters = api.store.read(|state| !api.fleet.registry.datacenters(state).is_empty());
        return if has_datacenters { api.forward_to_leader(request).await } else { None };
    }
    let uses_primary = api.store.read(|state| {
        // The web UI polls with `?stale`. It must not depend on the primary unless that manages this datacenter.
        let is_idle_poll = request.has_parameter("stale") && state.datacenter_hub().is_none();
        !state.is_hub() && !state.has_hub() && !is_idle_poll
    });
    let may_leave = !request.sender.is_remote() && !request.has_parameter("dc");
    if uses_primary && may_leave { Some(api.forward_to_datacenter(primary, request).await) } else { None }
}

/// The datacenters that a revision of this hub can select.
pub(super) fn selectable_datacenters(api: &ServerApi, state: &State) -> BTreeSet<String> {
    let is_primary = api.access.settings.primary.is_empty() && !state.has_hub();
    if is_primary { state.selectable_datacenters(&api.identity.datacenter) } else { BTreeSet::new() }
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    api.server().barrier().await?;
    let mut targets = SelectableTargets::default();
    targets.datacenters = api.store.read(|state| selectable_datacenters(api, state));
    targets.has_invited_sites = api.store.read(State::is_hub);
    Ok(Response::json(request, api.limits.pretty, &targets))
}
