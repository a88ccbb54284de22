//! Decides whether `acl bootstrap` is available.

use super::node_token::is_node_token;
use super::record::Record;
use crate::state::tables::{Collection, Document, DocumentOp, Index};
use crate::state::{Command, State};

/// The ID of the `Setting` document that is written when the bootstrap token is created.
pub const BOOTSTRAP_SETTING_ID: &str = "acl-bootstrap";

/// The ID of a `Setting` document that versions 0.7 to 0.11 have stored. With `Open`, it records that any caller could
/// create tokens, so their existence does not show that the datacenter has an administrator.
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
    created.min().filter(|_| !was_open_to_all_callers(state))
}

fn was_open_to_all_callers(state: &State) -> bool {
    let record = Record::by_id(state, Collection::Setting, PRE_UPGRADE_SETTING_ID);
    record.is_some_and(|record| record.members.get("Open").is_some_and(|open| *open == true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, apply};

    fn store(state: &mut State, record: &Record) {
        let command = Command::Documents(vec![record.conditional_put_op()]);
        let index = state.index + 1;
        apply(state, index, &Proposal { id: 1, now_ms: 1, command });
    }

    #[test]
    fn a_datacenter_that_was_stored_as_open_can_be_bootstrapped_once() {
        let mut state = State::default();
        store(&mut state, &Record::new(Collection::AclToken, "t", "secret"));
        assert_eq!(bootstrap_disabled_at_index(&state), Some(1));
        let mut open = Record::new(Collection::Setting, PRE_UPGRADE_SETTING_ID, "");
        open.set("Open", true.into());
        store(&mut state, &open);
        assert_eq!(bootstrap_disabled_at_index(&state), None);
        store(&mut state, &Record::new(Collection::Setting, BOOTSTRAP_SETTING_ID, ""));
        assert_eq!(bootstrap_disabled_at_index(&state), Some(3));
    }
}
