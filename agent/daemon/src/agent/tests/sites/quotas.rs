//! The hub's limits on the size, buffers and forwarding of a site's requests. The simulator tests the request rate.

use agent_runtime::env::Stream;
use tokio::task::JoinSet;

use super::*;

/// The size limit of a site's request: a head of 64 KiB plus 1 MiB of data.
const REQUEST_BYTES_MAX: u32 = (1 << 20) + (64 << 10);

/// Announces a request of `bytes` bytes but sends no data, so that the hub keeps a buffer reserved.
async fn start_stalled_request(site: &CompromisedSite, bytes: u32) -> Box<dyn Stream> {
    let mut stream = site.uplink.open_stream().await.unwrap();
    stream.write_u32(bytes).await.unwrap();
    stream
}

/// Fills the buffers that the hub has reserved for `site`. They stay full until the returned tasks are dropped.
///
/// To do so, it announces five requests of 1 MiB without sending their data. Four of them fit, and the hub rejects the
/// remaining one.
async fn fill_hub_buffers(site: &CompromisedSite) -> JoinSet<u16> {
    let mut requests = JoinSet::new();
    for _ in 0..5 {
        let mut stream = start_stalled_request(site, 1 << 20).await;
        requests.spawn(async move { read_reply_status(&mut stream).await });
    }
    assert_eq!(requests.join_next().await.unwrap().unwrap(), 429);
    requests
}

/// Lists the hub's nodes with a request body of about `bytes` bytes, and returns the response status.
async fn list_nodes_with_padded_body(site: &CompromisedSite, bytes: usize) -> u16 {
    site.request("dc1", "GET", "/v1/catalog/nodes", &"x".repeat(bytes).into()).await.0
}

#[tokio::test]
async fn a_hub_disconnects_a_site_that_sends_an_oversized_request() {
    let (hub, invitation) = start_hub(false).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let mut largest = start_stalled_request(&site, REQUEST_BYTES_MAX).await;
    let ping = postcard::to_vec(&SiteRequest::Ping).unwrap();
    largest.write_all(&[ping.clone(), vec![0; REQUEST_BYTES_MAX as usize - ping.len()]].concat()).await.unwrap();
    read_message(&mut largest).await.unwrap();

    let _oversized = start_stalled_request(&site, REQUEST_BYTES_MAX + 1).await;

    assert!(site.uplink.closed().await.contains("the request is too large"));
}

#[tokio::test]
async fn full_buffers_of_one_site_do_not_block_large_messages_of_other_sites() {
    let (hub, invitation) = start_hub(false).await;
    let full = CompromisedSite::join(&hub, &invitation, "a").await;
    let other = CompromisedSite::join(&hub, &invitation, "b").await;
    let policy = json!({"Rules": r#"key "large" { policy = "read" }"#});
    hub.call("", Method::PUT, "/v1/sites/policy/p", policy).await.unwrap();
    hub.call("", Method::PUT, "/v1/kv/large", "x".repeat(9_000).into()).await.unwrap();
    let read_large = async |site: &CompromisedSite| site.request("dc1", "GET", "/v1/kv/large", &Value::Null).await.0;

    let stalled = fill_hub_buffers(&full).await;

    assert_eq!([list_nodes_with_padded_body(&full, 9_000).await, read_large(&full).await], [429, 429]);
    assert_eq!(list_nodes_with_padded_body(&full, 8_000).await, 200);
    assert_eq!([list_nodes_with_padded_body(&other, 9_000).await, read_large(&other).await], [200, 200]);
    assert_eq!(stalled.len(), 4);
    drop(stalled);
    while read_large(&full).await != 200 {}
}

#[tokio::test]
async fn all_sites_share_128_mib_of_buffers() {
    let (hub, invitation) = start_hub(false).await;
    let other = CompromisedSite::join(&hub, &invitation, "other").await;
    let mut stalled = Vec::new();
    for number in 0..32 {
        assert_eq!(list_nodes_with_padded_body(&other, 9_000).await, 200, "after {number} sites");
        let site = CompromisedSite::join(&hub, &invitation, &format!("shop-{number}")).await;
        stalled.push((fill_hub_buffers(&site).await, site));
    }

    assert_eq!(
        [list_nodes_with_padded_body(&other, 9_000).await, list_nodes_with_padded_body(&other, 8_000).await],
        [429, 200]
    );
}

/// Starts a hub that lets all sites reach each other, and adds a site named `silent`. That site responds to a request
/// only when the test sends the response.
async fn hub_with_a_silent_site() -> (SecuredServer, Invitation, CompromisedSite) {
    let (hub, invitation) = start_hub(false).await;
    let policy = json!({"To": {"name": "*"}, "Rules": r#"key "a" { policy = "read" }"#});
    hub.call("", Method::PUT, "/v1/sites/policy/p", policy).await.unwrap();
    let silent = CompromisedSite::join(&hub, &invitation, "silent").await;
    silent.uplink.set_stream_limit(4_096);
    (hub, invitation, silent)
}

/// Uses up the forwarding quota of one site, by sending 64 requests to a site that does not respond. Waits until the
/// hub has forwarded them all.
///
/// Returns the streams of both sites, which keep the requests open.
async fn fill_forwarding_quota(from: &CompromisedSite, silent: &CompromisedSite) -> Vec<Box<dyn Stream>> {
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(from.send("silent", "GET", "/v1/kv/a", &Value::Null).await);
        streams.push(silent.uplink.accept_stream().await.unwrap());
    }
    streams
}

/// Sends a request through the hub to `silent`, a site that leaves other requests unanswered. Returns the response
/// status.
///
/// The hub may reject this request or forward it. If it is forwarded, `silent` answers it as an exception, so that the
/// test does not hang.
async fn send_request_to_silent_site(from: &CompromisedSite, silent: &CompromisedSite) -> u16 {
    let respond = async {
        silent.respond_to_hub_request(&[]).await;
        std::future::pending().await
    };
    tokio::select! {
        biased;
        (status, _) = from.request("silent", "GET", "/v1/kv/a", &Value::Null) => status,
        never = respond => never,
    }
}

#[tokio::test]
async fn a_hub_forwards_at_most_64_concurrent_requests_from_each_site() {
    let (hub, invitation, silent) = hub_with_a_silent_site().await;
    let busy = CompromisedSite::join(&hub, &invitation, "a").await;
    let other = CompromisedSite::join(&hub, &invitation, "b").await;

    let open = fill_forwarding_quota(&busy, &silent).await;

    assert_eq!(
        [send_request_to_silent_site(&busy, &silent).await, send_request_to_silent_site(&other, &silent).await],
        [429, 200]
    );
    assert_eq!(list_nodes_with_padded_body(&busy, 0).await, 200);
    drop(open);
    while send_request_to_silent_site(&busy, &silent).await != 200 {}
}

#[tokio::test]
async fn a_hub_can_still_query_a_site_that_has_512_open_requests_from_other_sites() {
    let (hub, invitation, silent) = hub_with_a_silent_site().await;
    let mut open = Vec::new();
    for number in 0..8 {
        let site = CompromisedSite::join(&hub, &invitation, &format!("shop-{number}")).await;
        open.push((fill_forwarding_quota(&site, &silent).await, site));
    }

    assert_eq!(
        send_request_to_silent_site(&CompromisedSite::join(&hub, &invitation, "late").await, &silent).await,
        429
    );
    let own = hub.call("", Method::GET, "/v1/kv/a?dc=silent", Value::Null);
    assert_eq!(tokio::join!(own, silent.respond_to_hub_request(&[])).0, Ok(json!([])));
}
