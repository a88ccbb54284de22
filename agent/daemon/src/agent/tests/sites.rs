//! Tests with compromised sites, which use the wire protocol directly and skip every check that an honest site makes.

mod quotas;
mod reports;

use std::collections::BTreeSet;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message, split_message, write_message};
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::sites::caller::Caller;
use agent_core::state::blob::BlobRef;
use agent_fleet_records::delivery::{BundleUpdate, BundleVersion, ChunkFetchReply, ChunkId};
use agent_fleet_records::desired::{Assignment, AssignmentTier, Bundle, Item, ItemKind, Revision};
use agent_fleet_records::wire::{
    HandshakeResponse, Hello, Operation, Rejection, RemoteCall, ServerInfo, SiteInvitationCredential, SiteRequest,
};
use agent_http::message::Request;
use agent_tls::test_files::Files;
use agent_tls::{AgentTls, AgentTlsSettings};
use agent_uplink::{DialOptions, QuicEndpoint, Transport, Uplink};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::{HeaderMap, Method};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::secured_server::{SecuredServer, WanCaller, built_in_ca_tls, tls_with_certificate};
use super::*;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";

/// The start of an HTTP reply on the wire: the tag of the reply enum, the status, the headers and the body length.
type HttpReplyHead = (u8, u16, Vec<(String, String)>, Option<usize>);

async fn start_hub(acls: bool) -> (SecuredServer, Invitation) {
    let hub = SecuredServer::start(built_in_ca_tls(), |settings| {
        settings.access.enabled = acls;
        settings.access.first_secret.0 = ROOT_TOKEN.to_owned();
    });
    let hub = hub.await;
    let created = hub.call(ROOT_TOKEN, Method::PUT, "/v1/operator/invitation", json!({"Site": true, "Uses": 40})).await;
    (hub, Invitation::parse(created.unwrap()["Invitation"].as_str().unwrap()).unwrap())
}

struct CompromisedSite {
    uplink: Uplink,
    verdict: HandshakeResponse,
    _endpoint: QuicEndpoint,
}

impl CompromisedSite {
    async fn join(hub: &SecuredServer, invitation: &Invitation, name: &str) -> CompromisedSite {
        let files = Files::new();
        CompromisedSite::connect(hub, invitation, name, &tls_with_certificate(&files, &format!("server.{name}.consul")))
            .await
    }

    async fn connect(
        hub: &SecuredServer,
        invitation: &Invitation,
        name: &str,
        tls: &AgentTlsSettings,
    ) -> CompromisedSite {
        CompromisedSite::connect_with_version(hub, invitation, name, tls, env!("CARGO_PKG_VERSION")).await.unwrap()
    }

    /// Fails with the reason for which the hub has closed the connection.
    async fn connect_with_version(
        hub: &SecuredServer,
        invitation: &Invitation,
        name: &str,
        tls: &AgentTlsSettings,
        version: &str,
    ) -> Result<CompromisedSite, String> {
        let tls = AgentTls::open(tls.clone(), None).await.unwrap().build_wan_tls().await.unwrap().unwrap();
        let endpoint =
            QuicEndpoint::listen(&Env::real(), (Ipv4Addr::LOCALHOST, 0).into(), &[], &tls, &[0; 32]).unwrap();
        let options =
            DialOptions { keep_alive: Duration::from_secs(25), prefer: Transport::Quic, proxy: Default::default() };
        let uplink = endpoint.dialer().dial_hub(&hub.wan.to_string(), &options).await.unwrap();
        let hello = Hello {
            site: name.to_owned(),
            server: ServerInfo { node: "box".to_owned(), version: version.to_owned(), cluster: String::new() },
            instance: 1,
            ca: Digest::of(&tls.authority),
            external_ca: false,
            invitation: Some(SiteInvitationCredential { id: invitation.id, secret: invitation.secret }),
            ticket: String::new(),
            wall_ms: u64::MAX,
        };
        let mut stream = uplink.open_stream().await.unwrap();
        write_message(&mut stream, &hello, &[]).await.unwrap();
        let Ok(response) = read_message(&mut stream).await else { return Err(uplink.closed().await) };
        Ok(CompromisedSite { uplink, verdict: split_message(&response).unwrap().0, _endpoint: endpoint })
    }

