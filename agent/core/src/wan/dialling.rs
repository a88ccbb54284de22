//! Decides which servers to open WAN connections to, and when to retry.
//!
//! The targets are the configured addresses, a second server in each of their datacenters, and the local servers with a
//! greater name. The caller dials and reports the outcome of each attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::Server;
use crate::Instant;
use crate::ca::invitation::{self, Invitation};

/// The first pause after an attempt that failed; doubles up to what is configured.
const PAUSE: Duration = Duration::from_secs(1);

/// The longest pause while a link was lost lately: an uplink that is back is used at once.
const PAUSE_AFTER_LOSS: Duration = Duration::from_secs(2);

/// How long ago a link was lost that counts as lost lately.
const LATELY: Duration = Duration::from_secs(3600);

/// Links to servers of one other data centre.
const LINKS_PER_SITE: usize = 2;

/// A server to open a link to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its address or name, with or without a port.
    pub address: String,
    /// What lets us in, if we were invited.
    pub invitation: Option<Invitation>,
}

/// Why a link is wanted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// It is configured, and tried for as long as the agent runs.
    Configured,
    /// An operator asked for it, who hears whether it failed. Once open it is kept.
    Operator,
    /// It follows from the members, and goes with them.
    Members,
}

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A link is open with the server of this name.
    Connected(Arc<str>),
    /// The address is our own: the same configuration is on all servers.
    OwnAddress,
    /// Nobody answered, or we were not let in.
    Failed(String),
}

#[derive(Clone, Debug)]
struct Wanted {
    target: Target,
    origin: Origin,
    /// Which server answered there.
    server: Option<Arc<str>>,
    is_under_way: bool,
    not_before: Instant,
    pause: Duration,
    /// When the link was open the last time that anybody looked.
    linked_at: Option<Instant>,
    /// The reason that was given last.
    told: String,
}

/// All links that this server wants to open.
#[derive(Clone, Debug)]
pub struct DialSchedule {
    wanted: Vec<Wanted>,
    pause_max: Duration,
}

impl DialSchedule {
    /// None yet. `pause_max` is the longest pause between two attempts.
    pub fn new(pause_max: Duration) -> DialSchedule {
        DialSchedule { wanted: Vec::new(), pause_max: pause_max.max(PAUSE) }
    }

    /// Wants a link to an address, or to those that the line of an invitation names. Returns them.
    ///
    /// # Errors
    /// The invitation can't be used.
    pub fn add(&mut self, text: &str, origin: Origin) -> Result<Vec<String>, String> {
        let targets = match text.trim_start().starts_with(invitation::PREFIX) {
            false => vec![Target { address: text.to_owned(), invitation: None }],
            true => {
                let invitation = Invitation::parse(text)?;
                let target = |server: &invitation::ServerEndpoint| Target {
                    address: SocketAddr::new(server.address, server.gossip_port).to_string(),
                    invitation: Some(invitation.clone()),
                };
                invitation.servers.iter().map(target).collect()
            }
        };
        let addresses = targets.iter().map(|target| target.address.clone()).collect();
        targets.into_iter().for_each(|target| self.want(target, origin));
        Ok(addresses)
    }

    fn want(&mut self, target: Target, origin: Origin) {
        match self.wanted.iter_mut().find(|wanted| wanted.target.address == target.address) {
            Some(known) => {
                known.not_before = Instant::START;
                known.target.invitation = target.invitation.or(known.target.invitation.take());
                if origin != Origin::Members && known.origin == Origin::Members {
                    known.origin = origin;
                }
            }
            None => self.wanted.push(Wanted {
                target,
                origin,
                server: None,
                is_under_way: false,
                not_before: Instant::START,
                pause: PAUSE,
                linked_at: None,
                told: String::new(),
            }),
        }
    }

    /// Follows the members: the addresses of siblings to link with, and the servers of other data centres by address.
    pub fn follow(&mut self, siblings: &BTreeSet<String>, others: &BTreeMap<String, Server>) {
        self.wanted.retain(|wanted| {
            let address = &wanted.target.address;
            wanted.origin != Origin::Members || siblings.contains(address) || others.contains_key(address)
        });
        let is_new = |list: &[Wanted], address: &str| !list.iter().any(|wanted| wanted.target.address == address);
        for address in siblings {
            if is_new(&self.wanted, address) {
                self.want(Target { address: address.clone(), invitation: None }, Origin::Members);
            }
        }
        for target in self.second_servers(others) {
            if is_new(&self.wanted, &target.address) {
                self.want(target, Origin::Members);
            }
        }
    }

