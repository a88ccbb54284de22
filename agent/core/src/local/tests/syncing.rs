//! How the catalog follows local state, through failures and what others change.

use super::*;

#[test]
fn what_others_change_in_the_catalog_is_put_right_within_two_minutes() {
    let mut world = World::new();
    world.add_service("web", vec![ttl("w", 10_000)]);
    let node = Node { name: "n1".into(), ..Node::default() };
    let strange = Check { id: "strange".into(), name: "strange".into(), ..Check::default() };
    let foreign = Register {
        node: node.clone(),
        skip_node_update: true,
        service: Some(service("foreign", &[])),
        checks: vec![strange],
    };
    world.apply(Command::Register(Box::new(foreign)));
    let health = Check { id: "serfHealth".into(), name: "h".into(), status: Passing, ..Check::default() };
    let leaders =
        Register { node, skip_node_update: true, service: Some(service("consul", &[])), checks: vec![health] };
    world.apply(Command::Register(Box::new(leaders)));
    let (web, n1) = (Some("web".to_owned()), "n1".to_owned());
    world.apply(Command::Deregister { node: n1, service_id: web, check_id: None });

    world.pass(120 * SECOND);

    assert_eq!(world.catalog_services(), ["consul", "web"]);
    let checks: Vec<_> = world.catalog.checks.values().map(|check| check.id.as_str()).collect();
    assert_eq!(checks, ["serfHealth", "w"]);
    let writes = world.writes.len();
    world.pass(600 * SECOND);
    assert_eq!(world.writes.len(), writes, "a catalog that agrees is not written to");
}

#[test]
fn a_removed_node_comes_back_whole() {
    let mut world = World::new();
    world.add_service("web", vec![ttl("w", 10_000)]);
    world.apply(Command::Deregister { node: "n1".into(), service_id: None, check_id: None });
    assert_eq!(world.catalog.nodes.len(), 0);
    world.pass(120 * SECOND);
    assert_eq!(world.catalog.nodes["n1"].id, "id-1");
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_check_is_synced_with_the_token_of_its_service() {
    let mut world = World::new();
    let spec = |id: &str, token: &str| CheckSpec { token: token.into(), ..ttl(id, 10_000) };
    let checks = vec![spec("plain", ""), spec("own", "of the check")];
    let service = ServiceSpec {
        service: service("web", &[]),
        checks,
        token: "of the service".into(),
        origin: Default::default(),
    };
    world.step(Input::AddService { spec: Box::new(service), source: Source::Api, replace_existing_checks: false });
    let mut tokens_after = |input: Input| {
        let outputs = world.local.step(world.now, input);
        let sync = outputs.into_iter().find_map(|output| match output {
            Output::Sync { id, commands, tokens } => Some((id, commands, tokens)),
            _ => None,
        });
        let (id, commands, tokens) = sync.expect("the catalog is told");
        let results = commands.into_iter().map(|command| world.write(command)).collect();
        world.step(Input::SyncDone { id, results });
        tokens
    };
    let beat = |id: &str| Input::TtlUpdate { id: id.into(), status: Passing, output: String::new() };
    assert_eq!(tokens_after(beat("plain")), ["of the service"]);
    assert_eq!(tokens_after(beat("own")), ["of the check"]);
    assert_eq!(tokens_after(Input::RemoveCheck { id: "plain".into() }), ["of the service"]);
}

#[test]
fn new_metadata_of_the_node_go_to_the_catalog_at_once() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    let node_meta = BTreeMap::from([("rack".to_owned(), "2".to_owned())]);
    let adjust = || Input::Adjust { node_meta: node_meta.clone(), discard_check_output: false };
    assert_eq!(world.step(adjust()), Some(Ok(())));
    assert_eq!(world.catalog.nodes["n1"].meta, node_meta);
    let writes = world.writes.len();
    world.step(adjust());
    assert_eq!(world.writes.len(), writes, "metadata that are as they were are not written");
}

