//! Watches the data that templates read.
//!
//! Each dependency has one task, which sends updates to the runner. The runner stops the task when no template reads
//! the dependency any more.

use std::fmt;
use std::future::poll_fn;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use agent_api::{BlockingQuery, Call, Error, Request, Response};
use agent_core::store::Watch;
use agent_render::api_query::{api_query_for, response_to_value};
use agent_render::{Dependency, Value};
use agent_runtime::isolated;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::task::AbortHandle;

use super::consul::RetryPolicy;
use super::data_source::{DataSource, Fetched, SavedResponse, reads_keys};
use super::emptied_lists::deny_emptied_lists;
use super::watched_file::{WatchedFile, read_file};

/// The polling interval for endpoints that do not support blocking.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// How often an unreadable file is tried again.
const FILE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A task that is aborted on drop.
pub struct AbortOnDropTask(pub AbortHandle);

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The limit on concurrent non-blocking queries. It is needed because thousands of watchers can start at once at agent
/// startup.
const CONCURRENT_NON_BLOCKING_QUERIES_MAX: usize = 64;

/// The options that all watchers of a runner share.
#[derive(Debug)]
pub struct QueryOptions {
    /// The wait time of blocking queries.
    pub wait: Duration,
    /// The acceptable lag of a stale response; zero disables stale reads.
    pub max_stale: Duration,
    /// The retry policy.
    pub retry: RetryPolicy,
    /// Whether updates carry values. If not, they only signal changes.
    decodes: bool,
    turns: Semaphore,
}

impl QueryOptions {
    /// Creates shared options.
    pub fn new(wait: Duration, max_stale: Duration, retry: RetryPolicy) -> Arc<QueryOptions> {
        let turns = Semaphore::new(CONCURRENT_NON_BLOCKING_QUERIES_MAX);
        Arc::new(QueryOptions { wait, max_stale, retry, decodes: true, turns })
    }

    /// Returns the same options for a reader that fetches the data itself.
    pub fn for_changes_only(&self) -> Arc<QueryOptions> {
        let turns = Semaphore::new(CONCURRENT_NON_BLOCKING_QUERIES_MAX);
        Arc::new(QueryOptions { decodes: false, turns, ..*self })
    }
}

/// The error from reading a dependency. Contains no secrets.
#[derive(Debug)]
pub struct DependencyError {
    /// The message.
    pub text: String,
    /// Whether ACLs rejected the query.
    pub is_denial: bool,
}

impl From<String> for DependencyError {
    fn from(text: String) -> DependencyError {
        DependencyError { text, is_denial: false }
    }
}

impl From<Error> for DependencyError {
    fn from(error: Error) -> DependencyError {
        DependencyError { text: error.to_string(), is_denial: error.status() == Some(403) }
    }
}

impl fmt::Display for DependencyError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

/// A report from a watcher.
#[derive(Debug)]
pub enum DependencyUpdate {
    /// A value, new or changed.
    Known(Arc<Dependency>, Value),
    /// A retry succeeded, and the value is unchanged.
    Recovered(Arc<Dependency>),
    /// The query failed and is retried after this delay.
    Failed(Arc<Dependency>, DependencyError, Duration),
    /// The query failed and is not retried.
    RetriesExhausted(Arc<Dependency>, DependencyError),
}

/// Reports the value of a dependency and each change, until the receiver closes or the retries are exhausted.
///
/// Thousands of these futures can be idle at once, so the query state is boxed and freed between queries.
pub async fn watch_dependency(
    data: Arc<dyn DataSource>,
    dependency: Arc<Dependency>,
    options: Arc<QueryOptions>,
    updates: mpsc::Sender<DependencyUpdate>,
) {
    loop {
        let source = Arc::clone(&data);
        let options = Arc::clone(&options);
        tokio::select! {
            biased;
            () = data.token_changed() => {}
            () = watch_using_current_token(source, Arc::clone(&dependency), options, &updates) => return,
        }
    }
}

