//! Tests of two parts of a site's report: whether the applied revision has run on the affected nodes, and which
//! failures it may have caused.

use agent_core::state::Command;
use agent_core::state::blob::{self, BlobRef};
use agent_core::state::tables::{Node, Service};
use agent_core::state::test_harness::{StateHarness, health_check, node, registration};
use agent_monitor_rules::node_status::NodeStatus;
use agent_monitor_rules::node_status::problem::{FILE_RESTORED_NOTICE, Problem, ProblemKind};
use serde_json::{Value, json};

use super::*;
use crate::applied::AppliedRecords;
use crate::applied::limits::HubPermissions;
use crate::applied::plan::command_to_apply_bundle;
use crate::desired::{Bundle, ItemKind};
use crate::hub;
use crate::report::{self, SiteFacts};

const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

type TestItem = (ItemKind, &'static str, String);

/// A shop's site, with the server `box` and two cash registers, `till-1` and `till-2`.
struct TestSite {
    store: StateHarness,
    members: BTreeMap<String, NodeState>,
}

impl TestSite {
    fn new() -> TestSite {
        let mut shop = TestSite { store: StateHarness::new(), members: BTreeMap::new() };
        let joined = hub::update_hub_op(&shop.store.state, "hub", |hub| hub.ticket = "ticket".to_owned());
        shop.store.apply(Command::Documents(joined.into_iter().collect()));
        for name in ["box", "till-1", "till-2"] {
            shop.register_node(name, Status::Passing, NodeState::Reported(NodeStatus::default()));
        }
        shop.update_known_nodes(NOW_MS);
        shop
    }

    fn register_node(&mut self, name: &str, liveness: Status, member: NodeState) {
        let role = if name == "box" { "server" } else { "till" };
        let meta = Labels::from([("role".into(), role.into()), ("consul-network-segment".into(), String::new())]);
        let checks = vec![health_check(SERF_HEALTH, "", liveness)];
        self.store.register_successfully(registration(Node { meta, ..node(name) }, None, checks));
        self.members.insert(name.to_owned(), member);
    }

    fn unplug_node(&mut self, name: &str) {
        self.register_node(name, Status::Critical, NodeState::Failed);
    }

    fn shut_down_node(&mut self, name: &str) {
        self.store.deregister(name, None, None);
        self.members.remove(name);
    }

    fn update_known_nodes(&mut self, now_ms: u64) {
        let ops = ops_to_update_known_nodes(&self.store.state, now_ms);
        if !ops.is_empty() {
            self.store.apply(Command::Documents(ops));
        }
        assert!(ops_to_update_known_nodes(&self.store.state, now_ms).is_empty(), "an idle site writes nothing");
    }

    fn apply(&mut self, revision: RevisionId, items: &[TestItem]) {
        let mut bundle = Bundle { revision, ..Bundle::default() };
        for (kind, name, content) in items {
            self.store.apply(Command::Documents(blob::ops_to_put_single_chunk_blob(content.as_bytes(), 1)));
            bundle.items.insert((*kind, (*name).to_owned()), BlobRef::of(content.as_bytes()));
        }
        let command = command_to_apply_bundle(&self.store.state, "hub", &bundle, &HubPermissions::default());
        self.store.apply(command.unwrap().unwrap());
        assert_eq!(self.store.state.applied_bundle(), bundle);
    }

    /// Registers a service with one check on a node.
    fn set_health(&mut self, name: &str, service: &str, status: Status) {
        let host = Node::clone(&self.store.state.nodes[name]);
        let instance = Service { id: service.into(), name: service.into(), ..Service::default() };
        let checks = vec![health_check(&format!("service:{service}"), service, status)];
        self.store.register_successfully(registration(host, Some(instance), checks));
    }

    /// Makes the node `name` report `problems`, and that it runs the applied revision.
    fn set_node_status(&mut self, name: &str, problems: Vec<Problem>) {
        let status = NodeStatus {
            revision: self.store.state.applied_revision(),
            settled: true,
            problems,
            ..NodeStatus::default()
        };
        self.members.insert(name.to_owned(), NodeState::Reported(status));
    }

    fn reported_definition_failure(&self) -> Option<String> {
        let facts = SiteFacts {
            applied: self.store.state.applied_revision(),
            rejected: None,
            nodes: &self.members,
            hub_policy: None,
            open_to_bootstrap: None,
        };
        report::build(&self.store.state, &facts).details.failing_change
    }

    fn revision_coverage(&self) -> RevisionCoverage {
        RevisionCoverage::from_state(&self.store.state, self.store.state.applied_revision(), &self.members)
    }
}

fn definition(kind: ItemKind, name: &'static str, role: &str, body: Value) -> TestItem {
    (kind, name, json!({ "Nodes": { "role": role }, "Body": body }).to_string())
}

fn service(name: &'static str, role: &str, port: u16) -> TestItem {
    definition(ItemKind::Service, name, role, json!({ "name": name, "port": port }))
}

fn template(role: &str, contents: &str) -> TestItem {
    definition(ItemKind::Template, "/etc/app.conf", role, json!({ "contents": contents }))
}

fn kv_item(value: &str) -> TestItem {
    (ItemKind::Key, "config/port", value.to_owned())
}

fn absent_tills_reason() -> Option<NotTestedReason> {
    Some(NotTestedReason { selector: "role=till".into(), are_nodes_absent: true })
}

/// Changes the bundle from `before` to `after` while the nodes `till-1` and `till-2` are shut down. Returns the result
/// of `RevisionCoverage::untested_reason`.
fn change_bundle_while_nodes_are_off(before: &[TestItem], after: &[TestItem]) -> Option<NotTestedReason> {
    let mut shop = TestSite::new();
    shop.apply(1, before);
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down_node(name));
    shop.apply(2, after);
    shop.revision_coverage().untested_reason()
}

