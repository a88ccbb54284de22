//! The limits and the lifetime of views, on virtual time and without servers.

use agent_query_rules::subscription::cache_control::CACHE_TTL;
use agent_runtime::telemetry::NamingConfig;
use tokio::time::sleep;

use super::*;
use crate::acl::AccessControl;
use crate::client::Servers;
use crate::rpc::{PeerIdentity, Pool};

/// Returns a set of views with capacity for `count_max` views, and a function that subscribes to a service.
fn views_with_capacity(count_max: usize) -> (Arc<Views>, impl Fn(&str) -> Option<Subscription>) {
    let env = Env::real();
    let identity =
        PeerIdentity { datacenter: "dc1".into(), node: "c1".into(), cluster: Arc::new(|| None), tls: Arc::default() };
    let metrics = Arc::new(Metrics::new(env.clock.clone(), NamingConfig::default(), &[]));
    let pool = Pool::new(env.clone(), identity);
    let access = AccessControl::with_acls_disabled(env.clone());
    let upstream = Upstream::Servers(Servers::new(env.clone(), pool, Arc::clone(&metrics), access, Duration::ZERO, 0));
    let views = Views::new(env, metrics, "c1", count_max * ESTIMATED_BYTES_PER_VIEW, Default::default());
    (Arc::clone(&views), move |name: &str| {
        let source = ViewSource::Instances(Subject::Service(name.to_owned()));
        views.subscribe(
            ViewKey { datacenter: String::new(), source, token: String::new(), local_permissions: None },
            &upstream,
        )
    })
}

#[tokio::test(start_paused = true)]
async fn a_view_is_evicted_from_a_full_cache_only_if_it_has_no_subscriber() {
    let (views, subscribe) = views_with_capacity(2);
    let first = subscribe("a").unwrap();
    let second = subscribe("b").unwrap();
    assert!(subscribe("c").is_none() && subscribe("a").is_some());
    drop(second);
    assert!(subscribe("c").is_some());
    assert!(first.with_view_slot(|_| ()).is_some());
    assert_eq!(views.table().slots.len(), 2);

    views.close();
    assert!(first.with_view_slot(|_| ()).is_none() && subscribe("a").is_none());
}

#[tokio::test(start_paused = true)]
async fn an_unused_view_stops_polling_and_then_expires() {
    let (views, subscribe) = views_with_capacity(2);
    let polling_and_idle = || (views.stats().disconnected, views.stats().idle);
    let past_linger = Duration::from_secs(11 * 60);
    let subscription = subscribe("a");
    sleep(past_linger).await;
    assert_eq!(polling_and_idle(), (1, 0));
    drop(subscription);
    sleep(past_linger).await;
    assert_eq!(polling_and_idle(), (0, 1));

    drop(subscribe("a"));
    assert_eq!(polling_and_idle(), (1, 0));
    sleep(past_linger + CACHE_TTL).await;
    assert!(views.table().slots.is_empty());
}

#[tokio::test(start_paused = true)]
async fn queries_for_nonexistent_names_do_not_evict_populated_views() {
    let (_views, subscribe) = views_with_capacity(4);
    let fill = |name: &str, body: &'static str| {
        let response = agent_http::message::Response::text(hyper::StatusCode::OK, body);
        let data = ViewData::Response(CachedResponse::from_buffered_response(&response).unwrap());
        let contents = Arc::new(ViewContents { data, index: 1, expires_ms: None });
        let subscription = subscribe(name).unwrap();
        subscription.views.table().bytes += contents.size_bytes();
        subscription.with_view_slot(|slot| slot.contents = Some(contents));
    };
    fill("web", "[{}]");
    for number in 0..400 {
        sleep(Duration::from_millis(1)).await;
        fill(&format!("typo-{number}"), "[]");
    }
    assert!(subscribe("web").unwrap().has_contents());
}
