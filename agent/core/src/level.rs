//! Feature levels: the commands and messages that all agents in a datacenter support.
//!
//! Each release that adds commands or messages has a new level. An older agent cannot decode the additions, and an
//! older server cannot apply a log that contains a new command. Each agent therefore advertises its level in its gossip
//! tags, and uses nothing above the datacenter's level. The datacenter's level is replicated and never decreases. It
//! rises when an agent requests a higher level and all agents support that level. Older servers are then rejected.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::state::document::Content;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::state::{Command, State};

/// A feature level. An agent that advertises no level has level 0.
pub type Level = u32;

/// The highest level that this version supports.
pub const HIGHEST_SUPPORTED_LEVEL: Level = SAFE_ROLLOUTS;

/// The level that adds invitations, and TLS between agents if TLS is configured.
pub const TLS: Level = 1;

/// The level that adds ACL tokens, policies and roles.
pub const ACLS: Level = 2;

/// The level that adds snapshot restore and prepared queries.
pub const SNAPSHOTS: Level = 3;

/// The level that adds config entries and the service mesh CA.
pub const MESH: Level = 4;

/// The level that adds [`Command::Recover`] on servers. Client agents never see that command.
pub const RECOVERY: Level = 5;

/// The level that adds the site registry and the enforcement of removals. Both features run on servers and are
/// invisible to client agents.
pub const FLEET: Level = 6;

/// The level that adds alerts and notifier queues on servers. Client agents never see alerts or queues.
pub const ALERTS: Level = 7;

/// The level that adds the desired state of a fleet on servers. Client agents never see the new commands.
pub const ROLLOUTS: Level = 8;

/// The level that adds JWT providers and API gateways on servers, and request normalization in the proxies of client
/// agents.
pub const GATEWAYS: Level = 9;

/// The level that adds the fleet records and the session checks of version 0.8. Older servers would ignore or misread
/// these additions. Client agents do not need them.
pub const SAFE_ROLLOUTS: Level = 10;

/// The gossip tag that holds an agent's level. Consul has no such tag.
pub const LEVEL_TAG: &str = "level";

/// The gossip tag that holds the level that an agent requests. Consul has no such tag.
pub const REQUESTED_LEVEL_TAG: &str = "wants_level";

/// The ID of the document that stores the datacenter's level.
pub const DOCUMENT_ID: &str = "level";

/// Returns the first release that supports a level.
pub fn first_release_with_level(level: Level) -> &'static str {
    match level {
        0 => "0.1",
        TLS => "0.2",
        ACLS => "0.3",
        SNAPSHOTS => "0.4",
        MESH => "0.6",
        RECOVERY..=GATEWAYS => "0.7",
        _ => "0.8",
    }
}

/// An agent of the datacenter, as reported by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agent {
    /// The node ID.
    pub id: String,
    /// The node name.
    pub name: String,
    /// Whether gossip reports the agent as alive.
    pub is_alive: bool,
    /// The highest level that the agent supports.
    pub level: Level,
    /// The level that the agent requests; zero for none.
    pub wants: Level,
}

/// The agents that must support a feature level before it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The agents in the gossip pool.
    pub agents: Vec<Agent>,
    /// The IDs and names of the Raft members.
    pub servers: Vec<(String, String)>,
}

impl View {
    /// Returns the names of the agents that do not support `level`. Clients count only while they are alive. Servers
    /// always count, because they must apply the log when they return. A server that gossip has not discovered yet is
    /// assumed to be old.
    pub fn agents_below_level(&self, level: Level) -> BTreeSet<&str> {
        let for_clients = match level {
            RECOVERY | FLEET | ALERTS | ROLLOUTS => MESH,
            SAFE_ROLLOUTS => GATEWAYS,
            _ => level,
        };
        let heard = self.agents.iter().filter(|agent| agent.is_alive && agent.level < for_clients);
        let is_known = |id: &str| self.agents.iter().any(|agent| agent.id == id && agent.level >= level);
        let servers = self.servers.iter().filter(|(id, _)| !is_known(id));
        heard.map(|agent| agent.name.as_str()).chain(servers.map(|(_, name)| name.as_str())).collect()
    }

