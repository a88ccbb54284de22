//! Tests of a client agent's DNS server, with the catalog on an in-process server.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::rpc::frame::{DnsAnswer, DnsHead, DnsQuestion, DnsReply, RecursorResponses};
use agent_core::state::State;
use agent_query_rules::dns::{AnswerInputs, DnsConfig, MESSAGE_BYTES_MAX};
use agent_runtime::env::BoxFuture;
use bytes::Bytes;
use real::cases;
use real::cases::dns::{encode_question, format_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::respond::{NextStep, Transport, respond_or_defer_to_servers};
use super::tests::{TestCatalog, load_dns_config, query_udp, start_mock_recursor};
use super::*;

/// Mock servers that answer from a catalog.
struct MockServers(DnsResponder);

impl ServerResolver for MockServers {
    fn ask(&self, DnsQuestion { head, packet }: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        let answer = self.0.answer("", &head, &packet, false).expect("a client's question makes sense");
        Box::pin(async { Some(answer) })
    }
}

/// Mock servers that are unreachable.
struct UnreachableServers;

impl ServerResolver for UnreachableServers {
    fn ask(&self, _: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        Box::pin(async { None })
    }
}

/// Mock servers that never answer, and report each question on a channel.
struct UnresponsiveServers(mpsc::Sender<DnsQuestion>);

impl ServerResolver for UnresponsiveServers {
    fn ask(&self, question: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
        self.0.try_send(question).expect("the test listens");
        Box::pin(std::future::pending())
    }
}

fn responder_for(world: &TestCatalog) -> DnsResponder {
    DnsResponder::new(
        Arc::new(Store::new(world.state.clone())),
        "dc1",
        Env::real(),
        AccessControl::with_acls_disabled(Env::real()),
    )
}

/// Starts a client agent's DNS server, which uses `config` and queries the catalog through `servers`.
async fn start_client_dns(servers: impl ServerResolver + 'static, config: DnsConfig) -> (DnsServer, SocketAddr) {
    let source = CatalogSource::Servers(Arc::new(servers));
    let server = start(DnsOptions { source, config, ..TestCatalog::default().options() }).await.expect("a free port");
    let address = server.addresses()[0];
    (server, address)
}

async fn ask(address: SocketAddr, question: &str) -> Vec<String> {
    let packet = encode_question(question);
    let reply =
        if question.contains(" tcp") { query_tcp(address, &packet).await } else { query_udp(address, &packet).await };
    assert_eq!(reply[..2], packet[..2], "{question}");
    format_reply(&reply, question.ends_with(" count"))
}

async fn query_tcp(address: SocketAddr, question: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).await.expect("the client listens");
    stream.write_u16(question.len() as u16).await.expect("the connection is open");
    stream.write_all(question).await.expect("the connection is open");
    let mut reply = vec![0; usize::from(stream.read_u16().await.expect("a reply"))];
    stream.read_exact(&mut reply).await.expect("a whole reply");
    reply
}

/// A catalog that is queried through a client agent.
#[derive(Default)]
struct ClientAgentDnsTarget(TestCatalog);

impl cases::dns::DnsTarget for ClientAgentDnsTarget {
    fn register(&mut self, json: &str) {
        self.0.register(json);
    }

    fn ask(&mut self, packet: &[u8], tcp: bool) -> Vec<u8> {
        let nothing = State::default();
        let resolved = BTreeMap::new();
        let config = &self.0.config;
        let view = AnswerInputs {
            state: &nothing,
            config,
            datacenter: "dc1",
            unix_s: 7,
            seed: 1,
            resolved: &resolved,
            rights: None,
        };
        let mut reply = Vec::new();
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        match respond_or_defer_to_servers(view, packet, transport, &mut reply).next {
            NextStep::QueryServers { .. } => {
                let head = DnsHead { tcp, policy: policy::encode(config), resolved: None };
                responder_for(&self.0).answer("", &head, packet, false).expect("it makes sense").packet.to_vec()
            }
            _ => reply,
        }
    }
}

