//! Forwards identical blocking queries as one request.
//!
//! The first query sends the request, and the other queries wait for its response. If the first query is canceled or
//! times out without a change, one of the others takes over.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use agent_cluster::client::CachedResponse;
use agent_cluster::load_shedding::ResponseBudget;
use agent_core::digest::Digest;
use agent_core::state::tables::Index;
use agent_http::message::authorize::Authorizer;
use agent_http::message::response::Content;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::telemetry::Counter;
use hyper::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::{ForwardTarget, index_of};
use crate::question_of;
use crate::response_memory::{BUFFERED_BYTES_MAX, buffer_query_result};

/// The requests in flight, by query.
#[derive(Default)]
pub(super) struct InFlightRequests(Mutex<BTreeMap<Digest, Arc<SharedRequest>>>);

#[derive(Default)]
struct SharedRequest {
    /// Several identical blocking queries share one forwarded request. The query that sent it stores the result here
    /// for the others.
    ///
    /// A stored `None` tells them to try again. For example, the forwarded request may have timed out without a change,
    /// while the other queries still have time left to wait.
    outcome: OnceLock<Option<Box<Result<CachedResponse, ApiError>>>>,
    ended: Notify,
}

impl InFlightRequests {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Digest, Arc<SharedRequest>>> {
        self.0.lock()
    }

    /// Starts a shared request for `key`. If a request for that key is already in flight, returns the existing request
    /// in `Err`.
    fn start_or_join(&self, key: Digest) -> Result<SharedRequestGuard<'_>, Arc<SharedRequest>> {
        let mut flights = self.lock();
        if let Some(flight) = flights.get(&key) {
            return Err(Arc::clone(flight));
        }
        Ok(SharedRequestGuard { flights: self, key: Some(key), flight: Arc::clone(flights.entry(key).or_default()) })
    }
}

/// A guard held by the first of several identical queries, which sends the request for all of them. Dropping the guard
/// wakes the other queries. They use the shared response if there is one, and otherwise try again.
struct SharedRequestGuard<'a> {
    flights: &'a InFlightRequests,
    key: Option<Digest>,
    flight: Arc<SharedRequest>,
}

impl SharedRequestGuard<'_> {
    /// Stops sharing this forwarded request. An identical blocking query that arrives later no longer waits for its
    /// response, and sends a new request instead.
    fn stop_accepting_queries(&mut self) {
        self.key.take().and_then(|key| self.flights.lock().remove(&key));
    }

    async fn share_result(
        mut self,
        index: Index,
        result: Result<Response, ApiError>,
        budget: &ResponseBudget,
    ) -> Result<Response, ApiError> {
        self.stop_accepting_queries();
        let bytes_max = budget.capacity().map_or(BUFFERED_BYTES_MAX, |capacity| capacity / 2);
        let is_private = |response: &Response| match index_of(response) {
            _ if matches!(&response.body, Content::Stream(chunks) if chunks.length > Some(bytes_max)) => true,
            Some(sent) => sent == index,
            // A response without an index comes from a non-blocking route. If its body is a stream, do not share the
            // response, because the stream may never end.
            None => matches!(response.body, Content::Stream(_)),
        };
        if Arc::strong_count(&self.flight) == 1 || result.as_ref().is_ok_and(is_private) {
            return result;
        }
        let result = match result {
            Ok(response) => Ok(buffer_query_result(budget, response).await),
            Err(error) => Err(error),
        };
        let copy = result.as_ref().map(CachedResponse::from_buffered_response).map_err(ApiError::clone).transpose();
        self.flight.outcome.get_or_init(|| copy.map(Box::new));
        result
    }
}

impl Drop for SharedRequestGuard<'_> {
    fn drop(&mut self) {
        self.stop_accepting_queries();
        self.flight.outcome.get_or_init(|| None);
        self.flight.ended.notify_waiters();
    }
}

impl SharedRequest {
    async fn outcome(&self) -> Option<Result<Response, ApiError>> {
        let mut ended = pin!(self.ended.notified());
        ended.as_mut().enable();
        if self.outcome.get().is_none() {
            ended.await;
        }
        let outcome = self.outcome.get()?.as_deref()?;
        Some(outcome.as_ref().map(CachedResponse::original_response).map_err(ApiError::clone))
    }
}

/// Forwards a blocking query, and shares one request among identical queries.
///
/// `index` is the query's `?index` parameter, and `deadline` is the end of its wait time. `has_waited` means that part
/// of the wait time has already passed, so the forwarded request needs a shorter `wait`.
pub(super) async fn forward_blocking_query(
    via: ForwardTarget<'_>,
    request: &Request,
    index: Index,
    deadline: Instant,
    mut has_waited: bool,
) -> Result<Response, ApiError> {
    let api = via.api();
    let key = key_of(request, index);
    let mut sender = None;
    while sender.is_none() && Instant::now() < deadline {
        match api.subscriptions.flights.start_or_join(key) {
            Ok(started) => sender = Some(started),
            Err(flight) => {
                if let Ok(Some(result)) = timeout_at(deadline, flight.outcome()).await {
                    api.metrics.increment(Counter::SharedQuery);
                    return result;
                }
                has_waited = true;
            }
        }
    }
    let shortened = has_waited.then(|| copy_with_deadline(request, deadline).map(Box::new)).transpose()?;
    let result = Box::pin(via.forward(shortened.as_deref().unwrap_or(request))).await;
    match sender {
        Some(sender) => Box::pin(sender.share_result(index, result, &api.shedding.responses)).await,
        None => result,
    }
}

fn key_of(request: &Request, index: Index) -> Digest {
    let modes = ["stale", "cached"].map(|name| u8::from(request.has_parameter(name)));
    // `?near=_agent` depends on the agent that received the request.
    let agent = request.sender.forwarding_agent().filter(|_| request.has_parameter("near")).unwrap_or_default();
    let question = question_of(request);
    let agent = Digest::of(agent.as_bytes());
    Digest::of_chunks([&index.to_be_bytes()[..], &modes, agent.as_bytes(), question.as_bytes()])
}

/// Copies a query, with a wait time that ends at `deadline`.
fn copy_with_deadline(request: &Request, deadline: Instant) -> Result<Request, ApiError> {
    let empty =
        Request::new(request.method.clone(), &Default::default(), &HeaderMap::new(), request.body.clone(), None)?;
    let mut copy = Request {
        path: request.path.clone(),
        raw_query: request.raw_query.clone(),
        query: request.query.clone(),
        delivery: request.delivery,
        sender: request.sender.clone(),
        rest_at: request.rest_at,
        authorizer: Authorizer::new(request.authorizer.token().to_owned()),
        ..empty
    };
    copy.override_wait(deadline.saturating_duration_since(Instant::now()));
    Ok(copy)
}
