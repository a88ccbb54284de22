//! Watches a running server. It writes only when the site's identity changes, and sends nothing.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::state::State;
use agent_endpoints::{Api, ServerApi};
use agent_fleet_records::hub::HubRecords;
use agent_fleet_rules::repair::{RepairPermission, SiteIdentity};
use agent_gossip::Member;
use tokio::sync::watch;
use tokio::time::sleep;

use super::files::{DataFailure, PendingWork};
use super::{Fault, Repair, blocking, disk_reserve};

const RESERVE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Elections and rolling restarts end within fewer checks.
const CHECKS_WITHOUT_LEADER_MAX: u32 = 3;

const STORE_RETRY_DELAY: Duration = Duration::from_secs(60);

impl Repair {
    /// Runs until the agent stops.
    pub(crate) async fn monitor(self: Arc<Self>, api: Arc<Api>) {
        let Api::Server(server) = &*api else { return };
        self.set_fault(None);
        if self.has_data_failed_before().await
            && let Err(error) = self.files.remove::<DataFailure>().await
        {
            tracing::warn!(%error, "could not record that this server's data is usable again");
        }
        let stored = self.files.load::<SiteIdentity>().await;
        let mut changed = server.store.watch(&SiteIdentity::topics());
        while stored.is_none() && server.fleet.hubs().is_empty() && self.config().fleet.invitation.is_none() {
            (&mut changed).await;
        }
        self.store_connection_settings().await;
        let proof = watch::Sender::new(stored.as_ref().and_then(SiteIdentity::retirement_proof));
        tokio::select! {
            biased;
            never = self.copy_identity(server, stored.unwrap_or_default(), &proof) => match never {},
            never = self.watch_leader(server, &api) => match never {},
            never = self.keep_disk_reserve() => match never {},
            () = Box::pin(self.wait_for_new_credentials(server)) => return self.restart.notify_one(),
            () = wait_for_proof_in_gossip(server, proof.subscribe()) => {}
            () = self.wait_until_retired_by_hub(server) => {}
        }
        self.retire().await;
    }

    async fn store_connection_settings(&self) {
        if self.files.load().await.as_ref() != Some(&self.connection)
            && let Err(error) = self.files.store(&self.connection).await
        {
            tracing::warn!(%error, "could not store the settings with which this server reports an invalid configuration");
        }
    }

    /// After a repair on a full disk, the reserve fits only once space has been freed.
    async fn keep_disk_reserve(&self) -> Infallible {
        let mut backoff = RESERVE_BACKOFF;
        while self.permission() != RepairPermission::Nobody {
            let data_dir = self.files.data_dir.clone();
            match blocking(move || disk_reserve::keep(&data_dir)).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "could not reserve disk space for a repair"),
            }
            sleep(backoff.next_delay()).await;
        }
        std::future::pending().await
    }

    async fn copy_identity(
        &self,
        server: &ServerApi,
        mut stored: SiteIdentity,
        proof: &watch::Sender<Option<String>>,
    ) -> Infallible {
        let mut changed = server.store.watch(&SiteIdentity::topics());
        loop {
            let cluster = server.consensus.cluster_id();
            let is_site = |state: &State| state.hubs().next().is_some() || state.has_left_all_hubs();
            if let Some(identity) =
                server.store.read(|state| stored.updated_from(state, cluster.filter(|_| is_site(state))?))
            {
                if let Err(error) = self.files.store(&identity).await {
                    tracing::warn!(%error, "could not store the site's identity, which a repair from the hub needs");
                    sleep(STORE_RETRY_DELAY).await;
                    continue;
                }
                proof.send_replace(identity.retirement_proof());
                stored = identity;
            }
            tokio::select! {
                biased;
                () = &mut changed => {}
                () = sleep(LEADER_CHECK_INTERVAL), if cluster.is_none() => {}
            }
        }
    }

    async fn watch_leader(&self, server: &ServerApi, api: &Arc<Api>) -> Infallible {
        let mut checks = 0_u32;
        loop {
            sleep(LEADER_CHECK_INTERVAL).await;
            checks = if server.consensus.has_leader() { 0 } else { checks.saturating_add(1) };
            self.set_fault((checks >= CHECKS_WITHOUT_LEADER_MAX).then(|| {
                let cause = match server.consensus.log_end() {
                    (_, true) => "has no leader, and its Raft log was damaged",
                    (None, false) => "has no leader and no Raft data",
                    (Some(_), false) => "has no leader",
                };
                Fault { cause: cause.to_owned(), concerns_data: true, api: Arc::downgrade(api) }
            }));
        }
    }

    /// Also tells `site doctor` whether the hub may repair this server. Without that permission, it cannot stop it.
    async fn wait_until_retired_by_hub(&self, server: &ServerApi) {
        let mut config = self.config.subscribe();
        loop {
            let is_permitted = self.permission() != RepairPermission::Nobody;
            server.site_node.diagnostics.allows_repair.send_replace(Some(is_permitted));
            tokio::select! {
                biased;
                _ = config.changed() => {}
                () = server.fleet.wait_until_retired_by_hub(), if is_permitted => return,
            }
        }
    }

    /// Stops the agent until it is repaired, unless an order is already pending.
    pub(super) async fn retire(&self) {
        let _guard = self.data_dir.lock().await;
        if self.files.load::<PendingWork>().await.is_none() {
            tracing::error!(
                "another device or a repair has replaced this server's cluster: stopping the agent, and keeping its data"
            );
            if let Err(error) = self.files.store(&PendingWork::Retired).await {
                tracing::error!(%error, "could not record that this server's cluster was replaced");
            }
            self.restart.notify_one();
        }
    }
}

async fn wait_for_proof_in_gossip(server: &ServerApi, mut own: watch::Receiver<Option<String>>) {
    loop {
        let roster = server.gossip.roster();
        let proof = own.borrow_and_update().clone();
        let has_proof = |member: &Member| {
            member.profile.tags.get("retires").zip(proof.as_deref()).is_some_and(|(all, own)| all.contains(own))
        };
        if roster.members.iter().any(has_proof) {
            return;
        }
        tokio::select! {
            biased;
            _ = own.changed() => {}
            _ = server.gossip.wait_for_roster_change(roster.version) => {}
        }
    }
}
