//! Holds the repair connection while the server has a fault.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ca::server_certificate::issue_without_raft;
use agent_cluster::wan::ServerIdentity;
use agent_core::state::State;
use agent_endpoints::Api;
use agent_fleet::repair::{RepairDialer, RepairLink};
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_rules::dial::{HubDialOutcome, HubDialSchedule};
use agent_fleet_rules::repair::{ClusterOrigin, RepairAction, RepairOrder, SiteIdentity};
use agent_tls::{AgentTls, IssuedCertificate};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::files::PendingWork;
use super::{Fault, Repair};
use crate::agent::settings::wan_settings;
use crate::config::{Config, last_valid};
use crate::release::{ReleaseDirectory, update_broken_server};

const OPEN_REQUESTS_MAX: usize = 64;

/// The delay after the server's own certificate or identity was unusable.
const SETUP_RETRY_DELAY: Duration = Duration::from_secs(60);

fn can_bind(dialer: &RepairDialer) -> bool {
    dialer.env.network.quic_socket((dialer.wan.bind.ip(), 0).into()).is_ok()
}

impl Repair {
    pub(super) async fn maintain_connection(self: Arc<Self>) {
        let mut faults = self.fault.subscribe();
        let mut schedule = HubDialSchedule::new(self.env.random.u64());
        while let Ok(Some(fault)) = faults.wait_for(Option::is_some).await.map(|fault| fault.clone()) {
            let link = tokio::select! {
                biased;
                _ = faults.changed() => continue,
                link = Box::pin(self.connect(&fault, &mut schedule)) => Arc::new(link),
            };
            tracing::warn!(hub = link.hub, "opened a repair connection, because this server {}", fault.cause);
            self.is_connected.send_replace(true);
            let opened = self.env.now();
            tokio::select! {
                biased;
                _ = faults.changed() => {}
                () = Box::pin(self.serve_requests(&link, &fault)) => {}
                () = Box::pin(update_broken_server(&link, self.config(), &self.env, &self.restart)) => {}
            }
            link.close().await;
            self.is_connected.send_replace(false);
            let outcome = HubDialOutcome::Closed(self.env.now().saturating_since(opened));
            sleep(schedule.record_outcome(self.env.now(), outcome, self.env.random.u64())).await;
        }
    }

    async fn connect(&self, fault: &Fault, schedule: &mut HubDialSchedule) -> RepairLink {
        let releases = ReleaseDirectory::in_data_dir(&self.files.data_dir);
        let failure = super::blocking(move || Ok(releases.load_record().describe_failure())).await.unwrap_or_default();
        let cause = failure.map_or_else(|| fault.cause.clone(), |failure| format!("{}; {failure}", fault.cause));
        loop {
            match self.dialer().await {
                Ok(Some(dialer)) => return dialer.connect(&cause, schedule).await,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "could not prepare a repair connection to the hub"),
            }
            sleep(SETUP_RETRY_DELAY).await;
        }
    }

    /// The configured certificate files or bind address may be the very reason why the server cannot start.
    async fn dialer(&self) -> io::Result<Option<RepairDialer>> {
        let current = self.dialer_with(&self.config()).await;
        if current.as_ref().is_ok_and(|dialer| dialer.as_ref().is_none_or(can_bind)) {
            return current;
        }
        let data_dir = self.files.data_dir.clone();
        let Some(last) = super::blocking(move || Ok(last_valid::load_from(&data_dir))).await? else { return current };
        // An address that the last settings lack too is probably just late.
        self.dialer_with(&last.config).await.ok().flatten().filter(can_bind).map_or(current, |last| Ok(Some(last)))
    }

    async fn dialer_with(&self, config: &Config) -> io::Result<Option<RepairDialer>> {
        let Some(stored) = self.identity_for_hub().await.filter(|_| config.network.ports.serf_wan.is_some()) else {
            return Ok(None);
        };
        let state = stored.to_state();
        let hub = state
            .managing_hub(config.fleet.hub.as_deref())
            .and_then(|name| Some((name.clone(), state.hub(&name)?.content.known)));
        let agent_tls = AgentTls::open(config.agent_tls.clone(), self.issue_certificate(&state)?)
            .await
            .map_err(io::Error::other)?;
        let tls = agent_tls.build_wan_tls().await.map_err(io::Error::other)?;
        let node = config.identity.node_name.clone();
        let datacenter = config.identity.datacenter.clone();
        Ok(hub.zip(tls).map(|(hub, tls)| RepairDialer {
            env: self.env.clone(),
            identity: ServerIdentity {
                node,
                datacenter,
                domain: config.dns.domain.clone(),
                id: String::new(),
                tags: BTreeMap::new(),
            },
            cluster: stored.cluster,
            tls,
            external_ca: agent_tls.uses_certificate_files(),
            hub,
            wan: wan_settings(config),
            settings: config.wan.fleet.clone().with_proxy_from_env(),
        }))
    }

    pub(super) fn issue_certificate(&self, state: &State) -> io::Result<Option<IssuedCertificate>> {
        let config = self.config();
        let names = (&*config.identity.node_name, &*config.identity.datacenter, &*config.dns.domain);
        issue_without_raft(state, names, self.env.clock.wall_ms(), config.certificate_lifetime)
            .map_err(io::Error::other)
    }

    async fn serve_requests(self: &Arc<Self>, link: &Arc<RepairLink>, fault: &Fault) {
        self.start_site_if_wiped(fault).await;
        if link.is_readmitted
            && matches!(self.files.load().await, Some(PendingWork::Retired))
            && self.files.remove::<PendingWork>().await.is_ok()
        {
            self.restart.notify_one();
        }
        let mut requests = JoinSet::new();
        while let Some((request, stream)) = link.next_request().await {
            while requests.try_join_next().is_some() {}
            if requests.len() < OPEN_REQUESTS_MAX {
                requests.spawn(Arc::clone(self).serve(Arc::clone(link), fault.clone(), request, stream));
            }
        }
    }

    /// Starts the site on a wiped device that the hub has just admitted. That loses nothing, so it needs no permission.
    async fn start_site_if_wiped(&self, fault: &Fault) {
        let is_empty = matches!(fault.api.upgrade().as_deref(), Some(Api::Server(server)) if server.consensus.log_end() == (None, false));
        if is_empty && self.files.load::<SiteIdentity>().await.is_some_and(|it| it.origin == ClusterOrigin::NewDevice) {
            let order = RepairOrder {
                id: self.env.random.u64().max(1),
                action: RepairAction::Reset,
                confirmation: String::new(),
                accessor: String::new(),
            };
            match self.files.store(&PendingWork::Order { order, starts_cluster: true }).await {
                Ok(()) => self.restart.notify_one(),
                Err(error) => tracing::error!(%error, "could not start the site on this device"),
            }
        }
    }
}