#[test]
fn trying_out_a_new_service_needs_a_running_node() {
    let mut shop = TestSite::new();
    shop.shut_down_node("till-1");
    shop.unplug_node("till-2");
    shop.apply(1, &[service("pos", "till", 1), service("db", "server", 1)]);
    assert_eq!(
        (shop.revision_coverage().untested_reason(), shop.revision_coverage().is_any_node_group_down()),
        (absent_tills_reason(), true)
    );
    shop.register_node("till-2", Status::Passing, NodeState::Reported(NodeStatus::default()));
    assert_eq!(
        (shop.revision_coverage().untested_reason(), shop.revision_coverage().is_any_node_group_down()),
        (None, false)
    );
}

#[test]
fn a_revision_counts_as_tested_if_only_unaffected_nodes_are_absent() {
    let pos = || service("pos", "till", 1);
    assert_eq!(
        change_bundle_while_nodes_are_off(&[pos(), service("db", "server", 1)], &[pos(), service("db", "server", 2)]),
        None
    );
    let with_key = |value| [pos(), template("server", "{{ key `config/port` }}"), kv_item(value)];
    assert_eq!(change_bundle_while_nodes_are_off(&with_key("1"), &with_key("2")), None);
}

#[test]
fn removing_a_service_while_all_nodes_running_it_are_off() {
    assert_eq!(change_bundle_while_nodes_are_off(&[service("pos", "till", 1)], &[]), absent_tills_reason());
}

#[test]
fn changing_a_kv_key_while_all_nodes_reading_it_are_off() {
    for reader in
        [template("till", "{{ key `config/port` }}"), template("till", "{{ key $k }}"), service("pos", "till", 1)]
    {
        let untested =
            change_bundle_while_nodes_are_off(&[reader.clone(), kv_item("1")], &[reader.clone(), kv_item("2")]);
        assert_eq!(untested, absent_tills_reason(), "{reader:?}");
    }
    let other = || template("till", "{{ key `config/other` }}");
    assert_eq!(change_bundle_while_nodes_are_off(&[other(), kv_item("1")], &[other(), kv_item("2")]), None);
}

#[test]
fn changing_a_plugin_while_all_nodes_using_it_are_off() {
    let with_file = |content: &str| {
        [
            definition(ItemKind::Plugin, "probe", "*", json!({})),
            definition(ItemKind::Service, "pos", "till", json!({ "checks": [{ "plugin": "probe" }] })),
            (ItemKind::PluginFile, "probe", content.to_owned()),
        ]
    };
    assert_eq!(change_bundle_while_nodes_are_off(&with_file("one"), &with_file("two")), absent_tills_reason());
}

#[test]
fn a_revision_is_untested_if_none_of_its_changed_definitions_matches_a_node() {
    let no_kiosk = Some(NotTestedReason { selector: "role=kiosk".into(), are_nodes_absent: false });
    assert_eq!(change_bundle_while_nodes_are_off(&[], &[service("menu", "kiosk", 1)]), no_kiosk);
    assert_eq!(
        change_bundle_while_nodes_are_off(&[], &[service("menu", "kiosk", 1), service("db", "server", 1)]),
        None
    );
}

#[test]
fn a_site_reports_which_nodes_have_left_and_which_selectors_match_no_running_node() {
    let role = |role: &str| Labels::from([("role".into(), role.into())]);
    let mut shop = TestSite::new();
    shop.shut_down_node("till-1");
    shop.unplug_node("till-2");
    shop.apply(1, &[service("menu", "kiosk", 1), service("pos", "till", 1), service("db", "server", 1)]);
    let evidence = shop.revision_coverage();
    assert_eq!(evidence.unmatched_node_selectors(), [role("kiosk"), role("till")]);
    assert_eq!(evidence.departed_nodes(|_| true), ["till-1"]);
    assert_eq!(["till", "kiosk"].map(|name| evidence.node_labels(|_| true).may_match(&role(name))), [true, false]);
    assert_eq!((evidence.departed_nodes(|_| false), evidence.node_labels(|_| false)), Default::default());
}

