//! The evidence that a site reports for the bundles that it applies.

use serde_json::{Value, json};

use super::*;
use crate::fleet::applied::limits::HubPermissions;
use crate::fleet::applied::plan::apply_bundle_command;
use crate::fleet::blob::{self, BlobRef};
use crate::fleet::desired::{Bundle, ItemKind};
use crate::fleet::hub;
use crate::fleet::report::{self, NodeStatus, Problem, ProblemKind, SiteFacts};
use crate::state::Command;
use crate::state::tables::{Node, Service};
use crate::state::trial::{StateHarness, check, node, registration};

const NOW_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

type TestItem = (ItemKind, &'static str, String);

/// A shop's site, with the server `box` and two cash registers, `till-1` and `till-2`.
struct Shop {
    store: StateHarness,
    members: BTreeMap<String, NodeState>,
}

impl Shop {
    fn new() -> Shop {
        let mut shop = Shop { store: StateHarness::new(), members: BTreeMap::new() };
        let joined = hub::update(&shop.store.state, "hub", |hub| hub.ticket = "ticket".to_owned());
        shop.store.apply(Command::Documents(joined.into_iter().collect()));
        for name in ["box", "till-1", "till-2"] {
            shop.register(name, Status::Passing, NodeState::Reported(NodeStatus::default()));
        }
        shop.remember_nodes(NOW_MS);
        shop
    }

    fn register(&mut self, name: &str, liveness: Status, member: NodeState) {
        let role = if name == "box" { "server" } else { "till" };
        let meta = Labels::from([("role".into(), role.into()), ("consul-network-segment".into(), String::new())]);
        let checks = vec![check(SERF_HEALTH, "", liveness)];
        self.store.register_successfully(registration(Node { meta, ..node(name) }, None, checks));
        self.members.insert(name.to_owned(), member);
    }

    fn unplug(&mut self, name: &str) {
        self.register(name, Status::Critical, NodeState::Failed);
    }

    fn shut_down(&mut self, name: &str) {
        self.store.deregister(name, None, None);
        self.members.remove(name);
    }

    fn remember_nodes(&mut self, now_ms: u64) {
        let ops = update_known_nodes_ops(&self.store.state, now_ms);
        if !ops.is_empty() {
            self.store.apply(Command::Documents(ops));
        }
        assert!(update_known_nodes_ops(&self.store.state, now_ms).is_empty(), "an idle site writes nothing");
    }

    fn apply(&mut self, revision: RevisionId, items: &[TestItem]) {
        let mut bundle = Bundle { revision, ..Bundle::default() };
        for (kind, name, content) in items {
            self.store.apply(Command::Documents(blob::put_single_chunk_blob(content.as_bytes(), 1)));
            bundle.items.insert((*kind, (*name).to_owned()), BlobRef::of(content.as_bytes()));
        }
        let command = apply_bundle_command(&self.store.state, "hub", &bundle, &HubPermissions::default());
        self.store.apply(command.unwrap().unwrap());
        assert_eq!(self.store.state.applied_bundle(), bundle);
    }

    /// Registers a service with one check on a node.
    fn set_health(&mut self, name: &str, service: &str, status: Status) {
        let host = Node::clone(&self.store.state.nodes[name]);
        let instance = Service { id: service.into(), name: service.into(), ..Service::default() };
        let checks = vec![check(&format!("service:{service}"), service, status)];
        self.store.register_successfully(registration(host, Some(instance), checks));
    }

    /// Sets the status of a node that runs the applied revision.
    fn settle(&mut self, name: &str, problems: Vec<Problem>) {
        let status = NodeStatus { revision: self.store.state.applied_revision(), settled: true, problems, omitted: 0 };
        self.members.insert(name.to_owned(), NodeState::Reported(status));
    }

    fn reported_failing_change(&self) -> Option<String> {
        let facts = SiteFacts {
            applied: self.store.state.applied_revision(),
            rejected: None,
            nodes: &self.members,
            has_definitions: &|_| true,
            hub_policy: None,
            open_to_bootstrap: None,
        };
        report::build(&self.store.state, &facts).details.failing_change
    }

    fn evidence(&self) -> Evidence {
        Evidence::collect(&self.store.state, self.store.state.applied_revision(), &self.members)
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

fn key(value: &str) -> TestItem {
    (ItemKind::Key, "config/port", value.to_owned())
}

fn absent_tills_reason() -> Option<Untested> {
    Some(Untested { selector: "role=till".into(), are_nodes_absent: true })
}

/// Changes the bundle from `before` to `after` while both tills are shut down. Returns why the change is untested, or
/// `None` if it is tested.
fn untested_reason_with_tills_off(before: &[TestItem], after: &[TestItem]) -> Option<Untested> {
    let mut shop = Shop::new();
    shop.apply(1, before);
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down(name));
    shop.apply(2, after);
    shop.evidence().untested()
}

#[test]
fn a_site_reports_a_changed_definition_as_untested_until_an_affected_node_is_running() {
    let mut shop = Shop::new();
    shop.shut_down("till-1");
    shop.unplug("till-2");
    shop.apply(1, &[service("pos", "till", 1), service("db", "server", 1)]);
    assert_eq!((shop.evidence().untested(), shop.evidence().has_absent_nodes()), (absent_tills_reason(), true));
    shop.register("till-2", Status::Passing, NodeState::Reported(NodeStatus::default()));
    assert_eq!((shop.evidence().untested(), shop.evidence().has_absent_nodes()), (None, false));
}

#[test]
fn a_revision_counts_as_tested_if_only_unaffected_nodes_are_absent() {
    let pos = || service("pos", "till", 1);
    assert_eq!(
        untested_reason_with_tills_off(&[pos(), service("db", "server", 1)], &[pos(), service("db", "server", 2)]),
        None
    );
    let with_key = |value| [pos(), template("server", "{{ key `config/port` }}"), key(value)];
    assert_eq!(untested_reason_with_tills_off(&with_key("1"), &with_key("2")), None);
}

#[test]
fn a_site_reports_a_removed_definition_as_untested_while_the_affected_nodes_are_absent() {
    assert_eq!(untested_reason_with_tills_off(&[service("pos", "till", 1)], &[]), absent_tills_reason());
}

#[test]
fn a_site_reports_a_changed_key_as_untested_while_nodes_that_may_read_the_key_are_absent() {
    for reader in
        [template("till", "{{ key `config/port` }}"), template("till", "{{ key $k }}"), service("pos", "till", 1)]
    {
        let untested = untested_reason_with_tills_off(&[reader.clone(), key("1")], &[reader.clone(), key("2")]);
        assert_eq!(untested, absent_tills_reason(), "{reader:?}");
    }
    let other = || template("till", "{{ key `config/other` }}");
    assert_eq!(untested_reason_with_tills_off(&[other(), key("1")], &[other(), key("2")]), None);
}

#[test]
fn a_site_reports_a_changed_plugin_file_as_untested_while_nodes_with_the_plugin_are_absent() {
    let with_file = |content: &str| {
        [
            definition(ItemKind::Plugin, "probe", "*", json!({})),
            definition(ItemKind::Service, "pos", "till", json!({ "checks": [{ "plugin": "probe" }] })),
            (ItemKind::PluginFile, "probe", content.to_owned()),
        ]
    };
    assert_eq!(untested_reason_with_tills_off(&with_file("one"), &with_file("two")), absent_tills_reason());
}

#[test]
fn a_site_reports_a_revision_as_untested_if_the_only_change_selects_no_node() {
    let no_kiosk = Some(Untested { selector: "role=kiosk".into(), are_nodes_absent: false });
    assert_eq!(untested_reason_with_tills_off(&[], &[service("menu", "kiosk", 1)]), no_kiosk);
    assert_eq!(untested_reason_with_tills_off(&[], &[service("menu", "kiosk", 1), service("db", "server", 1)]), None);
}

#[test]
fn a_site_reports_departed_nodes_and_node_labels_and_selectors_without_running_nodes() {
    let role = |role: &str| Labels::from([("role".into(), role.into())]);
    let mut shop = Shop::new();
    shop.shut_down("till-1");
    shop.unplug("till-2");
    shop.apply(1, &[service("menu", "kiosk", 1), service("pos", "till", 1), service("db", "server", 1)]);
    let evidence = shop.evidence();
    assert_eq!(evidence.idle_selectors(), [role("kiosk"), role("till")]);
    assert_eq!(evidence.departed_nodes(|_| true), ["till-1"]);
    assert_eq!(["till", "kiosk"].map(|name| evidence.node_labels(|_| true).may_match(&role(name))), [true, false]);
    assert_eq!((evidence.departed_nodes(|_| false), evidence.node_labels(|_| false)), Default::default());
}

#[test]
fn a_site_still_reports_a_change_as_untested_after_the_same_revision_gains_another_item() {
    let mut shop = Shop::new();
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down(name));
    shop.apply(1, &[service("pos", "till", 1)]);
    shop.apply(1, &[service("pos", "till", 1), service("db", "server", 1)]);
    assert_eq!(shop.evidence().untested(), absent_tills_reason());
}

#[test]
fn a_node_failure_is_blamed_on_a_change_only_if_the_change_could_have_caused_it() {
    for (item, affected, possibly_affected) in
        [(service("pos", "till", 1), 1, 0), (key("1"), 0, 1), (service("db", "server", 1), 0, 0)]
    {
        let mut shop = Shop::new();
        shop.unplug("till-1");
        shop.apply(1, &[item]);
        shop.unplug("till-2");
        assert_eq!(shop.evidence().failed_nodes(2), FailedNodes { total: 2, affected, possibly_affected });
    }
}

#[test]
fn a_change_is_reported_as_failing_only_if_it_works_on_none_of_its_nodes() {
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
        let mut shop = Shop::new();
        shop.apply(1, std::slice::from_ref(&changed));
        for instance @ (till, service) in all {
            shop.set_health(
                till,
                service,
                if failing.contains(&instance) { Status::Critical } else { Status::Passing },
            );
            shop.settle(till, Vec::new());
        }
        assert_eq!(shop.reported_failing_change().as_deref(), expected, "{changed:?} with {failing:?}");
    }
}

