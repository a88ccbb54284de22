//! Converts gossip members into the inputs of catalog reconciliation and autopilot.
//!
//! The conversion ignores servers with invalid tags, and all members of other datacenters.

use std::net::SocketAddr;

use agent_core::API_VERSION;
use agent_core::ca::invitation::{LISTED_SERVERS_MAX, ServerEndpoint};
use agent_core::leader::autopilot::{CLUSTER_TAG, CandidateServer, GossipServer};
use agent_core::leader::reconcile::{self, GossipPresence, ServerTags};
use agent_core::level::{self, LEVEL_TAG, Level, REQUESTED_LEVEL_TAG};
use agent_gossip::{Member, Status};

use crate::gossip::Roster;
use crate::gossip::settings::REQUEST_LIMITS_TAG;

/// The value of a server's `role` tag.
const SERVER_ROLE: &str = "consul";

/// The metadata of a server's `consul` service.
const CONSUL_SERVICE_META: [(&str, &str); 6] = [
    ("non_voter", "false"),
    ("raft_version", "3"),
    ("serf_protocol_current", "2"),
    ("serf_protocol_max", "5"),
    ("serf_protocol_min", "1"),
    ("version", API_VERSION),
];

/// The agents of `datacenter`, for catalog reconciliation.
pub(crate) fn agents_in_datacenter(roster: &Roster, datacenter: &str) -> Vec<reconcile::Member> {
    let of_ours = roster.members.iter().filter(|member| member.profile.tags.get("dc") == Some(datacenter));
    of_ours
        .map(|member| reconcile::Member {
            id: member.profile.id.to_string(),
            name: member.profile.name.to_string(),
            address: member.profile.address.ip().to_string(),
            presence: member.status.into(),
            server: rpc_port(member).map(|port| ServerTags {
                port,
                meta: CONSUL_SERVICE_META
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                    .collect(),
            }),
        })
        .collect()
}

/// The servers of `datacenter`, without duplicates: gossip also lists a renamed server under its old name.
pub fn servers_in_datacenter(roster: &Roster, datacenter: &str) -> Vec<CandidateServer> {
    let of_ours = roster.members.iter().filter(|member| member.profile.tags.get("dc") == Some(datacenter));
    let candidate = |member: &Member| {
        let tag = |name| member.profile.tags.get(name);
        Some(CandidateServer {
            server: GossipServer {
                id: member.profile.id.to_string(),
                name: member.profile.name.to_string(),
                address: SocketAddr::new(member.profile.address.ip(), rpc_port(member)?),
                presence: member.status.into(),
            },
            expect: tag("expect").and_then(|text| text.parse().ok()).unwrap_or(0),
            bootstrap: tag("bootstrap") == Some("1"),
            cluster: tag(CLUSTER_TAG).and_then(|text| u128::from_str_radix(text, 16).ok()),
            level: level_from_tag(member, LEVEL_TAG),
            may_limit_requests: tag(REQUEST_LIMITS_TAG).is_some(),
        })
    };
    let all: Vec<CandidateServer> = of_ours.filter_map(candidate).collect();
    let is_elsewhere = |old: &CandidateServer| {
        let lives = |other: &CandidateServer| {
            other.server.id == old.server.id && other.server.presence == GossipPresence::Alive
        };
        old.server.presence != GossipPresence::Alive && all.iter().any(lives)
    };
    all.iter().filter(|candidate| !is_elsewhere(candidate)).cloned().collect()
}

/// The feature levels of the agents of `datacenter`.
pub(crate) fn agent_feature_levels(roster: &Roster, datacenter: &str) -> Vec<level::AgentFeatureLevels> {
    let of_ours = roster.members.iter().filter(|member| member.profile.tags.get("dc") == Some(datacenter));
    let agent = |member: &Member| level::AgentFeatureLevels {
        id: member.profile.id.to_string(),
        name: member.profile.name.to_string(),
        is_alive: GossipPresence::from(member.status) == GossipPresence::Alive,
        level: level_from_tag(member, LEVEL_TAG),
        wants: level_from_tag(member, REQUESTED_LEVEL_TAG),
    };
    of_ours.map(agent).collect()
}

/// Whether any member has asked the leader to raise the datacenter's feature level, and is still waiting for that.
pub(crate) fn any_member_awaits_feature_level(roster: &Roster) -> bool {
    roster.members.iter().any(|member| level_from_tag(member, REQUESTED_LEVEL_TAG) > 0)
}

