//! Replicates keys, plugins, ACLs and config entries from other datacenters. Runs only on the leader.
//!
//! Each source has a task that watches it with a blocking query and writes the changes that `agent_core::replication`
//! plans. The replicated index is held only in memory, so a new leader starts with a full comparison.

mod plugins;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use agent_api::Call;
use agent_compat::go::escape_path;
use agent_core::plugin::signature::PublicKey;
use agent_core::replication::keys::{KeyChanges, Rule};
use agent_core::replication::records;
use agent_core::state::tables::{Collection, UnixMs};
use agent_core::state::{Command, Refusal, Reply, State};
use agent_core::store::Store;
use agent_core::wan::target::RemoteTarget;
use agent_core::watch::Topic;
use agent_http::message::authorize::Authorizer;
use agent_http::message::response::names;
use agent_http::message::{Request, Response};
use agent_raft::{Consensus, ReadMode};
use agent_runtime::env::Env;
use agent_runtime::telemetry::Metrics;
use bytes::Bytes;
use hyper::header::HeaderMap;
use hyper::{Method, StatusCode};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::acl::{AccessControl, TokenUse};
use crate::leader::levels::FeatureLevels;
use crate::leader::propose::propose;
use crate::wan::Wan;

/// How long a question waits for a change.
const WAIT: Duration = Duration::from_secs(600);

/// The largest answer that is taken, in bytes.
const BYTES_MAX: usize = 64 << 20;

/// The pauses after failures: each is twice the one before.
const PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// The failure in a row that the log tells of.
const FAILURES_TOLD: u32 = 3;

/// Why an answer is not copied.
const UNREAD: &str = "could not decode the source datacenter's response";

/// What replication works with.
pub struct Deps {
    /// The outside world.
    pub env: Env,
    /// The replicated state.
    pub store: Arc<Store>,
    /// How it is changed.
    pub consensus: Consensus,
    /// What the agents of the data centre understand.
    pub levels: Arc<FeatureLevels>,
    /// Where it is counted.
    pub metrics: Arc<Metrics>,
    /// The agent's tokens: other data centres are asked by that for replication.
    pub access: Arc<AccessControl>,
    /// Reaches other data centres.
    pub wan: Arc<Wan>,
    /// The keys in `plugin_trust`.
    pub plugin_trust: Vec<PublicKey>,
}

/// What is copied, and how far that is.
#[derive(Default)]
pub struct Replication {
    copies: Vec<Copy>,
}

struct Copy {
    what: What,
    progress: Mutex<Progress>,
}

/// What is copied.
enum What {
    /// Keys.
    Keys(Rule),
    /// The plugin files that those keys select.
    Plugins(Rule),
    /// Tokens, policies and roles of a data centre.
    Acl(String),
    /// Configuration entries of a data centre, and intentions with them.
    Entries(String),
}

#[derive(Clone, Default)]
struct Progress {
    /// The index of the other data centre up to which everything is here.
    index: u64,
    /// The node IDs of the source's servers when it returned `index`.
    servers: BTreeSet<Arc<str>>,
    /// Since when something may be missing here; `None` while everything is known to be here.
    behind_since: Option<Instant>,
    /// Whether ACLs have hidden keys since the last full comparison.
    filtered: bool,
    /// Why it does not go on.
    error: String,
    /// How often in a row it did not.
    failures: u32,
    /// When it last went on, and when it last did not.
    succeeded_ms: Option<UnixMs>,
    failed_ms: Option<UnixMs>,
}

/// How far a copy is, for operators.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ProgressView {
    /// `keys`, `plugins`, `acl` or `entries`.
    pub kind: &'static str,
    /// Where it comes from.
    pub datacenter: String,
    /// What keys begin with there.
    pub source: String,
    /// What they begin with here.
    pub destination: String,
    /// Everything up to this index of the other data centre is here.
    pub index: u64,
    /// For how long something may have been missing here; zero while everything is here.
    pub behind_ms: u64,
    /// Whether the source has keys that the replication token may not read, and that are therefore not replicated.
    #[serde(rename = "FilteredByACLs")]
    pub filtered: bool,
    /// Why it does not go on; empty while it does.
    pub error: String,
    /// When it last went on.
    #[serde(skip)]
    pub succeeded_ms: Option<UnixMs>,
    /// When it last did not.
    #[serde(skip)]
    pub failed_ms: Option<UnixMs>,
}

impl What {
    fn datacenter(&self) -> &str {
        match self {
            What::Keys(rule) | What::Plugins(rule) => &rule.datacenter,
            What::Acl(datacenter) | What::Entries(datacenter) => datacenter,
        }
    }

    /// The request for all replicated data.
    fn call(&self) -> Call {
        match self {
            What::Keys(rule) => Call::get(format!("/v1/kv/{}", escape_path(&rule.source))).with("recurse", ""),
            What::Plugins(_) => Call::get("/v1/plugins"),
            What::Acl(_) => Call::get("/v1/internal/acl/records"),
            What::Entries(_) => Call::get("/v1/internal/config/records"),
        }
    }

