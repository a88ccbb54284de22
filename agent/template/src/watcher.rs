//! Watches the data that templates read.
//!
//! Each dependency has one task, which sends updates to the runner. The runner stops the task when no template reads
//! the dependency any more.

use std::fmt;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{BlockingQuery, Call, ChangeStreams, Client, Error, Request};
use agent_compat::go::format_io_error;
use agent_core::store::Watch;
use agent_render::api_query::{api_query_for, response_to_value};
use agent_render::{Dependency, Value};
use agent_runtime::env::BoxFuture;
use agent_runtime::file_watch::FileWatch;
use agent_runtime::isolated;
use agent_runtime::unit_sandbox::explain_failed_read;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

use super::consul::RetryPolicy;
use super::emptied_lists::{deny_emptied_lists, is_emptied};
use super::files::resolve_in_sandbox;

/// The polling interval for endpoints that do not support blocking.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The polling interval for files that inotify cannot watch.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum size of a file that a template reads, in bytes.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The source of the data that templates read.
pub trait DataSource: Send + Sync {
    /// Returns the API client for queries.
    fn client(&self) -> Client;

    /// Returns the source for a template that has its own token. Only an agent's configuration can set one.
    fn with_token(&self, _token: &str) -> Option<Arc<dyn DataSource>> {
        None
    }

    /// The agent's node name, if it is known without a request.
    fn node_name(&self) -> Option<&str> {
        None
    }

    /// Subscribes to change notifications for a dependency, which are used instead of a blocking query. Returns `None`
    /// if the source does not provide them. Spurious notifications are allowed.
    fn changes(&self, _: &Dependency) -> Option<Watch> {
        None
    }

    /// Whether [`DataSource::changes`] currently signals every change. If not, watchers switch to blocking queries.
    fn notifies_of_all_changes(&self) -> bool {
        true
    }

    /// The `/v1/stream` connections that blocking queries share, if this source is reached over the network.
    fn streams(&self) -> Option<Arc<ChangeStreams>> {
        None
    }

