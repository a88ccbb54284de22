//! Checks that a list from the cache, or one built from reused batches, equals the same list encoded from scratch. Also
//! counts the work that a change causes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use agent_core::acl::rules::{RuleSyntax, parse};
use agent_core::acl::{Access, Authorize, ResolvedToken, Resource};
use agent_core::filter::{Filter, RecordKind};
use agent_core::split_mix::SplitMix64;
use agent_core::state::catalog::Register;
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::tables::{Check, Node, Service, Status};
use agent_core::state::{Command, Proposal, apply};
use agent_http::message::json;
use agent_query_rules::listing::{CatalogListing, DistanceOrder};
use futures_util::FutureExt;
use futures_util::future::join_all;
use hyper::Method;
use hyper::header::HeaderMap;

use super::*;
use crate::catalog::list::{CatalogList, ListKind};
use crate::kv::KvView;
use crate::tests::{ApiFixture, fixture_without_catalog_sync, get, send};
use crate::view::{CatalogServiceView, CheckView, HealthView, NodeView};

const RULES: &str = r#"node_prefix "" { policy = "read" } node "n7" { policy = "deny" }
    service_prefix "" { policy = "read" } service "s3" { policy = "deny" }"#;

pub(super) fn request(uri: &str, rules: Option<&str>) -> Request {
    let mut request = Request::new(Method::GET, &uri.parse().unwrap(), &HeaderMap::new(), Bytes::new(), None).unwrap();
    let resolve = |rules| ResolvedToken::new(parse(rules, RuleSyntax::Current).unwrap(), DENY, "accessor").into();
    request.authorizer.restrict_to_permissions(Ok(rules.map(resolve)));
    request
}

const DENY: agent_core::acl::DefaultPolicy = agent_core::acl::DefaultPolicy::Deny;

fn unfiltered_listing(authorizer: &(dyn Authorize + Sync)) -> CatalogListing<'_> {
    let filter = Filter::default();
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

fn apply_command(state: &mut Arc<State>, command: Command) {
    let index = state.index + 1;
    apply(Arc::make_mut(state), index, &Proposal { id: index.into(), now_ms: 0, command });
}

fn register_command(node: usize, id: &str, name: &str, variant: usize) -> Command {
    let meta = [("rack".to_owned(), (variant / 6 % 2).to_string())].into();
    let tags = vec![format!("<t{}>", variant / 3 % 2)].into();
    let status = [Status::Passing, Status::Warning, Status::Critical][variant % 3];
    let service_id = if variant % 5 == 4 { "" } else { id };
    Command::Register(Box::new(Register {
        node: Node { name: format!("n{node}"), meta, ..Node::default() },
        service: Some(Service { id: id.into(), name: name.into(), tags, ..Service::default() }),
        checks: vec![Check { id: format!("c{id}"), service_id: service_id.into(), status, ..Check::default() }],
        skip_node_update: false,
    }))
}

fn random_change(random: &mut SplitMix64) -> Command {
    let node = random.next_below(50);
    let id = random.next_below(2).to_string();
    let name = if id == "0" {
        ["web", "web", "WEB"][random.next_below(3)].to_owned()
    } else {
        format!("s{}", random.next_below(40))
    };
    match random.next_below(12) {
        0 => Command::Deregister { node: format!("n{node}"), service_id: None, check_id: None },
        1 => Command::Deregister { node: format!("n{node}"), service_id: Some(id), check_id: None },
        _ => register_command(node, &id, &name, random.next_below(60)),
    }
}

/// Selects the whole list and encodes it in one piece.
fn encode_directly(CatalogList { subject, listing }: &CatalogList<'_>, state: &State, pretty: bool) -> Vec<u8> {
    let checks =
        |found: Vec<Arc<Check>>| json::encode(&Vec::from_iter(found.iter().map(|one| CheckView::new(one))), pretty);
    match subject {
        ListKind::Nodes => json::encode(
            &Vec::from_iter(listing.nodes(state).value.iter().map(|one| NodeView::new(one, "dc1"))),
            pretty,
        ),
        ListKind::Instances(name) | ListKind::MeshInstances(name) => {
            let found = listing.instances(state, name).value;
            json::encode(&Vec::from_iter(found.iter().map(|one| CatalogServiceView::new(one, "dc1"))), pretty)
        }
        ListKind::Health(name) | ListKind::MeshHealth(name) => {
            let found = listing.health_instances(state, name).value;
            json::encode(&Vec::from_iter(found.iter().map(|one| HealthView::new(one, "dc1"))), pretty)
        }
        ListKind::ServiceChecks(name) => checks(listing.service_checks(state, name).value),
        ListKind::ChecksInState(word) => checks(listing.checks_in_state(state, word).value),
        ListKind::Services => {
            let can_read = |resource: Resource<'_>| listing.authorizer.allows(Access::Read, resource);
            let mut found: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
            for service in state.services.values().filter(|service| can_read(Resource::Service(&service.name))) {
                let has_meta = listing.node_meta.is_empty() || state.nodes[&service.node].meta == listing.node_meta;
                let has_tags = listing.tags.is_empty() || service.tags.iter().any(|tag| tag == "<t1>");
                let selects_all = listing.node_meta.is_empty() && listing.tags.is_empty();
                if selects_all || can_read(Resource::Node(&service.node)) && has_meta && has_tags {
                    found.entry(&service.name).or_default().extend(service.tags.iter());
                }
            }
            json::encode(&found, pretty)
        }
    }
}

