//! Decides whether ACLs are enforced in a datacenter that has ACLs enabled.
//!
//! ACLs are enforced, with one exception. Up to version 0.6, if ACLs were enabled in a datacenter that already had
//! data, the datacenter stayed open (did not enforce ACLs) until it was bootstrapped. An upgrade must not lock out the
//! clients of such a datacenter, so the first upgraded server records whether the datacenter was open. Without that
//! record, ACLs are enforced.

use serde_json::json;

use super::node_token::is_node_token;
use super::record::Record;
use crate::level::ACLS;
use crate::state::catalog::SERVER_SERVICE;
use crate::state::tables::{Collection, Document, DocumentOp, Index};
use crate::state::{Command, State};

/// The setting that records the creation of the bootstrap token.
pub const BOOTSTRAP_SETTING_ID: &str = "acl-bootstrap";

/// The setting that records the state of a datacenter that was upgraded before it was bootstrapped.
pub(crate) const UPGRADE_SETTING_ID: &str = "acl-upgrade";

/// Whether the bootstrap token was created.
#[must_use]
pub fn is_bootstrapped(state: &State) -> bool {
    state.document(Collection::Setting, BOOTSTRAP_SETTING_ID).value.is_some()
}

/// Returns the index at which `acl bootstrap` became unavailable, or `None` while any caller can run that command. At a
/// site, a token from the hub also makes the command unavailable, because the site then already has an administrator.
/// Node tokens do not make the command unavailable.
#[must_use]
pub fn index_when_bootstrap_was_disabled(state: &State) -> Option<Index> {
    if let Some(marker) = state.document(Collection::Setting, BOOTSTRAP_SETTING_ID).value {
        return Some(marker.modify_index);
    }
    let tokens = state.document_list(Collection::AclToken).value;
    let created = tokens.iter().filter(|token| !is_node_token(token)).map(|token| token.create_index);
    created.min().filter(|_| !is_unenforced_since_upgrade(state))
}

/// Whether the datacenter did not enforce ACLs when it was upgraded, and has not been bootstrapped since.
#[must_use]
pub fn is_unenforced_since_upgrade(state: &State) -> bool {
    let was_open = |record: Record| record.members.get("Open").is_some_and(|open| *open == true);
    !is_bootstrapped(state) && Record::by_id(state, Collection::Setting, UPGRADE_SETTING_ID).is_some_and(was_open)
}

/// Returns the command that records whether the datacenter was open (did not enforce ACLs), or `None` if there is
/// nothing to record. A server proposes the command on its first start after an upgrade. The server must do so before
/// it raises the feature level, because a level below [`ACLS`] shows that the previous version ran without ACLs.
#[must_use]
pub fn upgrade_marker_command(state: &State) -> Option<Command> {
    if is_bootstrapped(state) || state.document(Collection::Setting, UPGRADE_SETTING_ID).value.is_some() {
        return None;
    }
    let has_services = state.services.values().any(|service| service.name != SERVER_SERVICE);
    let has_data = has_services || !state.kv.is_empty() || !state.sessions.is_empty();
    let text = json!({"Open": has_data && state.level() >= ACLS}).to_string();
    let document = Box::new(Document::new(Collection::Setting, UPGRADE_SETTING_ID, text.into()));
    Some(Command::Documents(vec![DocumentOp::Put { document, cas: Some(0) }]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::{TLS, raise_level_command};
    use crate::state::command::{KvOp, KvWrite, Register};
    use crate::state::tables::{Node, Service, Session};
    use crate::state::{Proposal, apply};

    fn apply_command(state: &mut State, command: impl FnOnce(&State) -> Command) {
        let (index, command) = (state.index + 1, command(state));
        apply(state, index, &Proposal { id: 1, now_ms: 1, command });
    }

    #[test]
    fn an_upgrade_leaves_acls_unenforced_until_bootstrap_if_the_datacenter_has_acls_and_data() {
        for (level, has_data, expected) in [(ACLS, true, true), (ACLS, false, false), (TLS, true, false)] {
            let mut state = State::default();
            apply_command(&mut state, |state| raise_level_command(state, level));
            if has_data {
                apply_command(&mut state, |_| {
                    Command::Kv(KvOp::Set(KvWrite { key: "a".into(), ..KvWrite::default() }))
                });
            }
            assert!(!is_unenforced_since_upgrade(&state));
            apply_command(&mut state, |state| upgrade_marker_command(state).unwrap());
            assert_eq!(is_unenforced_since_upgrade(&state), expected);
            assert_eq!(upgrade_marker_command(&state), None, "the first server decides");
            apply_command(&mut state, |_| {
                Command::Documents(vec![Record::new(Collection::Setting, BOOTSTRAP_SETTING_ID, "").check_and_set_op()])
            });
            assert!(!is_unenforced_since_upgrade(&state));
        }
    }

    #[test]
    fn services_and_sessions_count_as_existing_data_but_server_registrations_do_not() {
        let cases = [(SERVER_SERVICE, false, false), ("web", false, true), (SERVER_SERVICE, true, true)];
        for (name, has_session, expected) in cases {
            let mut state = State::default();
            apply_command(&mut state, |state| raise_level_command(state, ACLS));
            let node = Node { name: "n1".into(), ..Node::default() };
            let service = Some(Service { name: name.into(), ..Service::default() });
            apply_command(&mut state, |_| {
                Command::Register(Box::new(Register { node, service, ..Register::default() }))
            });
            if has_session {
                let session = Session { id: "s1".into(), node: "n1".into(), ..Session::default() };
                apply_command(&mut state, |_| Command::SessionCreate(Box::new(session)));
            }
            apply_command(&mut state, |state| upgrade_marker_command(state).unwrap());
            assert_eq!(is_unenforced_since_upgrade(&state), expected, "{name}, session: {has_session}");
        }
    }
}