    /// Resolves when requests switch to another token, which may have different permissions.
    fn token_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Waits until it is safe to render the templates with the KV keys that they have read.
    ///
    /// A hub's new revision may update the keys first and the templates later. In between, the old templates must not
    /// use the new keys, so the future stays pending.
    fn wait_until_keys_usable(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

/// Whether `dependency` reads KV keys. If so, [`DataSource::wait_until_keys_usable`] must succeed before its value is
/// used.
pub(crate) fn reads_keys(dependency: &Dependency) -> bool {
    matches!(dependency.query(), Dependency::Key { .. } | Dependency::Keys { .. })
}

/// The warning about a [`DependencyUpdate::Emptied`] list.
pub(crate) fn emptied_list_warning(dependency: &impl fmt::Display) -> String {
    format!("{dependency}: the list is empty because ACLs hide its items; use a token that can read them")
}

/// An agent that is reached over its HTTP API.
pub struct RemoteDataSource {
    /// The API client that sends the queries.
    pub client: Client,
    /// The streams on which the agent reports changes.
    pub streams: Arc<ChangeStreams>,
}

impl DataSource for RemoteDataSource {
    fn client(&self) -> Client {
        self.client.clone()
    }

    fn streams(&self) -> Option<Arc<ChangeStreams>> {
        Some(Arc::clone(&self.streams))
    }
}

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
    turns: Semaphore,
}

impl QueryOptions {
    /// Creates shared options.
    pub fn new(wait: Duration, max_stale: Duration, retry: RetryPolicy) -> Arc<QueryOptions> {
        Arc::new(QueryOptions { wait, max_stale, retry, turns: Semaphore::new(CONCURRENT_NON_BLOCKING_QUERIES_MAX) })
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
    /// The value has become, or is no longer, a list that ACLs have emptied.
    Emptied(Arc<Dependency>, bool),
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
    let mut was_emptied = false;
    loop {
        let (source, options) = (Arc::clone(&data), Arc::clone(&options));
        tokio::select! {
            biased;
            () = data.token_changed() => {}
            () = watch_using_current_token(source, Arc::clone(&dependency), options, &updates, &mut was_emptied) => return,
        }
    }
}

async fn watch_using_current_token(
    data: Arc<dyn DataSource>,
    dependency: Arc<Dependency>,
    options: Arc<QueryOptions>,
    updates: &mpsc::Sender<DependencyUpdate>,
    was_emptied: &mut bool,
) {
    // Subscribe before the first query, so that no change is missed.
    let changes = data.changes(dependency.query());
    let turns = Arc::clone(&options);
    let mut watcher =
        Watcher { data, dependency, options, failures: 0, index: None, changes, query: None, watch: None };
    loop {
        // A server that cannot write to its disk stops signaling changes, and `notifies_of_all_changes` returns false.
        // In that case, drop the subscription. The watcher then uses a blocking query, which is forwarded to the
        // leader.
        watcher.changes.take_if(|_| watcher.index.is_some() && !watcher.data.notifies_of_all_changes());
        if let (Some(changes), Some(_)) = (&mut watcher.changes, watcher.index) {
            changes.await;
        }
        // Blocking queries bypass the concurrency limit, because they would hold a permit for a long time and starve
        // other queries.
        let turn = match watcher.changes {
            Some(_) => turns.turns.acquire().await.ok(),
            None => None,
        };
        let goes_on = Box::pin(watcher.query_once(updates, was_emptied)).await;
        drop(turn);
        if !goes_on {
            return;
        }
    }
}

/// The result of a query.
pub struct Fetched {
    /// The value for templates.
    pub value: Value,
    /// Whether the value is a list from which ACLs have removed every item.
    pub is_emptied: bool,
}

struct Watcher {
    data: Arc<dyn DataSource>,
    dependency: Arc<Dependency>,
    options: Arc<QueryOptions>,
    /// The number of consecutive failures.
    failures: u64,
    /// The index of the last response, or `None` before the first response.
    index: Option<u64>,
    /// Change notifications from the data source.
    changes: Option<Watch>,
    /// The blocking query that is used if `changes` is `None`.
    query: Option<Box<BlockingQuery<Fetched>>>,
    /// The watch for a file dependency.
    watch: Option<Box<FileWatch>>,
}

impl Watcher {
    /// Runs one query and reports the result. Returns whether to continue.
    async fn query_once(&mut self, updates: &mpsc::Sender<DependencyUpdate>, was_emptied: &mut bool) -> bool {
        let reason = match self.next_value().await {
            Ok(value) => {
                self.failures = 0;
                let Some(Fetched { value, is_emptied }) = value else { return true };
                if is_emptied != *was_emptied {
                    // A closed receiver also fails the next send.
                    let _ = updates.send(DependencyUpdate::Emptied(Arc::clone(&self.dependency), is_emptied)).await;
                    *was_emptied = is_emptied;
                }
                return updates.send(DependencyUpdate::Known(Arc::clone(&self.dependency), value)).await.is_ok();
            }
            Err(reason) => reason,
        };
        self.failures += 1;
        // A file may appear at any time and is cheap to poll, so retry forever.
        let wait = match *self.dependency {
            Dependency::File { .. } => Some(FILE_POLL_INTERVAL),
            _ => self.options.retry.delay_after_failures(self.failures),
        };
        let dependency = Arc::clone(&self.dependency);
        let Some(wait) = wait else {
            // Ignore a send error, because the receiver may have been dropped.
            let _ = updates.send(DependencyUpdate::RetriesExhausted(dependency, reason)).await;
            return false;
        };
        let is_heard = updates.send(DependencyUpdate::Failed(dependency, reason, wait)).await.is_ok();
        if is_heard {
            tokio::time::sleep(wait).await;
            // Reset the state, so that the retry does not wait for a change notification.
            (self.index, self.query) = (None, None);
        }
        is_heard
    }

