//! One memory budget for all large responses that have not been sent yet.
//!
//! A complete body is charged its size, and equal bodies share one buffer and one charge. A streamed body is charged
//! its buffers. A response that does not fit waits, and readers that have stalled are disconnected meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_http::Content;
use agent_http::message::ApiError;
use bytes::Bytes;
use hyper::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

/// The budget is the memory limit divided by this number: the quarter that the state leaves free.
const BUDGET_DIVISOR: u64 = 4;

/// A body up to this size is not charged, because its connection's buffers are as large.
const UNCHARGED_BYTES_MAX: usize = 16 << 10;

/// How much of a streamed body can arrive from another agent before any of it is read.
pub(crate) const STREAM_WINDOW_BYTES: usize = 256 << 10;

/// How long a response waits for memory if another agent may be waiting for it. Agents give up after 10 seconds.
pub const FORWARDED_WAIT: Duration = Duration::from_secs(5);

/// The memory for responses. Cheap to clone. The default has no limit, and costs nothing.
#[derive(Clone, Debug, Default)]
pub struct ResponseBudget(Option<Arc<Ledger>>);

#[derive(Debug)]
struct Ledger {
    capacity: usize,
    accounts: Mutex<Accounts>,
    released: Notify,
    /// Signals that a response has begun to wait, or that the agent is low on memory.
    needed: Notify,
    is_memory_low: AtomicBool,
    /// Limits the incoming bodies that wait, because each holds up to `STREAM_WINDOW_BYTES`.
    paused_bodies: Semaphore,
}

#[derive(Debug, Default)]
struct Accounts {
    /// The sum of all charges, each limited by [`Ledger::weight`].
    weight: usize,
    bytes: usize,
    waiting: usize,
    last_id: u64,
    /// The charges for complete bodies, by size and ID.
    bodies: BTreeMap<(usize, u64), Weak<Reservation>>,
}

#[derive(Debug)]
struct Reservation {
    ledger: Arc<Ledger>,
    id: u64,
    bytes: usize,
    body: Option<Bytes>,
}

/// A part of the budget, which is returned when the last clone is dropped.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Charge(Option<Arc<Reservation>>);

struct ChargedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Charge {
    /// Keeps the charge until every part of `body` has been sent or dropped.
    pub fn attach_to(self, body: &mut Content) {
        match body {
            _ if self.0.is_none() => {}
            Content::Whole(bytes) => *bytes = self.wrap(std::mem::take(bytes)),
            Content::Stream(chunks) => *chunks = std::mem::take(chunks).map(move |chunk| self.clone().wrap(chunk)),
        }
    }

    fn wrap(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { bytes, _charge: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut accounts = self.ledger.accounts.lock();
        accounts.weight -= self.ledger.weight(self.bytes);
        accounts.bytes -= self.bytes;
        accounts.bodies.remove(&(self.bytes, self.id));
        drop(accounts);
        self.ledger.released.notify_waiters();
    }
}

/// Counts a response as waiting.
struct Waiter<'a>(&'a Ledger);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.accounts.lock().waiting -= 1;
    }
}

impl Ledger {
    /// A charge counts for at most half of the budget. Larger responses are thus sent one at a time, beside small ones.
    fn weight(&self, bytes: usize) -> usize {
        bytes.min(self.capacity / 2)
    }

    /// Each response must leave room for smaller ones, so that slow readers of large responses cannot block those.
    fn has_room(&self, accounts: &Accounts, bytes: usize) -> bool {
        accounts.weight + self.weight(bytes) + bytes.min(self.capacity / 8) <= self.capacity
    }

    fn add(self: &Arc<Self>, accounts: &mut Accounts, bytes: usize, body: Option<Bytes>) -> Charge {
        accounts.weight += self.weight(bytes);
        accounts.bytes += bytes;
        accounts.last_id += 1;
        let reservation = Arc::new(Reservation { ledger: Arc::clone(self), id: accounts.last_id, bytes, body });
        if reservation.body.is_some() {
            accounts.bodies.insert((bytes, reservation.id), Arc::downgrade(&reservation));
        }
        Charge(Some(reservation))
    }

