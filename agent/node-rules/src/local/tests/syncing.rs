//! Tests for anti-entropy sync, including failures and external changes to the catalog.

use super::*;

#[test]
fn external_catalog_changes_are_reverted_within_two_minutes() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("w", 10_000)]);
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
    let web = Some("web".to_owned());
    let n1 = "n1".to_owned();
    world.apply(Command::Deregister { node: n1, service_id: web, check_id: None });

    world.advance_time(120 * SECOND);

    assert_eq!(world.catalog_services(), ["consul", "web"]);
    let checks: Vec<_> = world.catalog.checks.values().map(|check| check.id.as_str()).collect();
    assert_eq!(checks, ["serfHealth", "w"]);
    let writes = world.writes.len();
    world.advance_time(600 * SECOND);
    assert_eq!(world.writes.len(), writes, "a catalog that agrees is not written to");
}

#[test]
fn a_deregistered_node_is_restored_with_its_services() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("w", 10_000)]);
    world.apply(Command::Deregister { node: "n1".into(), service_id: None, check_id: None });
    assert_eq!(world.catalog.nodes.len(), 0);
    world.advance_time(120 * SECOND);
    assert_eq!(world.catalog.nodes["n1"].id, "id-1");
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_check_is_synced_with_the_token_of_its_service() {
    let mut world = World::new();
    let spec = |id: &str, token: &str| CheckSpec { token: token.into(), ..ttl_check_spec(id, 10_000) };
    let checks = vec![spec("plain", ""), spec("own", "of the check")];
    let service = ServiceSpec {
        service: service("web", &[]),
        checks,
        token: "of the service".into(),
        origin: Default::default(),
    };
    world.step(Input::AddService {
        spec: Box::new(service),
        source: DefinitionSource::Api,
        replace_existing_checks: false,
    });
    let mut tokens_after = |input: Input| {
        let outputs = world.local.step(world.now, input);
        let sync = outputs.into_iter().find_map(|output| match output {
            Output::Sync { id, commands, tokens } => Some((id, commands, tokens)),
            _ => None,
        });
        let (id, commands, tokens) = sync.expect("the catalog is told");
        let results = commands.into_iter().map(|command| world.write_catalog(command)).collect();
        world.step(Input::SyncDone { id, results });
        tokens
    };
    let beat = |id: &str| Input::TtlUpdate { id: id.into(), status: Passing, output: String::new() };
    assert_eq!(tokens_after(beat("plain")), ["of the service"]);
    assert_eq!(tokens_after(beat("own")), ["of the check"]);
    assert_eq!(tokens_after(Input::RemoveCheck { id: "plain".into() }), ["of the service"]);
}

#[test]
fn new_node_metadata_is_synced_immediately() {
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
fn node_metadata_is_written_again_if_it_changes_during_a_write() {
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
    let results = commands.into_iter().map(|command| world.write_catalog(command)).collect();
    world.step(Input::SyncDone { id, results });
    assert_eq!(world.catalog.nodes["n1"].meta["rack"], "2");
}

#[test]
fn external_tag_changes_are_kept_only_with_enable_tag_override() {
    for (enable_tag_override, expected) in [(true, "theirs"), (false, "ours")] {
        let mut world = World::new();
        let ours = Service { enable_tag_override, ..service("web", &["ours"]) };
        let spec = Box::new(ServiceSpec::new(ours.clone(), vec![]));
        world.step(Input::AddService { spec, source: DefinitionSource::Api, replace_existing_checks: false });
        let node = Node { name: "n1".into(), ..Node::default() };
        let theirs = Some(Service { tags: vec!["theirs".to_owned()].into(), ..ours });
        let edit = Register { node, skip_node_update: true, service: theirs, checks: vec![] };
        world.apply(Command::Register(Box::new(edit)));
        world.advance_time(120 * SECOND);
        let tags = [expected.to_owned()];
        assert_eq!(*world.catalog.services.find("n1", "web").unwrap().tags, tags);
        assert_eq!(*world.local.view().services["web"].service.tags, tags);
    }
}

#[test]
fn a_failed_sync_is_retried_after_a_backoff() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.is_reachable = false;
    world.add_service("db", vec![]);
    world.step(Input::RemoveService { id: "web".into() });
    world.is_reachable = true;
    world.advance_time(14 * SECOND);
    assert_eq!(world.catalog_services(), ["web"], "a failure is waited out");
    world.advance_time(16 * SECOND);
    assert_eq!(world.catalog_services(), ["db"]);
}

