//! Serves the polls of subscribers. A poll is a blocking query whose response is an update.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::views::wire;
use agent_core::subscription::publisher::{Publisher, Version};
use agent_core::subscription::{NAME_BYTES_MAX, Poll, Subject};
use agent_core::watch::Topic;
use agent_http::message::{ApiError, Request, Response};
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use hyper::StatusCode;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, sleep_until};

use crate::ServerApi;
use crate::read::{Consistency, ReadOptions, barrier, wait_for_leader_loss};
use crate::routes::{Route, ServingLocation, route};

pub(crate) const ROUTES: &[Route] =
    &[route!(GET "/v1/internal/view" => poll).with_serving_location(ServingLocation::Here)];

/// How often old versions are evicted while there are subscribers.
const VERSION_EVICTION_INTERVAL: Duration = Duration::from_secs(60);

/// How long to delay an update that changes only the index. The delay limits the cost of such updates while other
/// services keep changing.
const INDEX_ONLY_UPDATE_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of instances in a delta that is encoded on the runtime thread.
const INLINE_DELTA_INSTANCES_MAX: usize = 32;

/// The server-side state of all subscriptions.
pub(super) struct Publications {
    env: Env,
    publisher: Mutex<Publisher>,
    polled: Notify,
    /// Allows only one large update at a time, so that the updates occupy only one thread even if all subscribers
    /// reconnect at once.
    large_updates: Semaphore,
}

impl Publications {
    pub fn new(env: &Env) -> Publications {
        let publisher = Mutex::new(Publisher::new(env.random.u64()));
        Publications { env: env.clone(), publisher, polled: Notify::new(), large_updates: Semaphore::new(1) }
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

    /// Evicts old versions periodically, forever. No timer runs while there are no subscribers.
    pub async fn evict_old_versions_periodically(&self) {
        loop {
            self.polled.notified().await;
            while self.subject_count() > 0 {
                sleep(VERSION_EVICTION_INTERVAL).await;
                self.publisher().expire(self.env.now());
            }
        }
    }

    async fn compute_large_update<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let _turn = self.large_updates.acquire().await;
        let result = spawn_blocking(work).await;
        result.map_err(|error| ApiError::internal(format!("could not compute the update of a view: {error}")))
    }
}

async fn poll(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    // Only agents may poll: for HTTP clients, this route would bypass `http_config.block_endpoints`.
    if request.agent.is_none() {
        return Err(ApiError::denied());
    }
    let poll = postcard::from_bytes::<Poll>(&request.body).ok();
    let poll = poll.filter(|poll| poll.subject.name().len() <= NAME_BYTES_MAX);
    let poll = poll.ok_or_else(|| ApiError::bad_request("the request body is not a valid subscription"))?;
    let (mut options, token, secret) =
        (ReadOptions::parse(api, request)?, request.restricting_permissions()?, request.authorizer.token());
    let publications = &api.subscriptions.publications;
    api.metrics.count_read();
    if api.access.is_resolved_by_primary(&api.store, secret) {
        // Limit the wait, because this server is not notified when a token changes in the primary datacenter.
        options.wait = options.wait.min(api.access.settings.token_ttl);
    }
    if options.index > 0 && publications.publisher().is_continued_subscription(&poll, token.map(|token| &**token)) {
        wait_for_change(api, &poll.subject, &options, !request.is_remote_origin).await;
    }
    // If the subscriber is ahead of this server, first catch up with a consistent read. Otherwise the subscriber would
    // restart from a smaller index. Such a restart should happen only if the servers have lost data.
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
    let (pretty, is_remote) = (api.limits.pretty, request.is_remote_origin);
    let body = match plan.is_delta().then(|| plan.compute_update(pretty)) {
        Some(update) if update.instances.len() <= INLINE_DELTA_INSTANCES_MAX => wire::encode(&update, is_remote),
        delta => {
            let encode = move || wire::encode(&delta.unwrap_or_else(|| plan.compute_update(pretty)), is_remote);
            Box::pin(publications.compute_large_update(encode)).await?
        }
    };
    Ok(Response::text(StatusCode::OK, body))
}

fn latest_version(api: &ServerApi, subject: &Subject) -> Arc<Version> {
    let mut publisher = api.subscriptions.publications.publisher();
    publisher.latest_subject_version(api.env.now(), &api.store.snapshot(), subject)
}

/// Waits until the subject changes, the wait time is over, or this server has lost its leader. With `follows_index`,
/// also returns when changes to other services have advanced the subject's index. `follows_index` is false for a
/// subscriber in another datacenter, because the WAN connection may be metered.
async fn wait_for_change(api: &ServerApi, subject: &Subject, options: &ReadOptions, follows_index: bool) {
    let (deadline, _waiting) = (Instant::now() + options.wait, api.metrics.track_blocking_query());
    let position = || {
        let version = latest_version(api, subject);
        (version.index.max(options.index_min), version.topics.clone(), version.has_shared_index)
    };
    loop {
        let (index, topics, has_shared_index) = position();
        if index != options.index || api.store.is_behind() {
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
            () = wait_for_leader_loss(api) => return,
        }
    }
}
