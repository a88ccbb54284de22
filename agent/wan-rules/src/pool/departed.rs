//! Lets the pool forget servers that are gone.
//!
//! Each server reaps a departed member on its own clock. If a server that has only heard of a departure passed it on,
//! the record would return to those that have reaped it, and circulate forever.

use std::collections::BTreeSet;

use foca::{Member, State};

use super::{Output, Pool, StepEffects};
use crate::Server;
use crate::message::Fingerprint;

impl Pool {
    /// Records that the first thing that this server has learned about a member is its departure.
    pub(super) fn record_hearsay(&mut self, departure: &Member<Server>) {
        let current: BTreeSet<_> = self.foca.iter_membership_state().map(Fingerprint::of_member).collect();
        self.hearsay.retain(|fingerprint| current.contains(fingerprint));
        self.hearsay.insert(Fingerprint::of_member(departure));
    }

    /// The member records without hearsay. The failed servers of a datacenter that is off are still its members.
    pub(super) fn records_to_pass_on(&self) -> Vec<Member<Server>> {
        let mut records = self.member_records();
        if !self.hearsay.is_empty() {
            let running = self.foca.iter_members().map(Member::id).chain([self.me()]);
            let running: BTreeSet<_> = running.map(|server| &server.datacenter).collect();
            records.retain(|member| {
                let is_off = !member.id().leaves && !running.contains(&member.id().datacenter);
                member.state() != State::Down || is_off || !self.hearsay.contains(&Fingerprint::of_member(member))
            });
        }
        records
    }

    /// Drops the connection lists of servers that have left or were reaped, once there may be many.
    pub(super) fn compact_directory(&mut self, effects: &mut StepEffects) {
        if !self.directory.needs_compaction() {
            return;
        }
        let members = self.foca.iter_membership_state().map(Member::id).chain([self.foca.identity()]);
        self.directory.compact(&members.filter(|server| !server.leaves).map(|server| &*server.name).collect());
        self.routes = None;
        let was_full = std::mem::replace(&mut self.is_directory_full, self.directory.is_full());
        effects.outputs.extend((self.is_directory_full && !was_full).then_some(Output::DirectoryFull));
    }
}
