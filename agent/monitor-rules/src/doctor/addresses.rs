//! Checks of how other agents find and recognize this one: its address, name, datacenter and gossip key.

use super::Severity::{Critical, Warning};
use super::faults::{Fault, FaultKind};
use super::kind::FindingKind;
use super::{Facts, Findings, GossipFacts, format_truncated_list};

impl GossipFacts {
    /// Whether a member's address is also another one's, which explains why it cannot be reached.
    pub(super) fn shares_address(&self, member: &str) -> bool {
        self.shared_addresses.iter().any(|(_, names)| names.iter().any(|name| name == member))
    }
}

pub(super) fn check_addresses(facts: &Facts, findings: &mut Findings<'_>) {
    let gossip = &facts.gossip;
    for (address, names) in &gossip.shared_addresses {
        if facts.reports_on_others() || names.contains(&facts.node) {
            findings.of(FindingKind::SharedAddress).about(&address.to_string()).add(
                Critical,
                format!("These members advertise the same address, {address}: {}.", format_truncated_list(names)),
                "Give each host its own IP address. If that is the address of a container bridge or of a NAT, set \
                 advertise_addr on each agent to an address that the others reach.",
            );
        }
    }
    if facts.rates.is_never_probed && !gossip.shares_address(&facts.node) {
        let address = &gossip.advertised_address;
        let (place, remedy) = match gossip.is_advertised_address_foreign {
            true => (
                ", which is not an address of this host",
                "Set advertise_addr to an address of this host that the other agents reach, and restart the agent. \
                 Behind NAT, forward the gossip and RPC ports instead.",
            ),
            false => (
                "",
                "Allow inbound TCP and UDP on that port. If the other agents have no route to that address, set \
                 advertise_addr to one that they reach, and restart the agent.",
            ),
        };
        findings.of(FindingKind::UnreachableAddress).add(
            Critical,
            format!("No member reaches this agent at its advertised address, {address}{place}."),
            remedy,
        );
    }
    for Fault { subject, cause, .. } in facts.faults_of(FaultKind::IdentityConflict) {
        findings.of(FindingKind::IdentityConflict).about(subject).add(
            Warning,
            format!("Node {subject} is rejected, because {cause}."),
            "Give each agent its own node_name and node ID. On a copy of a disk image, stop the agent, empty its data \
             directory and join again.",
        );
    }
    for Fault { subject, .. } in facts.faults_of(FaultKind::ServerCredential) {
        findings.of(FindingKind::ServerCredential).about(subject).add(
            Warning,
            format!("Server {subject} is not added to the cluster, because it has no credential."),
            "If that server is yours, set its acl.tokens.agent to a token from `lictor acl token create \
             -node-identity`. Otherwise, set a gossip key (encrypt) on every agent.",
        );
    }
    for Fault { subject, cause, .. } in facts.faults_of(FaultKind::OutdatedPeer) {
        findings.of(FindingKind::OutdatedPeer).about(subject).add(
            Critical,
            format!("A peer is refused: {cause}."),
            "Upgrade the installed binary or package on its host.",
        );
    }
    let strangers = [
        (
            FaultKind::GossipKey,
            FindingKind::ForeignGossipKey,
            "has another gossip key, or none",
            "Compare encrypt and `lictor keyring -list` on both agents. If that host belongs to another cluster, \
             remove this agent from its retry_join.",
        ),
        (
            FaultKind::GossipPool,
            FindingKind::ForeignGossipPool,
            "belongs to another datacenter",
            "Give both agents the same datacenter, or correct retry_join. Datacenters are joined with retry_join_wan.",
        ),
    ];
    for (fault, kind, cause, remedy) in strangers {
        let senders = facts.subjects_of(fault);
        if !senders.is_empty() {
            let names = format_truncated_list(&senders);
            findings.of(kind).listing(&senders).add(
                Warning,
                format!("Gossip from {names} is rejected, because it {cause}."),
                remedy,
            );
        }
    }
}
