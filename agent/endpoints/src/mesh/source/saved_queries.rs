//! Saves the results of a proxy's queries, and serves them after a restart until a server answers.
//!
//! A restriction is a query result that decides what the proxy allows. When the agent saves a restriction, the proxy
//! receives that restriction only after the disk write has finished or timed out. The wait keeps a power cut from
//! undoing a restriction that the proxy has enforced. Likewise, if the proxy's token is denied, the saved result is
//! removed before the proxy receives the denial.

use std::sync::Arc;
use std::time::Duration;

use agent_api::{BlockingQuery, Error, Rejection, Response};
use agent_cluster::last_known::{SavedResultHandle, StaleQueryGuard, digest_of};
use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::last_known::{ResponseOrder, SavedResultKind};
use agent_core::state::tables::Index;
use agent_proxy::Endpoint;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout_at};

use super::AgentProxySource;
use crate::mesh::settings::connection_policy;
use crate::token_resolution::{UNRESOLVED_TOKEN_MESSAGE, resolve_authorizer_on_any_agent};

/// How long a query waits for a server before it uses its saved result.
const SERVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after the agent's start during which no saved result is used, because the agent must first find its
/// servers.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The delay between failed requests while a query waits for a server.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long a proxy keeps using the service instances saved on disk while the servers report none. After a power cut,
/// the servers' catalog still shows the state at the time of the cut, so it may list running nodes as failed.
const OUTDATED_CATALOG_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The interval between requests during [`OUTDATED_CATALOG_GRACE_PERIOD`].
const EMPTY_RESULT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The index of a saved result. It differs from the index of any response, so the first response counts as a change.
const SAVED_RESULT_SENTINEL_INDEX: Index = Index::MAX;

/// The source of a query's latest result.
enum QueryResultSource {
    /// There is no result yet. The value is the deadline at which the query falls back to the saved result.
    Waiting(tokio::time::Instant),
    /// The saved result is in use.
    ///
    /// After a power cut, the servers may wrongly report that there are no instances. Such responses are ignored for
    /// `OUTDATED_CATALOG_GRACE_PERIOD`, starting with the first one. `empty_since` is the time of that first response.
    Stale { empty_since: Option<Instant>, _guard: Option<StaleQueryGuard> },
    /// A server has answered.
    Answered,
}

struct SavedQuery<T> {
    source: AgentProxySource,
    query: BlockingQuery<T>,
    slot: SavedResultHandle,
    /// Decides whether a new result replaces the saved result.
    is_worth_saving: fn(&T) -> bool,
    /// A second query, which lists the instances on failed nodes. Set only if `query` asks for mesh instances.
    ///
    /// After a power cut, `query` may return no instances only because the catalog still lists their nodes as failed.
    /// This query detects that case.
    failed: Option<BlockingQuery<Vec<Endpoint>>>,
    progress: Mutex<QueryResultSource>,
}

