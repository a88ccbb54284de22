//! Hides a short outage from the dial schedule.
//!
//! A silent connection works again as soon as the network does. If every server dialed meanwhile, all those handshakes
//! would succeed at that moment too, and their connections would be closed as surplus. Requests do not wait for this
//! grace period: they take another route at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_runtime::silence;
use agent_wan_rules::dialing::RemoteDatacenter;
use agent_wan_rules::topology::DatacenterLinks;
use tokio::time::Instant;

use super::links::{Links, ServerName};

/// How long a silent connection on a fast path counts as working.
const GRACE_PERIOD: Duration = Duration::from_secs(8);

/// The connections to each datacenter, as the dial schedule sees them.
#[derive(Default)]
pub(super) struct OutageGrace(BTreeMap<String, LastWorkingLinks>);

struct LastWorkingLinks {
    links: DatacenterLinks,
    /// See [`Links::connected_servers`].
    servers: BTreeMap<ServerName, BTreeSet<ServerName>>,
    grace_period: Duration,
    /// The end of the grace period, while a connection is silent.
    expires: Option<Instant>,
}

impl OutageGrace {
    /// Gives each datacenter that is within its grace period the connections that it had before the outage.
    pub fn apply(&mut self, links: &Links, datacenters: &mut [RemoteDatacenter]) {
        let mut earlier = std::mem::take(&mut self.0);
        for RemoteDatacenter { name, links: current, .. } in datacenters {
            let servers = links.connected_servers(name);
            let last = earlier.remove(name).and_then(|last| last.keep_if_in_grace_period(links, &servers));
            let last = last.unwrap_or_else(|| {
                let round_trip = links.paths(name).first().map_or(Duration::ZERO, |(_, path)| path.rtt());
                let grace_period = GRACE_PERIOD.max(silence::ordinary_pause(round_trip));
                LastWorkingLinks { links: current.clone(), servers, grace_period, expires: None }
            });
            if last.expires.is_some() {
                current.clone_from(&last.links);
            }
            self.0.insert(name.clone(), last);
        }
    }

    /// When the next grace period ends.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|last| last.expires).min()
    }
}

impl LastWorkingLinks {
    fn keep_if_in_grace_period(
        mut self,
        links: &Links,
        current: &BTreeMap<ServerName, BTreeSet<ServerName>>,
    ) -> Option<Self> {
        let has_silent_connection = self.servers.iter().any(|(local, before)| {
            current.get(local).is_some_and(|now| before.difference(now).any(|remote| links.may_be_open(local, remote)))
        });
        let now = Instant::now();
        (has_silent_connection && now < *self.expires.get_or_insert(now + self.grace_period)).then_some(self)
    }
}
