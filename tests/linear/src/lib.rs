//! A linearizability checker: every operation on a key must appear to take effect atomically between its call and its
//! response.
//!
//! The checker uses Wing and Gong's search with Lowe's cache. Each step picks an operation that may come before all
//! remaining operations, and checks that the key could have returned that operation's response. The cache ensures that
//! each combination of picked operations and key state is explored at most once. An operation with an unknown outcome
//! may take effect at any time after its call, or never.

use std::collections::{BTreeMap, BTreeSet};

/// An operation on a key. Each value is written at most once, so a value identifies its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOperation {
    /// Reads the key.
    Get,
    /// Writes the key.
    Put(u64),
    /// Writes the key if it has the expected value. `None` means that the key must be absent.
    Cas(Option<u64>, u64),
    /// Writes the key and acquires its lock for this session.
    Lock(u8, u64),
    /// Writes the key and releases its lock.
    Unlock(u8, u64),
    /// Deletes the key.
    Delete,
}

/// The response to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyResponse {
    /// The result of a read.
    Read(KeyState),
    /// Whether a write succeeded.
    Done(bool),
}

/// The state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyState {
    /// The value, or `None` if the key is absent.
    pub value: Option<u64>,
    /// The session that holds the lock.
    pub holder: Option<u8>,
}

impl KeyState {
    /// Applies an operation, and returns the new state and the response.
    fn apply_operation(self, asked: KeyOperation) -> (KeyState, KeyResponse) {
        let is_free_for = |session| self.holder.is_none_or(|holder| holder == session);
        let (after, done) = match asked {
            KeyOperation::Get => return (self, KeyResponse::Read(self)),
            KeyOperation::Put(value) => (KeyState { value: Some(value), ..self }, true),
            KeyOperation::Cas(expected, value) if self.value == expected => {
                (KeyState { value: Some(value), ..self }, true)
            }
            KeyOperation::Lock(session, value) if is_free_for(session) => {
                (KeyState { value: Some(value), holder: Some(session) }, true)
            }
            KeyOperation::Unlock(session, value) if self.holder == Some(session) => {
                (KeyState { value: Some(value), holder: None }, true)
            }
            KeyOperation::Delete => (KeyState::default(), true),
            KeyOperation::Cas(..) | KeyOperation::Lock(..) | KeyOperation::Unlock(..) => (self, false),
        };
        (after, KeyResponse::Done(done))
    }
}

/// An operation with the logical times of its call and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Operation {
    asked: KeyOperation,
    answered: Option<KeyResponse>,
    called_at: u64,
    answered_at: u64,
}

/// The operation history of every key.
#[derive(Default)]
pub struct Histories {
    keys: BTreeMap<String, Vec<Operation>>,
    events: u64,
}

/// A handle to an operation that has no response yet.
pub struct PendingOperation {
    key: String,
    place: usize,
}

impl Histories {
    /// Records the start of an operation. The operation's outcome counts as unknown until `record_response` or
    /// `record_no_effect` is called for it.
    pub fn record_call(&mut self, key: &str, asked: KeyOperation) -> PendingOperation {
        self.events += 1;
        let history = self.keys.entry(key.to_owned()).or_default();
        history.push(Operation { asked, answered: None, called_at: self.events, answered_at: u64::MAX });
        PendingOperation { key: key.to_owned(), place: history.len() - 1 }
    }

    /// Records the response to an operation.
    pub fn record_response(&mut self, call: &PendingOperation, answered: KeyResponse) {
        self.events += 1;
        if let Some(operation) = self.keys.get_mut(&call.key).and_then(|history| history.get_mut(call.place)) {
            operation.answered = Some(answered);
            operation.answered_at = self.events;
        }
    }

    /// Records that an operation definitely had no effect.
    pub fn record_no_effect(&mut self, call: &PendingOperation) {
        // Turn the operation into a read without a response, which is consistent with any order.
        if let Some(operation) = self.keys.get_mut(&call.key).and_then(|history| history.get_mut(call.place)) {
            operation.asked = KeyOperation::Get;
        }
    }

    /// Returns the number of operations that have a response.
    pub fn completed_operation_count(&self) -> usize {
        self.keys.values().flatten().filter(|operation| operation.answered.is_some()).count()
    }

    /// Checks that the history of every key is linearizable.
    ///
    /// # Errors
    /// No valid order exists for some key.
    pub fn check_linearizability(&self) -> Result<(), String> {
        for (key, history) in &self.keys {
            if !is_linearizable(history) {
                let shown: Vec<String> = history.iter().map(|operation| format!("  {operation:?}")).collect();
                return Err(format!("linear: {key} has no order that explains its answers:\n{}", shown.join("\n")));
            }
        }
        Ok(())
    }
}

/// A search step that can be undone when backtracking.
struct SearchStep {
    operation: usize,
    before: KeyState,
}

