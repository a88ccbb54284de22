//! The task that performs the actions of a node's [`Updater`], and publishes its status for the site's report.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::{MemberIdentity, roster};
use agent_core::digest::Digest;
use agent_core::fleet::release::{
    Action, Assignment, Candidate, Launch, NodeFacts, Record, StageError, TurnDecision, TurnQueue, TurnResult, Updater,
    end_turn_ops,
};
use agent_core::leader::reconcile::Presence;
use agent_core::level::Level;
use agent_endpoints::fleet::release::contact_hub;
use agent_endpoints::{Api, ServerApi};
use agent_gossip::Tags;
use agent_runtime::env::BoxFuture;
use tokio::sync::watch;
use tokio::time::sleep_until;

/// The updater's access to a node's files and agent process. The simulator has its own implementation.
pub trait Installation: Send + Sync {
    /// Installs the candidate's files, and checks within `timeout` that they can run. Must be cancel-safe.
    fn stage<'a>(
        &'a self,
        api: &'a Arc<Api>,
        candidate: &'a Candidate,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), StageError>>;

    /// Replaces the record atomically and durably.
    fn store(&self, record: Record) -> BoxFuture<'_, io::Result<()>>;

    /// Deletes the files of every release that is not in `releases`.
    fn keep_only<'a>(&'a self, api: &'a Arc<Api>, releases: Vec<Digest>) -> BoxFuture<'a, ()>;

    /// Stops the agent without leaving the cluster, and restarts it with the releases that the stored record selects.
    fn restart(&self);
}

/// The dependencies and initial state of an agent process's updater.
pub struct UpdateDependencies {
    /// The node's files and process.
    pub installation: Arc<dyn Installation>,
    /// What the node knows about itself.
    pub node: NodeFacts,
    /// The releases that this process runs.
    pub launch: Launch,
    /// The stored record.
    pub record: Record,
}

impl UpdateDependencies {
    /// Adds the running releases to the agent's gossip identity. During a trial, the agent advertises only the feature
    /// level of its previous version, so that the datacenter's feature level does not rise.
    pub(crate) fn describe(&self, identity: &mut MemberIdentity) {
        identity.release = self.launch.selection.name();
        identity.level = advertised_feature_level(&self.node, &self.record);
    }
}

fn advertised_feature_level(node: &NodeFacts, record: &Record) -> Level {
    let previous = record.trial.as_ref().map(|trial| trial.compatibility.level);
    previous.unwrap_or(Level::MAX).min(node.compatibility.level)
}

/// Watches `assignments` and applies each new assignment to the node. Runs until the future is dropped.
pub(crate) async fn run_updater(
    api: Arc<Api>,
    deps: UpdateDependencies,
    identity: MemberIdentity,
    mut assignments: watch::Receiver<Option<Assignment>>,
) {
    let UpdateDependencies { installation, node, launch, record } = deps;
    let updater = Updater::new(node.clone(), launch, record, api.env.now());
    let mut task = UpdaterTask { api, installation, node, identity, updater, turns: TurnQueue::default(), kept: None };
    let (mut assigned, mut was_waiting) = (None, false);
    loop {
        let latest = assignments.borrow_and_update().clone();
        if let Some(assignment) = latest.filter(|latest| assigned.as_ref() != Some(latest)) {
            task.updater.assign(assigned.insert(assignment).clone(), task.api.env.now());
        }
        let action = task.updater.step(task.api.env.now());
        task.publish_status();
        let is_waiting = task.updater.waits_for_window(task.api.env.now());
        if !std::mem::replace(&mut was_waiting, is_waiting) && is_waiting {
            tracing::info!("release: waiting for the maintenance window to restart");
        }
        let is_interruptible = matches!(action, Action::Wait(_) | Action::Stage(_));
        tokio::select! {
            biased;
            Ok(()) = assignments.changed(), if is_interruptible => {}
            () = Box::pin(task.perform(action, assigned.as_ref())) => {}
        }
    }
}

struct UpdaterTask {
    api: Arc<Api>,
    installation: Arc<dyn Installation>,
    node: NodeFacts,
    identity: MemberIdentity,
    updater: Updater,
    turns: TurnQueue,
    /// The releases that the last cleanup preserved.
    kept: Option<Vec<Digest>>,
}

