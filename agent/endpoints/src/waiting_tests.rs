//! Tests of blocking queries in virtual time: wakeups, timeouts, and clients whose `?index` is from before the servers
//! lost data.

use std::sync::Arc;
use std::time::Duration;

use agent_core::level::{GATEWAYS_LEVEL, raise_level_command};
use agent_core::store::StateReadiness;
use hyper::Method;
use serde_json::json;

use super::Api;
use super::tests::{ApiFixture, fixture_without_catalog_sync, get, index_of, leaderless_api, put, send};

#[tokio::test(start_paused = true)]
async fn a_blocking_query_wakes_only_for_its_own_key() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = put(&api, "a", "1").await;
    let started = tokio::time::Instant::now();
    let waiting = tokio::spawn(get(Arc::clone(&api), format!("/v1/kv/a?wait=60s&index={index}")));
    tokio::time::sleep(Duration::from_secs(1)).await;
    put(&api, "b", "1").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    put(&api, "a", "2").await;

    let response = waiting.await.unwrap();

    assert_eq!(started.elapsed().as_secs(), 2);
    assert!(index_of(&response) > index);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_times_out_with_an_unchanged_index() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = put(&api, "a", "1").await;
    let started = tokio::time::Instant::now();

    let response = get(Arc::clone(&api), format!("/v1/kv/a?wait=16s&index={index}")).await;

    // Jitter extends the wait by up to 1/16, so that blocked clients do not all return together.
    assert!((16..=17).contains(&started.elapsed().as_secs()));
    assert_eq!(index_of(&response), index);
}

