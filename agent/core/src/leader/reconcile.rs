//! Reconciles gossip members and their health with the catalog, on the leader.
//!
//! [`plan`] returns the commands that bring the catalog up to date. It returns no commands if the catalog already
//! matches, so it is safe to call often.

use std::collections::{BTreeMap, BTreeSet};

use agent_gossip as gossip;

use crate::migration::IMPORTED_NODE_NOTES;
use crate::state::alerts::has_open_alert_while_unreachable;
use crate::state::catalog::{SERF_HEALTH, SERVER_SERVICE};
use crate::state::command::{Command, Register};
use crate::state::tables::{Check, Node, Service, State, Status, fold_case};

/// The output of [`SERF_HEALTH`] while the agent is alive. Clients depend on this exact text.
pub(crate) const SERF_ALIVE_OUTPUT: &str = "Agent alive and reachable";

/// The output of [`SERF_HEALTH`] for an agent that stopped responding. Clients depend on this exact text.
pub(crate) const SERF_FAILED_OUTPUT: &str = "Agent not live or unreachable";

/// An agent's liveness in gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GossipPresence {
    /// The agent is responsive.
    Alive,
    /// The agent stopped responding.
    Failed,
    /// The agent left gracefully or was forced to leave.
    Gone,
}

impl From<gossip::Status> for GossipPresence {
    /// Converts a gossip status. A leaving member counts as alive until it has left.
    fn from(status: gossip::Status) -> GossipPresence {
        match status {
            gossip::Status::Alive | gossip::Status::Leaving => GossipPresence::Alive,
            gossip::Status::Failed => GossipPresence::Failed,
            gossip::Status::Left => GossipPresence::Gone,
        }
    }
}

/// An agent of this datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node ID, as a UUID string.
    pub id: String,
    /// The node name.
    pub name: String,
    /// The advertised address.
    pub address: String,
    /// The agent's liveness in gossip.
    pub presence: GossipPresence,
    /// For servers: the RPC port and the metadata of the `consul` service.
    pub server: Option<ServerTags>,
}

/// The metadata that a server advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerTags {
    /// The RPC port.
    pub port: u16,
    /// The metadata of the server's `consul` service.
    pub meta: BTreeMap<String, String>,
}

/// Which of the agents that gossip does not list are removed from the catalog.
#[derive(Debug, Default)]
pub struct UnknownAgents {
    /// The agents that an operator has pruned, which are always removed.
    pub pruned: Vec<String>,
    /// Whether the leader has had time to discover all members. The other agents are then removed too, except failed
    /// ones with an open alert.
    pub is_discovery_over: bool,
}

impl UnknownAgents {
    fn includes(&self, state: &State, folded_name: &str) -> bool {
        self.pruned.iter().any(|name| fold_case(name) == folded_name)
            || self.is_discovery_over && !has_open_alert_while_unreachable(state, folded_name)
    }
}

/// Returns the command that removes a failed agent from the catalog, for a `force-leave` after gossip has reaped it.
pub fn command_to_remove_failed_agent(state: &State, node: &str) -> Option<Command> {
    let health = state.checks.find(node, SERF_HEALTH).filter(|check| check.status == Status::Critical)?;
    Some(deregister_node_command(&health.node))
}

/// Returns the commands that bring the catalog up to date with `members`.
///
/// `own_name` is the name of the leader, which never removes itself. Nodes that were imported from Consul stay.
pub fn plan(members: &[Member], own_name: &str, unknown: &UnknownAgents, state: &State) -> Vec<Command> {
    let own = fold_case(own_name);
    let living = members.iter().filter(|member| member.presence == GossipPresence::Alive);
    let living: BTreeSet<&str> = living.map(|member| member.id.as_str()).collect();
    let one_by_one = |member: &Member| {
        // If a live member has the ID of a failed member, the agent was renamed. Treat the member with the old name as
        // if it had left.
        let is_renamed = member.presence == GossipPresence::Failed && living.contains(member.id.as_str());
        let presence = if is_renamed { GossipPresence::Gone } else { member.presence };
        [plan_existing_node_update(member, state), reconcile_member(member, presence, &own, state)]
            .into_iter()
            .flatten()
    };
    let mut expelled = state.expelled_nodes();
    expelled.remove(&own_name.to_lowercase());
    let accepted =
        members.iter().filter(|member| expelled.is_empty() || !expelled.contains(&member.name.to_lowercase()));
    let mut commands: Vec<Command> = accepted.flat_map(one_by_one).collect();
    let expelled_agents =
        expelled.iter().filter_map(|node| state.checks.get(&(fold_case(node), SERF_HEALTH.to_owned())));
    commands.extend(expelled_agents.map(|check| deregister_node_command(&check.node)));
    let known: BTreeSet<String> = members.iter().map(|member| fold_case(&member.name)).chain([own]).collect();
    let agents = state.checks.values().filter(|check| check.id == SERF_HEALTH && check.notes != IMPORTED_NODE_NOTES);
    let gone = agents
        .map(|check| fold_case(&check.node))
        .filter(|node| !known.contains(node) && unknown.includes(state, node));
    commands.extend(gone.filter_map(|node| state.nodes.get(&node)).map(|node| deregister_node_command(&node.name)));
    commands
}

