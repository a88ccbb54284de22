//! Whether a server that may have lost acknowledged entries takes part in elections.
//!
//! Raft relies on every server to retain the entries that it acknowledged. A server that has lost some could elect a
//! leader that lacks a committed entry. There are three cases:
//!
//! - **Empty disk.** The server may have returned under its configured ID after losing its data. The server abstains
//!   until it has caught up with the leader's log as of the leader's first contact.
//! - **Damaged log.** The server abstains until it has caught up with a leader whose leadership is confirmed by a
//!   quorum.
//! - **Torn tail.** A power cut can leave a partly written last record on every server, so waiting for a leader could
//!   last forever. Once all other voters have reported their last entry, the server may vote for any candidate that has
//!   the newest of those entries.
//!
//! This module contains only the rules; [`crate::catch_up`] updates and stores the state that they depend on.

use crate::disk::{DurableRoleState, Integrity};
use crate::types::LogId;

/// The conditions that restrict this server in elections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Abstention {
    /// The conditions that are stored on disk.
    pub standing: DurableRoleState,
    /// Whether the disk was empty and no leader has made contact yet.
    pub awaits_leader: bool,
    /// Whether a leader has determined, since this server started, up to which position this server's log matches the
    /// leader's log. From then on, that leader does not assume that this server still has the lost entries.
    pub is_matched: bool,
    /// The newest log entry among the other voters, once all of them have reported their last entry.
    pub newest_elsewhere: Option<Option<LogId>>,
}

impl Abstention {
    pub fn new(standing: DurableRoleState, began_empty: bool) -> Abstention {
        Abstention { standing, awaits_leader: began_empty, is_matched: false, newest_elsewhere: None }
    }

    /// Whether this server's log is known to lack entries. `own` is the ID of the log's last entry.
    pub fn is_incomplete(&self, own: Option<LogId>) -> bool {
        self.standing.integrity == Integrity::Damaged || own.map_or(0, |id| id.index) < self.standing.required_index
    }

    /// Whether this server may vote for a candidate whose log ends at `candidate`. The candidate may be this server
    /// itself.
    pub fn may_vote(&self, own: Option<LogId>, candidate: Option<LogId>) -> bool {
        // A cluster is still forming if the candidate's log has at most the initial membership and one blank entry. The
        // term cannot show that a cluster is new, because the first term can last for years.
        let is_forming = candidate.is_none_or(|id| id.index <= 1);
        let has_tail = self.newest_elsewhere.is_some_and(|newest| candidate >= newest);
        !self.is_incomplete(own)
            && (!self.awaits_leader || is_forming)
            && (self.standing.integrity != Integrity::TornTail || has_tail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    fn entry_at(term: u64, index: u64) -> Option<LogId> {
        Some(log_id(term, index))
    }

    fn abstention_with(integrity: Integrity, required_index: u64) -> Abstention {
        Abstention::new(DurableRoleState { integrity, required_index, ..DurableRoleState::default() }, false)
    }

    #[test]
    fn an_empty_server_votes_only_at_bootstrap_or_after_catching_up_with_the_leader() {
        let empty = Abstention::new(DurableRoleState::default(), true);
        assert!(
            empty.may_vote(None, None) && empty.may_vote(None, entry_at(1, 1)) && !empty.may_vote(None, entry_at(2, 2))
        );
        assert!(!empty.may_vote(None, entry_at(1, 2)));
        let contacted = abstention_with(Integrity::Intact, 7);
        assert!(
            !contacted.may_vote(entry_at(1, 6), entry_at(1, 9)) && contacted.may_vote(entry_at(1, 7), entry_at(2, 9))
        );
    }

    #[test]
    fn a_damaged_server_does_not_vote_even_in_the_first_term() {
        assert!(!abstention_with(Integrity::Damaged, 0).may_vote(None, entry_at(1, 9)));
    }

    #[test]
    fn a_server_with_a_torn_last_record_votes_only_for_the_most_up_to_date_candidate() {
        let mut torn = abstention_with(Integrity::TornTail, 0);
        assert!(!torn.may_vote(entry_at(1, 5), entry_at(1, 6)));
        torn.newest_elsewhere = Some(entry_at(1, 6));
        assert!(!torn.may_vote(entry_at(1, 5), entry_at(1, 5)) && torn.may_vote(entry_at(1, 5), entry_at(1, 6)));
    }
}
