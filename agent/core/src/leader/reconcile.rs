//! Reconciles gossip members and their health with the catalog, on the leader.
//!
//! [`plan`] returns the commands that bring the catalog up to date. It returns none if nothing differs, so it is safe
//! to call often.

use std::collections::{BTreeMap, BTreeSet};

use crate::gossip;
use crate::state::catalog::SERF_HEALTH;
use crate::state::command::{Command, Register};
use crate::state::tables::{Check, Node, Service, State, Status, fold};

/// The id and name of the service that every server is registered as.
pub const SERVER_SERVICE: &str = "consul";

/// The output of [`SERF_HEALTH`] while the agent is alive; clients match on it.
pub const SERF_ALIVE_OUTPUT: &str = "Agent alive and reachable";

/// The output of [`SERF_HEALTH`] of an agent that stopped answering; clients match on it.
pub const SERF_FAILED_OUTPUT: &str = "Agent not live or unreachable";

/// Whether gossip hears an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It answers.
    Alive,
    /// It stopped answering.
    Failed,
    /// It left on purpose, or was made to.
    Gone,
}

impl From<gossip::Status> for Presence {
    /// One that is leaving is there until it has left.
    fn from(status: gossip::Status) -> Presence {
        match status {
            gossip::Status::Alive | gossip::Status::Leaving => Presence::Alive,
            gossip::Status::Failed => Presence::Failed,
            gossip::Status::Left => Presence::Gone,
        }
    }
}

/// An agent of this datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node id: a UUID in text form.
    pub id: String,
    /// The node name.
    pub name: String,
    /// The address others reach it at.
    pub address: String,
    /// Whether gossip hears it.
    pub presence: Presence,
    /// For servers: the RPC port and the metadata of the `consul` service.
    pub server: Option<ServerTags>,
}

/// The metadata that a server advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTags {
    /// The RPC port.
    pub port: u16,
    /// Metadata of its `consul` service.
    pub meta: BTreeMap<String, String>,
}

/// The commands after which the catalog shows every one of `members` as it is.
///
/// The leader, named by `own_name`, never removes itself. With `forget_unknown`, nodes that an agent once stood for are
/// removed when no member is known by their name: not before the leader had time to hear of everyone.
pub fn plan(members: &[Member], own_name: &str, forget_unknown: bool, state: &State) -> Vec<Command> {
    let own = fold(own_name);
    let living = members.iter().filter(|member| member.presence == Presence::Alive);
    let living: BTreeSet<&str> = living.map(|member| member.id.as_str()).collect();
    let one_by_one = |member: &Member| {
        // One that failed and is alive by another name has left this one.
        let is_renamed = member.presence == Presence::Failed && living.contains(member.id.as_str());
        let presence = if is_renamed { Presence::Gone } else { member.presence };
        [renew_node(member, state), settle(member, presence, &own, state)].into_iter().flatten()
    };
    let mut commands: Vec<Command> = members.iter().flat_map(one_by_one).collect();
    if forget_unknown {
        let known: BTreeSet<String> = members.iter().map(|member| fold(&member.name)).chain([own]).collect();
        let agents = state.checks.values().filter(|check| check.id == SERF_HEALTH).map(|check| fold(&check.node));
        let unknown = agents.filter(|node| !known.contains(node)).filter_map(|node| state.nodes.get(&node));
        commands.extend(unknown.map(|node| deregister(&node.name)));
    }
    commands
}

/// What must be done about a living member's node before it is registered.
///
/// Where the catalog has the name under another id, that host was replaced or lost its disk: it goes with its services,
/// which are to be found at its address no more, and its sessions. One that only moved keeps them.
fn renew_node(member: &Member, state: &State) -> Option<Command> {
    let known = state.nodes.get(&fold(&member.name)).filter(|_| member.presence == Presence::Alive)?;
    if !is_of(known, member) {
        return Some(deregister(&known.name));
    }
    if known.address == member.address {
        return None;
    }
    let mut node = Node { address: member.address.clone(), ..Node::clone(known) };
    let tagged = node.tagged_addresses.values_mut().filter(|address| **address == known.address);
    tagged.for_each(|address| address.clone_from(&member.address));
    Some(Command::Register(Box::new(Register { node, skip_node_update: false, ..Register::default() })))
}

/// Whether this is the member's node, and not that of another agent which had or has its name. A UUID may be written
/// without dashes.
fn is_of(node: &Node, member: &Member) -> bool {
    let digits = |id: &str| fold(&id.replace('-', ""));
    node.id.is_empty() || digits(&node.id) == digits(&member.id)
}

