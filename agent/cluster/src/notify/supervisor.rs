//! Records the names of this server's `notify` blocks in the replicated state. On the leader, also starts and stops one
//! task per block, and deletes the state of notifiers that no server declares.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::alert::declared_notifiers::{self, UnusedNotifierCleanup};
use agent_core::alert::settings::NotifierDeclarations;
use agent_core::level::ALERTS_LEVEL;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_raft::{Consensus, Leadership};
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::Metrics;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Notifiers, runner};
use crate::leader::levels::FeatureLevels;
use crate::wan::fleet::Fleet;
use crate::{Server, ServerError};

/// The delay after a failed read or write of the replicated state.
pub(super) const RAFT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often the leader checks whether the replicated list of notifiers has entries from servers that are no longer
/// Raft members.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);

/// The dependencies of a server's notifiers.
pub struct Deps {
    /// The notifiers.
    pub notifiers: Arc<Notifiers>,
    /// The hub's fleet of sites. Notifiers read the sites' states from it.
    pub fleet: Arc<Fleet>,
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
    /// The feature level.
    pub levels: Arc<FeatureLevels>,
    /// The metrics registry, which counts and times writes.
    pub metrics: Arc<Metrics>,
}

impl Deps {
    pub(super) fn as_server(&self) -> Server<'_> {
        let Deps { datacenter, env, store, consensus, levels, metrics, .. } = self;
        Server { datacenter, env, store, consensus, levels, metrics }
    }
}

/// The state of one leadership term. Dropping the value stops the term's notifier tasks.
#[derive(Default)]
struct LeadershipTerm {
    leadership: Leadership,
    runners: BTreeMap<String, JoinSet<()>>,
    cleanup: UnusedNotifierCleanup,
}

/// Supervises this server's notifiers until the future is dropped. Records the names of the `notify` blocks in the
/// replicated state. On the leader, also runs one task per block.
pub async fn run(deps: Deps) {
    let deps = Arc::new(deps);
    let mut reloaded = deps.notifiers.declared.subscribe();
    let mut recorded =
        deps.store.watch(&[Topic::document(Collection::Alert, declared_notifiers::NOTIFIER_LIST_DOCUMENT_ID)]);
    let mut term = LeadershipTerm::default();
    loop {
        let declared = Arc::clone(&reloaded.borrow_and_update());
        let leadership = deps.consensus.leadership();
        if term.leadership != leadership {
            term = LeadershipTerm { leadership: leadership.clone(), ..LeadershipTerm::default() };
        }
        term.runners.retain(|name, _| declared.contains_key(name));
        deps.notifiers.activity().progress.retain(|name, _| term.runners.contains_key(name));
        deps.notifiers.activity().blocked = None;
        let work = async {
            while let Err(error) = term.reconcile_notifiers(&deps, &declared).await {
                tracing::debug!(%error, "could not update the replicated list of notifiers; retrying");
                sleep(RAFT_RETRY_DELAY).await;
            }
            let has_state = !declared.is_empty()
                || deps.store.read(|state| state.last_document_change_index(Collection::Alert) > 0);
            tokio::select! {
                biased;
                () = &mut recorded => {}
                () = sleep(CLEANUP_INTERVAL), if leadership.is_self && has_state => {}
            }
        };
        tokio::select! {
            biased;
            _ = deps.consensus.wait_for_leadership_change(&leadership) => {}
            _ = reloaded.changed() => {}
            () = work => {}
        }
    }
}

impl LeadershipTerm {
    /// Brings the notifiers in line with `declared`, this server's `notify` blocks. Each block declares one notifier.
    ///
    /// Records the blocks' names in the replicated state. On the leader, also starts a task for each notifier. If no
    /// server has a block for a notifier any more, the leader deletes that notifier's stored state.
    ///
    /// The future is safe to cancel, because every write is a check-and-set.
    async fn reconcile_notifiers(
        &mut self,
        deps: &Arc<Deps>,
        declared: &NotifierDeclarations,
    ) -> Result<(), ServerError> {
        if !deps.levels.has_reached(ALERTS_LEVEL) {
            if declared.is_empty() {
                return Ok(());
            }
            wait_for_alerts_feature_level(deps).await;
        }
        if declared.is_empty() && deps.store.read(|state| state.last_document_change_index(Collection::Alert) == 0) {
            return Ok(());
        }
        deps.as_server().barrier().await?;
        let names = || declared.keys().cloned().collect();
        // Record the names of this server's `notify` blocks before starting their tasks. Otherwise the next leader
        // could consider the notifiers unused, and delete their queued messages.
        while let Some(op) = deps
            .store
            .read(|state| declared_notifiers::declare_notifiers_op(state, &deps.node_id, &deps.node_name, names()))
        {
            deps.as_server().write_documents(vec![op]).await?;
        }
        if !self.leadership.is_self {
            return Ok(());
        }
        for (name, settings) in declared {
            self.runners.entry(name.clone()).or_insert_with(|| {
                let mut task = JoinSet::new();
                task.spawn_boxed(runner::run(
                    Arc::clone(deps),
                    name.clone(),
                    settings.clone(),
                    self.leadership.clone(),
                ));
                task
            });
        }
        loop {
            let members = deps.consensus.servers().into_iter().map(|server| server.id).collect();
            let ops: Vec<DocumentOp> = self.cleanup.plan_next_step(deps.env.now(), &deps.store.snapshot(), &members);
            if ops.is_empty() {
                return Ok(());
            }
            deps.as_server().write_documents(ops).await?;
        }
    }
}

async fn wait_for_alerts_feature_level(deps: &Deps) {
    while let Err(older) = deps.levels.try_reach_level(ALERTS_LEVEL).await {
        let reason = format!(
            "notifiers start when every server runs lictor 0.7 and every client agent runs 0.6 or later; waiting for {}",
            older.agents.join(", ")
        );
        if deps.notifiers.activity().blocked.replace(reason.clone()).as_ref() != Some(&reason) {
            tracing::warn!("{reason}");
        }
        // Wait with a timeout, so that the loop regularly refreshes the list of outdated agents in the warning.
        let _ = tokio::time::timeout(CLEANUP_INTERVAL, deps.levels.wait_for_level(ALERTS_LEVEL)).await;
    }
    deps.notifiers.activity().blocked = None;
}
