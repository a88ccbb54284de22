//! Why a server is unhealthy, and which servers have been unhealthy for long enough to tell the operator.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::{ClusterView, Peer, Report, Settings, gossip_presence};
use crate::Instant;
use crate::leader::reconcile::GossipPresence;

/// How long a healthy server may store none of the data that it is sent.
const REPLICATION_WAIT_MAX: Duration = Duration::from_secs(10);

/// How long a server is unhealthy before the log and `doctor` say so.
const REPORT_DELAY: Duration = Duration::from_secs(5);

/// The leader's measurements of its link to a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkHealth {
    /// The round-trip time of heartbeats.
    pub round_trip: Duration,
    /// The silence that this round-trip time explains.
    pub slack: Duration,
    /// The data that the server has not stored yet.
    pub pending: Option<PendingReplication>,
    /// Why the last attempt to send that data failed.
    pub error: Option<String>,
}

/// Log entries or a snapshot in flight to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingReplication {
    /// The time since the first attempt.
    pub waited: Duration,
    /// The size of the data.
    pub bytes: u64,
}

/// Why a server is unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum UnhealthyCause {
    #[error("the server is not alive in gossip")]
    Gossip,
    #[error("the server has not responded to this leader")]
    NoContact,
    #[error("the last response to the leader was {silence:.1?} ago (round trip: {round_trip:.0?})")]
    Silent { silence: Duration, round_trip: Duration },
    #[error("replication of {bytes} bytes has not finished in {waited:.0?} (round trip: {round_trip:.0?})")]
    Stuck { bytes: u64, waited: Duration, round_trip: Duration },
    #[error("the server is {entries} log entries behind the leader (round trip: {round_trip:.0?})")]
    Behind { entries: u64, round_trip: Duration },
}

/// Returns `None` for a healthy server.
pub(super) fn unhealthy_cause(peer: &Peer, settings: &Settings, view: ClusterView<'_>) -> Option<UnhealthyCause> {
    let round_trip = peer.link.round_trip;
    let stuck = peer.link.pending.filter(|pending| peer.behind > 0 && pending.waited > REPLICATION_WAIT_MAX);
    if peer.id == view.own_id {
        None
    } else if gossip_presence(&peer.id, view) != GossipPresence::Alive {
        Some(UnhealthyCause::Gossip)
    } else if is_silent(peer, settings) {
        Some(peer.silence.map_or(UnhealthyCause::NoContact, |silence| UnhealthyCause::Silent { silence, round_trip }))
    } else if let Some(PendingReplication { waited, bytes }) = stuck {
        Some(UnhealthyCause::Stuck { bytes, waited, round_trip })
    } else {
        (peer.behind > settings.trailing_logs_max)
            .then_some(UnhealthyCause::Behind { entries: peer.behind, round_trip })
    }
}

pub(super) fn is_silent(peer: &Peer, settings: &Settings) -> bool {
    peer.silence.is_none_or(|silence| silence > settings.last_contact_max + peer.link.slack)
}

/// The servers that stay unhealthy. A non-voter stays listed until it is promoted, which repeated short faults prevent.
#[derive(Debug, Default)]
pub struct LastingFaults(BTreeMap<SocketAddr, (Instant, Option<UnhealthyCause>)>);

impl LastingFaults {
    /// Adds a report. Returns the servers that are newly listed.
    pub fn update<'a>(&mut self, now: Instant, report: &'a Report) -> Vec<(&'a Peer, UnhealthyCause)> {
        let mut known = std::mem::take(&mut self.0);
        let mut new = Vec::new();
        for server in report.servers.iter().filter(|server| !server.healthy || !server.peer.voter) {
            let address = server.peer.address;
            let Some((since, listed)) = known.remove(&address).or(server.cause.map(|_| (now, None))) else { continue };
            let cause = server.cause.filter(|_| now.saturating_since(since) >= REPORT_DELAY);
            new.extend(cause.filter(|_| listed.is_none()).map(|cause| (&server.peer, cause)));
            self.0.insert(address, (since, cause.or(listed)));
        }
        new
    }

    /// The latest cause of each listed server, by RPC address.
    pub fn causes(&self) -> BTreeMap<SocketAddr, UnhealthyCause> {
        self.0.iter().filter_map(|(address, (_, cause))| Some((*address, (*cause)?))).collect()
    }
}
