//! Checks of type `session`, which pass while their node has a session with a given name.
//!
//! These rules apply only at the feature level [`SAFE_ROLLOUTS_LEVEL`] and above, so that a stored log gives the same
//! state when it is replayed.

use std::sync::Arc;

use super::Session;
use crate::level::SAFE_ROLLOUTS_LEVEL;
use crate::state::catalog::SESSION_CHECK_TYPE;
use crate::state::tables::{Check, CheckId, NodeName, State, Status};
use crate::state::write::WriteContext;

impl Check {
    /// For a check of type `session`, returns the name of the session that must exist for the check to pass. The name
    /// is stored in the definition's `body` field, because the stored format of the definition cannot gain a field.
    pub fn required_session_name(&self) -> Option<&str> {
        Some(self.definition.body.as_str()).filter(|name| self.kind == SESSION_CHECK_TYPE && !name.is_empty())
    }
}

impl State {
    /// Whether `check` is a session check for the session name `name`.
    pub(super) fn is_session_check_for(&self, check: &Check, name: &str) -> bool {
        check.required_session_name() == Some(name) && self.level() >= SAFE_ROLLOUTS_LEVEL
    }

    /// Whether `check` is a session check whose session does not exist. `node` must be case-folded.
    fn is_missing_required_session(&self, node: &NodeName, check: &Check) -> bool {
        check.required_session_name().is_some_and(|name| {
            self.level() >= SAFE_ROLLOUTS_LEVEL && !self.sessions_of(node).any(|id| self.sessions[id].name == name)
        })
    }

    fn session_checks_for(&self, node: &NodeName, name: &str) -> Vec<Arc<Check>> {
        self.checks_of(node).filter(|check| self.is_session_check_for(check, name)).cloned().collect()
    }
}

