//! Replicates keys, plugins, ACLs and config entries from other datacenters. Runs only on the leader.
//!
//! Each source has its own task. The task watches the source with a blocking query, and writes the changes computed by
//! `agent_wan_rules::replication`. The last replicated index is held only in memory, so a new leader starts by comparing all
//! local data with the source.

mod plugins;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use agent_api::{Call, Rejection};
use agent_compat::go::escape_path;
use agent_core::acl::secondary_tokens::replication_secret;
use agent_core::backoff::Backoff;
use agent_core::signature::PublicKey;
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::state::{Command, Refusal, Reply};
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_http::message::authorize::Authorizer;
use agent_http::message::response::names;
use agent_http::message::{Request, Response};
use agent_raft::ReadMode;
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use agent_wan_rules::replication::keys::{KeyChanges, KeyReplicationRule};
use agent_wan_rules::replication::outage;
use agent_wan_rules::replication::records::{self, Direction, RecordChanges, ReplicaSummary, SkippedRecords};
use agent_wan_rules::target::RemoteTarget;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::acl::{AccessControl, TokenPurpose};
use crate::leader::{Leader, LeaderScope};
use crate::load_shedding::DataBudget;
use crate::wan::Wan;

/// The wait time of blocking queries.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(600);

/// The maximum size of a response, in bytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The delay after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// How long a status request waits for the test of a slow connection.
const SOURCE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of consecutive failures at which an outage is stored.
const FAILURES_BEFORE_OUTAGE: u32 = 3;

/// The error for a response that cannot be decoded.
const DECODE_ERROR: &str = "could not decode the source datacenter's response";

/// The dependencies of replication.
pub struct Deps {
    /// The local datacenter.
    pub datacenter: String,
    /// The clock, network and random source.
    pub env: Env,
    /// The replicated state.
    pub store: Arc<Store>,
    /// The source of the replication token, which is sent to other datacenters.
    pub access: Arc<AccessControl>,
    /// The connections to other datacenters.
    pub wan: Arc<Wan>,
    /// The keys in `plugin_trust`.
    pub plugin_trust: Vec<PublicKey>,
    /// The memory for plugin files.
    pub memory: DataBudget,
}

/// The replication tasks and their progress.
#[derive(Default)]
pub struct Replication {
    copies: Vec<ReplicationTask>,
}

struct ReplicationTask {
    what: ReplicatedData,
    progress: Mutex<ReplicationProgress>,
}

/// The data that a task replicates.
enum ReplicatedData {
    /// The KV entries that this rule selects.
    Keys(KeyReplicationRule),
    /// The plugin files that go with the keys of this replication rule. A key below `lictor/plugins/` selects the
    /// version of a plugin. If the rule replicates such a key, the file of that version must be copied too.
    Plugins(KeyReplicationRule),
    /// The tokens, policies and roles of a datacenter.
    Acl(String),
    /// The config entries and intentions of a datacenter.
    Entries(String),
}

#[derive(Clone, Default)]
struct ReplicationProgress {
    /// The source datacenter's index up to which everything is replicated.
    index: u64,
    /// The node IDs of the source datacenter's servers at the time that `index` was received.
    servers: BTreeSet<Arc<str>>,
    /// The time when the replica may have started to fall behind; `None` while it is known to be up to date.
    behind_since: Option<Instant>,
    /// The lag at `behind_since`, which an earlier leader has recorded.
    earlier_lag: Duration,
    /// When a response of the source last showed that the replica was up to date.
    current_at: Option<Instant>,
    /// The records that conflict with local ones. They are retried after each local change.
    skipped: SkippedRecords,
    /// Whether the source has omitted keys because the replication token cannot read them. Stays set until all data is
    /// fetched again.
    filtered: bool,
    /// The last error.
    error: String,
    /// The number of consecutive failures.
    failures: u32,
    /// The time of the last success.
    succeeded_ms: Option<UnixMs>,
    failed_ms: Option<UnixMs>,
}

