//! The state that plugins save between runs. It is kept only in memory, because a disk write after every run would wear
//! out flash storage.
//!
//! Each loaded plugin version has its own states.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use parking_lot::Mutex;

use super::Reply;
use crate::WitWorld;
use crate::bindings::device::Failure;
use crate::bindings::state;
use crate::state::RunState;

/// The maximum size of the state that a plugin run can save, in bytes.
pub(super) const STATE_BYTES_MAX: usize = 8 << 10;
/// The maximum total size, in bytes, of the states that one plugin saves for all its checks, notifiers and discoverers.
/// Beyond this size, the least recently saved states are evicted.
const TOTAL_BYTES_MAX: usize = 4 << 20;
/// The memory that each entry of `SavedStates` needs in addition to the saved bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The key of a saved state. It identifies the state's owner (a check, notifier or discoverer) and the owner's config.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StateKey(pub(super) Digest);

impl StateKey {
    pub(crate) fn new(world: WitWorld, subject: &str, config: &str) -> StateKey {
        StateKey(Digest::of(format!("{world:?} {subject:?} {config}").as_bytes()))
    }
}

/// The states that one loaded plugin has saved between runs, one per `StateKey`.
#[derive(Default)]
pub(crate) struct SavedStates(Mutex<SavedStatesInner>);

#[derive(Default)]
struct SavedStatesInner {
    /// The states by key, each with the sequence number of the save that wrote it.
    entries: BTreeMap<StateKey, (u64, Vec<u8>)>,
    saves: u64,
    bytes: usize,
}

impl SavedStates {
    pub(crate) fn get(&self, key: &StateKey) -> Vec<u8> {
        let states = self.0.lock();
        states.entries.get(key).map(|(_, state)| state.clone()).unwrap_or_default()
    }

    pub(super) fn entries(&self) -> Vec<(StateKey, Vec<u8>)> {
        self.0.lock().entries.iter().map(|(key, (_, state))| (*key, state.clone())).collect()
    }

    pub(crate) fn set(&self, key: StateKey, state: Vec<u8>) {
        let states = &mut *self.0.lock();
        states.remove(&key);
        if state.is_empty() {
            return;
        }
        states.saves += 1;
        states.bytes += ENTRY_OVERHEAD_BYTES + state.len();
        states.entries.insert(key, (states.saves, state));
        while states.bytes > TOTAL_BYTES_MAX
            && let Some((&oldest, _)) = states.entries.iter().min_by_key(|(_, (save, _))| *save)
        {
            states.remove(&oldest);
        }
    }
}

impl SavedStatesInner {
    fn remove(&mut self, key: &StateKey) {
        if let Some((_, state)) = self.entries.remove(key) {
            self.bytes -= ENTRY_OVERHEAD_BYTES + state.len();
        }
    }
}

impl state::Host for RunState {
    fn get(&mut self) -> Reply<Vec<u8>> {
        Ok(require_state_grant(self).map(|()| self.capabilities.state.clone()))
    }

    fn set(&mut self, bytes: Vec<u8>) -> Reply<()> {
        Ok(require_savable(self, &bytes).map(|()| self.capabilities.state = bytes))
    }
}

pub(super) fn require_savable(run: &RunState, bytes: &[u8]) -> Result<(), Failure> {
    require_state_grant(run).and_then(|()| match bytes.len() {
        0..=STATE_BYTES_MAX => Ok(()),
        length => {
            Err(run.record_denial(format!("tried to save {length} bytes of state, but the limit is {STATE_BYTES_MAX}")))
        }
    })
}

pub(super) fn require_state_grant(run: &RunState) -> Result<(), Failure> {
    match run.grants.state {
        true => Ok(()),
        false => {
            Err(run.record_denial("was not allowed to keep state between runs: set allow.state = true".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_beyond_the_size_limit_evicts_the_least_recently_saved_state() {
        let states = SavedStates::default();
        let key = |number: usize| StateKey::new(WitWorld::HealthCheck, &number.to_string(), "{}");
        for number in 1..2000 {
            states.set(key(0), vec![1]);
            states.set(key(number), vec![2; STATE_BYTES_MAX]);
        }
        assert_eq!((states.get(&key(0)), states.get(&key(1))), (vec![1], vec![]));
        assert_eq!(states.get(&key(1999)).len(), STATE_BYTES_MAX);
        let total: usize = (0..2000).map(|number| states.get(&key(number)).len()).sum();
        assert!(total <= TOTAL_BYTES_MAX, "{total}");
    }
}
