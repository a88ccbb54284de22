//! Test helpers that build and apply commands. The tests of `agent-fleet-rules` use them too.

use super::command::{Command, KvOp, KvWrite, Proposal, Register, Reply, TxnOp};
use super::tables::{Check, DocumentOp, Index, Node, RestoreChunk, Service, Session, State, Status, UnixMs};
use super::{apply, invariants, snapshot};
use crate::ca::enrollment::AgentCa;
use crate::history::CheckHistory;
use crate::level::raise_level_command;
use crate::watch::Topic;

/// A state under test, together with the log index and the wall time used to apply commands to it.
#[derive(Clone, Debug)]
pub struct StateHarness {
    pub state: State,
    pub index: Index,
    pub now_ms: UnixMs,
    /// The watch topics whose data the latest command changed.
    pub changes: Vec<Topic>,
    /// The history of check transitions.
    pub history: CheckHistory,
}

impl Default for StateHarness {
    fn default() -> Self {
        Self::new()
    }
}

impl StateHarness {
    /// An empty state whose first command gets index 10.
    pub fn new() -> Self {
        StateHarness {
            state: State::default(),
            index: 9,
            now_ms: 1_000_000,
            changes: Vec::new(),
            history: CheckHistory::default(),
        }
    }

    /// Applies a command at the next index, and asserts that every invariant of the state still holds.
    pub fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let proposal = Proposal { id: u128::from(self.index), now_ms: self.now_ms, command };
        let applied = apply(&mut self.state, self.index, &proposal);
        invariants::check(&self.state).expect("the invariants hold");
        self.changes = applied.changes;
        self.history.record(self.now_ms, applied.turns);
        applied.reply
    }

    pub fn apply_kv_op(&mut self, op: KvOp) -> Reply {
        self.apply(Command::Kv(op))
    }

    pub fn set(&mut self, key: &str, value: &str) {
        assert_eq!(self.apply_kv_op(KvOp::Set(kv_write(key, value))), Reply::Done);
    }

    pub fn lock(&mut self, key: &str, session: &str) -> Reply {
        self.apply_kv_op(KvOp::Lock { write: kv_write(key, "locked"), session: session.to_string() })
    }

    pub fn unlock(&mut self, key: &str, session: &str) -> Reply {
        self.apply_kv_op(KvOp::Unlock { write: kv_write(key, "free"), session: session.to_string() })
    }

    pub fn register(&mut self, register: Register) -> Reply {
        self.apply(Command::Register(Box::new(register)))
    }

    /// Applies a catalog registration, and asserts that it succeeds.
    pub fn register_successfully(&mut self, register: Register) {
        assert_eq!(self.register(register), Reply::Done);
    }

    pub fn deregister(&mut self, node: &str, service_id: Option<&str>, check_id: Option<&str>) {
        let owned = |id: &str| id.to_string();
        let service_id = service_id.map(owned);
        let check_id = check_id.map(owned);
        assert_eq!(self.apply(Command::Deregister { node: node.to_string(), service_id, check_id }), Reply::Done);
    }

    pub fn create_session(&mut self, session: Session) -> Reply {
        self.apply(Command::SessionCreate(Box::new(session)))
    }

    pub fn destroy_session(&mut self, id: &str) {
        assert_eq!(self.apply(Command::SessionDestroy { id: id.to_string() }), Reply::Done);
    }

    pub fn apply_txn(&mut self, ops: Vec<TxnOp>) -> Reply {
        self.apply(Command::Txn(ops))
    }

    /// Whether the latest command wakes the watchers of `topic`.
    pub fn last_command_wakes(&self, topic: &Topic) -> bool {
        self.changes.iter().any(|change| change.wakes(topic))
    }
}

pub fn kv_write(key: &str, value: &str) -> KvWrite {
    KvWrite { key: key.to_string(), value: value.as_bytes().into(), flags: 0 }
}

pub fn node(name: &str) -> Node {
    Node { name: name.to_string(), address: "10.0.0.1".to_string(), ..Node::default() }
}

/// Returns a node whose ID is derived from `letter`.
pub fn node_with_id(name: &str, letter: char) -> Node {
    Node { id: uuid_from_letter(letter), ..node(name) }
}

/// Returns a UUID derived from `letter`.
pub fn uuid_from_letter(letter: char) -> String {
    format!("{}-0000-0000-0000-000000000000", letter.to_string().repeat(8))
}

pub fn service(id: &str, name: &str) -> Service {
    Service { id: id.to_string(), name: name.to_string(), ..Service::default() }
}

pub fn health_check(id: &str, service_id: &str, status: Status) -> Check {
    Check { id: id.to_string(), name: id.to_string(), service_id: service_id.to_string(), status, ..Check::default() }
}

pub fn session(id: &str, node: &str, checks: &[&str]) -> Session {
    let node_checks = checks.iter().map(|id| (*id).to_string()).collect();
    Session { id: id.to_string(), node: node.to_string(), node_checks, lock_delay_ms: 15_000, ..Session::default() }
}

/// Returns a registration of a node with an optional service and checks.
pub fn registration(node: Node, service: Option<Service>, checks: Vec<Check>) -> Register {
    Register { node, skip_node_update: false, service, checks }
}

pub fn cluster_with_documents(ops: Vec<DocumentOp>) -> StateHarness {
    let mut trial = StateHarness::new();
    trial.apply(raise_level_command(&trial.state, 5));
    write(&mut trial, ops);
    trial
}

pub fn write(trial: &mut StateHarness, ops: Vec<DocumentOp>) {
    assert_eq!(trial.apply(Command::Documents(ops)), Reply::Bool(true));
}

pub fn restore(trial: &mut StateHarness, backup: &State) {
    let bytes = snapshot::encode(backup);
    let chunk = RestoreChunk { id: trial.index.into(), size: bytes.len() as u64, offset: 0, bytes: bytes.into() };
    assert_eq!(trial.apply(Command::Recover(chunk)), Reply::Done);
}

pub fn ca(name: &str) -> AgentCa {
    AgentCa { certificate: name.to_owned(), private_key: name.to_owned() }
}
