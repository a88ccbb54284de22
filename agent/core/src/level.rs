//! Feature levels: the commands and messages that all agents in a datacenter support.
//!
//! Each release that adds commands or messages has a new level. An older agent cannot decode them, and an older server
//! cannot apply a log that contains one. Each agent therefore advertises its level in its gossip tags, and uses nothing
//! above the datacenter's level. That level is replicated and never decreases. It rises when an agent requests it and
//! all agents support it. Older servers are then rejected.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::state::document::Content;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::state::{Command, State};

/// A level. Agents that tell none have zero.
pub type Level = u32;

/// What this version understands.
pub const LEVEL: Level = GATEWAYS;

/// From here on agents speak TLS to each other where that is configured, and know of invitations.
pub const TLS: Level = 1;

/// From here on agents know of tokens, policies and roles.
pub const ACLS: Level = 2;

/// From here on a saved state can be restored, and there are prepared queries.
pub const SNAPSHOTS: Level = 3;

/// From here on there are configuration entries, and the authority of the service mesh.
pub const MESH: Level = 4;

/// From here on servers understand [`Command::Recover`]. Client agents never see it.
pub const RECOVERY: Level = 5;

/// From here on servers understand the site registry and enforce removals. Client agents see neither.
pub const FLEET: Level = 6;

/// From here on servers understand the alerts and queues of notifiers. Client agents never see them.
pub const ALERTS: Level = 7;

/// From here on servers understand the desired state of a fleet. Client agents never see its commands.
pub const ROLLOUTS: Level = 8;

/// From here on servers understand JWT providers and API gateways, and the proxies of client agents normalize requests.
pub const GATEWAYS: Level = 9;

/// The gossip tag with an agent's level. Not one of Consul's.
pub const LEVEL_TAG: &str = "level";

/// The gossip tag with the level that an agent waits for. Not one of Consul's.
pub const WANTS_TAG: &str = "wants_level";

/// The document that has the level of the data centre.
pub const DOCUMENT_ID: &str = "level";

/// The first release of a level.
pub fn release(level: Level) -> &'static str {
    match level {
        0 => "0.1",
        TLS => "0.2",
        ACLS => "0.3",
        SNAPSHOTS => "0.4",
        MESH => "0.6",
        _ => "0.7",
    }
}

/// An agent of the datacenter, as reported by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agent {
    /// The node id.
    pub id: String,
    /// The node name.
    pub name: String,
    /// Whether gossip hears it.
    pub is_alive: bool,
    /// Its level.
    pub level: Level,
    /// The level that it waits for; zero when it waits for none.
    pub wants: Level,
}

/// The agents that must support a feature level before it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct View {
    /// The agents that gossip knows.
    pub agents: Vec<Agent>,
    /// The members of Raft, by id, with their names.
    pub servers: Vec<(String, String)>,
}

impl View {
    /// The names of those who are older than `level`. Clients count while they are heard; servers always, for they come
    /// back to the log. A server that gossip does not know yet may be an old one.
    pub fn older_than(&self, level: Level) -> BTreeSet<&str> {
        let for_clients = if matches!(level, RECOVERY | FLEET | ALERTS | ROLLOUTS) { MESH } else { level };
        let heard = self.agents.iter().filter(|agent| agent.is_alive && agent.level < for_clients);
        let is_known = |id: &str| self.agents.iter().any(|agent| agent.id == id && agent.level >= level);
        let servers = self.servers.iter().filter(|(id, _)| !is_known(id));
        heard.map(|agent| agent.name.as_str()).chain(servers.map(|(_, name)| name.as_str())).collect()
    }