#[test]
fn a_failed_sync_is_retried_immediately_when_a_leader_becomes_known() {
    let mut world = World::new();
    world.is_reachable = false;
    world.add_service("web", vec![]);
    world.is_reachable = true;
    world.step(Input::ServersChanged);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_failed_catalog_read_is_retried_immediately_if_a_leader_appeared_during_the_read() {
    let mut world = World::new();
    let first = world.local.step(world.now, Input::Tick);
    assert_eq!(first, [Output::ReadRemote]);
    world.step(Input::ServersChanged);
    world.step(Input::RemoteView(Err("No cluster leader".into())));
    world.add_service("web", vec![]);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_local_change_during_a_catalog_write_is_synced_after_the_write() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("w", 1000)]);
    let now = world.now;
    let update = |status| Input::TtlUpdate { id: "w".into(), status, output: String::new() };
    let outputs = world.local.step(now, update(Passing));
    let Some(Output::Sync { id, commands, .. }) = outputs.last().cloned() else { panic!("no write: {outputs:?}") };
    assert!(!world.local.step(now, update(Warning)).iter().any(|o| matches!(o, Output::Sync { .. })));
    let results = commands.into_iter().map(|command| world.write_catalog(command)).collect();
    world.step(Input::SyncDone { id, results });
    assert_eq!(world.catalog_check("w"), Some((Warning, String::new())));
}

impl World {
    /// Changes the catalog externally and notifies the agent.
    fn change_externally(&mut self, command: Command) {
        self.apply(command);
        let remote = Box::new(CatalogNodeRecords::of(&self.catalog, "n1"));
        self.step(Input::RemoteChanged(remote));
    }
}

fn deregister_node_command() -> Command {
    Command::Deregister { node: "n1".into(), service_id: None, check_id: None }
}

#[test]
fn records_deleted_from_the_catalog_are_restored_within_three_seconds() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("w", 10_000)]);
    assert_eq!(world.introductions, 0);
    world.change_externally(deregister_node_command());
    world.advance_time(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
    assert_eq!(world.catalog_check("w"), Some((Critical, String::new())));
    assert_eq!(world.introductions, 1, "whoever lost the node may not know this agent");
}