impl WriteContext<'_> {
    /// Sets a session check to critical if its session does not exist. Called before the check is stored. `node` must
    /// be case-folded.
    pub(in crate::state) fn set_critical_if_session_missing(&self, node: &NodeName, check: &mut Check) {
        if check.status != Status::Critical && self.state.is_missing_required_session(node, check) {
            check.output = format!("Session '{}' does not exist", check.required_session_name().unwrap_or_default());
            check.status = Status::Critical;
        }
    }

    /// Sets the node's checks of type `session` to passing if they name the new `session`. `node` must be case-folded.
    pub(super) fn mark_session_checks_passing(&mut self, node: &NodeName, session: &Session) {
        for check in self.state.session_checks_for(node, &session.name) {
            let output = format!("Session '{}' in force", session.id);
            self.store_validated_check(node, Check { status: Status::Passing, output, ..Check::clone(&check) });
        }
    }

    /// Handles the end of the session `ended`: the checks that require a session with its name become critical. Does
    /// nothing if the node still has another session with that name. `node` must be case-folded.
    ///
    /// Returns the IDs of the changed checks. The caller must end the sessions that are bound to them.
    pub(super) fn mark_session_checks_critical(&mut self, node: &NodeName, ended: &Session) -> Vec<CheckId> {
        let mut checks = self.state.session_checks_for(node, &ended.name);
        checks.retain(|check| check.status != Status::Critical && self.state.is_missing_required_session(node, check));
        for check in &checks {
            let output = format!("Session '{}' is invalid", ended.id);
            self.store_validated_check(node, Check { status: Status::Critical, output, ..Check::clone(check) });
        }
        checks.iter().map(|check| check.id.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::raise_level_command;
    use crate::state::command::{CatalogVerb, Command, Refusal, Reply, TxnOp};
    use crate::state::tables::CheckDefinition;
    use crate::state::test_harness::{StateHarness, health_check, node, registration, session};
    use Status::{Critical, Passing};

    fn session_check(id: &str, name: &str, status: Status) -> Check {
        let definition = CheckDefinition { body: name.to_owned(), ..CheckDefinition::default() };
        Check { kind: SESSION_CHECK_TYPE.to_owned(), definition: definition.into(), ..health_check(id, "", status) }
    }

    fn named_session(id: &str, name: &str, checks: &[&str]) -> Session {
        Session { name: name.to_owned(), ..session(id, "N1", checks) }
    }

    fn harness_with_session_checks(checks: Vec<Check>) -> StateHarness {
        let mut trial = StateHarness::new();
        trial.apply(raise_level_command(&trial.state, SAFE_ROLLOUTS_LEVEL));
        trial.register_successfully(registration(node("n1"), None, checks));
        trial
    }

    fn stored_status_and_output(trial: &StateHarness) -> (Status, &str) {
        let check = trial.state.checks.find("n1", "alive").expect("the check is registered");
        (check.status, &check.output)
    }

    #[test]
    fn a_session_check_is_passing_only_while_a_session_with_the_configured_name_exists() {
        let mut trial = harness_with_session_checks(vec![session_check("alive", "beat", Passing)]);
        trial.create_session(named_session("other", "other", &[]));
        assert_eq!(stored_status_and_output(&trial), (Critical, "Session 'beat' does not exist"));
        assert_eq!(trial.create_session(named_session("s1", "beat", &["alive"])), Reply::Done);
        assert_eq!(stored_status_and_output(&trial), (Passing, "Session 's1' in force"));
        trial.create_session(named_session("s2", "beat", &["alive"]));
        trial.destroy_session("s1");
        assert_eq!(stored_status_and_output(&trial).0, Passing);
        trial.destroy_session("s2");
        assert_eq!(stored_status_and_output(&trial), (Critical, "Session 's2' is invalid"));
    }

    #[test]
    fn a_session_on_another_node_does_not_affect_a_session_check() {
        let mut trial = harness_with_session_checks(vec![session_check("alive", "beat", Critical)]);
        trial.register_successfully(registration(node("n2"), None, Vec::new()));
        trial.create_session(Session { node: "n2".to_owned(), ..named_session("s", "beat", &[]) });
        assert_eq!(stored_status_and_output(&trial).0, Critical);
    }

    #[test]
    fn a_session_cannot_bind_to_the_critical_session_check_of_another_session() {
        let mut trial = harness_with_session_checks(vec![session_check("alive", "beat", Critical)]);
        let reply = trial.create_session(named_session("s", "other", &["alive"]));
        assert_eq!(reply, Reply::Refused(Refusal::CriticalCheck("alive".to_owned())));
    }

    #[test]
    fn a_session_is_invalidated_when_its_session_check_is_reregistered_as_critical() {
        let mut trial = harness_with_session_checks(vec![session_check("alive", "beat", Critical)]);
        trial.create_session(named_session("s", "beat", &["alive"]));
        trial.register_successfully(registration(node("n1"), None, vec![session_check("alive", "beat", Critical)]));
        assert_eq!((stored_status_and_output(&trial).0, trial.state.sessions.len()), (Critical, 0));
    }

    #[test]
    fn destroying_a_session_invalidates_all_directly_and_indirectly_dependent_sessions() {
        let names: Vec<String> = (0..50).map(|number| number.to_string()).collect();
        let mut trial =
            harness_with_session_checks(names.iter().map(|name| session_check(name, name, Critical)).collect());
        trial.create_session(named_session("0", "0", &[]));
        for (previous, name) in names.iter().zip(&names[1..]) {
            assert_eq!(trial.create_session(named_session(name, name, &[previous])), Reply::Done);
        }
        trial.destroy_session("0");
        assert_eq!(trial.state.sessions.len(), 0);
        assert!(trial.state.checks.values().all(|check| check.status == Critical));
    }

    #[test]
    fn session_checks_require_the_safe_rollouts_feature_level() {
        let check = session_check("alive", "beat", Passing);
        let register = registration(node("n1"), None, vec![check.clone()]);
        let commands = [
            Command::Register(Box::new(register.clone())),
            Command::Txn(vec![TxnOp::Check { verb: CatalogVerb::Set, check }]),
        ];
        assert_eq!(commands.map(|command| command.required_feature_level()), [crate::level::BASE_LEVEL; 2]);

        let mut old_log = StateHarness::new();
        old_log.register_successfully(register);
        old_log.create_session(named_session("s", "beat", &[]));
        old_log.destroy_session("s");
        assert_eq!(stored_status_and_output(&old_log), (Passing, ""));
    }
}
