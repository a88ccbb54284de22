//! Starts, changes and shows the rollout of a fleet revision.

use std::collections::BTreeMap;

use agent_api::rollout::{DeliveryStatus, FailedSite, HoldSummary, RolloutDetails, StageDetails, StartRollout};
use agent_api::site::timestamp;
use agent_compat::duration::format_ms;
use agent_core::acl::rules::ResourceKind;
use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_fleet_records::report::{PostRolloutFailure, failed_rollbacks, failures_after_rollout};
use agent_fleet_records::rollout::{HoldRecord, Phase, PolicyText, Rollout, RolloutRecords, Stage};
use agent_fleet_rules::history;
use agent_fleet_rules::report::SiteGroup;
use agent_fleet_rules::rollout::operations::{self, Action, RolloutError, StartRequest};
use agent_http::message::authorize::{Access, Resource, permission_denied_error};
use agent_http::message::decode::decode_typed_body;
use agent_http::message::{ApiError, Request, Response};
use hyper::StatusCode;

use super::access::{UnprivilegedCaller, authorize_in_other_datacenters, policies_differ};
use crate::ServerApi;
use crate::fleet::history::update_documents_and_record_history;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};

const FAILED_SITES_MAX: usize = 100;

const fn route_requiring_write(resource: Resource<'static>, route: Route) -> Route {
    route.with_permission(Access::Write, resource).with_serving_location(ServingLocation::Hub)
}

pub(crate) const ROUTES: &[Route] = &[
    route!(GET "/v1/fleet/rollout" => show)
        .with_permission(Access::Read, Resource::Rollout)
        .with_serving_location(ServingLocation::Hub),
    route_requiring_write(Resource::Fleet, route!(PUT "/v1/fleet/rollout" => start)),
    route_requiring_write(Resource::Rollout, route!(PUT "/v1/fleet/rollout/pause" => pause)),
    route_requiring_write(Resource::Fleet, route!(PUT "/v1/fleet/rollout/resume" => resume)),
    route_requiring_write(Resource::Fleet, route!(PUT "/v1/fleet/rollout/expedite" => expedite)),
    route_requiring_write(Resource::Rollout, route!(PUT "/v1/fleet/rollout/undo" => undo)),
];

pub(super) fn api_error(error: RolloutError) -> ApiError {
    let status = match error {
        RolloutError::UnknownRevision(_) | RolloutError::NoRollout => StatusCode::NOT_FOUND,
        RolloutError::EmptyStage(_) => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    };
    ApiError::new(status, error.to_string())
}

async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    // Blocking queries must also wake if a site reports a failure after the rollout's last change. Such a report has no
    // Raft index, but it adds an event to the fleet's history. So return that event's index if it is newer than the
    // rollout's.
    let query = |state: &State| QueryResult {
        index: state.last_document_change_index(Collection::Rollout).max(history::last_site_failure_index(state)),
        value: delivery_status(api, state),
    };
    let mut found =
        read(api, &options, || vec![Topic::documents(Collection::Rollout), history::watch_topic()], query).await?;
    add_reported_state(api, &mut found.value);
    Ok(found.json(api, request, &found.value))
}

/// Adds the information from the sites' reports to the rollout status.
fn add_reported_state(api: &ServerApi, status: &mut DeliveryStatus) {
    let Some(view) = status.rollout.as_mut().filter(|_| status.hold.is_none()) else { return };
    view.updated_outside_window = api.fleet.count_sites_outside_window(view.to);
    let head = api.store.read(State::rollout_head);
    let Some(head) = head.filter(|head| head.rollout.id == view.id && !view.phase.is_active()) else { return };
    let index = api.fleet.reports.site_index();
    (view.late_failure_count, view.late_failures) =
        count_and_list_failed_sites(failures_after_rollout(&head.rollout, index.sites(SiteGroup::Suspect)));
    (view.undo_failure_count, view.undo_failures) =
        count_and_list_failed_sites(failed_rollbacks(&head.rollout, index.sites(SiteGroup::Suspect)));
}