    /// The level to go to from `now`, if one is wanted that all understand.
    pub fn due(&self, now: Level) -> Option<Level> {
        let wanted = self.agents.iter().filter(|agent| agent.is_alive).map(|agent| agent.wants).max()?;
        (now + 1..=wanted.min(LEVEL)).rev().find(|level| self.older_than(*level).is_empty())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Setting {
    level: Level,
}

impl State {
    /// The level of the data centre.
    pub fn level(&self) -> Level {
        let document = self.document(Collection::Setting, DOCUMENT_ID).value;
        // That there is one proves the first level, whatever it says.
        document.map_or(0, |document| setting(&document).known.level.max(1))
    }
}

/// The command that raises the level of the data centre, unless somebody has just written it. It is the one command that
/// is proposed before its own level is reached, by a leader that knows [`View::due`].
pub fn raise(state: &State, level: Level) -> Command {
    let before = state.document(Collection::Setting, DOCUMENT_ID).value;
    let cas = before.as_ref().map_or(0, |before| before.modify_index);
    let mut content = before.as_deref().map(setting).unwrap_or_default();
    content.known.level = level;
    let text = content.text().expect("the setting serializes to a JSON object");
    let document = Document::new(Collection::Setting, DOCUMENT_ID, text);
    Command::Documents(vec![DocumentOp::Put { document: Box::new(document), cas: Some(cas) }])
}

fn setting(document: &Document) -> Content<Setting> {
    Content::parse(&document.text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, Reply, apply};

    fn agent(name: &str, level: Level, wants: Level) -> Agent {
        Agent { id: format!("id of {name}"), name: name.to_owned(), is_alive: true, level, wants }
    }

    fn dead(name: &str, level: Level, wants: Level) -> Agent {
        Agent { is_alive: false, ..agent(name, level, wants) }
    }

    /// Servers have names with `s`.
    fn view(agents: &[Agent]) -> View {
        let servers = agents.iter().filter(|agent| agent.name.starts_with('s'));
        let servers = servers.map(|agent| (agent.id.clone(), agent.name.clone())).collect();
        View { agents: agents.to_vec(), servers }
    }

    #[test]
    fn the_level_rises_when_it_is_wanted_and_all_understand_it() {
        let cases = [
            (vec![agent("s1", 1, 0), agent("c1", 1, 0)], None),
            (vec![agent("s1", 1, 0), agent("c1", 1, 1)], Some(1)),
            (vec![agent("s1", 1, 1), agent("c1", 0, 0)], None),
            (vec![agent("s1", 1, 1), agent("s2", 0, 0)], None),
            // Clients may be gone for good, servers come back to the log.
            (vec![agent("s1", 1, 1), dead("c1", 0, 0)], Some(1)),
            (vec![agent("s1", 1, 1), dead("s2", 0, 0)], None),
            (vec![agent("s1", 1, 1), dead("s2", 1, 0)], Some(1)),
            (vec![agent("s1", 1, 0), dead("s2", 1, 1)], None),
            // A later version wants more than this one knows.
            (vec![agent("s1", 1, 0), agent("s2", Level::MAX, Level::MAX)], Some(1)),
        ];
        for (agents, expected) in cases {
            assert_eq!(view(&agents).due(0), expected, "{agents:?}");
            assert_eq!(view(&agents).due(LEVEL), None, "{agents:?}");
        }
    }

    #[test]
    fn recovery_waits_for_servers_but_not_for_clients_of_the_previous_level() {
        let with = |other| view(&[agent("s1", RECOVERY, RECOVERY), other]).due(0);
        assert_eq!(with(agent("c1", MESH, 0)), Some(RECOVERY));
        assert_eq!(with(agent("s2", MESH, 0)), Some(MESH));
        assert_eq!(with(agent("c1", SNAPSHOTS, 0)), Some(SNAPSHOTS));
    }

    #[test]
    fn alerts_wait_for_servers_but_not_for_clients_of_the_previous_release() {
        let with = |other| view(&[agent("s1", ALERTS, ALERTS), other]).due(MESH);
        assert_eq!(with(agent("c1", MESH, 0)), Some(ALERTS));
        assert_eq!(with(agent("s2", MESH, 0)), None);
    }

    #[test]
    fn a_server_that_gossip_does_not_know_may_be_old() {
        let mut view = view(&[agent("s1", 1, 1)]);
        view.servers.push(("another id".to_owned(), "s2".to_owned()));
        assert_eq!((view.due(0), view.older_than(1)), (None, BTreeSet::from(["s2"])));
    }

    #[test]
    fn a_server_that_was_renamed_counts_as_it_is_now() {
        let old = Agent { name: "old".to_owned(), ..dead("s1", 0, 0) };
        assert_eq!(view(&[old, agent("s1", 1, 1)]).due(0), Some(1));
    }

    #[test]
    fn the_level_of_the_state_keeps_what_later_versions_wrote_beside_it() {
        let mut state = State::default();
        let write = |state: &mut State, command| {
            let index = state.index + 1;
            apply(state, index, &Proposal { id: 1, now_ms: 1, command }).reply
        };
        assert_eq!(state.level(), 0);
        let first = raise(&state, 1);
        assert_eq!((write(&mut state, first.clone()), state.level()), (Reply::Bool(true), 1));
        assert_eq!(write(&mut state, first), Reply::Bool(false));

        let text = r#"{"level":2,"since":"0.3"}"#;
        let later = Box::new(Document::new(Collection::Setting, DOCUMENT_ID, text.into()));
        write(&mut state, Command::Documents(vec![DocumentOp::Put { document: later, cas: None }]));
        let raised = raise(&state, 3);
        write(&mut state, raised);
        let text = state.document(Collection::Setting, DOCUMENT_ID).value.unwrap().text.to_string();
        assert_eq!((state.level(), text.as_str()), (3, r#"{"level":3,"since":"0.3"}"#));
    }
}