/// Parses the feature level in a member's `tag`. Returns zero if the tag is missing.
fn level_from_tag(member: &Member, tag: &str) -> Level {
    member.profile.tags.get(tag).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// The addresses of the live servers, for invitations.
pub fn server_addresses(roster: &Roster, datacenter: &str) -> Vec<ServerEndpoint> {
    let heard = roster.members.iter().filter(|member| member.status == Status::Alive);
    let of_ours = heard.filter(|member| member.profile.tags.get("dc") == Some(datacenter));
    let entrance = |member: &Member| {
        let address = member.profile.address;
        Some(ServerEndpoint { address: address.ip(), server_port: rpc_port(member)?, gossip_port: address.port() })
    };
    of_ours.filter_map(entrance).take(LISTED_SERVERS_MAX).collect()
}

/// The names and WAN addresses of the live servers of `datacenter` that accept WAN connections.
pub(crate) fn federated_servers(roster: &Roster, datacenter: &str) -> Vec<(String, SocketAddr)> {
    let heard = roster.members.iter().filter(|member| member.status == Status::Alive);
    let of_ours = heard.filter(|member| member.profile.tags.get("dc") == Some(datacenter));
    let server = |member: &Member| {
        let port = member.profile.tags.get("wan_join_port")?.parse().ok()?;
        Some((member.profile.name.to_string(), SocketAddr::new(member.profile.address.ip(), port)))
    };
    of_ours.filter_map(server).collect()
}

/// A server's RPC port; `None` for client agents.
fn rpc_port(member: &Member) -> Option<u16> {
    let tags = &member.profile.tags;
    let port = tags.get("port").filter(|_| tags.get("role") == Some(SERVER_ROLE))?;
    port.parse().ok().filter(|port| *port > 0)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use agent_gossip::{MemberProfile, NodeId, Status, Tags};

    use super::*;
    use crate::gossip::MemberIdentity;

    fn test_member(name: &str, tags: &[(&str, &str)], status: Status) -> Member {
        let tags: BTreeMap<_, _> = tags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let profile = MemberProfile {
            name: name.into(),
            id: NodeId(7),
            address: ([10, 0, 0, 1], 8301).into(),
            tags: Tags::new(tags).expect("few tags"),
            revision: 1,
        };
        Member { profile: Arc::new(profile), status, incarnation: 1 }
    }

    #[test]
    fn a_server_announces_its_request_limits() {
        let may_limit = |has_request_limits| {
            let datacenter = "dc1".to_owned();
            let server_port = Some(8300);
            let identity = MemberIdentity { datacenter, server_port, has_request_limits, ..Default::default() };
            let tags = identity.tags();
            let tags: Vec<_> = tags.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
            let roster = Roster { members: vec![test_member("s", &tags, Status::Alive)], ..Roster::default() };
            servers_in_datacenter(&roster, "dc1")[0].may_limit_requests
        };

        assert_eq!([false, true].map(may_limit), [false, true]);
    }

    #[test]
    fn the_roster_identifies_the_servers_and_clients_of_the_local_datacenter() {
        let server = [("dc", "dc1"), ("role", "consul"), ("port", "8300"), ("expect", "3")];
        let members = vec![
            test_member("s", &server, Status::Alive),
            test_member("c", &[("dc", "dc1"), ("role", "node")], Status::Failed),
            test_member("elsewhere", &[("dc", "dc2"), ("role", "consul"), ("port", "8300")], Status::Alive),
            test_member("odd", &[("dc", "dc1"), ("role", "consul"), ("port", "none")], Status::Left),
        ];
        let roster = Roster { version: 1, members, ..Roster::default() };

        let agents = agents_in_datacenter(&roster, "dc1");
        let seen: Vec<_> = agents.iter().map(|agent| (&*agent.name, agent.presence, agent.server.is_some())).collect();
        let expected = [
            ("s", GossipPresence::Alive, true),
            ("c", GossipPresence::Failed, false),
            ("odd", GossipPresence::Gone, false),
        ];
        assert_eq!(seen, expected);

        let servers = servers_in_datacenter(&roster, "dc1");
        assert_eq!(servers.len(), 1);
        assert_eq!((servers[0].server.address, servers[0].expect), (([10, 0, 0, 1], 8300).into(), 3));
    }

    #[test]
    fn a_renamed_server_is_listed_once() {
        let server = [("dc", "dc1"), ("role", "consul"), ("port", "8300")];
        let members = vec![test_member("new", &server, Status::Alive), test_member("old", &server, Status::Left)];
        for members in [members.clone(), members.into_iter().rev().collect()] {
            let servers = servers_in_datacenter(&Roster { version: 1, members, ..Roster::default() }, "dc1");
            assert_eq!(servers.iter().map(|found| &*found.server.name).collect::<Vec<_>>(), ["new"]);
        }
    }
}
