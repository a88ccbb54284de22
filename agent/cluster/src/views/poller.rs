//! The task that keeps one view current.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_core::backoff::{Backoff, with_jitter};
use agent_http::message::authorize::Authorizer;
use agent_http::message::request::Delivery;
use agent_http::message::response::{Content, names};
use agent_http::message::{Request, Response, Sender};
use agent_query_rules::subscription::cache_control::CACHE_TTL;
use agent_query_rules::subscription::status::SubscriptionState;
use agent_query_rules::subscription::view::{UpdateError, View};
use agent_query_rules::subscription::{PollRequest, Subject, UpdateBase};
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Counter;
use bytes::Bytes;
use hyper::header::AGE;
use hyper::{HeaderMap, Method, StatusCode};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::upstream::PollError;
use super::{Upstream, ViewContents, ViewData, ViewKey, ViewSlot, ViewSource, ViewTable, Views, wire};
use crate::client::CachedResponse;
use crate::load_shedding::{Charge, ResponseBudget};

/// How long a poll blocks. The server adds jitter of up to 6.25%.
const POLL_WAIT: Duration = Duration::from_secs(5 * 60);

/// The shortest time between two polls that bring no change.
const IDLE_POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The delay before the second retry of a failed poll. The first retry is immediate. The delay doubles with each
/// further failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// The size limit of one view is the size limit of all views together, divided by this number.
const VIEW_SIZE_LIMIT_DIVISOR: usize = 2;

/// The size limit of one encoded update is the size limit of all views together, divided by this number. The limit is
/// low because records grow several times larger when they are decoded.
const UPDATE_SIZE_LIMIT_DIVISOR: usize = 8;

pub(super) struct Poller {
    views: Arc<Views>,
    key: Arc<ViewKey>,
    /// Identifies the `ViewTable` entry that this poller belongs to. The key is not enough, because an entry may be
    /// evicted and created again under the same key. Each entry has its own `Notify`, so comparing that pointer tells
    /// the two entries apart.
    slot: Weak<Notify>,
    upstream: Upstream,
}

impl Poller {
    pub fn spawn(views: &Arc<Views>, key: &Arc<ViewKey>, slot: &Arc<Notify>, upstream: &Upstream) -> AbortHandle {
        let views = Arc::clone(views);
        let key = Arc::clone(key);
        let upstream = upstream.clone();
        spawn(Poller { views, key, slot: Arc::downgrade(slot), upstream }.run()).abort_handle()
    }

