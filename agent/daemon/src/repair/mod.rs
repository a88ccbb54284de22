//! Keeps a site's server reachable from its hub while it cannot start or has no leader. The rules are in
//! [`agent_fleet_rules::repair`].
//!
//! ```text
//! files.rs         the site's identity and the pending order, in `DATA_DIR/repair`
//! monitor.rs       keeps that identity current, and notices a missing leader or a retired cluster
//! connection.rs    holds the repair connection while there is a fault
//! requests.rs      serves the hub's requests within this node's permissions
//! data.rs          examines the data directory, and carries out an order before the agent starts
//! small_files.rs   restores files from their copies, also for a site's client agent
//! disk_reserve.rs  keeps disk space for a repair
//! reenrollment.rs  gets new credentials for a server that has lost its own
//! ```

mod connection;
mod data;
mod disk_reserve;
pub(crate) mod files;
mod monitor;
mod reenrollment;
mod requests;
pub(crate) mod small_files;

use std::io;
use std::sync::{Arc, Weak};

use agent_cluster::ca::creation::generate_ca;
use agent_cluster::ca::first_server::FirstServerCa;
use agent_core::ca::invitation::Invitation;
use agent_endpoints::Api;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_rules::repair::{ClusterOrigin, RepairPermission, SiteIdentity};
use agent_runtime::env::Env;
use agent_runtime::task::{spawn, spawn_blocking};
use tokio::sync::{Mutex, MutexGuard, Notify, watch};

use self::files::{DataFailure, PendingWork, RepairFiles};
use crate::agent::Settings;
use crate::config::{Config, ConnectionSettings, LoadedConfig};

/// Why a server does not work.
#[derive(Clone)]
struct Fault {
    /// A phrase without a subject, such as "has no leader".
    cause: String,
    /// Whether the stored data may be the cause.
    concerns_data: bool,
    /// The agent, if it runs.
    api: Weak<Api>,
}

/// The repair state of a server process. It outlives every attempt to start the agent.
pub(crate) struct Repair {
    env: Env,
    files: RepairFiles,
    config: watch::Sender<Arc<Config>>,
    connection: ConnectionSettings,
    fault: watch::Sender<Option<Fault>>,
    is_connected: watch::Sender<bool>,
    /// Held while the agent starts, and while its data is examined or an order is stored.
    data_dir: Mutex<()>,
    restart: Arc<Notify>,
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await.map_err(io::Error::other).flatten()
}

impl Repair {
    /// Starts the task that waits for a fault. Returns `None` for an agent that cannot be a site's server.
    pub fn start(
        LoadedConfig { config, connection, .. }: &LoadedConfig,
        env: &Env,
        restart: &Arc<Notify>,
    ) -> Option<Arc<Repair>> {
        let repair = Arc::new(Repair {
            env: env.clone(),
            files: RepairFiles { data_dir: config.data_dir.clone().filter(|_| config.server.enabled)? },
            config: watch::Sender::new(Arc::new(config.clone())),
            connection: connection.clone(),
            fault: watch::Sender::default(),
            is_connected: watch::Sender::default(),
            data_dir: Mutex::default(),
            restart: Arc::clone(restart),
        });
        spawn(Arc::clone(&repair).maintain_connection());
        Some(repair)
    }

    fn config(&self) -> Arc<Config> {
        self.config.borrow().clone()
    }

    fn permission(&self) -> RepairPermission {
        let config = self.config();
        RepairPermission::of(config.fleet.allow_repair, config.wan.fleet.hub_policy.as_deref())
    }

    /// Applies a reloaded configuration.
    pub fn set_config(&self, config: &Config) {
        self.config.send_replace(Arc::new(config.clone()));
    }

    fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_if_modified(|last| {
            let is_new = last.as_ref().map(|it| &it.cause) != fault.as_ref().map(|it| &it.cause);
            *last = fault;
            is_new
        });
    }

    /// Tells the hub that the agent cannot start. Returns false if this server knows no hub.
    pub async fn report_failed_start(&self, error: &str, concerns_data: bool) -> bool {
        let has_hub = self.identity_for_hub().await.is_some();
        if has_hub && concerns_data && !self.has_data_failed_before().await {
            // A disk that rejects this file cannot take a release either.
            let _ = self.files.store(&DataFailure {}).await;
        }
        self.set_fault(has_hub.then(|| Fault {
            cause: format!("cannot start: {error}"),
            concerns_data,
            api: Weak::new(),
        }));
        has_hub
    }

    /// Returns true if the stored data has kept the agent from starting since it last ran.
    pub async fn has_data_failed_before(&self) -> bool {
        self.files.load::<DataFailure>().await.is_some()
    }

    /// Closes the repair connection, so that the hub does not keep showing the fault.
    pub async fn disconnect(&self) {
        self.set_fault(None);
        // This cannot fail, because `self` owns the sender.
        let _ = self.is_connected.subscribe().wait_for(|is_connected| !is_connected).await;
    }

    /// Carries out a pending order. Hold the result until the agent has started.
    ///
    /// # Errors
    /// The order has failed, or this server's cluster is retired.
    pub async fn prepare_start(&self) -> Result<MutexGuard<'_, ()>, String> {
        let guard = self.data_dir.lock().await;
        match self.files.load::<PendingWork>().await {
            None => {}
            Some(PendingWork::Retired) => {
                return Err("another device or a repair has replaced this server's cluster".to_owned());
            }
            Some(PendingWork::Order { order, starts_cluster }) => {
                let result = Box::pin(self.carry_out(&order, starts_cluster)).await;
                result.map_err(|error| format!("the repair ({}) has failed: {error}", order.action.name()))?;
                tracing::warn!(action = order.action.name(), "repaired this server's data");
            }
        }
        Ok(guard)
    }

    /// Applies the results of earlier repairs.
    pub async fn adjust_settings(&self, settings: &mut Settings) {
        let Some(identity) = self.files.load::<SiteIdentity>().await else { return };
        if identity.origin == ClusterOrigin::Rejoining {
            (settings.elects_itself, settings.expect) = (false, 0);
            (settings.gossip.identity.bootstrap, settings.gossip.identity.expect) = (false, 0);
            // A site's first server has no address to join in its configuration.
            if settings.config.server.announce && settings.gossip.retry_join.addresses.is_empty() {
                settings.gossip.retry_join.addresses.push("provider=mdns service=_lictor._tcp".to_owned());
            }
        }
        settings.gossip.identity.retires = identity.retired_proofs();
    }

    /// Loads the site's identity. A server that has lost it, and that will not bootstrap a cluster, gets a new one.
    async fn identity_for_hub(&self) -> Option<SiteIdentity> {
        let config = self.config();
        if let Some(identity) = self.files.load::<SiteIdentity>().await {
            return identity.to_state().managing_hub(config.fleet.hub.as_deref()).map(|_| identity);
        }
        let invitation = config.wan.join.iter().find_map(|entry| Invitation::parse_site_invitation(entry))?;
        let data_dir = self.files.data_dir.clone();
        let is_new = blocking(move || FirstServerCa::load(&data_dir)).await.is_ok_and(|ca| ca.is_some());
        let bootstraps = config.server.bootstrap || config.server.bootstrap_expect > 0;
        // Only `init` removes an invitation's secret, and only on a site's first server.
        if is_new || bootstraps || invitation != invitation.without_secret() {
            return None;
        }
        let identity =
            SiteIdentity::for_new_device(generate_ca(&self.env, &config.identity.datacenter).ok()?, &invitation);
        self.files.store(&identity).await.ok().map(|()| identity)
    }
}