#[test]
fn applying_a_revision_again_does_not_mark_it_as_tested() {
    let mut shop = TestSite::new();
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down_node(name));
    shop.apply(1, &[service("pos", "till", 1)]);
    shop.apply(1, &[service("pos", "till", 1), service("db", "server", 1)]);
    assert_eq!(shop.revision_coverage().untested_reason(), absent_tills_reason());
}

#[test]
fn a_node_failure_is_blamed_on_a_change_only_if_the_change_could_have_caused_it() {
    for (item, affected, possibly_affected) in
        [(service("pos", "till", 1), 1, 0), (kv_item("1"), 0, 1), (service("db", "server", 1), 0, 0)]
    {
        let mut shop = TestSite::new();
        shop.unplug_node("till-1");
        shop.apply(1, &[item]);
        shop.unplug_node("till-2");
        assert_eq!(
            shop.revision_coverage().failed_nodes(2),
            FailedNodeCounts { total: 2, affected, possibly_affected }
        );
    }
}

#[test]
fn a_changed_definition_is_reported_as_failing_only_if_it_fails_on_every_selected_node() {
    let pos_check = || definition(ItemKind::Check, "service:pos", "till", json!({}));
    let all = [("till-1", "pos"), ("till-2", "pos"), ("till-1", "printer"), ("till-2", "printer")];
    for (changed, failing, expected) in [
        (service("pos", "till", 1), &all[..2], Some("pos is failing")),
        (service("pos", "till", 1), &all[1..], None),
        (service("menu", "till", 1), &all[..], None),
        (pos_check(), &all[..2], Some("pos is failing")),
        (pos_check(), &all[2..], None),
        (template("till", "text"), &all[..], Some("pos is failing")),
        (template("till", "text"), &all[2..], None),
        (template("server", "text"), &all[..], None),
    ] {
        let mut shop = TestSite::new();
        shop.apply(1, std::slice::from_ref(&changed));
        for instance @ (till, service) in all {
            shop.set_health(
                till,
                service,
                if failing.contains(&instance) { Status::Critical } else { Status::Passing },
            );
            shop.set_node_status(till, Vec::new());
        }
        assert_eq!(shop.reported_definition_failure().as_deref(), expected, "{changed:?} with {failing:?}");
    }
}

#[test]
fn a_template_error_is_blamed_on_a_revision_only_if_the_revision_affects_the_template() {
    let failure = Some("template /etc/app.conf is failing");
    for (contents, detail, expected) in [
        ("{{ key `config/port` }}", "the command failed", failure),
        ("{{ key `config/port` }}", FILE_RESTORED_NOTICE, None),
        ("{{ key `config/other` }}", "the command failed", None),
    ] {
        let mut shop = TestSite::new();
        shop.apply(1, &[template("server", contents), kv_item("1")]);
        shop.apply(2, &[template("server", contents), kv_item("2")]);
        let node = "box".into();
        let name = "/etc/app.conf".into();
        let detail = detail.into();
        shop.set_node_status(
            "box",
            vec![Problem { kind: ProblemKind::Template, node, service: String::new(), name, detail }],
        );
        assert_eq!(shop.reported_definition_failure().as_deref(), expected, "{contents}");
    }
}

#[test]
fn a_site_forgets_a_node_30_days_after_the_node_has_left() {
    let mut shop = TestSite::new();
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down_node(name));
    for (now_ms, is_remembered) in
        [(0, true), (NOW_MS, true), (NOW_MS + 29 * DAY_MS, true), (NOW_MS + 30 * DAY_MS, false)]
    {
        shop.update_known_nodes(now_ms);
        assert_eq!(shop.revision_coverage().is_any_node_group_down(), is_remembered, "{now_ms}");
    }
}

#[test]
fn trying_out_a_release_needs_a_running_node_of_each_kind() {
    let mut shop = TestSite::new();
    shop.apply(1, &[(ItemKind::Key, crate::release::ReleasePart::Agent.key(), "{}".to_owned())]);
    shop.unplug_node("till-1");
    assert_eq!(shop.revision_coverage().untested_reason(), None);
    shop.unplug_node("till-2");
    assert!(shop.revision_coverage().untested_reason().is_some_and(|untested| untested.are_nodes_absent));
    assert_eq!(shop.revision_coverage().failed_nodes(2).affected, 2);
}