/// What the catalog lacks about one member.
fn settle(member: &Member, presence: Presence, own: &str, state: &State) -> Option<Command> {
    let folded = fold(&member.name);
    let node = state.nodes.get(&folded);
    match presence {
        Presence::Alive if !is_registered(member, state) => Some(register(member, Status::Passing)),
        // What the catalog does not know needs no bad news, and neither does another agent that has the name since.
        Presence::Failed
            if node.is_some_and(|node| is_of(node, member)) && !has_health(member, Status::Critical, state) =>
        {
            Some(register(member, Status::Critical))
        }
        Presence::Gone if folded != own && node.is_some_and(|node| is_of(node, member)) => {
            Some(deregister(&member.name))
        }
        Presence::Alive | Presence::Failed | Presence::Gone => None,
    }
}

fn deregister(node: &str) -> Command {
    Command::Deregister { node: node.to_owned(), service_id: None, check_id: None }
}

fn has_health(member: &Member, status: Status, state: &State) -> bool {
    let health = state.checks.get(&(fold(&member.name), SERF_HEALTH.to_owned()));
    health.is_some_and(|check| check.status == status)
}

fn is_registered(member: &Member, state: &State) -> bool {
    let folded = fold(&member.name);
    let node = state.nodes.get(&folded);
    let is_known = node.is_some_and(|node| is_of(node, member));
    let is_served = member.server.as_ref().is_none_or(|tags| {
        let service = state.services.get(&(folded, SERVER_SERVICE.to_owned()));
        service.is_some_and(|service| service.port == tags.port && *service.meta == tags.meta)
    });
    is_known && is_served && has_health(member, Status::Passing, state)
}

