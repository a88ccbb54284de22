//! Tests access to ports 8300 and 8302: each kind of caller sends every message type to a running server, and the
//! results are compared with `tests/cases/ports.txt`. Also tests the limits of both ports.

use std::collections::BTreeSet;

use agent_cluster::rpc::frame::{ProxyAddress, ReplyHead};
use agent_cluster::rpc::tunnel::{PortForwardRequest, TunnelTarget};
use agent_cluster::rpc::wire::{FrameKind, PREAMBLE, encode_header};
use agent_cluster::rpc::{
    CallError, CatalogRequestHead, DnsHead, HttpHead, PeerIdentity, Pool, RequestHead, TrafficLane, enroll,
};
use agent_cluster::wan::exchange::{WanInvitation, WanRequest};
use agent_compat::cidr::Cidr;
use agent_core::state::Command;
use agent_mesh_rules::peering::{PeerHandshake, PeerInfo, Token};
use agent_raft::Rpc;
use agent_tls::test_files::Files;
use agent_tls::{AgentTls, AgentTlsSettings};
use hyper::Method;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::secured_server::{SecuredServer, WanCaller, built_in_ca_tls, tls_with_certificate};
use super::*;

const PORT_ACCESS_TABLE: &str = include_str!("../../../../../tests/cases/ports.txt");

/// The errors that handlers return for the sample payloads. Such an error shows that the port accepted the message.
const HANDLER_ERRORS: [&str; 6] = [
    "could not decode the Raft message",
    "could not decode the certificate request",
    "has no proxy at",
    "no WAN connection from",
    "No path to",
    "peer nowhere",
];

/// The errors that show that the port rejected the caller.
const ACCESS_DENIED_ERRORS: [&str; 12] = [
    "unknown invitation",
    "both datacenters are named",
    "instead of a server",
    "presented no certificate",
    "does not permit this request",
    "is not valid for node",
    "with any trusted CA",
    "a peered cluster may only access",
    "disconnected",
    "the server did not answer",
    "certificate is for",
    "the peering token was used already",
];

