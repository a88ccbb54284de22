//! Simulates the idle period at the end of a run: one site goes offline, and the others are idle. The clock never skips
//! ahead during this period.

use std::sync::Arc;
use std::time::Duration;

use agent_core::state::State;
use agent_core::state::tables::Document;
use agent_fleet_records::registry::SiteRecords;
use agent_fleet_records::report::ReportRecords;
use agent_runtime::env::Clock;

use super::checks::RecoveryChecks;
use super::model::{Device, Node, site_name};
use super::{Fleet, Outage};
use crate::federation::SECONDS_PER_DAY;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::checks::{check_equal, json_to_plain_string};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;

/// The time after which the hub must list a silent site as offline: the idle timeout of 80 seconds, with a margin for
/// packets in flight.
pub(super) const OFFLINE_DETECTION_TIMEOUT: Duration = Duration::from_secs(85);

/// The length of the idle period. Within this time, the hub must persist the offline status of a site.
const IDLE_PERIOD: Duration = Duration::from_secs(600);

/// The traffic limit of an idle site for one `IDLE_PERIOD`. This limit corresponds to 20 MB in 30 days.
const IDLE_TRAFFIC_BYTES_MAX: usize =
    (20_000_000 * IDLE_PERIOD.as_secs() / (30 * SECONDS_PER_DAY.cast_unsigned())) as usize;

/// The time limit for an idle site to become reachable after its NAT has given it a new address: the keepalive
/// interval, with a margin for validating the new path.
const NAT_REBIND_TIMEOUT: Duration = Duration::from_secs(27);

/// The longest simulation step while traffic is measured. The jitter of longer steps causes retransmissions, which
/// would count as idle traffic.
pub(super) const TRAFFIC_MEASUREMENT_STEP_MS_MAX: u64 = 20;

impl Fleet {
    pub(super) fn run_idle_period(&mut self) -> Result<(), String> {
        let mut online = self.model.lock().admitted_devices();
        let offline = online.swap_remove(self.random.below(online.len() as u64) as usize);
        self.start_outage(Outage::Uplink, offline.site)?;
        let cut_ms = self.host(self.hub_servers()[0]).wall.wall_ms();
        self.run_for(OFFLINE_DETECTION_TIMEOUT)?;
        self.check_site_is_listed_as_offline(offline.site)?;
        self.check_idle_traffic_and_writes(&online)?;
        self.check_site_is_listed_as_offline(offline.site)?;
        let name = site_name(offline.site);
        let expected = cut_ms..cut_ms + OFFLINE_DETECTION_TIMEOUT.as_secs() * 1_000;
        for node in self.hub_servers() {
            let stored = self.read_state(node, |state| state.site(&name)?.content.known.offline_since_ms);
            if !stored.is_some_and(|since_ms| expected.contains(&since_ms)) {
                return Err(format!("offline: {} stores {stored:?} for {name}, expected {expected:?}", node.name()));
            }
        }
        self.check_reachable_after_nat_rebind(online.swap_remove(0))
    }

    pub(super) fn check_site_is_listed_as_offline(&mut self, site: usize) -> Result<(), String> {
        self.hub_servers().into_iter().try_for_each(|node| {
            let sites = self.request(node, ROOT_TOKEN, "GET sites", "")?.json();
            let view = sites.as_array().into_iter().flatten().find(|view| view["Name"] == site_name(site));
            check_equal(
                node,
                &site_name(site),
                &view.map(|view| json_to_plain_string(&view["Status"])).as_deref(),
                &Some("offline"),
            )
            .map_err(|error| format!("offline: {error}"))
        })
    }

    /// Checks the traffic and the Raft writes of an idle period. The hub may write one Raft entry for the status of the
    /// sites, and one entry for each site report that it has not yet saved. Devices must write nothing, even if the hub
    /// has rejected them.
    fn check_idle_traffic_and_writes(&mut self, online: &[Device]) -> Result<(), String> {
        let net = self.ground.net.clone();
        let bytes = |device: &Device| device.servers.iter().map(|node| net.uplink_bytes(node.ip())).sum::<usize>();
        let nodes = self.nodes(|_| true);
        let bytes_before = online.iter().map(bytes).collect::<Vec<_>>();
        let indexes: Vec<_> = nodes.iter().map(|node| self.read_state(*node, |state| state.index)).collect();
        self.step_ms_max = TRAFFIC_MEASUREMENT_STEP_MS_MAX;
        self.run_for(IDLE_PERIOD)?;
        for (device, before) in online.iter().zip(bytes_before) {
            let used = bytes(device) - before;
            self.ground.trace.note(format_args!("idle device {} used {used} bytes", device.id));
            if !(1..=IDLE_TRAFFIC_BYTES_MAX).contains(&used) {
                return Err(format!(
                    "traffic: idle device {} used {used} of {IDLE_TRAFFIC_BYTES_MAX} bytes",
                    device.id
                ));
            }
        }
        for (node, before) in nodes.into_iter().zip(indexes) {
            let written = self.read_state(node, |state| state.index) - before;
            let is_new = |(_, report): &(&str, &Arc<Document>)| report.modify_index > before;
            let reports = self.read_state(node, |state| state.report_documents().filter(is_new).count());
            if written > u64::from(node.site().is_none()) + reports as u64 {
                return Err(format!("writes: idle server {} wrote {written} Raft entries", node.name()));
            }
        }
        Ok(())
    }

    /// Checks that an idle site that uses QUIC is reachable at a new address after its next keepalive.
    fn check_reachable_after_nat_rebind(&mut self, device: Device) -> Result<(), String> {
        if self.read_site(device.site)?["Transport"] == "quic" {
            self.replace_site_nat(device.site);
            self.run_for(NAT_REBIND_TIMEOUT)?;
        }
        let checks = RecoveryChecks { api: self.api.clone(), hub: self.hub_servers(), devices: Vec::new() };
        self.complete(async move {
            checks.check_hub_reaches_device(&device).await.map_err(|error| format!("keepalive: {error}"))
        })
    }

    pub(super) fn read_state<T>(&self, node: Node, read: impl FnOnce(&State) -> T) -> T {
        self.host(node).life.as_ref().and_then(|life| life.store()).expect("a running server").read(read)
    }
}
