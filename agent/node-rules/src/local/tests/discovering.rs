//! Tests of discoverers against the local state machine and a catalog.

use proptest::prelude::*;

use super::*;
use crate::discovery::{self, AddressRule, CheckTemplate, Plan, Policy, Reconciler, Rejection};
use crate::plugin::discovery::DiscoveredService;

/// A simulated discoverer: the policy and reconciler of one `discover` block.
struct Discoverer {
    policy: Policy,
    reconciler: Reconciler,
}

impl Discoverer {
    fn new(name: &str) -> Discoverer {
        let checks = vec![check_template(tcp_check_kind("${address}:${port}"))];
        let policy =
            Policy { name: name.into(), checks, grace_period: 60 * SECOND, services_max: 3, ..Policy::default() };
        Discoverer { policy, reconciler: Reconciler::default() }
    }

    /// Applies the results of one discovery run, and returns the reason for each result that was not registered.
    fn run(&mut self, world: &mut World, results: &[DiscoveredService]) -> Vec<String> {
        let plan = self.reconciler.process_results(world.now, &self.policy, "token", world.local.view(), results);
        apply_plan(world, plan)
    }

    fn configure(&mut self, world: &mut World) {
        let plan = self.reconciler.plan_policy_change(&self.policy, "token", world.local.view());
        assert_eq!(apply_plan(world, plan), [""; 0]);
    }
}

fn apply_plan(world: &mut World, plan: Plan) -> Vec<String> {
    let mut reasons: Vec<String> = plan.rejected.iter().map(|(_, reason)| reason.to_string()).collect();
    for (_, input) in plan.changes {
        reasons.extend(world.step(input).expect("a change has a reply").err().map(|refusal| refusal.to_string()));
    }
    reasons
}

fn tcp_check_kind(address: &str) -> CheckKind {
    CheckKind::Tcp { address: address.into(), use_tls: false, tls: Default::default() }
}

fn check_template(kind: CheckKind) -> CheckTemplate {
    CheckTemplate::new(CheckSpec { kind, interval_ms: 10_000, ..CheckSpec::default() }).unwrap()
}

fn discovered_printer(id: &str) -> DiscoveredService {
    DiscoveredService {
        id: id.into(),
        name: "printer".into(),
        address: "10.0.0.7".into(),
        port: 631,
        ..Default::default()
    }
}

fn started_world() -> World {
    let mut world = World::with_settings(|settings| settings.plugins = [("probe".to_owned(), None)].into());
    world.step(Input::Load { config: Definitions::default(), persisted: PersistedState::default() });
    world
}

fn service_ids(world: &World) -> Vec<&str> {
    world.local.view().services.keys().map(String::as_str).collect()
}

#[test]
fn unchanged_discovery_results_cause_no_writes() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    let tagged = |tags: [&str; 2]| DiscoveredService { tags: tags.map(String::from).into(), ..discovered_printer("a") };
    lan.run(&mut world, &[tagged(["x", "y"]), discovered_printer("b")]);
    world.advance_time(10 * SECOND);
    assert_eq!(world.catalog_services(), ["discover:lan:a", "discover:lan:b"]);
    assert_eq!(world.local.view().checks["discover:lan:a:check:1"].spec.kind, tcp_check_kind("10.0.0.7:631"));
    assert_eq!(world.local.view().services["discover:lan:a"].token, "token");
    let before = (world.persisted.len(), world.writes.len());
    lan.run(&mut world, &[discovered_printer("b"), tagged(["y", "x"])]);
    lan.run(&mut world, &[discovered_printer("b")]);
    lan.configure(&mut world);
    world.advance_time(10 * SECOND);
    assert_eq!((world.persisted.len(), world.writes.len()), before);
}

#[test]
fn a_missing_device_stays_registered_for_the_grace_period() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    lan.run(&mut world, &[discovered_printer("a"), discovered_printer("b")]);
    // Failed runs do not start the grace period.
    world.advance_time(600 * SECOND);
    lan.run(&mut world, &[]);
    world.advance_time(59 * SECOND);
    lan.run(&mut world, &[discovered_printer("b")]);
    assert_eq!((service_ids(&world).len(), lan.reconciler.missing_service_count()), (2, 1));
    world.advance_time(SECOND);
    lan.run(&mut world, &[]);
    assert_eq!(service_ids(&world), ["discover:lan:b"]);
    lan.policy.grace_period = Duration::ZERO;
    lan.run(&mut world, &[]);
    assert!(service_ids(&world).is_empty() && world.local.view().checks.is_empty());
}