fn catalog_list<'a>(request: &'a Request, subject: &ListKind, variant: usize) -> CatalogList<'a> {
    let mut listing = unfiltered_listing(&request.authorizer);
    match variant {
        1 => {
            listing.tags = vec!["<T1>".into()];
            // The list of service names rejects `passing`.
            listing.passing = !matches!(subject, ListKind::Services);
        }
        2 => listing.node_meta = [("rack".to_owned(), "1".to_owned())].into(),
        3 if matches!(subject, ListKind::Health(_)) => {
            listing.filter =
                Filter::compile(RecordKind::Health, r#"Node.Node matches "^n1" and Checks.Status == warning"#).unwrap();
        }
        3 => listing.near = DistanceOrder::new("n9", Vec::<(&str, _)>::new()),
        _ => {}
    }
    CatalogList { subject: subject.clone(), listing }
}

async fn list_body(cache: &ListCache, request: &Request, query: &dyn ListQuery, state: &Arc<State>) -> Bytes {
    let found = cache
        .get_or_encode(request, query, request.has_parameter("pretty"), query.index(state), &|| Arc::clone(state))
        .await
        .expect("enough memory");
    assert_eq!(found.index, query.index(state));
    found.value
}

#[tokio::test]
async fn cached_catalog_lists_equal_freshly_encoded_lists() {
    let web = "web".to_owned();
    let any = "any".to_owned();
    let critical = "critical".to_owned();
    let of_service = [ListKind::Instances, ListKind::Health, ListKind::ServiceChecks].map(|of| of(web.clone()));
    let others = [ListKind::Nodes, ListKind::Services, ListKind::ChecksInState(any), ListKind::ChecksInState(critical)];
    let subjects = [&of_service[..], &others].concat();
    let cache = ListCache::new(8 << 20);
    let mut state = Arc::default();
    let mut random = SplitMix64::new(1);
    let mut filtered = BTreeSet::new();
    for round in 0..60 {
        for (number, subject) in subjects.iter().enumerate() {
            for (variant, rules, pretty) in
                (0..4).flat_map(|variant| [(variant, None, false), (variant, Some(RULES), variant % 2 == 0)])
            {
                let uri = format!("/{number}/{variant}{}", if pretty { "?pretty" } else { "" });
                let direct = request(&uri, rules);
                let expected = encode_directly(&catalog_list(&direct, subject, variant), &state, pretty);
                // The second request is answered from the cache.
                for request in [request(&uri, rules), request(&uri, rules)] {
                    let found = list_body(&cache, &request, &catalog_list(&request, subject, variant), &state).await;
                    assert_eq!(str::from_utf8(&found), str::from_utf8(&expected), "{subject:?} {uri} in round {round}");
                    assert_eq!(
                        request.authorizer.was_access_denied(),
                        direct.authorizer.was_access_denied(),
                        "{subject:?} {uri}"
                    );
                }
                filtered.extend(rules.map(|_| (number, direct.authorizer.was_access_denied())));
            }
        }
        (0..if round == 1 { 150 } else { 1 + round % 3 })
            .for_each(|_| apply_command(&mut state, random_change(&mut random)));
    }
    assert_eq!(filtered.len(), 2 * subjects.len(), "each list was both filtered and complete");
}

#[tokio::test(start_paused = true)]
async fn cached_key_lists_equal_freshly_encoded_lists() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let crate::Api::Server(server) = &*api else { panic!("expected a server") };
    let mut random = SplitMix64::new(2);
    for round in 0..200 {
        let key =
            format!("{}/{}/{}", ["a", "b", "b", "c"][random.next_below(4)], random.next_below(5), random.next_below(9));
        let value = vec![round; if random.next_below(30) == 0 { 70_000 } else { 9 }].into();
        let op =
            if random.next_below(5) == 0 { KvOp::Delete { key } } else { KvOp::Set(KvWrite { key, value, flags: 0 }) };
        server.write(Command::Kv(op)).await.unwrap();
        let state = server.store.snapshot();
        let pretty = round % 20 == 0;
        let entries = state.kv_list("b/").value;
        let names = state.kv_keys("b/", "/").value;
        let entries = json::encode(&Vec::from_iter(entries.iter().map(|entry| KvView::new(entry))), pretty);
        for (query, expected) in [("recurse", entries), ("keys&separator=/", json::encode(&names, pretty))] {
            let found =
                get(Arc::clone(&api), format!("/v1/kv/b/?{query}{}", if pretty { "&pretty" } else { "" })).await;
            assert!(
                if names.is_empty() { found.status == 404 } else { found.body_bytes() == expected },
                "{query} {round}"
            );
        }
    }
}

