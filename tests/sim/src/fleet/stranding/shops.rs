//! Installs the sites, observes which revision they run, and controls their power and uplinks. Each site models a shop,
//! with one server and one client agent (the till).

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_fleet_records::applied::confirmation::ConfirmationRecord;
use serde_json::json;
use tempfile::TempDir;

use super::ledger::{ObservedKeys, ObservedSite};
use super::revisions::{CLIENT_AGENT_ROLE, FILE_NAME, LARGE_KEY, SERVER_AGENT_ROLE, VERSION_KEY, Version};
use super::{
    ClientAgentDowntime, ClientAgentShutdown, ClockStep, InjectedBug, Outage, OutageKind, RevisionFlaw, SITE_COUNT,
    StrandingScenario,
};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::fleet::SiteClock;
use crate::fleet::model::Node;

/// The time until an agent crashes when it runs a crashing revision. The agent restarts after `RESTART_DELAY`.
const TIME_TO_CRASH: Duration = Duration::from_millis(700);
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// How long a client agent takes to leave its site's gossip pool.
const GOSSIP_LEAVE_TIME: Duration = Duration::from_secs(5);

/// The file in which an agent counts its crashes.
const CRASH_COUNT_FILE: &str = "hub-definitions-guard.json";

/// The directory in which an agent records the files that it has written.
const FILE_LEDGER_DIRECTORY: &str = "hub-files";

pub(super) fn server(site: usize) -> Node {
    Node::Site { site, device: site, number: 0 }
}

fn client_agent(site: usize) -> Node {
    Node::Site { site, device: site, number: 1 }
}

/// Something that happens at a site at a scheduled time.
#[derive(Clone, Copy, Debug)]
enum ScheduledEvent {
    Leave(Node),
    StepClock(Node, SiteClock),
}

/// The sites' environment: their rendered files, and their scheduled outages, crashes and other events. All times are
/// in microseconds.
pub(super) struct SiteEnvironment {
    /// The parent of the directories into which the client agents render templates.
    output: TempDir,
    /// The periods in which a host has no power (`power_cuts`), and in which a server has no uplink (`uplink_cuts`).
    power_cuts: Vec<(Node, Range<u64>)>,
    uplink_cuts: Vec<(Node, Range<u64>)>,
    /// The time of each agent's next crash, by host name. Contains only agents that run a crashing revision.
    next_crashes: BTreeMap<String, u64>,
    events: Vec<(u64, ScheduledEvent)>,
}

impl SiteEnvironment {
    pub fn new() -> SiteEnvironment {
        let output = TempDir::with_prefix_in("shops", "/dev/shm")
            .or_else(|_| TempDir::with_prefix("shops"))
            .expect("a temporary directory");
        SiteEnvironment {
            output,
            power_cuts: Vec::new(),
            uplink_cuts: Vec::new(),
            next_crashes: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    pub fn template_output_directory(&self, site: usize) -> PathBuf {
        self.output.path().join(site.to_string())
    }

    /// Returns the contents of the files that a site's client agent has rendered, keyed by file name. Omits temporary
    /// files (names that start with a dot), because a power cut may leave such a file behind.
    pub fn rendered_files(&self, site: usize) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.template_output_directory(site)).expect("a readable directory").flatten();
        let read =
            |entry: fs::DirEntry| Some((entry.file_name().into_string().ok()?, fs::read_to_string(entry.path()).ok()?));
        entries.filter_map(read).filter(|(name, _)| !name.starts_with('.')).collect()
    }

    /// Edits the rendered file at one site, and deletes the rendered file at another.
    pub fn damage_rendered_files(&self) {
        fs::write(self.template_output_directory(0).join(FILE_NAME), "edited").expect("a writable directory");
        fs::remove_file(self.template_output_directory(1).join(FILE_NAME)).expect("a rendered file");
    }
}

