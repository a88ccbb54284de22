//! The state that outlasts an update of the plugin, and an orderly restart of the agent.
//!
//! To spare the flash, the states are written only when the agent stops. While it runs, the file lists only their
//! owners. After a crash or a power cut, each owner therefore learns that its state was lost.

use std::sync::atomic::{AtomicBool, Ordering};

use agent_core::digest::Digest;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::Reply;
use super::saved_state::{SavedStates, StateKey, require_savable, require_state_grant};
use crate::bindings::lasting_state::{self, Saved};
use crate::state::RunState;

/// The first byte of an entry in [`SavedStates`].
const LOST: u8 = 0;
const KEPT: u8 = 1;

/// The entry of one owner, or nothing.
#[derive(Default)]
pub(crate) struct LastingState(pub(crate) Vec<u8>);

/// Everything that one check has saved, for a process that runs it only once.
#[derive(Default, Serialize, Deserialize)]
pub struct CheckState {
    /// The digest of the plugin file. Another version gets only the lasting state.
    pub(crate) version: String,
    pub(crate) saved: Vec<u8>,
    /// The entry in [`LastingStates`].
    pub(crate) lasting: Vec<u8>,
}

impl CheckState {
    /// The state of a check whose file is damaged.
    pub fn lost() -> CheckState {
        CheckState { lasting: vec![LOST], ..CheckState::default() }
    }
}

/// The lasting states of all plugins.
#[derive(Default)]
pub struct LastingStates {
    states: SavedStates,
    has_changed: AtomicBool,
    owners_outdated: Notify,
}

impl LastingStates {
    /// Adds the entries of an earlier process. An owner without bytes has lost its state.
    pub fn restore(&self, entries: impl IntoIterator<Item = (Digest, Option<Vec<u8>>)>) {
        for (owner, bytes) in entries {
            self.states.set(StateKey(owner), bytes.map_or(vec![LOST], |bytes| [&[KEPT], &bytes[..]].concat()));
        }
    }

    /// Returns the entries for [`LastingStates::restore`], or `None` if no plugin has set a state since the start.
    pub fn changed_entries(&self) -> Option<Vec<(Digest, Option<Vec<u8>>)>> {
        let entry = |(StateKey(owner), state): (_, Vec<u8>)| (owner, state.strip_prefix(&[KEPT]).map(<[u8]>::to_vec));
        self.has_changed.load(Ordering::Relaxed).then(|| self.states.entries().into_iter().map(entry).collect())
    }

    /// Waits for the first change since the start, or for a new owner. The saved entries must then be replaced by
    /// their owners alone.
    pub async fn wait_until_owners_are_outdated(&self) {
        self.owners_outdated.notified().await;
    }

    /// Returns a copy that nobody saves.
    pub(crate) fn copy(&self) -> LastingStates {
        let copy = LastingStates::default();
        self.states.entries().into_iter().for_each(|(owner, state)| copy.states.set(owner, state));
        copy
    }

    pub(crate) fn get(&self, plugin: &str, key: &StateKey) -> LastingState {
        LastingState(self.states.get(&owner(plugin, key)))
    }

    pub(crate) fn restore_entry(&self, plugin: &str, key: &StateKey, entry: Vec<u8>) {
        self.states.set(owner(plugin, key), entry);
    }

    pub(crate) fn set(&self, plugin: &str, key: &StateKey, bytes: &[u8]) {
        let owner = owner(plugin, key);
        let is_new = self.states.get(&owner).is_empty();
        self.states.set(owner, [&[KEPT], bytes].concat());
        if !self.has_changed.swap(true, Ordering::Relaxed) || is_new {
            self.owners_outdated.notify_one();
        }
    }
}

fn owner(plugin: &str, key: &StateKey) -> StateKey {
    StateKey(Digest::of(format!("{plugin} {}", key.0).as_bytes()))
}

impl lasting_state::Host for RunState {
    fn get(&mut self) -> Reply<Saved> {
        Ok(require_state_grant(self).map(|()| match &self.capabilities.lasting_state.0[..] {
            [] => Saved::Nothing,
            [KEPT, bytes @ ..] => Saved::Bytes(bytes.to_vec()),
            _ => Saved::Lost,
        }))
    }

    fn set(&mut self, bytes: Vec<u8>) -> Reply<()> {
        Ok(require_savable(self, &bytes).map(|()| self.capabilities.next_lasting_state = Some(bytes)))
    }
}