fn count_and_list_failed_sites(failures: Vec<PostRolloutFailure<'_>>) -> (usize, Vec<FailedSite>) {
    let count = failures.len();
    let listed = failures.into_iter().take(FAILED_SITES_MAX);
    (count, listed.map(|failure| FailedSite { site: failure.site.to_owned(), reason: failure.reason }).collect())
}

async fn start(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let body: StartRollout = decode_typed_body(&request.body)?;
    let (stages, policy) = PolicyText::from(&body).parse().map_err(ApiError::bad_request)?;
    let start = StartRequest { revision: body.revision, base: body.base, stages, policy, is_emergency: body.emergency };
    let caller = UnprivilegedCaller::of(request, ResourceKind::Fleet)?;
    api.server().barrier().await?;
    if let Some(caller) = &caller {
        caller.authorize_revision_change(api, start.base, start.revision).await?;
    }
    authorize_in_other_datacenters(api, request, ResourceKind::Fleet, [start.base, start.revision]).await?;
    let sites = api.fleet.sites_for_rollout();
    let now_ms = api.env.clock.wall_ms();
    update_documents_and_record_history(api, request, |state| match state.delivery_hold() {
        // A token without `acl:write` (`caller` is `Some`) may change only certain items. To find out which items
        // change, the new revision is compared with the stable one. After a restore, while delivery is on hold, the
        // sites might run something other than the stable revision. The comparison could then miss changes, so reject
        // such a token.
        Some(_) if caller.is_some() => {
            Err(permission_denied_error("the first rollout after a restore needs acl = \"write\""))
        }
        _ => operations::start(state, &start, &sites, now_ms).map_err(api_error),
    })
    .await?;
    let status = api.store.read(|state| delivery_status(api, state));
    tracing::info!(
        rollout = status.rollout.as_ref().map(|rollout| rollout.id),
        revision = start.revision,
        previous = start.base,
        stages = start.stages.len(),
        emergency = body.emergency,
        "started a rollout"
    );
    Ok(Response::json(request, api.limits.pretty, &status))
}

async fn pause(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    apply_rollout_action(api, request, Action::Pause, |_| Ok(())).await
}

async fn resume(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    resume_or_expedite_rollout(api, request, Action::Resume).await
}

async fn expedite(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    resume_or_expedite_rollout(api, request, Action::Expedite).await
}

/// Applies an action that sends the revision to more sites. The caller therefore needs the same permissions as for
/// starting the rollout.
async fn resume_or_expedite_rollout(api: &ServerApi, request: &Request, action: Action) -> Result<Response, ApiError> {
    let caller = UnprivilegedCaller::of(request, ResourceKind::Fleet)?;
    let authorized = latest_rollout(api).await?;
    if let Some(caller) = caller {
        caller.authorize_revision_change(api, authorized.from, authorized.to).await?;
    }
    authorize_in_other_datacenters(api, request, ResourceKind::Fleet, [authorized.from, authorized.to]).await?;
    apply_rollout_action(api, request, action, |latest| require_same_rollout(&authorized, latest)).await
}

/// Undoes the latest rollout.
///
/// The caller cannot choose which revision is restored, so permissions are not checked for each item.
///
/// One case needs `acl:write`: undoing a finished rollout that changed an ACL policy. That could bring back revoked
/// permissions.
async fn undo(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let caller = UnprivilegedCaller::of(request, ResourceKind::Rollout)?;
    let authorized = latest_rollout(api).await?;
    authorize_in_other_datacenters(api, request, ResourceKind::Rollout, [authorized.from, authorized.to]).await?;
    let changes_policies = caller.is_some() && policies_differ(api, authorized.from, authorized.to).await?;
    let authorize = |latest: &Rollout| match changes_policies && latest.phase == Phase::Complete {
        true => {
            Err(permission_denied_error("undoing a complete rollout that changed an ACL policy needs acl = \"write\""))
        }
        false => require_same_rollout(&authorized, latest),
    };
    apply_rollout_action(api, request, Action::Undo, authorize).await
}

