//! Measures lock delays with the monotonic clock.
//!
//! The state records the end of a lock delay in the wall time of whichever server proposed the write. Wall clocks
//! differ and jump, so every server also notes when it applied the start of each delay. The leader decides with these
//! notes, and picks a timestamp with which the state machine of any version agrees.
//!
//! A server that replays its log starts the delays again. Only a delay that arrives in a snapshot has no known start,
//! and ends by the wall clock.

use std::collections::BTreeMap;
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use crate::Instant;
use crate::state::command::{KvOp, TxnOp};
use crate::state::tables::UnixMs;
use crate::state::{Command, Proposal, Reply, State, apply};

/// The lock delays whose start this server has applied.
#[derive(Debug, Default)]
pub struct LockDelays {
    /// The state's table at the last call of [`LockDelays::observe`].
    stored: OrdMap<String, UnixMs>,
    ends: BTreeMap<String, Instant>,
}

/// What the leader does with a proposal that acquires locks.
#[derive(Debug, PartialEq, Eq)]
pub enum LockDecision {
    /// Append the proposal to the log, with this timestamp.
    Propose(UnixMs),
    /// Respond without a write.
    Refuse(Reply),
}

impl LockDelays {
    /// Notes the delays that `proposal` has started or ended. `state` is the result of applying it.
    pub fn observe(&mut self, now: Instant, state: &State, proposal: &Proposal) {
        if self.stored.ptr_eq(&state.lock_delays) {
            return;
        }
        match proposal.command {
            Command::Restore(_) | Command::Recover(_) => return self.observe_snapshot(now, state),
            // A wrong clock can reap a delay that has not ended.
            Command::TombstoneReap { .. } => {
                self.ends.retain(|key, end| now < *end || state.lock_delays.contains_key(key))
            }
            _ => {
                for change in self.stored.diff(&state.lock_delays) {
                    match change {
                        DiffItem::Add(key, until_ms) | DiffItem::Update { new: (key, until_ms), .. } => {
                            let length = Duration::from_millis(until_ms.saturating_sub(proposal.now_ms));
                            self.ends.insert(key.clone(), now + length)
                        }
                        DiffItem::Remove(key, _) => self.ends.remove(key),
                    };
                }
            }
        }
        self.stored = state.lock_delays.clone();
    }

    /// Continues with a state that has replaced the previous one.
    pub fn observe_snapshot(&mut self, now: Instant, state: &State) {
        self.ends.retain(|_, end| now < *end);
        self.stored = state.lock_delays.clone();
    }

    /// Decides on a proposal that acquires locks. `state` must have every acknowledged write.
    ///
    /// An attempt on a held lock also stays out of the log. There it could wait behind the end of the holder's session,
    /// and succeed before the delay has run.
    pub fn decide(&self, now: Instant, state: &State, proposal: &Proposal) -> LockDecision {
        let locks = || proposal.command.acquired_locks();
        let ended = locks().filter(|(key, _)| self.ends.get(*key).is_some_and(|end| *end <= now));
        let now_ms = ended.filter_map(|(key, _)| state.lock_delays.get(key).copied()).fold(proposal.now_ms, u64::max);
        let mut draft = None;
        for (key, session) in locks() {
            match state.kv.get(key).map(|entry| entry.session.as_str()).filter(|holder| !holder.is_empty()) {
                Some(holder) if holder != session => _ = draft.get_or_insert_with(|| state.clone()),
                None if self.ends.get(key).is_some_and(|end| now < *end) => {
                    draft
                        .get_or_insert_with(|| state.clone())
                        .lock_delays
                        .insert(key.to_owned(), now_ms.saturating_add(1));
                }
                Some(_) | None => {}
            }
        }
        match draft.map(|mut draft| apply(&mut draft, state.index + 1, &Proposal { now_ms, ..proposal.clone() }).reply)
        {
            // A transaction can release a lock before it acquires it.
            None | Some(Reply::Txn(_)) => LockDecision::Propose(now_ms),
            Some(refusal) => LockDecision::Refuse(refusal),
        }
    }
}