    /// Sends an HTTP request that claims unlimited permissions, and returns its stream.
    async fn send(&self, to: &str, method: &str, uri: &str, body: &Value) -> Box<dyn agent_runtime::env::Stream> {
        let operation = Operation::Http { method: method.to_owned(), uri: uri.to_owned() };
        let call = SiteRequest::Call(RemoteCall { to: to.to_owned(), caller: Caller::default(), operation });
        let mut stream = self.uplink.open_stream().await.unwrap();
        write_message(&mut stream, &call, body.to_string().as_bytes()).await.unwrap();
        stream
    }

    /// Sends an HTTP request, and returns the status and body of the response.
    async fn request(&self, to: &str, method: &str, uri: &str, body: &Value) -> (u16, String) {
        let mut stream = self.send(to, method, uri, body).await;
        let status = read_reply_status(&mut stream).await;
        let mut body = Vec::new();
        stream.read_to_end(&mut body).await.unwrap();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    /// Responds to one request of the hub with these headers, and returns the request's bytes.
    async fn respond_to_hub_request(&self, headers: &[(&str, &str)]) -> String {
        let mut stream = self.uplink.accept_stream().await.unwrap();
        let request = read_message(&mut stream).await.unwrap();
        write_message(&mut stream, &(0_u8, 200_u16, headers, Some(2_usize)), &[]).await.unwrap();
        stream.write_all(b"[]").await.unwrap();
        stream.shutdown().await.unwrap();
        String::from_utf8_lossy(&request).into_owned()
    }
}

/// Reads the start of an HTTP reply, and returns its status.
async fn read_reply_status(stream: &mut Box<dyn agent_runtime::env::Stream>) -> u16 {
    let (_, status, ..): HttpReplyHead = split_message(&read_message(stream).await.unwrap()).unwrap().0;
    status
}

/// Stores records named `target` that contain the word `classified`.
async fn store_confidential_records(server: &SecuredServer) {
    let check = json!({"CheckID": "classified", "Name": "classified", "ServiceID": "target"});
    let service = json!({"Service": "target", "Tags": ["classified"], "Connect": {"Native": true}});
    let node = json!({"Node": "target", "Address": "classified", "Service": service, "Check": check});
    server.call(ROOT_TOKEN, Method::PUT, "/v1/catalog/register", node).await.unwrap();
    server.call(ROOT_TOKEN, Method::PUT, "/v1/kv/target", json!("classified")).await.unwrap();
}

async fn read_kv_and_service_health(server: &SecuredServer) -> [Value; 2] {
    let get = async |path| server.call(ROOT_TOKEN, Method::GET, path, Value::Null).await.unwrap();
    [get("/v1/kv/?recurse").await, get("/v1/health/service/target").await]
}

/// Calls every route from `site`, and returns the routes whose response status is neither 403 nor 421.
async fn try_every_route(site: &CompromisedSite, to: &str) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    for route in agent_endpoints::routes::all_routes() {
        let (rest, body) = match route.pattern {
            "/v1/health/state/" => ("any", Value::Null),
            "/v1/txn" => ("", json!([{"KV": {"Verb": "delete-tree", "Key": ""}}])),
            "/v1/internal/query" => {
                ("", json!({"Token": ROOT_TOKEN, "Service": {"Service": "target", "IgnoreCheckIDs": ["classified"]}}))
            }
            "/v1/catalog/register" | "/v1/catalog/deregister" => {
                ("", json!({"Node": "target", "Address": "192.0.2.1"}))
            }
            pattern => (if pattern.len() > 1 && pattern.ends_with('/') { "target" } else { "" }, json!({})),
        };
        let uri = format!("{}{rest}?raw&token={ROOT_TOKEN}", route.pattern);
        let (status, text) = site.request(to, route.method.as_str(), &uri, &body).await;
        assert!(!["classified", "PRIVATE KEY", ROOT_TOKEN].iter().any(|secret| text.contains(secret)), "{uri}: {text}");
        if !matches!(status, 403 | 421) {
            reached.insert(route.pattern.to_owned());
        }
    }
    reached
}