/// Returns the command, if any, that fixes the catalog node with the same name as `member`. Applies only to a live
/// member. The command must precede the member's registration.
///
/// If the node has another ID, the old host was replaced or lost its disk. Its services no longer run at the old
/// address, so the node is deregistered with its sessions and services.
///
/// If only the address has changed, the node is updated. It keeps its sessions and services.
fn plan_existing_node_update(member: &Member, state: &State) -> Option<Command> {
    let known = state.nodes.get(&fold_case(&member.name)).filter(|_| member.presence == GossipPresence::Alive)?;
    if !belongs_to_member(known, member) {
        return Some(deregister_node_command(&known.name));
    }
    if known.address == member.address {
        return None;
    }
    let mut node = Node { address: member.address.clone(), ..Node::clone(known) };
    let tagged = node.tagged_addresses.values_mut().filter(|address| **address == known.address);
    tagged.for_each(|address| address.clone_from(&member.address));
    Some(Command::Register(Box::new(Register { node, skip_node_update: false, ..Register::default() })))
}

/// Whether the node belongs to this member, and not to another agent with the same name. Dashes in a UUID are ignored.
fn belongs_to_member(node: &Node, member: &Member) -> bool {
    let digits = |id: &str| fold_case(&id.replace('-', ""));
    node.id.is_empty() || digits(&node.id) == digits(&member.id)
}

/// Returns the command that brings the catalog up to date for `member`, or `None` if nothing needs to change.
fn reconcile_member(member: &Member, presence: GossipPresence, own: &str, state: &State) -> Option<Command> {
    let folded = fold_case(&member.name);
    let node = state.nodes.get(&folded);
    match presence {
        GossipPresence::Alive if !is_registered(member, state) => {
            Some(register_member_command(member, Status::Passing))
        }
        // Do not report a failure for a node that is not in the catalog, or whose name now belongs to another agent.
        GossipPresence::Failed
            if node.is_some_and(|node| belongs_to_member(node, member))
                && !has_serf_health_status(member, Status::Critical, state) =>
        {
            Some(register_member_command(member, Status::Critical))
        }
        GossipPresence::Gone if folded != own && node.is_some_and(|node| belongs_to_member(node, member)) => {
            Some(deregister_node_command(&member.name))
        }
        GossipPresence::Alive | GossipPresence::Failed | GossipPresence::Gone => None,
    }
}

fn deregister_node_command(node: &str) -> Command {
    Command::Deregister { node: node.to_owned(), service_id: None, check_id: None }
}

fn has_serf_health_status(member: &Member, status: Status, state: &State) -> bool {
    let health = state.checks.get(&(fold_case(&member.name), SERF_HEALTH.to_owned()));
    health.is_some_and(|check| check.status == status && check.notes != IMPORTED_NODE_NOTES)
}

fn is_registered(member: &Member, state: &State) -> bool {
    let folded = fold_case(&member.name);
    let node = state.nodes.get(&folded);
    let is_known = node.is_some_and(|node| belongs_to_member(node, member));
    let is_served = member.server.as_ref().is_none_or(|tags| {
        let service = state.services.get(&(folded, SERVER_SERVICE.to_owned()));
        service.is_some_and(|service| service.port == tags.port && *service.meta == tags.meta)
    });
    is_known && is_served && has_serf_health_status(member, Status::Passing, state)
}

