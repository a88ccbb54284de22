//! Installs the shops, observes what they run, and controls their power and uplinks.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;

use super::content::{FILE_NAME, LARGE_KEY, SERVER_ROLE, TILL_ROLE, VERSION_KEY, Version};
use super::ledger::{Keys, ShopView};
use super::{Bug, ClockStep, Flaw, Outage, OutageKind, Run, SITES, TillDowntime, TillShutdown};
use crate::federation::driver::Driver;
use crate::federation::host::Address;
use crate::fleet::SiteClock;
use crate::fleet::model::Node;

/// How long an agent survives on a revision that crashes it (`TIME_TO_CRASH`), and how long the agent then takes to
/// restart (`RESTART_DELAY`).
const TIME_TO_CRASH: Duration = Duration::from_millis(700);
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// How long a till takes to leave its site.
const LEAVE_TIME: Duration = Duration::from_secs(5);

/// The file in which an agent counts its crashes.
const CRASH_COUNT_FILE: &str = "hub-definitions-guard.json";

/// The directory in which an agent records the files that it has written.
const FILE_RECORDS_DIRECTORY: &str = "hub-files";

pub(super) fn server(site: usize) -> Node {
    Node::Site { site, device: site, number: 0 }
}

fn till(site: usize) -> Node {
    Node::Site { site, device: site, number: 1 }
}

/// Something that happens in a shop at a scheduled time.
#[derive(Clone, Copy, Debug)]
enum Event {
    Leave(Node),
    StepClock(Node, SiteClock),
}

/// The physical state of the shops. All times are in microseconds.
pub(super) struct Shops {
    /// The parent of the tills' output directories.
    output: TempDir,
    /// The periods in which a host has no power (`power_cuts`), and in which a server has no uplink (`uplink_cuts`).
    power_cuts: Vec<(Node, Range<u64>)>,
    uplink_cuts: Vec<(Node, Range<u64>)>,
    /// The time of each agent's next crash, by host name. Contains only agents that run a crashing revision.
    next_crashes: BTreeMap<String, u64>,
    events: Vec<(u64, Event)>,
}

impl Shops {
    pub fn new() -> Shops {
        let output = TempDir::with_prefix_in("shops", "/dev/shm")
            .or_else(|_| TempDir::with_prefix("shops"))
            .expect("a temporary directory");
        Shops {
            output,
            power_cuts: Vec::new(),
            uplink_cuts: Vec::new(),
            next_crashes: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub fn directory(&self, site: usize) -> PathBuf {
        self.output.path().join(site.to_string())
    }

    /// Returns the contents of a till's rendered files, keyed by file name. Omits temporary files (names that start
    /// with a dot), because a power cut may leave such a file behind.
    pub fn files(&self, site: usize) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.directory(site)).expect("a readable directory").flatten();
        let read =
            |entry: fs::DirEntry| Some((entry.file_name().into_string().ok()?, fs::read_to_string(entry.path()).ok()?));
        entries.filter_map(read).filter(|(name, _)| !name.starts_with('.')).collect()
    }

    /// Edits the file of one till, and deletes the file of another.
    pub fn damage_files(&self) {
        fs::write(self.directory(0).join(FILE_NAME), "edited").expect("a writable directory");
        fs::remove_file(self.directory(1).join(FILE_NAME)).expect("a rendered file");
    }
}

