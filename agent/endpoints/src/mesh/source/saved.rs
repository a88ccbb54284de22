//! Saves the results of a proxy's queries, and serves them after a restart until a server answers.
//!
//! A restriction is a query result that decides what the proxy allows. When the agent saves a restriction, the proxy
//! receives that restriction only after the disk write has finished or timed out. The wait keeps a power cut from
//! undoing a restriction that the proxy has enforced. Likewise, if the proxy's token is denied, the saved result is
//! removed before the proxy receives the denial.

use std::sync::Arc;
use std::time::Duration;

use agent_api::{BlockingQuery, Error, Rejection, Response};
use agent_cluster::last_known::{Slot, StaleGuard, digest_of};
use agent_core::Instant;
use agent_core::digest::Digest;
use agent_core::last_known::{Class, ResponseOrder};
use agent_core::state::tables::Index;
use agent_proxy::Endpoint;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout_at};

use super::AgentSource;
use crate::identify::{UNRESOLVED_TOKEN_MESSAGE, local_authorizer};
use crate::mesh::settings::connection_policy;

/// How long a query waits for a server before it uses its saved result.
const SERVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time after the agent's start during which no saved result is used, because the agent must first find its
/// servers.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The delay between failed requests while a query waits for a server.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long saved instances stay in use while the restarted servers report no instances. After a power cut, the
/// servers' catalog still shows the state at the time of the cut, so it may list running nodes as failed.
const CATALOG_RECOVERY_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The interval between requests during [`CATALOG_RECOVERY_GRACE_PERIOD`].
const CATALOG_RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The index of a saved result. It differs from the index of any response, so the first response counts as a change.
const SAVED_RESULT_INDEX: Index = Index::MAX;

/// Where the results of a query have come from so far.
enum QueryResultSource {
    /// There is no result yet. The value is the deadline at which the query falls back to the saved result.
    Waiting(tokio::time::Instant),
    /// The saved result is in use. `empty_since` is when a server first answered without instances.
    Stale { empty_since: Option<Instant>, _guard: Option<StaleGuard> },
    /// A server has answered.
    Answered,
}

struct SavedQuery<T> {
    source: AgentSource,
    query: BlockingQuery<T>,
    slot: Slot,
    /// Whether a result replaces the saved one.
    is_worth_saving: fn(&T) -> bool,
    /// A query for the instances on failed nodes. Set only if `query` asks for mesh instances.
    failed: Option<BlockingQuery<Vec<Endpoint>>>,
    progress: Mutex<QueryResultSource>,
}