impl StrandingScenario<'_> {
    pub(super) fn install_hub_and_sites(&mut self) -> Result<(), String> {
        self.fleet.install_hub()?;
        let image = json!({ "Site": true, "Uses": SITE_COUNT, "TTL": "8760h" });
        self.fleet.invitation =
            self.fleet.send_management_request("PUT operator/invitation", image.to_string())?.json()["Invitation"]
                .take();
        for site in 0..SITE_COUNT {
            fs::create_dir(self.shops.template_output_directory(site)).expect("a writable directory");
            let limits = json!({ "template_directories": [self.shops.template_output_directory(site)] });
            let mut host = self.fleet.new_host(server(site));
            host.config["fleet"] = limits.clone();
            host.config["node_meta"] = json!({ "role": SERVER_AGENT_ROLE });
            self.fleet.start(host)?;
            let invitation = self.fleet.request(server(site), "", "PUT operator/invitation", "{}")?.json();
            let mut host = self.fleet.new_host(client_agent(site));
            let config = host.config.as_object_mut().expect("an object");
            config.retain(|key, _| {
                !["server", "bootstrap", "retry_join_wan", "advertise_addr_wan"].contains(&key.as_str())
            });
            host.config["fleet"] = limits;
            host.config["node_meta"] = json!({ "role": CLIENT_AGENT_ROLE });
            host.config["retry_join"] = json!([invitation["Invitation"]]);
            self.fleet.start(host)?;
        }
        self.wait_for(StrandingScenario::check_hub_lists_sites_as_up_to_date)
    }

    /// Injects the bug [`InjectedBug::ServerCountsAsTill`]. Restarts each site's server with the client agent's `role`
    /// in its node metadata, so that the server runs the definitions that are meant for the client agent.
    fn give_servers_the_client_role(&mut self) -> Result<(), String> {
        for host in self.fleet.hosts.iter_mut().filter(|host| (0..SITE_COUNT).map(server).any(|node| node == host.node))
        {
            host.config["node_meta"]["role"] = json!(CLIENT_AGENT_ROLE);
            host.cut_power(&self.fleet.ground);
        }
        self.run_for(Duration::from_secs(120))
    }

    /// Returns a site's current KV keys and service versions. If the server's state cannot be read, for example during
    /// a power cut, returns the keys that were last observed.
    pub(super) fn observe_site(&self, site: usize) -> ObservedSite {
        let life = |node| self.fleet.host(node).life.as_ref();
        let version = |node, name: &str| -> Option<Version> {
            life(node)?.with_agent(|agent| Some(agent.local().view().services.get(name)?.service.port))?
        };
        let store = life(server(site)).and_then(|life| life.store()).filter(|store| store.is_ready_for_stale_reads());
        let keys = store.map(|store| {
            let value = |key| store.read(|state| state.kv_get(key).value);
            let version = value(VERSION_KEY).and_then(|entry| str::from_utf8(&entry.value).ok()?.parse().ok());
            ObservedKeys { version, is_large: value(LARGE_KEY).is_some() }
        });
        ObservedSite {
            keys: keys.unwrap_or(self.ledger.shops[site].keys),
            server: version(server(site), SERVER_AGENT_ROLE),
            till: version(client_agent(site), CLIENT_AGENT_ROLE),
        }
    }

    /// Checks that every site has confirmed its revision, and therefore cannot revert it.
    pub(super) fn check_sites_have_confirmed_revision(&self) -> Result<(), String> {
        let is_confirmed = |site: usize| {
            let store = self.fleet.host(server(site)).life.as_ref().and_then(|life| life.store());
            store.is_some_and(|store| store.read(|state| state.bundle_confirmation().unconfirmed.is_none()))
        };
        match (0..SITE_COUNT).find(|site| !is_confirmed(*site)) {
            Some(site) => Err(format!("convergence: site {site} does not confirm its revision")),
            None => Ok(()),
        }
    }

    fn time_range_us(&self, delay: Duration, length: Duration) -> Range<u64> {
        let clock = &self.fleet.ground.clock;
        clock.deadline_us(delay)..clock.deadline_us(delay + length)
    }

    pub(super) fn switch_off_client_agents(&mut self, absence: ClientAgentDowntime) -> Result<(), String> {
        if self.bug == Some(InjectedBug::ServerCountsAsTill) {
            self.give_servers_the_client_role()?;
        }
        // Compute three delays: until the client agents leave the gossip pool, until they stop, and until the operator
        // acts at the hub.
        let (leave, stop, change) = match absence.start {
            ClientAgentShutdown::PowerCut(lead) => (None, Duration::ZERO, lead),
            ClientAgentShutdown::Shutdown(lead) => (Some(Duration::ZERO), GOSSIP_LEAVE_TIME, GOSSIP_LEAVE_TIME + lead),
            ClientAgentShutdown::LaterShutdown(delay) => (Some(delay), delay + GOSSIP_LEAVE_TIME, Duration::ZERO),
        };
        let period = self.time_range_us(stop, change.saturating_sub(stop) + absence.length);
        let leave_us = leave.map(|delay| self.fleet.ground.clock.deadline_us(delay));
        for node in (0..SITE_COUNT).filter(|site| Some(*site) != absence.except).map(client_agent) {
            self.shops.events.extend(leave_us.map(|at_us| (at_us, ScheduledEvent::Leave(node))));
            self.shops.power_cuts.push((node, period.clone()));
        }
        self.run_for(change + Duration::from_millis(100))
    }

    pub(super) fn schedule_clock_step(&mut self, ClockStep { site, delay, clock }: ClockStep) {
        let at_us = self.fleet.ground.clock.deadline_us(delay);
        self.shops
            .events
            .extend([server(site), client_agent(site)].map(|node| (at_us, ScheduledEvent::StepClock(node, clock))));
    }

    fn play_event(&self, event: ScheduledEvent) {
        self.fleet.ground.trace.note(format_args!("{event:?}"));
        match event {
            ScheduledEvent::StepClock(node, clock) => clock.apply_to(&self.fleet.host(node).wall),
            ScheduledEvent::Leave(node) => {
                let Some(life) = &self.fleet.host(node).life else { return };
                if let Some(gossip) = life.with_agent(|agent| agent.gossip().clone()) {
                    life.spawn(async move { gossip.leave().await.expect("gossip is running") });
                }
            }
        }
    }

    /// Performs the operator's action by calling `change`, and schedules `outage` to start `outage.delay` after it. A
    /// site outage with zero delay starts just before the action instead.
    pub(super) fn with_outage<T>(
        &mut self,
        outage: Option<Outage>,
        change: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let Some(outage) = outage else { return change(self) };
        if outage.delay.is_zero() && outage.kind != OutageKind::Hub {
            self.schedule_outage(outage);
            self.step()?;
            return change(self);
        }
        let result = change(self)?;
        self.schedule_outage(outage);
        Ok(result)
    }

    fn schedule_outage(&mut self, outage: Outage) {
        let period = self.time_range_us(outage.delay, outage.length);
        let (cuts, nodes) = match outage.kind {
            OutageKind::Uplink(site) => (&mut self.shops.uplink_cuts, vec![server(site)]),
            OutageKind::Power(site) => (&mut self.shops.power_cuts, vec![server(site), client_agent(site)]),
            OutageKind::Hub => (&mut self.shops.power_cuts, self.fleet.hub_servers()),
        };
        cuts.extend(nodes.into_iter().map(|node| (node, period.clone())));
    }

    pub(super) fn check_faults_have_ended(&self) -> Result<(), String> {
        let SiteEnvironment { power_cuts, uplink_cuts, events, .. } = &self.shops;
        let have_ended = power_cuts.is_empty() && uplink_cuts.is_empty() && events.is_empty();
        if have_ended { Ok(()) } else { Err(format!("convergence: hosts are still down: {power_cuts:?}")) }
    }

    /// Applies the events and outages that are due. Also crashes agents and cuts uplinks where a flawed revision is
    /// running.
    pub(super) fn apply_faults(&mut self) -> Result<(), String> {
        let now_us = self.now_us();
        let due: Vec<_> = self.shops.events.extract_if(.., |(at_us, _)| *at_us <= now_us).collect();
        due.into_iter().for_each(|(_, event)| self.play_event(event));
        for site in 0..SITE_COUNT {
            let ObservedSite { server: at_server, till: at_till, .. } = self.ledger.shops[site];
            self.simulate_crash_loop(
                server(site),
                self.ledger.flaw_of(at_server) == Some(RevisionFlaw::CrashesServer),
            )?;
            self.simulate_crash_loop(
                client_agent(site),
                self.ledger.flaw_of(at_till) == Some(RevisionFlaw::CrashesTill),
            )?;
        }
        let SiteEnvironment { power_cuts, uplink_cuts, .. } = &mut self.shops;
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
                || self.ledger.flaw_of(self.ledger.shops[*site].server) == Some(RevisionFlaw::CutsUplink)
        };
        self.fleet.set_offline_servers((0..SITE_COUNT).filter(has_no_uplink).map(server).collect());
        Ok(())
    }

    fn simulate_crash_loop(&mut self, node: Node, runs_crashing_revision: bool) -> Result<(), String> {
        let name = &self.fleet.host(node).name;
        if !runs_crashing_revision {
            self.shops.next_crashes.remove(name);
            return Ok(());
        }
        let first_us = self.fleet.ground.clock.deadline_us(TIME_TO_CRASH + self.crash_delay);
        if *self.shops.next_crashes.entry(name.clone()).or_insert(first_us) > self.fleet.ground.clock.elapsed_us() {
            return Ok(());
        }
        let data_dir = Path::new(self.fleet.host(node).config["data_dir"].as_str().expect("a data directory"));
        // Ignore errors, because the file or directory is missing if the agent has not recreated it since the last
        // crash.
        let _ = match self.bug {
            Some(InjectedBug::ForgottenCrashes) => fs::remove_file(data_dir.join(CRASH_COUNT_FILE)),
            Some(InjectedBug::ForgottenFiles) => fs::remove_dir_all(data_dir.join(FILE_LEDGER_DIRECTORY)),
            _ => Ok(()),
        };
        if self.bug != Some(InjectedBug::ForgottenCrashes) {
            self.fleet
                .hosts
                .iter_mut()
                .filter(|host| host.node == node)
                .for_each(|host| host.count_crash(&self.fleet.ground));
        }
        let period = self.time_range_us(Duration::ZERO, RESTART_DELAY);
        self.shops.power_cuts.push((node, period));
        self.ledger.record_crash(node.name())
    }
}