#[tokio::test(start_paused = true)]
async fn a_tiny_wait_time_is_honored_and_a_negative_wait_time_falls_back_to_the_default() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = put(&api, "a", "1").await;
    for (wait, seconds) in [("500us", 0), ("-1s", 300)] {
        let started = tokio::time::Instant::now();
        get(Arc::clone(&api), format!("/v1/kv/a?index={index}&wait={wait}")).await;
        assert!((seconds..=seconds + seconds / 16).contains(&started.elapsed().as_secs()), "{wait}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_catalog_query_is_not_woken_by_check_changes() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let register = async |with: &str| {
        let body = format!(r#"{{"Node":"n1","SkipNodeUpdate":true,{with}}}"#);
        assert_eq!(send(&api, Method::PUT, "/v1/catalog/register", &[], body.as_bytes()).await.body_bytes(), b"true");
    };
    for path in ["/v1/catalog/node/n1", "/v1/catalog/node-services/N1", "/v1/catalog/service/S"] {
        let index = index_of(&get(Arc::clone(&api), path.to_owned()).await);
        let started = tokio::time::Instant::now();
        let waiting = tokio::spawn(get(Arc::clone(&api), format!("{path}?index={index}")));
        tokio::time::sleep(Duration::from_secs(1)).await;
        register(&format!(r#""Check":{{"Name":"c","Notes":"{path}"}}"#)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        register(&format!(r#""Service":{{"Service":"s","Address":"{path}"}}"#)).await;

        let response = waiting.await.unwrap();

        assert_eq!(started.elapsed().as_secs(), 2);
        assert!(index_of(&response) > index);
    }
}

#[tokio::test(start_paused = true)]
async fn mesh_queries_return_only_for_changes_of_their_own_result() {
    for path in [
        "health/connect/web?",
        "catalog/connect/web?",
        "health/ingress/web?",
        "catalog/gateway-services/web-in?",
        "internal/connect/gateway/ingress-gateway/web-in?",
        "internal/connect/policy/web?",
        "connect/intentions/match?by=destination&name=web",
        "connect/intentions/match?by=source&name=web",
    ] {
        let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
        let Api::Server(server) = &*api else { unreachable!() };
        let raise = server.store.read(|state| raise_level_command(state, GATEWAYS_LEVEL));
        server.consensus.write(raise).await.unwrap();
        let add = async |name: &str| {
            let gateway = format!("{name}-in");
            let listener = json!({"Port": 80, "Services": [{"Name": name}]});
            let source = json!({"Name": name, "Action": "deny"});
            let instance = |service| json!({"Node": name, "Address": "127.0.0.1", "Service": service});
            for (to, body) in [
                ("/v1/config", json!({"Kind": "ingress-gateway", "Name": gateway, "Listeners": [listener]})),
                ("/v1/config", json!({"Kind": "service-intentions", "Name": name, "Sources": [source]})),
                ("/v1/catalog/register", instance(json!({"Service": name, "Connect": {"Native": true}}))),
                ("/v1/catalog/register", instance(json!({"Service": gateway, "Kind": "ingress-gateway", "Port": 80}))),
            ] {
                tokio::time::sleep(Duration::from_secs(1)).await;
                assert_eq!(send(&api, Method::PUT, to, &[], body.to_string().as_bytes()).await.body_bytes(), b"true");
            }
        };
        let before = get(Arc::clone(&api), format!("/v1/{path}")).await;
        let started = tokio::time::Instant::now();
        let waiting = tokio::spawn(get(Arc::clone(&api), format!("/v1/{path}&index={}", index_of(&before))));
        add("other").await;
        add("web").await;

        assert_ne!(waiting.await.unwrap().body_bytes(), before.body_bytes(), "{path}");
        assert!(started.elapsed().as_secs() < 10, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_for_a_missing_key_returns_the_key_once_it_is_created() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = index_of(&get(Arc::clone(&api), "/v1/kv/a".to_owned()).await);
    let waiting = tokio::spawn(get(Arc::clone(&api), format!("/v1/kv/a?index={index}")));
    tokio::time::sleep(Duration::from_secs(1)).await;
    put(&api, "a", "1").await;

    let response = waiting.await.unwrap();

    assert_eq!(response.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_on_an_unnormalized_path_wakes_when_the_normalized_key_changes() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    for path in ["/v1/kv//a/b?", "/v1/kv//a/?recurse", "/v1/kv/a//?keys"] {
        let index = index_of(&get(Arc::clone(&api), path.to_owned()).await);
        let waiting = tokio::spawn(get(Arc::clone(&api), format!("{path}&wait=60s&index={index}")));
        tokio::time::sleep(Duration::from_secs(1)).await;
        put(&api, "a/b", path).await;

        let response = waiting.await.unwrap();

        assert!(response.status.as_u16() == 200 && index_of(&response) > index, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_dropped_query_leaves_no_watch_behind() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let index = put(&api, "a", "1").await;
    let before = Arc::strong_count(&api);
    let waiting = tokio::spawn(get(Arc::clone(&api), format!("/v1/kv/a?index={index}")));
    tokio::time::sleep(Duration::from_secs(1)).await;

    waiting.abort();
    assert!(waiting.await.unwrap_err().is_cancelled());

    assert_eq!(Arc::strong_count(&api), before);
}

/// Endpoints that support blocking queries and work on a freshly started server.
const BLOCKING_PATHS: [&str; 12] = [
    "/v1/kv/a?",
    "/v1/kv/?recurse",
    "/v1/kv/?keys",
    "/v1/catalog/nodes?",
    "/v1/catalog/services?",
    "/v1/catalog/service/web?",
    "/v1/catalog/node/n1?",
    "/v1/health/service/web?",
    "/v1/health/state/any?",
    "/v1/session/list?",
    "/v1/event/list?",
    "/v1/coordinate/nodes?",
];

#[tokio::test(start_paused = true)]
async fn a_blocking_query_returns_within_a_second_if_its_index_is_ahead_of_the_server_index() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    put(&api, "a", "1").await;
    for path in BLOCKING_PATHS {
        for consistency in ["", "&stale", "&consistent"] {
            let started = tokio::time::Instant::now();
            let response = get(Arc::clone(&api), format!("{path}&wait=60s&index={}{consistency}", u64::MAX)).await;
            assert!(started.elapsed() <= Duration::from_secs(1), "{path}{consistency}: {:?}", started.elapsed());
            assert!(index_of(&response) < u64::MAX, "{path}{consistency}: the client learns that it has to start over");
            let is_paced = path.starts_with("/v1/event/") || started.elapsed() == Duration::from_secs(1);
            assert!(is_paced, "{path}{consistency}: whoever keeps to its index would ask all the time");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_ahead_of_a_leaderless_server_waits_until_its_timeout() {
    let api = leaderless_api().await;
    let Api::Server(server) = &*api else { unreachable!("the fixture is a server") };
    server.store.advance_readiness(StateReadiness::Ready);
    let started = tokio::time::Instant::now();
    get(Arc::clone(&api), "/v1/kv/a?stale&wait=40s&index=7".to_owned()).await;
    assert!((40..=42).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_server_without_data_rejects_stale_reads() {
    let response = get(leaderless_api().await, "/v1/kv/a?stale".to_owned()).await;
    assert_eq!(response.status.as_u16(), 500);
}
