//! Sessions, the leases behind locks: their rules and queries.
//!
//! This module owns the tables `sessions` and `node_sessions`. A session is invalidated when it is destroyed or
//! expires, when its node or one of its checks is removed, or when one of its checks becomes critical.
//! `WriteContext::end_session` handles all these cases. That method releases or deletes the session's keys, which
//! cannot be acquired again during the lock delay.

mod checks;

use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::QueryResult;
use super::command::Refusal;
use super::invariants::{InvariantViolation, check_create_and_modify_indexes, ensure};
use super::tables::{CheckId, Collection, Index, NodeName, State, Status, fold_case};
use super::write::WriteContext;
use crate::watch::Topic;

/// A session ID: a UUID in text form.
pub type SessionId = String;

/// The effect of a session's invalidation on its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionBehavior {
    /// Locks are released and values are retained.
    #[default]
    Release,
    /// Keys are deleted.
    Delete,
}

/// A lease for holding locks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// The session's ID, a UUID in text form.
    pub id: SessionId,
    /// Human-readable name.
    pub name: String,
    /// The node that the session is bound to.
    pub node: NodeName,
    /// The node checks that invalidate the session when they become critical.
    ///
    /// An ID that appears twice came from the API's deprecated `Checks` field. The API must return it in that field,
    /// and the stored session has no other way to remember this. For example, `Checks: ["a"]` is stored as
    /// `["serfHealth", "a", "a"]`. As an exception, `Checks: ["serfHealth"]` adds no duplicate.
    pub node_checks: Vec<CheckId>,
    /// The service checks that invalidate the session when they become critical.
    pub service_checks: Vec<CheckId>,
    /// The lock delay: after the session is invalidated, its keys cannot be acquired for this many milliseconds.
    pub lock_delay_ms: u64,
    /// The effect of invalidation on the session's keys.
    pub behavior: SessionBehavior,
    /// The TTL as the client wrote it (`15s`), empty for none.
    pub ttl: String,
    /// The TTL in milliseconds, zero for none.
    pub ttl_ms: u64,
    /// The Raft index at which the session was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

impl Topic {
    /// The topic for changes to any session.
    pub const SESSIONS: Topic = Topic::Table("sessions");

    /// The topic for changes to one session.
    pub fn session(id: &str) -> Topic {
        Topic::Record("sessions", id.to_owned())
    }
}

impl State {
    /// Looks up a session. Blocking queries watch `Topic::session`.
    pub fn session(&self, id: &str) -> QueryResult<Option<Arc<Session>>> {
        let value = self.sessions.get(id).cloned();
        let index = value.as_ref().map_or(self.indexes.session_extinction, |session| session.modify_index);
        QueryResult { index: index.max(1), value }
    }

    /// Lists all sessions, sorted by ID. Topic: `SESSIONS`.
    pub fn session_list(&self) -> QueryResult<Vec<Arc<Session>>> {
        QueryResult { index: self.indexes.sessions.max(1), value: self.sessions.values().cloned().collect() }
    }

    /// Lists a node's sessions, sorted by ID. Topic: `SESSIONS`.
    pub fn node_sessions(&self, node: &str) -> QueryResult<Vec<Arc<Session>>> {
        let value = self.sessions_of(&fold_case(node)).filter_map(|id| self.sessions.get(id).cloned()).collect();
        QueryResult { index: self.indexes.sessions.max(1), value }
    }

    /// Returns the IDs of a node's sessions. `node` must be case-folded.
    fn sessions_of<'a>(&'a self, node: &'a NodeName) -> impl Iterator<Item = &'a SessionId> {
        let from = (Bound::Included((node.clone(), SessionId::new())), Bound::Unbounded);
        self.node_sessions
            .range(from)
            .map(|((owner, id), ())| (owner, id))
            .take_while(move |(owner, _)| *owner == node)
            .map(|(_, id)| id)
    }
}

impl State {
    /// Inserts a session from a snapshot.
    pub(super) fn restore_session(&mut self, session: Arc<Session>) {
        self.node_sessions.insert((fold_case(&session.node), session.id.clone()), ());
        self.sessions.insert(session.id.clone(), session);
    }
}