#[tokio::test]
async fn the_ui_overview_of_a_large_catalog_shows_newly_registered_services() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let crate::Api::Server(server) = &*api else { panic!("expected a server") };
    let writes = join_all((0..300).map(|node| server.write(register_command(node, "web", "web", 0)))).await;
    assert!(writes.iter().all(Result::is_ok));
    for name in ["first-service", "second-service"] {
        server.write(register_command(1, "other", name, 0)).await.unwrap();
        let overview = send(&api, Method::GET, "/v1/internal/ui/overview", &[], b"").await;
        assert!(String::from_utf8_lossy(overview.body_bytes()).contains(name));
    }
}

/// An authorizer that allows everything, and counts the instances that it is asked to check.
#[derive(Default)]
struct CountingAuthorizer(AtomicUsize);

impl Authorize for CountingAuthorizer {
    fn allows(&self, _: Access, resource: Resource<'_>) -> bool {
        self.0.fetch_add(usize::from(matches!(resource, Resource::Node(_))), Ordering::Relaxed);
        true
    }
}

impl CountingAuthorizer {
    fn take_count(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }

    fn web_health_list(&self) -> CatalogList<'_> {
        CatalogList { subject: ListKind::Health("web".into()), listing: unfiltered_listing(self) }
    }
}

fn state_with_web_instances(instances: usize) -> Arc<State> {
    let mut state = Arc::default();
    (0..instances).for_each(|node| apply_command(&mut state, register_command(node, "web", "web", 0)));
    state
}

#[tokio::test]
async fn only_the_changed_part_of_a_list_is_reencoded_and_concurrent_requests_share_the_result() {
    let cache = ListCache::new(8 << 20);
    let request = request("/", None);
    let counting = CountingAuthorizer::default();
    let mut state = state_with_web_instances(1000);
    let list = counting.web_health_list();
    join_all((0..10).map(|_| list_body(&cache, &request, &list, &state))).await;
    assert_eq!(counting.take_count(), 1000);
    for node in [0, 500, 999, 1000] {
        apply_command(&mut state, register_command(node, "web", "web", 1));
        let bodies = join_all((0..10).map(|_| list_body(&cache, &request, &list, &state))).await;
        assert!((1..=100).contains(&counting.take_count()));
        assert!(bodies.iter().all(|body| body.as_ptr() == bodies[0].as_ptr()));
    }
    assert!(cache.lock().flights.is_empty());
}

#[tokio::test]
async fn a_list_is_encoded_once_for_concurrent_requests_even_if_it_is_too_large_to_cache() {
    let cache = ListCache::new(1000);
    let request = request("/", None);
    let counting = CountingAuthorizer::default();
    let state = state_with_web_instances(1000);
    let list = counting.web_health_list();
    join_all((0..10).map(|_| list_body(&cache, &request, &list, &state))).await;
    assert_eq!((counting.take_count(), cache.lock().bytes), (1000, 0));
}

#[tokio::test]
async fn only_large_lists_wait_for_a_permit_to_encode() {
    let cache = ListCache::new(8 << 20);
    let counting = CountingAuthorizer::default();
    let large = state_with_web_instances(1000);
    let small = state_with_web_instances(50);
    let list = counting.web_health_list();
    let requests = ["/0", "/1", "/2", "/small"].map(|path| request(path, None));
    let mut running: Vec<_> =
        requests[..3].iter().map(|request| Box::pin(list_body(&cache, request, &list, &large))).collect();
    for (round, number) in (0..2).flat_map(|round| (0..3).map(move |number| (round, number))) {
        assert!((&mut running[number]).now_or_never().is_none());
        let is_queued = round > 0 && number >= CONCURRENT_LARGE_LISTS_MAX;
        assert!(if is_queued { 0..1 } else { 1..300 }.contains(&counting.take_count()), "{round} {number}");
    }
    assert!(list_body(&cache, &requests[3], &list, &small).now_or_never().is_some());

    let queued = running.pop().unwrap();
    drop(running);
    assert!(queued.await == encode_directly(&list, &large, false), "canceled requests release their permits");
    assert!(cache.lock().flights.is_empty());
}

#[tokio::test]
async fn the_cache_is_bounded_and_evicts_the_oldest_list() {
    let cache = ListCache::new(100_000);
    let counting = CountingAuthorizer::default();
    let state = state_with_web_instances(20);
    for number in 0..50 {
        list_body(&cache, &request(&format!("/{number}"), None), &counting.web_health_list(), &state).await;
    }
    let is_cached = |path| cache.cached_list(&cache_key_with_permissions(&request(path, None))).is_some();
    assert_eq!(["/0", "/48", "/49"].map(is_cached), [false, true, true]);
    let entries = cache.lock();
    assert_eq!(entries.bytes, entries.lists.iter().map(|(key, (_, list))| entry_bytes(key, list)).sum::<usize>());
    assert!(entries.bytes <= 100_000 && entries.by_age.len() == entries.lists.len());
}
