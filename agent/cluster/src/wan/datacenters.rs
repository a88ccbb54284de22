//! Decides which remote datacenters are known, and drops those that were removed or converted to sites.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::federation::DatacenterView;
use agent_compat::sort::CompactSort;
use agent_core::ca::invitation::Invitation;
use agent_core::datacenters as records;
use agent_core::datacenters::DatacenterRecord;
use agent_core::sites::WanPoolExclusionReason;
use agent_core::state::State;
use agent_wan_rules::Input;
use agent_wan_rules::cache::DatacenterLinkKind;
use agent_wan_rules::sharing::records_to_share;
use agent_wan_rules::target::RemoteTarget;
use tokio::time::sleep;

use super::Wan;
use super::links::Links;

/// The minimum time between two checks for datacenters that are excluded from the WAN pool. Every change to the site
/// registry triggers such a check, and a busy registry changes often.
const EXCLUSION_CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);

impl Wan {
    /// Whether there may be any remote datacenter or peer. This is cheap enough for every DNS query.
    pub fn may_have_remote_datacenters_or_peers(&self) -> bool {
        *self.is_wanted.borrow() || !self.settings.sources.is_empty() || self.cache.has_datacenters()
    }

    /// Whether a datacenter with this name may exist. If so, DNS must not report the name as nonexistent. A site cannot
    /// tell whether a datacenter exists; only its hub can.
    pub fn datacenter_may_exist(&self, datacenter: &str) -> bool {
        let is_inviter =
            |text: &String| Invitation::parse(text).is_ok_and(|found| !found.is_site && found.datacenter == datacenter);
        let is_configured =
            || self.settings.sources.iter().any(|name| name == datacenter) || self.settings.join.iter().any(is_inviter);
        // The DNS server starts before the replicated state is attached. Until the state is attached, assume that the
        // datacenter exists.
        self.store.get().is_none()
            || self.is_in_pool(datacenter)
            || self.has_fleet_route_to(datacenter)
            || (is_configured() && self.pool_exclusion_reason(datacenter).is_none())
    }

    /// Whether `datacenter` is a member of the WAN pool. A member counts even if it has been unreachable since this
    /// server started.
    pub(super) fn is_in_pool(&self, datacenter: &str) -> bool {
        let is_known = self.cache.datacenter_link_kind(datacenter) == Some(DatacenterLinkKind::Pool)
            || self.links_if_running().is_some_and(|links| links.has_members_in(datacenter))
            || self
                .read_state(|state| state.datacenter_record(datacenter))
                .is_some_and(|record| !self.is_pruned(datacenter, &record));
        is_known && self.pool_exclusion_reason(datacenter).is_none()
    }

    fn is_pruned(&self, datacenter: &str, record: &DatacenterRecord) -> bool {
        record.pruned || self.links_if_running().is_some_and(|links| links.is_pruned(datacenter))
    }

    pub(super) fn has_fleet_route_to(&self, datacenter: &str) -> bool {
        self.site_route_to(RemoteTarget::Datacenter(datacenter)).is_some()
    }

    fn pool_exclusion_reason(&self, datacenter: &str) -> Option<WanPoolExclusionReason> {
        self.read_state(|state| state.wan_pool_exclusion_reason(datacenter))
    }

    pub(super) fn read_state<T>(&self, query: impl FnOnce(&State) -> Option<T>) -> Option<T> {
        self.store.get()?.read(query)
    }

    /// The other datacenters of the WAN pool, nearest first, each with its round-trip time if there is a route.
    pub fn datacenters(&self) -> Vec<(String, Option<Duration>)> {
        let mut stored = self.cache.datacenters(DatacenterLinkKind::Pool);
        for (name, record) in self.read_state(|state| Some(state.datacenter_records())).unwrap_or_default() {
            if !record.addresses.is_empty() && !self.is_pruned(&name, &record) {
                stored.push(name);
            }
        }
        let mut nearest: BTreeMap<String, Option<Duration>> = stored.into_iter().map(|name| (name, None)).collect();
        for (server, rtt) in self.links_if_running().map(|links| links.remote_members()).unwrap_or_default() {
            let best = nearest.entry(server.datacenter.to_string()).or_default();
            *best = [*best, rtt].into_iter().flatten().min();
        }
        let mut listed: Vec<_> =
            nearest.into_iter().filter(|(name, _)| self.pool_exclusion_reason(name).is_none()).collect();
        listed.compact_sort_by_key(|(_, rtt)| rtt.unwrap_or(Duration::MAX));
        listed
    }