impl AgentSource {
    /// Saves the results of a restriction query. Such results decide what a proxy allows.
    pub(super) fn with_saved_restrictions<T>(&self, name: &[&str], query: BlockingQuery<T>) -> BlockingQuery<T>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        self.save(Class::Restriction, name, query, |_| true, None)
    }

    /// Saves the latest non-empty result of a query for instances. Hosts do not all lose power at the same moment, so
    /// the last result before a power cut may omit instances that will restart together with this agent. Empty results
    /// are therefore not saved. `failed` is a query for the instances on failed nodes.
    pub(super) fn save_instances(
        &self,
        name: &[&str],
        query: BlockingQuery<Vec<Endpoint>>,
        failed: Option<BlockingQuery<Vec<Endpoint>>>,
    ) -> BlockingQuery<Vec<Endpoint>> {
        self.save(Class::ProxyInstances, name, query, |endpoints| !endpoints.is_empty(), failed)
    }

    /// Saves each result of a query if `is_worth_saving` accepts that result. `name` identifies the query.
    pub(super) fn save<T: Serialize + DeserializeOwned + Send + 'static>(
        &self,
        class: Class,
        name: &[&str],
        query: BlockingQuery<T>,
        is_worth_saving: fn(&T) -> bool,
        failed: Option<BlockingQuery<Vec<Endpoint>>>,
    ) -> BlockingQuery<T> {
        let Some(store) = &self.api.last_known else { return query };
        let slot = store.slot(class, &[&[&*self.token], name].concat());
        // Do not wait for a server if a saved restriction is already in use. Some queries start only after an earlier
        // query has a result. That earlier query has already waited for the same servers, so the later queries must not
        // wait again.
        let wait = if store.stale_restrictions() > 0 { Duration::ZERO } else { SERVER_RESPONSE_TIMEOUT };
        let deadline = (self.api.env.now() + wait).max(Instant::START + STARTUP_GRACE_PERIOD);
        let progress = Mutex::new(QueryResultSource::Waiting(self.api.env.deadline(deadline)));
        let saved = Arc::new(SavedQuery { source: self.clone(), query, slot, is_worth_saving, failed, progress });
        BlockingQuery::from_fn(move |index, wait| Box::pin(Arc::clone(&saved).fetch(index, wait)))
    }

    /// Returns a digest of the inputs that affect query results: the token and this agent's relevant settings.
    fn context(&self) -> Digest {
        let policy = format!("{:?}", connection_policy(&self.api));
        digest_of(&[&self.token(), &self.api.identity.datacenter, &policy])
    }

    /// Whether the token is known to have no expiry. Results are saved only for such tokens, because after a power cut
    /// the clock may be too inaccurate to enforce an expiry.
    async fn has_non_expiring_token(&self) -> bool {
        let authorizer = Box::pin(local_authorizer(&self.api, &self.token())).await;
        authorizer.is_ok_and(|authorizer| {
            authorizer.resolved_permissions().is_none_or(|token| token.expires_ms == 0 && !token.is_from_down_policy())
        })
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> SavedQuery<T> {
    async fn fetch(self: Arc<Self>, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        let (context, requested) = (self.source.context(), self.slot.store().revision());
        let result = match self.fallback_deadline(&context) {
            None => {
                self.request_waiting_out_catalog_recovery(if index == SAVED_RESULT_INDEX { 0 } else { index }, wait)
                    .await
            }
            // Box this future, which only the first request needs. That keeps the future of `fetch` small for the later
            // requests, which block for minutes.
            Some(deadline) => match Box::pin(timeout_at(deadline, self.request_until_answered(wait))).await {
                Ok(result) => result,
                Err(_) => match self.use_saved_result(&context).await {
                    Some(value) => return Ok(Response { index: SAVED_RESULT_INDEX, value }),
                    None => self.request(0, wait).await,
                },
            },
        };
        let change = match &result {
            Ok(Response { index, value }) => {
                (self.is_worth_saving)(value).then(|| (*index, serde_json::to_vec(value).ok()))
            }
            Err(error) if is_refusal(error) => Some((Index::MAX, None)),
            Err(_) => return result,
        };
        if let Some((index, value)) = change {
            // If a result is already saved, skip the token check. Results are saved only for a token without an expiry,
            // and a token's expiry never changes.
            let may_save =
                value.is_some() && (self.slot.get(&context).is_some() || self.source.has_non_expiring_token().await);
            self.slot.set(context, value.filter(|_| may_save), ResponseOrder { requested, index }).await;
        }
        *self.progress.lock() = QueryResultSource::Answered;
        result
    }

    /// The time at which to use the saved result; `None` if there is none, or if the query already has a result.
    fn fallback_deadline(&self, context: &Digest) -> Option<tokio::time::Instant> {
        let QueryResultSource::Waiting(deadline) = *self.progress.lock() else { return None };
        self.slot.get(context).map(|_| deadline)
    }

    async fn use_saved_result(&self, context: &Digest) -> Option<T> {
        let record = self.slot.get(context)?;
        self.slot.wait_for_restriction_write().await;
        let value = serde_json::from_slice(&record.value).ok()?;
        *self.progress.lock() = QueryResultSource::Stale { empty_since: None, _guard: self.slot.mark_stale() };
        Some(value)
    }

    /// Requests the next result. While the catalog may be recovering, retries instead of replacing the saved instances
    /// with an empty list.
    async fn request_waiting_out_catalog_recovery(&self, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        loop {
            let response = self.request(index, wait).await?;
            if (self.is_worth_saving)(&response.value) || !self.may_catalog_be_recovering() {
                return Ok(response);
            }
            sleep(CATALOG_RECOVERY_POLL_INTERVAL).await;
        }
    }

    fn may_catalog_be_recovering(&self) -> bool {
        let now = self.source.api.env.now();
        match &mut *self.progress.lock() {
            QueryResultSource::Stale { empty_since, .. } => {
                now < *empty_since.get_or_insert(now) + CATALOG_RECOVERY_GRACE_PERIOD
            }
            QueryResultSource::Waiting(_) | QueryResultSource::Answered => false,
        }
    }

    async fn request_until_answered(&self, wait: Duration) -> Result<Response<T>, Error> {
        loop {
            let result = self.request(0, wait).await;
            let is_empty = result.as_ref().is_ok_and(|response| !(self.is_worth_saving)(&response.value));
            let is_outage = result.as_ref().is_err_and(|error| !is_refusal(error));
            if !(is_outage || is_empty && self.may_failed_nodes_have_returned().await) {
                return result;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Whether this agent has just started and the catalog lists instances on failed nodes. After a power cut, such a
    /// node may be running without having found the servers yet.
    async fn may_failed_nodes_have_returned(&self) -> bool {
        let is_starting = self.source.api.env.now() < Instant::START + CATALOG_RECOVERY_GRACE_PERIOD;
        let Some(failed) = self.failed.as_ref().filter(|_| is_starting) else { return false };
        failed.fetch(0, Duration::ZERO).await.is_ok_and(|response| !response.value.is_empty())
    }

    /// Sends one request. Converts a 403 to a 503 if the only reason for the denial is that the token cannot be
    /// resolved during an outage.
    async fn request(&self, index: Index, wait: Duration) -> Result<Response<T>, Error> {
        self.query.fetch(index, wait).await.map_err(|error| match error {
            Error::Status { status: 403, message, .. } if message.contains(UNRESOLVED_TOKEN_MESSAGE) => {
                Error::from_status(503, message.as_bytes())
            }
            other => other,
        })
    }
}

/// Whether an error is the servers' decision that the proxy must not use the result.
fn is_refusal(error: &Error) -> bool {
    error.rejection().is_some_and(Rejection::is_denial) || error.is_unknown_datacenter()
}
