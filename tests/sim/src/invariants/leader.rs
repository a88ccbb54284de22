//! One leader per term: no two servers ever believe that they are the leader in the same term.

use std::collections::BTreeMap;

/// The leader of each term.
#[derive(Default)]
pub struct SingleLeaderChecker {
    terms: BTreeMap<u64, String>,
}

impl SingleLeaderChecker {
    /// Records that `server` believes it is the leader in `term`.
    ///
    /// # Errors
    /// Another server was the leader in that term.
    pub fn record_leader(&mut self, term: u64, server: &str) -> Result<(), String> {
        let known = self.terms.entry(term).or_insert_with(|| server.to_owned());
        if known == server { Ok(()) } else { Err(format!("leader: both {known} and {server} lead in term {term}")) }
    }

    /// Returns the number of terms that had a leader.
    pub fn term_count(&self) -> usize {
        self.terms.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_leader_in_a_term_is_detected() {
        let mut leaders = SingleLeaderChecker::default();
        assert!(
            leaders.record_leader(1, "a").is_ok()
                && leaders.record_leader(2, "b").is_ok()
                && leaders.record_leader(1, "a").is_ok()
        );

        assert!(leaders.record_leader(1, "b").is_err());
    }
}