#[test]
fn ports_txt_lists_every_rpc_and_wan_message() {
    let nested = |name: String| match name.as_str() {
        "Raft" => enum_variant_names::<Rpc>("Raft."),
        "Catalog" | "CatalogAs" => enum_variant_names::<CatalogRequestHead>(&format!("{name}.")),
        _ => vec![name],
    };
    let rpc = enum_variant_names::<RequestHead<'_>>("")
        .into_iter()
        .flat_map(nested)
        .chain(enum_variant_names::<TunnelTarget>("Tunnel."));
    for (port, messages) in [("8300", rpc.collect()), ("8302", enum_variant_names::<WanRequest<'_>>(""))] {
        let listed: BTreeSet<&str> =
            port_table_rows(port).map(|row| row[0]).filter(|name| !name.contains('+')).collect();
        assert_eq!(listed, messages.iter().map(String::as_str).collect(), "port {port}");
    }
}

#[tokio::test]
async fn the_rpc_port_accepts_only_the_callers_listed_in_ports_txt() {
    let files = Files::new();
    let peers = Files::new();
    let server = SecuredServer::start(tls_with_certificate(&files, "server.dc1.consul"), |_| {}).await;
    let callers = [
        AgentTlsSettings::default(),
        tls_with_certificate(&files, "caller.client.dc1.consul"),
        tls_with_certificate(&files, "caller.server.dc1.consul"),
        tls_with_certificate(&files, "server.dc2.consul"),
        AgentTlsSettings { ca_file: files.path("ca.pem"), ..tls_with_certificate(&peers, "server.dc1.consul") },
    ];
    let anonymous_tls = AgentTlsSettings { ca_file: files.path("ca.pem"), ..built_in_ca_tls() };
    let mut wrong = Vec::new();
    for row in port_table_rows("8300") {
        for (column, caller) in (1..).zip(&callers).chain([(1, &anonymous_tls)]) {
            let result = send_rpc(caller, server.rpc, row[0]).await;
            wrong.extend(describe_table_mismatch(&row, column, &result));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn the_rpc_port_rejects_requests_until_the_caller_has_identified_itself() {
    let server = SecuredServer::start(built_in_ca_tls(), |_| {}).await;
    for head in port_table_rows("8300").filter_map(|row| sample_rpc_head(row[0])) {
        let body = postcard::to_vec(&head).unwrap();
        let mut stream = TcpStream::connect(server.rpc).await.unwrap();
        stream
            .write_all(&[&PREAMBLE[..], &encode_header(FrameKind::Whole, 1, body.len()), &body].concat())
            .await
            .unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        assert!(String::from_utf8_lossy(&response).contains("before identifying itself"), "{head:?}");
    }
}

#[tokio::test]
async fn the_wan_port_accepts_only_the_callers_listed_in_ports_txt() {
    let files = Files::new();
    let strangers = Files::new();
    let peers = Files::new();
    let server = SecuredServer::start(tls_with_certificate(&files, "server.dc1.consul"), |_| {}).await;
    let token = server.call("", Method::POST, "/v1/peering/token", json!({"PeerName": "p"})).await.unwrap();
    let token = Token::parse(token["PeeringToken"].as_str().unwrap()).unwrap();
    let callers = [
        (tls_with_certificate(&strangers, "server.dc2.consul"), "dc2", "Greeting"),
        (tls_with_certificate(&files, "caller.client.dc1.consul"), "dc1", "Greeting"),
        (tls_with_certificate(&files, "caller.server.dc1.consul"), "dc1", "Greeting"),
        (tls_with_certificate(&files, "server.dc2.consul"), "dc2", "Greeting"),
        (tls_with_certificate(&peers, "server.dc1.consul"), "dc1", "Peer"),
    ];
    let peer = WanCaller::connect(&callers[4].0, server.wan).await.unwrap();
    send_wan(&peer, "dc1", &token, "Peer").await.unwrap();
    let token = Token { establishment_secret: String::new(), ..token };
    let mut wrong = Vec::new();
    for row in port_table_rows("8302") {
        for (column, (settings, datacenter, handshake)) in (1..).zip(&callers) {
            let caller = WanCaller::connect(settings, server.wan).await.unwrap();
            if !matches!(row[0], "Greeting" | "Peer" | "Enroll") {
                let hasty = WanCaller::connect(settings, server.wan).await.unwrap();
                assert_eq!(send_wan(&hasty, datacenter, &token, row[0]).await, Err("disconnected".to_owned()));
                // Perform the handshake but ignore its result, so that even a rejected caller goes on to send its
                // message.
                let _ = send_wan(&caller, datacenter, &token, handshake).await;
            }
            wrong.extend(describe_table_mismatch(&row, column, &send_wan(&caller, datacenter, &token, row[0]).await));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn the_serf_wan_allowed_cidrs_setting_restricts_incoming_and_outgoing_connections() {
    let files = Files::new();
    let caller = tls_with_certificate(&files, "server.dc2.consul");
    for (range, is_allowed) in [("127.0.0.1/32", true), ("10.0.0.0/8", false)] {
        let allow = |settings: &mut Settings| settings.wan.allowed = vec![Cidr::parse(range).unwrap()];
        let server = SecuredServer::start(tls_with_certificate(&files, "server.dc1.consul"), allow).await;
        assert_eq!(WanCaller::connect(&caller, server.wan).await.is_ok(), is_allowed);
        let refused = server.api().wan.join(&server.wan.to_string()).await.unwrap_err().to_string();
        assert!(refused.contains("is not in serf_wan_allowed_cidrs"), "{refused}");
    }
}

#[tokio::test]
async fn quic_ports_validate_the_client_address_before_the_handshake() {
    const QUIC_RETRY_PACKET_TYPE: u8 = 0b1011_0000;
    let files = Files::new();
    let tls = tls_with_certificate(&files, "server.dc1.consul");
    let server = SecuredServer::start(tls.clone(), |settings| {
        settings.config.network.encrypted_dns.quic = vec![(Ipv4Addr::LOCALHOST, 0).into()];
        (settings.config.https_tls.cert_file, settings.config.https_tls.key_file) =
            (tls.cert_file.clone(), tls.key_file.clone());
    })
    .await;
    for port in [server.wan, server.agent.dns().encrypted_dns_addresses()[0].1] {
        let relay = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut packet = [0; 2048];
        let length = tokio::select! {
            biased;
            received = relay.recv(&mut packet) => received.unwrap(),
            _ = WanCaller::connect(&tls, relay.local_addr().unwrap()) => panic!("the relay does not answer"),
        };
        relay.send_to(&packet[..length], port).await.unwrap();
        while relay.recv_from(&mut packet).await.unwrap().1 != port {}
        assert_eq!(packet[0] & QUIC_RETRY_PACKET_TYPE, QUIC_RETRY_PACKET_TYPE, "{port}");
    }
}

#[tokio::test]
async fn the_rpc_port_closes_connections_that_exceed_the_limit_or_never_handshake() {
    let server = SecuredServer::start(built_in_ca_tls(), |settings| {
        settings.config.agent_tls.limits.connections_per_client_max = 1;
        settings.config.agent_tls.limits.handshake_timeout = Duration::MAX;
    })
    .await;
    let is_closed = async || {
        let mut stream = TcpStream::connect(server.rpc).await.unwrap();
        timeout(Duration::from_secs(4), stream.read_to_end(&mut Vec::new())).await.is_ok()
    };
    let _first = TcpStream::connect(server.rpc).await.unwrap();
    assert!(is_closed().await, "the second connection is above the limit");

    let mut reloaded = server.api().agent_tls.settings();
    (reloaded.limits.connections_per_client_max, reloaded.limits.handshake_timeout) = (2, Duration::from_millis(10));
    server.api().agent_tls.load(&reloaded).await.unwrap();
    assert!(is_closed().await, "a silent connection times out");
}

fn port_table_rows(port: &str) -> impl Iterator<Item = Vec<&'static str>> {
    PORT_ACCESS_TABLE.lines().filter_map(move |line| Some(line.strip_prefix(port)?.split_whitespace().collect()))
}

/// Describes how `result` differs from the expectation in `ports.txt`, or returns `None` if they match. The expectation
/// is `yes` if the caller is permitted, and `no` if not. An unrecognized error matches neither.
fn describe_table_mismatch(row: &[&str], column: usize, result: &Result<(), String>) -> Option<String> {
    let is_among =
        |errors: &[&str]| result.as_ref().is_err_and(|error| errors.iter().any(|known| error.contains(known)));
    let matches = if row[column] == "yes" {
        result.is_ok() || is_among(&HANDLER_ERRORS)
    } else {
        is_among(&ACCESS_DENIED_ERRORS)
    };
    (!matches).then(|| format!("{} from caller {column}: expected {}, got {result:?}", row[0], row[column]))
}

/// Sends the message `name` to the RPC port. The caller always claims to be in the server's datacenter.
async fn send_rpc(settings: &AgentTlsSettings, to: SocketAddr, name: &str) -> Result<(), String> {
    let tls = Arc::new(AgentTls::open(settings.clone(), None).await.unwrap());
    let identity = PeerIdentity { datacenter: "dc1".into(), node: "caller".into(), cluster: Arc::new(|| None), tls };
    let env = Env::real();
    let pool = Pool::new(Env::real(), identity);
    let result = match name {
        "Enrol" => enroll(pool.tls().connect(&*env.network, to).await.map_err(|error| error.to_string())?, "".into())
            .await
            .map(drop),
        // `Hello` is not sent directly here. The RPC connection pool sends it on each new connection, and continues
        // only if the server accepts it. An ordinary request therefore tests `Hello` too.
        "Hello" => {
            pool.call(to, TrafficLane::Requests, &RequestHead::Http(sample_http_head()), "".into()).await.map(drop)
        }
        "Tunnel.Datacenter" => {
            pool.tunnel(to, &TunnelTarget::Datacenter("nowhere".into()), &sample_proxy_address()).await.map(drop)
        }
        "Tunnel.Forward" => {
            let target = "till:22".parse().unwrap();
            let time_limit = Duration::from_secs(1);
            let order = PortForwardRequest { site: "nowhere".into(), target, time_limit, client: None };
            pool.tunnel(to, &TunnelTarget::Forward(order), &sample_proxy_address()).await.map(drop)
        }
        "Tunnel.Peer" => {
            pool.tunnel(to, &TunnelTarget::Peer("nowhere".into()), &sample_proxy_address()).await.map(drop)
        }
        _ => {
            let node = if name.ends_with("+other") { "other" } else { "caller" };
            let command = Command::Deregister { node: node.into(), service_id: None, check_id: None };
            let payload = match name {
                "GossipKey" => postcard::to_vec(&agent_cluster::gossip::key_transfer::KeyRequest::Revocations).unwrap(),
                _ if name.contains(".Write") => agent_cluster::catalog::encode_with_index(&command, u64::MAX),
                _ => Vec::new(),
            };
            let answer = pool
                .call(to, TrafficLane::Requests, &sample_rpc_head(name).expect("add a sample"), payload.into())
                .await;
            answer.and_then(|answer| match answer.head_and_payload().unwrap().0 {
                ReplyHead::Refused(why) => Err(CallError::Refused(why.into_owned())),
                _ => Ok(()),
            })
        }
    };
    result.map_err(|error| error.to_string())
}

fn sample_rpc_head(name: &str) -> Option<RequestHead<'static>> {
    let (kind, detail) = name.split_once('.').unwrap_or((name, ""));
    let catalog = || match detail {
        "Read" => CatalogRequestHead::Read { node: "caller".into(), past: 0 },
        "Write" | "Write+other" => CatalogRequestHead::Write,
        "Status" => CatalogRequestHead::Status { node: "caller".into(), is_forwarded: false },
        "Notify" => CatalogRequestHead::Notify { notifier: "ops".into() },
        "Values" => CatalogRequestHead::Values { node: "caller".into(), is_forwarded: false },
        "Diagnostics" => CatalogRequestHead::Diagnostics { node: "caller".into(), is_forwarded: false },
        other => panic!("add a sample of {other}"),
    };
    Some(match kind {
        "Raft" => RequestHead::Raft(serde_json::from_value(detail.into()).unwrap()),
        "Http" => RequestHead::Http(sample_http_head()),
        "Dns" => RequestHead::Dns(sample_dns_head()),
        "DnsAs" => RequestHead::DnsAs("token", sample_dns_head()),
        "Catalog" => RequestHead::Catalog(catalog()),
        "CatalogAs" => RequestHead::CatalogAs("token", catalog()),
        "GossipKey" => RequestHead::GossipKey,
        "NodeTokens" => RequestHead::NodeTokens,
        _ => return None,
    })
}

async fn send_wan(caller: &WanCaller, datacenter: &str, token: &Token, name: &str) -> Result<(), String> {
    let asks = match name {
        "Greeting" => return caller.send_handshake(datacenter, None).await,
        "Http+relay" => return caller.send(vec!["nowhere".into()], WanRequest::Http(sample_http_head())).await,
        "Sibling" => sample_sibling_request(),
        "Sibling+relay" => return caller.send(vec!["nowhere".into()], sample_sibling_request()).await,
        "Exchange" => WanRequest::Exchange,
        "Ping" => WanRequest::Ping,
        "Datacenters" => WanRequest::Datacenters,
        "CheckName" => WanRequest::CheckName("shop".to_owned()),
        "Enroll" => {
            WanRequest::Enroll(Box::new(WanInvitation { id: 1, secret: [1; 16], authority: caller.authority.clone() }))
        }
        "Fleet" => WanRequest::Fleet,
        "Pool" => WanRequest::Pool,
        "Http" => WanRequest::Http(sample_http_head()),
        "Dns" => WanRequest::Dns { head: sample_dns_head(), wan_addresses: false },
        "Proxy" => WanRequest::Proxy(sample_proxy_address()),
        "Peer" => WanRequest::Peer(Box::new(PeerHandshake {
            to: token.peer_id.clone(),
            from: "caller".to_owned(),
            secret: token.establishment_secret.clone(),
            authority: caller.authority.clone(),
            server_name: format!("server.{datacenter}.consul"),
            about: PeerInfo::default(),
        })),
        other => panic!("add a sample of {other}"),
    };
    caller.send(Vec::new(), asks).await
}

fn sample_sibling_request() -> WanRequest<'static> {
    let challenge = json!({"Challenge": {"site": "shop", "instance": 0, "address": "127.0.0.1:1"}});
    WanRequest::Sibling(serde_json::from_value(challenge).unwrap())
}

fn sample_http_head() -> HttpHead<'static> {
    HttpHead { method: "GET", uri: "/v1/health/service/web".into(), ..HttpHead::default() }
}

fn sample_dns_head() -> DnsHead {
    DnsHead { tcp: false, policy: agent_dns::policy::encode(&Default::default()), resolved: None }
}

fn sample_proxy_address() -> ProxyAddress<'static> {
    ProxyAddress { service: "web".into(), host: "127.0.0.1".into(), port: 0, token: "".into() }
}

/// Returns the variant names of an enum, taken from serde's error for an unknown variant.
fn enum_variant_names<'a, T: serde::Deserialize<'a>>(prefix: &str) -> Vec<String> {
    let error = serde_json::from_str::<T>("\"?\"").err().expect("no variant has this name").to_string();
    error.split('`').skip(3).step_by(2).map(|name| format!("{prefix}{name}")).collect()
}
