//! Tests that compare views with direct reads, and tests of the rules for answering requests from a view.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::rules::{Grant, ResourceKind, Rule};
use agent_core::acl::{Access, Authorize, DefaultPolicy as ByDefault, ResolvedToken, Resource};
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::catalog::TERMINATING_SERVICE_KIND;
use agent_core::state::tables::Status;
use agent_core::state::test_harness::{StateHarness, health_check, node, node_with_id, registration, service};
use agent_core::state::{Command, State};
use agent_mesh_rules::Entry;
use proptest::prelude::*;

use super::cache_control::CacheControl;
use super::publisher::{Publisher, SUBJECTS_MAX, VERSIONS_MAX};
use super::status::{QueryAction, SubscriptionState, SubscriptionStatus, ViewQuery};
use super::view::{UpdateError, View};
use super::*;
use crate::listing::{CatalogListing, DistanceOrder};

type Token = Option<Arc<ResolvedToken>>;

/// A token that may read everything except one node or service.
fn token_with_deny_rule(kind: ResourceKind, name: &str) -> Token {
    Some(Arc::new(ResolvedToken::new(vec![Rule::exact(kind, name, Grant::Deny)], ByDefault::Allow, "accessor")))
}

struct Caller(Token, AtomicBool);

impl Authorize for Caller {
    fn allows(&self, access: Access, resource: Resource<'_>) -> bool {
        let allows = self.0.as_ref().is_none_or(|token| token.rights.allows(access, resource));
        self.1.fetch_or(!allows, Ordering::Relaxed);
        allows
    }
}

/// Reads the subscribed instances directly from the state. Returns the index, the instances, and whether ACLs filtered
/// out any instance.
fn read_directly_from_state(state: &State, subject: &Subject, token: &Token) -> (Index, Vec<InstanceRecords>, bool) {
    let caller = Caller(token.clone(), AtomicBool::new(false));
    let listing = CatalogListing {
        datacenter: "dc1".to_owned(),
        filter: Filter::compile(RecordKind::Health, "").unwrap(),
        near: DistanceOrder::default(),
        node_meta: BTreeMap::new(),
        tags: Vec::new(),
        passing: false,
        authorizer: &caller,
    };
    let found = match subject {
        Subject::Service(name) => listing.health_instances(state, name),
        Subject::Connect(name) => listing.mesh_health_instances(state, name),
    };
    (found.index, found.value.iter().map(InstanceRecords::from).collect(), caller.1.load(Ordering::Relaxed))
}

struct Subscriber {
    subject: Subject,
    view: Option<View>,
}

impl Subscriber {
    fn for_web_service() -> Subscriber {
        Subscriber { subject: Subject::Service("web".to_owned()), view: None }
    }

    fn fetch(&self, publisher: &mut Publisher, state: &State, token: &Token) -> Update {
        let poll =
            PollRequest { subject: self.subject.clone(), cursor: self.view.as_ref().map(|view| view.cursor.clone()) };
        publisher.plan_update(Instant::START, Arc::new(state.clone()), poll, token.clone()).compute_update(false)
    }

    /// Polls once, and compares the resulting view with a direct read.
    fn poll(&mut self, publisher: &mut Publisher, state: &State, token: &Token) -> Update {
        let mut update = self.fetch(publisher, state, token);
        let view = match View::with_update_applied(self.view.as_ref(), &self.subject, update.clone(), usize::MAX) {
            // With a terminating gateway, the view can legitimately diverge. A server that cannot compute a delta
            // resends only the instances whose node has changed. However, a gateway can start to serve the service
            // without any change to its node. Recover by requesting a snapshot.
            Err(UpdateError::Diverged)
                if state
                    .instances
                    .values()
                    .flat_map(|all| all.iter())
                    .any(|one| one.service.kind == TERMINATING_SERVICE_KIND) =>
            {
                self.view = None;
                update = self.fetch(publisher, state, token);
                View::with_update_applied(None, &self.subject, update.clone(), usize::MAX).unwrap()
            }
            view => view.unwrap(),
        };
        let (index, instances, _) = read_directly_from_state(&view.state, &self.subject, &None);
        assert_eq!((index, instances, view.cursor.is_filtered), read_directly_from_state(state, &self.subject, token));
        assert_eq!(view.state.nodes.is_empty(), view.memory_bytes() == 0);
        self.view = Some(view);
        update
    }
}