    /// Whether a datacenter of the WAN pool has no path that responds.
    pub(crate) fn is_datacenter_silent(&self, datacenter: &str) -> bool {
        let Some(links) = self.links_if_running() else { return false };
        let paths = links.paths(datacenter);
        match paths.is_empty() {
            true => links.remote_members().iter().any(|(server, _)| *server.datacenter == *datacenter),
            false => paths.iter().all(|(_, path)| !path.uplink.is_responsive()),
        }
    }

    /// Tests whether the nearest path to a datacenter still responds.
    pub(crate) async fn probe_datacenter(&self, datacenter: &str) {
        if let Some((_, path)) = self.links_if_running().and_then(|links| links.paths(datacenter).into_iter().next())
            && !path.uplink.responds_within(Duration::ZERO).await
        {
            path.uplink.expect_reply();
        }
    }

    /// Describes the current and removed members of the federation.
    pub fn datacenter_views(&self) -> Vec<DatacenterView> {
        let mut records =
            self.read_state(|state| Some(records_to_share(state, &self.identity.datacenter))).unwrap_or_default();
        // The pool can know a datacenter before its record has arrived.
        self.datacenters().into_iter().for_each(|(name, _)| _ = records.entry(name).or_default());
        let describe = |(name, record): (String, DatacenterRecord)| {
            let status = match self.links_if_running().filter(|links| !links.paths(&name).is_empty()) {
                _ if record.removed => "removed",
                Some(links) if links.datacenter_links(&name).is_direct() => "direct",
                Some(_) => "relayed",
                None => "unreachable",
            };
            let is_inviter = self.read_state(|state| state.datacenter_ca(&name)).is_some_and(|ca| ca.inviter);
            let mut view = DatacenterView::default();
            (view.name, view.status) = (name, status.to_owned());
            (view.introduced_by, view.addresses) =
                (record.sponsor.filter(|_| !is_inviter).unwrap_or_default(), record.addresses);
            view
        };
        records.into_iter().map(describe).collect()
    }

    /// Marks a server as left. If `prune` is set, also removes the server from all lists. Returns whether the server is
    /// known.
    pub fn force_leave(&self, name: &str, prune: bool) -> bool {
        match (self.links_if_running(), name.rsplit_once('.')) {
            (Some(links), Some((_, datacenter))) if links.has_members_in(datacenter) => links.force_leave(name, prune),
            // The WAN pool has no member in that datacenter. After a restart, the datacenter may still be in the WAN
            // cache. The cache knows only the datacenter, and not its individual servers. So `prune` removes the whole
            // datacenter from the cache, whichever server `name` refers to.
            (_, Some((_, datacenter))) => prune && self.cache.remove_federated_datacenter(datacenter),
            (_, None) => false,
        }
    }

    /// Evicts a nonexistent datacenter from the cache. Does nothing if this server's replicated state is too outdated
    /// to be trusted.
    pub(super) fn evict_nonexistent_datacenter(&self, datacenter: &str) {
        if self.store.get().is_some_and(|store| store.is_ready_for_stale_reads()) {
            self.cache.update(|cache, now| cache.remove_datacenter(now, datacenter));
        }
    }

    /// Whenever a datacenter's record changes, drops the datacenters that are excluded from the WAN pool: closes their
    /// connections, and removes them from the pool and the cache.
    pub(super) async fn enforce_pool_exclusions(self: Arc<Self>, links: Arc<Links>) {
        loop {
            let changed = links.deps.store.watch(&records::topics());
            self.drop_excluded_datacenters(&links);
            sleep(EXCLUSION_CHECK_INTERVAL_MIN).await;
            changed.await;
        }
    }

    fn drop_excluded_datacenters(&self, links: &Arc<Links>) {
        let equal = self.cache.datacenters(DatacenterLinkKind::Pool);
        links.close_links_to_excluded_datacenters();
        links.handle_gossip_input(Input::ExclusionsChanged);
        // Check whether this datacenter has been converted to a site: one of the datacenters that it was federated with
        // is now its hub. If so, also remove the pool members that that datacenter has introduced.
        let is_converted =
            equal.iter().any(|name| links.pool_exclusion_reason(name) == Some(WanPoolExclusionReason::Hub));
        if is_converted {
            let stays = |name: &str| links.deps.store.read(|state| state.is_federated_with(name));
            for (server, _) in links.remote_members().into_iter().filter(|(server, _)| !stays(&server.datacenter)) {
                links.force_leave(&server.name, true);
            }
        }
        for name in equal
            .iter()
            .filter(|name| links.pool_exclusion_reason(name).is_some() || (is_converted && !links.has_members_in(name)))
        {
            self.cache.remove_federated_datacenter(name);
        }
        for name in
            self.cache.datacenters(DatacenterLinkKind::Fleet).iter().filter(|name| !self.has_fleet_route_to(name))
        {
            self.evict_nonexistent_datacenter(name);
        }
        links.notify_change_subscribers();
    }
}
