//! Tests of result selection, ACL filtering and ordering.

use std::sync::atomic::{AtomicBool, Ordering};

use agent_core::filter::RecordKind;
use agent_core::state::test_harness::{StateHarness, health_check, node, registration, service};

use super::*;

/// A test authorizer that denies access to one resource. Like the authorizer of a real request, it records whether it
/// has denied access.
struct DenyResourceAuthorizer {
    resource: Resource<'static>,
    has_denied: AtomicBool,
}

impl Authorize for DenyResourceAuthorizer {
    fn allows(&self, _: Access, resource: Resource<'_>) -> bool {
        self.has_denied.fetch_or(resource == self.resource, Ordering::Relaxed);
        resource != self.resource
    }
}

fn authorizer_denying(resource: Resource<'static>) -> DenyResourceAuthorizer {
    DenyResourceAuthorizer { resource, has_denied: AtomicBool::new(false) }
}

fn listing_with_authorizer(authorizer: &DenyResourceAuthorizer) -> CatalogListing<'_> {
    let filter = Filter::compile(RecordKind::Health, "").unwrap();
    let near = DistanceOrder::default();
    CatalogListing {
        datacenter: "dc1".into(),
        filter,
        near,
        node_meta: [].into(),
        tags: vec![],
        passing: false,
        authorizer,
    }
}

fn meta_with_rack(name: &str) -> BTreeMap<String, String> {
    [("rack".to_owned(), name.to_owned())].into()
}

/// Returns a catalog in which `web` is passing on node `a` and warning on node `b`. Each node's name is reused as its
/// rack metadata and as the tag of its instance.
fn catalog_with_two_web_instances() -> StateHarness {
    let mut trial = StateHarness::new();
    for (name, status) in [("a", Status::Passing), ("b", Status::Warning)] {
        let web = Service { tags: vec![name.to_owned()].into(), ..service("web", "web") };
        let checks = vec![health_check("disk", "", Status::Passing), health_check("http", "web", status)];
        trial.register_successfully(registration(Node { meta: meta_with_rack(name), ..node(name) }, Some(web), checks));
    }
    trial
}

/// Returns four queries, which filter by `passing`, `tag`, `node-meta` and `filter` respectively. Each selects only the
/// instance on node `a`.
fn listings_for_each_criterion(authorizer: &DenyResourceAuthorizer) -> [CatalogListing<'_>; 4] {
    [
        CatalogListing { passing: true, ..listing_with_authorizer(authorizer) },
        CatalogListing { tags: vec!["a".into()], ..listing_with_authorizer(authorizer) },
        CatalogListing { node_meta: meta_with_rack("a"), ..listing_with_authorizer(authorizer) },
        CatalogListing {
            filter: Filter::compile(RecordKind::Health, "Node.Node == a").unwrap(),
            ..listing_with_authorizer(authorizer)
        },
    ]
}

#[test]
fn each_filter_of_a_health_query_excludes_non_matching_instances() {
    let state = catalog_with_two_web_instances().state;
    for listing in listings_for_each_criterion(&authorizer_denying(Resource::Acl)) {
        let found = listing.health_instances(&state, "web").value;
        assert_eq!(found.iter().map(|instance| &*instance.node.name).collect::<Vec<_>>(), ["a"]);
    }
}

#[test]
fn acl_filtering_does_not_reveal_whether_a_hidden_record_matches_the_query() {
    let state = catalog_with_two_web_instances().state;
    for authorizer in ["a", "b"].map(|name| authorizer_denying(Resource::Node(name))) {
        for listing in listings_for_each_criterion(&authorizer) {
            listing.health_instances(&state, "web");
            assert!(authorizer.has_denied.swap(false, Ordering::Relaxed));
        }
    }
}

#[test]
fn listing_a_record_requires_read_access_to_its_node_and_its_service() {
    let state = catalog_with_two_web_instances().state;
    let cases = [
        (Resource::Acl, [2, 2, 2, 2, 2, 4], Some(Some(1))),
        (Resource::Node("a"), [1, 1, 1, 1, 0, 2], None),
        (Resource::Service("web"), [2, 0, 0, 0, 1, 2], Some(None)),
    ];
    for (hidden, counts, services_on_a) in cases {
        let authorizer = authorizer_denying(hidden);
        let listing = listing_with_authorizer(&authorizer);
        let found = [
            listing.nodes(&state).value.len(),
            listing.instances(&state, "web").value.len(),
            listing.health_instances(&state, "web").value.len(),
            listing.service_checks(&state, "web").value.len(),
            listing.node_checks(&state, "a").value.len(),
            listing.checks_in_state(&state, "any").value.len(),
        ];
        let services = listing.node_services(&state, "a").value.map(|(_, services)| services.map(|list| list.len()));
        assert_eq!((found, services), (counts, services_on_a), "{hidden:?}");
    }
}

#[test]
fn filtering_checks_by_node_meta_uses_the_current_metadata_of_each_node() {
    let mut trial = catalog_with_two_web_instances();
    let authorizer = authorizer_denying(Resource::Acl);
    let listing = CatalogListing { node_meta: meta_with_rack("a"), ..listing_with_authorizer(&authorizer) };
    let before = listing.checks_in_state(&trial.state, "warning");
    trial.register_successfully(registration(Node { meta: meta_with_rack("a"), ..node("b") }, None, vec![]));
    let after = listing.checks_in_state(&trial.state, "warning");
    assert_eq!((before.value.len(), after.value.len()), (0, 1));
    assert!(after.index > before.index);
    assert!(listing.checks_in_state(&trial.state, "no-such-state").value.is_empty());
}

#[test]
fn sorting_by_distance_puts_the_origin_node_first_and_nodes_without_a_coordinate_last() {
    let at = |x: f64| Coordinate { vector: [x, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0], ..Coordinate::default() };
    let mut nodes = ["unknown", "a", "b", "C"];
    DistanceOrder::new("B", [("A", at(0.0)), ("b", at(0.3)), ("c", at(0.1))])
        .sort_nearest_first(&mut nodes, |node| node);
    assert_eq!(nodes, ["b", "C", "a", "unknown"]);
}