fn register_member_command(member: &Member, status: Status) -> Command {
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
    // Set `skip_node_update`, because the agent itself owns the rest of its node record (metadata, tagged addresses).
    Command::Register(Box::new(Register { node, skip_node_update: true, service, checks: vec![health] }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Proposal, apply};

    fn server_member() -> Member {
        let meta = BTreeMap::from([("version".to_owned(), "1".to_owned())]);
        Member {
            id: "0b6b2f4c-0000-4000-8000-000000000001".to_owned(),
            name: "Alpha".to_owned(),
            address: "127.0.0.1".to_owned(),
            presence: GossipPresence::Alive,
            server: Some(ServerTags { port: 8300, meta }),
        }
    }

    fn client_member(presence: GossipPresence) -> Member {
        let id = "0b6b2f4c-0000-4000-8000-000000000002".to_owned();
        Member { id, name: "beta".to_owned(), presence, server: None, ..server_member() }
    }

    fn apply_commands(commands: Vec<Command>, state: &mut State) {
        for command in commands {
            let index = state.indexes.nodes.max(state.indexes.checks) + 1;
            apply(state, index, &Proposal { id: 1, now_ms: 1, command });
        }
    }

    /// Returns the commands that the leader, the node `alpha`, plans for these members.
    fn plan_as_leader(members: &[Member], state: &State) -> Vec<Command> {
        plan(members, "alpha", &UnknownAgents::default(), state)
    }

    fn state_with_members(members: &[Member]) -> State {
        let mut state = State::default();
        apply_commands(plan_as_leader(members, &state), &mut state);
        state
    }

    #[test]
    fn members_are_added_to_an_empty_catalog_and_are_not_registered_twice() {
        let members = [server_member(), client_member(GossipPresence::Alive)];
        let state = state_with_members(&members);
        assert_eq!(state.nodes.len(), 2);
        assert_eq!(plan_as_leader(&members, &state), Vec::new());
    }

    /// Registers records on the node `beta`, as that node's agent would.
    fn register_web(state: &mut State) {
        let Member { id, name, address, .. } = client_member(GossipPresence::Alive);
        let tagged_addresses = [("lan", &*address), ("wan", "1.2.3.4")].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let meta = BTreeMap::from([("rack".to_owned(), "1".to_owned())]);
        let node = Node { id, name, address, tagged_addresses: tagged_addresses.into(), meta, ..Node::default() };
        let service = Some(Service { id: "web".to_owned(), name: "web".to_owned(), ..Service::default() });
        apply_commands(vec![Command::Register(Box::new(Register { node, service, ..Register::default() }))], state);
    }

    #[test]
    fn an_agent_with_a_new_address_keeps_its_catalog_records() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        register_web(&mut state);
        let moved =
            [server_member(), Member { address: "127.0.0.2".to_owned(), ..client_member(GossipPresence::Alive) }];
        apply_commands(plan_as_leader(&moved, &state), &mut state);
        let node = &state.nodes["beta"];
        let tagged: Vec<&str> = node.tagged_addresses.values().map(String::as_str).collect();
        assert_eq!((&*node.address, tagged, &*node.meta["rack"]), ("127.0.0.2", vec!["127.0.0.2", "1.2.3.4"], "1"));
        assert!(state.services.contains_key(&("beta".to_owned(), "web".to_owned())));
        assert_eq!(plan_as_leader(&moved, &state), Vec::new());
    }

    #[test]
    fn a_new_node_id_under_an_existing_name_removes_the_old_node_and_its_services() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        register_web(&mut state);
        let id = "0b6b2f4c-0000-4000-8000-000000000009".to_owned();
        let new = Member { id, address: "127.0.0.9".to_owned(), ..client_member(GossipPresence::Alive) };
        let members = [server_member(), new.clone()];
        apply_commands(plan_as_leader(&members, &state), &mut state);
        let health = state.checks.find("beta", SERF_HEALTH).unwrap();
        assert_eq!((&state.nodes["beta"].id, health.status), (&new.id, Status::Passing));
        assert_eq!(state.nodes["beta"].address, new.address);
        assert!(!state.services.contains_key(&("beta".to_owned(), "web".to_owned())));
        assert_eq!(plan_as_leader(&members, &state), Vec::new());
    }

    #[test]
    fn node_ids_are_compared_without_dashes() {
        let Member { id, name, address, .. } = server_member();
        let node = Node { id: id.replace('-', ""), name, address, ..Node::default() };
        let mut state = State::default();
        apply_commands(vec![Command::Register(Box::new(Register { node, ..Register::default() }))], &mut state);
        apply_commands(plan_as_leader(&[server_member()], &state), &mut state);
        assert_eq!((state.nodes["alpha"].id.len(), plan_as_leader(&[server_member()], &state)), (32, Vec::new()));
    }

    #[test]
    fn a_failed_agent_does_not_affect_a_node_with_the_same_name_and_another_id() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        let id = "0b6b2f4c-0000-4000-8000-000000000009".to_owned();
        let old = Member { id, ..client_member(GossipPresence::Failed) };
        let before = state.checks.clone();
        apply_commands(plan_as_leader(&[server_member(), old], &state), &mut state);
        assert_eq!(state.checks, before);
    }

    #[test]
    fn a_renamed_agent_is_registered_only_under_its_new_name() {
        for (name, presence) in [
            ("alef", GossipPresence::Gone),
            ("gamma", GossipPresence::Gone),
            ("alef", GossipPresence::Failed),
            ("gamma", GossipPresence::Failed),
        ] {
            let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
            let renamed = Member { name: name.to_owned(), ..client_member(GossipPresence::Alive) };
            let mut members = [server_member(), client_member(presence), renamed];
            members.sort_by(|a, b| a.name.cmp(&b.name));
            apply_commands(plan_as_leader(&members, &state), &mut state);
            assert!(state.nodes.len() == 2 && state.nodes.contains_key(name), "{name}: {:?}", state.nodes);
            assert_eq!(plan_as_leader(&members, &state), Vec::new());
        }
    }

    #[test]
    fn a_failed_agent_is_marked_critical_once_and_is_marked_passing_when_it_recovers() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        let health = |state: &State| {
            let check = state.checks.find("beta", SERF_HEALTH).unwrap();
            (check.status, check.output.clone())
        };
        apply_commands(plan_as_leader(&[client_member(GossipPresence::Failed)], &state), &mut state);
        assert_eq!(health(&state), (Status::Critical, SERF_FAILED_OUTPUT.to_owned()));
        assert_eq!(plan_as_leader(&[client_member(GossipPresence::Failed)], &state), Vec::new());

        apply_commands(plan_as_leader(&[client_member(GossipPresence::Alive)], &state), &mut state);
        assert_eq!(health(&state), (Status::Passing, SERF_ALIVE_OUTPUT.to_owned()));
    }

    #[test]
    fn a_failed_gossip_member_is_not_added_to_the_catalog() {
        assert_eq!(plan_as_leader(&[client_member(GossipPresence::Failed)], &State::default()), Vec::new());
    }

    #[test]
    fn a_departed_agent_is_deregistered_unless_it_is_the_leader_or_its_name_was_reused() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        let leader = Member { presence: GossipPresence::Gone, ..server_member() };
        let namesake =
            Member { id: "0b6b2f4c-0000-4000-8000-000000000003".to_owned(), ..client_member(GossipPresence::Gone) };
        assert_eq!(plan_as_leader(&[leader, namesake], &state), Vec::new());

        apply_commands(plan_as_leader(&[client_member(GossipPresence::Gone)], &state), &mut state);
        assert_eq!(state.nodes.keys().collect::<Vec<_>>(), ["alpha"]);
    }

    #[test]
    fn the_leader_can_deregister_agents_that_are_missing_from_gossip() {
        let mut state = state_with_members(&[server_member(), client_member(GossipPresence::Alive)]);
        let external =
            Register { node: Node { name: "external".to_owned(), ..Node::default() }, ..Register::default() };
        apply_commands(vec![Command::Register(Box::new(external))], &mut state);
        assert_eq!(plan_as_leader(&[server_member()], &state), Vec::new());

        for unknown in [
            UnknownAgents { is_discovery_over: true, ..UnknownAgents::default() },
            UnknownAgents { pruned: vec!["Beta".to_owned()], ..UnknownAgents::default() },
        ] {
            assert_eq!(plan(&[server_member()], "alpha", &unknown, &state), [deregister_node_command("beta")]);
        }
    }
}