impl WriteContext<'_> {
    /// Creates a session. Does nothing if the ID already exists.
    pub fn create_session(&mut self, session: &Session) -> Result<(), Refusal> {
        if self.state.sessions.contains_key(&session.id) {
            return Ok(());
        }
        let node = fold_case(&session.node);
        if !self.state.nodes.contains_key(&node) {
            return Err(Refusal::MissingNode);
        }
        for id in session.node_checks.iter().chain(&session.service_checks) {
            match self.state.checks.get(&(node.clone(), id.clone())) {
                None => return Err(Refusal::MissingCheck(id.clone())),
                // Accept a critical check if it has the type `session` and tracks this session's name, because creating
                // the session makes the check pass.
                Some(check) if self.state.is_session_check_for(check, &session.name) => {}
                Some(check) if check.status == Status::Critical => return Err(Refusal::CriticalCheck(id.clone())),
                Some(_) => {}
            }
        }
        let session = Session { create_index: self.index, modify_index: self.index, ..session.clone() };
        self.mark_session_changed(&session.id);
        self.mark_session_checks_passing(&node, &session);
        self.state.node_sessions.insert((node, session.id.clone()), ());
        self.state.sessions.insert(session.id.clone(), Arc::new(session));
        Ok(())
    }

    /// Invalidates a session and revokes its locks. Does nothing if the session does not exist.
    pub fn end_session(&mut self, id: &str) {
        // Ending a session can make a `session` check critical, which in turn ends the sessions bound to that check.
        // Use a loop instead of recursion, because clients control the length of this chain.
        let mut ending = vec![id.to_owned()];
        while let Some(id) = ending.pop() {
            let Some(session) = self.remove_session(&id) else { continue };
            let node = fold_case(&session.node);
            for check in self.mark_session_checks_critical(&node, &session) {
                ending.extend(self.sessions_bound_to_check(&node, &check));
            }
        }
    }

    /// Removes a session with its locks and prepared queries, and returns the session.
    fn remove_session(&mut self, id: &str) -> Option<Arc<Session>> {
        let session = self.state.sessions.remove(id)?;
        self.state.node_sessions.remove(&(fold_case(&session.node), session.id.clone()));
        self.state.indexes.session_extinction = self.index;
        self.mark_session_changed(id);
        let delete = match session.behavior {
            SessionBehavior::Release => false,
            SessionBehavior::Delete => true,
        };
        for key in self.keys_locked_by_session(&session.id) {
            self.revoke_key_lock(&key, delete, session.lock_delay_ms);
        }
        for query in query_ids_for_session(self.state, id) {
            self.delete_document(&(Collection::Query, query));
        }
        Some(session)
    }

    /// Invalidates every session of a node. `node` must be case-folded.
    pub fn end_sessions_of_node(&mut self, node: &NodeName) {
        let ids: Vec<SessionId> = self.state.sessions_of(node).cloned().collect();
        for id in ids {
            self.end_session(&id);
        }
    }

    /// Invalidates the sessions bound to a removed or critical check. `node` must be case-folded.
    pub fn end_sessions_of_check(&mut self, node: &NodeName, check: &CheckId) {
        for id in self.sessions_bound_to_check(node, check) {
            self.end_session(&id);
        }
    }

    fn sessions_bound_to_check(&self, node: &NodeName, check: &CheckId) -> Vec<SessionId> {
        self.state
            .sessions_of(node)
            .filter(|id| {
                let session = &self.state.sessions[*id];
                session.node_checks.contains(check) || session.service_checks.contains(check)
            })
            .cloned()
            .collect()
    }

    fn keys_locked_by_session(&self, session: &SessionId) -> Vec<String> {
        let from = (Bound::Included((session.clone(), String::new())), Bound::Unbounded);
        self.state
            .session_keys
            .range(from)
            .take_while(|((holder, _), ())| holder == session)
            .map(|((_, key), ())| key.clone())
            .collect()
    }

    fn mark_session_changed(&mut self, id: &str) {
        self.state.indexes.sessions = self.index;
        self.touched.insert(Topic::SESSIONS);
        self.touched.insert(Topic::session(id));
    }
}

/// Checks the invariants of the session tables.
pub(super) fn check_session_invariants(state: &State) -> Result<(), InvariantViolation> {
    for (id, session) in &state.sessions {
        let node = fold_case(&session.node);
        ensure(*id == session.id, || format!("session {:?} is stored under the wrong ID {id:?}", session.id))?;
        ensure(state.nodes.contains_key(&node), || format!("the node of session {id:?} does not exist"))?;
        let known = state.node_sessions.contains_key(&(node.clone(), id.clone()));
        ensure(known, || format!("node_sessions does not list session {id:?}"))?;
        for check in session.node_checks.iter().chain(&session.service_checks) {
            let alive = state.checks.get(&(node.clone(), check.clone())).is_some_and(|c| c.status != Status::Critical);
            ensure(alive, || format!("check {check:?} of session {id:?} is missing or critical"))?;
        }
    }
    let ended = || "node_sessions lists destroyed sessions".to_string();
    ensure(state.sessions.len() == state.node_sessions.len(), ended)?;
    let sessions = state.sessions.values().map(|session| (session.create_index, session.modify_index));
    check_create_and_modify_indexes("sessions", sessions, state.indexes.sessions)
}

#[cfg(test)]
mod tests;

/// Returns the sorted IDs of the prepared queries that are bound to a session.
pub fn query_ids_for_session(state: &State, session: &str) -> Vec<String> {
    let is_bound = |text: &str| {
        serde_json::from_str::<serde_json::Value>(text).is_ok_and(|query| query["Session"].as_str() == Some(session))
    };
    let queries = state.documents_with_id_prefix(Collection::Query, "");
    let bound = queries.filter(|(_, query)| query.may_contain(session) && is_bound(&query.text));
    bound.map(|(id, _)| id.to_owned()).collect()
}
