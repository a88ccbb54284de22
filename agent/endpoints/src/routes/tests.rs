//! Invariants of all routes: which callers may use them, and how they reject requests.

use std::sync::Arc;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::HeaderMap;

use super::*;
use crate::respond_by_value;
use crate::tests::api_with_catalog_sync;

#[test]
fn no_other_route_starts_with_one_of_the_high_traffic_prefixes() {
    for busy in PREFIXES_MATCHED_FIRST {
        let below: Vec<_> = route_metric_names().iter().filter(|name| name.starts_with(busy)).collect();
        assert_eq!(below, [&busy], "a pattern that begins with another one");
    }
}

#[tokio::test]
async fn a_request_for_an_unknown_datacenter_reaches_no_handler() {
    let api = api_with_catalog_sync().await;
    let routes = ROUTE_TABLES.iter().copied().flatten().filter(|route| route.reach != ServingLocation::Here);
    for Route { method, pattern, .. } in routes {
        let uri = format!("{pattern}?dc=elsewhere").parse().expect("patterns are paths");
        let request = Request::new(method.clone(), &uri, &HeaderMap::new(), Bytes::new(), None);
        let response = respond_by_value(&api, request.expect("a good request")).await;
        let said = String::from_utf8_lossy(response.body_bytes()).into_owned();
        assert_eq!((response.status.as_u16(), said.as_str()), (500, "No path to datacenter"), "{method} {pattern}");
    }
}

#[tokio::test]
async fn a_peer_may_call_only_the_routes_for_exported_services() {
    let Api::Server(server) = &*api_with_catalog_sync().await else { panic!("it is a server's") };
    let mut open = Vec::new();
    for Route { method, pattern, reach, .. } in all_routes() {
        let uri = format!("{pattern}?dc=dc1&peer=other&token=x").parse().expect("patterns are paths");
        let request = Request::new(method.clone(), &uri, &HeaderMap::new(), Bytes::new(), None);
        let sender = agent_http::message::Sender::Peer { client: None, agent: "".into(), name: "east".into() };
        let request = Request { sender, ..request.expect("a good request") };
        let response = crate::respond_to_forwarded_request(Arc::clone(server), request).await;
        match reach {
            ServingLocation::Peers => open.push(*pattern),
            _ => assert_eq!(response.status, StatusCode::FORBIDDEN, "{method} {pattern}"),
        }
    }
    open.sort_unstable();
    let expected = [
        "/v1/catalog/connect/",
        "/v1/catalog/service/",
        "/v1/catalog/services",
        "/v1/connect/ca/roots",
        "/v1/health/connect/",
        "/v1/health/service/",
    ];
    assert_eq!(open, expected);
}

#[tokio::test]
async fn routes_without_peering_support_reject_the_peer_parameter() {
    let api = api_with_catalog_sync().await;
    for Route { method, pattern, .. } in all_routes().filter(|route| route.reach != ServingLocation::Peers) {
        let uri = format!("{pattern}?peer=east").parse().expect("patterns are paths");
        let request = Request::new(method.clone(), &uri, &HeaderMap::new(), Bytes::new(), None);
        let response = respond_by_value(&api, request.expect("a good request")).await;
        let said = String::from_utf8_lossy(response.body_bytes()).into_owned();
        assert!(response.status == StatusCode::BAD_REQUEST && said.contains("peer"), "{method} {pattern}: {said}");
    }
}
