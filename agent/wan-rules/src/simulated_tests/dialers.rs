//! Lets the servers of a simulated pool open their connections by the real dial schedule.

use std::net::SocketAddr;

use agent_core::datacenters::DatacenterRecord;

use super::*;
use crate::dialing::{KNOCK_TIMEOUT, Knock, RemoteDatacenter};
use crate::topology::DatacenterLinks;

/// The bytes of each of the three flights of a handshake, with the subscription to the other side's records.
const FLIGHT_BYTES: usize = 3_000;

/// An unanswered handshake, with its retransmissions and the attempt over TCP.
const FAILED_HANDSHAKE_BYTES: usize = 4_000;
const FAILED_HANDSHAKE_TIME: Duration = Duration::from_secs(7);

/// A handshake fails if it spends this long in queues.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);

const KNOCK_BYTES: usize = 50;
const TCP_KNOCK_BYTES: usize = 240;

/// How long a server takes to look at a changed pool.
const REACTION_TIME: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) enum DialerEvent {
    Wake,
    /// An attempt of the run that began at the given time has ended. The last field says whether it has succeeded.
    Ended(Instant, DialStep, bool),
}

struct Dialer {
    started: Instant,
    schedule: DialSchedule,
    wake_at: Option<Instant>,
    /// The generation of each reachable server, and whether it is a neighbor, when the schedule was last told.
    seen: Option<Vec<(u64, bool)>>,
}

/// The dial schedules of a federation with one server in each datacenter.
pub(super) struct Dialers {
    /// Only the first `public` datacenters accept connections.
    public: usize,
    datacenters: usize,
    running: BTreeMap<Name, Dialer>,
    /// A server whose firewall lets it dial nobody.
    pub muted: Option<Name>,
    pub timed_out_handshakes: usize,
}

impl Dialers {
    pub fn new(public: usize, datacenters: usize) -> Dialers {
        Dialers { public, datacenters, running: BTreeMap::new(), muted: None, timed_out_handshakes: 0 }
    }
}

pub(super) fn address_of(name: &str) -> SocketAddr {
    (Ipv4Addr::from(datacenter_of(name)[2..].parse::<u32>().unwrap()), 8302).into()
}

fn site_at(address: &str) -> usize {
    address.parse::<std::net::SocketAddrV4>().unwrap().ip().to_bits() as usize
}

impl World {
    pub(super) fn start_dialer(&mut self, name: &Name) {
        let Some(dialers) = self.dialers.as_mut().filter(|dialers| dialers.muted.as_ref() != Some(name)) else {
            return;
        };
        let schedule = DialSchedule::new(Duration::from_secs(30), self.random.next_u64());
        dialers.running.insert(name.clone(), Dialer { started: self.now, schedule, wake_at: None, seen: None });
        self.wake_dialer_at(name, self.now);
    }

    pub(super) fn stop_dialer(&mut self, name: &Name) {
        if let Some(dialers) = &mut self.dialers {
            dialers.running.remove(name);
            self.cables.retain(|(one, other)| one != name && other != name);
        }
    }

    pub(super) fn wake_dialer(&mut self, name: &Name, outputs: &[Output]) {
        if outputs.iter().any(|output| !matches!(output, Output::Send { .. })) {
            self.wake_dialer_at(name, self.now + REACTION_TIME);
        }
    }

    fn dialer(&mut self, name: &Name) -> Option<&mut Dialer> {
        self.dialers.as_mut()?.running.get_mut(name)
    }

    fn wake_dialer_at(&mut self, name: &Name, at: Instant) {
        if let Some(dialer) = self.dialer(name).filter(|dialer| dialer.wake_at.is_none_or(|known| at < known)) {
            dialer.wake_at = Some(at);
            self.schedule_event_after(at.saturating_since(self.now), Event::Dialer(name.clone(), DialerEvent::Wake));
        }
    }

    pub(super) fn handle_dialer_event(&mut self, name: &Name, event: DialerEvent) {
        let now = self.now;
        let Some(dialer) = self.dialer(name) else { return };
        match event {
            DialerEvent::Wake if dialer.wake_at == Some(now) => dialer.wake_at = None,
            DialerEvent::Ended(run, DialStep::Knock(address, _), has_answered) if run == dialer.started => {
                dialer.schedule.record_knock(now, &address, has_answered);
            }
            DialerEvent::Ended(run, DialStep::Handshake(target), has_succeeded) if run == dialer.started => {
                let other = server_name(site_at(&target.address), 0);
                let outcome = match has_succeeded && self.pools.contains_key(&other) {
                    true => self.connect(name, &other),
                    false => DialOutcome::Failed("timed out".to_owned()),
                };
                self.dialer(name).unwrap().schedule.record_outcome(now, &target.address, outcome);
            }
            _ => return,
        }
        self.dial_due_targets(name);
    }