#[test]
fn a_template_error_is_blamed_on_a_revision_only_if_the_revision_affects_the_template() {
    let failure = Some("template /etc/app.conf is failing");
    for (contents, detail, expected) in [
        ("{{ key `config/port` }}", "the command failed", failure),
        ("{{ key `config/port` }}", report::FILE_RESTORED_NOTICE, None),
        ("{{ key `config/other` }}", "the command failed", None),
    ] {
        let mut shop = Shop::new();
        shop.apply(1, &[template("server", contents), key("1")]);
        shop.apply(2, &[template("server", contents), key("2")]);
        let (node, name, detail) = ("box".into(), "/etc/app.conf".into(), detail.into());
        shop.settle("box", vec![Problem { kind: ProblemKind::Template, node, service: String::new(), name, detail }]);
        assert_eq!(shop.reported_failing_change().as_deref(), expected, "{contents}");
    }
}

#[test]
fn a_departed_node_is_forgotten_after_30_days_of_valid_clock_time() {
    let mut shop = Shop::new();
    ["till-1", "till-2"].into_iter().for_each(|name| shop.shut_down(name));
    for (now_ms, is_remembered) in
        [(0, true), (NOW_MS, true), (NOW_MS + 29 * DAY_MS, true), (NOW_MS + 30 * DAY_MS, false)]
    {
        shop.remember_nodes(now_ms);
        assert_eq!(shop.evidence().has_absent_nodes(), is_remembered, "{now_ms}");
    }
}

#[test]
fn a_site_reports_a_release_as_untested_if_all_nodes_of_one_kind_are_absent() {
    let mut shop = Shop::new();
    shop.apply(1, &[(ItemKind::Key, crate::fleet::release::Part::Agent.key(), "{}".to_owned())]);
    shop.unplug("till-1");
    assert_eq!(shop.evidence().untested(), None);
    shop.unplug("till-2");
    assert!(shop.evidence().untested().is_some_and(|untested| untested.are_nodes_absent));
    assert_eq!(shop.evidence().failed_nodes(2).affected, 2);
}
