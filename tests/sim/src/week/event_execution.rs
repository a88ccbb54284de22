//! Executes each kind of event. Executing an event includes bringing back every host that the event has stopped.

use std::net::IpAddr;
use std::time::Duration;

use agent_core::state::tables::Status;
use agent_runtime::env::Clock;

use super::WeekSimulation;
use super::catalog_comparison::CONVERGENCE_TIMEOUT;
use super::event::{ClockSkew, Event, PowerCut};
use crate::agents::shared_client_state::CLIENT_IP;

/// After a power failure, the affected hosts boot within this many seconds of each other.
const BOOT_SPREAD_SECONDS_MAX: u64 = 30;

/// The delay of a process restart.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The maximum time for an agent to detect an address change, in milliseconds.
const ADDRESS_CHANGE_DETECTION_MS_MAX: u64 = 10_000;

/// The delay between the return of power and the synchronization of the clocks that were reset.
const CLOCK_SYNC_DELAY: Duration = Duration::from_secs(20);

impl WeekSimulation {
    /// Executes an event. Returns when all hosts are running again.
    pub(super) fn execute_event(&mut self, event: &Event) {
        match event {
            Event::Moves(hosts) => {
                hosts.iter().for_each(|host| self.hosts[*host].crash(&self.ground, true));
                self.assign_new_addresses(hosts);
                self.boot_soon(hosts, RESTART_DELAY);
            }
            Event::MovesRunning(hosts) => {
                self.assign_new_addresses(hosts);
                let looks = hosts.iter().map(|host| (self.random.below(ADDRESS_CHANGE_DETECTION_MS_MAX), *host));
                let mut looks: Vec<(u64, usize)> = looks.collect();
                looks.sort_unstable();
                let began = self.ground.clock.elapsed_us();
                for (at_ms, host) in looks {
                    let passed_ms = (self.ground.clock.elapsed_us() - began) / 1_000;
                    self.run_for(Duration::from_millis(at_ms.saturating_sub(passed_ms)));
                    self.restart(host);
                }
            }
            Event::DisksLost { hosts, off } => {
                for host in hosts {
                    self.hosts[*host].crash(&self.ground, true);
                    self.hosts[*host].lose_disk();
                }
                self.wait_out_outage(*off);
                self.boot_soon(hosts, Duration::ZERO);
            }
            Event::Replaced { host, off } => {
                self.hosts[*host].crash(&self.ground, false);
                self.hosts[*host].lose_disk();
                self.wait_out_outage(*off);
                self.assign_new_addresses(&[*host]);
                self.boot_soon(&[*host], Duration::ZERO);
            }
            Event::CablesPulled { hosts, out } => {
                self.set_network_connected(hosts, false);
                self.wait_out_outage(*out);
                self.set_network_connected(hosts, true);
            }
            Event::PowerCut(cut) => self.cut_power(cut),
            Event::ClockJumps { host, shows, wrong } => {
                self.set_clock(*host, Some(*shows));
                self.run_for(*wrong);
                self.set_clock(*host, None);
            }
            Event::Renamed(host) => {
                self.names += 1;
                let name = self.hosts[*host].name.split('-').next().unwrap_or_default();
                self.hosts[*host].next_name = Some(format!("{name}-{}", self.names));
                self.restart(*host);
            }
            Event::ServiceTurns(host) => {
                let services = &self.hosts[*host].services;
                services.all().iter().for_each(|(name, status)| services.set_health(name, *status == Status::Critical));
            }
        }
        // Wait for pending boots and restarts.
        while self.hosts.iter().any(|host| host.boots_at.is_some() || host.is_stopping) {
            self.step();
        }
    }

    fn cut_power(&mut self, cut: &PowerCut) {
        cut.hosts.iter().for_each(|host| self.hosts[*host].crash(&self.ground, true));
        if let Some(host) = cut.disk_lost {
            self.hosts[host].lose_disk();
        }
        self.wait_out_outage(cut.off);
        if cut.addresses_change {
            self.assign_new_addresses(&cut.hosts);
        }
        if cut.clocks_forget {
            cut.hosts.iter().for_each(|host| self.set_clock(*host, Some(ClockSkew::Epoch)));
        }
        for host in &cut.hosts {
            let late = Duration::from_millis(self.random.below(BOOT_SPREAD_SECONDS_MAX * 1_000));
            self.boot_soon(&[*host], late);
        }
        if cut.clocks_forget {
            self.run_for(CLOCK_SYNC_DELAY);
            cut.hosts.iter().for_each(|host| self.set_clock(*host, None));
        }
    }

