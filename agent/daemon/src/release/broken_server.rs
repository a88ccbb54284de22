//! Runs the [`Updater`] over a repair connection, so that a server that cannot start or has no leader still gets
//! signed releases. Such a server takes no turn with the others, and proves and confirms nothing.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use agent_core::acl::{Access, Resource};
use agent_fleet::release_files::FileStore;
use agent_fleet::repair::RepairLink;
use agent_fleet_records::applied::confirmation::ConfirmationTimeout;
use agent_fleet_records::applied::limits::HubPermissions;
use agent_fleet_records::release::ReleasePart;
use agent_fleet_rules::release::{ConnectionTestResponse, ReleaseAssignment, RestartLockResult, UpdateAction, Updater};
use agent_fleet_rules::repair::OfferedReleases;
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use tokio::sync::Notify;
use tokio::time::sleep_until;

use super::ReleaseInstaller;
use super::installation::{DiskReleaseInstaller, open_installation};
use super::source::PackageSource;
use super::updater::UpdaterDependencies;
use crate::config::Config;

/// Returns when the connection fails.
pub(crate) async fn update_broken_server(link: &RepairLink, config: Arc<Config>, env: &Env, restart: &Arc<Notify>) {
    let allowed = HubPermissions::new(config.wan.fleet.hub_policy.as_deref());
    let may_write = |part: &ReleasePart| allowed.require(Access::Write, Resource::Key(part.key()), "").is_ok();
    if config.release_keys.is_empty() || !ReleasePart::ALL.iter().all(may_write) {
        return pending().await;
    }
    let restart = Arc::clone(restart);
    let opened =
        spawn_blocking(move || (open_installation(&config, restart), FileStore::new(config.data_dir.as_deref()))).await;
    let Ok((Ok((installer, UpdaterDependencies { node, launch, record, .. })), store)) = opened else {
        return pending().await;
    };
    // The agent's own updater ends a trial that has yet to prove itself.
    if record.trial.as_ref().is_some_and(|trial| !trial.has_reached_hub()) {
        return pending().await;
    }
    let mut task = Task { updater: Updater::new(node, launch, record, env.now()), installer, link, store, env };
    let mut offered = link.wait_for_releases(String::new()).await;
    while let Some(OfferedReleases { digest, revision, releases }) = offered {
        let timeout = ConfirmationTimeout::default().duration();
        task.updater.set_assignment(
            ReleaseAssignment { revision, timeout, releases, ..ReleaseAssignment::default() },
            env.now(),
        );
        offered = tokio::select! {
            biased;
            next = link.wait_for_releases(digest) => next,
            never = task.run(timeout) => match never {},
        };
    }
}

struct Task<'a> {
    updater: Updater,
    installer: Arc<DiskReleaseInstaller>,
    link: &'a RepairLink,
    store: FileStore,
    env: &'a Env,
}

impl Task<'_> {
    async fn run(&mut self, timeout: Duration) -> Infallible {
        let Task { updater, installer, link, store, env } = self;
        let mut logged = None;
        loop {
            let problem = updater.status(env.now()).problem;
            if std::mem::replace(&mut logged, problem.clone()) != problem
                && let Some((_, reason)) = problem
            {
                tracing::warn!(reason, "release: the node cannot run its assigned releases");
            }
            match updater.step(env.now()) {
                UpdateAction::Wait(Some(until)) => sleep_until(env.to_tokio_instant(until)).await,
                UpdateAction::Wait(None) => pending().await,
                UpdateAction::Stage(candidate) => {
                    let in_use = updater.releases_in_use();
                    // A failure shows as a lack of space, if it matters.
                    let _ = installer.run_file_operation(move |directory| directory.keep_only(&in_use)).await;
                    let result = match installer.install_files(PackageSource::Hub(link, store), &candidate).await {
                        Ok(_) => installer.run_config_validation(&candidate.selection, timeout).await,
                        Err(error) => Err(error),
                    };
                    updater.record_staging_result(result, env.now());
                }
                UpdateAction::TestConnection { revision, .. } => {
                    let restarts = link.restart_permission(revision).await;
                    updater.record_connection_test(
                        restarts.map(|restarts| ConnectionTestResponse {
                            restarts,
                            is_stable: false,
                            has_own_connection: false,
                        }),
                        env.now(),
                    );
                }
                UpdateAction::AcquireRestartLock => updater.record_lock_result(RestartLockResult::Acquired, env.now()),
                UpdateAction::FreeRestartLock => updater.record_unlock_result(true, env.now()),
                UpdateAction::Store(record) => {
                    let result = installer.store(*record).await.map_err(|error| error.to_string());
                    updater.record_disk_write_result(result, env.now());
                }
                UpdateAction::Restart => {
                    tracing::info!("release: restarting the agent with a release from the repair connection");
                    installer.restart();
                    pending::<!>().await;
                }
            }
        }
    }
}
