//! Logs gossip events.
//!
//! Membership changes use Consul's wording, which operators search for. Rejected input is logged as a warning.

use agent_gossip::admission::public_address_refusal;
use agent_gossip::{Diagnostic, Event, Member};

/// Logs an event.
pub(super) fn log_event(event: &Event) {
    match event {
        Event::MemberUp(member) => tracing::info!("serf: EventMemberJoin: {}", name_and_ip(member)),
        Event::MemberFailed(member) => tracing::info!("serf: EventMemberFailed: {}", name_and_ip(member)),
        Event::MemberLeft(member) => tracing::info!("serf: EventMemberLeave: {}", name_and_ip(member)),
        Event::MemberChanged(member) => tracing::info!("serf: EventMemberUpdate: {}", member.profile.name),
        Event::MemberReaped(member) => tracing::info!("serf: EventMemberReap: {}", member.profile.name),
        Event::UserEvent(event) => {
            let id = uuid::Uuid::from_u128(event.fired.id);
            tracing::debug!(event_name = %event.fired.name, event_id = %id, "new event");
        }
        Event::KeyWanted(_) => tracing::debug!("fetching a new gossip key from the servers"),
        Event::KeyRemoved(_) => {}
        Event::KeysChanged(_) => tracing::info!("the gossip keyring has changed"),
        Event::KeysAnswered { .. } | Event::Joined { .. } | Event::LeftPool => {}
    }
}

fn name_and_ip(member: &Member) -> String {
    format!("{} {}", member.profile.name, member.profile.address.ip())
}

/// Logs a diagnostic.
pub(super) fn log_diagnostic(note: &Diagnostic) {
    match note {
        Diagnostic::OtherPool { from, label } => {
            tracing::warn!(
                %from, %label,
                "refused gossip packets from a different gossip pool: check that the sender has the same \
                 datacenter setting as this agent"
            )
        }
        Diagnostic::OtherVersion { from, version } => {
            tracing::warn!(%from, version, "refused gossip packets because the sender uses an incompatible protocol version");
        }
        Diagnostic::NotAuthentic { from } => {
            tracing::warn!(%from, "refused gossip packets: No installed keys could decrypt the message");
        }
        Diagnostic::NotEncrypted { from } => {
            tracing::warn!(%from, "refused unencrypted gossip packets: Encryption is configured but remote state is not encrypted");
        }
        Diagnostic::Malformed { from } => tracing::warn!(%from, "refused malformed gossip packets"),
        Diagnostic::PublicAddress { address } => tracing::warn!("{}", public_address_refusal(*address)),
        Diagnostic::NotAllowed { address } => {
            tracing::warn!(%address, "refused a gossip packet or member because its address is not allowed by \
                serf_lan_allowed_cidrs");
        }
        Diagnostic::NameConflict { name, ours, theirs } => {
            tracing::error!(node = %name, holder = %ours, refused = %theirs, "two members claim the same node name: rename one of them");
        }
        Diagnostic::IdConflict { name, holder } => {
            tracing::error!(node = %name, holder = %holder, "two members claim the same node ID, so the newer member \
                is rejected: give each agent a unique node ID");
        }
        Diagnostic::DatagramsBlocked { name, address } => {
            tracing::warn!(node = %name, %address, "Was able to connect over TCP but UDP probes failed, network may be misconfigured");
        }
        Diagnostic::Refuted { accuser } => tracing::warn!(from = %accuser, "Refuting a suspect message"),
        Diagnostic::Suspected { name } => tracing::info!(node = %name, "Suspect node has failed, no acks received"),
        Diagnostic::OutdatedMember { reason, .. } => tracing::error!(%reason, "rejected a member"),
        Diagnostic::PoolFull { name } => {
            tracing::error!(node = %name, "rejected a new member because the gossip pool already has the maximum \
                number of members")
        }
        Diagnostic::ExchangeRefused { address, reason } => {
            tracing::warn!(%address, %reason, "a member refused to exchange gossip state");
        }
        Diagnostic::ExchangeFailed { address, reason } => {
            tracing::warn!(%address, %reason, "could not exchange gossip state with a member over TCP");
        }
    }
}
