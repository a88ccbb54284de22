//! Collects the doctor's facts about the LAN gossip pool.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use agent_gossip::{Member, Status};
use agent_http::message::ApiError;
use agent_monitor_rules::doctor::faults::FaultKind;
use agent_monitor_rules::doctor::{Facts, GossipFacts};
use agent_runtime::interfaces;
use agent_runtime::task::spawn_blocking;

use super::{Viewer, servers};
use crate::Api;

/// `facts` must have the faults and rates.
pub(super) async fn gossip_facts(
    api: &Api,
    viewer: Viewer<'_>,
    facts: &Facts,
    tcp_blocked: &[String],
) -> Result<GossipFacts, ApiError> {
    let (is_encrypted, udp_blocked, own) = api
        .gossip
        .inspect(|pool| (pool.stats().encrypted, pool.members_unreachable_by_udp(), pool.me().profile.address))
        .await?;
    let is_foreign = move || interfaces::all().iter().all(|interface| interface.address != own.ip());
    let visible = |names: &[String]| names.iter().map(|name| viewer.node_name(name)).collect();
    let roster = api.gossip.roster();
    let failed = roster.members.iter().filter(|member| member.status == Status::Failed);
    Ok(GossipFacts {
        is_encrypted,
        join_rejection: api.gossip.join_rejection(),
        failed: failed.map(|member| viewer.node_name(&member.profile.name)).collect(),
        udp_blocked: visible(&udp_blocked),
        tcp_blocked: visible(tcp_blocked),
        outdated_servers: visible(&servers::servers_below_feature_level(api)),
        shared_addresses: shared_addresses(&roster.members, facts),
        advertised_address: own.to_string(),
        is_advertised_address_foreign: facts.rates.is_never_probed && spawn_blocking(is_foreign).await.unwrap_or(false),
    })
}

/// A member that has failed for good may have left its address to another host, so it counts only while it flaps.
fn shared_addresses(members: &[Member], facts: &Facts) -> Vec<(SocketAddr, Vec<String>)> {
    let is_flapping =
        |name: &str| facts.faults.iter().any(|fault| fault.kind == FaultKind::MemberFailure && fault.subject == name);
    let mut by_address = BTreeMap::<SocketAddr, Vec<&Member>>::new();
    for member in members {
        if member.status == Status::Alive || member.status == Status::Failed && is_flapping(&member.profile.name) {
            by_address.entry(member.profile.address).or_default().push(member);
        }
    }
    // A renamed agent keeps its ID.
    by_address.retain(|_, members| members.iter().any(|member| member.profile.id != members[0].profile.id));
    let names = |members: Vec<&Member>| members.iter().map(|member| member.profile.name.to_string()).collect();
    by_address.into_iter().map(|(address, members)| (address, names(members))).collect()
}
