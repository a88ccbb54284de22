//! Endpoints for the delivery hold: after a restore, the hub delivers no revisions to its sites until the hold ends.

use agent_api::hold::{ConfirmEffect, HeldSite, HoldView};
use agent_api::site::timestamp;
use agent_core::acl::rules::ResourceKind;
use agent_core::state::State;
use agent_fleet_records::rollout::{HoldRecord, RolloutRecords};
use agent_fleet_rules::rollout::operations;
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use super::access::authorize_in_other_datacenters;
use super::history::update_documents_and_record_history;
use super::rollout::api_error;
use crate::ServerApi;
use crate::read::{ReadOptions, barrier};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/fleet/rollout/hold" => show_delivery_hold)
        .with_permission(Access::Read, Resource::Rollout)
        .with_serving_location(ServingLocation::Hub),
    route!(PUT "/v1/fleet/rollout/confirm" => confirm_restored_revision)
        .with_permission(Access::Write, Resource::Fleet)
        .with_serving_location(ServingLocation::Hub),
];

async fn show_delivery_hold(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    barrier(api, ReadOptions::parse(api, request)?.consistency).await?;
    let held = api.store.read(|state| Some((state.delivery_hold()?, state.rollout_head()?.stable)));
    let Some((hold, stable)) = held else { return Ok(Response::json(request, api.limits.pretty, &None::<HoldView>)) };
    let mut sites = Vec::new();
    for site in api.fleet.reports.site_overviews() {
        let items = api.fleet.bundles.bundle_items_digest(&site.name, &site.record, stable).await;
        sites.extend(ConfirmEffect::of(&site, stable, items).map(|effect| HeldSite {
            effect,
            status: site.status(),
            applied_revision: site.last_report().map(|report| report.applied),
            lost_label_changes: site.record.label_changes_to_undo_restore(hold.since_ms),
            name: site.name.clone(),
        }));
        // Yield after each site, because each site may have its own bundle, which takes time to compute.
        tokio::task::yield_now().await;
    }
    let view = HoldView { since: timestamp(hold.since_ms), stable, canceled: hold.canceled, sites };
    Ok(Response::json(request, api.limits.pretty, &view))
}

/// Ends the delivery hold, so that sites receive the restored revision. This needs `acl:write`, because that revision
/// can bring back an older ACL policy.
async fn confirm_restored_revision(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Write, Resource::Acl)?;
    let revision = request.parameter("revision").and_then(|text| text.parse().ok());
    let revision =
        revision.ok_or_else(|| ApiError::bad_request("the ?revision= parameter must be the stable revision"))?;
    api.server().barrier().await?;
    if api.store.read(State::rollout_head).is_some_and(|head| head.stable == revision) {
        authorize_in_other_datacenters(api, request, ResourceKind::Fleet, [0, revision]).await?;
    }
    update_documents_and_record_history(api, request, |state| {
        operations::confirm_restored_revision(state, revision).map_err(api_error)
    })
    .await?;
    tracing::info!(revision, "an operator confirmed the restored revision; delivery continues");
    Ok(Response::json(request, api.limits.pretty, &true))
}

/// Returns a notice about how the just-finished snapshot restore affects the sites. Returns `None` if the fleet has no
/// desired state.
pub(crate) fn restore_notice_about_sites(state: &State) -> Option<String> {
    let stable = state.rollout_head()?.stable;
    Some(match state.delivery_hold() {
        Some(_) => format!(
            "Delivery to the sites is on hold, so they keep what they run. The backup's stable revision is {stable}.\n\
             Run `lictor rollout status` to see which sites that revision would change. Then apply the current\n\
             directory with `lictor fleet apply`, or run `lictor rollout confirm {stable}`."
        ),
        None => format!(
            "Warning: the sites now return to the backup's revision {stable}, and a rollout in the backup continues.\n\
             Run `lictor rollout status`, and apply the current directory with `lictor fleet apply`."
        ),
    })
}
