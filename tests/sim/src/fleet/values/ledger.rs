//! Follows every value from its measurement to the remote write receiver. Each value is the true time at which it was
//! measured, so a duplicate, a loss and a wrong timestamp all show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use agent_local::checks::Prober;
use agent_local::plugin::PluginMetric;
use agent_node_rules::health::spec::{CheckOutcome, CheckSpec};
use agent_runtime::env::{BoxFuture, Clock as _, Random};
use serde_json::{Value, json};

use super::SHORT_INTERVAL_S;
use super::receiver::Receiver;
use crate::agents::clock::WallClock;
use crate::agents::hosts::{AlwaysPassingProber, CHECK_ID_WITH_METRICS};
use crate::agents::sockets::HostNetwork;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::federation::uplink_range::UplinkConditions;
use crate::fleet::model::{Node, site_name};
use crate::fleet::{Fleet, Plan, Site, SiteClock, simulate};
use crate::world::Report;

const RECEIVER_ADDRESS: ([u8; 4], u16) = ([203, 0, 113, 99], 9090);
const INTERVAL_MS: u64 = SHORT_INTERVAL_S as u64 * 1000;
const TIME_ERROR_MS_MAX: u64 = 2000;

/// A site with a wrong clock learns the time too late by the delay of the hub's response, including retransmissions.
const SLOW_SITE_TIME_ERROR_MS_MAX: u64 = 15_000;

/// A node that has just started has no leader, and knows no series whose values it could count as skipped.
const START_MS: u64 = 45_000;

/// How long the site has no quorum.
const QUORUM_LOSS_S: u64 = 120;

/// How long the site has no power.
const POWER_CUT_S: u64 = 30;

/// A gap starts when the next value is due, which can be a whole interval after the power cut.
const POWER_CUT_GAP_S_MIN: u64 = POWER_CUT_S - SHORT_INTERVAL_S as u64;

/// A power cut loses the values since the last save.
const UNSAVED_VALUES_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Episode {
    /// The connections survive, and deliver a batch late.
    ShortOutage,
    /// Outlasts every backoff. The sites restart in the middle.
    LongOutage,
    /// The receiver fails for longer than every backoff, while the hub and the sites restart.
    ReceiverOutage,
    HubPowerCut,
    Relabeling,
    /// The site with three servers loses its quorum while it is offline.
    LostQuorum,
    /// Like `LostQuorum`, and another server wins the next election. The former leader returns long after the uplink.
    LostLeadership,
    /// The hub has no power either, so it forgets its counters.
    SitePowerCut,
    /// The leader is paused for longer than every timer.
    PausedLeader,
}

/// The node and the time of each measurement.
type Measurements = Arc<Mutex<Vec<(Node, u64)>>>;

struct TimeProber {
    node: Node,
    time: WallClock,
    started_ms: u64,
    last_value: Mutex<u64>,
    taken: Measurements,
}

impl Prober for TimeProber {
    fn probe<'a>(&'a self, check: &'a CheckSpec) -> BoxFuture<'a, CheckOutcome> {
        AlwaysPassingProber.probe(check)
    }

    fn latest_metrics(&self, is_registered: &dyn Fn(&str) -> bool) -> Vec<PluginMetric> {
        // A retry and the next regular measurement can fall into one simulation step. They are not duplicates.
        let mut last_value = self.last_value.lock().expect("no holder panics");
        let now_ms = self.time.wall_ms().max(*last_value + 1);
        *last_value = now_ms;
        if is_registered(CHECK_ID_WITH_METRICS) && now_ms > self.started_ms + START_MS {
            self.taken.lock().expect("no holder panics").push((self.node, now_ms));
        }
        let first = AlwaysPassingProber.latest_metrics(is_registered).into_iter().take(1);
        first.map(|metric| PluginMetric { value: now_ms as f64, ..metric }).collect()
    }
}

struct Story<'a> {
    fleet: &'a mut Fleet,
    receiver: Receiver,
    taken: Measurements,
    has_slow_site: bool,
}