    fn view_slot<'a>(&self, table: &'a mut ViewTable) -> Option<&'a mut ViewSlot> {
        table.slots.get_mut(&*self.key).filter(|slot| Arc::as_ptr(&slot.changed) == self.slot.as_ptr())
    }

    fn update_slot<T>(&self, act: impl FnOnce(&mut ViewSlot, agent_core::Instant) -> T) -> Option<T> {
        self.view_slot(&mut self.views.table()).map(|slot| act(slot, self.views.env.now()))
    }

    async fn run(self) {
        let retention = tokio::select! {
            biased;
            () = self.suspend_when_unused() => CACHE_TTL,
            retry_after = Box::pin(self.poll_until_rejected()) => retry_after,
        };
        sleep(retention).await;
        let mut table = self.views.table();
        if self.view_slot(&mut table).is_some_and(|slot| !slot.is_polling()) {
            table.remove(&self.key);
        }
    }

    async fn suspend_when_unused(&self) {
        let linger = self.upstream.timing().linger;
        let remaining = |slot: &mut ViewSlot, now: agent_core::Instant| {
            let remaining = if slot.has_users() { linger } else { (slot.used + linger).saturating_since(now) };
            if remaining.is_zero() {
                slot.status.mark_idle(now);
            }
            remaining
        };
        while let Some(remaining) = self.update_slot(remaining).filter(|remaining| !remaining.is_zero()) {
            sleep(remaining).await;
        }
    }

    /// Polls until a poll is rejected. Returns how long to wait before the next subscription.
    async fn poll_until_rejected(&self) -> Duration {
        let timing = self.upstream.timing();
        let mut failures = 0_u32;
        let backoff = Backoff::new(INITIAL_BACKOFF, timing.backoff_max);
        while let Some((link, old)) = self.update_slot(|slot, _| (slot.status.link, slot.contents.clone())) {
            let started = Instant::now();
            let old_index = old.as_ref().map(|old| old.index);
            let result = self.poll(old, link == SubscriptionState::Live).await;
            match result.and_then(|contents| self.publish(contents)) {
                Ok(index) => {
                    failures = 0;
                    let is_unchanged = link == SubscriptionState::Live && Some(index) == old_index;
                    let next = started + if is_unchanged { IDLE_POLL_INTERVAL_MIN } else { timing.interval };
                    if next > Instant::now() {
                        sleep_until(next).await;
                    }
                }
                Err(PollError::Failed(error)) => {
                    tracing::debug!(%error, "could not update a view; retrying");
                    self.update_slot(|slot, now| {
                        slot.status.record_failed_poll(now);
                        slot.changed.notify_waiters();
                    });
                    // The first retry is immediate. The jitter spreads out the subscribers' retries when a server
                    // becomes available again.
                    let delay = failures
                        .checked_sub(1)
                        .map_or(Duration::ZERO, |retries| backoff.delay_after_doublings(retries));
                    sleep(with_jitter(delay, self.views.env.random.u64())).await;
                    failures = failures.saturating_add(1);
                }
                Err(PollError::Rejected(error, retry_after)) => {
                    tracing::debug!(%error, "could not subscribe; forwarding requests instead");
                    self.discard_view_contents();
                    return retry_after;
                }
            }
        }
        Duration::ZERO
    }

    /// Replaces the contents, and returns their index.
    fn publish(&self, contents: ViewContents) -> Result<u64, PollError> {
        let index = contents.index;
        let bytes = contents.size_bytes();
        let mut table = self.views.table();
        let Some(old_bytes) = self.view_slot(&mut table).map(|slot| slot.size_bytes()) else { return Ok(index) };
        while table.bytes - old_bytes + bytes > self.views.bytes_max {
            if !table.evict_one(|key, slot| *key != *self.key && slot.contents.is_some()) {
                return Err(PollError::lasting_rejection("the views in use have reached their size limit"));
            }
        }
        table.bytes = table.bytes - old_bytes + bytes;
        if let Some(slot) = self.view_slot(&mut table) {
            slot.contents = Some(Arc::new(contents));
            slot.status.record_update(self.views.env.now());
            slot.changed.notify_waiters();
        }
        Ok(index)
    }

    fn discard_view_contents(&self) {
        let mut table = self.views.table();
        let Some(slot) = self.view_slot(&mut table) else { return };
        let bytes = slot.size_bytes();
        (slot.contents, slot.status.link) = (None, SubscriptionState::Rejected);
        slot.changed.notify_waiters();
        table.bytes -= bytes;
    }

    /// Fetches the next version of the view. If `blocks` is false, the server responds at once.
    async fn poll(&self, old: Option<Arc<ViewContents>>, blocks: bool) -> Result<ViewContents, PollError> {
        let index = old.as_ref().filter(|_| blocks).map(|old| old.index);
        let (data, headers) = match &self.key.source {
            ViewSource::Instances(subject) => {
                let (view, headers) = self.poll_instances(subject, old, index).await?;
                (ViewData::Instances(Box::new(view)), headers)
            }
            ViewSource::Response(target) => {
                let (status, headers, body, _charge) = self.fetch(target, Bytes::new(), index, old.is_some()).await?;
                let response = Response { status, headers, body: Content::Whole(body) };
                let cached = CachedResponse::from_cacheable_response(&response)
                    .ok_or_else(|| PollError::temporary_rejection(status))?;
                self.views.metrics.increment(Counter::ViewSnapshot);
                (ViewData::Response(cached), response.headers)
            }
        };
        let index = match &data {
            ViewData::Instances(view) => Some(view.index),
            ViewData::Response(response) => response.index(),
        };
        let index =
            index.filter(|index| *index > 0).ok_or_else(|| PollError::lasting_rejection("the index is invalid"))?;
        let expires_ms = headers.get(&names::TOKEN_EXPIRES).and_then(|ms| ms.to_str().ok()?.parse().ok());
        Ok(ViewContents { data, index, expires_ms })
    }

    async fn poll_instances(
        &self,
        subject: &Subject,
        mut old: Option<Arc<ViewContents>>,
        mut index: Option<u64>,
    ) -> Result<(View, HeaderMap), PollError> {
        let had_contents = old.is_some();
        loop {
            let cursor = old.as_ref().and_then(|old| Some(old.as_instances_view()?.cursor.clone()));
            let poll =
                postcard::to_vec(&PollRequest { subject: subject.clone(), cursor }).expect("polls can be serialized");
            let (status, headers, message, _charge) =
                self.fetch(wire::VIEW_POLL_PATH, poll.into(), index.take(), had_contents).await?;
            if status == StatusCode::NOT_FOUND {
                return Err(PollError::lasting_rejection("the server does not support subscriptions"));
            }
            let is_small = wire::is_small_and_uncompressed(&message);
            let has_base = old.is_some();
            let views = Arc::clone(&self.views);
            let subject = subject.clone();
            let base = old.take();
            let apply = move || decode_and_apply_update(&views, &subject, base.as_deref(), &message);
            let applied = match is_small {
                true => apply(),
                false => spawn_blocking(apply).await.map_err(PollError::lasting_rejection)?,
            };
            match applied? {
                Some(view) => return Ok((view, headers)),
                None if has_base => tracing::debug!("a view has diverged from the server; requesting a snapshot"),
                None => return Err(PollError::lasting_rejection(UpdateError::Diverged)),
            }
        }
    }

    /// Sends one request. Fails if the response status is neither 200 nor 404, or if the response has an `Age` header
    /// (which means that it is stale).
    async fn fetch(
        &self,
        target: &str,
        body: Bytes,
        index: Option<u64>,
        has_contents: bool,
    ) -> Result<(StatusCode, HeaderMap, Bytes, Charge), PollError> {
        let separator = if target.contains('?') { '&' } else { '?' };
        let (target, wait) = match index {
            Some(index) => {
                let query = format!("index={index}&wait={}s", POLL_WAIT.as_secs());
                (format!("{target}{separator}{query}"), POLL_WAIT + POLL_WAIT / 16)
            }
            None => (target.to_owned(), Duration::ZERO),
        };
        let uri = target.parse().map_err(PollError::lasting_rejection)?;
        let request =
            Request::new(Method::GET, &uri, &HeaderMap::new(), body, None).map_err(PollError::lasting_rejection)?;
        let authorizer = Authorizer::new(self.key.token.clone());
        let sender = Sender::Forwarded { client: None, agent: self.views.node.as_str().into() };
        let request = Request { authorizer, sender, delivery: Delivery::Streamed, ..request };
        let limit = wait + self.upstream.poll_timeout(&request);
        let Response { status, headers, body } =
            self.upstream.send(&self.key.datacenter, &request, limit, &self.views.budget).await?;
        let (body, charge) =
            read_update(body, self.views.bytes_max / UPDATE_SIZE_LIMIT_DIVISOR, &self.views.budget).await?;
        self.views.received_bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
        match status {
            _ if body.len() > self.views.bytes_max / UPDATE_SIZE_LIMIT_DIVISOR => {
                Err(PollError::lasting_rejection(UpdateError::TooLarge))
            }
            StatusCode::OK | StatusCode::NOT_FOUND if !headers.contains_key(AGE) => Ok((status, headers, body, charge)),
            StatusCode::INTERNAL_SERVER_ERROR | StatusCode::SERVICE_UNAVAILABLE if has_contents => {
                Err(PollError::Failed(status.to_string()))
            }
            _ => Err(PollError::temporary_rejection(status)),
        }
    }
}

