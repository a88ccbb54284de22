//! What a server tells a neighbor in a handshake or a state sync.
//!
//! A whole view grows with the square of the pool. So servers exchange summaries, and flooding delivers the rest.

use std::collections::BTreeSet;

use foca::Member;

use super::Pool;
use crate::message::{Fingerprint, Summary, digest, to_bytes};
use crate::update_flooder::lists_of;
use crate::{PoolUpdates, Server};

/// A view up to this size is part of a handshake, so that a server of a small pool knows all members at once.
const SMALL_VIEW_BYTES_MAX: usize = 4 << 10;

impl Pool {
    /// Returns this server's whole view of the pool.
    #[cfg(test)]
    pub(crate) fn full_membership_view(&self) -> PoolUpdates {
        PoolUpdates {
            members: self.member_records(),
            notices: self.directory.connection_lists().collect(),
            summary: Summary::default(),
        }
    }

    /// A digest of the live members and their connections, which is equal at servers that are in sync.
    pub fn digest(&self) -> [u8; 32] {
        digest(self.member_records().iter(), self.directory.list_versions())
    }

    /// The view for a handshake with a server of `datacenter`.
    ///
    /// The view has that datacenter's members, so that the server can outbid a record from its earlier run.
    pub fn handshake_view(&self, datacenter: &str) -> PoolUpdates {
        let is_small = to_bytes(&self.member_records()).len() <= SMALL_VIEW_BYTES_MAX;
        let is_theirs = |member: &Member<Server>| *member.id().datacenter == *datacenter;
        let whole =
            is_small.then(|| self.view_with_summary(|member, is_shared| is_shared || is_theirs(member), |_| true));
        whole
            .filter(|view| to_bytes(view).len() <= SMALL_VIEW_BYTES_MAX)
            .unwrap_or_else(|| self.view_with_summary(|member, _| is_theirs(member), |_| false))
    }

    /// The request of a state sync. With `wants_repair`, the response contains everything that this server lacks.
    pub fn sync_request(&self, wants_repair: bool) -> PoolUpdates {
        let mut view = self.view_with_summary(|_, _| false, |_| false);
        view.summary.wants_repair = wants_repair;
        view
    }

    /// The response to a state sync. It is empty if the digests match.
    pub fn sync_response(&self, summary: &Summary, digest: [u8; 32]) -> PoolUpdates {
        if digest == self.digest() {
            return PoolUpdates::default();
        }
        let is_wanted = |update| summary.wants_repair && !summary.fingerprints.contains(&update);
        self.view_with_summary(|member, is_shared| is_shared && is_wanted(Fingerprint::of_member(member)), is_wanted)
    }

    /// Returns the selected members and connection lists, this server, and a summary of everything. `has_member`
    /// is also told whether the record is one to pass on.
    fn view_with_summary(
        &self,
        has_member: impl Fn(&Member<Server>, bool) -> bool,
        has_list: impl Fn(Fingerprint) -> bool,
    ) -> PoolUpdates {
        let mut members = self.member_records();
        let passed_on = self.records_to_pass_on();
        let lists =
            || lists_of(&passed_on, &self.directory).map(|(of, version)| (of, Fingerprint::of_list(of, version)));
        let fingerprints = members.iter().map(Fingerprint::of_member).chain(lists().map(|(_, list)| list)).collect();
        let shared: BTreeSet<_> = passed_on.iter().map(|member| &member.id().name).collect();
        members.retain(|member| {
            member.id().name == self.me().name || has_member(member, shared.contains(&member.id().name))
        });
        let notices =
            lists().filter(|(_, list)| has_list(*list)).filter_map(|(of, _)| self.directory.connection_list(of));
        PoolUpdates { members, notices: notices.collect(), summary: Summary { fingerprints, wants_repair: false } }
    }
}