/// The progress of a replication task, for operators.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProgressView {
    /// `keys`, `plugins`, `acl` or `entries`.
    pub kind: &'static str,
    /// The source datacenter.
    pub datacenter: String,
    /// The key prefix in the source datacenter.
    pub source: String,
    /// The key prefix in this datacenter.
    pub destination: String,
    /// The source datacenter's index up to which everything is replicated.
    pub index: u64,
    /// How long the local copy may have been out of date; zero while it is up to date.
    pub behind_ms: u64,
    /// Whether some keys of the source are not replicated because the replication token cannot read them.
    #[serde(rename = "FilteredByACLs")]
    pub filtered: bool,
    /// The last error; empty while replication works.
    pub error: String,
    /// The time of the last success.
    #[serde(skip)]
    pub succeeded_ms: Option<UnixMs>,
    /// The time of the last failure.
    #[serde(skip)]
    pub failed_ms: Option<UnixMs>,
}

impl ReplicatedData {
    fn source_datacenter(&self) -> &str {
        match self {
            ReplicatedData::Keys(rule) | ReplicatedData::Plugins(rule) => &rule.datacenter,
            ReplicatedData::Acl(datacenter) | ReplicatedData::Entries(datacenter) => datacenter,
        }
    }

    /// The request for all replicated data.
    fn full_fetch_request(&self) -> Call {
        match self {
            ReplicatedData::Keys(rule) => {
                Call::get(format!("/v1/kv/{}", escape_path(&rule.source))).with("recurse", "")
            }
            ReplicatedData::Plugins(_) => Call::get("/v1/plugins"),
            ReplicatedData::Acl(_) => Call::get("/v1/internal/acl/records"),
            ReplicatedData::Entries(_) => Call::get("/v1/internal/config/records"),
        }
    }

    /// The collections of the replicated records; none for keys and plugins.
    fn collections(&self) -> &'static [Collection] {
        match self {
            ReplicatedData::Keys(_) | ReplicatedData::Plugins(_) => &[],
            ReplicatedData::Acl(_) => records::ACL_COLLECTIONS,
            ReplicatedData::Entries(_) => records::CONFIG_ENTRY_COLLECTIONS,
        }
    }

    /// Identifies the task in the replicated state.
    fn name(&self) -> String {
        format!("{} {}", self.source_datacenter(), self.full_fetch_request().path)
    }
}

impl Replication {
    /// Configures replication. `rules` selects the keys to replicate. `acl_from` names the source datacenter for ACLs,
    /// and `entries_from` names the source datacenter for config entries.
    pub fn new(rules: Vec<KeyReplicationRule>, acl_from: Option<&str>, entries_from: Option<&str>) -> Replication {
        let acl = acl_from.map(|datacenter| ReplicatedData::Acl(datacenter.to_owned()));
        let entries = entries_from.map(|datacenter| ReplicatedData::Entries(datacenter.to_owned()));
        let plugins: Vec<_> = rules
            .iter()
            .filter(|rule| rule.can_replicate_plugin_version_keys())
            .cloned()
            .map(ReplicatedData::Plugins)
            .collect();
        let all = acl.into_iter().chain(entries).chain(rules.into_iter().map(ReplicatedData::Keys)).chain(plugins);
        Replication { copies: all.map(|what| ReplicationTask { what, progress: Mutex::default() }).collect() }
    }

    /// Whether nothing is replicated.
    pub fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    /// Tests the connections to the sources, so that [`Replication::progress`] knows of one that has just gone silent.
    pub async fn probe_sources(&self, wan: &Wan) {
        let sources = BTreeSet::from_iter(self.copies.iter().map(|copy| copy.what.source_datacenter()));
        let probes = join_all(sources.into_iter().map(|datacenter| wan.probe_datacenter(datacenter)));
        let _ = tokio::time::timeout(SOURCE_PROBE_TIMEOUT, probes).await;
    }

    /// The progress of each task, in configuration order.
    pub fn progress(&self, wan: &Wan) -> Vec<ProgressView> {
        self.copies.iter().map(|copy| copy.progress_view(wan)).collect()
    }

    /// The progress of ACL replication, if it is enabled.
    pub fn acl_progress(&self, wan: &Wan) -> Option<ProgressView> {
        self.copies.iter().find(|copy| matches!(copy.what, ReplicatedData::Acl(_))).map(|copy| copy.progress_view(wan))
    }

    /// The datacenter that config entries are replicated from, if any.
    pub fn config_entry_source_datacenter(&self) -> Option<&str> {
        self.copies.iter().find_map(|copy| match &copy.what {
            ReplicatedData::Entries(datacenter) => Some(datacenter.as_str()),
            ReplicatedData::Keys(_) | ReplicatedData::Plugins(_) | ReplicatedData::Acl(_) => None,
        })
    }