    /// Runs for `time` while some hosts are down. If the outage is long and a quorum remains, also checks that the
    /// remaining hosts detect the outage.
    fn wait_out_outage(&mut self, time: Duration) {
        let has_majority = self.servers().filter(|host| host.is_reachable()).count() > self.servers().count() / 2;
        if time < CONVERGENCE_TIMEOUT || !has_majority {
            return self.run_for(time);
        }
        let began = self.ground.clock.elapsed_us();
        self.wait_for_convergence();
        let passed = Duration::from_micros(self.ground.clock.elapsed_us() - began);
        self.run_for(time.saturating_sub(passed));
    }

    /// Gracefully restarts an agent.
    fn restart(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        if let Some(life) = &host.life {
            self.ground.trace.note(format_args!("{} stops its agent", host.name));
            host.is_stopping = true;
            life.stop();
        }
    }

    fn boot_soon(&mut self, hosts: &[usize], after: Duration) {
        let at = self.ground.clock.deadline_us(after);
        hosts.iter().for_each(|host| self.hosts[*host].boots_at = Some(at));
    }

    /// Assigns unused addresses to hosts. A new address may have belonged to another host before.
    fn assign_new_addresses(&mut self, hosts: &[usize]) {
        let taken = |ip: &IpAddr| {
            self.hosts.iter().enumerate().any(|(place, host)| !hosts.contains(&place) && host.ip() == *ip)
        };
        let mut free: Vec<IpAddr> = (1..=u8::try_from(3 * self.hosts.len()).expect("few hosts"))
            .map(|last| IpAddr::from([10, 0, 0, last]))
            .filter(|ip| !taken(ip))
            .collect();
        let mut moves = Vec::new();
        for place in hosts {
            let host = &self.hosts[*place];
            let others: Vec<usize> = (0..free.len()).filter(|at| free[*at] != host.ip()).collect();
            let at = others[usize::try_from(self.random.below(others.len() as u64)).expect("few addresses")];
            moves.push((host.address.clone(), free.swap_remove(at)));
        }
        self.ground.net.relocate(&moves);
        for place in hosts {
            let host = &self.hosts[*place];
            self.ground.trace.note(format_args!("{} is at {} now", host.name, host.ip()));
            self.ground.net.set_dns_name(&host.hostname, host.ip());
        }
        self.update_partitions();
    }

    fn set_network_connected(&mut self, hosts: &[usize], is_plugged: bool) {
        hosts.iter().for_each(|host| self.hosts[*host].is_plugged = is_plugged);
        self.update_partitions();
    }

    /// Updates the network partitions to match the unplugged hosts.
    fn update_partitions(&self) {
        let mut ips: Vec<IpAddr> = self.hosts.iter().map(|host| host.ip()).collect();
        let unplugged: Vec<IpAddr> = self.hosts.iter().filter(|host| !host.is_plugged).map(|host| host.ip()).collect();
        ips.push(CLIENT_IP);
        self.ground.net.set_partitions(&ips, |from, to| unplugged.contains(&from) || unplugged.contains(&to));
    }

    /// Sets a host's clock to the wrong time that `shows` describes, or to the correct time if `shows` is `None`.
    fn set_clock(&self, host: usize, shows: Option<ClockSkew>) {
        let wall = &self.hosts[host].wall;
        wall.set_offset_ms(0);
        let wrong_by_ms = match shows {
            None => 0,
            Some(ClockSkew::Epoch) => -i64::try_from(wall.wall_ms()).expect("a date of our century"),
            Some(ClockSkew::ByHours(hours)) => hours * 3_600_000,
        };
        wall.set_offset_ms(wrong_by_ms);
    }
}
