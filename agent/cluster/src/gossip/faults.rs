//! Counts the gossip events that become findings if they recur.

use agent_gossip::admission::PUBLIC_ADDRESS_REFUSED;
use agent_gossip::{Diagnostic, Event};
use agent_monitor_rules::doctor::JoinRejection;
use agent_runtime::faults::{FaultKind, Faults};

use super::consul_peer::CONSUL_PEER_MESSAGE;

/// The gossip protocol carries the reason of a rejection as text.
const JOIN_REJECTIONS: [(&str, JoinRejection); 8] = [
    (CONSUL_PEER_MESSAGE, JoinRejection::Consul),
    ("has conflicting name", JoinRejection::Name),
    ("has conflicting node ID", JoinRejection::NodeId),
    ("No installed keys", JoinRejection::GossipKey),
    ("remote state is not encrypted", JoinRejection::GossipKey),
    ("encryption is not configured", JoinRejection::GossipKey),
    (PUBLIC_ADDRESS_REFUSED, JoinRejection::PublicAddress),
    ("belongs to another gossip pool", JoinRejection::Datacenter),
];

pub(super) fn classify_join_failure(reason: &str) -> Option<JoinRejection> {
    JOIN_REJECTIONS.into_iter().find_map(|(text, rejection)| reason.contains(text).then_some(rejection))
}

pub(super) fn count_event(faults: &Faults, event: &Event) {
    match event {
        Event::MemberFailed(member) => _ = faults.record(FaultKind::MemberFailure, &member.profile.name, &""),
        Event::MemberUp(member) => faults.clear(FaultKind::OutdatedPeer, &member.profile.name),
        Event::MemberLeft(member) | Event::MemberReaped(member) => {
            faults.clear(FaultKind::MemberFailure, &member.profile.name);
        }
        _ => {}
    }
}

pub(super) fn count_diagnostic(faults: &Faults, note: &Diagnostic) {
    match note {
        Diagnostic::NotAuthentic { from } | Diagnostic::NotEncrypted { from } => {
            faults.record(FaultKind::GossipKey, from, &"")
        }
        Diagnostic::OutdatedMember { name, reason } => faults.record(FaultKind::OutdatedPeer, name, reason),
        Diagnostic::OtherPool { from, .. } => faults.record(FaultKind::GossipPool, from, &""),
        Diagnostic::NameConflict { name, ours, theirs } => {
            let cause = format!("the member at {ours} has the same name");
            faults.record(FaultKind::IdentityConflict, &format!("{name} at {theirs}"), &cause)
        }
        Diagnostic::IdConflict { name, holder } => {
            faults.record(FaultKind::IdentityConflict, name, &format!("member {holder} has the same node ID"))
        }
        _ => false,
    };
}
