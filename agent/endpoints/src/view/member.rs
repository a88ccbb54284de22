//! The JSON view of gossip members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use agent_gossip as gossip;
use agent_gossip::Member;
use agent_wan_rules::Server;
use agent_wan_rules::pool::Status;
use serde::Serialize;

/// A member in the format of `/v1/agent/members`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MemberView {
    name: String,
    addr: String,
    port: u16,
    tags: BTreeMap<String, String>,
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
}

impl MemberView {
    /// Creates the view of a server in any datacenter.
    pub fn of_wan_server(server: &Server, status: Status) -> Self {
        let status = match status {
            Status::Alive => gossip::Status::Alive,
            Status::Left => gossip::Status::Left,
            Status::Failed => gossip::Status::Failed,
        };
        MemberView::from_parts(&server.name, server.address, (*server.tags).clone(), status)
    }

    /// Creates the view of a LAN member.
    pub fn new(member: &Member) -> Self {
        let profile = &member.profile;
        let tags = profile.tags.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        MemberView::from_parts(&profile.name, profile.address, tags, member.status)
    }

    /// Creates a view from a member's fields. The protocol versions are those that Consul's clients expect; lictor does
    /// not implement those protocols.
    fn from_parts(name: &str, address: SocketAddr, tags: BTreeMap<String, String>, status: gossip::Status) -> Self {
        MemberView {
            name: name.to_owned(),
            addr: address.ip().to_string(),
            port: address.port(),
            tags,
            status: status as u8,
            protocol_min: 1,
            protocol_max: 5,
            protocol_cur: 2,
            delegate_min: 2,
            delegate_max: 5,
            delegate_cur: 4,
        }
    }
}