/// Plays all episodes, in an order and with a timing that depend on `seed`. An odd seed gives one site a slow uplink
/// and a slow disk.
pub fn run(seed: u64) -> Report {
    let mut plan = Plan { hub_is_cluster: true, ..Plan::default() };
    plan.sites[0] = Site { is_cluster: true, ..Site::default() };
    plan.sites[1] = Site { clock: SiteClock::In1970, ..Site::default() };
    plan.sites[2].blocks_udp = true;
    let conditions = (seed % 2 == 1).then(|| UplinkConditions::from_seed(seed / 2));
    let has_slow_site = conditions.is_some();
    simulate(seed, plan, |fleet| {
        Story { fleet, receiver: Receiver::default(), taken: Arc::default(), has_slow_site }.play(conditions)
    })
}

impl Fleet {
    /// Starts a receiver, to which the hub writes from its next boot on.
    pub(super) fn start_receiver(&mut self, receiver: Receiver) {
        let address = SocketAddr::from(RECEIVER_ADDRESS);
        self.ground.net.boot(address.ip());
        self.ground.net.set_dns_name("receiver", address.ip());
        self.users
            .spawn(receiver.serve(HostNetwork { net: self.ground.net.clone(), host: address.ip().into() }, address));
        for host in self.hosts.iter_mut().filter(|host| host.node.site().is_none()) {
            host.config["remote_write"] = json!({ "url": format!("http://receiver:{}/", address.port()) });
        }
    }
}