fn command() -> impl Strategy<Value = Command> {
    let pick = |texts: &'static [&'static str]| prop::sample::select(texts);
    let nodes = || pick(&["a", "A", "b", "c"]);
    let instance =
        (pick(&["i1", "i2"]), pick(&["web", "Web", "db", "proxy"]), pick(&["", "web", "db", "native", "gateway"]));
    let instance = instance.prop_map(|(id, name, mesh)| match mesh {
        "" | "native" => Service { connect_native: mesh == "native", ..service(id, name) },
        "gateway" => Service { kind: TERMINATING_SERVICE_KIND.to_owned(), ..service(id, name) },
        destination => Service {
            kind: "connect-proxy".to_owned(),
            proxy_json: format!(r#"{{"DestinationServiceName":"{destination}"}}"#),
            ..service(id, name)
        },
    });
    let checks = (pick(&["c1", "c2"]), pick(&["", "i1", "i2"]), any::<bool>())
        .prop_map(|(id, of, passes)| health_check(id, of, if passes { Status::Passing } else { Status::Critical }));
    let host = (nodes(), prop::option::of(prop::sample::select(vec!['x', 'y'])))
        .prop_map(|(name, id)| id.map_or_else(|| node(name), |id| node_with_id(name, id)));
    let register = (host, prop::option::of(instance), prop::collection::vec(checks, 0..3))
        .prop_map(|(node, service, checks)| Command::Register(registration(node, service, checks).into()));
    let deregister = (nodes(), prop::option::of(pick(&["i1", "i2"])), prop::option::of(pick(&["c1", "c2"])));
    let deregister = deregister.prop_map(|(node, service, check)| Command::Deregister {
        node: node.to_owned(),
        service_id: service.map(str::to_owned),
        check_id: check.map(str::to_owned),
    });
    let link = (pick(&["db", "proxy"]), pick(&["web", "*", "db", ""])).prop_map(|(name, linked)| {
        let written = serde_json::json!({"Kind": TERMINATING_SERVICE_KIND, "Name": name, "Services": {"Name": linked}});
        let entry = Entry::decode(&written).expect("a well-formed entry");
        Command::Documents(vec![if linked.is_empty() { entry.delete_op(None) } else { entry.put_op(None) }])
    });
    prop_oneof![6 => register, 2 => deregister, 1 => link]
}

proptest! {
    #[test]
    fn the_view_of_a_subscriber_always_equals_a_direct_read_of_the_state(steps in prop::collection::vec((command(), 0..16u8), 1..60), first in 0..4usize) {
        let tokens = [None, token_with_deny_rule(ResourceKind::Node, "a"), token_with_deny_rule(ResourceKind::Service, "proxy"), token_with_deny_rule(ResourceKind::Service, "web")];
        let mut trial = StateHarness::new();
        let mut servers = [Publisher::new(1), Publisher::new(2)];
        let mut subscribers = [false, true].map(|connect| Subscriber { subject: Subject::new("web", connect).unwrap(), view: None });
        let mut server = 0;
        let mut token = first;
        for (command, event) in steps {
            trial.apply(command);
            match event {
                0..=3 => continue,
                4 | 5 => server = 1 - server,
                6 => token = (token + 1) % tokens.len(),
                _ => {}
            }
            for subscriber in &mut subscribers {
                subscriber.poll(&mut servers[server], &trial.state, &tokens[token]);
            }
        }
    }
}

fn register_web_with_status(trial: &mut StateHarness, name: &str, status: Status) {
    trial.register_successfully(registration(
        node(name),
        Some(service("web", "web")),
        vec![health_check("alive", "web", status)],
    ));
}

fn state_with_instances(count: usize) -> StateHarness {
    let mut trial = StateHarness::new();
    (0..count).for_each(|number| register_web_with_status(&mut trial, &format!("n{number}"), Status::Passing));
    trial
}

#[test]
fn an_update_contains_only_the_changed_instances_even_after_a_switch_of_servers() {
    let mut trial = state_with_instances(50);
    let mut publisher = Publisher::new(1);
    let mut subscriber = Subscriber::for_web_service();
    assert_eq!(subscriber.poll(&mut publisher, &trial.state, &None).instances.len(), 50);
    for status in [Status::Warning, Status::Critical] {
        register_web_with_status(&mut trial, "n7", status);
    }
    trial.deregister("n8", None, None);

    let merged = subscriber.poll(&mut publisher, &trial.state, &None);
    assert_eq!(
        (merged.base, merged.instances.len()),
        (UpdateBase::Delta { removed: vec![("n8".into(), "web".into())] }, 1)
    );

    register_web_with_status(&mut trial, "n9", Status::Critical);
    trial.deregister("n10", None, None);
    assert_eq!(subscriber.poll(&mut Publisher::new(2), &trial.state, &None).instances.len(), 1);
}

#[test]
fn an_update_does_not_reveal_an_instance_that_the_token_cannot_read() {
    let mut trial = state_with_instances(3);
    let mut publisher = Publisher::new(1);
    let mut subscriber = Subscriber::for_web_service();
    let token = token_with_deny_rule(ResourceKind::Node, "n1");
    assert!(subscriber.poll(&mut publisher, &trial.state, &token).cursor.is_filtered);
    trial.deregister("n1", None, None);
    let update = subscriber.poll(&mut publisher, &trial.state, &token);
    assert_eq!((update.base, update.instances), (UpdateBase::Delta { removed: Vec::new() }, Vec::new()));
}