impl AgentProxySource {
    /// Wraps `query` so that every result is saved to disk, even an empty one. Use this for data that decides what a
    /// proxy allows, such as an inbound policy. This module calls such data a restriction.
    pub(super) fn save_results_as_restrictions<T>(&self, name: &[&str], query: BlockingQuery<T>) -> BlockingQuery<T>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        self.save_results(SavedResultKind::Restriction, name, query, |_| true, None)
    }

    /// Wraps a query for instances so that its results are saved, except empty ones.
    ///
    /// In a power cut, the instances may go down a moment before this agent does. The query then returns an empty list.
    /// Saving it would erase the addresses that this agent needs when the power returns and all hosts restart.
    ///
    /// `failed` is a second query, for the instances on failed nodes. If it finds any just after a restart, the catalog
    /// may be outdated: those nodes may be running again.
    pub(super) fn save_instances(
        &self,
        name: &[&str],
        query: BlockingQuery<Vec<Endpoint>>,
        failed: Option<BlockingQuery<Vec<Endpoint>>>,
    ) -> BlockingQuery<Vec<Endpoint>> {
        self.save_results(SavedResultKind::ProxyInstances, name, query, |endpoints| !endpoints.is_empty(), failed)
    }

    /// Saves each result of a query if `is_worth_saving` accepts that result. `name` identifies the query.
    pub(super) fn save_results<T: Serialize + DeserializeOwned + Send + 'static>(
        &self,
        class: SavedResultKind,
        name: &[&str],
        query: BlockingQuery<T>,
        is_worth_saving: fn(&T) -> bool,
        failed: Option<BlockingQuery<Vec<Endpoint>>>,
    ) -> BlockingQuery<T> {
        let Some(store) = &self.api.last_known else { return query };
        let slot = store.handle_for(class, &[&[&*self.token], name].concat());
        // A query normally waits for a server before it uses its saved result. Skip that wait if a query for
        // access-control data is already using its saved result, because the servers are then not answering. A proxy
        // runs some queries in sequence, and would otherwise wait once for each of them.
        let wait = if store.stale_query_count() > 0 { Duration::ZERO } else { SERVER_RESPONSE_TIMEOUT };
        let deadline = (self.api.env.now() + wait).max(Instant::START + STARTUP_GRACE_PERIOD);
        let progress = Mutex::new(QueryResultSource::Waiting(self.api.env.to_tokio_instant(deadline)));
        let saved = Arc::new(SavedQuery { source: self.clone(), query, slot, is_worth_saving, failed, progress });
        BlockingQuery::from_fn(move |index, wait| Box::pin(Arc::clone(&saved).fetch(index, wait)))
    }

    /// Returns a digest of the inputs that affect query results: the token and this agent's relevant settings.
    fn token_and_settings_digest(&self) -> Digest {
        let policy = format!("{:?}", connection_policy(&self.api));
        digest_of(&[&self.token(), &self.api.identity.datacenter, &policy])
    }

    /// Whether the token is known to have no expiry. Query results are saved on disk only for such tokens, because
    /// after a power cut the clock may be too inaccurate to enforce an expiry.
    async fn has_non_expiring_token(&self) -> bool {
        let authorizer = Box::pin(resolve_authorizer_on_any_agent(&self.api, &self.token())).await;
        authorizer.is_ok_and(|authorizer| {
            authorizer.resolved_token().is_none_or(|token| token.expires_ms == 0 && !token.is_from_down_policy())
        })
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> SavedQuery<T> {
    async fn fetch(self: Arc<Self>, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        let context = self.source.token_and_settings_digest();
        let updates_at_request = self.slot.all_results().current_update_count();
        let result = match self.fallback_deadline(&context) {
            None => {
                self.request_retrying_empty_results(if index == SAVED_RESULT_SENTINEL_INDEX { 0 } else { index }, wait)
                    .await
            }
            // Box this future, which only the first request needs. That keeps the future of `fetch` small for the later
            // requests, which block for minutes.
            Some(deadline) => match Box::pin(timeout_at(deadline, self.request_until_answered(wait))).await {
                Ok(result) => result,
                Err(_) => match self.fall_back_to_saved_result(&context).await {
                    Some(value) => return Ok(Response { index: SAVED_RESULT_SENTINEL_INDEX, value }),
                    None => self.request(0, wait).await,
                },
            },
        };
        let change = match &result {
            Ok(Response { index, value }) => {
                (self.is_worth_saving)(value).then(|| (*index, serde_json::to_vec(value).ok()))
            }
            Err(error) if is_query_refused(error) => Some((Index::MAX, None)),
            Err(_) => return result,
        };
        if let Some((index, value)) = change {
            // Results are saved only for a token that never expires. If a result is already saved for this token, there
            // is no need to look the token up again, because a token's expiry never changes.
            let may_save =
                value.is_some() && (self.slot.get(&context).is_some() || self.source.has_non_expiring_token().await);
            self.slot.set(context, value.filter(|_| may_save), ResponseOrder { updates_at_request, index }).await;
        }
        *self.progress.lock() = QueryResultSource::Answered;
        result
    }

    /// The time at which the query falls back to the saved result. `None` if nothing is saved, or if the query has
    /// already returned a result.
    fn fallback_deadline(&self, context: &Digest) -> Option<tokio::time::Instant> {
        let QueryResultSource::Waiting(deadline) = *self.progress.lock() else { return None };
        self.slot.get(context).map(|_| deadline)
    }

    async fn fall_back_to_saved_result(&self, context: &Digest) -> Option<T> {
        let record = self.slot.get(context)?;
        self.slot.wait_for_restriction_write().await;
        let value = serde_json::from_slice(&record.value).ok()?;
        *self.progress.lock() = QueryResultSource::Stale { empty_since: None, _guard: self.slot.track_stale_query() };
        Some(value)
    }

    /// Requests the next result.
    ///
    /// After a power cut, an outdated catalog may wrongly report no instances. So while the proxy is still using the
    /// instances saved on disk, an empty response is not returned. The request is repeated instead, for up to
    /// `OUTDATED_CATALOG_GRACE_PERIOD`.
    async fn request_retrying_empty_results(&self, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        loop {
            let response = self.request(index, wait).await?;
            if (self.is_worth_saving)(&response.value) || !self.should_distrust_empty_result() {
                return Ok(response);
            }
            sleep(EMPTY_RESULT_RETRY_INTERVAL).await;
        }
    }

    fn should_distrust_empty_result(&self) -> bool {
        let now = self.source.api.env.now();
        match &mut *self.progress.lock() {
            QueryResultSource::Stale { empty_since, .. } => {
                now < *empty_since.get_or_insert(now) + OUTDATED_CATALOG_GRACE_PERIOD
            }
            QueryResultSource::Waiting(_) | QueryResultSource::Answered => false,
        }
    }

    async fn request_until_answered(&self, wait: Duration) -> Result<Response<T>, Error> {
        loop {
            let result = self.request(0, wait).await;
            let is_empty = result.as_ref().is_ok_and(|response| !(self.is_worth_saving)(&response.value));
            let is_outage = result.as_ref().is_err_and(|error| !is_query_refused(error));
            if !(is_outage || is_empty && self.finds_failed_instances_at_startup().await) {
                return result;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Whether the catalog may be outdated after a power cut. Returns `true` if this agent has just started, and the
    /// `failed` query finds instances whose nodes are marked as failed.
    ///
    /// Those nodes may have restarted together with this agent, and simply not have reached the servers yet.
    async fn finds_failed_instances_at_startup(&self) -> bool {
        let is_starting = self.source.api.env.now() < Instant::START + OUTDATED_CATALOG_GRACE_PERIOD;
        let Some(failed) = self.failed.as_ref().filter(|_| is_starting) else { return false };
        failed.fetch(0, Duration::ZERO).await.is_ok_and(|response| !response.value.is_empty())
    }

    /// Sends one request. A 403 for a token that cannot be resolved during an outage becomes a 503, because it is not a
    /// real denial.
    async fn request(&self, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        self.query.fetch(index, wait).await.map_err(|error| match error {
            Error::Status { status: 403, message, .. } if message.contains(UNRESOLVED_TOKEN_MESSAGE) => {
                Error::from_status(503, message.as_bytes())
            }
            other => other,
        })
    }
}

/// Whether the servers refused the query, which means that the proxy must not use the saved result.
fn is_query_refused(error: &Error) -> bool {
    error.rejection().is_some_and(Rejection::is_denial) || error.is_unknown_datacenter()
}