#[test]
fn a_client_agent_returns_the_same_answers_as_those_recorded_from_consul() {
    for file in cases::case_files("dns", "txt") {
        let case = std::fs::read_to_string(&file).expect("the case is readable");
        let config = cases::dns::required_dns_config(&case).map(load_dns_config).unwrap_or_default();
        let answered = cases::dns::replay_and_record_answers(
            &case,
            &mut ClientAgentDnsTarget(TestCatalog { config, ..TestCatalog::default() }),
        );
        let differences = cases::dns::differences(&case, &answered);
        assert!(differences.is_empty(), "{}:\n{differences}", file.display());
    }
}

#[tokio::test]
async fn a_client_agents_answers_follow_its_own_dns_config() {
    let mut world = TestCatalog::default();
    world.config.node_ttl_s = 99;
    world.register(
        r#"{"Node":"n1","Address":"10.1.0.1","NodeMeta":{"k":"v"},"Service":{"Service":"web","Port":80},
            "Check":{"CheckID":"c","Name":"c","Status":"warning"}}"#,
    );
    let theirs = DnsConfig {
        node_ttl_s: 30,
        service_ttl_s: [("we*".to_owned(), 5)].into(),
        alt_domain: "alt.example".to_owned(),
        node_meta_txt: false,
        ..DnsConfig::default()
    };
    let (client, address) = start_client_dns(MockServers(responder_for(&world)), theirs.clone()).await;

    for (question, expected) in [
        ("n1.node.consul A", &["NOERROR aa", "answer n1.node.consul. 30 A 10.1.0.1"][..]),
        ("n1.node.consul TXT", &["NOERROR aa", "answer n1.node.consul. 30 TXT \"k=v\""]),
        (
            "n1.node.consul ANY tcp",
            &["NOERROR aa", "answer n1.node.consul. 30 A 10.1.0.1", "answer n1.node.consul. 30 TXT \"k=v\""],
        ),
        (
            "web.service.alt.example SRV",
            &[
                "NOERROR aa",
                "additional n1.node.dc1.alt.example. 5 A 10.1.0.1",
                "answer web.service.alt.example. 5 SRV 1 1 80 n1.node.dc1.alt.example.",
            ],
        ),
        ("1.0.1.10.in-addr.arpa PTR", &["NOERROR aa", "answer 1.0.1.10.in-addr.arpa. 0 PTR n1.node.dc1.consul."]),
        (
            "9.9.9.9.in-addr.arpa PTR",
            &["NXDOMAIN aa", "authority consul. 0 SOA ns.consul. hostmaster.consul. * 3600 600 86400 0"],
        ),
    ] {
        assert_eq!(ask(address, question).await, expected, "{question}");
    }

    client.reconfigure(DnsConfig { only_passing: true, ..theirs });
    assert_eq!(ask(address, "web.service.consul A").await[0], "NXDOMAIN aa");
}

#[tokio::test]
async fn answer_size_depends_on_the_transport_of_the_original_query() {
    let mut world = TestCatalog::default();
    for node in 1..=50 {
        world.register(&format!(
            r#"{{"Node":"n{node}","Address":"10.1.0.{node}","Service":{{"Service":"web","Port":80}}}}"#
        ));
    }
    let theirs = DnsConfig { udp_answer_limit: 2, enable_truncate: true, ..DnsConfig::default() };
    let (_client, address) = start_client_dns(MockServers(responder_for(&world)), theirs).await;

    for (question, expected) in [
        ("web.service.consul A count", &["NOERROR aa tc", "2 answer A"][..]),
        ("web.service.consul A edns=4096 count", &["NOERROR aa", "50 answer A", "edns 4096"]),
        ("web.service.consul SRV tcp count", &["NOERROR aa", "50 additional A", "50 answer SRV"]),
    ] {
        assert_eq!(ask(address, question).await, expected, "{question}");
    }
}