impl UpdaterTask {
    async fn perform(&mut self, action: Action, assigned: Option<&Assignment>) {
        let api = Arc::clone(&self.api);
        match action {
            Action::Wait(until) => {
                // Clean up only once the assignment is known. Until then, an unrecognized directory may belong to a
                // staged release.
                if assigned.is_some() {
                    self.remove_unused_releases().await;
                }
                match until {
                    Some(until) => sleep_until(api.env.deadline(until)).await,
                    None => pending().await,
                }
            }
            Action::Stage(candidate) => {
                self.remove_unused_releases().await;
                let timeout = assigned.map(|assignment| assignment.timeout).unwrap_or_default();
                let result = self.installation.stage(&api, &candidate, timeout).await;
                match &result {
                    Ok(()) => tracing::info!("release: installed {}", candidate.selection.title()),
                    Err(error) => tracing::warn!("release: {} {error}", candidate.selection.title()),
                }
                self.updater.record_staging(result, api.env.now());
            }
            Action::Test { revision, opens_connection } => {
                let contact = contact_hub(&api, revision, opens_connection).await;
                self.updater.record_test(contact, api.env.now());
            }
            Action::TakeTurn => {
                let Api::Server(server) = &*api else { unreachable!("only servers take turns") };
                let result = take_turn(server, &mut self.turns).await.unwrap_or(TurnResult::Busy);
                self.updater.record_turn(result, api.env.now());
            }
            Action::EndTurn => {
                let Api::Server(server) = &*api else { unreachable!("only servers take turns") };
                self.updater.record_end_of_turn(end_turn(server).await, api.env.now());
            }
            Action::Store(record) => self.store(*record).await,
            Action::Restart => {
                let Record { trial, confirmed, .. } = self.updater.stored_record();
                let next = trial.as_ref().map_or(confirmed, |trial| &trial.selection);
                tracing::info!("release: restarting the agent with {}", next.title());
                self.installation.restart();
                pending().await
            }
        }
    }

    async fn remove_unused_releases(&mut self) {
        let releases = self.updater.releases_in_use();
        if self.kept.as_ref() != Some(&releases) {
            self.installation.keep_only(&self.api, releases.clone()).await;
            self.kept = Some(releases);
        }
    }

    async fn store(&mut self, record: Record) {
        let before = self.updater.stored_record().clone();
        let result = self.installation.store(record.clone()).await.map_err(|error| error.to_string());
        let is_proven = |record: &Record| record.trial.as_ref().is_some_and(|trial| trial.is_proven());
        match (&result, &record.trial) {
            (Err(error), _) => tracing::warn!(%error, "release: could not store the state of the releases"),
            (Ok(()), Some(trial)) if trial.is_proven() && !is_proven(&before) => {
                tracing::info!("release: proven, {} has reached the hub", trial.selection.title());
            }
            (Ok(()), None) if before.trial.is_some_and(|trial| trial.selection == record.confirmed) => {
                tracing::info!("release: confirmed {}", record.confirmed.title());
                self.advertise_level(advertised_feature_level(&self.node, &record)).await;
            }
            (Ok(()), _) => {}
        }
        self.updater.record_storing(result, self.api.env.now());
    }

    async fn advertise_level(&mut self, level: Level) {
        if std::mem::replace(&mut self.identity.level, level) == level {
            return;
        }
        if let Api::Server(server) = &*self.api {
            server.levels.advertise_level(level);
        } else if let Ok(tags) = Tags::new(self.identity.tags()) {
            // This fails only while the agent shuts down.
            let _ = self.api.gossip.set_tags(tags).await;
        }
    }

    fn publish_status(&self) {
        let status = Some(self.updater.status(self.api.env.now()));
        self.api.update_status.send_if_modified(|last| {
            let [old, new] = [&*last, &status].map(|status| status.as_ref().and_then(|it| it.problem.as_ref()));
            if let Some((_, detail)) = new.filter(|_| old != new) {
                tracing::warn!(reason = ?detail, "release: the node cannot run its assigned releases");
            }
            std::mem::replace(last, status.clone()) != status
        });
    }
}

/// Tries to acquire this server's turn in the rolling update of the site's servers. Returns `None` if the site has no
/// leader.
async fn take_turn(api: &ServerApi, turns: &mut TurnQueue) -> Option<TurnResult> {
    api.server().barrier().await.ok()?;
    let members = roster::servers_in_datacenter(&api.gossip.roster(), &api.identity.datacenter);
    let is_up = |id: &str| members.iter().any(|it| it.server.id == id && it.server.presence == Presence::Alive);
    let voters = api.consensus.servers().into_iter().filter(|server| server.voter);
    let voters: Vec<(String, bool)> = voters.map(|server| (server.node, is_up(&server.id))).collect();
    Some(match api.store.read(|state| turns.decide(state, &api.identity.node_name, &voters, api.env.now())) {
        TurnDecision::Take(ops) if api.server().write_documents(ops.clone()).await.ok()? => TurnResult::Taken,
        TurnDecision::Take(_) | TurnDecision::Wait => TurnResult::Busy,
        TurnDecision::Unsafe(down) => TurnResult::Unsafe(down),
    })
}

/// Releases this server's turn in the rolling update. Returns `true` only if the server is known to hold no turn
/// afterwards.
async fn end_turn(api: &ServerApi) -> bool {
    if api.server().barrier().await.is_err() {
        return false;
    }
    let ops = api.store.read(|state| end_turn_ops(state, &api.identity.node_name));
    ops.is_empty() || api.server().update_documents(ops).await.is_ok()
}
