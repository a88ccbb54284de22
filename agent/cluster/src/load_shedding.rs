//! Load shedding under `limits.memory`: rejects requests, ends blocking queries early and limits buffered bodies.
//!
//! The memory monitor sets the load shedding level, as defined by [`agent_core::pressure`]. Without a memory limit
//! there is no overhead. Rejecting a request also closes its connection, because connections hold most of the
//! reclaimable memory.

pub mod rate;
mod tunnels;

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_core::pressure::Level;
use agent_http::message::{ApiError, Request, Response};
use hyper::{Method, StatusCode};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};

use self::tunnels::TunnelBudget;
pub use self::tunnels::TunnelSlot;

/// The API paths that concern the agent itself. They stay available under memory pressure, when monitoring needs them
/// most.
const AGENT_STATUS_PATH_PREFIXES: [&str; 2] = ["/v1/agent/", "/v1/status/"];

/// Paths that free memory by removing records. `DELETE` requests are treated the same way.
const MEMORY_FREEING_PATHS: [&str; 2] = ["/v1/catalog/deregister", "/v1/session/destroy/"];

/// The budget for incomplete request bodies is the memory limit divided by this number. The result is 25% of the limit.
const BODY_BUDGET_DIVISOR: u64 = 4;

/// Memory is measured immediately once the number of received bytes reaches a threshold. The threshold is the memory
/// limit divided by this number. The result is 6.25% of the limit.
const MEMORY_CHECK_THRESHOLD_DIVISOR: u64 = 16;

/// The timeout for receiving a request body. The body occupies part of the shared budget while it arrives.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The memory budget for unverified request bodies, in bytes. A body is unverified unless its token is known to have a
/// write permission.
const UNVERIFIED_BODY_BYTES_MAX: u32 = 8 << 20;

/// How long an unverified request body waits for capacity in its memory budget.
const BODY_BUDGET_TIMEOUT: Duration = Duration::from_secs(5);

/// The load shedding state, shared by all listeners.
#[derive(Debug)]
pub struct LoadShedding {
    limited: Option<LimitState>,
    /// One permit per byte of [`UNVERIFIED_BODY_BYTES_MAX`].
    unverified: Semaphore,
}

impl Default for LoadShedding {
    fn default() -> Self {
        LoadShedding { limited: None, unverified: Semaphore::new(UNVERIFIED_BODY_BYTES_MAX as usize) }
    }
}

#[derive(Debug)]
struct LimitState {
    level: watch::Sender<Level>,
    /// One permit per byte of the remaining body budget.
    bodies: Semaphore,
    bodies_bytes_max: u32,
    tunnels: TunnelBudget,
    /// The bytes received since memory was last measured.
    unseen_bytes: AtomicU64,
    unseen_bytes_max: u64,
    too_much_unseen: Notify,
}

impl LoadShedding {
    /// The state for an agent with a memory limit.
    pub fn with_limit(limit_bytes: u64) -> Self {
        let bodies_bytes_max = u32::try_from(limit_bytes / BODY_BUDGET_DIVISOR).unwrap_or(u32::MAX);
        let limited = LimitState {
            level: watch::Sender::new(Level::None),
            bodies: Semaphore::new(bodies_bytes_max as usize),
            bodies_bytes_max,
            tunnels: TunnelBudget::new(limit_bytes),
            unseen_bytes: AtomicU64::new(0),
            unseen_bytes_max: limit_bytes / MEMORY_CHECK_THRESHOLD_DIVISOR,
            too_much_unseen: Notify::new(),
        };
        LoadShedding { limited: Some(limited), ..LoadShedding::default() }
    }

    /// Counts received bytes. Reaching the threshold triggers an early memory measurement.
    pub fn record_received_bytes(&self, bytes: u64) {
        let Some(limited) = &self.limited else { return };
        let unseen_bytes = limited.unseen_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        if unseen_bytes > limited.unseen_bytes_max {
            limited.too_much_unseen.notify_one();
        }
    }

