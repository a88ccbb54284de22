//! Servers agree on the state: two servers that have applied the log up to the same index have the same state.

use std::collections::BTreeMap;

use agent_core::state::State;
use agent_core::state::snapshot::encode;

/// Returns a hash of the state.
pub fn digest(state: &State) -> u64 {
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    encode(state).iter().fold(0xcbf2_9ce4_8422_2325, fnv)
}

/// The first state digest observed at each index, and the server that the digest came from.
#[derive(Default)]
pub struct StateAgreementChecker {
    states: BTreeMap<u64, (String, u64)>,
}

impl StateAgreementChecker {
    /// Records the digest of a server's state at `index`.
    ///
    /// # Errors
    /// A different digest was recorded for that index, on this or another server.
    pub fn record_digest(&mut self, server: &str, index: u64, digest: u64) -> Result<(), String> {
        let (first, known) = self.states.entry(index).or_insert_with(|| (server.to_owned(), digest));
        if *known == digest {
            return Ok(());
        }
        Err(format!("prefix: {server} has another state at index {index} than {first}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_servers_with_different_states_at_the_same_index_are_detected() {
        let mut prefixes = StateAgreementChecker::default();
        assert!(
            prefixes.record_digest("a", 5, 1).is_ok()
                && prefixes.record_digest("b", 5, 1).is_ok()
                && prefixes.record_digest("b", 6, 2).is_ok()
        );

        assert!(prefixes.record_digest("c", 6, 1).is_err());
    }
}