    /// The writes that are missing here.
    fn plan(&self, (news, is_partial): (&[u8], bool), state: &State) -> Result<Vec<Command>, String> {
        match self {
            What::Keys(rule) => {
                let mut news = serde_json::from_slice::<KeyChanges>(news).map_err(|_| UNREAD)?;
                news.is_partial = is_partial;
                rule.plan(news, state)
            }
            // Their commands depend on downloads: see `plugins`.
            What::Plugins(_) => Ok(Vec::new()),
            What::Acl(datacenter) => Self::plan_records(news, records::ACCESS, datacenter, state),
            What::Entries(datacenter) => Self::plan_records(news, records::ENTRIES, datacenter, state),
        }
    }

    fn plan_records(
        news: &[u8],
        collections: &[Collection],
        datacenter: &str,
        state: &State,
    ) -> Result<Vec<Command>, String> {
        let news = postcard::from_bytes(news).map_err(|_| UNREAD)?;
        let (commands, in_the_way) = records::plan(news, collections, datacenter, state);
        for name in in_the_way {
            tracing::warn!(
                %datacenter,
                "cannot replicate {name} from the source datacenter because a local record has the same name: \
                rename one of the two records"
            );
        }
        Ok(commands)
    }
}

impl Replication {
    /// Copies keys by these rules, and access control and configuration entries from the data centres that are named, once it runs.
    pub fn new(rules: Vec<Rule>, acl_from: Option<&str>, entries_from: Option<&str>) -> Replication {
        let acl = acl_from.map(|datacenter| What::Acl(datacenter.to_owned()));
        let entries = entries_from.map(|datacenter| What::Entries(datacenter.to_owned()));
        let plugins: Vec<_> = rules.iter().filter(|rule| rule.covers_plugins()).cloned().map(What::Plugins).collect();
        let all = acl.into_iter().chain(entries).chain(rules.into_iter().map(What::Keys)).chain(plugins);
        Replication { copies: all.map(|what| Copy { what, progress: Mutex::default() }).collect() }
    }

    /// How far each copy is, in the order of the configuration.
    pub fn progress(&self) -> Vec<ProgressView> {
        self.copies.iter().map(Copy::view).collect()
    }

    /// How far that of access control is, if there is one.
    pub fn acl(&self) -> Option<ProgressView> {
        self.copies.iter().find(|copy| matches!(copy.what, What::Acl(_))).map(Copy::view)
    }

    /// The data centre that has the configuration entries of this one, if another one has.
    pub fn entries_from(&self) -> Option<&str> {
        self.copies.iter().find_map(|copy| match &copy.what {
            What::Entries(datacenter) => Some(datacenter.as_str()),
            What::Keys(_) | What::Plugins(_) | What::Acl(_) => None,
        })
    }

    /// Copies whenever this server leads, for as long as it is polled.
    pub async fn run(self: Arc<Self>, deps: Deps) {
        if self.copies.is_empty() {
            return;
        }
        let deps = Arc::new(deps);
        loop {
            let leadership = deps.consensus.leadership();
            let mut copying = JoinSet::new();
            if leadership.is_self {
                for place in 0..self.copies.len() {
                    let (all, deps) = (Arc::clone(&self), Arc::clone(&deps));
                    copying.spawn(async move { all.copies[place].follow(&deps).await });
                }
            }
            deps.consensus.leadership_changed(&leadership).await;
        }
    }
}