impl Command {
    /// The keys that the command tries to lock, each with its session.
    pub fn acquired_locks(&self) -> impl Iterator<Item = (&str, &str)> {
        let (single, transaction) = match self {
            Command::Kv(op) => (Some(op), &[][..]),
            Command::Txn(ops) => (None, &ops[..]),
            _ => (None, &[][..]),
        };
        let in_transaction = transaction.iter().filter_map(|op| if let TxnOp::Kv(op) = op { Some(op) } else { None });
        single.into_iter().chain(in_transaction).filter_map(|op| match op {
            KvOp::Lock { write, session } => Some((write.key.as_str(), session.as_str())),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{KvWrite, Register};
    use crate::state::tables::Session;
    use crate::state::test_harness::node;

    const TODAY_MS: UnixMs = 1_790_000_000_000;

    #[derive(Default)]
    struct Leader(State, LockDelays);

    fn lock(session: &str) -> KvOp {
        KvOp::Lock { write: KvWrite { key: "key".into(), value: [].into(), flags: 0 }, session: session.into() }
    }

    impl Leader {
        fn with_held_lock() -> Leader {
            let mut leader = Leader::default();
            leader.write(0, TODAY_MS, Command::Register(Box::new(Register { node: node("n"), ..Register::default() })));
            for id in ["a", "b"] {
                let session = Session { id: id.into(), node: "n".into(), lock_delay_ms: 15_000, ..Session::default() };
                leader.write(0, TODAY_MS, Command::SessionCreate(Box::new(session)));
            }
            assert_eq!(leader.write(0, TODAY_MS, Command::Kv(lock("a"))), Reply::Bool(true));
            leader
        }

        fn write(&mut self, second: u64, now_ms: UnixMs, command: Command) -> Reply {
            let now = Instant::from_start(Duration::from_secs(second));
            let index = self.0.index + 1;
            let mut proposal = Proposal { id: 0, now_ms, command };
            match self.1.decide(now, &self.0, &proposal) {
                LockDecision::Refuse(reply) => return reply,
                LockDecision::Propose(now_ms) => proposal.now_ms = now_ms,
            }
            let reply = apply(&mut self.0, index, &proposal).reply;
            self.1.observe(now, &self.0, &proposal);
            reply
        }
    }

    #[test]
    fn a_lock_delay_has_its_length_whatever_the_wall_clocks_say() {
        for wall_ms in [5_000, TODAY_MS - 20_000, TODAY_MS, TODAY_MS + 3_600_000] {
            let mut leader = Leader::with_held_lock();
            leader.write(100, TODAY_MS, Command::SessionDestroy { id: "a".into() });
            leader.write(101, wall_ms, Command::TombstoneReap { up_to: 0 });
            assert_eq!(leader.write(114, wall_ms, Command::Kv(lock("b"))), Reply::Bool(false));
            assert!(matches!(
                leader.write(114, wall_ms, Command::Txn(vec![TxnOp::Kv(lock("b"))])),
                Reply::TxnRefused(_)
            ));
            assert_eq!(leader.write(115, wall_ms, Command::Kv(lock("b"))), Reply::Bool(true));
        }
    }

    #[test]
    fn an_attempt_on_a_held_lock_is_not_written() {
        let mut leader = Leader::with_held_lock();
        let index = leader.0.index;
        assert_eq!((leader.write(1, TODAY_MS, Command::Kv(lock("b"))), leader.0.index), (Reply::Bool(false), index));
        assert_eq!(leader.write(1, TODAY_MS, Command::Kv(lock("a"))), Reply::Bool(true));
        let takeover = vec![TxnOp::Kv(KvOp::Delete { key: "key".into() }), TxnOp::Kv(lock("b"))];
        leader.write(1, TODAY_MS, Command::Txn(takeover));
        assert_eq!(leader.0.kv.get("key").unwrap().session, "b");
    }
}