fn register(member: &Member, status: Status) -> Command {
    let service = member.server.as_ref().map(|tags| Service {
        node: member.name.clone(),
        id: SERVER_SERVICE.to_owned(),
        name: SERVER_SERVICE.to_owned(),
        port: tags.port,
        meta: tags.meta.clone().into(),
        ..Service::default()
    });
    let health = Check {
        node: member.name.clone(),
        id: SERF_HEALTH.to_owned(),
        name: "Serf Health Status".to_owned(),
        status,
        output: (if status == Status::Passing { SERF_ALIVE_OUTPUT } else { SERF_FAILED_OUTPUT }).to_owned(),
        ..Check::default()
    };
    let node =
        Node { id: member.id.clone(), name: member.name.clone(), address: member.address.clone(), ..Node::default() };
    // The agent itself owns the rest of its node record (metadata, tagged addresses).
    Command::Register(Box::new(Register { node, skip_node_update: true, service, checks: vec![health] }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, apply};

    fn server() -> Member {
        let meta = BTreeMap::from([("version".to_owned(), "1".to_owned())]);
        Member {
            id: "0b6b2f4c-0000-4000-8000-000000000001".to_owned(),
            name: "Alpha".to_owned(),
            address: "127.0.0.1".to_owned(),
            presence: Presence::Alive,
            server: Some(ServerTags { port: 8300, meta }),
        }
    }

    fn client(presence: Presence) -> Member {
        let id = "0b6b2f4c-0000-4000-8000-000000000002".to_owned();
        Member { id, name: "beta".to_owned(), presence, server: None, ..server() }
    }

    fn run(commands: Vec<Command>, state: &mut State) {
        for command in commands {
            let index = state.indexes.nodes.max(state.indexes.checks) + 1;
            apply(state, index, &Proposal { id: 1, now_ms: 1, command });
        }
    }

    /// What the leader, Alpha, sees to.
    fn duties(members: &[Member], state: &State) -> Vec<Command> {
        plan(members, "alpha", false, state)
    }

    fn registered(members: &[Member]) -> State {
        let mut state = State::default();
        run(duties(members, &state), &mut state);
        state
    }

    #[test]
    fn an_empty_catalog_gets_the_members_and_then_nothing_more() {
        let members = [server(), client(Presence::Alive)];
        let state = registered(&members);
        assert_eq!(state.nodes.len(), 2);
        assert_eq!(duties(&members, &state), Vec::new());
    }

    /// An agent's own records on the node `beta`.
    fn register_web(state: &mut State) {
        let Member { id, name, address, .. } = client(Presence::Alive);
        let tagged_addresses = [("lan", &*address), ("wan", "1.2.3.4")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let meta = BTreeMap::from([("rack".to_owned(), "1".to_owned())]);
        let node = Node { id, name, address, tagged_addresses: tagged_addresses.into(), meta, ..Node::default() };
        let service = Some(Service { id: "web".to_owned(), name: "web".to_owned(), ..Service::default() });
        run(vec![Command::Register(Box::new(Register { node, service, ..Register::default() }))], state);
    }

    #[test]
    fn an_agent_that_moved_takes_its_records_with_it() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        register_web(&mut state);
        let moved = [server(), Member { address: "127.0.0.2".to_owned(), ..client(Presence::Alive) }];
        run(duties(&moved, &state), &mut state);
        let node = &state.nodes["beta"];
        let tagged: Vec<&str> = node.tagged_addresses.values().map(String::as_str).collect();
        assert_eq!((&*node.address, tagged, &*node.meta["rack"]), ("127.0.0.2", vec!["127.0.0.2", "1.2.3.4"], "1"));
        assert!(state.services.contains_key(&("beta".to_owned(), "web".to_owned())));
        assert_eq!(duties(&moved, &state), Vec::new());
    }

    #[test]
    fn a_host_that_was_replaced_goes_with_its_services() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        register_web(&mut state);
        let id = "0b6b2f4c-0000-4000-8000-000000000009".to_owned();
        let new = Member { id, address: "127.0.0.9".to_owned(), ..client(Presence::Alive) };
        let members = [server(), new.clone()];
        run(duties(&members, &state), &mut state);
        let health = state.checks.find("beta", SERF_HEALTH).unwrap();
        assert_eq!((&state.nodes["beta"].id, health.status), (&new.id, Status::Passing));
        assert_eq!(state.nodes["beta"].address, new.address);
        assert!(!state.services.contains_key(&("beta".to_owned(), "web".to_owned())));
        assert_eq!(duties(&members, &state), Vec::new());
    }

    #[test]
    fn an_id_without_dashes_is_the_same_id() {
        let Member { id, name, address, .. } = server();
        let node = Node { id: id.replace('-', ""), name, address, ..Node::default() };
        let mut state = State::default();
        run(vec![Command::Register(Box::new(Register { node, ..Register::default() }))], &mut state);
        run(duties(&[server()], &state), &mut state);
        assert_eq!((state.nodes["alpha"].id.len(), duties(&[server()], &state)), (32, Vec::new()));
    }

    #[test]
    fn what_gossip_remembers_of_a_host_says_nothing_of_the_one_that_replaced_it() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        let id = "0b6b2f4c-0000-4000-8000-000000000009".to_owned();
        let old = Member { id, ..client(Presence::Failed) };
        let before = state.checks.clone();
        run(duties(&[server(), old], &state), &mut state);
        assert_eq!(state.checks, before);
    }

    #[test]
    fn an_agent_that_is_renamed_is_there_by_its_new_name_alone() {
        for (name, presence) in [
            ("alef", Presence::Gone),
            ("gamma", Presence::Gone),
            ("alef", Presence::Failed),
            ("gamma", Presence::Failed),
        ] {
            let mut state = registered(&[server(), client(Presence::Alive)]);
            let renamed = Member { name: name.to_owned(), ..client(Presence::Alive) };
            let mut members = [server(), client(presence), renamed];
            members.sort_by(|a, b| a.name.cmp(&b.name));
            run(duties(&members, &state), &mut state);
            assert!(state.nodes.len() == 2 && state.nodes.contains_key(name), "{name}: {:?}", state.nodes);
            assert_eq!(duties(&members, &state), Vec::new());
        }
    }

    #[test]
    fn an_agent_that_fails_is_critical_once_and_passing_when_it_is_back() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        let health = |state: &State| {
            let check = state.checks.find("beta", SERF_HEALTH).unwrap();
            (check.status, check.output.clone())
        };
        run(duties(&[client(Presence::Failed)], &state), &mut state);
        assert_eq!(health(&state), (Status::Critical, SERF_FAILED_OUTPUT.to_owned()));
        assert_eq!(duties(&[client(Presence::Failed)], &state), Vec::new());

        run(duties(&[client(Presence::Alive)], &state), &mut state);
        assert_eq!(health(&state), (Status::Passing, SERF_ALIVE_OUTPUT.to_owned()));
    }

    #[test]
    fn a_failed_agent_that_the_catalog_never_knew_stays_unknown() {
        assert_eq!(duties(&[client(Presence::Failed)], &State::default()), Vec::new());
    }

    #[test]
    fn who_leaves_is_forgotten_but_not_the_leader_nor_another_of_that_name() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        let leader = Member { presence: Presence::Gone, ..server() };
        let namesake = Member { id: "0b6b2f4c-0000-4000-8000-000000000003".to_owned(), ..client(Presence::Gone) };
        assert_eq!(duties(&[leader, namesake], &state), Vec::new());

        run(duties(&[client(Presence::Gone)], &state), &mut state);
        assert_eq!(state.nodes.keys().collect::<Vec<_>>(), ["alpha"]);
    }

    #[test]
    fn nodes_without_an_agent_go_when_everyone_had_time_to_be_heard() {
        let mut state = registered(&[server(), client(Presence::Alive)]);
        let external =
            Register { node: Node { name: "external".to_owned(), ..Node::default() }, ..Register::default() };
        run(vec![Command::Register(Box::new(external))], &mut state);
        assert_eq!(duties(&[server()], &state), Vec::new());

        let cache_evictor = plan(&[server()], "alpha", true, &state);
        assert_eq!(cache_evictor, [deregister("beta")]);
    }
}
