//! Feature levels: the commands and messages that all agents in a datacenter support.
//!
//! A release that adds commands or changes how they are applied has a new level. Each agent advertises its level in its
//! gossip tags. The datacenter's level is replicated and never decreases. It rises when a server requests a higher level
//! and all agents support that level. Servers below it are then rejected.
//!
//! Every server requests [`BASE_LEVEL`] when it starts. Lower levels remain in stored logs and snapshots, so `apply` must
//! keep testing them: a command that a lower level has refused must be refused again when the log is replayed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::state::{Command, State};

/// A feature level. An agent that advertises no level has level 0.
pub type Level = u32;

/// The highest level that this version supports.
pub const HIGHEST_SUPPORTED_LEVEL: Level = BASE_LEVEL;

/// The level that every supported peer has.
pub const BASE_LEVEL: Level = LARGE_PLUGINS_LEVEL;

/// The last level without a disk format of its own.
pub const GATEWAYS_LEVEL: Level = 9;

/// From this level on, `apply` knows checks of type `session`, and a restore keeps the fleet's newer records.
pub const SAFE_ROLLOUTS_LEVEL: Level = 10;

/// From this level on, `apply` accepts plugin files of more than 16 MiB.
pub const LARGE_PLUGINS_LEVEL: Level = 11;

/// The gossip tag that holds an agent's level. Consul has no such tag.
pub const LEVEL_TAG: &str = "level";

/// The gossip tag with which an agent asks the leader to raise the datacenter's feature level. Consul has no such tag.
pub const REQUESTED_LEVEL_TAG: &str = "wants_level";

/// The ID of the document that stores the datacenter's level.
pub const DOCUMENT_ID: &str = "level";

/// An agent of the datacenter, as reported by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentFeatureLevels {
    /// The node ID.
    pub id: String,
    /// The node name.
    pub name: String,
    /// Whether gossip reports the agent as alive.
    pub is_alive: bool,
    /// The highest level that the agent supports.
    pub level: Level,
    /// The feature level to which the agent asks the leader to raise the datacenter. Zero if it makes no request.
    pub wants: Level,
}

/// A snapshot of the datacenter's agents, from which the leader determines the feature levels that all of them support.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatacenterAgents {
    /// The agents in the gossip pool.
    pub agents: Vec<AgentFeatureLevels>,
    /// The IDs and names of the Raft members.
    pub servers: Vec<(String, String)>,
}

impl DatacenterAgents {
    /// Returns the names of the agents that do not support `level`. Clients count only while they are alive. Failed
    /// servers count too, because they must apply the log once they restart. A server that gossip has not discovered
    /// yet is assumed to support only [`BASE_LEVEL`].
    pub fn agents_below_level(&self, level: Level) -> BTreeSet<&str> {
        let heard = self.agents.iter().filter(|agent| agent.is_alive && agent.level < level);
        let level_of = |id: &str| self.agents.iter().filter(|agent| agent.id == id).map(|agent| agent.level).max();
        let servers = self.servers.iter().filter(|(id, _)| level_of(id).unwrap_or(BASE_LEVEL) < level);
        heard.map(|agent| agent.name.as_str()).chain(servers.map(|(_, name)| name.as_str())).collect()
    }