async fn latest_rollout(api: &ServerApi) -> Result<Rollout, ApiError> {
    api.server().barrier().await?;
    Ok(api.store.read(State::rollout_head).ok_or_else(|| api_error(RolloutError::NoRollout))?.rollout)
}

fn require_same_rollout(authorized: &Rollout, latest: &Rollout) -> Result<(), ApiError> {
    if authorized.id == latest.id { Ok(()) } else { Err(api_error(RolloutError::Superseded(authorized.id))) }
}

/// Applies `action` to the latest rollout, unless `authorize` returns an error. `authorize` receives that rollout as it
/// is just before the write.
async fn apply_rollout_action(
    api: &ServerApi,
    request: &Request,
    action: Action,
    authorize: impl Fn(&Rollout) -> Result<(), ApiError>,
) -> Result<Response, ApiError> {
    let id = request.parameter("id").map(str::parse).transpose();
    let id = id.map_err(|_| ApiError::bad_request("the ?id= parameter must be the number of a rollout"))?;
    let now_ms = api.env.clock.wall_ms();
    update_documents_and_record_history(api, request, |state| {
        let ops = operations::change_latest_rollout(state, action, id, now_ms).map_err(api_error)?;
        authorize(&state.rollout_head().unwrap_or_default().rollout).map(|()| ops)
    })
    .await?;
    let mut status = api.store.read(|state| delivery_status(api, state));
    let rollout = status.rollout.as_ref().map(|rollout| rollout.id);
    tracing::info!(rollout, action = action.name(), "an operator changed the rollout");
    add_reported_state(api, &mut status);
    Ok(Response::json(request, api.limits.pretty, &status))
}

fn delivery_status(api: &ServerApi, state: &State) -> DeliveryStatus {
    let Some(head) = state.rollout_head() else { return DeliveryStatus::default() };
    let hold =
        state.delivery_hold().map(|hold| HoldSummary { since: timestamp(hold.since_ms), canceled: hold.canceled });
    DeliveryStatus { stable: head.stable, rollout: Some(rollout_view(api, state, head.rollout)), hold }
}

fn rollout_view(api: &ServerApi, state: &State, rollout: Rollout) -> RolloutDetails {
    let has_failures = rollout.stages.iter().any(|stage| stage.counts.failed > 0);
    let members = if has_failures { state.rollout_members(rollout.id) } else { BTreeMap::new() };
    let failed = members.into_iter().filter_map(|(site, member)| Some(FailedSite { site, reason: member.failure? }));
    let stage_view = |(position, Stage { expected, counts, .. }): (usize, &Stage)| {
        let is_filled = position < rollout.stage || position == rollout.stage && rollout.is_filled;
        let sites = if is_filled { counts.total() } else { counts.total().max(*expected) };
        StageDetails { name: rollout.stage_name(position), sites, counts: *counts }
    };
    RolloutDetails {
        id: rollout.id,
        from: rollout.from,
        to: rollout.to,
        phase: rollout.phase,
        started: timestamp(rollout.started_ms),
        changed: timestamp(rollout.changed_ms),
        affected: rollout.affected,
        stage: rollout.stage,
        stages: rollout.stages.iter().enumerate().map(stage_view).collect(),
        activity: rollout.activity,
        waiting_for: rollout.waiting_for.clone(),
        wait_until: rollout.wait_until_ms.map(timestamp),
        wait: format_ms(rollout.policy.wait_ms),
        timeout: format_ms(rollout.policy.timeout_ms),
        failures: rollout.policy.failures.to_string(),
        on_failure: rollout.policy.on_failure.name().to_owned(),
        failed_sites: failed.take(FAILED_SITES_MAX).collect(),
        late_failures: Vec::new(),
        late_failure_count: 0,
        undo_failures: Vec::new(),
        undo_failure_count: 0,
        updated_outside_window: 0,
        emergency: rollout.exemptions.is_emergency,
        window_wait: api.fleet.summarize_sites_awaiting_window(&rollout),
        failure: rollout.failure,
    }
}
