//! Decides what a process does when its agent cannot start.
//!
//! A site's server stays, so that the hub can reach it, and tries again. So does a confirmed release for a while,
//! because an old installed supervisor gives up on it within seconds. Any other process exits, unless its host lacks
//! a configured address. It then waits for that address.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_cluster::gossip;
use agent_compat::goflag::ParsedFlags;
use agent_core::backoff::Backoff;
use agent_fleet_rules::release::LaunchMode;
use agent_runtime::crash_guard;
use agent_runtime::dial::is_local;
use agent_runtime::env::ListenAddress;
use agent_runtime::notify::ServiceManager;
use agent_runtime::task::spawn_blocking;
use rustix::process::Signal;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::AgentError;
use super::main_loop::ExitReason;
use super::signals::{Signals, wait_as_ready_service};
use crate::config::{self, LoadedConfig};
use crate::release::handover::Handover;
use crate::repair::Repair;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Each attempt reads all Raft data, and damage does not pass.
const BACKOFF_FOR_DATA: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));

/// After this time, the supervisor gets to count the failure, because the release may be its cause.
const RELEASE_PATIENCE: Duration = Duration::from_secs(60);

/// After this time, a fallback or a release on trial that cannot start either makes way for the confirmed release.
const FALLBACK_PATIENCE: Duration = Duration::from_secs(10 * 60);

/// After this many crashes during startup, each further attempt is delayed by [`DELAY_AFTER_CRASHES`].
const CRASHED_STARTS_MAX: u32 = 5;
const DELAY_AFTER_CRASHES: Duration = Duration::from_secs(120);

/// Why the agent has not started.
pub(super) struct StartFailure {
    pub message: String,
    /// Whether the stored data may be the cause, as opposed to the configuration or the host.
    pub concerns_data: bool,
}

impl StartFailure {
    pub fn of_data(error: impl ToString) -> StartFailure {
        StartFailure { message: error.to_string(), concerns_data: true }
    }

    pub fn of_setup(message: String) -> StartFailure {
        StartFailure { message, concerns_data: false }
    }
}

impl From<AgentError> for StartFailure {
    fn from(error: AgentError) -> StartFailure {
        let concerns_data = match &error {
            AgentError::Disk(_) | AgentError::Raft(_) | AgentError::Tls(_) => true,
            AgentError::Gossip(error) => matches!(error, gossip::StartError::Keyring(_)),
            AgentError::Listen { .. } | AgentError::Dns(_) | AgentError::Audit(_) | AgentError::Definitions(_) => false,
        };
        StartFailure { message: error.to_string(), concerns_data }
    }
}

/// The attempts of one process.
pub(super) struct StartRetries<'a> {
    pub given: &'a ParsedFlags,
    pub loaded: &'a LoadedConfig,
    pub manager: &'a ServiceManager,
    pub restart: &'a Notify,
    pub repair: Option<&'a Repair>,
    pub began: Instant,
    pub failures: u32,
}

impl StartRetries<'_> {
    /// Gives the hub time to act on a server whose start crashes the process. Returns `Some` if the process must end.
    pub async fn wait_after_crashes(&self, signals: &mut Signals) -> Option<ExitReason> {
        let is_trial = Handover::current().is_some_and(|handover| handover.launch.mode == LaunchMode::Trial);
        let repair = self.repair.filter(|_| crash_guard::crashed_starts() >= CRASHED_STARTS_MAX && !is_trial)?;
        repair.report_failed_start("the process crashes or is killed at every start", true).await.then_some(())?;
        self.wait(DELAY_AFTER_CRASHES, signals).await
    }

    /// Waits for the next attempt. Returns `Ok(Some(_))` or the failure if the process must end instead.
    pub async fn wait_after(
        &mut self,
        StartFailure { message, concerns_data }: StartFailure,
        signals: &mut Signals,
    ) -> Result<Option<ExitReason>, String> {
        // A site's client agent restores its damaged files before the second attempt.
        if concerns_data && self.failures == 0 && self.repair.is_none() && self.loaded.config.fleet.invitation.is_some()
        {
            self.failures = 1;
            return Ok(None);
        }
        self.manager.notify_status(&format!("The agent cannot start: {message}"));
        let launch = Handover::current().map(|handover| handover.launch.clone()).unwrap_or_default();
        // A release on trial may be the one that permits the repair.
        let is_excused = match self.repair {
            Some(repair) if concerns_data && self.began.elapsed() < FALLBACK_PATIENCE => {
                repair.has_data_failed_before().await
            }
            _ => false,
        };
        let is_reachable = match self.repair {
            _ if launch.mode == LaunchMode::Trial && !is_excused => return Err(message),
            Some(repair) => repair.report_failed_start(&message, concerns_data).await,
            None => false,
        };
        let has_fallback = launch.selection.name().is_some();
        let stays = is_reachable && (concerns_data || !has_fallback || launch.has_damaged_files);
        if !stays && !has_fallback {
            let address = self.missing_address().ok_or(message)?;
            return Ok(self.wait_for_address(address, signals).await);
        }
        if !stays && self.began.elapsed() >= RELEASE_PATIENCE {
            return Err(message);
        }
        if launch.mode != LaunchMode::Confirmed && self.began.elapsed() >= FALLBACK_PATIENCE {
            return Ok(Some(ExitReason::Restart));
        }
        let delay =
            if concerns_data && stays { BACKOFF_FOR_DATA } else { BACKOFF }.delay_after_doublings(self.failures);
        self.failures = self.failures.saturating_add(1);
        if self.failures.is_power_of_two() {
            tracing::error!(error = %message, "Error starting agent; retrying");
        }
        Ok(self.wait(delay, signals).await)
    }

    /// An address to listen on that the host does not have yet, or that is still tentative.
    fn missing_address(&self) -> Option<IpAddr> {
        let config = &self.loaded.config;
        let of_api = config.network.http.iter().chain(&config.network.https).filter_map(|address| match address {
            ListenAddress::Tcp(address) => Some(address),
            ListenAddress::Unix(_) => None,
        });
        let of_clients = of_api.chain(&config.network.dns).map(SocketAddr::ip);
        [config.network.bind].into_iter().chain(config.gossip.bind).chain(of_clients).find(|it| !is_local(*it))
    }

    /// Returns `Some` if the process must end.
    async fn wait_for_address(&self, address: IpAddr, signals: &mut Signals) -> Option<ExitReason> {
        let message = format!(
            "waiting until this host has the address {address}. If that address is wrong, correct bind_addr, \
             client_addr or addresses"
        );
        tracing::warn!("{message}");
        self.manager.notify_status(&format!("The agent is {message}"));
        while !is_local(address) {
            if let Some(end) = self.wait(ADDRESS_POLL_INTERVAL, signals).await {
                return Some(end);
            }
        }
        None
    }

    async fn wait(&self, delay: Duration, signals: &mut Signals) -> Option<ExitReason> {
        tokio::select! {
            biased;
            signal = signals.next() => if matches!(signal, Signal::INT | Signal::TERM) { return Some(ExitReason::Stopped) },
            () = self.restart.notified() => return Some(ExitReason::Restart),
            () = wait_as_ready_service(self.manager, sleep(delay)) => {}
        }
        let given = self.given.clone();
        let current = spawn_blocking(move || config::load(&given)).await.ok()?.ok()?;
        (current.config != self.loaded.config || current.definitions != self.loaded.definitions)
            .then_some(ExitReason::Restart)
    }
}