#[tokio::test]
async fn external_names_are_resolved_by_the_clients_recursors() {
    let mut world = TestCatalog::default();
    world.register(
        r#"{"Node":"n1","Address":"10.1.0.1","Service":{"Service":"db","Port":1,"Address":"db.example.com"}}"#,
    );
    let theirs = DnsConfig { recursors: vec![start_mock_recursor(0).await], ..DnsConfig::default() };
    let (_client, address) = start_client_dns(MockServers(responder_for(&world)), theirs).await;

    for (question, expected) in [
        ("example.org A", &["NOERROR ra", "answer example.org. 60 A 5.6.7.8"][..]),
        (
            "db.service.consul A",
            &[
                "NOERROR aa ra",
                "answer db.example.com. 0 A 5.6.7.8",
                "answer db.service.consul. 0 CNAME db.example.com.",
            ],
        ),
        ("9.9.9.9.in-addr.arpa PTR", &["NOERROR ra", "answer 9.9.9.9.in-addr.arpa. 60 A 5.6.7.8"]),
        ("n1.node.consul A", &["NOERROR aa ra", "answer n1.node.consul. 0 A 10.1.0.1"]),
    ] {
        assert_eq!(ask(address, question).await, expected, "{question}");
    }
}

#[tokio::test]
async fn a_client_agent_answers_like_consul_when_no_server_is_reachable() {
    let soa = |name| format!("{name} consul. 0 SOA ns.consul. hostmaster.consul. * 3600 600 86400 0");
    for (recursors, aa, reversed, foreign) in [
        (vec![], "aa", vec!["SERVFAIL ra"], vec!["REFUSED"]),
        (
            vec![start_mock_recursor(0).await],
            "aa ra",
            vec!["NOERROR ra", "answer 1.0.1.10.in-addr.arpa. 60 A 5.6.7.8"],
            vec!["NOERROR ra", "answer example.org. 60 A 5.6.7.8"],
        ),
    ] {
        let (_client, address) =
            start_client_dns(UnreachableServers, DnsConfig { recursors, ..DnsConfig::default() }).await;
        for (question, code, records) in [
            ("n1.node.consul A", "SERVFAIL", vec![]),
            ("n1.node.consul A edns=4096", "SERVFAIL", vec!["edns 4096".to_owned()]),
            ("web.service.consul SRV tcp", "SERVFAIL", vec![]),
            ("consul NS", "NOERROR", vec![]),
            ("consul SOA", "NOERROR", vec![soa("answer")]),
            ("0a090001.addr.consul A", "NOERROR", vec!["answer 0a090001.addr.consul. 0 A 10.9.0.1".to_owned()]),
            ("foo.consul A", "NXDOMAIN", vec![soa("authority")]),
        ] {
            assert_eq!(ask(address, question).await, [&[format!("{code} {aa}")], &records[..]].concat(), "{question}");
        }
        assert_eq!(ask(address, "1.0.1.10.in-addr.arpa PTR").await, reversed);
        assert_eq!(ask(address, "example.org A").await, foreign);
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_returns_servfail_if_the_servers_do_not_respond_in_time() {
    let (sender, _questions) = mpsc::channel(1024);
    let (_client, address) = start_client_dns(UnresponsiveServers(sender), DnsConfig::default()).await;
    let began = tokio::time::Instant::now();

    let answer = ask(address, "n1.node.consul A").await;

    assert_eq!(answer, ["SERVFAIL aa"]);
    assert!(began.elapsed() < Duration::from_secs(5), "{:?}", began.elapsed());
}

#[tokio::test]
async fn a_client_agent_limits_the_queries_that_wait_for_a_server_and_still_answers_other_queries() {
    let (sender, mut questions) = mpsc::channel(1024);
    let theirs = DnsConfig { recursors: vec![start_mock_recursor(0).await], ..DnsConfig::default() };
    let (_client, address) = start_client_dns(UnresponsiveServers(sender), theirs).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
    for _ in 0..forward::IN_FLIGHT_QUESTIONS_MAX {
        socket.send_to(&encode_question("n1.node.consul A"), address).await.expect("the client is there");
        questions.recv().await.expect("it is asked");
    }

    assert_eq!(ask(address, "n1.node.consul A").await, ["SERVFAIL aa ra"]);
    assert_eq!(ask(address, "n1.node.consul A tcp").await, ["SERVFAIL aa ra"]);
    assert_eq!(ask(address, "example.org A").await[0], "NOERROR ra");
    assert_eq!(ask(address, "0a090001.addr.consul A").await[0], "NOERROR aa ra");
    assert!(questions.try_recv().is_err());
}

#[tokio::test]
async fn a_malformed_server_response_yields_servfail() {
    struct BrokenServers;
    impl ServerResolver for BrokenServers {
        fn ask(&self, _: DnsQuestion) -> BoxFuture<'static, Option<DnsAnswer>> {
            let reply = DnsAnswer { head: DnsReply::Whole, packet: Bytes::from_static(b"short") };
            Box::pin(async { Some(reply) })
        }
    }
    let (_client, address) = start_client_dns(BrokenServers, DnsConfig::default()).await;

    assert_eq!(ask(address, "n1.node.consul A").await, ["SERVFAIL aa"]);
}

#[tokio::test]
async fn shutdown_releases_the_socket_despite_pending_queries() {
    let (sender, mut questions) = mpsc::channel(1024);
    let (client, address) = start_client_dns(UnresponsiveServers(sender), DnsConfig::default()).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
    socket.send_to(&encode_question("n1.node.consul A"), address).await.expect("the client is there");
    questions.recv().await.expect("it is asked");

    client.shutdown().await;

    assert!(questions.recv().await.is_none());
    std::net::UdpSocket::bind(address).expect("nobody has the port");
}

#[test]
fn a_server_validates_and_limits_forwarded_queries() {
    let mut world = TestCatalog::default();
    for number in 0..20 {
        world.register(&format!(
            r#"{{"Node":"n{number}","Address":"10.1.0.1",
                "Service":{{"Service":"db","Port":1,"Address":"db{number}.example.com"}}}}"#
        ));
    }
    let desk = responder_for(&world);
    let recursors = vec![([127, 0, 0, 1], 53).into()];
    let policy = policy::encode(&DnsConfig { recursors, ..DnsConfig::default() });
    let head = DnsHead { tcp: true, policy, resolved: None };

    for (head, packet, why) in [
        (head.clone(), vec![0; MESSAGE_BYTES_MAX + 1], "the dns packet exceeds the limit of 65535 bytes"),
        (DnsHead { policy: [].into(), ..head.clone() }, vec![], "could not decode the client agent's DNS settings: "),
    ] {
        let refused = desk.answer("", &head, &packet, false).expect_err(why);
        assert!(refused.starts_with(why), "{refused}");
    }
    assert!(desk.answer("", &head, b"?", false).expect("it may come").packet.is_empty());
    let question = encode_question("db.service.consul SRV tcp");
    match desk.answer("", &head, &question, false).expect("it makes sense").head {
        DnsReply::Resolve { names, .. } => assert_eq!(names.len(), 16),
        other => panic!("{other:?}"),
    }
    let junk = RecursorResponses {
        seed: 1,
        replies: (0..99).map(|at| (format!("db{at}.example.com"), vec![at; 99])).collect(),
    };
    let answer = desk.answer("", &DnsHead { resolved: Some(junk), ..head }, &question, false).expect("it makes sense");
    assert_eq!((answer.head, format_reply(&answer.packet, true)[1].as_str()), (DnsReply::Whole, "20 answer SRV"));
}
