//! Voting restrictions: whether a server that may have lost acknowledged entries votes, or abstains from elections.
//!
//! Raft relies on every server to retain the entries that it acknowledged. A server that has lost some could elect a
//! leader that lacks a committed entry. There are three cases:
//!
//! - **Empty disk.** The server may have returned under its configured ID after losing its data. When a leader first
//!   contacts the server, the server records that leader's log position. The server abstains until its own log reaches
//!   that position.
//! - **Damaged log.** The server abstains until it has caught up with a leader whose leadership is confirmed by a
//!   quorum.
//! - **Torn tail.** The last record is only partly written. A power cut can cause this on every server, so waiting for
//!   a leader could last forever. The server instead asks all other voters for their last entry. Once all have
//!   responded, the server may vote for any candidate that has the newest of those entries.
//!
//! This module contains only the rules; [`crate::catch_up`] updates and stores the state that they depend on.

use crate::disk::{LogIntegrity, LogRecoveryState};
use crate::types::LogId;

/// The state that decides whether this server may vote or be a candidate in an election.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VotingRestrictions {
    /// The facts on disk that restrict voting: whether the log is damaged or torn (`integrity`), and the index that the
    /// log must reach before this server votes (`required_index`).
    pub recovery_state: LogRecoveryState,
    /// Whether the disk was empty and no leader has made contact yet.
    pub awaits_leader: bool,
    /// Whether this server has accepted an append request from a leader since startup.
    ///
    /// A power cut or disk damage can remove entries that this server had already acknowledged, so the leader may
    /// believe that the server still has them. After an accepted append request, the leader knows the log's current
    /// end, and sends the missing entries again.
    pub has_accepted_append: bool,
    /// The newest log entry among the other voters, once all of them have reported their last entry.
    pub newest_elsewhere: Option<Option<LogId>>,
}

impl VotingRestrictions {
    pub fn new(recovery_state: LogRecoveryState, began_empty: bool) -> VotingRestrictions {
        VotingRestrictions {
            recovery_state,
            awaits_leader: began_empty,
            has_accepted_append: false,
            newest_elsewhere: None,
        }
    }

    /// Whether this server's log is known to lack entries. `own` is the ID of the log's last entry.
    pub fn is_log_incomplete(&self, own: Option<LogId>) -> bool {
        self.recovery_state.integrity == LogIntegrity::Damaged
            || own.map_or(0, |id| id.index) < self.recovery_state.required_index
    }

    /// Whether this server may vote for a candidate whose log ends at `candidate`. The candidate may be this server
    /// itself.
    pub fn may_vote(&self, own: Option<LogId>, candidate: Option<LogId>) -> bool {
        // A cluster is still forming if the candidate's log has at most the initial membership and one blank entry.
        // Check the index instead of the term, because a cluster can stay in its first term for years.
        let is_forming = candidate.is_none_or(|id| id.index <= 1);
        let has_tail = self.newest_elsewhere.is_some_and(|newest| candidate >= newest);
        !self.is_log_incomplete(own)
            && (!self.awaits_leader || is_forming)
            && (self.recovery_state.integrity != LogIntegrity::TornTail || has_tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    fn entry_at(term: u64, index: u64) -> Option<LogId> {
        Some(log_id(term, index))
    }

    fn restrictions_with(integrity: LogIntegrity, required_index: u64) -> VotingRestrictions {
        VotingRestrictions::new(LogRecoveryState { integrity, required_index, ..LogRecoveryState::default() }, false)
    }

    #[test]
    fn a_server_with_an_empty_disk_votes_only_at_bootstrap_or_after_catching_up() {
        let empty = VotingRestrictions::new(LogRecoveryState::default(), true);
        assert!(
            empty.may_vote(None, None) && empty.may_vote(None, entry_at(1, 1)) && !empty.may_vote(None, entry_at(2, 2))
        );
        assert!(!empty.may_vote(None, entry_at(1, 2)));
        let contacted = restrictions_with(LogIntegrity::Intact, 7);
        assert!(
            !contacted.may_vote(entry_at(1, 6), entry_at(1, 9)) && contacted.may_vote(entry_at(1, 7), entry_at(2, 9))
        );
    }

    #[test]
    fn a_server_with_a_damaged_log_does_not_vote() {
        assert!(!restrictions_with(LogIntegrity::Damaged, 0).may_vote(None, entry_at(1, 9)));
    }

    #[test]
    fn after_a_torn_write_a_server_votes_only_for_the_newest_log() {
        let mut torn = restrictions_with(LogIntegrity::TornTail, 0);
        assert!(!torn.may_vote(entry_at(1, 5), entry_at(1, 6)));
        torn.newest_elsewhere = Some(entry_at(1, 6));
        assert!(!torn.may_vote(entry_at(1, 5), entry_at(1, 5)) && torn.may_vote(entry_at(1, 5), entry_at(1, 6)));
    }
}