    /// A second server of each data centre that this one has reached, in case the first one goes.
    fn second_servers(&self, others: &BTreeMap<String, Server>) -> Vec<Target> {
        let is_wanted = |(address, server): &(&String, &Server)| {
            let is_it =
                |wanted: &Wanted| wanted.target.address == **address || wanted.server.as_ref() == Some(&server.name);
            self.wanted.iter().any(is_it)
        };
        let mut found: BTreeMap<&str, Target> = BTreeMap::new();
        for reached in &self.wanted {
            let Some(server) = others.values().find(|other| Some(&other.name) == reached.server.as_ref()) else {
                continue;
            };
            let of_wan_server = || others.iter().filter(|(_, other)| other.datacenter == server.datacenter);
            if of_wan_server().filter(is_wanted).count() < LINKS_PER_SITE
                && let Some((address, _)) = of_wan_server().find(|other| !is_wanted(other))
            {
                let target = Target { address: address.clone(), invitation: reached.target.invitation.clone() };
                found.insert(&server.datacenter, target);
            }
        }
        found.into_values().collect()
    }

    /// Where no link could be opened the last time, and why.
    pub fn failures(&self) -> BTreeMap<String, String> {
        let failed = self.wanted.iter().filter(|wanted| !wanted.told.is_empty());
        failed.map(|wanted| (wanted.target.address.clone(), wanted.told.clone())).collect()
    }

    /// Those to dial now, given the servers that there are links with. Each is told about by [`DialSchedule::ended`].
    pub fn due(&mut self, now: Instant, linked: &BTreeSet<Arc<str>>) -> Vec<Target> {
        for wanted in self.wanted.iter_mut().filter(|wanted| wanted.is_linked(linked)) {
            wanted.linked_at = Some(now);
            // The other side may have opened it.
            wanted.told.clear();
        }
        let due = self.wanted.iter_mut().filter(|wanted| wanted.is_missing(linked) && wanted.not_before <= now);
        due.map(|wanted| {
            wanted.is_under_way = true;
            wanted.target.clone()
        })
        .collect()
    }

    /// When the next one is due.
    pub fn deadline(&self, linked: &BTreeSet<Arc<str>>) -> Option<Instant> {
        let missing = self.wanted.iter().filter(|wanted| wanted.is_missing(linked));
        missing.map(|wanted| wanted.not_before).min()
    }

    /// Notes how an attempt ended. Returns whether that is worth a line in the log: a reason is, once.
    pub fn ended(&mut self, now: Instant, address: &str, outcome: Outcome) -> bool {
        let Some(place) = self.wanted.iter().position(|wanted| wanted.target.address == address) else { return true };
        let wanted = &mut self.wanted[place];
        wanted.is_under_way = false;
        match outcome {
            Outcome::Connected(server) => {
                wanted.server = Some(server);
                wanted.told.clear();
                (wanted.pause, wanted.not_before) = (PAUSE, now + PAUSE);
                true
            }
            Outcome::OwnAddress => {
                self.wanted.remove(place);
                false
            }
            Outcome::Failed(_) if wanted.origin == Origin::Operator && wanted.server.is_none() => {
                self.wanted.remove(place);
                true
            }
            Outcome::Failed(why) => {
                let was_linked_lately = wanted.linked_at.is_some_and(|linked_at| now < linked_at + LATELY);
                let pause_max = if was_linked_lately { self.pause_max.min(PAUSE_AFTER_LOSS) } else { self.pause_max };
                wanted.not_before = now + wanted.pause.min(pause_max);
                wanted.pause = (wanted.pause * 2).min(pause_max);
                std::mem::replace(&mut wanted.told, why.clone()) != why
            }
        }
    }
}

impl Wanted {
    /// Whether there is no link yet, nor an attempt to open one.
    fn is_missing(&self, linked: &BTreeSet<Arc<str>>) -> bool {
        !self.is_under_way && !self.is_linked(linked)
    }