impl Run<'_> {
    pub(super) fn install(&mut self) -> Result<(), String> {
        self.fleet.install_hub()?;
        let image = json!({ "Site": true, "Uses": SITES, "TTL": "8760h" });
        self.fleet.invitation =
            self.fleet.send_management_request("PUT operator/invitation", image.to_string())?.json()["Invitation"]
                .take();
        for site in 0..SITES {
            fs::create_dir(self.shops.directory(site)).expect("a writable directory");
            let limits = json!({ "template_directories": [self.shops.directory(site)] });
            let mut host = self.fleet.new_host(server(site));
            host.config["fleet"] = limits.clone();
            host.config["node_meta"] = json!({ "role": SERVER_ROLE });
            self.fleet.start(host)?;
            let invitation = self.fleet.request(server(site), "", "PUT operator/invitation", "{}")?.json();
            let mut host = self.fleet.new_host(till(site));
            let config = host.config.as_object_mut().expect("an object");
            config.retain(|key, _| {
                !["server", "bootstrap", "retry_join_wan", "advertise_addr_wan"].contains(&key.as_str())
            });
            host.config["fleet"] = limits;
            host.config["node_meta"] = json!({ "role": TILL_ROLE });
            host.config["retry_join"] = json!([invitation["Invitation"]]);
            self.fleet.start(host)?;
        }
        self.wait_for(Run::check_listed_as_current)
    }

    /// The planted bug [`Bug::ServerCountsAsTill`]: restarts each server with the role of a till.
    fn give_servers_the_role_of_tills(&mut self) -> Result<(), String> {
        for host in self.fleet.hosts.iter_mut().filter(|host| (0..SITES).map(server).any(|node| node == host.node)) {
            host.config["node_meta"]["role"] = json!(TILL_ROLE);
            host.cut_power(&self.fleet.ground);
        }
        self.run_for(Duration::from_secs(120))
    }

    /// Returns what a shop runs. A server without power keeps the keys that it had.
    pub(super) fn observe(&self, site: usize) -> ShopView {
        let life = |node| self.fleet.host(node).life.as_ref();
        let version = |node, name: &str| -> Option<Version> {
            life(node)?.with_agent(|agent| Some(agent.local().view().services.get(name)?.service.port))?
        };
        let store = life(server(site)).and_then(|life| life.store()).filter(|store| store.is_ready());
        let keys = store.map(|store| {
            let value = |key| store.read(|state| state.kv_get(key).value);
            let version = value(VERSION_KEY).and_then(|entry| str::from_utf8(&entry.value).ok()?.parse().ok());
            Keys { version, is_large: value(LARGE_KEY).is_some() }
        });
        ShopView {
            keys: keys.unwrap_or(self.ledger.shops[site].keys),
            server: version(server(site), SERVER_ROLE),
            till: version(till(site), TILL_ROLE),
        }
    }

    /// Checks that every site has confirmed its revision, and therefore cannot revert it.
    pub(super) fn check_confirmed(&self) -> Result<(), String> {
        let is_confirmed = |site: usize| {
            let store = self.fleet.host(server(site)).life.as_ref().and_then(|life| life.store());
            store.is_some_and(|store| store.read(|state| state.bundle_confirmation().unconfirmed.is_none()))
        };
        match (0..SITES).find(|site| !is_confirmed(*site)) {
            Some(site) => Err(format!("convergence: site {site} does not confirm its revision")),
            None => Ok(()),
        }
    }

    fn period(&self, delay: Duration, length: Duration) -> Range<u64> {
        let clock = &self.fleet.ground.clock;
        clock.deadline_us(delay)..clock.deadline_us(delay + length)
    }

    pub(super) fn switch_off_tills(&mut self, absence: TillDowntime) -> Result<(), String> {
        if self.bug == Some(Bug::ServerCountsAsTill) {
            self.give_servers_the_role_of_tills()?;
        }
        // Compute three delays: until the tills leave their sites, until the tills stop, and until the operator makes
        // the change.
        let (leave, stop, change) = match absence.start {
            TillShutdown::PowerCut(lead) => (None, Duration::ZERO, lead),
            TillShutdown::Shutdown(lead) => (Some(Duration::ZERO), LEAVE_TIME, LEAVE_TIME + lead),
            TillShutdown::LaterShutdown(delay) => (Some(delay), delay + LEAVE_TIME, Duration::ZERO),
        };
        let period = self.period(stop, change.saturating_sub(stop) + absence.length);
        let leave_us = leave.map(|delay| self.fleet.ground.clock.deadline_us(delay));
        for node in (0..SITES).filter(|site| Some(*site) != absence.except).map(till) {
            self.shops.events.extend(leave_us.map(|at_us| (at_us, Event::Leave(node))));
            self.shops.power_cuts.push((node, period.clone()));
        }
        self.run_for(change + Duration::from_millis(100))
    }

    pub(super) fn schedule_clock_step(&mut self, ClockStep { site, delay, clock }: ClockStep) {
        let at_us = self.fleet.ground.clock.deadline_us(delay);
        self.shops.events.extend([server(site), till(site)].map(|node| (at_us, Event::StepClock(node, clock))));
    }

    fn play_event(&self, event: Event) {
        self.fleet.ground.trace.note(format_args!("{event:?}"));
        match event {
            Event::StepClock(node, clock) => clock.apply(&self.fleet.host(node).wall),
            Event::Leave(node) => {
                let Some(life) = &self.fleet.host(node).life else { return };
                if let Some(gossip) = life.with_agent(|agent| agent.gossip().clone()) {
                    life.spawn(async move { gossip.leave().await.expect("gossip is running") });
                }
            }
        }
    }

    /// Makes the operator's `change`, and schedules the outage that overlaps with it.
    pub(super) fn with_outage<T>(
        &mut self,
        outage: Option<Outage>,
        change: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let Some(outage) = outage else { return change(self) };
        if outage.delay.is_zero() && outage.kind != OutageKind::Hub {
            self.schedule(outage);
            self.step()?;
            return change(self);
        }
        let result = change(self)?;
        self.schedule(outage);
        Ok(result)
    }

    fn schedule(&mut self, outage: Outage) {
        let period = self.period(outage.delay, outage.length);
        let (cuts, nodes) = match outage.kind {
            OutageKind::Uplink(site) => (&mut self.shops.uplink_cuts, vec![server(site)]),
            OutageKind::Power(site) => (&mut self.shops.power_cuts, vec![server(site), till(site)]),
            OutageKind::Hub => (&mut self.shops.power_cuts, self.fleet.hub_servers()),
        };
        cuts.extend(nodes.into_iter().map(|node| (node, period.clone())));
    }

    pub(super) fn check_faults_have_ended(&self) -> Result<(), String> {
        let Shops { power_cuts, uplink_cuts, events, .. } = &self.shops;
        let have_ended = power_cuts.is_empty() && uplink_cuts.is_empty() && events.is_empty();
        if have_ended { Ok(()) } else { Err(format!("convergence: hosts are still down: {power_cuts:?}")) }
    }

    /// Updates the hosts and uplinks to match the scheduled outages and the effects of the running revisions.
    pub(super) fn apply_faults(&mut self) -> Result<(), String> {
        let now_us = self.now_us();
        let due: Vec<_> = self.shops.events.extract_if(.., |(at_us, _)| *at_us <= now_us).collect();
        due.into_iter().for_each(|(_, event)| self.play_event(event));
        for site in 0..SITES {
            let ShopView { server: at_server, till: at_till, .. } = self.ledger.shops[site];
            self.simulate_crash_loop(server(site), self.ledger.flaw_of(at_server) == Some(Flaw::CrashesServer))?;
            self.simulate_crash_loop(till(site), self.ledger.flaw_of(at_till) == Some(Flaw::CrashesTill))?;
        }
        let Shops { power_cuts, uplink_cuts, .. } = &mut self.shops;
        power_cuts.retain(|(_, period)| now_us < period.end);
        uplink_cuts.retain(|(_, period)| now_us < period.end);
        let is_cut =
            |cuts: &[(Node, Range<u64>)], node| cuts.iter().any(|cut| cut.0 == node && cut.1.contains(&now_us));
        for host in &mut self.fleet.hosts {
            match (is_cut(power_cuts, host.node), &host.life) {
                (true, Some(_)) => {
                    self.fleet.ground.trace.note(format_args!("{} stops", host.name));
                    host.cut_power(&self.fleet.ground);
                }
                (false, None) => host.boot(&self.fleet.ground),
                _ => {}
            }
        }
        let has_no_uplink = |site: &usize| {
            is_cut(uplink_cuts, server(*site))
                || self.ledger.flaw_of(self.ledger.shops[*site].server) == Some(Flaw::CutsUplink)
        };
        self.fleet.set_offline_servers((0..SITES).filter(has_no_uplink).map(server).collect());
        Ok(())
    }

    fn simulate_crash_loop(&mut self, node: Node, runs_crashing_revision: bool) -> Result<(), String> {
        let name = &self.fleet.host(node).name;
        if !runs_crashing_revision {
            self.shops.next_crashes.remove(name);
            return Ok(());
        }
        let first_us = self.fleet.ground.clock.deadline_us(TIME_TO_CRASH);
        if *self.shops.next_crashes.entry(name.clone()).or_insert(first_us) > self.fleet.ground.clock.elapsed_us() {
            return Ok(());
        }
        let data_dir = Path::new(self.fleet.host(node).config["data_dir"].as_str().expect("a data directory"));
        // Ignore errors, because the file or directory is missing if the agent has not recreated it since the last
        // crash.
        let _ = match self.bug {
            Some(Bug::ForgottenCrashes) => fs::remove_file(data_dir.join(CRASH_COUNT_FILE)),
            Some(Bug::ForgottenFiles) => fs::remove_dir_all(data_dir.join(FILE_RECORDS_DIRECTORY)),
            _ => Ok(()),
        };
        let period = self.period(Duration::ZERO, RESTART_DELAY);
        self.shops.power_cuts.push((node, period));
        self.ledger.record_crash(node.name())
    }
}