    /// Returns the next value, or `None` if it is unchanged.
    async fn next_value(&mut self) -> Result<Option<Fetched>, DependencyError> {
        match self.dependency.query() {
            Dependency::File { path, sandbox } => {
                let (path, sandbox) = (path.clone(), sandbox.clone());
                Ok(Some(Fetched { value: self.next_file_contents(path, sandbox).await?, is_emptied: false }))
            }
            Dependency::Datacenters { only_reachable: true } => match self.fetch().await? {
                Some(all) => Ok(Some(Fetched { value: self.reachable_datacenters(all.value).await, ..all })),
                None => Ok(None),
            },
            _ => {
                let value = self.fetch().await?;
                if value.is_some() && reads_keys(&self.dependency) {
                    self.data.wait_until_keys_usable().await?;
                }
                Ok(value)
            }
        }
    }

    /// Queries the API for the dependency's value.
    ///
    /// Without change notifications, this is a blocking query that waits for a change. With notifications, the watch
    /// loop does the waiting, so this is an ordinary request.
    async fn fetch(&mut self) -> Result<Option<Fetched>, Error> {
        if let Some(query) = &mut self.query {
            return Ok(Some(query.next().await?.value));
        }
        let request = build_dependency_request(&*self.data, &self.dependency).await?.max_stale(self.options.max_stale);
        if self.changes.is_none() {
            let query = match self.data.streams() {
                Some(streams) => request.watch_over(streams),
                None => request.watch(),
            };
            let query = self.query.insert(Box::new(query.wait(self.options.wait).poll_interval(POLL_INTERVAL)));
            return Ok(Some(query.next().await?.value));
        }
        let response = request.send().await?;
        let is_changed = self.index.replace(response.index) != Some(response.index) || response.index == 0;
        Ok(is_changed.then_some(response.value))
    }

    /// Removes the datacenters that do not respond.
    async fn reachable_datacenters(&self, all: Value) -> Value {
        let Value::List(names) = &all else { return all };
        let (client, mut found) = (self.data.client(), Vec::new());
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
        if let Some(watch) = self.watch.take() {
            if watch.changed().await.is_err() {
                tokio::time::sleep(FILE_POLL_INTERVAL).await;
            }
        } else if self.index.is_some() {
            tokio::time::sleep(FILE_POLL_INTERVAL).await;
        }
        // Start watching before reading, so that no change is missed.
        self.watch = FileWatch::new(Path::new(&path)).ok().map(Box::new);
        let read = isolated::run(Path::new(&path.clone()), move || read_file(&path, &sandbox)).await;
        let text = read.map_err(|error| error.to_string())??;
        self.index = Some(0);
        Ok(Value::from(text))
    }
}

/// Builds the API request for any dependency except a file or a Vault secret.
pub async fn build_dependency_request(
    data: &dyn DataSource,
    dependency: &Arc<Dependency>,
) -> Result<Request<Fetched>, Error> {
    let client = deny_emptied_lists(data.client());
    let node = match (dependency.query(), data.node_name()) {
        (Dependency::Node { name, .. }, None) if name.is_empty() => client.agent().info().await?.node_name,
        (_, known) => known.unwrap_or_default().to_owned(),
    };
    let Some(endpoint) = api_query_for(dependency, &node) else {
        return Err(Error::Config("internal error: the template's query has no API endpoint".to_owned()));
    };
    let (call, dependency) = (Call { query: endpoint.query, ..Call::get(endpoint.path) }, Arc::clone(dependency));
    Ok(client.request(call, move |raw| match raw.status {
        403 => Err(Error::from_status(raw.status, &raw.body)),
        status => {
            let value = response_to_value(&dependency, status, &raw.body).map_err(Error::Decode)?;
            Ok(Fetched { value, is_emptied: is_emptied(&raw) })
        }
    }))
}

fn read_file(path: &str, sandbox: &str) -> Result<Vec<u8>, String> {
    let found = resolve_in_sandbox(path, sandbox)?;
    let failed = |error| explain_failed_read(format!("stat {path}: {}", format_io_error(&error)), &found);
    let size = fs::metadata(&found).map_err(failed)?.len();
    if size > FILE_BYTES_MAX {
        return Err(format!("read {path}: the file size of {size} bytes exceeds the limit of {FILE_BYTES_MAX} bytes"));
    }
    fs::read(&found).map_err(|error| format!("read {path}: {}", format_io_error(&error)))
}
