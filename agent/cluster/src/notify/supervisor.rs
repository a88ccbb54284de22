//! Records the names of this server's `notify` blocks in the replicated state. On the leader, also starts and stops one
//! task per block, and deletes the state of notifiers that no server declares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::state::alerts::NOTIFIER_LIST_DOCUMENT_ID;
use agent_core::state::tables::{Check, Collection, DocumentOp};
use agent_core::store::{Store, Watch};
use agent_core::watch::Topic;
use agent_monitor_rules::alert::AlertSource;
use agent_monitor_rules::alert::declared_notifiers::{self, UnusedNotifierCleanup};
use agent_monitor_rules::alert::settings::NotifierDeclarations;
use agent_monitor_rules::node_status::SharedFinding;
use agent_raft::Consensus;
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::Metrics;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Notifiers, runner};
use crate::leader::levels::FeatureLevels;
use crate::leader::{Leader, LeaderScope};
use crate::rpc::Pool;
use crate::{Server, ServerError};

/// The delay after a failed read or write of the replicated state.
pub(super) const RAFT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the leader checks whether the replicated list of notifiers has entries from servers that are no longer
/// Raft members.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// What notifiers watch besides the replicated state: a hub's sites, and the statuses of this datacenter's nodes.
pub trait SiteSource: Send + Sync + 'static {
    /// The rules that turn the states of sites into alerts.
    type Alerts: AlertSource + Send;

    /// Returns a receiver that is notified when a site's report or connection changes.
    fn site_changes(&self) -> watch::Receiver<u64>;

    /// Gives `alerts` the current state of every site, or of none unless `watches_sites`.
    fn refresh_sites(&self, alerts: &mut Self::Alerts, watches_sites: bool);

    /// Returns a receiver that is notified when the status of a node changes.
    fn node_status_changes(&self) -> watch::Receiver<()>;

    /// Returns the checks of the failed services that nodes keep out of the catalog.
    fn withdrawn_checks(&self) -> Vec<Check>;

    /// Returns the findings of this datacenter's agents.
    fn findings(&self) -> Vec<SharedFinding>;
}

/// The dependencies of a server's notifiers.
pub struct Deps {
    /// The notifiers.
    pub notifiers: Arc<Notifiers>,
    /// This server's node ID.
    pub node_id: String,
    /// This server's node name.
    pub node_name: String,
    /// The local datacenter.
    pub datacenter: String,
    /// The clock and the source of randomness.
    pub env: Env,
    /// This server's copy of the state.
    pub store: Arc<Store>,
    /// The Raft node.
    pub consensus: Consensus,
    /// The connections to the other servers.
    pub servers: Pool,
    /// The feature level.
    pub levels: Arc<FeatureLevels>,
    /// The metrics registry, which counts and times writes.
    pub metrics: Arc<Metrics>,
}

impl Deps {
    fn as_server(&self) -> Server<'_> {
        let Deps { datacenter, env, store, consensus, levels, metrics, .. } = self;
        Server { datacenter, env, store, consensus, levels, metrics }
    }
}

/// Supervises this server's notifiers until the future is dropped.
pub async fn run(deps: Deps, sites: Arc<impl SiteSource>) {
    let scope = LeaderScope::new(&deps.consensus, &deps.levels, &deps.metrics);
    let deps = Arc::new(deps);
    let lead = async {
        loop {
            scope.run_for_one_term(|leader| run_notifiers(&deps, &sites, leader)).await;
            deps.notifiers.activity().progress.clear();
        }
    };
    tokio::join!(keep_names_recorded(&deps), lead);
}

fn watch_recorded_names(deps: &Deps) -> Watch {
    deps.store.watch(&[Topic::document(Collection::Alert, NOTIFIER_LIST_DOCUMENT_ID)])
}

fn has_alert_state(deps: &Deps) -> bool {
    deps.store.read(|state| state.last_document_change_index(Collection::Alert) > 0)
}

/// Returns the operation that records the names of this server's `notify` blocks, unless they are recorded.
fn op_to_record_names(deps: &Deps, declared: &NotifierDeclarations) -> Option<DocumentOp> {
    let rules = declared.iter().map(|(name, settings)| (name.clone(), settings.into())).collect();
    deps.store.read(|state| declared_notifiers::declare_notifiers_op(state, &deps.node_id, &deps.node_name, rules))
}

async fn keep_names_recorded(deps: &Deps) {
    let mut reloaded = deps.notifiers.declared.subscribe();
    let mut recorded = watch_recorded_names(deps);
    loop {
        let declared = Arc::clone(&reloaded.borrow_and_update());
        let work = async {
            while let Err(error) = record_names(deps, &declared).await {
                tracing::debug!(%error, "could not update the replicated list of notifiers; retrying");
                sleep(RAFT_RETRY_DELAY).await;
            }
            (&mut recorded).await;
        };
        tokio::select! {
            biased;
            _ = reloaded.changed() => {}
            () = work => {}
        }
    }
}

/// The future is safe to cancel, because every write is a check-and-set.
async fn record_names(deps: &Deps, declared: &NotifierDeclarations) -> Result<(), ServerError> {
    if declared.is_empty() && !has_alert_state(deps) {
        return Ok(());
    }
    deps.as_server().barrier().await?;
    while let Some(op) = op_to_record_names(deps, declared) {
        deps.as_server().write_documents(vec![op]).await?;
    }
    Ok(())
}

/// Runs one task for each `notify` block, and deletes the state of notifiers that no server declares.
async fn run_notifiers(deps: &Arc<Deps>, sites: &Arc<impl SiteSource>, leader: Leader) {
    let mut reloaded = deps.notifiers.declared.subscribe();
    let mut recorded = watch_recorded_names(deps);
    let mut runners = BTreeMap::new();
    let mut cleanup = UnusedNotifierCleanup::default();
    let mut is_reloaded = false;
    loop {
        let declared = Arc::clone(&reloaded.borrow_and_update());
        let all = deps.store.read(|state| declared_notifiers::with_notifiers_of_other_servers(state, &declared));
        runners.retain(|name: &String, _| all.contains_key(name));
        deps.notifiers.activity().progress.retain(|name, _| runners.contains_key(name));
        // Start the tasks only after their names are recorded. Otherwise the next leader could consider the notifiers
        // unused, and delete their queued messages.
        if has_alert_state(deps) && op_to_record_names(deps, &declared).is_none() {
            for (name, settings) in all {
                let (current, _task) = runners.entry(name.clone()).or_insert_with(|| {
                    let current = watch::Sender::new(settings.clone());
                    let mut task = JoinSet::new();
                    task.spawn_boxed(runner::run(
                        Arc::clone(deps),
                        Arc::clone(sites),
                        name,
                        current.subscribe(),
                        leader.clone(),
                    ));
                    (current, task)
                });
                if is_reloaded || *current.borrow() != settings {
                    current.send_replace(settings);
                }
            }
            is_reloaded = false;
            let members = deps.consensus.servers().into_iter().map(|server| server.id).collect();
            let ops = cleanup.plan_next_step(deps.env.now(), &deps.store.snapshot(), &members);
            if !ops.is_empty() {
                if let Err(error) = leader.write_documents(ops).await {
                    tracing::debug!(%error, "could not delete the state of an unused notifier; retrying");
                    sleep(RAFT_RETRY_DELAY).await;
                }
                continue;
            }
        }
        tokio::select! {
            biased;
            _ = reloaded.changed() => is_reloaded = true,
            () = &mut recorded => {}
            () = sleep(CLEANUP_INTERVAL), if has_alert_state(deps) => {}
        }
    }
}