#[test]
fn metadata_that_change_while_the_node_is_written_are_written_again() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    let adjust = |rack: &str| Input::Adjust {
        node_meta: BTreeMap::from([("rack".to_owned(), rack.to_owned())]),
        discard_check_output: false,
    };
    let outputs = world.local.step(world.now, adjust("1"));
    let sync = outputs.into_iter().find_map(|output| {
        let Output::Sync { id, commands, .. } = output else { return None };
        Some((id, commands))
    });
    let (id, commands) = sync.expect("the node is written");
    world.step(adjust("2"));
    let results = commands.into_iter().map(|command| world.write(command)).collect();
    world.step(Input::SyncDone { id, results });
    assert_eq!(world.catalog.nodes["n1"].meta["rack"], "2");
}

#[test]
fn the_catalog_decides_the_tags_where_it_may() {
    for (enable_tag_override, expected) in [(true, "theirs"), (false, "ours")] {
        let mut world = World::new();
        let ours = Service { enable_tag_override, ..service("web", &["ours"]) };
        let spec = Box::new(ServiceSpec::new(ours.clone(), vec![]));
        world.step(Input::AddService { spec, source: Source::Api, replace_existing_checks: false });
        let node = Node { name: "n1".into(), ..Node::default() };
        let theirs = Some(Service { tags: vec!["theirs".to_owned()].into(), ..ours });
        let edit = Register { node, skip_node_update: true, service: theirs, checks: vec![] };
        world.apply(Command::Register(Box::new(edit)));
        world.pass(120 * SECOND);
        let tags = [expected.to_owned()];
        assert_eq!(*world.catalog.services.find("n1", "web").unwrap().tags, tags);
        assert_eq!(*world.local.view().services["web"].service.tags, tags);
    }
}

#[test]
fn after_a_failure_it_waits_and_then_everything_arrives() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.is_reachable = false;
    world.add_service("db", vec![]);
    world.step(Input::RemoveService { id: "web".into() });
    world.is_reachable = true;
    world.pass(14 * SECOND);
    assert_eq!(world.catalog_services(), ["web"], "a failure is waited out");
    world.pass(16 * SECOND);
    assert_eq!(world.catalog_services(), ["db"]);
}