    fn connect(&mut self, name: &Name, other: &Name) -> DialOutcome {
        self.cables.insert((name.min(other).clone(), name.max(other).clone()));
        self.shake_hands(name, other);
        for (here, there) in [(name, other), (other, name)] {
            let neighbors = self.noticed.entry(here.clone()).or_default();
            neighbors.insert(there.clone());
            let links = neighbors.iter().map(|neighbor| (neighbor.clone(), 1_000 * WAN_RTT_MS as u32)).collect();
            self.step(here, Input::Links(links));
        }
        DialOutcome::Connected(other.clone())
    }

    fn dial_due_targets(&mut self, name: &Name) {
        let Dialers { public, datacenters, running, .. } = self.dialers.as_mut().unwrap();
        let dialer = running.get_mut(name).unwrap();
        let pool = self.pools.get_mut(name).unwrap();
        let neighbors = pool.directory().neighbors(name);
        let mut members: Vec<_> = pool.members().map(|(server, _)| (server.name.clone(), server.life)).collect();
        members.retain(|(name, _)| pool.has_route(name));
        members.sort();
        let seen = Some(members.iter().map(|(name, life)| (*life, neighbors.contains(name))).collect());
        if dialer.seen != seen {
            let describe = |site| {
                let name = format!("dc{site}");
                let addresses = vec![address_of(&server_name(site, 0)).to_string()];
                let dialed = if site < *public { addresses.clone() } else { Vec::new() };
                let record = DatacenterRecord { addresses, dialed, ..DatacenterRecord::default() };
                RemoteDatacenter { links: DatacenterLinks::of(pool, &name), name, record }
            };
            let remote: Vec<_> =
                (0..*datacenters).filter(|site| server_name(*site, 0) != *name).map(describe).collect();
            dialer.schedule.set_members(self.now, &BTreeSet::new(), &remote);
            dialer.seen = seen;
        }
        let steps = dialer.schedule.take_due_targets(self.now, &neighbors, &|_| false);
        let run = dialer.started;
        let deadline = dialer.schedule.deadline();
        for step in steps {
            let (time, has_succeeded) = self.attempt(name, &step);
            self.schedule_event_after(time, Event::Dialer(name.clone(), DialerEvent::Ended(run, step, has_succeeded)));
        }
        deadline.into_iter().for_each(|at| self.wake_dialer_at(name, at.max(self.now)));
    }

    /// Sends the packets of an attempt. Returns its duration, and whether it succeeds.
    fn attempt(&mut self, name: &Name, step: &DialStep) -> (Duration, bool) {
        let address = step.address();
        let site = site_at(address);
        let other = server_name(site_at(address), 0);
        let is_listening = site < self.dialers.as_ref().unwrap().public && self.pools.contains_key(&other);
        match (step, is_listening) {
            (DialStep::Knock(..), true) => {
                let time = self.transmit(name, &other, 0).max(self.transmit(&other, name, 0)) * 2;
                (time.min(KNOCK_TIMEOUT), time < KNOCK_TIMEOUT)
            }
            (DialStep::Knock(_, Knock { repeats, tries_tcp }), false) => {
                let bytes = KNOCK_BYTES * if *repeats { 4 } else { 1 } + TCP_KNOCK_BYTES * usize::from(*tries_tcp);
                self.uplinks.as_mut().unwrap().send_unanswered(self.now, name, bytes);
                (KNOCK_TIMEOUT, false)
            }
            (DialStep::Handshake(_), true) => {
                let flights = [(name, &other), (&other, name), (name, &other)];
                let times = flights.map(|(from, to)| self.transmit(from, to, FLIGHT_BYTES));
                let time = times[1] + times[2] + Duration::from_millis(3 * WAN_RTT_MS);
                self.dialers.as_mut().unwrap().timed_out_handshakes += usize::from(time > HANDSHAKE_TIMEOUT);
                (time.min(HANDSHAKE_TIMEOUT), time <= HANDSHAKE_TIMEOUT)
            }
            (DialStep::Handshake(_), false) => {
                self.uplinks.as_mut().unwrap().send_unanswered(self.now, name, FAILED_HANDSHAKE_BYTES);
                (FAILED_HANDSHAKE_TIME, false)
            }
        }
    }
}