/// Reads a body until it ends or exceeds `bytes_max`. There is no time limit: a body fails with its connection.
async fn read_update(body: Content, bytes_max: usize, budget: &ResponseBudget) -> Result<(Bytes, Charge), PollError> {
    let (mut chunks, mut update) = match body {
        Content::Whole(bytes) => return Ok((bytes, Charge::default())),
        Content::Stream(chunks) => (chunks, Vec::new()),
    };
    if chunks.length.is_some_and(|length| length > bytes_max) {
        return Err(PollError::lasting_rejection(UpdateError::TooLarge));
    }
    let decoded_bytes = chunks.length.unwrap_or(bytes_max) * (UPDATE_SIZE_LIMIT_DIVISOR / VIEW_SIZE_LIMIT_DIVISOR);
    let charge = budget.reserve_for_incoming(Some(decoded_bytes)).await;
    let charge = charge.map_err(|error| PollError::Failed(error.to_string()))?;
    while update.len() <= bytes_max
        && let Some(chunk) = chunks.recv().await.map_err(|error| PollError::Failed(error.to_string()))?
    {
        update.extend_from_slice(&chunk);
    }
    Ok((update.into(), charge))
}

/// Decodes and applies an update. Returns `None` if the view needs a snapshot.
fn decode_and_apply_update(
    views: &Views,
    subject: &Subject,
    old: Option<&ViewContents>,
    message: &[u8],
) -> Result<Option<View>, PollError> {
    let update =
        wire::decode(message, views.bytes_max / UPDATE_SIZE_LIMIT_DIVISOR).map_err(PollError::lasting_rejection)?;
    views.metrics.increment(if update.base == UpdateBase::Empty { Counter::ViewSnapshot } else { Counter::ViewDelta });
    match View::with_update_applied(
        old.and_then(ViewContents::as_instances_view),
        subject,
        update,
        views.bytes_max / VIEW_SIZE_LIMIT_DIVISOR,
    ) {
        Ok(view) => Ok(Some(view)),
        Err(UpdateError::Diverged) => Ok(None),
        Err(error) => Err(PollError::lasting_rejection(error)),
    }
}
