//! The task that performs the actions of a node's [`Updater`], and publishes its status for the site's report.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::{MemberIdentity, roster};
use agent_core::backoff::Backoff;
use agent_core::digest::Digest;
use agent_core::leader::reconcile::GossipPresence;
use agent_core::level::Level;
use agent_endpoints::fleet::release::contact_hub;
use agent_endpoints::{Api, ServerApi};
use agent_fleet_records::release::SelectedReleases;
use agent_fleet_rules::release::{
    AcceptedReleases, LaunchParameters, NodeProperties, ReleaseAssignment, ReleaseRecord, RestartCoordinator,
    RestartDecision, RestartLockResult, StagingError, UpdateAction, Updater, ops_to_free_restart_lock,
};
use agent_gossip::Tags;
use agent_runtime::env::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

const FETCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));

/// The updater's access to a node's files and agent process. The simulator has its own implementation.
pub trait ReleaseInstaller: Send + Sync {
    /// Installs the files of the releases in `candidate`, and checks within `timeout` that they can run. Must be
    /// cancel-safe.
    fn stage<'a>(
        &'a self,
        api: &'a Arc<Api>,
        candidate: &'a AcceptedReleases,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), StagingError>>;

    /// Installs the files of `releases` that are missing or damaged, and returns whether there were any. Must be
    /// cancel-safe.
    fn fetch<'a>(
        &'a self,
        api: &'a Arc<Api>,
        releases: &'a AcceptedReleases,
    ) -> BoxFuture<'a, Result<bool, StagingError>>;

    /// Replaces the record atomically and durably.
    fn store(&self, record: ReleaseRecord) -> BoxFuture<'_, io::Result<()>>;

    /// Deletes the files of every release that is not in `releases`.
    fn keep_only<'a>(&'a self, api: &'a Arc<Api>, releases: Vec<Digest>) -> BoxFuture<'a, ()>;

    /// Stops the agent without leaving the cluster, and restarts it. The stored release record determines which binary
    /// and config fragment run next.
    fn restart(&self);
}

/// The dependencies and initial state of an agent process's updater.
pub struct UpdaterDependencies {
    /// The interface for installing release files, storing the release record and restarting the agent.
    pub installation: Arc<dyn ReleaseInstaller>,
    /// What the node knows about itself.
    pub node: NodeProperties,
    /// The binary and the config fragment that this process was started with, and why they were selected.
    pub launch: LaunchParameters,
    /// The node's release record, as read from disk.
    pub record: ReleaseRecord,
}

impl UpdaterDependencies {
    /// Sets the release name and the feature level in the agent's gossip identity. While a release is unconfirmed, the
    /// agent advertises only the feature level of its previous version, so that the datacenter's feature level does not
    /// rise.
    pub(crate) fn update_gossip_identity(&self, identity: &mut MemberIdentity) {
        identity.release = self.launch.selection.name();
        identity.level = advertised_feature_level(&self.node, &self.record);
    }
}

fn advertised_feature_level(node: &NodeProperties, record: &ReleaseRecord) -> Level {
    let previous = record.trial.as_ref().map(|trial| trial.compatibility.level);
    previous.unwrap_or(Level::MAX).min(node.compatibility.level)
}

/// Watches `assignments` and applies each new assignment to the node. Runs until the future is dropped.
pub(crate) async fn run_updater(
    api: Arc<Api>,
    deps: UpdaterDependencies,
    identity: MemberIdentity,
    mut assignments: watch::Receiver<Option<ReleaseAssignment>>,
) {
    let UpdaterDependencies { installation, node, launch, record } = deps;
    let running = launch.selection.clone();
    let updater = Updater::new(node.clone(), launch, record, api.env.now());
    let mut task = UpdaterTask {
        api,
        installation,
        node,
        identity,
        updater,
        turns: RestartCoordinator::default(),
        kept: None,
        running,
        fetched: Vec::new(),
    };
    let mut assigned = None;
    let mut was_waiting = false;
    loop {
        let latest = assignments.borrow_and_update().clone();
        if let Some(assignment) = latest.filter(|latest| assigned.as_ref() != Some(latest)) {
            task.updater.set_assignment(assigned.insert(assignment).clone(), task.api.env.now());
        }
        let action = task.updater.step(task.api.env.now());
        task.publish_status(assigned.as_ref());
        let is_waiting = task.updater.waits_for_maintenance_window(task.api.env.now());
        if !std::mem::replace(&mut was_waiting, is_waiting) && is_waiting {
            tracing::info!("release: waiting for the maintenance window to restart");
        }
        let is_interruptible = matches!(action, UpdateAction::Wait(_) | UpdateAction::Stage(_));
        tokio::select! {
            biased;
            Ok(()) = assignments.changed(), if is_interruptible => {}
            () = Box::pin(task.perform_action(action, assigned.as_ref())) => {}
        }
    }
}