    /// Replaces `body` with an equal one that is charged already.
    fn share(&self, body: &mut Bytes) -> Option<Charge> {
        let of_same_size = (body.len(), 0)..=(body.len(), u64::MAX);
        let others: Vec<_> = self.accounts.lock().bodies.range(of_same_size).map(|(_, other)| other.clone()).collect();
        let is_equal = |other: &Bytes| other.as_ptr() == body.as_ptr() || *other == *body;
        let equal = others.iter().filter_map(Weak::upgrade).find(|other| other.body.as_ref().is_some_and(is_equal))?;
        *body = equal.body.clone()?;
        Some(Charge(Some(equal)))
    }

    fn start_waiting(&self) -> Waiter<'_> {
        self.accounts.lock().waiting += 1;
        self.needed.notify_waiters();
        Waiter(self)
    }
}

impl ResponseBudget {
    /// Creates the budget of an agent with a memory limit of `limit_bytes`.
    pub fn for_memory_limit(limit_bytes: u64) -> ResponseBudget {
        let capacity = usize::try_from(limit_bytes / BUDGET_DIVISOR).unwrap_or(usize::MAX / 4);
        ResponseBudget(Some(Arc::new(Ledger {
            capacity,
            accounts: Mutex::default(),
            released: Notify::new(),
            needed: Notify::new(),
            is_memory_low: AtomicBool::new(false),
            paused_bodies: Semaphore::new(capacity / 2 / STREAM_WINDOW_BYTES),
        })))
    }

    /// The size of the budget in bytes; `None` without a memory limit.
    pub fn capacity(&self) -> Option<usize> {
        self.0.as_ref().map(|ledger| ledger.capacity)
    }

    /// The size of the largest body for which memory can be reserved: half of the memory limit.
    pub fn body_bytes_max(&self) -> usize {
        self.capacity().map_or(usize::MAX, |capacity| 2 * capacity)
    }

    /// The number of bytes that are charged now.
    pub fn used_bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |ledger| ledger.accounts.lock().bytes)
    }

    fn ledger_for(&self, bytes: usize) -> Option<&Arc<Ledger>> {
        self.0.as_ref().filter(|_| bytes > UNCHARGED_BYTES_MAX)
    }

    /// Charges a body, if it fits.
    pub fn try_charge(&self, body: &mut Content) -> Option<Charge> {
        self.charge_if(body, Ledger::has_room)
    }

    /// Charges a body that must be sent, even if it does not fit. Later responses wait for it.
    pub fn charge(&self, body: &mut Content) -> Charge {
        self.charge_if(body, |_, _, _| true).unwrap_or_default()
    }

    fn charge_if(&self, body: &mut Content, admits: fn(&Ledger, &Accounts, usize) -> bool) -> Option<Charge> {
        let bytes = body.memory_bytes();
        let Some(ledger) = self.ledger_for(bytes) else { return Some(Charge::default()) };
        let whole = match body {
            Content::Whole(whole) => match ledger.share(whole) {
                Some(shared) => return Some(shared),
                None => Some(whole.clone()),
            },
            Content::Stream(_) => None,
        };
        let mut accounts = ledger.accounts.lock();
        admits(ledger, &accounts, bytes).then(|| ledger.add(&mut accounts, bytes, whole))
    }

    /// Reserves memory for a body that does not exist yet, if it fits.
    pub fn try_reserve(&self, bytes: usize) -> Option<Charge> {
        let Some(ledger) = self.ledger_for(bytes) else { return Some(Charge::default()) };
        let mut accounts = ledger.accounts.lock();
        ledger.has_room(&accounts, bytes).then(|| ledger.add(&mut accounts, bytes, None))
    }

    /// Reserves memory for a body that does not exist yet, and waits for it at most `wait`.
    ///
    /// # Errors
    /// 503: the budget stayed full, or the body exceeds [`ResponseBudget::body_bytes_max`].
    pub async fn reserve(&self, bytes: usize, wait: Duration) -> Result<Charge, ApiError> {
        let Some(ledger) = self.ledger_for(bytes) else { return Ok(Charge::default()) };
        if bytes > self.body_bytes_max() {
            let text = "the response would take more than half of this agent's memory limit (limits.memory): request \
                        less data at a time";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text));
        }
        let reserved = async {
            let mut waiter = None;
            loop {
                let released = ledger.released.notified();
                if let Some(charge) = self.try_reserve(bytes) {
                    return charge;
                }
                waiter.get_or_insert_with(|| ledger.start_waiting());
                released.await;
            }
        };
        // Boxed, so that the futures of blocking queries reserve no space for the wait.
        Box::pin(timeout(wait, reserved)).await.map_err(|_| budget_full_error())
    }

    /// Reserves memory for a body that another agent has begun to send.
    ///
    /// # Errors
    /// The same as for [`ResponseBudget::reserve`].
    pub async fn reserve_for_incoming(&self, length: Option<usize>) -> Result<Charge, ApiError> {
        let Some(ledger) = &self.0 else { return Ok(Charge::default()) };
        let paused = ledger.paused_bodies.try_acquire();
        let wait = if paused.is_ok() { FORWARDED_WAIT } else { Duration::ZERO };
        self.reserve(length.unwrap_or(ledger.capacity / 2), wait).await
    }

    /// Reads a body of at most `bytes_max` bytes into memory. It is charged only while it is read.
    ///
    /// # Errors
    /// There is no memory for the body, or it is incomplete or too large.
    pub async fn collect(&self, body: Content, bytes_max: usize) -> Result<Bytes, ApiError> {
        let _charge = match &body {
            Content::Whole(_) => Charge::default(),
            Content::Stream(chunks) => self.reserve_for_incoming(chunks.length).await?,
        };
        body.collect_limited(bytes_max.min(self.body_bytes_max())).await.map_err(ApiError::internal)
    }

    pub(super) fn set_memory_low(&self, is_low: bool) {
        if let Some(ledger) = &self.0 {
            ledger.is_memory_low.store(is_low, Ordering::Relaxed);
            ledger.needed.notify_waiters();
        }
    }

    /// Resolves when a reader that stalls now must be disconnected: after `patience`, once others need the memory.
    pub async fn wait_for_eviction(self, patience: Duration) {
        let Some(ledger) = self.0 else { return std::future::pending().await };
        sleep(patience).await;
        loop {
            let needed = ledger.needed.notified();
            if ledger.is_memory_low.load(Ordering::Relaxed) || ledger.accounts.lock().waiting > 0 {
                return;
            }
            needed.await;
        }
    }
}

