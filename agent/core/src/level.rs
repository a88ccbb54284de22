//! Feature levels: the commands and messages that all agents in a datacenter support.
//!
//! Each release that adds commands or messages has a new level. An older agent cannot decode the additions, and an
//! older server cannot apply a log that contains a new command. Each agent therefore advertises its level in its gossip
//! tags, and uses nothing above the datacenter's level. The datacenter's level is replicated and never decreases. It
//! rises when an agent requests a higher level and all agents support that level. Older servers are then rejected.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::state::{Command, State};

/// A feature level. An agent that advertises no level has level 0.
pub type Level = u32;

/// The highest level that this version supports.
pub const HIGHEST_SUPPORTED_LEVEL: Level = LARGE_PLUGINS_LEVEL;

/// The level that adds invitations. From this level on, agents that have TLS configured also use it between each other.
pub const TLS_LEVEL: Level = 1;

/// The level that adds ACL tokens, policies and roles.
pub const ACLS_LEVEL: Level = 2;

/// The level that adds snapshot restore and prepared queries.
pub const SNAPSHOTS_LEVEL: Level = 3;

/// The level that adds config entries and the service mesh CA.
pub const MESH_LEVEL: Level = 4;

/// The level that adds the Raft command [`Command::Recover`]. Only servers need to support it, because client agents
/// never see that command.
pub const RAFT_RECOVERY_LEVEL: Level = 5;

/// The level that adds the site registry. From this level on, servers also reject the datacenters that an operator has
/// removed with `lictor site remove`. Both features run on servers and are invisible to client agents.
pub const FLEET_LEVEL: Level = 6;

/// The level that adds alerts and notifier queues on servers. Client agents never see alerts or queues.
pub const ALERTS_LEVEL: Level = 7;

/// The level that adds the commands that store a fleet's desired state. Only servers need to support them, because
/// client agents never see these commands.
pub const ROLLOUTS_LEVEL: Level = 8;

/// The level that adds JWT providers, API gateways and request normalization. Servers need it for the first two. Client
/// agents need it too, because their proxies normalize requests.
pub const GATEWAYS_LEVEL: Level = 9;

/// The level that adds the fleet records of version 0.8, such as maintenance windows. It also adds checks of type
/// `session`. Older servers would ignore or misread these additions. Client agents do not need them.
pub const SAFE_ROLLOUTS_LEVEL: Level = 10;

/// The level that raises the limits of the plugin store, for variants that together exceed 16 MiB. Client agents need it
/// to download them.
pub const LARGE_PLUGINS_LEVEL: Level = 11;

/// The gossip tag that holds an agent's level. Consul has no such tag.
pub const LEVEL_TAG: &str = "level";

/// The gossip tag with which an agent asks the leader to raise the datacenter's feature level. Consul has no such tag.
pub const REQUESTED_LEVEL_TAG: &str = "wants_level";

/// The ID of the document that stores the datacenter's level.
pub const DOCUMENT_ID: &str = "level";

/// Returns the first release that supports a level.
pub fn first_release_with_level(level: Level) -> &'static str {
    match level {
        0 => "0.1",
        TLS_LEVEL => "0.2",
        ACLS_LEVEL => "0.3",
        SNAPSHOTS_LEVEL => "0.4",
        MESH_LEVEL => "0.6",
        RAFT_RECOVERY_LEVEL..=GATEWAYS_LEVEL => "0.7",
        SAFE_ROLLOUTS_LEVEL => "0.8",
        _ => "0.10",
    }
}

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
    /// yet is assumed not to support `level`.
    pub fn agents_below_level(&self, level: Level) -> BTreeSet<&str> {
        let for_clients = match level {
            RAFT_RECOVERY_LEVEL | FLEET_LEVEL | ALERTS_LEVEL | ROLLOUTS_LEVEL => MESH_LEVEL,
            SAFE_ROLLOUTS_LEVEL => GATEWAYS_LEVEL,
            _ => level,
        };
        let heard = self.agents.iter().filter(|agent| agent.is_alive && agent.level < for_clients);
        let is_known = |id: &str| self.agents.iter().any(|agent| agent.id == id && agent.level >= level);
        let servers = self.servers.iter().filter(|(id, _)| !is_known(id));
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
pub fn level_in_document(document: &Document) -> Level {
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
    fn the_feature_level_for_raft_recovery_requires_only_the_servers_to_be_upgraded() {
        let with = |other| {
            datacenter_with_agents(&[agent("s1", RAFT_RECOVERY_LEVEL, RAFT_RECOVERY_LEVEL), other])
                .next_feature_level(0)
        };
        assert_eq!(with(agent("c1", MESH_LEVEL, 0)), Some(RAFT_RECOVERY_LEVEL));
        assert_eq!(with(agent("s2", MESH_LEVEL, 0)), Some(MESH_LEVEL));
        assert_eq!(with(agent("c1", SNAPSHOTS_LEVEL, 0)), Some(SNAPSHOTS_LEVEL));
    }

    #[test]
    fn the_alerts_feature_level_requires_upgraded_servers_but_not_upgraded_clients() {
        let with = |other| {
            datacenter_with_agents(&[agent("s1", ALERTS_LEVEL, ALERTS_LEVEL), other]).next_feature_level(MESH_LEVEL)
        };
        assert_eq!(with(agent("c1", MESH_LEVEL, 0)), Some(ALERTS_LEVEL));
        assert_eq!(with(agent("s2", MESH_LEVEL, 0)), None);
    }

    #[test]
    fn feature_level_10_does_not_require_upgraded_clients() {
        let with = |other| {
            datacenter_with_agents(&[agent("s1", SAFE_ROLLOUTS_LEVEL, SAFE_ROLLOUTS_LEVEL), other])
                .next_feature_level(ROLLOUTS_LEVEL)
        };
        assert_eq!(with(agent("c1", GATEWAYS_LEVEL, 0)), Some(SAFE_ROLLOUTS_LEVEL));
        assert_eq!(with(agent("s2", GATEWAYS_LEVEL, 0)), Some(GATEWAYS_LEVEL));
        assert_eq!(with(agent("c1", ROLLOUTS_LEVEL, 0)), None);
    }

    #[test]
    fn a_server_unknown_to_gossip_prevents_raising_the_feature_level() {
        let mut view = datacenter_with_agents(&[agent("s1", 1, 1)]);
        view.servers.push(("another id".to_owned(), "s2".to_owned()));
        assert_eq!((view.next_feature_level(0), view.agents_below_level(1)), (None, BTreeSet::from(["s2"])));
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

        let text = r#"{"level":2,"since":"0.3"}"#;
        let later = Box::new(Document::new(Collection::Setting, DOCUMENT_ID, text.into()));
        write(&mut state, Command::Documents(vec![DocumentOp::Put { document: later, cas: None }]));
        let raised = raise_level_command(&state, 3);
        write(&mut state, raised);
        let text = state.document(Collection::Setting, DOCUMENT_ID).value.unwrap().text.to_string();
        assert_eq!((state.level(), text.as_str()), (3, r#"{"level":3,"since":"0.3"}"#));
    }
}