struct UpdaterTask {
    api: Arc<Api>,
    installation: Arc<dyn ReleaseInstaller>,
    node: NodeProperties,
    identity: MemberIdentity,
    updater: Updater,
    turns: RestartCoordinator,
    /// The releases that the last cleanup preserved.
    kept: Option<Vec<Digest>>,
    /// The releases that this process runs.
    running: SelectedReleases,
    /// The releases whose files are known to be complete since the last cleanup.
    fetched: Vec<SelectedReleases>,
}

impl UpdaterTask {
    async fn perform_action(&mut self, action: UpdateAction, assigned: Option<&ReleaseAssignment>) {
        let api = Arc::clone(&self.api);
        match action {
            UpdateAction::Wait(until) => {
                // Clean up only once the node knows which releases the hub has assigned. Until then, a directory that
                // looks unused may hold a release that is installed but not started yet.
                if assigned.is_some() {
                    self.remove_unused_releases().await;
                }
                tokio::select! {
                    biased;
                    () = sleep_until(api.env.to_tokio_instant(until.unwrap_or_default())), if until.is_some() => {}
                    never = self.fetch_files() => match never {},
                }
            }
            UpdateAction::Stage(candidate) => {
                self.remove_unused_releases().await;
                let timeout = assigned.map(|assignment| assignment.timeout).unwrap_or_default();
                let result = self.installation.stage(&api, &candidate, timeout).await;
                match &result {
                    Ok(()) => tracing::info!("release: installed {}", candidate.selection.description()),
                    Err(error) => tracing::warn!("release: {} {error}", candidate.selection.description()),
                }
                self.updater.record_staging_result(result, api.env.now());
            }
            UpdateAction::TestConnection { revision, opens_connection } => {
                let contact = contact_hub(&api, revision, opens_connection).await;
                self.updater.record_connection_test(contact, api.env.now());
            }
            UpdateAction::AcquireRestartLock => {
                let Api::Server(server) = &*api else { unreachable!("only servers take turns") };
                let result = try_acquire_restart_lock(server, &mut self.turns).await.unwrap_or(RestartLockResult::Busy);
                self.updater.record_lock_result(result, api.env.now());
            }
            UpdateAction::FreeRestartLock => {
                let Api::Server(server) = &*api else { unreachable!("only servers take turns") };
                self.updater.record_unlock_result(free_restart_lock(server).await, api.env.now());
            }
            UpdateAction::Store(record) => self.store_release_record(*record).await,
            UpdateAction::Restart => {
                let ReleaseRecord { trial, confirmed, .. } = self.updater.stored_record();
                let next = trial.as_ref().map_or(confirmed, |trial| &trial.selection);
                tracing::info!("release: restarting the agent with {}", next.description());
                self.installation.restart();
                pending().await
            }
        }
    }

    /// Downloads announced releases, and replaces damaged files of the running ones.
    async fn fetch_files(&mut self) -> Infallible {
        for releases in self.updater.releases_to_fetch() {
            let mut backoff = FETCH_BACKOFF;
            let title = releases.selection.description();
            while !self.fetched.contains(&releases.selection) {
                match self.installation.fetch(&self.api, &releases).await {
                    Ok(true) if releases.selection == self.running => {
                        tracing::warn!("release: restarting the agent, because files of {title} were damaged");
                        self.installation.restart();
                    }
                    Ok(true) => tracing::info!("release: downloaded {title} ahead of the maintenance window"),
                    Ok(false) => {}
                    Err(error @ StagingError::Unusable(_)) => tracing::warn!("release: {title} {error}"),
                    Err(error) => {
                        tracing::warn!("release: {title} {error}");
                        sleep(backoff.next_delay()).await;
                        continue;
                    }
                }
                self.fetched.push(releases.selection.clone());
            }
        }
        pending().await
    }

