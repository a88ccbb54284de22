//! Load shedding under `limits.memory`: rejects requests, ends blocking queries early and limits buffered bodies.
//!
//! The memory monitor sets the load shedding level, as defined by [`agent_node_rules::pressure`]. Without a memory limit
//! there is no overhead. Rejecting a request also closes its connection, because connections hold most of the
//! reclaimable memory.

mod data;
pub mod rate;
mod responses;
mod stalled_readers;
mod tunnels;

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_http::message::{ApiError, Request, Response};
use agent_node_rules::pressure::Level;
use hyper::{Method, StatusCode};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};

pub use self::data::{DataBudget, InsufficientMemory};
pub(crate) use self::responses::STREAM_WINDOW_BYTES;
pub use self::responses::{Charge, FORWARDED_WAIT, ResponseBudget};
pub(crate) use self::stalled_readers::WAN_PATIENCE;
pub use self::stalled_readers::{CLIENT_PATIENCE, EvictableStream};
use self::tunnels::TunnelBudget;
pub use self::tunnels::TunnelSlot;

/// The API paths that concern the agent itself. They stay available under memory pressure, when monitoring needs them
/// most.
const AGENT_STATUS_PATH_PREFIXES: [&str; 2] = ["/v1/agent/", "/v1/status/"];

/// Paths that free memory by removing records. `DELETE` requests are treated the same way.
const MEMORY_FREEING_PATHS: [&str; 2] = ["/v1/catalog/deregister", "/v1/session/destroy/"];

/// The budget for incomplete request bodies is the memory limit divided by this number. The result is 25% of the limit.
const BODY_BUDGET_DIVISOR: u64 = 4;

/// Memory use is normally measured periodically, which can miss a burst of input. It is therefore also measured
/// whenever the agent has received more than 1/16 (6.25%) of the memory limit.
const INPUT_BURST_DIVISOR: u64 = 16;

/// The timeout for receiving a request body. While a body arrives, it occupies part of the memory budget that all
/// request bodies share.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The total memory that all unverified request bodies may use, in bytes. A body counts as verified once the request's
/// ACL token is known to have a write permission.
const UNVERIFIED_BODY_BYTES_MAX: u32 = 8 << 20;

/// How long a request waits for free memory in the `UNVERIFIED_BODY_BYTES_MAX` budget. A request needs that budget for
/// its body unless its ACL token is known to have a write permission.
const UNVERIFIED_BODY_WAIT_MAX: Duration = Duration::from_secs(5);

/// The load shedding state, shared by all listeners.
#[derive(Debug)]
pub struct LoadShedding {
    /// The memory for responses that have not been sent yet.
    pub responses: ResponseBudget,
    /// The memory for new replicated data.
    pub data: DataBudget,
    limited: Option<MemoryLimitState>,
    /// Limits the total size of unverified request bodies to [`UNVERIFIED_BODY_BYTES_MAX`], with one permit per byte.
    unverified: Semaphore,
}

impl Default for LoadShedding {
    fn default() -> Self {
        LoadShedding {
            responses: ResponseBudget::default(),
            data: DataBudget::default(),
            limited: None,
            unverified: Semaphore::new(UNVERIFIED_BODY_BYTES_MAX as usize),
        }
    }
}

#[derive(Debug)]
struct MemoryLimitState {
    level: watch::Sender<Level>,
    /// Limits the total size of the request bodies that are being received. Each permit stands for one free byte.
    bodies: Semaphore,
    bodies_bytes_max: u32,
    tunnels: TunnelBudget,
    /// The bytes received since memory was last measured.
    unseen_bytes: AtomicU64,
    unseen_bytes_max: u64,
    too_much_unseen: Notify,
}

impl LoadShedding {
    /// Enables load shedding for an agent with a memory limit of `limit_bytes`.
    pub fn with_limit(limit_bytes: u64) -> Self {
        let bodies_bytes_max = u32::try_from(limit_bytes / BODY_BUDGET_DIVISOR).unwrap_or(u32::MAX);
        let limited = MemoryLimitState {
            level: watch::Sender::new(Level::None),
            bodies: Semaphore::new(bodies_bytes_max as usize),
            bodies_bytes_max,
            tunnels: TunnelBudget::new(limit_bytes),
            unseen_bytes: AtomicU64::new(0),
            unseen_bytes_max: limit_bytes / INPUT_BURST_DIVISOR,
            too_much_unseen: Notify::new(),
        };
        let responses = ResponseBudget::for_memory_limit(limit_bytes);
        LoadShedding { responses, limited: Some(limited), ..LoadShedding::default() }
    }