    /// Returns the feature level to which the datacenter can be raised. `now` is its current level.
    ///
    /// Each live agent may ask for a level (`wants`). The result is the highest level that all agents support, up to
    /// the highest level that was asked for. Returns `None` if that level is not above `now`.
    pub fn next_feature_level(&self, now: Level) -> Option<Level> {
        let wanted = self.agents.iter().filter(|agent| agent.is_alive).map(|agent| agent.wants).max()?;
        (now + 1..=wanted.min(HIGHEST_SUPPORTED_LEVEL)).rev().find(|level| self.agents_below_level(*level).is_empty())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredFeatureLevel {
    level: Level,
}

impl State {
    /// Returns the datacenter's feature level.
    pub fn level(&self) -> Level {
        self.document(Collection::Setting, DOCUMENT_ID).value.map_or(0, |document| level_in_document(&document))
    }
}

/// Returns the level in the setting [`DOCUMENT_ID`].
fn level_in_document(document: &Document) -> Level {
    // The document is first written when the level rises above 0. If it exists, the level is therefore at least 1,
    // even if the document cannot be parsed.
    parse_stored_feature_level(document).known.level.max(1)
}

/// Returns the command that raises the datacenter's feature level to `level`. The leader gets `level` from
/// [`DatacenterAgents::next_feature_level`]. The command is a check-and-set: it does nothing if the stored level has
/// been written since `state` was read.
///
/// Normally, a command may be proposed only after the datacenter has reached the level that the command requires. That
/// rule does not apply to this command, or the level could never rise.
pub fn raise_level_command(state: &State, level: Level) -> Command {
    let before = state.document(Collection::Setting, DOCUMENT_ID).value;
    let cas = before.as_ref().map_or(0, |before| before.modify_index);
    let mut content = before.as_deref().map(parse_stored_feature_level).unwrap_or_default();
    content.known.level = level;
    let text = content.to_json().expect("the setting serializes to a JSON object");
    let document = Document::new(Collection::Setting, DOCUMENT_ID, text);
    Command::Documents(vec![DocumentOp::Put { document: Box::new(document), cas: Some(cas) }])
}

fn parse_stored_feature_level(document: &Document) -> DocumentBody<StoredFeatureLevel> {
    DocumentBody::parse(&document.text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, Reply, apply};

    fn agent(name: &str, level: Level, wants: Level) -> AgentFeatureLevels {
        AgentFeatureLevels { id: format!("id of {name}"), name: name.to_owned(), is_alive: true, level, wants }
    }

    fn dead_agent(name: &str, level: Level, wants: Level) -> AgentFeatureLevels {
        AgentFeatureLevels { is_alive: false, ..agent(name, level, wants) }
    }

    /// Builds a datacenter in which the agents whose names start with `s` are servers.
    fn datacenter_with_agents(agents: &[AgentFeatureLevels]) -> DatacenterAgents {
        let servers = agents.iter().filter(|agent| agent.name.starts_with('s'));
        let servers = servers.map(|agent| (agent.id.clone(), agent.name.clone())).collect();
        DatacenterAgents { agents: agents.to_vec(), servers }
    }

    #[test]
    fn the_feature_level_rises_when_it_is_requested_and_all_agents_support_it() {
        let cases = [
            (vec![agent("s1", 1, 0), agent("c1", 1, 0)], None),
            (vec![agent("s1", 1, 0), agent("c1", 1, 1)], Some(1)),
            (vec![agent("s1", 1, 1), agent("c1", 0, 0)], None),
            (vec![agent("s1", 1, 1), agent("s2", 0, 0)], None),
            // A failed client does not block the new level, because the client may never return. A failed server that
            // lacks the level does block it, because the server must apply the log when it returns.
            (vec![agent("s1", 1, 1), dead_agent("c1", 0, 0)], Some(1)),
            (vec![agent("s1", 1, 1), dead_agent("s2", 0, 0)], None),
            (vec![agent("s1", 1, 1), dead_agent("s2", 1, 0)], Some(1)),
            (vec![agent("s1", 1, 0), dead_agent("s2", 1, 1)], None),
            // An agent of a later version requests a level that this version does not support.
            (vec![agent("s1", 1, 0), agent("s2", Level::MAX, Level::MAX)], Some(1)),
        ];
        for (agents, expected) in cases {
            assert_eq!(datacenter_with_agents(&agents).next_feature_level(0), expected, "{agents:?}");
            assert_eq!(datacenter_with_agents(&agents).next_feature_level(HIGHEST_SUPPORTED_LEVEL), None, "{agents:?}");
        }
    }

    #[test]
    fn a_server_unknown_to_gossip_blocks_only_later_levels() {
        let mut view = datacenter_with_agents(&[agent("s1", BASE_LEVEL + 1, BASE_LEVEL)]);
        view.servers.push(("another id".to_owned(), "s2".to_owned()));
        assert_eq!(view.next_feature_level(2), Some(BASE_LEVEL));
        assert_eq!(view.agents_below_level(BASE_LEVEL + 1), BTreeSet::from(["s2"]));
    }

    #[test]
    fn the_old_name_of_a_renamed_server_does_not_hold_back_the_feature_level() {
        let old = AgentFeatureLevels { name: "old".to_owned(), ..dead_agent("s1", 0, 0) };
        assert_eq!(datacenter_with_agents(&[old, agent("s1", 1, 1)]).next_feature_level(0), Some(1));
    }

    #[test]
    fn raising_the_feature_level_preserves_unknown_fields_of_its_stored_document() {
        let mut state = State::default();
        let write = |state: &mut State, command| {
            let index = state.index + 1;
            apply(state, index, &Proposal { id: 1, now_ms: 1, command }).reply
        };
        assert_eq!(state.level(), 0);
        let first = raise_level_command(&state, 1);
        assert_eq!((write(&mut state, first.clone()), state.level()), (Reply::Bool(true), 1));
        assert_eq!(write(&mut state, first), Reply::Bool(false));

        let text = r#"{"level":2,"since":"a"}"#;
        let later = Box::new(Document::new(Collection::Setting, DOCUMENT_ID, text.into()));
        write(&mut state, Command::Documents(vec![DocumentOp::Put { document: later, cas: None }]));
        let raised = raise_level_command(&state, 3);
        write(&mut state, raised);
        let text = state.document(Collection::Setting, DOCUMENT_ID).value.unwrap().text.to_string();
        assert_eq!((state.level(), text.as_str()), (3, r#"{"level":3,"since":"a"}"#));
    }
}
