//! Decides whether ACLs are enforced in a datacenter that has ACLs enabled.
//!
//! ACLs are enforced, with one exception. Up to version 0.6, if ACLs were enabled in a datacenter that already had
//! data, the datacenter stayed open (did not enforce ACLs) until it was bootstrapped. An upgrade must not lock out the
//! clients of such a datacenter, so the first upgraded server records whether the datacenter was open. Without that
//! record, ACLs are enforced.

use serde_json::json;

use super::node_token::is_node_token;
use super::record::Record;
use crate::level::ACLS_LEVEL;
use crate::state::catalog::SERVER_SERVICE;
use crate::state::tables::{Collection, Document, DocumentOp, Index};
use crate::state::{Command, State};

/// The ID of the `Setting` document that is written when the bootstrap token is created.
pub const BOOTSTRAP_SETTING_ID: &str = "acl-bootstrap";

/// The ID of the `Setting` document that records whether ACLs were enforced before an upgrade. The document is not
/// written if ACLs are already bootstrapped, because they are then always enforced.
pub(crate) const PRE_UPGRADE_SETTING_ID: &str = "acl-upgrade";

/// The ID of the `Setting` document that records a salvage of the Raft log, which may have undone the bootstrap.
const SALVAGED_SETTING_ID: &str = "acl-salvaged";

/// The file in the data directory through which a salvage tells the server to write that document.
pub const SALVAGED_MARKER_FILE: &str = "acl-salvaged";

/// Returns the command that keeps `acl bootstrap` unavailable after a salvage, unless it is unavailable anyway.
#[must_use]
pub fn command_to_record_salvage(state: &State) -> Option<Command> {
    let document = Box::new(Document::new(Collection::Setting, SALVAGED_SETTING_ID, "{}".into()));
    (!is_bootstrapped(state)).then(|| Command::Documents(vec![DocumentOp::Put { document, cas: Some(0) }]))
}

/// Whether the bootstrap token was created.
#[must_use]
pub fn is_bootstrapped(state: &State) -> bool {
    state.document(Collection::Setting, BOOTSTRAP_SETTING_ID).value.is_some()
}

/// Returns the index at which `acl bootstrap` became unavailable, or `None` while any caller can run that command. At a
/// site, a token from the hub also makes the command unavailable, because the site then already has an administrator.
/// Node tokens do not make the command unavailable.
#[must_use]
pub fn bootstrap_disabled_at_index(state: &State) -> Option<Index> {
    if let Some(marker) =
        [BOOTSTRAP_SETTING_ID, SALVAGED_SETTING_ID].iter().find_map(|id| state.document(Collection::Setting, id).value)
    {
        return Some(marker.modify_index);
    }
    let tokens = state.document_list(Collection::AclToken).value;
    let created = tokens.iter().filter(|token| !is_node_token(token)).map(|token| token.create_index);
    created.min().filter(|_| !are_acls_unenforced_since_upgrade(state))
}

/// Whether ACLs are still not enforced: they were not enforced before the upgrade, and have not been bootstrapped yet.
#[must_use]
pub fn are_acls_unenforced_since_upgrade(state: &State) -> bool {
    let was_open = |record: Record| record.members.get("Open").is_some_and(|open| *open == true);
    !is_bootstrapped(state) && Record::by_id(state, Collection::Setting, PRE_UPGRADE_SETTING_ID).is_some_and(was_open)
}

/// Returns the command that records whether ACLs were enforced before an upgrade. Returns `None` if there is nothing to
/// record.
///
/// ACLs stay unenforced only if the datacenter has data, and the previous version already had ACLs enabled. This
/// function infers the latter from the feature level: a level below [`ACLS_LEVEL`] means that the previous version ran
/// without ACLs.
///
/// A server must therefore propose the command before it raises the feature level, on its first start after the
/// upgrade.
#[must_use]
pub fn command_to_record_enforcement(state: &State) -> Option<Command> {
    if is_bootstrapped(state) || state.document(Collection::Setting, PRE_UPGRADE_SETTING_ID).value.is_some() {
        return None;
    }
    let has_services = state.services.values().any(|service| service.name != SERVER_SERVICE);
    let has_data = has_services || !state.kv.is_empty() || !state.sessions.is_empty();
    let text = json!({"Open": has_data && state.level() >= ACLS_LEVEL}).to_string();
    let document = Box::new(Document::new(Collection::Setting, PRE_UPGRADE_SETTING_ID, text.into()));
    Some(Command::Documents(vec![DocumentOp::Put { document, cas: Some(0) }]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::{TLS_LEVEL, raise_level_command};
    use crate::state::command::{KvOp, KvWrite, Register};
    use crate::state::tables::{Node, Service, Session};
    use crate::state::{Proposal, apply};

    fn apply_command(state: &mut State, command: impl FnOnce(&State) -> Command) {
        let (index, command) = (state.index + 1, command(state));
        apply(state, index, &Proposal { id: 1, now_ms: 1, command });
    }

    #[test]
    fn acls_that_were_unenforced_before_an_upgrade_stay_unenforced_until_bootstrap() {
        for (level, has_data, expected) in
            [(ACLS_LEVEL, true, true), (ACLS_LEVEL, false, false), (TLS_LEVEL, true, false)]
        {
            let mut state = State::default();
            apply_command(&mut state, |state| raise_level_command(state, level));
            if has_data {
                apply_command(&mut state, |_| {
                    Command::Kv(KvOp::Set(KvWrite { key: "a".into(), ..KvWrite::default() }))
                });
            }
            assert!(!are_acls_unenforced_since_upgrade(&state));
            apply_command(&mut state, |state| command_to_record_enforcement(state).unwrap());
            assert_eq!(are_acls_unenforced_since_upgrade(&state), expected);
            assert_eq!(command_to_record_enforcement(&state), None, "the first server decides");
            apply_command(&mut state, |_| {
                Command::Documents(vec![
                    Record::new(Collection::Setting, BOOTSTRAP_SETTING_ID, "").conditional_put_op(),
                ])
            });
            assert!(!are_acls_unenforced_since_upgrade(&state));
        }
    }

    #[test]
    fn an_upgrade_does_not_start_enforcing_acls_in_a_datacenter_with_data() {
        let cases = [(SERVER_SERVICE, false, false), ("web", false, true), (SERVER_SERVICE, true, true)];
        for (name, has_session, expected) in cases {
            let mut state = State::default();
            apply_command(&mut state, |state| raise_level_command(state, ACLS_LEVEL));
            let node = Node { name: "n1".into(), ..Node::default() };
            let service = Some(Service { name: name.into(), ..Service::default() });
            apply_command(&mut state, |_| {
                Command::Register(Box::new(Register { node, service, ..Register::default() }))
            });
            if has_session {
                let session = Session { id: "s1".into(), node: "n1".into(), ..Session::default() };
                apply_command(&mut state, |_| Command::SessionCreate(Box::new(session)));
            }
            apply_command(&mut state, |state| command_to_record_enforcement(state).unwrap());
            assert_eq!(are_acls_unenforced_since_upgrade(&state), expected, "{name}, session: {has_session}");
        }
    }
}