#[test]
fn a_new_leader_ends_the_wait() {
    let mut world = World::new();
    world.is_reachable = false;
    world.add_service("web", vec![]);
    world.is_reachable = true;
    world.step(Input::ServersChanged);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_leader_that_appears_while_the_catalog_is_read_is_asked_again_at_once() {
    let mut world = World::new();
    let first = world.local.step(world.now, Input::Tick);
    assert_eq!(first, [Output::ReadRemote]);
    world.step(Input::ServersChanged);
    world.step(Input::RemoteView(Err("No cluster leader".into())));
    world.add_service("web", vec![]);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_change_during_a_write_goes_out_after_it() {
    let mut world = World::new();
    world.add_service("web", vec![ttl("w", 1000)]);
    let now = world.now;
    let update = |status| Input::TtlUpdate { id: "w".into(), status, output: String::new() };
    let outputs = world.local.step(now, update(Passing));
    let Some(Output::Sync { id, commands, .. }) = outputs.last().cloned() else { panic!("no write: {outputs:?}") };
    assert!(!world.local.step(now, update(Warning)).iter().any(|o| matches!(o, Output::Sync { .. })));
    let results = commands.into_iter().map(|command| world.write(command)).collect();
    world.step(Input::SyncDone { id, results });
    assert_eq!(world.in_catalog("w"), Some((Warning, String::new())));
}

impl World {
    /// Somebody else changes the catalog, and the agent hears that its records did.
    fn meddle(&mut self, command: Command) {
        self.apply(command);
        let remote = Box::new(Remote::of(&self.catalog, "n1"));
        self.step(Input::RemoteChanged(remote));
    }
}

fn without_node() -> Command {
    Command::Deregister { node: "n1".into(), service_id: None, check_id: None }
}

#[test]
fn records_that_are_seen_to_be_gone_are_back_within_three_seconds() {
    let mut world = World::new();
    world.add_service("web", vec![ttl("w", 10_000)]);
    assert_eq!(world.introductions, 0);
    world.meddle(without_node());
    world.pass(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
    assert_eq!(world.in_catalog("w"), Some((Critical, String::new())));
    assert_eq!(world.introductions, 1, "whoever lost the node may not know this agent");
}

#[test]
fn new_servers_that_have_no_leader_yet_are_asked_again_soon() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.meddle(without_node());
    world.is_reachable = false;
    world.pass(4 * SECOND);
    world.is_reachable = true;
    world.pass(6 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_catalog_that_changed_as_it_should_is_not_compared_again() {
    let mut world = World::new();
    world.add_service("web", vec![ttl("w", 10_000)]);
    let before = world.local.deadline();
    let remote = Box::new(Remote::of(&world.catalog, "n1"));
    world.step(Input::RemoteChanged(remote));
    assert_eq!(world.local.deadline(), before);
}

#[test]
fn a_change_that_is_heard_of_while_the_catalog_is_read_is_looked_at_afterwards() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.pass(120 * SECOND);
    let (at, _) = world.local.deadline().expect("the next comparison");
    world.now = at;
    assert_eq!(world.local.step(at, Input::Tick), [Output::ReadRemote]);
    let read_before = world.read();
    world.meddle(without_node());
    world.step(Input::RemoteView(read_before));
    world.pass(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_write_that_was_refused_is_tried_again_when_the_records_change_meanwhile() {
    let mut world = World::new();
    let outputs = world.local.step(world.now, add("web", &[], vec![]));
    assert!(outputs.contains(&Output::ReadRemote), "{outputs:?}");
    let outputs = world.local.step(world.now, Input::RemoteView(world.read()));
    let Some(Output::Sync { id, commands, .. }) = outputs.last().cloned() else { panic!("no write: {outputs:?}") };
    let remote = Box::new(Remote::of(&world.catalog, "n1"));
    world.step(Input::RemoteChanged(remote));
    let refused = || SyncResult::Failed("the name is taken".to_owned());
    world.step(Input::SyncDone { id, results: commands.iter().map(|_| refused()).collect() });
    world.pass(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn who_always_finds_its_records_changed_grows_slow_to_write_them() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    let before = world.writes.len();
    for _ in 0..600 {
        if world.catalog_services() == ["web"] {
            world.meddle(without_node());
        }
        world.pass(SECOND);
    }
    // A node and a service each time; the full comparison comes every minute or two anyway.
    let times = (world.writes.len() - before) / 2;
    assert!((8..=18).contains(&times), "{times} times in ten minutes");
}

#[test]
fn a_restart_keeps_a_passing_check_in_the_catalog_until_its_first_probe() {
    let start = |catalog: State| {
        let mut world = World { catalog, ..World::new() };
        let check =
            CheckSpec { service_id: "web".into(), interval_ms: 600_000, failures_before_critical: 3, ..tcp("c") };
        let web = ServiceSpec::new(service("web", &[]), vec![check]);
        let config = Definitions { services: vec![web], checks: Vec::new() };
        world.step(Input::Load { config, persisted: PersistedState::default() });
        world
    };
    let mut first = start(State::default());
    first.pass(3 * SECOND);
    assert!(first.local.view().is_starting);
    assert_eq!(first.in_catalog("c"), Some((Critical, String::new())), "a new check is critical");
    first.finish_run(Passing, "up");
    assert!(!first.local.view().is_starting);
    let mut slow = start(State::default());
    slow.pass(11 * SECOND);
    assert!(!slow.local.view().is_starting, "a probe that hangs does not prolong the startup");
    for result in [Passing, Critical] {
        let mut restarted = start(first.catalog.clone());
        restarted.pass(3 * SECOND);
        assert_eq!((restarted.check("c"), restarted.writes.len()), ((Passing, "up".into()), 0));
        assert!(!restarted.local.view().is_starting);
        restarted.finish_run(result, "up");
        assert_eq!(restarted.in_catalog("c"), Some((result, "up".into())), "no threshold delays the first probe");
    }
}