    /// Resolves when enough bytes have arrived to justify measuring memory immediately.
    pub async fn wait_for_memory_check_threshold(&self) {
        let Some(limited) = &self.limited else { return std::future::pending().await };
        limited.too_much_unseen.notified().await;
        limited.unseen_bytes.store(0, Ordering::Relaxed);
    }

    /// Sets the load shedding level.
    pub fn set_shedding_level(&self, level: Level) {
        if let Some(limited) = &self.limited {
            limited.level.send_replace(level);
        }
    }

    /// Watches the load shedding level; `None` without a memory limit.
    pub fn subscribe(&self) -> Option<watch::Receiver<Level>> {
        self.limited.as_ref().map(|limited| limited.level.subscribe())
    }

    /// Rejects a request if the current level requires it.
    ///
    /// # Errors
    /// 503 with the reason and the setting.
    pub fn admit(&self, request: &Request) -> Result<(), ApiError> {
        let Some(limited) = &self.limited else { return Ok(()) };
        let level = *limited.level.borrow();
        if level >= Level::BlockingQueries && is_blocking_query(request) {
            return Err(low_memory_error("blocking queries are refused"));
        }
        if level >= Level::Requests && !is_essential(request) {
            return Err(low_memory_error("requests are refused"));
        }
        Ok(())
    }

    /// Reserves memory for a request body until the permit is dropped. A body larger than the whole budget is admitted
    /// only while no other body holds a reservation.
    ///
    /// # Errors
    /// 503: other bodies have exhausted the budget.
    pub fn reserve_body(&self, bytes: u64) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        let Some(limited) = &self.limited else { return Ok(None) };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(limited.bodies_bytes_max);
        self.record_received_bytes(bytes.into());
        let room = limited.bodies.try_acquire_many(bytes);
        room.map(Some).map_err(|_| low_memory_error("requests with large bodies are refused"))
    }

    /// Reserves memory for a body whose token is not known to have a write permission.
    ///
    /// # Errors
    /// 429: other unverified bodies have exhausted the budget.
    pub async fn reserve_body_for_unverified_token(&self, bytes: u64) -> Result<SemaphorePermit<'_>, ApiError> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(UNVERIFIED_BODY_BYTES_MAX);
        let permit = tokio::time::timeout(BODY_BUDGET_TIMEOUT, self.unverified.acquire_many(bytes)).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let why = "the agent is handling too many large requests from unauthenticated clients: retry later";
            ApiError::new(hyper::StatusCode::TOO_MANY_REQUESTS, why)
        })
    }

    /// Whether [`LoadShedding::run_sheddable`] may end this request early.
    pub fn is_sheddable(&self, request: &Request) -> bool {
        self.limited.is_some() && is_blocking_query(request)
    }

    /// Runs a blocking query, or returns 503 once memory pressure requires blocking queries to end. The future is
    /// borrowed so that it is not stored twice.
    pub async fn run_sheddable(&self, answer: Pin<&mut impl Future<Output = Response>>) -> Response {
        let Some(limited) = &self.limited else { return answer.await };
        let mut level = limited.level.subscribe();
        tokio::select! {
            biased;
            response = answer => response,
            // The channel cannot close, because `self` owns the sender.
            _ = level.wait_for(|level| *level >= Level::BlockingQueries) => {
                low_memory_error("blocking queries are ended early").response_closing_connection()
            }
        }
    }
}

fn low_memory_error(given_up: &str) -> ApiError {
    let text = format!("this agent is near its memory limit (limits.memory): {given_up} until memory usage drops");
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
}

/// Whether the request is a blocking query.
fn is_blocking_query(request: &Request) -> bool {
    let given = |name, nothing: &[&str]| request.parameter(name).is_some_and(|value| !nothing.contains(&value));
    given("index", &["", "0"]) || given("hash", &[""])
}

