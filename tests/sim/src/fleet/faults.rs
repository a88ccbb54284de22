//! Injects faults. A fault ends on a timer, so that the operator can work in the meantime.

use std::net::IpAddr;
use std::time::Duration;

use agent_runtime::env::Clock;

use super::model::{Node, site_name};
use super::{Fault, Fleet, Outage, SiteClock};
use crate::agents::clock::WallClock;
use crate::agents::net::NetworkConditions;
use crate::federation::SECONDS_PER_DAY;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;

/// How long the hub may take to notice an outage.
///
/// The hub lists a site as offline after 80 seconds of silence. That timer restarts once, when the hub sends its first
/// request to the silent site. This limit adds 30 seconds to allow for the restart.
const OUTAGE_DETECTION_TIME: Duration = Duration::from_secs(110);

/// How much of each day of a long outage is simulated. This is enough time for an election and a connection attempt.
const RUN_TIME_PER_OUTAGE_DAY: Duration = Duration::from_secs(12);

#[derive(Default)]
pub(super) struct ActiveFault {
    end_us: Option<u64>,
    /// The servers whose uplink is down.
    pub offline: Vec<Node>,
    /// The hub server that cannot reach the other hub servers.
    pub isolated: Option<Node>,
    /// A server that is kept disconnected from the hub while the simulation sets it up as a clone of another server.
    /// Unlike the other fields, this one is not reset when a fault ends, because the clone must not reach the hub
    /// before the setup is complete.
    pub unplugged: Option<Node>,
}

impl SiteClock {
    pub(super) fn apply_to(self, wall: &WallClock) {
        wall.set_offset_ms(0);
        wall.set_offset_ms(match self {
            SiteClock::Correct => 0,
            SiteClock::In1970 => -wall.wall_ms().cast_signed(),
            SiteClock::Ahead(days) => days * SECONDS_PER_DAY * 1_000,
            SiteClock::HoursBehind(hours) => -hours * 3_600_000,
        });
    }
}

impl Fleet {
    /// Starts a fault and schedules its end. For a week-long outage, this method also skips ahead through the week, so
    /// only a few seconds of the outage remain when it returns.
    pub(super) fn inject(&mut self, fault: Fault, site: usize) -> Result<(), String> {
        let servers = self.nodes(|node| node.site() == Some(site));
        let remaining = match fault {
            Fault::Down(outage, time) => self.start_outage(outage, site).map(|()| time)?,
            Fault::DownForAWeek(outage) => {
                self.start_outage(outage, site)?;
                self.skip_week()?;
                if outage != Outage::Hub && self.admitted_device_of_site(site).is_some() {
                    self.check_site_is_listed_as_offline(site)?;
                }
                RUN_TIME_PER_OUTAGE_DAY
            }
            Fault::PacketLoss(time) => {
                self.ground.net.set_conditions(NetworkConditions { lost: 100, ..NetworkConditions::LOSSY });
                time
            }
            Fault::Rebind | Fault::ToggleUdp => {
                self.plan.sites[site].blocks_udp ^= fault == Fault::ToggleUdp;
                self.replace_site_nat(site);
                Duration::ZERO
            }
            Fault::StepClock(clock) | Fault::RebootWithClock(clock) => {
                if matches!(fault, Fault::RebootWithClock(_)) {
                    self.cut_power(&servers);
                }
                self.plan.sites[site].clock = clock;
                servers.iter().for_each(|node| clock.apply_to(&self.host(*node).wall));
                Duration::ZERO
            }
        };
        self.fault.end_us = Some(self.ground.clock.deadline_us(remaining));
        Ok(())
    }

    pub(super) fn replace_site_nat(&self, site: usize) {
        for node in self.nodes(|node| node.site() == Some(site)) {
            self.ground.net.replace_nat(node.ip(), self.plan.sites[site].blocks_udp);
        }
    }

    pub(super) fn start_outage(&mut self, outage: Outage, site: usize) -> Result<(), String> {
        let view = self.read_site(site)?;
        let hub = self.hub_servers();
        let servers = self.nodes(|node| node.site() == Some(site));
        let holder = hub.iter().position(|node| view["HubServer"] == node.name()).unwrap_or(0);
        self.ground.trace.note(format_args!("outage starts; {} is at {}", site_name(site), view["HubServer"]));
        match outage {
            Outage::Uplink => self.fault.offline = servers,
            Outage::Site => self.cut_power(&servers),
            Outage::SiteLeader => self.cut_power(&self.nodes(|node| view["Device"]["Node"] == node.name())),
            Outage::Hub => self.cut_power(&hub),
            Outage::Holder => self.cut_power(&[hub[holder]]),
            Outage::HolderLan => self.fault.isolated = Some(hub[holder]),
            Outage::SiblingLan => self.fault.isolated = Some(hub[(holder + 1) % hub.len()]),
        }
        self.apply_partitions();
        Ok(())
    }

    /// Moves all wall clocks and monotonic clocks a day at a time, and simulates a few seconds of each day.
    fn skip_week(&mut self) -> Result<(), String> {
        self.run_for(OUTAGE_DETECTION_TIME)?;
        (0..7).try_for_each(|_| {
            let day = Duration::from_secs(SECONDS_PER_DAY.cast_unsigned());
            self.ground.clock.advance(day.as_secs() * 1_000);
            self.hosts.iter().filter_map(|host| host.life.as_ref()).for_each(|life| life.advance_clock(day));
            self.run_for(RUN_TIME_PER_OUTAGE_DAY)
        })
    }

    pub(super) fn end_fault_if_due(&mut self) {
        if self.fault.end_us.is_some_and(|end_us| end_us <= self.ground.clock.elapsed_us()) {
            self.ground.trace.note(format_args!("the fault ends"));
            self.fault = ActiveFault { unplugged: self.fault.unplugged, ..ActiveFault::default() };
            self.ground.net.set_conditions(NetworkConditions::RELIABLE);
            self.apply_partitions();
            self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
        }
    }

    pub(super) fn wait_until_fault_ends(&mut self) -> Result<(), String> {
        while self.fault.end_us.is_some() {
            self.step()?;
        }
        Ok(())
    }

    pub(super) fn cut_power(&mut self, nodes: &[Node]) {
        self.hosts.iter_mut().filter(|host| nodes.contains(&host.node)).for_each(|host| host.cut_power(&self.ground));
    }

    /// Cuts the uplinks of these servers, and restores all others.
    pub(super) fn set_offline_servers(&mut self, servers: Vec<Node>) {
        if self.fault.offline != servers {
            self.ground.trace.note(format_args!("without an uplink: {servers:?}"));
            self.fault.offline = servers;
            self.apply_partitions();
        }
    }

    pub(super) fn apply_partitions(&self) {
        let ActiveFault { offline, isolated, unplugged, .. } = &self.fault;
        let hub = self.hub_servers();
        let is_cut = |host: IpAddr, other: IpAddr| {
            offline.iter().chain(isolated).chain(unplugged).any(|node| node.ip() == host)
                && hub.iter().any(|node| node.ip() == other)
        };
        let addresses: Vec<_> = self.hosts.iter().map(|host| host.node.ip()).collect();
        self.ground.net.set_partitions(&addresses, |from, to| is_cut(from, to) || is_cut(to, from));
    }
}