async fn watch_using_current_token(
    data: Arc<dyn DataSource>,
    dependency: Arc<Dependency>,
    options: Arc<QueryOptions>,
    updates: &mpsc::Sender<DependencyUpdate>,
) {
    let turns = Arc::clone(&options);
    let saved = options.decodes.then(|| data.saved_response(&dependency)).flatten();
    let mut watcher =
        Watcher { data, dependency, options, saved, has_value: false, failures: 0, next_change: NextChange::Unknown };
    loop {
        if let NextChange::Notification { watches, .. } = &mut watcher.next_change {
            // A server that cannot write to its disk stops signaling changes. A blocking query then goes to the leader.
            if watcher.data.notifies_of_changes(&watcher.dependency) {
                wait_for_any(watches).await;
            }
        }
        // Blocking queries bypass the concurrency limit, because they would hold a permit for a long time and starve
        // other queries.
        let turn = match watcher.uses_notifications() {
            true => turns.turns.acquire().await.ok(),
            false => None,
        };
        let goes_on = Box::pin(watcher.query_once(updates, turn)).await;
        if !goes_on {
            return;
        }
    }
}

async fn wait_for_any(watches: &mut [Watch]) {
    poll_fn(|context| match watches.iter_mut().any(|watch| Pin::new(watch).poll(context).is_ready()) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
    .await;
}

/// How a watcher learns of the next change.
enum NextChange {
    /// The watcher is new, or its last query has failed.
    Unknown,
    /// From the data source. `index` is that of the last response.
    Notification {
        watches: Box<[Watch]>,
        index: u64,
    },
    Query(Box<BlockingQuery<Fetched>>),
    File(Box<WatchedFile>),
}

struct Watcher {
    data: Arc<dyn DataSource>,
    dependency: Arc<Dependency>,
    options: Arc<QueryOptions>,
    saved: Option<Box<dyn SavedResponse>>,
    /// Whether a value has been reported.
    has_value: bool,
    /// The number of consecutive failures.
    failures: u64,
    next_change: NextChange,
}

impl Watcher {
    fn uses_notifications(&self) -> bool {
        !matches!(self.next_change, NextChange::Query(_)) && self.data.notifies_of_changes(&self.dependency)
    }

    /// Runs one query and reports the result. Returns whether to continue.
    async fn query_once(
        &mut self,
        updates: &mpsc::Sender<DependencyUpdate>,
        turn: Option<SemaphorePermit<'_>>,
    ) -> bool {
        let reason = match self.next_value().await {
            Ok(value) => {
                self.failures = 0;
                let Some(value) = value else { return true };
                return self.report_value(value, updates).await;
            }
            Err(reason) => reason,
        };
        // A failing query must not delay the others while it waits for its retry.
        drop(turn);
        if let Some(value) = self.value_from_before_restart(&reason).await {
            self.report_value(value, updates).await;
        }
        self.failures += 1;
        // A file may appear at any time and is cheap to poll, so retry forever.
        let wait = match *self.dependency {
            Dependency::File { .. } => Some(FILE_RETRY_INTERVAL),
            _ => self.options.retry.delay_after_failures(self.failures),
        };
        let dependency = Arc::clone(&self.dependency);
        let Some(wait) = wait else {
            // Ignore a send error, because the receiver may have been dropped.
            let _ = updates.send(DependencyUpdate::RetriesExhausted(dependency, reason)).await;
            return false;
        };
        self.next_change = NextChange::Unknown;
        let is_heard = updates.send(DependencyUpdate::Failed(dependency, reason, wait)).await.is_ok();
        if is_heard {
            tokio::time::sleep(wait).await;
        }
        is_heard
    }

    /// Returns whether the receiver is still open.
    async fn report_value(&mut self, value: Value, updates: &mpsc::Sender<DependencyUpdate>) -> bool {
        self.has_value = true;
        updates.send(DependencyUpdate::Known(Arc::clone(&self.dependency), value)).await.is_ok()
    }

    /// Returns the saved value if it can stand in for a first query that has failed. A denial deletes it.
    async fn value_from_before_restart(&self, failure: &DependencyError) -> Option<Value> {
        let saved = self.saved.as_ref()?;
        if failure.is_denial {
            saved.save(None).await;
        }
        let (status, body) = saved.load().filter(|_| !self.has_value)?;
        response_to_value(&self.dependency, status, &body).ok()
    }

    /// Returns the next value, or `None` if it is unchanged.
    async fn next_value(&mut self) -> Result<Option<Value>, DependencyError> {
        if let Dependency::File { path, sandbox } = self.dependency.query() {
            return Ok(Some(self.next_file_contents(path.clone(), sandbox.clone()).await?));
        }
        let Some(Fetched { value, response }) = self.fetch().await? else { return Ok(None) };
        if let Some(saved) = &self.saved {
            saved.save(Some(&response)).await;
        }
        drop(response);
        if reads_keys(&self.dependency) {
            self.data.wait_until_keys_usable().await?;
        }
        Ok(Some(match self.dependency.query() {
            Dependency::Datacenters { only_reachable: true } => self.reachable_datacenters(value).await,
            _ => value,
        }))
    }

    /// Queries the API for the dependency's value.
    ///
    /// Without change notifications, this is a blocking query that waits for a change. With notifications, the watch
    /// loop does the waiting, so this is an ordinary request.
    async fn fetch(&mut self) -> Result<Option<Fetched>, Error> {
        if let NextChange::Query(query) = &mut self.next_change {
            return Ok(Some(query.next().await?.value));
        }
        if self.uses_notifications() {
            let (response, watches) = self.data.subscribe_during(Box::pin(self.request().await?.send())).await;
            let Response { index, value, .. } = response?;
            if !watches.is_empty() {
                let previous = std::mem::replace(&mut self.next_change, NextChange::Notification { watches, index });
                let is_same = matches!(previous, NextChange::Notification { index: known, .. } if known == index);
                return Ok((!is_same || index == 0).then_some(value));
            }
        }
        let query = match self.data.streams() {
            Some(streams) => self.request().await?.watch_over(streams),
            None => self.request().await?.watch(),
        };
        let mut query = Box::new(query.wait(self.options.wait).poll_interval(POLL_INTERVAL));
        let first = query.next().await?.value;
        self.next_change = NextChange::Query(query);
        Ok(Some(first))
    }

    async fn request(&self) -> Result<Request<Fetched>, Error> {
        let request = build_dependency_request(&*self.data, &self.dependency, self.options.decodes);
        Ok(request.await?.max_stale(self.options.max_stale))
    }

    /// Removes the datacenters that do not respond.
    async fn reachable_datacenters(&self, all: Value) -> Value {
        let Value::List(names) = &all else { return all };
        let client = self.data.client();
        let mut found = Vec::new();
        for name in names.iter() {
            let Value::Text(text) = name else { continue };
            if client.catalog().services().datacenter(&text.chars()).consistent().await.is_ok() {
                found.push(name.clone());
            }
        }
        Value::list(found)
    }

    /// Returns the contents of a file: immediately on the first call, and then after each write.
    async fn next_file_contents(&mut self, path: String, sandbox: String) -> Result<Value, String> {
        let file = Path::new(&path).to_owned();
        if let NextChange::File(previous) = &self.next_change {
            previous.wait_for_change(&file).await;
        }
        // Start watching before reading, so that no change is missed.
        self.next_change = NextChange::File(Box::new(WatchedFile::start(&file).await));
        let read = isolated::run(&file, move || read_file(&path, &sandbox)).await;
        Ok(Value::from(read.map_err(|error| error.to_string())??))
    }
}

/// Builds the API request for any dependency except a file or a Vault secret. Unless it `decodes`, its value is nil.
pub async fn build_dependency_request(
    data: &dyn DataSource,
    dependency: &Arc<Dependency>,
    decodes: bool,
) -> Result<Request<Fetched>, Error> {
    let client = deny_emptied_lists(data);
    let node = match (dependency.query(), data.node_name()) {
        (Dependency::Node { name, .. }, None) if name.is_empty() => client.agent().info().await?.node_name,
        (_, known) => known.unwrap_or_default().to_owned(),
    };
    let Some(endpoint) = api_query_for(dependency, &node) else {
        return Err(Error::Config("internal error: the template's query has no API endpoint".to_owned()));
    };
    let call = Call { query: endpoint.query, ..Call::get(endpoint.path) };
    let dependency = Arc::clone(dependency);
    Ok(client.request(call, move |raw| match raw.status {
        403 => Err(Error::from_status(raw.status, &raw.body)),
        200 if !decodes => Ok(Fetched { value: Value::Nil, response: raw }),
        status => {
            let value = response_to_value(&dependency, status, &raw.body).map_err(Error::Decode)?;
            Ok(Fetched { value, response: raw })
        }
    }))
}