    async fn remove_unused_releases(&mut self) {
        let releases = self.updater.releases_in_use();
        if self.kept.as_ref() != Some(&releases) {
            self.installation.keep_only(&self.api, releases.clone()).await;
            self.fetched.retain(|it| it.releases().all(|release| releases.contains(&release.id)));
            self.kept = Some(releases);
        }
    }

    async fn store_release_record(&mut self, record: ReleaseRecord) {
        let before = self.updater.stored_record().clone();
        let result = self.installation.store(record.clone()).await.map_err(|error| error.to_string());
        let is_proven = |record: &ReleaseRecord| record.trial.as_ref().is_some_and(|trial| trial.has_reached_hub());
        match (&result, &record.trial) {
            (Err(error), _) => tracing::warn!(%error, "release: could not store the state of the releases"),
            (Ok(()), Some(trial)) if trial.has_reached_hub() && !is_proven(&before) => {
                tracing::info!("release: proven, {} has reached the hub", trial.selection.description());
            }
            (Ok(()), None) if before.trial.is_some_and(|trial| trial.selection == record.confirmed) => {
                tracing::info!("release: confirmed {}", record.confirmed.description());
                self.advertise_feature_level(advertised_feature_level(&self.node, &record)).await;
            }
            (Ok(()), _) => {}
        }
        self.updater.record_disk_write_result(result, self.api.env.now());
    }

    async fn advertise_feature_level(&mut self, level: Level) {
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

    fn publish_status(&self, assigned: Option<&ReleaseAssignment>) {
        let status = self.updater.status(self.api.env.now());
        if let Api::Server(server) = &*self.api {
            server.fleet.receiver.set_settled_releases(assigned.filter(|_| status.is_settled).map(|it| it.revision));
        }
        let status = Some(status);
        self.api.site_node.update_status.send_if_modified(|last| {
            let [old, new] = [&*last, &status].map(|status| status.as_ref().and_then(|it| it.problem.as_ref()));
            if let Some((_, detail)) = new.filter(|_| old != new) {
                tracing::warn!(reason = detail, "release: the node cannot run its assigned releases");
            }
            std::mem::replace(last, status.clone()) != status
        });
    }
}

/// Tries to acquire the restart lock, which lets only one of the site's servers restart at a time. Returns `None` if
/// the site has no leader.
async fn try_acquire_restart_lock(api: &ServerApi, turns: &mut RestartCoordinator) -> Option<RestartLockResult> {
    api.server().barrier().await.ok()?;
    let members = roster::servers_in_datacenter(&api.gossip.roster(), &api.identity.datacenter);
    let is_up = |id: &str| members.iter().any(|it| it.server.id == id && it.server.presence == GossipPresence::Alive);
    let voters = api.consensus.servers().into_iter().filter(|server| server.voter);
    let voters: Vec<(String, bool)> = voters.map(|server| (server.node, is_up(&server.id))).collect();
    Some(match api.store.read(|state| turns.decide_restart(state, &api.identity.node_name, &voters, api.env.now())) {
        RestartDecision::Take(ops) if api.server().write_documents(ops.clone()).await.ok()? => {
            RestartLockResult::Acquired
        }
        RestartDecision::Take(_) | RestartDecision::Wait => RestartLockResult::Busy,
        RestartDecision::Unsafe(down) => RestartLockResult::Unsafe(down),
    })
}

/// Frees the restart lock if this server holds it. Returns `true` only if the server is known not to hold the lock
/// afterwards.
async fn free_restart_lock(api: &ServerApi) -> bool {
    if api.server().barrier().await.is_err() {
        return false;
    }
    let ops = api.store.read(|state| ops_to_free_restart_lock(state, &api.identity.node_name));
    ops.is_empty() || api.server().update_documents(ops).await.is_ok()
}