    /// Replicates whenever this server is the leader, for as long as the future is polled.
    pub async fn run(self: Arc<Self>, scope: LeaderScope, deps: Deps) {
        if self.copies.is_empty() {
            return;
        }
        let deps = Arc::new(deps);
        let replicate = |leader: Leader| {
            let mut copying = JoinSet::new();
            for place in 0..self.copies.len() {
                let all = Arc::clone(&self);
                let deps = Arc::clone(&deps);
                let leader = leader.clone();
                copying.spawn_boxed(async move { all.copies[place].run_with_restarts(&deps, &leader).await });
            }
            copying.join_all()
        };
        scope.run(replicate).await;
    }
}

impl ReplicationTask {
    fn progress_view(&self, wan: &Wan) -> ProgressView {
        let mut progress = self.progress().clone();
        // A blocking query that has not returned proves nothing while its connection is silent.
        if progress.behind_since.is_none() && wan.is_datacenter_silent(self.what.source_datacenter()) {
            (progress.behind_since, progress.error) = (progress.current_at, "the source does not respond".to_owned());
        }
        let ReplicationProgress { index, behind_since, earlier_lag, filtered, error, succeeded_ms, failed_ms, .. } =
            progress;
        let behind = behind_since.map_or(Duration::ZERO, |since| since.elapsed() + earlier_lag);
        let (kind, source, destination) = match &self.what {
            ReplicatedData::Keys(rule) => ("keys", rule.source.clone(), rule.destination().to_owned()),
            ReplicatedData::Plugins(rule) => ("plugins", rule.source.clone(), rule.source.clone()),
            ReplicatedData::Acl(_) => ("acl", String::new(), String::new()),
            ReplicatedData::Entries(_) => ("entries", String::new(), String::new()),
        };
        ProgressView {
            kind,
            datacenter: self.what.source_datacenter().to_owned(),
            source,
            destination,
            index,
            behind_ms: u64::try_from(behind.as_millis()).unwrap_or(u64::MAX),
            filtered,
            error,
            succeeded_ms,
            failed_ms,
        }
    }