fn budget_full_error() -> ApiError {
    ApiError::busy("this agent is sending too many large responses for its memory limit (limits.memory): retry later")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn budget_of_16_mib() -> ResponseBudget {
        ResponseBudget::for_memory_limit(64 << 20)
    }

    fn body(fill: u8, bytes: usize) -> Content {
        Content::Whole(vec![fill; bytes].into())
    }

    #[test]
    fn equal_bodies_are_charged_once_until_their_last_slice_is_dropped() {
        let budget = budget_of_16_mib();
        let slices = Vec::from_iter((0..24).map(|_| {
            let mut body = body(1, 6 * MIB);
            budget.try_charge(&mut body).unwrap().attach_to(&mut body);
            let Content::Whole(bytes) = body else { unreachable!() };
            bytes.slice(..1)
        }));
        assert!(slices.iter().all(|slice| slice.as_ptr() == slices[0].as_ptr()));
        assert_eq!(budget.used_bytes(), 6 * MIB);
        drop(slices);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn large_bodies_leave_room_for_smaller_ones() {
        for (size, expected) in [(30 * MIB, 1), (8 * MIB, 1), (4 * MIB, 3), (MIB, 15)] {
            let budget = budget_of_16_mib();
            let charges = Vec::from_iter((0..50).map_while(|fill| budget.try_charge(&mut body(fill, size))));
            assert_eq!(charges.len(), expected, "{size}");
            assert!(budget.try_reserve(MIB / 2).is_some(), "{size}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_waits_for_memory_and_is_then_told_to_retry() {
        let budget = budget_of_16_mib();
        let first = budget.try_reserve(8 * MIB).unwrap();
        let refused = budget.reserve(8 * MIB, FORWARDED_WAIT).await.unwrap_err().response();
        assert_eq!((refused.status.as_u16(), refused.headers.contains_key("retry-after")), (503, true));
        let (second, ()) = tokio::join!(budget.reserve(8 * MIB, FORWARDED_WAIT), async { drop(first) });
        drop(second.unwrap());
        let refused = budget.reserve(33 * MIB, FORWARDED_WAIT).await.unwrap_err().response();
        assert_eq!((refused.status.as_u16(), refused.headers.contains_key("retry-after")), (503, false));
    }
}