#[test]
fn new_devices_do_not_displace_registered_services_at_the_service_limit() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    lan.run(&mut world, &[discovered_printer("y"), discovered_printer("z")]);
    let reasons = lan.run(
        &mut world,
        &[discovered_printer("a"), discovered_printer("a"), discovered_printer("b"), discovered_printer("z")],
    );
    assert_eq!(service_ids(&world), ["discover:lan:a", "discover:lan:y", "discover:lan:z"]);
    assert_eq!(reasons, [Rejection::Duplicate.to_string(), Rejection::TooMany(3).to_string()]);
}

#[test]
fn a_discoverer_cannot_modify_services_or_checks_that_it_does_not_own() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    let mut lab = Discoverer::new("lab");
    lab.run(&mut world, &[discovered_printer("a")]);
    world.add_service("discover:lan:A", Vec::new());
    world.add_service("web", vec![ttl_check_spec("discover:lan:b:check:1", 9)]);
    let web = DiscoveredService { name: "WEB".into(), ..discovered_printer("c") };
    let reasons = lan.run(&mut world, &[discovered_printer("a"), discovered_printer("b"), web.clone()]);
    assert_eq!(service_ids(&world), ["discover:lab:a", "discover:lan:A", "web"]);
    assert_eq!(reasons.len(), 3, "{reasons:?}");

    lan.policy.services = Some(vec!["web".into()]);
    assert_eq!(lan.run(&mut world, &[web]), [""; 0]);
    // Prepare the removal of a discovered service. Then the operator registers a service with the same ID. The prepared
    // removal must now be refused.
    let removals = discovery::plan_orphaned_service_removals(world.local.view(), |name| name == "lab");
    world.add_service("discover:lan:c", Vec::new());
    let replies: Vec<_> = removals.into_iter().map(|input| world.step(input)).collect();
    assert_eq!(replies, [Some(Err(Refusal::NotOwned("discover:lan:c".into())))]);
    assert_eq!(service_ids(&world).len(), 4);
}

#[test]
fn a_new_discovery_policy_applies_immediately_and_keeps_manually_added_checks() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    lan.run(
        &mut world,
        &[discovered_printer("a"), DiscoveredService { address: "10.1.0.7".into(), ..discovered_printer("b") }],
    );
    world.add_check(CheckSpec { service_id: "discover:lan:a".into(), ..ttl_check_spec("toner", 9) });
    lan.policy.addresses = Some(vec![AddressRule::parse("10.0.0.0/24").unwrap()]);
    lan.policy.checks.clear();
    lan.configure(&mut world);
    assert_eq!(service_ids(&world), ["discover:lan:a"]);
    assert_eq!(world.local.view().checks.keys().collect::<Vec<_>>(), ["toner"]);
}

#[test]
fn check_templates_are_filled_with_the_address_and_port_of_the_device() {
    let mut world = started_world();
    let mut lan = Discoverer::new("lan");
    let plugin = |config: &str| CheckKind::Plugin { plugin: "probe".into(), config: config.into() };
    let config = r#"{"a":"${address}","b":["http://${address}/","http://${address}:${port}"],"c":"${port}"}"#;
    lan.policy.checks = vec![check_template(plugin(config))];
    lan.run(&mut world, &[DiscoveredService { address: "FD00:0::7".into(), ..discovered_printer("a") }]);
    let expected = r#"{"a":"fd00::7","b":["http://[fd00::7]/","http://[fd00::7]:631"],"c":631}"#;
    assert_eq!(world.local.view().checks["discover:lan:a:check:1"].spec.kind, plugin(expected));
    for kind in
        [tcp_check_kind("${host}"), tcp_check_kind("${address"), CheckKind::Script { args: vec!["${address}".into()] }]
    {
        assert!(CheckTemplate::new(CheckSpec::new("", kind)).is_err());
    }
}