    /// Adds to the count of received bytes. A high count triggers an extra measurement of memory use: see
    /// `INPUT_BURST_DIVISOR`.
    pub fn record_received_bytes(&self, bytes: u64) {
        let Some(limited) = &self.limited else { return };
        let unseen_bytes = limited.unseen_bytes.fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes);
        if unseen_bytes > limited.unseen_bytes_max {
            limited.too_much_unseen.notify_one();
        }
    }

    /// Resolves when the agent has received so much data that its memory use should be measured immediately.
    pub async fn wait_for_input_burst(&self) {
        let Some(limited) = &self.limited else { return std::future::pending().await };
        limited.too_much_unseen.notified().await;
        limited.unseen_bytes.store(0, Ordering::Relaxed);
    }

    /// Sets the load shedding level.
    pub fn set_shedding_level(&self, level: Level) {
        if let Some(limited) = &self.limited {
            limited.level.send_replace(level);
            self.responses.set_memory_low(level >= Level::BlockingQueries);
        }
    }

    /// Watches the load shedding level; `None` without a memory limit.
    pub fn subscribe_to_level(&self) -> Option<watch::Receiver<Level>> {
        self.limited.as_ref().map(|limited| limited.level.subscribe())
    }

    /// Rejects a request if the current load shedding level requires it.
    ///
    /// # Errors
    /// 503, with a message that gives the reason and names `limits.memory`.
    pub fn admit(&self, request: &Request) -> Result<(), ApiError> {
        let Some(limited) = &self.limited else { return Ok(()) };
        let level = *limited.level.borrow();
        if level >= Level::BlockingQueries && is_blocking_query(request) {
            return Err(low_memory_error("blocking queries are refused"));
        }
        if level >= Level::Requests && !is_exempt_from_shedding(request) {
            return Err(low_memory_error("requests are refused"));
        }
        Ok(())
    }

    /// Reserves memory for a request body until the permit is dropped. A body larger than the whole budget is admitted
    /// only while no other body holds a reservation.
    ///
    /// # Errors
    /// 503: other bodies have exhausted the budget.
    pub fn reserve_body_memory(&self, bytes: u64) -> Result<Option<SemaphorePermit<'_>>, ApiError> {
        let Some(limited) = &self.limited else { return Ok(None) };
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(limited.bodies_bytes_max);
        self.record_received_bytes(bytes.into());
        let room = limited.bodies.try_acquire_many(bytes);
        room.map(Some).map_err(|_| low_memory_error("requests with large bodies are refused"))
    }

    /// Reserves memory for an unverified request body. Use this method if the request's ACL token is not known to have
    /// a write permission.
    ///
    /// # Errors
    /// 429: other unverified bodies have exhausted the budget.
    pub async fn reserve_memory_for_unverified_body(&self, bytes: u64) -> Result<SemaphorePermit<'_>, ApiError> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(UNVERIFIED_BODY_BYTES_MAX);
        let permit = tokio::time::timeout(UNVERIFIED_BODY_WAIT_MAX, self.unverified.acquire_many(bytes)).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let why = "the agent is handling too many large requests from unauthenticated clients: retry later";
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, why)
        })
    }

    /// Whether [`LoadShedding::run_sheddable`] may end this request early.
    pub fn is_sheddable(&self, request: &Request) -> bool {
        self.limited.is_some() && is_blocking_query(request)
    }

    /// Runs the blocking query `answer`, or returns 503 once memory pressure requires blocking queries to end. `answer`
    /// is borrowed, because passing it by value would store it in both the caller's future and this one.
    pub async fn run_sheddable(&self, answer: Pin<&mut impl Future<Output = Response>>) -> Response {
        let Some(limited) = &self.limited else { return answer.await };
        let mut level = limited.level.subscribe();
        tokio::select! {
            biased;
            response = answer => response,
            // The channel cannot close, because `self` owns the sender.
            _ = level.wait_for(|level| *level >= Level::BlockingQueries) => {
                low_memory_error("blocking queries are ended early").response_with_connection_close()
            }
        }
    }
}

fn low_memory_error(given_up: &str) -> ApiError {
    let text = format!("this agent is near its memory limit (limits.memory): {given_up} until memory usage drops");
    ApiError::busy(text)
}

/// Whether the request is a blocking query.
fn is_blocking_query(request: &Request) -> bool {
    let given = |name, nothing: &[&str]| request.parameter(name).is_some_and(|value| !nothing.contains(&value));
    given("index", &["", "0"]) || given("hash", &[""])
}

/// Whether the request is exempt from load shedding: it deletes records, which frees memory, concerns the agent itself,
/// or renews a session, whose locks would otherwise be lost.
fn is_exempt_from_shedding(request: &Request) -> bool {
    let is_below = |paths: &[&str]| paths.iter().any(|path| request.path.starts_with(path));
    is_below(&AGENT_STATUS_PATH_PREFIXES)
        || request.method == Method::DELETE
        || is_below(&MEMORY_FREEING_PATHS)
        || is_below(&["/v1/session/renew/"])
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
        let first = shedding.reserve_body_memory(600).unwrap();
        assert!(shedding.reserve_body_memory(401).is_err());
        let second = shedding.reserve_body_memory(400).unwrap();
        drop(first);
        assert!(shedding.reserve_body_memory(5000).is_err(), "one is left");
        drop(second);
        let all = shedding.reserve_body_memory(5000).unwrap();
        assert!(shedding.reserve_body_memory(1).is_err());
        drop(all);
        assert!(LoadShedding::default().reserve_body_memory(u64::MAX).unwrap().is_none());
    }

    #[tokio::test]
    async fn receiving_many_bytes_triggers_an_early_memory_measurement() {
        let shedding = LoadShedding::with_limit(1600);
        let asks = async || {
            tokio::select! {
                biased;
                () = shedding.wait_for_input_burst() => true,
                () = std::future::ready(()) => false,
            }
        };
        drop(shedding.reserve_body_memory(60).unwrap());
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