#[test]
fn a_subscriber_detects_when_its_view_diverges_from_the_state_of_the_servers() {
    let mut lost = state_with_instances(2);
    let mut other = state_with_instances(2);
    let mut subscriber = Subscriber::for_web_service();
    register_web_with_status(&mut lost, "n0", Status::Warning);
    subscriber.poll(&mut Publisher::new(1), &lost.state, &None);
    assert_eq!(subscriber.fetch(&mut Publisher::new(2), &other.state, &None).base, UpdateBase::Empty);

    register_web_with_status(&mut other, "n0", Status::Critical);
    let update = subscriber.fetch(&mut Publisher::new(2), &other.state, &None);
    let result = View::with_update_applied(subscriber.view.as_ref(), &subscriber.subject, update, usize::MAX);
    assert_eq!(result.err(), Some(UpdateError::Diverged));
}

#[test]
fn an_oversized_update_or_an_update_for_another_service_is_rejected() {
    let subscriber = Subscriber::for_web_service();
    let update = subscriber.fetch(&mut Publisher::new(1), &state_with_instances(10).state, &None);
    let error =
        |subject: &Subject, bytes_max| View::with_update_applied(None, subject, update.clone(), bytes_max).err();
    assert_eq!(error(&subscriber.subject, 4096), Some(UpdateError::TooLarge));
    assert_eq!(error(&Subject::Service("db".to_owned()), usize::MAX), Some(UpdateError::Invalid));
}

#[test]
fn a_server_remembers_a_limited_number_of_subscribed_services_and_their_versions() {
    let mut trial = state_with_instances(1);
    let mut publisher = Publisher::new(1);
    let mut subscriber = Subscriber::for_web_service();
    subscriber.poll(&mut publisher, &trial.state, &None);
    for number in 0..=VERSIONS_MAX {
        register_web_with_status(&mut trial, "n0", [Status::Critical, Status::Passing][number % 2]);
        publisher.latest_version(Instant::START, &trial.state, &subscriber.subject);
    }
    assert!(matches!(subscriber.poll(&mut publisher, &trial.state, &None).base, UpdateBase::Resume { .. }));

    for number in 0..SUBJECTS_MAX + 10 {
        publisher.latest_version(Instant::START, &trial.state, &Subject::Service(number.to_string()));
    }
    assert_eq!(publisher.subject_count(), SUBJECTS_MAX);
    publisher.evict_expired(Instant::START + Duration::from_secs(3600));
    assert_eq!(publisher.subject_count(), 0);
}

#[test]
fn while_a_subscription_is_down_its_view_answers_only_queries_that_allow_cached_data() {
    let at = |seconds| Instant::START + Duration::from_secs(seconds);
    let blocking = ViewQuery { index: 5, accepts_outdated: false, is_due: false, is_impatient: false };
    let cached = ViewQuery { index: 0, accepts_outdated: true, ..blocking };
    let mut status = SubscriptionStatus::new(at(0));
    assert_eq!(status.action_for_query(None, cached), QueryAction::Wait);
    assert_eq!(status.action_for_query(None, ViewQuery { is_impatient: true, ..cached }), QueryAction::Forward);

    status.record_update(at(1));
    let decisions = [4, 5, 6].map(|index| status.action_for_query(Some(index), blocking));
    assert_eq!(decisions, [QueryAction::Forward, QueryAction::Wait, QueryAction::Serve]);
    assert_eq!(status.action_for_query(Some(5), ViewQuery { is_due: true, ..blocking }), QueryAction::Serve);
    assert_eq!(status.view_age(at(100)), Duration::ZERO);

    status.record_failed_poll(at(100));
    assert_eq!(status.action_for_query(Some(6), blocking), QueryAction::Wait);
    status.record_failed_poll(at(101));
    assert_eq!(
        [blocking, cached].map(|query| status.action_for_query(Some(6), query)),
        [QueryAction::Forward, QueryAction::Serve]
    );
    assert_eq!((status.link, status.view_age(at(110))), (SubscriptionState::Down, Duration::from_secs(25)));
}

#[test]
fn cache_control_limits_the_age_of_a_cached_response() {
    let at_65_s = |header| {
        let control = CacheControl::parse(header)?;
        let age = Duration::from_secs(65);
        Some((control.is_fresh(age), control.allows_stale_on_error(age)))
    };
    assert_eq!(at_65_s("no-transform"), Some((true, false)));
    assert_eq!(at_65_s("Max-Age=100"), Some((true, false)));
    assert_eq!(at_65_s("max-age=30"), Some((false, false)));
    assert_eq!(at_65_s("max-age=30 stale-if-error=259200"), Some((false, true)));
    assert_eq!(at_65_s("must-revalidate, max-age=100, stale-if-error=60"), Some((false, false)));
    for invalid in ["max-age", "max-age=soon", "max-age=-1", "stale-if-error=inf"] {
        assert_eq!(at_65_s(invalid), None, "{invalid}");
    }
}