    fn progress(&self) -> parking_lot::MutexGuard<'_, ReplicationProgress> {
        self.progress.lock()
    }

    async fn run_with_restarts(&self, deps: &Deps, leader: &Leader) {
        loop {
            // Restart replication after a snapshot restore, because the restore discards everything that was replicated
            // after the snapshot was taken.
            let restored = deps.store.watch(&[Topic::Everything]);
            let succeeded_ms = deps.store.read(|state| outage::last_current_ms(state, &self.what.name()));
            let earlier_lag =
                Duration::from_millis(succeeded_ms.map_or(0, |at| deps.env.clock.wall_ms().saturating_sub(at)));
            *self.progress() = ReplicationProgress {
                behind_since: Some(Instant::now()),
                earlier_lag,
                succeeded_ms,
                ..ReplicationProgress::default()
            };
            tokio::select! {
                biased;
                () = restored => {}
                // Restart replication when the replication token changes, because the new token may be allowed to read
                // different keys.
                () = deps.access.wait_for_token_change(TokenPurpose::Replication) => {}
                never = self.replicate_with_backoff(deps, leader) => match never {},
            }
        }
    }

    async fn replicate_with_backoff(&self, deps: &Deps, leader: &Leader) -> Infallible {
        let mut backoff = BACKOFF;
        loop {
            match self.replicate_next_change(deps, leader).await {
                Ok(()) => {
                    backoff.reset();
                    self.record_outage(deps, leader).await;
                }
                Err(error) => {
                    self.record_failure(error, deps.env.clock.wall_ms());
                    self.record_outage(deps, leader).await;
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Stores the start or the end of a lasting failure. A failed write is repeated after the next attempt.
    async fn record_outage(&self, deps: &Deps, leader: &Leader) {
        let since_ms = match *self.progress() {
            ReplicationProgress { failures: 1..FAILURES_BEFORE_OUTAGE, .. } => return,
            ReplicationProgress { behind_since, succeeded_ms, .. } => behind_since.and(succeeded_ms),
        };
        let task = self.what.name();
        let Some(op) = deps.store.read(|state| outage::update_op(state, &task, since_ms)) else { return };
        match leader.write_documents(vec![op]).await {
            Ok(_) if since_ms.is_some() => tracing::info!(task, "stored the start of a replication outage"),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "could not store the replication status"),
        }
    }

    fn record_failure(&self, error: String, now_ms: UnixMs) {
        let mut progress = self.progress();
        progress.failures += 1;
        progress.failed_ms = Some(now_ms);
        progress.behind_since = progress.current_at.or(progress.behind_since);
        progress.error = error;
    }

    /// Waits for the next change and replicates it.
    async fn replicate_next_change(&self, deps: &Deps, leader: &Leader) -> Result<(), String> {
        let ReplicationProgress { index: from, servers: known, error, .. } = self.progress().clone();
        if from == 0 {
            // The request summarizes the local replicas, so all earlier writes must be applied.
            leader.barrier().await.map_err(|error| error.to_string())?;
        }
        // After a failure, use a non-blocking query. Otherwise the progress would keep showing the error until the
        // source changes again.
        let conflict = self.progress().skipped.error();
        let blocks = error == conflict.as_deref().unwrap_or_default();
        let (index, news, is_partial) = tokio::select! {
            biased;
            fetched = self.fetch_changes(deps, from, blocks) => fetched?,
            () = self.wait_until_a_conflict_ends(deps), if conflict.is_some() => {
                self.fetch_changes(deps, from, false).await?
            }
            // A new server can answer before the WAN pool lists it.
            () = deps.wan.wait_for_new_server(self.what.source_datacenter(), &known), if from > 0 => {
                self.progress().index = 0;
                return Ok(());
            }
        };
        let servers = deps.wan.server_ids(self.what.source_datacenter());
        if from > 0 && !servers.is_subset(&known) {
            // The source datacenter has new servers, which may belong to a new cluster with unrelated indexes. Reset
            // the index, so that the next query fetches all data for a full comparison.
            self.progress().index = 0;
            return Ok(());
        }
        if index != from || conflict.is_some() {
            self.progress().behind_since.get_or_insert_with(Instant::now);
            // Wait until the writes of earlier leaders are applied, before comparing the local state with the source.
            leader.term.barrier(ReadMode::Quorum).await.map_err(|error| error.to_string())?;
            self.apply_changes(deps, leader, &news, is_partial).await?;
        }
        let mut progress = self.progress();
        if let Some(error) = progress.skipped.error() {
            let failed_ms = Some(deps.env.clock.wall_ms());
            *progress = ReplicationProgress { index, servers, error, failed_ms, failures: 0, ..progress.clone() };
            return Ok(());
        }
        let succeeded_ms = Some(deps.env.clock.wall_ms());
        let filtered = is_partial || progress.filtered && !KeyChanges::is_full_listing(&news);
        if filtered && !progress.filtered {
            tracing::warn!(datacenter = %self.what.source_datacenter(), path = %self.what.full_fetch_request().path, "some keys are not replicated \
                because the replication token (acl.tokens.replication) or the site policy does not grant \
                read access to them");
        }
        *progress = ReplicationProgress {
            index,
            filtered,
            servers,
            succeeded_ms,
            failed_ms: progress.failed_ms,
            current_at: Some(Instant::now()),
            ..ReplicationProgress::default()
        };
        Ok(())
    }

    /// Brings the local state up to date with a response of the source.
    async fn apply_changes(&self, deps: &Deps, leader: &Leader, news: &Bytes, is_partial: bool) -> Result<(), String> {
        let (commands, skipped) = match &self.what {
            ReplicatedData::Plugins(rule) => return plugins::replicate_plugins(deps, leader, rule, news).await,
            ReplicatedData::Keys(rule) => {
                let mut news = serde_json::from_slice::<KeyChanges>(news).map_err(|_| DECODE_ERROR)?;
                news.is_partial = is_partial;
                let commands = rule.plan_writes(news, &deps.store.snapshot()).map_err(|error| error.to_string())?;
                (commands, SkippedRecords::default())
            }
            ReplicatedData::Acl(_) | ReplicatedData::Entries(_) => {
                self.plan_record_writes(deps, RecordChanges::decode(news).map_err(|_| DECODE_ERROR)?)
            }
        };
        for command in commands {
            write_command(leader, command).await?;
        }
        self.progress().skipped = skipped;
        Ok(())
    }

    fn plan_record_writes(&self, deps: &Deps, news: RecordChanges) -> (Vec<Command>, SkippedRecords) {
        let news = news.with_retry_of(&self.progress().skipped);
        let direction = Direction { from: self.what.source_datacenter(), to: &deps.datacenter };
        records::plan_writes(news, self.what.collections(), direction, &deps.store.snapshot())
    }

    /// Waits until a local change lets one of the skipped records be written.
    async fn wait_until_a_conflict_ends(&self, deps: &Deps) {
        let topics: Vec<Topic> = self.what.collections().iter().copied().map(Topic::documents).collect();
        let mut changed = deps.store.watch(&topics);
        while self.plan_record_writes(deps, RecordChanges::default()).0.is_empty() {
            (&mut changed).await;
        }
    }

    /// Fetches the source's changes after index `from`. Returns the new index, the response body, and whether ACLs
    /// filtered the body. Waits for a change if `blocks` is true and `from` is not zero.
    async fn fetch_changes(&self, deps: &Deps, from: u64, blocks: bool) -> Result<(u64, Bytes, bool), String> {
        let mut call = self.what.full_fetch_request().with("since", from.to_string());
        if from == 0 && !self.what.collections().is_empty() {
            let summary = ReplicaSummary::of_replicas(
                &deps.store.snapshot(),
                self.what.collections(),
                self.what.source_datacenter(),
            );
            call = call.with("summary", summary.to_string());
        }
        let call = if blocks { call.blocking(from, BLOCKING_QUERY_WAIT) } else { call };
        let response = get_from_source(deps, self.what.source_datacenter(), &call).await?;
        let index = response.headers.get(&names::INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
        if index != Some(from) {
            // A large change takes long to arrive over a thin link.
            self.progress().behind_since.get_or_insert_with(Instant::now);
        }
        let is_partial = response.headers.contains_key(&names::RESULTS_FILTERED_BY_ACLS);
        let status = response.status;
        let body = response.body.collect_limited(RESPONSE_BYTES_MAX).await?;
        match (status, index) {
            (StatusCode::OK, Some(index)) => Ok((index, body, is_partial)),
            (StatusCode::OK, None) => Err("the source datacenter's response has no X-Consul-Index header".to_owned()),
            (status, _) if is_unknown_token(status, &body) && matches!(self.what, ReplicatedData::Acl(_)) => {
                Err(format!(
                    "{status}: ACL not found: replace acl.tokens.replication. If `lictor init` has set up this \
                 datacenter, run `lictor join -wan` with a new invitation from the primary"
                ))
            }
            (status, _) => Err(format!("{status}: {}", String::from_utf8_lossy(&body).trim_end())),
        }
    }
}

/// Sends a request to the source with the configured replication token. If there is none, or the source does not know
/// it, uses the token that the primary has created for this datacenter.
async fn get_from_source(deps: &Deps, datacenter: &str, call: &Call) -> Result<Response, String> {
    let configured = deps.access.token_without_default_fallback(TokenPurpose::Replication);
    let issued = deps.store.read(|state| replication_secret(state, &deps.datacenter));
    let first = configured.or_else(|| issued.clone()).unwrap_or_else(|| deps.access.token(TokenPurpose::Replication));
    let second = issued.filter(|issued| *issued != first);
    let response = get_with_token(deps, datacenter, call, first).await?;
    match second {
        Some(token) if is_unknown_token(response.status, response.body_bytes()) => {
            get_with_token(deps, datacenter, call, token).await
        }
        _ => Ok(response),
    }
}

fn is_unknown_token(status: StatusCode, body: &[u8]) -> bool {
    Rejection::classify(status.as_u16(), body) == Rejection::UnknownToken
}

async fn get_with_token(deps: &Deps, datacenter: &str, call: &Call, token: String) -> Result<Response, String> {
    let path = call.target();
    let uri = path.parse().map_err(|_| format!("invalid replication path {path:?}"))?;
    let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None);
    let request = request.map_err(|error| error.to_string())?;
    let request = Request { authorizer: Authorizer::new(token), ..request };
    deps.wan
        .send_remote_http(RemoteTarget::Datacenter(datacenter), &request, false)
        .await
        .map_err(|error| error.to_string())
}

async fn write_command(leader: &Leader, command: Command) -> Result<(), String> {
    let applied = leader.propose(command).await;
    match applied.map_err(|error| error.to_string())?.reply {
        Reply::TxnRefused(failures) => Err(failures.first().map(|failure| failure.what.clone()).unwrap_or_default()),
        Reply::Refused(refusal) => Err(Refusal::to_string(&refusal)),
        Reply::Done | Reply::Bool(_) | Reply::Txn(_) => Ok(()),
    }
}