#[test]
fn the_discovery_policy_restricts_service_names_and_addresses() {
    let mut policy = Discoverer::new("lan").policy;
    let admits = |policy: &Policy, name: &str, address: &str| {
        policy
            .validate_and_convert(&DiscoveredService {
                name: name.into(),
                address: address.into(),
                ..discovered_printer("a")
            })
            .is_ok()
    };
    for name in ["", "consul", "Consul", "a.b", "a b", "-a", &"a".repeat(64)] {
        assert!(!admits(&policy, name, "10.0.0.7"), "{name}");
    }
    for address in ["", "127.0.0.1", "::ffff:127.0.0.1", "::1", "169.254.0.7", "192.0.2.1", "localhost", "10.0.0.7/x"] {
        assert!(!admits(&policy, "printer", address), "{address}");
    }
    policy.services = Some(vec!["c*".into()]);
    policy.addresses = Some(["0.0.0.0/0", "*.plant.test"].map(|rule| AddressRule::parse(rule).unwrap()).into());
    assert!(admits(&policy, "cam", "192.0.2.1") && admits(&policy, "cam", "Cam.plant.test."));
    assert!(!admits(&policy, "consul", "192.0.2.1") && !admits(&policy, "printer", "192.0.2.1"));
    for address in ["0.0.0.0", "224.0.0.1", "255.255.255.255", "fd00::1", "xplant.test", "x/.plant.test", "0x7f.1"] {
        assert!(!admits(&policy, "cam", address), "{address}");
    }
    policy.services = Some(Vec::new());
    assert!(!admits(&policy, "cam", "192.0.2.1"));
}

#[test]
fn invalid_tags_and_invalid_or_reserved_metadata_of_a_discovered_service_are_dropped() {
    let pairs = [("discoverer", "lab"), ("external-source", "docker"), ("a b", "x"), ("consul-x", "x"), ("n", "a\nb")];
    let mut meta: Vec<(String, String)> = pairs.map(|(key, value)| (key.into(), value.into())).into();
    meta.extend((0..100).map(|number| (format!("key{number}"), "x".into())));
    let tags = vec!["ok".into(), "a\nb".into(), "x".repeat(257)];
    let service = Discoverer::new("lan")
        .policy
        .validate_and_convert(&DiscoveredService { meta, tags, ..discovered_printer("Büro 1") })
        .unwrap();
    assert_eq!(ExternalServiceSource::DISCOVERERS.owner_from_meta(&service), Some("lan"));
    assert_eq!((service.tags.to_vec(), service.meta.len()), (vec!["ok".to_owned()], 62));
    assert!(["a b", "consul-x", "n"].iter().all(|key| !service.meta.contains_key(*key)));
    assert!(service.id.starts_with("discover:lan:b-ro-1-"), "{}", service.id);
}

proptest! {
    #[test]
    fn processing_the_same_discovery_results_again_changes_nothing(
        runs in prop::collection::vec(
            (prop::collection::vec(("[aAb: ]{0,2}", "web|cam|consul|\\PC{0,2}", "10\\.0\\.0\\.[12]|\\PC{0,3}"), 0..6), 0..50_u32),
            1..6,
        ),
    ) {
        let mut world = started_world();
        let mut lan = Discoverer::new("lan");
        world.add_service("web", vec![ttl_check_spec("web", 900)]);
        let web = world.local.view().services["web"].clone();
        for (results, seconds) in runs {
            let result = |(id, name, address)| DiscoveredService { id, name, address, ..Default::default() };
            let results: Vec<_> = results.into_iter().map(result).collect();
            world.advance_time(seconds * SECOND);
            lan.run(&mut world, &results);
            let view = world.local.view();
            prop_assert!(view.services["web"] == web && view.services.len() <= 4);
            prop_assert_eq!(view.checks.len(), view.services.len());
            prop_assert!(discovery::services_of_discoverer(view, "lan").all(|local| !["web", "consul"].contains(&&*local.service.name)));
            prop_assert!(lan.reconciler.process_results(world.now, &lan.policy, "token", view, &results).changes.is_empty());
        }
    }
}
