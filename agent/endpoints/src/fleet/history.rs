//! Lists the fleet's history, and records the changes that operators make.

use std::str::FromStr;

use agent_api::history::EventView;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{QueryResult, State};
use agent_fleet_records::history::EventKind;
use agent_fleet_records::rollout::{HoldRecord, RolloutRecords};
use agent_fleet_rules::history::{self, Change, ChangeOrigin, Filter};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};

use crate::ServerApi;
use crate::read::{ReadOptions, read};
use crate::routes::{Route, ServingLocation, route};
use crate::write::update_documents_with_retry;

const LIMIT_DEFAULT: usize = 100;

pub(crate) const ROUTES: &[Route] = &[route!(GET "/v1/fleet/history" => list)
    .with_permission(Access::Read, Resource::Rollout)
    .with_serving_location(ServingLocation::Hub)];

fn number_parameter<T: FromStr>(request: &Request, name: &str) -> Result<Option<T>, ApiError> {
    let number = request.parameter(name).map(str::parse).transpose();
    number.map_err(|_| ApiError::bad_request(format!("the ?{name}= parameter must be a whole number")))
}

async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let filter = Filter { site: request.parameter("site"), revision: number_parameter(request, "revision")? };
    let limit = match number_parameter(request, "limit")? {
        None => LIMIT_DEFAULT,
        Some(0) => usize::MAX,
        Some(limit) => limit,
    };
    let query = |state: &State| QueryResult {
        index: history::last_change_index(state),
        value: history::events(state, filter).take(limit).map(EventView::from).collect::<Vec<_>>(),
    };
    let found = read(api, &options, || vec![history::watch_topic()], query).await?;
    Ok(found.json(api, request, &found.value))
}

/// Returns the accessor ID of the request's token and the current time, for the history events that `request` causes.
pub(crate) fn history_event_origin(api: &ServerApi, request: &Request) -> ChangeOrigin {
    let accessor = request.authorizer.resolved_token().map(|token| token.accessor.clone());
    ChangeOrigin { accessor: Some(accessor.unwrap_or_default()), now_ms: api.env.clock.wall_ms() }
}

/// Writes the operations that `change` computes from the current state, and retries after a conflict as
/// [`update_documents_with_retry`] does. The same write adds events that describe those operations to the fleet's
/// history.
pub(crate) async fn update_documents_and_record_history<Ops: IntoIterator<Item = DocumentOp>>(
    api: &ServerApi,
    request: &Request,
    change: impl Fn(&State) -> Result<Ops, ApiError>,
) -> Result<(), ApiError> {
    update_documents_with_retry(api, |state| {
        Ok(history::add_history_events(
            state,
            change(state)?.into_iter().collect(),
            &history_event_origin(api, request),
        ))
    })
    .await
}

/// Adds a history event for a snapshot restore that has just finished. The event needs a separate write, because the
/// restore replaces the whole state.
pub(crate) async fn record_restore(api: &ServerApi, request: &Request) {
    let event = |state: &State| -> Result<Vec<DocumentOp>, ApiError> {
        if !state.is_hub() && state.rollout_head().is_none() {
            return Ok(Vec::new());
        }
        let stable = state.rollout_head().map(|head| head.stable);
        let text = match state.delivery_hold().map(|hold| hold.canceled) {
            Some(Some(canceled)) => format!("delivery is on hold, and the rollout of revision {canceled} is canceled"),
            Some(None) => "delivery is on hold".to_owned(),
            None => String::new(),
        };
        let changes = vec![Change::for_whole_fleet(EventKind::HubRestored, stable, &text)];
        Ok(history::append_history_ops(state, Vec::new(), changes, &history_event_origin(api, request)))
    };
    if let Err(error) = update_documents_with_retry(api, event).await {
        tracing::warn!(%error, "could not add the restore to the fleet's history");
    }
}