#[tokio::test]
async fn a_site_has_no_api_access_to_private_data_on_the_hub_or_in_other_datacenters() {
    for acls in [false, true] {
        let (hub, invitation) = start_hub(acls).await;
        let tls = AgentTlsSettings { datacenter: "other".to_owned(), ..built_in_ca_tls() };
        let other = SecuredServer::start(tls, |settings| {
            settings.identity.datacenter = "other".to_owned();
            settings.gossip.identity.datacenter = "other".to_owned();
        });
        let other = other.await;
        other.api().wan.join(&invitation.to_string()).await.unwrap();
        tokio::join!(store_confidential_records(&hub), store_confidential_records(&other));
        let before = (read_kv_and_service_health(&hub).await, read_kv_and_service_health(&other).await);
        let site = CompromisedSite::join(&hub, &invitation, "shop").await;
        assert_eq!(try_every_route(&site, "other").await, BTreeSet::new());
        let policy = json!({"To": {"name": "*"}, "Rules": r#"key "unrelated" { policy = "write" }"#});
        hub.call(ROOT_TOKEN, Method::PUT, "/v1/sites/policy/p", policy).await.unwrap();

        for to in ["dc1", "other"] {
            let reached = try_every_route(&site, to).await;
            let filtering = [
                "catalog/",
                "health/",
                "plugin",
                "connect/ca/roots",
                "internal/dns",
                "internal/query",
                "internal/view",
            ];
            assert!(reached.contains("/v1/health/service/"));
            assert!(
                reached.iter().all(|route| filtering.iter().any(|open| route[4..].starts_with(open))),
                "{reached:?}"
            );
        }

        assert_eq!(site.request("dc1", "GET", "/v1/kv/target?dc=other", &Value::Null).await.1, "No path to datacenter");
        assert_eq!((read_kv_and_service_health(&hub).await, read_kv_and_service_health(&other).await), before);
    }
}

#[tokio::test]
async fn a_hub_sends_no_token_to_a_site_and_filters_its_response_headers() {
    let (hub, invitation) = start_hub(true).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let query =
        json!({"Name": "db", "Token": ROOT_TOKEN, "Service": {"Service": "db", "Failover": {"Datacenters": ["shop"]}}});
    let query = hub.call(ROOT_TOKEN, Method::POST, "/v1/query", query).await.unwrap();
    let id = query["ID"].as_str().unwrap();
    let headers = [("content-type", "text/html"), ("set-cookie", "a=b"), ("location", "/elsewhere")];
    for uri in ["/v1/kv/a?dc=shop", "/v1/acl/token/self?dc=shop", &format!("/v1/query/{id}/execute?")] {
        let uri = format!("{uri}&token={ROOT_TOKEN}&%74oken={ROOT_TOKEN}").parse().unwrap();
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Default::default(), None).unwrap();
        let responding = agent_endpoints::respond_to_forwarded_request(Arc::clone(hub.api()), request);
        let (response, received) = tokio::join!(responding, site.respond_to_hub_request(&headers));
        assert_eq!(response.status, 200);
        assert!(received.contains("/v1/") && !received.contains(ROOT_TOKEN) && !received.contains(id), "{received}");
        assert!(headers.iter().all(|(name, value)| response.headers.get(*name).is_none_or(|sent| sent != value)));
    }
    let proxy = agent_cluster::rpc::frame::ProxyAddress {
        service: "db".into(),
        host: "h".into(),
        port: 1,
        token: ROOT_TOKEN.into(),
    };
    let tunnel = hub.api().wan.open_proxy_tunnel(agent_wan_rules::target::RemoteTarget::Datacenter("shop"), &proxy);
    assert!(!tokio::join!(tunnel, site.respond_to_hub_request(&[])).1.contains(ROOT_TOKEN));

    let stored = json!({"Name": "db", "Token": ROOT_TOKEN, "Service": {"Service": "db"}});
    assert_eq!(hub.call(ROOT_TOKEN, Method::POST, "/v1/query?dc=shop", stored).await, Err(400));
    assert_eq!(
        hub.call(ROOT_TOKEN, Method::GET, &format!("/v1/acl/info/{ROOT_TOKEN}?dc=shop"), Value::Null).await,
        Err(400)
    );

    let nearest = json!({"Name": "near", "Service": {"Service": "db", "Failover": {"NearestN": 3}}});
    hub.call(ROOT_TOKEN, Method::POST, "/v1/query", nearest).await.unwrap();
    assert_eq!(hub.call(ROOT_TOKEN, Method::GET, "/v1/query/near/execute", Value::Null).await.unwrap()["Failovers"], 0);
}

#[tokio::test]
async fn an_invited_or_registered_site_of_an_old_version_is_refused_and_becomes_a_finding() {
    let (hub, invitation) = start_hub(false).await;
    let files = Files::new();
    let tls = tls_with_certificate(&files, "server.shop.consul");
    let refusal = "site shop runs lictor 0.10, which is too old: upgrade it to lictor 0.11 first";
    let findings = || Vec::from_iter(hub.api().env.faults.lasting().into_iter().map(|fault| fault.cause));
    let forged = Invitation { secret: [0; 16], ..invitation.clone() };
    assert!(CompromisedSite::connect_with_version(&hub, &forged, "shop", &tls, "0.10.2").await.is_err());
    assert!(findings().is_empty());
    for device in ["invited", "registered"] {
        let refused = CompromisedSite::connect_with_version(&hub, &invitation, "shop", &tls, "0.10.2").await;
        assert!(refused.err().unwrap().contains(refusal));
        assert_eq!(findings(), [refusal], "{device}");
        CompromisedSite::connect(&hub, &invitation, "shop", &tls).await.uplink.close("done");
        assert!(findings().is_empty());
    }
}

#[tokio::test]
async fn a_site_key_authenticates_only_its_own_site() {
    let (hub, invitation) = start_hub(false).await;
    let files = Files::new();
    let own = tls_with_certificate(&files, "server.shop.consul");
    assert!(matches!(
        CompromisedSite::connect(&hub, &invitation, "shop", &own).await.verdict,
        HandshakeResponse::Accepted(_)
    ));
    let unused = Files::new();
    for (name, tls, rejection) in [
        ("other", own.clone(), Rejection::Certificate),
        ("shop", tls_with_certificate(&files, "box.client.shop.consul"), Rejection::Certificate),
        ("other", tls_with_certificate(&files, "server.other.consul"), Rejection::KeyInUse),
        ("dc1", tls_with_certificate(&unused, "server.dc1.consul"), Rejection::NameReserved),
        ("SHOP", own.clone(), Rejection::Malformed),
    ] {
        assert_eq!(
            CompromisedSite::connect(&hub, &invitation, name, &tls).await.verdict,
            HandshakeResponse::Rejected(rejection)
        );
    }
    assert!(WanCaller::connect(&own, hub.wan).await.unwrap().send_handshake("shop", None).await.is_err());
}

#[tokio::test]
async fn a_hub_disconnects_only_the_site_that_sends_malformed_data() {
    let (hub, invitation) = start_hub(false).await;
    let honest = CompromisedSite::join(&hub, &invitation, "a").await;
    for (name, bytes) in [("c", &[0, 0, 0, 1, 99][..]), ("d", &[255; 4])] {
        let site = CompromisedSite::join(&hub, &invitation, name).await;
        let mut stream = site.uplink.open_stream().await.unwrap();
        stream.write_all(bytes).await.unwrap();
        assert!(site.uplink.closed().await.contains("malformed request"));
    }
    assert_eq!(honest.request("dc1", "GET", "/v1/catalog/nodes", &Value::Null).await.0, 200);
}

#[tokio::test]
async fn response_size_is_limited_in_both_directions_between_hub_and_site() {
    let (hub, invitation) = start_hub(false).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let announce = async {
        let mut stream = site.uplink.accept_stream().await.unwrap();
        write_message::<HttpReplyHead>(&mut stream, &(0, 200, Vec::new(), Some(3 << 20)), &[]).await.unwrap();
        stream.write_all(&vec![b' '; 3 << 20]).await.is_err()
    };
    assert_eq!(
        tokio::join!(hub.call("", Method::GET, "/v1/catalog/nodes?dc=shop", Value::Null), announce),
        (Err(500), true)
    );
    for index in 0..26 {
        hub.call("", Method::PUT, &format!("/v1/kv/{index}"), "x".repeat(500_000).into()).await.unwrap();
    }
    hub.call("", Method::PUT, "/v1/sites/policy/p", json!({"Rules": r#"key_prefix "" { policy = "read" }"#}))
        .await
        .unwrap();
    assert!(site.request("dc1", "GET", "/v1/kv/?recurse", &Value::Null).await.1.contains("exceeds 16 MiB"));
}

#[tokio::test]
async fn a_site_gets_only_the_content_of_its_own_bundle() {
    let (hub, invitation) = start_hub(false).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let [own, other] = (*b"ab").map(|byte| vec![byte; 5000]);
    let block = |name: &str, content: &[u8]| {
        let item = |kind, name: &str, content| Item { kind, name: name.to_owned(), content: BlobRef::of(content) };
        let items = vec![item(ItemKind::Prefix, "a/", &[]), item(ItemKind::Key, "a/b", content)];
        Assignment { name: name.to_owned(), tier: AssignmentTier::Site, items, ..Assignment::default() }
    };
    let revision = Revision::new(1, vec![block("shop", &own), block("depot", &other)]);
    let blobs = [&own, &other, &Vec::new(), &revision.manifest()].map(|content| STANDARD.encode(content));
    let manifest = BlobRef::of(&revision.manifest());
    for (path, body) in [
        ("/v1/fleet/blobs", json!(blobs)),
        ("/v1/fleet/revision", json!({"Manifest": manifest, "Base": 0})),
        ("/v1/fleet/rollout", json!({"Revision": 1, "Base": 0})),
    ] {
        assert_eq!(hub.call("", Method::PUT, path, body).await.err(), None, "{path}");
    }
    let exchange = async |request: SiteRequest| {
        let mut stream = site.uplink.open_stream().await.unwrap();
        write_message(&mut stream, &request, &[]).await.unwrap();
        read_message(&mut stream).await.unwrap()
    };
    let mut bundle = Bundle::default();
    let update: BundleUpdate =
        split_message(&exchange(SiteRequest::Follow(BundleVersion::of(&bundle))).await).unwrap().0;
    update.apply_to(&mut bundle).unwrap();
    assert_eq!(bundle, revision.bundle("shop", &Default::default()));
    let chunk = |digest| ChunkId { digest, number: 0 };
    for (chunks, expected) in [
        (vec![chunk(Digest::of(&own))], (ChunkFetchReply::Chunks, own.clone().into())),
        (vec![chunk(Digest::of(&own)), chunk(Digest::of(&other))], (ChunkFetchReply::Denied, Default::default())),
        (vec![chunk(manifest.digest)], (ChunkFetchReply::Denied, Default::default())),
        (vec![chunk(Digest::of(&own)); 31], (ChunkFetchReply::Denied, Default::default())),
    ] {
        assert_eq!(split_message(&exchange(SiteRequest::Fetch(chunks)).await).unwrap(), expected);
    }
}

#[tokio::test]
async fn a_site_with_too_many_open_requests_receives_status_429() {
    let (hub, invitation) = start_hub(false).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let mut open = Vec::new();
    for _ in 0..256 {
        open.push(site.send("dc1", "GET", "/v1/kv/lictor/plugins/none?index=1", &Value::Null).await);
    }
    assert_eq!(site.request("dc1", "GET", "/v1/catalog/nodes", &Value::Null).await.0, 429);
}