#[test]
fn a_node_missing_from_the_catalog_is_synced_soon_after_a_leader_is_elected() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.change_externally(deregister_node_command());
    world.is_reachable = false;
    world.advance_time(4 * SECOND);
    world.is_reachable = true;
    world.advance_time(6 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn a_catalog_update_does_not_trigger_a_full_sync_if_it_matches_the_local_state() {
    let mut world = World::new();
    world.add_service("web", vec![ttl_check_spec("w", 10_000)]);
    let before = world.local.deadline();
    let remote = Box::new(CatalogNodeRecords::of(&world.catalog, "n1"));
    world.step(Input::RemoteChanged(remote));
    assert_eq!(world.local.deadline(), before);
}

#[test]
fn another_sync_is_started_if_the_catalog_changes_during_a_read() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    world.advance_time(120 * SECOND);
    let (at, _) = world.local.deadline().expect("the next comparison");
    world.now = at;
    assert_eq!(world.local.step(at, Input::Tick), [Output::ReadRemote]);
    let read_before = world.read_catalog();
    world.change_externally(deregister_node_command());
    world.step(Input::RemoteView(read_before));
    world.advance_time(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn an_external_catalog_change_is_reverted_even_if_it_happens_during_a_write() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    let outputs = world.local.step(world.now, add_service_input("db", &[], vec![]));
    let Some(Output::Sync { id, commands, .. }) = outputs.last().cloned() else { panic!("no write: {outputs:?}") };
    let results = commands.into_iter().map(|command| world.write_catalog(command)).collect();
    world.change_externally(Command::Deregister { node: "n1".into(), service_id: Some("web".into()), check_id: None });
    world.step(Input::SyncDone { id, results });
    world.advance_time(3 * SECOND);
    assert_eq!(world.catalog_services(), ["db", "web"]);
}

#[test]
fn the_catalog_is_read_again_if_the_set_of_servers_changes_during_a_read() {
    let mut before_restart = World::new();
    before_restart.add_service("web", vec![]);
    let mut world = World { catalog: before_restart.catalog, ..World::new() };
    assert_eq!(world.local.step(world.now, Input::Tick), [Output::ReadRemote]);
    world.step(Input::ServersChanged);
    world.step(Input::RemoteView(Ok(Box::default())));
    world.advance_time(3 * SECOND);
    assert!(world.catalog_services().is_empty());
}

#[test]
fn a_catalog_change_during_a_failing_write_triggers_an_early_retry() {
    let mut world = World::new();
    let outputs = world.local.step(world.now, add_service_input("web", &[], vec![]));
    assert!(outputs.contains(&Output::ReadRemote), "{outputs:?}");
    let outputs = world.local.step(world.now, Input::RemoteView(world.read_catalog()));
    let Some(Output::Sync { id, commands, .. }) = outputs.last().cloned() else { panic!("no write: {outputs:?}") };
    let remote = Box::new(CatalogNodeRecords::of(&world.catalog, "n1"));
    world.step(Input::RemoteChanged(remote));
    let refused = || SyncResult::Failed("the name is taken".to_owned());
    world.step(Input::SyncDone { id, results: commands.iter().map(|_| refused()).collect() });
    world.advance_time(3 * SECOND);
    assert_eq!(world.catalog_services(), ["web"]);
}

#[test]
fn the_sync_delay_grows_when_the_catalog_is_repeatedly_changed_externally() {
    let mut world = World::new();
    world.add_service("web", vec![]);
    let before = world.writes.len();
    for _ in 0..600 {
        if world.catalog_services() == ["web"] {
            world.change_externally(deregister_node_command());
        }
        world.advance_time(SECOND);
    }
    // Divide by 2, because each repair makes 2 writes: the node and the service. The expected count includes the
    // periodic full sync, which runs every 1 to 2 minutes regardless of the backoff.
    let times = (world.writes.len() - before) / 2;
    assert!((8..=18).contains(&times), "{times} times in ten minutes");
}

#[test]
fn a_check_keeps_its_passing_status_after_a_restart_until_the_first_probe_finishes() {
    let start = |catalog: State| {
        let mut world = World { catalog, ..World::new() };
        let check = CheckSpec {
            service_id: "web".into(),
            interval_ms: 600_000,
            failures_before_critical: 3,
            ..tcp_check_spec("c")
        };
        let web = ServiceSpec::new(service("web", &[]), vec![check]);
        let config = Definitions { services: vec![web], checks: Vec::new() };
        world.step(Input::Load { config, persisted: PersistedState::default() });
        world
    };
    let mut first = start(State::default());
    first.advance_time(3 * SECOND);
    assert!(first.local.view().is_starting);
    assert_eq!(first.catalog_check("c"), Some((Critical, String::new())), "a new check is critical");
    first.finish_run(Passing, "up");
    assert!(!first.local.view().is_starting);
    let mut slow = start(State::default());
    slow.advance_time(11 * SECOND);
    assert!(!slow.local.view().is_starting, "a probe that hangs does not prolong the startup");
    for result in [Passing, Critical] {
        let mut restarted = start(first.catalog.clone());
        restarted.advance_time(3 * SECOND);
        assert_eq!((restarted.status_and_output_of_check("c"), restarted.writes.len()), ((Passing, "up".into()), 0));
        assert!(!restarted.local.view().is_starting);
        restarted.finish_run(result, "up");
        assert_eq!(restarted.catalog_check("c"), Some((result, "up".into())), "no threshold delays the first probe");
    }
}
