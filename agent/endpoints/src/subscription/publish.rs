//! Serves the polls of subscribers. A poll is a blocking query whose response updates the subscriber's view of a
//! service.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::views::wire;
use agent_core::watch::Topic;
use agent_http::message::authorize::permission_denied_error;
use agent_http::message::{ApiError, Request, Response};
use agent_query_rules::subscription::publisher::{InstanceSetVersion, Publisher};
use agent_query_rules::subscription::{NAME_BYTES_MAX, PollRequest, Subject};
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use hyper::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use crate::ServerApi;
use crate::read::{Consistency, ReadOptions, barrier};
use crate::routes::{Route, RouteKind, ServingLocation, route};

pub(crate) const ROUTES: &[Route] = &[route!(GET "/v1/internal/view" => answer_subscriber_poll)
    .of_kind(RouteKind::AgentsOnly)
    .with_serving_location(ServingLocation::Here)];

/// How often old versions are evicted while there are subscribers.
const VERSION_EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// How long to delay an update that changes only the index. The delay limits the cost of such updates while other
/// services keep changing.
const INDEX_ONLY_UPDATE_DELAY: Duration = Duration::from_secs(2);

/// A delta with up to this many instances is encoded directly on the async runtime's thread. A larger delta is encoded
/// on a blocking thread.
const SMALL_DELTA_INSTANCES_MAX: usize = 32;

/// The server-side state of all subscriptions.
pub(super) struct PublisherState {
    env: Env,
    publisher: Mutex<Publisher>,
    polled: Notify,
    /// Allows only one large update at a time, so that the updates occupy only one thread even if all subscribers
    /// reconnect at once.
    large_updates: Semaphore,
}

impl PublisherState {
    pub fn new(env: &Env) -> PublisherState {
        let publisher = Mutex::new(Publisher::new(env.random.u64()));
        PublisherState { env: env.clone(), publisher, polled: Notify::new(), large_updates: Semaphore::new(1) }
    }

    /// Locks the publisher. Read the state while holding this lock: the publisher must see states in order.
    fn publisher(&self) -> MutexGuard<'_, Publisher> {
        self.publisher.lock()
    }

    pub fn subject_count(&self) -> usize {
        self.publisher().subject_count()
    }

    pub fn clear(&self) {
        self.publisher().clear();
    }

    /// Periodically evicts the old versions of service data from which deltas are computed. Never returns. No timer
    /// runs while there are no subscribers.
    pub async fn evict_old_versions_periodically(&self) {
        loop {
            self.polled.notified().await;
            while self.subject_count() > 0 {
                sleep(VERSION_EVICTION_INTERVAL).await;
                self.publisher().evict_expired(self.env.now());
            }
        }
    }

    async fn run_serially_on_blocking_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let _turn = self.large_updates.acquire().await;
        let result = spawn_blocking(work).await;
        result.map_err(|error| ApiError::internal(format!("could not compute the update of a view: {error}")))
    }
}

async fn answer_subscriber_poll(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    // Only agents may poll: for HTTP clients, this route would bypass `http_config.block_endpoints`.
    if request.sender.forwarding_agent().is_none() {
        return Err(permission_denied_error("this route is only for agents"));
    }
    let poll = postcard::from_bytes::<PollRequest>(&request.body).ok();
    let poll = poll.filter(|poll| poll.subject.name().len() <= NAME_BYTES_MAX);
    let poll = poll.ok_or_else(|| ApiError::bad_request("the request body is not a valid subscription"))?;
    let mut options = ReadOptions::parse(api, request)?;
    let token = request.permissions_to_enforce()?;
    let secret = request.authorizer.token();
    let publications = &api.subscriptions.publications;
    api.metrics.count_read_request();
    if api.access.is_resolved_by_primary(&api.store, secret) {
        // Limit the wait, because this server is not notified when a token changes in the primary datacenter.
        options.wait = options.wait.min(api.access.settings.token_ttl);
    }
    if options.index > 0 && publications.publisher().can_continue_from_cursor(&poll, token.map(|token| &**token)) {
        wait_for_change(api, &poll.subject, &options, !request.sender.is_remote()).await;
    }
    // If the subscriber is ahead of this server, catch up first with a consistent read barrier. Otherwise the
    // subscriber's index would go backward. An index should go backward only after the servers have lost data.
    let is_ahead =
        || poll.cursor.as_ref().is_some_and(|cursor| cursor.state_index > api.store.read(|state| state.index));
    Box::pin(barrier(api, if is_ahead() { Consistency::Consistent } else { Consistency::Default })).await?;
    let plan = {
        let mut publisher = publications.publisher();
        // Resolve the token again after taking the snapshot. The permissions must be no older than the state, and the
        // state may have advanced since the token was first resolved.
        let state = api.store.snapshot();
        publisher.plan_update(api.env.now(), state, poll, api.access.resolve_cached(&api.store, secret)?)
    };
    publications.polled.notify_one();
    let pretty = api.limits.pretty;
    let is_remote = request.sender.is_remote();
    let body = match plan.is_delta().then(|| plan.compute_update(pretty)) {
        Some(update) if update.instances.len() <= SMALL_DELTA_INSTANCES_MAX => wire::encode(&update, is_remote),
        delta => {
            let encode = move || wire::encode(&delta.unwrap_or_else(|| plan.compute_update(pretty)), is_remote);
            Box::pin(publications.run_serially_on_blocking_thread(encode)).await?
        }
    };
    Ok(Response::text(StatusCode::OK, body))
}

fn latest_version(api: &ServerApi, subject: &Subject) -> Arc<InstanceSetVersion> {
    let mut publisher = api.subscriptions.publications.publisher();
    publisher.latest_version(api.env.now(), &api.store.snapshot(), subject)
}

/// Waits until the subscribed service `subject` changes. Also returns when the wait time is over, or when this server
/// loses its leader.
///
/// Sometimes a service's index advances although only other services have changed. `follows_index` says whether to
/// return in that case too, so that the subscriber learns the new index. Callers pass `false` for a subscriber in
/// another datacenter, to save traffic on a WAN connection that may be metered.
async fn wait_for_change(api: &ServerApi, subject: &Subject, options: &ReadOptions, follows_index: bool) {
    let deadline = Instant::now() + options.wait;
    let _waiting = api.metrics.track_blocking_query();
    let position = || {
        let version = latest_version(api, subject);
        (version.index.max(options.index_min), version.topics.clone(), version.has_shared_index)
    };
    loop {
        let (index, topics, has_shared_index) = position();
        if index != options.index || api.store.is_behind_leader() {
            return;
        }
        let mut changed = api.store.watch(&topics);
        let others = (follows_index && has_shared_index).then(|| api.store.watch(&[Topic::INSTANCES]));
        if position() != (index, topics, has_shared_index) {
            continue;
        }
        let others_changed = async {
            let Some(others) = others else { return std::future::pending().await };
            others.await;
            sleep(INDEX_ONLY_UPDATE_DELAY).await;
        };
        tokio::select! {
            biased;
            () = &mut changed => {}
            () = others_changed => {}
            () = sleep_until(deadline) => return,
            () = api.consensus.wait_for_leader_loss() => return,
        }
    }
}
