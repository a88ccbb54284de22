//! The hub's periodic tasks. They record which sites are offline, and disconnect sites from an isolated server.

use std::time::Duration;

use agent_cluster::leader::Leader;
use agent_fleet_records::registry::{ObservedSiteStatus, store_site_status_if_changed};
use tokio::time::sleep;

use crate::Fleet;

const SITE_STATUS_SAVE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The maximum number of site records in one Raft entry, chosen so that the entry stays below the size limit of a
/// command.
const SITE_RECORDS_PER_RAFT_ENTRY_MAX: usize = 16;

/// How long a server may be out of contact with the leader before it disconnects its sites. The timeout bounds how long
/// an isolated server keeps serving a removed site. To keep that bound fixed, the timeout does not scale with
/// `raft_multiplier`.
pub(crate) const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(20);

const LEADER_CONTACT_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl Fleet {
    pub(super) async fn run_hub_maintenance(&self) {
        self.context.wait_until_targets_are_possible().await;
        tokio::join!(
            self.context.leader_scope().run(|leader| self.store_site_statuses_periodically(leader)),
            self.disconnect_sites_when_isolated(),
            self.windows.signal_window_transitions(),
            self.context.leader_scope().run(|leader| self.reports.record_reported_failures(leader)),
            self.reports.record_post_rollout_failures(),
            self.values.expire_values(),
            self.values.forward_values(),
            self.reports.evict_reports(),
            self.context.leader_scope().run(|leader| self.reports.save_reports_when_due(leader))
        );
    }

    async fn store_site_statuses_periodically(&self, leader: Leader) {
        loop {
            sleep(SITE_STATUS_SAVE_INTERVAL).await;
            for batch in self.registry.all_site_records().chunks(SITE_RECORDS_PER_RAFT_ENTRY_MAX) {
                let changes = batch.iter().filter_map(|(name, site)| {
                    let observed = match self.connections.newest_connection_details(name) {
                        Some(presence) => ObservedSiteStatus::Online(presence.server.clone(), presence.address),
                        None => {
                            ObservedSiteStatus::Offline(self.connections.offline_since(name, site.offline_since_ms))
                        }
                    };
                    self.context.store.read(|state| store_site_status_if_changed(state, name, site, observed))
                });
                let ops: Vec<_> = changes.collect();
                if !ops.is_empty()
                    && let Err(error) = leader.write_documents(ops).await
                {
                    tracing::warn!(%error, "could not store the status of the sites; retrying in 10 minutes");
                    break;
                }
            }
        }
    }

    /// Disconnects this server's sites when the server has lost contact with the leader. An isolated server does not
    /// learn that a site was removed, and the other servers cannot reach its sites.
    async fn disconnect_sites_when_isolated(&self) {
        loop {
            let remaining = LEADER_CONTACT_TIMEOUT
                .saturating_sub(self.context.consensus.time_without_leader_contact().unwrap_or(Duration::MAX));
            if remaining.is_zero() {
                let sites = self
                    .connections
                    .all_local_routes()
                    .into_iter()
                    .filter(|(name, _)| self.registry.site(name).is_some());
                sites.for_each(|(_, route)| {
                    route
                        .uplink
                        .close("the hub server closed the connection because it lost contact with its Raft leader")
                });
            }
            sleep(remaining.max(LEADER_CONTACT_CHECK_INTERVAL_MIN)).await;
        }
    }
}