fn is_linearizable(history: &[Operation]) -> bool {
    // A read without a response imposes no constraint.
    let mut left: Vec<Operation> =
        history.iter().copied().filter(|op| op.answered.is_some() || op.asked != KeyOperation::Get).collect();
    left.sort_by_key(|operation| operation.called_at);
    let mut taken = OperationSet(vec![0; left.len().div_ceil(64)]);
    let mut key = KeyState::default();
    let mut seen: BTreeSet<(OperationSet, KeyState)> = BTreeSet::new();
    let mut steps: Vec<SearchStep> = Vec::new();
    let mut from = 0;
    loop {
        // An operation can be next only if it was called before the earliest response among the remaining operations.
        let open = (0..left.len()).filter(|place| !taken.has(*place));
        let first_answer = open.clone().map(|place| left[place].answered_at).min().unwrap_or(u64::MAX);
        if first_answer == u64::MAX {
            return true;
        }
        let next = open.skip_while(|place| *place < from).find_map(|place| {
            let operation = left[place];
            if operation.called_at > first_answer {
                return None;
            }
            let (after, answer) = key.apply_operation(operation.asked);
            let fits = operation.answered.is_none_or(|answered| answered == answer);
            (fits && seen.insert((taken.with(place), after))).then_some((place, after))
        });
        match next {
            Some((operation, after)) => {
                steps.push(SearchStep { operation, before: key });
                taken = taken.with(operation);
                key = after;
                from = 0;
            }
            None => {
                let Some(step) = steps.pop() else { return false };
                taken = taken.without(step.operation);
                key = step.before;
                from = step.operation + 1;
            }
        }
    }
}

/// A bit set of operations.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct OperationSet(Vec<u64>);

impl OperationSet {
    fn has(&self, place: usize) -> bool {
        self.0[place / 64] >> (place % 64) & 1 == 1
    }

    fn with(&self, place: usize) -> OperationSet {
        let mut taken = self.clone();
        taken.0[place / 64] |= 1 << (place % 64);
        taken
    }

    fn without(&self, place: usize) -> OperationSet {
        let mut taken = self.clone();
        taken.0[place / 64] &= !(1 << (place % 64));
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABSENT_KEY: KeyState = KeyState { value: None, holder: None };

    fn response_with_value(value: u64) -> KeyResponse {
        KeyResponse::Read(KeyState { value: Some(value), holder: None })
    }

    /// Builds a history of sequential operations.
    fn sequential_history(operations: &[(KeyOperation, KeyResponse)]) -> Histories {
        let mut histories = Histories::default();
        for (asked, answered) in operations {
            let call = histories.record_call("k", *asked);
            histories.record_response(&call, *answered);
        }
        histories
    }

    #[test]
    fn a_valid_sequential_history_is_linearizable() {
        let done = KeyResponse::Done;
        let histories = sequential_history(&[
            (KeyOperation::Get, KeyResponse::Read(ABSENT_KEY)),
            (KeyOperation::Put(1), done(true)),
            (KeyOperation::Cas(Some(1), 2), done(true)),
            (KeyOperation::Cas(Some(1), 3), done(false)),
            (KeyOperation::Lock(7, 4), done(true)),
            (KeyOperation::Lock(8, 5), done(false)),
            (KeyOperation::Unlock(8, 6), done(false)),
            (KeyOperation::Unlock(7, 7), done(true)),
            (KeyOperation::Get, response_with_value(7)),
            (KeyOperation::Delete, done(true)),
            (KeyOperation::Get, KeyResponse::Read(ABSENT_KEY)),
        ]);

        assert_eq!(histories.check_linearizability(), Ok(()));
    }

    #[test]
    fn a_stale_read_is_detected() {
        let stale = sequential_history(&[
            (KeyOperation::Put(1), KeyResponse::Done(true)),
            (KeyOperation::Put(2), KeyResponse::Done(true)),
            (KeyOperation::Get, response_with_value(1)),
        ]);

        assert!(stale.check_linearizability().is_err());
    }

    #[test]
    fn two_holders_of_a_lock_are_detected() {
        let twice = sequential_history(&[
            (KeyOperation::Lock(1, 1), KeyResponse::Done(true)),
            (KeyOperation::Lock(2, 2), KeyResponse::Done(true)),
        ]);

        assert!(twice.check_linearizability().is_err());
    }

    #[test]
    fn a_write_of_unknown_outcome_takes_effect_at_most_once() {
        let with_unknown = |reads: &[u64]| {
            let mut histories = sequential_history(&[(KeyOperation::Put(1), KeyResponse::Done(true))]);
            histories.record_call("k", KeyOperation::Put(2));
            for value in reads {
                let call = histories.record_call("k", KeyOperation::Get);
                histories.record_response(&call, response_with_value(*value));
            }
            histories.check_linearizability()
        };

        assert!(with_unknown(&[1, 1]).is_ok() && with_unknown(&[1, 2]).is_ok() && with_unknown(&[2, 2]).is_ok());
        assert!(with_unknown(&[2, 1]).is_err());
    }

    #[test]
    fn concurrent_operations_may_take_effect_in_any_order() {
        let mut histories = Histories::default();
        let put = histories.record_call("k", KeyOperation::Put(1));
        let get = histories.record_call("k", KeyOperation::Get);
        histories.record_response(&put, KeyResponse::Done(true));
        histories.record_response(&get, KeyResponse::Read(ABSENT_KEY));

        assert_eq!(histories.check_linearizability(), Ok(()));
    }

    #[test]
    fn a_rejected_write_must_have_no_effect() {
        let mut histories = sequential_history(&[(KeyOperation::Put(1), KeyResponse::Done(true))]);
        let refused = histories.record_call("k", KeyOperation::Put(2));
        histories.record_no_effect(&refused);
        let get = histories.record_call("k", KeyOperation::Get);
        histories.record_response(&get, response_with_value(2));

        assert!(histories.check_linearizability().is_err());
    }
}