    /// Returns the highest level that all agents support, capped at the highest level that a live agent requests.
    /// Returns `None` if that level is not above the current level, `now`.
    pub fn next_level(&self, now: Level) -> Option<Level> {
        let wanted = self.agents.iter().filter(|agent| agent.is_alive).map(|agent| agent.wants).max()?;
        (now + 1..=wanted.min(HIGHEST_SUPPORTED_LEVEL)).rev().find(|level| self.agents_below_level(*level).is_empty())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LevelSetting {
    level: Level,
}

impl State {
    /// Returns the datacenter's feature level.
    pub fn level(&self) -> Level {
        let document = self.document(Collection::Setting, DOCUMENT_ID).value;
        // The document's existence implies at least level 1, whatever its content.
        document.map_or(0, |document| parse_level_setting(&document).known.level.max(1))
    }
}

/// Returns the command that raises the datacenter's feature level. The command has no effect if the level was written
/// concurrently. Every other command must wait until the datacenter has reached that command's required level, but this
/// command may be proposed earlier. The leader proposes the level that [`View::next_level`] returns.
pub fn raise_level_command(state: &State, level: Level) -> Command {
    let before = state.document(Collection::Setting, DOCUMENT_ID).value;
    let cas = before.as_ref().map_or(0, |before| before.modify_index);
    let mut content = before.as_deref().map(parse_level_setting).unwrap_or_default();
    content.known.level = level;
    let text = content.to_json().expect("the setting serializes to a JSON object");
    let document = Document::new(Collection::Setting, DOCUMENT_ID, text);
    Command::Documents(vec![DocumentOp::Put { document: Box::new(document), cas: Some(cas) }])
}

fn parse_level_setting(document: &Document) -> Content<LevelSetting> {
    Content::parse(&document.text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, Reply, apply};

    fn agent(name: &str, level: Level, wants: Level) -> Agent {
        Agent { id: format!("id of {name}"), name: name.to_owned(), is_alive: true, level, wants }
    }

    fn dead_agent(name: &str, level: Level, wants: Level) -> Agent {
        Agent { is_alive: false, ..agent(name, level, wants) }
    }

    /// Builds a view in which the agents whose names start with `s` are servers.
    fn view(agents: &[Agent]) -> View {
        let servers = agents.iter().filter(|agent| agent.name.starts_with('s'));
        let servers = servers.map(|agent| (agent.id.clone(), agent.name.clone())).collect();
        View { agents: agents.to_vec(), servers }
    }

    #[test]
    fn the_level_rises_when_it_is_requested_and_all_agents_support_it() {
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
            assert_eq!(view(&agents).next_level(0), expected, "{agents:?}");
            assert_eq!(view(&agents).next_level(HIGHEST_SUPPORTED_LEVEL), None, "{agents:?}");
        }
    }

    #[test]
    fn the_recovery_feature_level_requires_upgraded_servers_but_not_upgraded_clients() {
        let with = |other| view(&[agent("s1", RECOVERY, RECOVERY), other]).next_level(0);
        assert_eq!(with(agent("c1", MESH, 0)), Some(RECOVERY));
        assert_eq!(with(agent("s2", MESH, 0)), Some(MESH));
        assert_eq!(with(agent("c1", SNAPSHOTS, 0)), Some(SNAPSHOTS));
    }

    #[test]
    fn the_alerts_feature_level_requires_upgraded_servers_but_not_upgraded_clients() {
        let with = |other| view(&[agent("s1", ALERTS, ALERTS), other]).next_level(MESH);
        assert_eq!(with(agent("c1", MESH, 0)), Some(ALERTS));
        assert_eq!(with(agent("s2", MESH, 0)), None);
    }

    #[test]
    fn the_safe_rollouts_feature_level_can_be_enabled_while_clients_are_one_level_behind() {
        let with = |other| view(&[agent("s1", SAFE_ROLLOUTS, SAFE_ROLLOUTS), other]).next_level(ROLLOUTS);
        assert_eq!(with(agent("c1", GATEWAYS, 0)), Some(SAFE_ROLLOUTS));
        assert_eq!(with(agent("s2", GATEWAYS, 0)), Some(GATEWAYS));
        assert_eq!(with(agent("c1", ROLLOUTS, 0)), None);
    }

    #[test]
    fn a_server_unknown_to_gossip_is_assumed_to_be_old() {
        let mut view = view(&[agent("s1", 1, 1)]);
        view.servers.push(("another id".to_owned(), "s2".to_owned()));
        assert_eq!((view.next_level(0), view.agents_below_level(1)), (None, BTreeSet::from(["s2"])));
    }

    #[test]
    fn the_old_name_of_a_renamed_server_does_not_hold_back_the_feature_level() {
        let old = Agent { name: "old".to_owned(), ..dead_agent("s1", 0, 0) };
        assert_eq!(view(&[old, agent("s1", 1, 1)]).next_level(0), Some(1));
    }

    #[test]
    fn raising_the_level_preserves_fields_from_later_versions() {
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