    fn is_linked(&self, linked: &BTreeSet<Arc<str>>) -> bool {
        self.server.as_ref().is_some_and(|server| linked.contains(server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn server(number: u8, datacenter: &str) -> (String, Server) {
        let address = SocketAddr::from(([10, 0, 0, number], 8302));
        let server = Server {
            name: format!("s{number}.{datacenter}").into(),
            life: 1,
            datacenter: datacenter.into(),
            id: number.to_string().into(),
            address,
            leaves: false,
            tags: Arc::default(),
        };
        (address.to_string(), server)
    }

    fn addresses(targets: &[Target]) -> Vec<&str> {
        targets.iter().map(|target| target.address.as_str()).collect()
    }

    #[test]
    fn pauses_grow_and_each_reason_is_told_once() {
        let mut dialling = DialSchedule::new(Duration::from_secs(3));
        dialling.add("hub", Origin::Configured).expect("an address");
        let nobody = BTreeSet::new();
        let failed = || Outcome::Failed("no answer".to_owned());
        assert_eq!(addresses(&dialling.due(at(0), &nobody)), ["hub"]);
        assert_eq!((dialling.due(at(0), &nobody).len(), dialling.deadline(&nobody)), (0, None), "it is under way");
        assert!(dialling.ended(at(0), "hub", failed()));
        for (now, next) in [(1, 3), (3, 6), (6, 9)] {
            assert_eq!(dialling.deadline(&nobody), Some(at(now)));
            assert_eq!(dialling.due(at(now), &nobody).len(), 1);
            assert!(!dialling.ended(at(now), "hub", failed()), "it was told");
            assert_eq!(dialling.deadline(&nobody), Some(at(next)));
        }
        assert!(dialling.ended(at(9), "hub", Outcome::Failed("another reason".to_owned())));
    }

    #[test]
    fn a_link_that_is_lost_is_opened_again_and_our_own_address_is_left_out() {
        let mut dialling = DialSchedule::new(PAUSE);
        for address in ["hub", "here"] {
            dialling.add(address, Origin::Configured).expect("an address");
        }
        dialling.due(at(0), &BTreeSet::new());
        assert!(!dialling.ended(at(0), "here", Outcome::OwnAddress));
        dialling.ended(at(0), "hub", Outcome::Connected("s1.hub".into()));
        assert_eq!(dialling.due(at(9), &BTreeSet::from(["s1.hub".into()])), []);
        assert_eq!(addresses(&dialling.due(at(9), &BTreeSet::new())), ["hub"]);
    }

    #[test]
    fn a_link_that_was_open_lately_is_tried_more_often() {
        let mut dialling = DialSchedule::new(Duration::from_secs(30));
        dialling.add("hub", Origin::Configured).expect("an address");
        let (nobody, linked) = (BTreeSet::new(), BTreeSet::from(["s1.hub".into()]));
        dialling.due(at(0), &nobody);
        dialling.ended(at(0), "hub", Outcome::Connected("s1.hub".into()));
        dialling.due(at(1_000), &linked);
        let mut pause_at = |seconds: u64| {
            dialling.due(at(seconds), &nobody);
            dialling.ended(at(seconds), "hub", Outcome::Failed("no answer".to_owned()));
            dialling.deadline(&nobody).map(|next| next.saturating_since(at(seconds)).as_secs())
        };
        let pauses = [1_001, 1_010, 1_020, 4_000, 5_000, 6_000, 7_000, 8_000, 9_000].map(&mut pause_at);
        assert_eq!(pauses, [1, 2, 2, 2, 2, 4, 8, 16, 30].map(Some));

        assert_eq!(dialling.failures(), [("hub".to_owned(), "no answer".to_owned())].into());
        dialling.due(at(9_100), &linked);
        assert_eq!(dialling.failures(), BTreeMap::new(), "the other side has opened a link");
    }

    #[test]
    fn a_second_server_of_a_site_is_linked_and_forgotten_with_it() {
        let mut dialling = DialSchedule::new(PAUSE);
        dialling.add("hub", Origin::Configured).expect("an address");
        dialling.due(at(0), &BTreeSet::new());
        dialling.ended(at(0), "hub", Outcome::Connected("s1.hub".into()));
        let linked = BTreeSet::from(["s1.hub".into()]);
        let others: BTreeMap<_, _> = [server(1, "hub"), server(2, "hub"), server(3, "hub"), server(4, "far")].into();
        dialling.follow(&BTreeSet::from(["10.1.0.1:8302".to_owned()]), &others);
        dialling.follow(&BTreeSet::from(["10.1.0.1:8302".to_owned()]), &others);
        assert_eq!(addresses(&dialling.due(at(2), &linked)), ["10.1.0.1:8302", "10.0.0.2:8302"]);

        dialling.follow(&BTreeSet::new(), &BTreeMap::new());
        assert_eq!(dialling.deadline(&linked), None);
        assert_eq!(dialling.wanted.len(), 1, "what is configured stays");
    }

    #[test]
    fn what_an_operator_asked_for_is_tried_once() {
        let mut dialling = DialSchedule::new(PAUSE);
        dialling.add("hub", Origin::Operator).expect("an address");
        dialling.due(at(0), &BTreeSet::new());
        assert!(dialling.ended(at(0), "hub", Outcome::Failed("no answer".to_owned())));
        assert_eq!(dialling.deadline(&BTreeSet::new()), None);
        assert!(
            dialling.add("lictor-invitation:x", Origin::Operator).expect_err("it is cut off").contains("truncated")
        );
    }
}