impl Story<'_> {
    fn play(&mut self, conditions: Option<UplinkConditions>) -> Result<(), String> {
        use Episode::{
            HubPowerCut, LongOutage, LostLeadership, LostQuorum, PausedLeader, ReceiverOutage, Relabeling, ShortOutage,
            SitePowerCut,
        };
        self.fleet.install_hub_and_sites()?;
        self.fleet.start_receiver(self.receiver.clone());
        self.restart(|_| true)?;
        self.fleet.configure_value_reporting(Some(SHORT_INTERVAL_S), 0)?;
        if let Some(UplinkConditions { link, flush }) = conditions {
            let slow = self.fleet.nodes(|node| node.site() == Some(1))[0];
            let hub = Vec::from_iter(self.fleet.hub_servers().into_iter().map(HostId::ip));
            self.fleet.ground.net.set_link(&hub, &[slow.ip()], link);
            self.fleet.host(slow).disks.set_flush_latency(flush);
        }
        self.wait(120)?;
        let mut episodes = [
            ShortOutage,
            LongOutage,
            ReceiverOutage,
            HubPowerCut,
            Relabeling,
            LostQuorum,
            LostLeadership,
            SitePowerCut,
            PausedLeader,
        ];
        episodes.sort_by_cached_key(|_| self.fleet.random.u64());
        for episode in episodes {
            self.fleet.ground.trace.note(format_args!("{episode:?}"));
            self.play_and_check(episode).map_err(|error| format!("values: {episode:?}: {error}"))?;
        }
        self.fleet.send_management_request(&format!("DELETE site/{}", site_name(2)), "")?;
        self.wait(20)?;
        self.expect_live_series(4)
    }

    fn wait(&mut self, seconds: u64) -> Result<(), String> {
        self.fleet.run_for(Duration::from_millis(seconds * 1000 + self.fleet.random.below(INTERVAL_MS)))
    }

    fn boot_stopped_hosts(&mut self) {
        for host in self.fleet.hosts.iter_mut().filter(|host| host.life.is_none()) {
            let time = WallClock::new(&self.fleet.ground.clock, 0);
            host.prober = Arc::new(TimeProber {
                node: host.node,
                started_ms: time.wall_ms(),
                last_value: Mutex::default(),
                time,
                taken: Arc::clone(&self.taken),
            });
            host.boot(&self.fleet.ground);
        }
    }

    /// Restarts servers in an orderly way, one at a time.
    fn restart(&mut self, is_wanted: impl Fn(&Node) -> bool) -> Result<(), String> {
        for node in self.fleet.nodes(is_wanted) {
            self.fleet.host(node).life.iter().for_each(|life| life.stop());
            match self.wait(60) {
                Err(exit) if exit.contains("was stopped") => self.fleet.cut_power(&[node]),
                other => return other.and(Err(format!("{node:?} does not stop"))),
            }
            self.boot_stopped_hosts();
            self.wait(20)?;
        }
        Ok(())
    }

    fn cut_power_for(&mut self, nodes: &[Node], seconds: u64) -> Result<(), String> {
        self.fleet.cut_power(nodes);
        self.wait(seconds).map(|()| self.boot_stopped_hosts())
    }

    fn is_leader(&self, node: Node) -> bool {
        let life = self.fleet.host(node).life.as_ref();
        life.and_then(|life| life.inspect_consensus(|raft| raft.leader_term().is_some())) == Some(true)
    }

    /// Restores the uplinks, but cuts off the third server of the site until long after one of `servers` leads.
    fn elect_one_of(&mut self, servers: &[Node]) -> Result<(), String> {
        let addresses: Vec<_> = self.fleet.hosts.iter().map(|host| host.node.ip()).collect();
        let former = self.fleet.nodes(|node| node.site() == Some(0) && !servers.contains(node))[0].ip();
        self.fleet.ground.net.set_partitions(&addresses, |from, to| (from == former) != (to == former));
        for _ in 0..300 {
            self.fleet.run_for(Duration::from_millis(100))?;
            if servers.iter().any(|node| self.is_leader(*node)) {
                return self.fleet.run_for(Duration::from_secs(400));
            }
        }
        Err("the site elects no leader".to_owned())
    }

    fn inject(&mut self, episode: Episode) -> Result<(), String> {
        let is_at_site = |node: &Node| node.site().is_some();
        if !matches!(episode, Episode::ReceiverOutage | Episode::HubPowerCut | Episode::Relabeling) {
            self.fleet.set_offline_servers(self.fleet.nodes(is_at_site));
            self.wait(if episode == Episode::ShortOutage { 12 } else { 90 })?;
        }
        match episode {
            Episode::ShortOutage => {}
            Episode::LongOutage => self.restart(is_at_site).and_then(|()| self.wait(1000))?,
            Episode::ReceiverOutage => {
                self.receiver.lock().failure = Some(500);
                self.wait(1000)?;
                if self.view(1)?["Series"][0]["Current"].is_null() {
                    return Err("the hub's own values are stale".to_owned());
                }
                self.restart(|_| true)?;
                self.receiver.lock().failure = None;
            }
            Episode::HubPowerCut => self.cut_power_for(&self.fleet.hub_servers(), 100)?,
            Episode::Relabeling => {
                let labels = json!({ "ring": "2" }).to_string();
                self.fleet.send_management_request(&format!("PUT sites/labels/{}", site_name(0)), labels)?;
            }
            Episode::LostQuorum | Episode::LostLeadership => {
                let mut followers = self.fleet.nodes(|node| node.site() == Some(0));
                followers.retain(|node| !self.is_leader(*node));
                self.cut_power_for(&followers, QUORUM_LOSS_S)?;
                if episode == Episode::LostLeadership {
                    self.elect_one_of(&followers)?;
                }
            }
            Episode::SitePowerCut => {
                self.cut_power_for(&self.fleet.nodes(|node| matches!(node.site(), None | Some(1))), POWER_CUT_S)?
            }
            Episode::PausedLeader => {
                let leader = self.fleet.nodes(|node| node.site() == Some(0) && self.is_leader(*node))[0];
                let position = self.fleet.hosts.iter().position(|host| host.node == leader).expect("a known host");
                let paused = self.fleet.hosts[position].life.take();
                let pause = Duration::from_secs(400);
                self.fleet.set_offline_servers(Vec::new());
                self.fleet.run_for(pause)?;
                paused.iter().for_each(|life| life.advance_clock(pause));
                self.fleet.hosts[position].life = paused;
            }
        }
        self.fleet.set_offline_servers(Vec::new());
        Ok(())
    }

    fn view(&mut self, site: usize) -> Result<Value, String> {
        Ok(self.fleet.send_management_request(&format!("GET sites/values/{}", site_name(site)), "")?.json())
    }

    fn play_and_check(&mut self, episode: Episode) -> Result<(), String> {
        let before = [self.view(0)?, self.view(1)?, self.view(2)?];
        self.inject(episode)?;
        self.wait(60)?;
        let taken = std::mem::take(&mut *self.taken.lock().expect("no holder panics"));
        let arrived = self.wait_until_caught_up()?;
        for (site, before) in before.iter().enumerate() {
            let after = self.view(site)?;
            let nodes = self.fleet.nodes(|node| node.site() == Some(site));
            let growth =
                |field: &str| after[field].as_u64().unwrap_or(0).saturating_sub(before[field].as_u64().unwrap_or(0));
            let lost: u64 = nodes.iter().map(|node| count_lost(&taken, *node, &arrived[&node.name()])).sum();
            let is_right = match (episode, site) {
                (Episode::SitePowerCut, 1) => {
                    lost <= UNSAVED_VALUES_MAX && after["GapSeconds"].as_u64() >= Some(POWER_CUT_GAP_S_MIN)
                }
                // Two followers have lost their power.
                (Episode::LostQuorum | Episode::LostLeadership, 0) => lost <= 2 * UNSAVED_VALUES_MAX,
                // The paused node counts the intervals that it has skipped.
                (Episode::PausedLeader, 0) => lost == 0,
                // The hub may have lost the news that the receiver has a sample, and count its repetition as dropped.
                (Episode::HubPowerCut | Episode::SitePowerCut, _) => lost == 0,
                _ => lost == 0 && growth("Dropped") == 0,
            };
            let figures = format!(
                "site {site} has lost {lost}; the hub counts {} and {} s",
                growth("Dropped"),
                growth("GapSeconds")
            );
            self.fleet.ground.trace.note(format_args!("{figures}"));
            is_right.then_some(()).ok_or(figures)?;
        }
        self.expect_live_series(5)
    }

    fn wait_until_caught_up(&mut self) -> Result<BTreeMap<String, BTreeSet<u64>>, String> {
        let now_ms = WallClock::new(&self.fleet.ground.clock, 0).wall_ms();
        for _ in 0..60 {
            self.wait(10)?;
            let arrived = self.arrived_by_node()?;
            if arrived.values().filter(|times| times.last() > Some(&now_ms)).count() == 5 {
                return Ok(arrived);
            }
        }
        Err("the receiver does not catch up".to_owned())
    }

    fn arrived_by_node(&self) -> Result<BTreeMap<String, BTreeSet<u64>>, String> {
        let mut arrived = BTreeMap::<String, BTreeSet<u64>>::new();
        for (labels, samples) in &self.receiver.lock().series {
            let is_slow = self.has_slow_site && labels["site"] == site_name(1);
            let error_ms_max = if is_slow { SLOW_SITE_TIME_ERROR_MS_MAX } else { TIME_ERROR_MS_MAX };
            for &(time_ms, value) in samples.iter().filter(|(_, value)| !value.is_nan()) {
                let is_first = arrived.entry(labels["node"].clone()).or_default().insert(value as u64);
                if !is_first || time_ms.abs_diff(value as u64) > error_ms_max {
                    return Err(format!("{labels:?} has the value of {value} at {time_ms}; repeated: {}", !is_first));
                }
            }
        }
        Ok(arrived)
    }

    fn expect_live_series(&self, count: usize) -> Result<(), String> {
        let database = self.receiver.lock();
        let live =
            database.series.iter().filter(|(_, samples)| samples.last().is_some_and(|(_, value)| !value.is_nan()));
        let live: Vec<_> = live.map(|(labels, _)| labels).collect();
        if live.len() == count { Ok(()) } else { Err(format!("expected {count} series, found {live:?}")) }
    }
}

/// Counts the intervals in which `node` measured, and of which no value has arrived. A node also measures to look for
/// new series, and to retry.
fn count_lost(taken: &[(Node, u64)], node: Node, arrived: &BTreeSet<u64>) -> u64 {
    let reach_ms = INTERVAL_MS - 500;
    let mut lost: Vec<u64> = taken.iter().filter(|(by, _)| *by == node).map(|(_, time_ms)| *time_ms).collect();
    lost.retain(|time_ms| arrived.range(time_ms - reach_ms..time_ms + reach_ms).next().is_none());
    lost.dedup_by(|later, earlier| *later < *earlier + reach_ms);
    lost.len() as u64
}
