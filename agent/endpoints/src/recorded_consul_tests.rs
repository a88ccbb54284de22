//! Replays request sequences recorded from Consul 1.8.7 (`tests/cases/http`) against the in-process API.
//!
//! Also has tests of blocking queries, which need virtual time.

use std::time::Duration;

use agent_core::level::{HIGHEST_SUPPORTED_LEVEL, raise_level_command};
use agent_http::message::{Request, Response};
use bytes::Bytes;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue};
use real::cases;
use serde_json::Value;

use super::tests::api_with_catalog_sync;
use super::{Api, respond_by_value};

#[tokio::test]
async fn http_responses_match_those_recorded_from_consul() {
    let mut differences = Vec::new();
    for file in cases::case_files("http", "json") {
        let api = api_with_catalog_sync().await;
        let Api::Server(server) = &*api else { unreachable!("it is a server's") };
        server
            .consensus
            .write(raise_level_command(&server.store.snapshot(), HIGHEST_SUPPORTED_LEVEL))
            .await
            .expect("it leads");
        differences.extend(cases::http::replay(&file, async |request| replay_request(&api, request).await).await);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_with_a_content_hash_returns_when_the_service_changes() {
    let api = api_with_catalog_sync().await;
    let register = |port: u16| Bytes::from(format!(r#"{{"Name":"web","Port":{port}}}"#));
    send_request(&api, "PUT /v1/agent/service/register", register(1)).await;
    let first = send_request(&api, "GET /v1/agent/service/web", Bytes::new()).await;
    let hash = first.headers["x-consul-contenthash"].to_str().expect("a hash").to_owned();

    let waiting = format!("GET /v1/agent/service/web?wait=10s&hash={hash}");
    let (second, _) = tokio::join!(send_request(&api, &waiting, Bytes::new()), async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        send_request(&api, "PUT /v1/agent/service/register", register(2)).await
    });

    let body: Value = serde_json::from_slice(second.body_bytes()).expect("JSON");
    assert_eq!(body["Port"], 2);
}

#[tokio::test(start_paused = true)]
async fn a_blocking_query_wakes_only_for_its_own_service() {
    let api = api_with_catalog_sync().await;
    let register = |service: &str| {
        Bytes::from(format!(r#"{{"Node":"x","Address":"1.1.1.1","Service":{{"Service":"{service}"}}}}"#))
    };
    send_request(&api, "PUT /v1/catalog/register", register("web")).await;
    let first = send_request(&api, "GET /v1/health/service/web", Bytes::new()).await;
    let index = first.headers["x-consul-index"].to_str().expect("an index").to_owned();

    let waiting = format!("GET /v1/health/service/web?wait=10s&index={index}");
    let started = tokio::time::Instant::now();
    let (second, ()) = tokio::join!(send_request(&api, &waiting, Bytes::new()), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        send_request(&api, "PUT /v1/catalog/register", register("other")).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        send_request(&api, "PUT /v1/catalog/register", Bytes::from_static(br#"{"Node":"x","Address":"2.2.2.2"}"#))
            .await;
    });

    assert!(started.elapsed() < Duration::from_secs(3), "woken by the change, not by the end of the wait");
    let body: Value = serde_json::from_slice(second.body_bytes()).expect("JSON");
    assert_eq!(body[0]["Node"]["Address"], "2.2.2.2");
}

#[tokio::test]
async fn the_agent_self_endpoint_returns_the_fields_that_clients_rely_on() {
    let api = api_with_catalog_sync().await;
    let response = send_request(&api, "GET /v1/agent/self", Bytes::new()).await;
    let body: Value = serde_json::from_slice(response.body_bytes()).expect("JSON");
    assert_eq!(body["Config"]["Version"], "1.8.7");
    assert_eq!(body["Config"]["Datacenter"], "dc1");
    assert_eq!(body["Member"]["Tags"]["role"], "consul");
    assert_eq!(body["Stats"]["consul"]["leader"], "true");
    assert_eq!(body["Stats"]["raft"]["state"], "Leader");
}

#[tokio::test]
async fn metrics_are_served_in_the_json_and_prometheus_formats() {
    let api = api_with_catalog_sync().await;
    send_request(&api, "PUT /v1/kv/a", Bytes::from_static(b"1")).await;
    let json = send_request(&api, "GET /v1/agent/metrics", Bytes::new()).await;
    let body: Value = serde_json::from_slice(json.body_bytes()).expect("JSON");
    assert!(body["Samples"].is_array());
    let gauge = |name: &str| {
        let gauges = body["Gauges"].as_array().expect("a list");
        gauges.iter().find(|gauge| gauge["Name"] == name).map(|gauge| gauge["Value"].clone())
    };
    assert_eq!(gauge("consul.state.kv_entries"), Some(1.into()));
    assert_eq!(gauge("consul.server.isLeader"), Some(1.into()));
    let text = send_request(&api, "GET /v1/agent/metrics?format=prometheus", Bytes::new()).await;
    let shown = String::from_utf8_lossy(text.body_bytes());
    assert!(shown.contains("\nconsul_kvs_apply_count 1\n"), "{shown}");
    assert!(shown.contains("\nconsul_api_http_count{method=\"PUT\",path=\"/v1/kv/\"} 1\n"), "{shown}");
    assert_eq!(text.headers["content-type"], "text/plain; version=0.0.4; charset=utf-8");
}

async fn replay_request(api: &Api, request: cases::http::Request) -> real::http::Response {
    let cases::http::Request { method, path, body } = request;
    let method = Method::from_bytes(method.as_bytes()).expect("a method");
    let response = match Request::new(method, &path.parse().expect("a URI"), &HeaderMap::new(), body.into(), None) {
        Ok(request) => respond_by_value(api, request).await,
        Err(error) => error.response(),
    };
    let text = |value: &HeaderValue| value.to_str().expect("headers are text").to_owned();
    let headers = response.headers.iter().map(|(name, value)| (name.to_string(), text(value))).collect();
    real::http::Response { status: response.status.as_u16(), headers, body: response.body_bytes().to_vec() }
}

async fn send_request(api: &Api, what: &str, body: Bytes) -> Response {
    let (method, uri) = what.split_once(' ').expect("a method and a path");
    let method = Method::from_bytes(method.as_bytes()).expect("a method");
    let uri = uri.parse().expect("a URI");
    respond_by_value(api, Request::new(method, &uri, &HeaderMap::new(), body, None).expect("a request")).await
}