/// Whether the request frees memory or concerns the agent itself.
fn is_essential(request: &Request) -> bool {
    let is_below = |paths: &[&str]| paths.iter().any(|path| request.path.starts_with(path));
    is_below(&AGENT_STATUS_PATH_PREFIXES) || request.method == Method::DELETE || is_below(&MEMORY_FREEING_PATHS)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use bytes::Bytes;
    use hyper::header::HeaderMap;

    use super::*;

    fn request(method: Method, uri: &str) -> Request {
        let uri = uri.parse().expect("a URI");
        Request::new(method, &uri, &HeaderMap::new(), Bytes::new(), None).expect("a good request")
    }

    #[test]
    fn blocking_queries_are_shed_earlier_than_nonessential_requests() {
        let shedding = LoadShedding::with_limit(1000);
        let requests = [
            (Method::GET, "/v1/kv/a?index=7"),
            (Method::GET, "/v1/agent/service/web?hash=1"),
            (Method::GET, "/v1/kv/a?index=0"),
            (Method::PUT, "/v1/kv/a"),
            (Method::DELETE, "/v1/kv/a?recurse"),
            (Method::PUT, "/v1/session/destroy/1"),
            (Method::PUT, "/v1/agent/check/pass/x"),
            (Method::GET, "/v1/status/leader"),
        ];
        let requests = requests.map(|(method, uri)| request(method, uri));
        for (level, refused) in
            [(Level::None, 0), (Level::Caches, 0), (Level::BlockingQueries, 2), (Level::Requests, 4)]
        {
            shedding.set_shedding_level(level);
            for (place, request) in requests.iter().enumerate() {
                assert_eq!(shedding.admit(request).is_err(), place < refused, "{level:?} {request:?}");
            }
        }
        let unlimited = LoadShedding::default();
        unlimited.set_shedding_level(Level::Requests);
        assert!(unlimited.admit(&requests[0]).is_ok());
    }

    #[test]
    fn request_bodies_share_a_quarter_of_the_memory_limit() {
        let shedding = LoadShedding::with_limit(4000);
        let first = shedding.reserve_body(600).unwrap();
        assert!(shedding.reserve_body(401).is_err());
        let second = shedding.reserve_body(400).unwrap();
        drop(first);
        assert!(shedding.reserve_body(5000).is_err(), "one is left");
        drop(second);
        let all = shedding.reserve_body(5000).unwrap();
        assert!(shedding.reserve_body(1).is_err());
        drop(all);
        assert!(LoadShedding::default().reserve_body(u64::MAX).unwrap().is_none());
    }

    #[tokio::test]
    async fn a_burst_of_input_triggers_a_memory_measurement() {
        let shedding = LoadShedding::with_limit(1600);
        let asks = async || {
            tokio::select! {
                biased;
                () = shedding.wait_for_memory_check_threshold() => true,
                () = std::future::ready(()) => false,
            }
        };
        drop(shedding.reserve_body(60).unwrap());
        assert!(!asks().await);
        shedding.record_received_bytes(41);
        assert!(asks().await);
        shedding.record_received_bytes(60);
        assert!(!asks().await);
    }

    #[tokio::test]
    async fn a_blocking_query_is_shed_under_memory_pressure() {
        let shedding = LoadShedding::with_limit(1000);
        let query = request(Method::GET, "/v1/kv/a?index=7");
        assert!(shedding.is_sheddable(&query) && !shedding.is_sheddable(&request(Method::GET, "/v1/kv/a")));

        let mut never = pin!(std::future::pending());
        let waiting = shedding.run_sheddable(never.as_mut());
        let others = async {
            shedding.set_shedding_level(Level::Caches);
            tokio::task::yield_now().await;
            shedding.set_shedding_level(Level::BlockingQueries);
        };
        let (response, ()) = tokio::join!(waiting, others);

        assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(response.headers["connection"], "close");
        let answered = shedding.run_sheddable(pin!(async { Response::empty(StatusCode::OK) })).await;
        assert_eq!(answered.status, StatusCode::OK, "what is ready is answered");
    }
}
