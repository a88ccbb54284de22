//! Counts the gossip events that become findings if they recur.

use agent_gossip::{Diagnostic, Event};
use agent_runtime::faults::{FaultKind, Faults};

pub(super) fn count_event(faults: &Faults, event: &Event) {
    match event {
        Event::MemberFailed(member) => _ = faults.record(FaultKind::MemberFailure, &member.profile.name, &""),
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