impl Copy {
    fn view(&self) -> ProgressView {
        let Progress { index, behind_since, filtered, error, succeeded_ms, failed_ms, .. } = self.progress().clone();
        let behind = behind_since.map_or(Duration::ZERO, |since| since.elapsed());
        let (kind, source, destination) = match &self.what {
            What::Keys(rule) => ("keys", rule.source.clone(), rule.destination().to_owned()),
            What::Plugins(rule) => ("plugins", rule.source.clone(), rule.source.clone()),
            What::Acl(_) => ("acl", String::new(), String::new()),
            What::Entries(_) => ("entries", String::new(), String::new()),
        };
        ProgressView {
            kind,
            datacenter: self.what.datacenter().to_owned(),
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

    fn progress(&self) -> std::sync::MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn follow(&self, deps: &Deps) {
        loop {
            // Also after a restore: what was copied since that snapshot is gone.
            let restored = deps.store.watch(&[Topic::Everything]);
            *self.progress() = Progress { behind_since: Some(Instant::now()), ..Progress::default() };
            tokio::select! {
                biased;
                () = restored => {}
                // Another token may read other keys.
                () = deps.access.token_changed(TokenUse::Replication) => {}
                never = self.go_on(deps) => match never {},
            }
        }
    }

    async fn go_on(&self, deps: &Deps) -> Infallible {
        let mut pause = PAUSES[0];
        loop {
            match self.step(deps).await {
                Ok(()) => pause = PAUSES[0],
                Err(error) => {
                    self.failed(error, deps.env.clock.wall_ms());
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSES[1]);
                }
            }
        }
    }

    fn failed(&self, error: String, now_ms: UnixMs) {
        let mut progress = self.progress();
        progress.failures += 1;
        // A link that is being opened or has just ended is there again in a moment.
        if progress.failures == FAILURES_TOLD {
            let (datacenter, path) = (self.what.datacenter(), self.what.call().path);
            tracing::warn!(%datacenter, %path, %error, "replication from another datacenter is failing");
        }
        progress.failed_ms = Some(now_ms);
        progress.behind_since.get_or_insert_with(Instant::now);
        progress.error = error;
    }

    /// Waits for the next change, and copies it.
    async fn step(&self, deps: &Deps) -> Result<(), String> {
        let Progress { index: from, servers: known, failures, .. } = self.progress().clone();
        // A blocking query would report the last failure until the source changes again.
        let (index, news, is_partial) = self.ask(deps, from, failures == 0).await?;
        let servers = deps.wan.server_ids(self.what.datacenter());
        if from > 0 && !servers.is_subset(&known) {
            // New servers may be a new cluster, in which the index means something else.
            self.progress().index = 0;
            return Ok(());
        }
        if index != from {
            self.progress().behind_since.get_or_insert_with(Instant::now);
            // What earlier leaders wrote is to be seen first.
            deps.consensus.barrier(ReadMode::Quorum).await.map_err(|error| error.to_string())?;
            for command in self.what.plan((&news, is_partial), &deps.store.snapshot())? {
                write(deps, command).await?;
            }
            if let What::Plugins(rule) = &self.what {
                plugins::copy(deps, rule, &news).await?;
            }
        }
        let mut progress = self.progress();
        if progress.failures >= FAILURES_TOLD {
            tracing::info!(datacenter = %self.what.datacenter(), path = %self.what.call().path, "replication from another datacenter has resumed");
        }
        let succeeded_ms = Some(deps.env.clock.wall_ms());
        let filtered = is_partial || progress.filtered && !KeyChanges::is_reset(&news);
        if filtered && !progress.filtered {
            tracing::warn!(datacenter = %self.what.datacenter(), path = %self.what.call().path, "some keys are not replicated \
                because the replication token (acl.tokens.replication) or the site policy does not grant \
                read access to them");
        }
        *progress =
            Progress { index, filtered, servers, succeeded_ms, failed_ms: progress.failed_ms, ..Progress::default() };
        Ok(())
    }

    /// What has changed there after an index: the new index, the answer, and whether that leaves out what the token may not see.
    /// Waits for a change if it `blocks`, unless the index is zero.
    async fn ask(&self, deps: &Deps, from: u64, blocks: bool) -> Result<(u64, Bytes, bool), String> {
        let call = self.what.call().with("since", from.to_string());
        let call = if blocks { call.blocking(from, WAIT) } else { call };
        let response = get(deps, self.what.datacenter(), &call).await?;
        let index = response.headers.get(&names::INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
        let is_partial = response.headers.contains_key(&names::FILTERED);
        let status = response.status;
        let body = response.body.whole_within(BYTES_MAX).await?;
        match (status, index) {
            (StatusCode::OK, Some(index)) => Ok((index, body, is_partial)),
            (StatusCode::OK, None) => Err("the source datacenter's response has no X-Consul-Index header".to_owned()),
            (status, _) => Err(format!("{status}: {}", String::from_utf8_lossy(&body).trim_end())),
        }
    }
}

/// Sends a request to the source with the replication token.
async fn get(deps: &Deps, datacenter: &str, call: &Call) -> Result<Response, String> {
    let path = call.target();
    let uri = path.parse().map_err(|_| format!("invalid replication path {path:?}"))?;
    let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Bytes::new(), None);
    let request = request.map_err(|error| error.to_string())?;
    let request = Request { authorizer: Authorizer::new(deps.access.token(TokenUse::Replication)), ..request };
    deps.wan.http(RemoteTarget::Datacenter(datacenter), &request, false).await.map_err(|error| error.to_string())
}

async fn write(deps: &Deps, command: Command) -> Result<(), String> {
    let applied = propose(&deps.consensus, &deps.levels, &deps.metrics, command).await;
    match applied.map_err(|error| error.to_string())?.reply {
        Reply::TxnRefused(failures) => Err(failures.first().map(|failure| failure.what.clone()).unwrap_or_default()),
        Reply::Refused(refusal) => Err(Refusal::to_string(&refusal)),
        Reply::Done | Reply::Bool(_) | Reply::Txn(_) => Ok(()),
    }
}
