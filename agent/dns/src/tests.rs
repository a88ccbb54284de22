//! Tests of DNS packets and sockets, compared with Consul's recorded answers.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::goflag;
use agent_core::state::{Proposal, State, apply};
use agent_endpoints::catalog::body::decode_register;
use agent_query_rules::dns::{AnswerInputs, DnsConfig, Record, Recursor};
use agent_runtime::telemetry::NamingConfig;
use real::cases;
use real::cases::dns::{encode_question, format_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::cache::Cache;
use super::respond::{NextStep, Transport, respond, respond_or_defer_to_servers};
use super::*;

#[test]
fn dns_answers_match_those_recorded_from_consul() {
    for file in cases::case_files("dns", "txt") {
        let case = std::fs::read_to_string(&file).expect("the case is readable");
        let config = cases::dns::required_dns_config(&case).map(load_dns_config).unwrap_or_default();
        let answered =
            cases::dns::replay_and_record_answers(&case, &mut TestCatalog { config, ..TestCatalog::default() });
        let differences = cases::dns::differences(&case, &answered);
        assert!(differences.is_empty(), "{}:\n{differences}", file.display());
    }
}

/// The expected answers below were not recorded from Consul. Consul 1.8.7 answers these lookups with SERVFAIL.
#[test]
fn a_reverse_lookup_of_an_unknown_address_returns_nxdomain_if_there_are_no_recursors() {
    let mut world = TestCatalog::default();
    let soa = "authority consul. 0 SOA ns.consul. hostmaster.consul. * 3600 600 86400 0";
    assert_eq!(world.ask("9.9.9.10.in-addr.arpa PTR"), ["NXDOMAIN aa", soa]);
    assert_eq!(world.ask("9.9.9.10.in-addr.arpa PTR edns=1232"), ["NXDOMAIN aa", soa, "edns 1232"]);
    assert_eq!(world.ask("1.10.in-addr.arpa PTR"), ["NXDOMAIN aa", soa]);
}

#[test]
fn ns_and_soa_answers_list_the_servers() {
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"foo","Address":"127.0.0.1","Service":{"ID":"consul","Service":"consul","Port":8300}}"#);
    let servers = ["additional foo.node.dc1.consul. 0 A 127.0.0.1", "answer consul. 0 NS foo.node.dc1.consul."];
    assert_eq!(world.ask("consul NS"), [&["NOERROR aa"], &servers[..]].concat());
    assert_eq!(
        world.ask("any.thing.consul SOA"),
        [
            "NOERROR aa",
            "additional foo.node.dc1.consul. 0 A 127.0.0.1",
            "answer consul. 0 SOA ns.consul. hostmaster.consul. * 3600 600 86400 0",
            "authority consul. 0 NS foo.node.dc1.consul.",
        ]
    );
}

#[test]
fn an_srv_answer_for_the_alt_domain_has_targets_in_that_domain() {
    let mut world = TestCatalog::default();
    world.config.alt_domain = "alt.example".to_owned();
    world.register(r#"{"Node":"n1","Address":"10.1.0.1","Service":{"Service":"web","Port":80}}"#);
    assert_eq!(
        world.ask("web.service.alt.example SRV"),
        [
            "NOERROR aa",
            "additional n1.node.dc1.alt.example. 0 A 10.1.0.1",
            "answer web.service.alt.example. 0 SRV 1 1 80 n1.node.dc1.alt.example.",
        ]
    );
}

/// The data of the records in the answer section.
fn answered_data(world: &mut TestCatalog, question: &str) -> String {
    let lines = world.ask(question);
    let answers = lines.iter().filter(|line| line.starts_with("answer "));
    Vec::from_iter(answers.filter_map(|line| line.rsplit(' ').next())).join(" ")
}

#[test]
fn a_node_whose_name_is_too_long_for_dns_is_named_by_its_address() {
    let mut world = TestCatalog::default();
    world.register(&format!(r#"{{"Node":"{}","Address":"10.1.0.1","Service":{{"Service":"web"}}}}"#, "n".repeat(64)));
    assert_eq!(answered_data(&mut world, "web.service.consul SRV"), "0a010001.addr.dc1.consul.");
}

#[test]
fn one_domain_may_lie_within_the_other() {
    for (domain, alt_domain) in [("consul", "lab.consul"), ("lab.consul", "consul")] {
        let mut world = TestCatalog::default();
        (world.config.domain, world.config.alt_domain) = (domain.to_owned(), alt_domain.to_owned());
        world.register(r#"{"Node":"n1","Address":"10.1.0.1","Service":{"Service":"web","Port":80}}"#);
        for asked in [domain, alt_domain] {
            assert_eq!(answered_data(&mut world, &format!("web.service.{asked} SRV")), format!("n1.node.dc1.{asked}."));
        }
    }
}

#[test]
fn the_address_is_chosen_by_family_and_by_lan_or_wan() {
    let mut world = TestCatalog::default();
    let routed = r#""Node":"n1","Address":"10.1.0.1","TaggedAddresses":{"lan_ipv6":"fd00::1","wan":"10.1.0.1"}"#;
    let nat = r#""Node":"n2","Address":"fd00::2","TaggedAddresses":{"lan_ipv4":"10.1.0.2","wan":"192.0.2.2"}"#;
    for (node, service) in [
        (routed, r#""Service":"web""#),
        (routed, r#""Service":"own","Address":"10.2.0.1""#),
        (routed, r#""Service":"both","Address":"10.2.0.1","TaggedAddresses":{"lan_ipv6":{"Address":"fd02::1"}}"#),
        (routed, r#""Service":"alias","Address":"own.service.consul""#),
        (routed, r#""Service":"mapped","Address":"::ffff:10.2.0.3""#),
        (nat, r#""Service":"far""#),
    ] {
        world.register(&format!(r#"{{{node},"Service":{{{service}}}}}"#));
    }
    for (is_wan, name, expected) in [
        (false, "n1.node", ["10.1.0.1", "fd00::1"]),
        (false, "web.service", ["10.1.0.1", "fd00::1"]),
        (false, "own.service", ["10.2.0.1", ""]),
        (false, "both.service", ["10.2.0.1", "fd02::1"]),
        (false, "alias.service", ["own.service.consul. 10.2.0.1", "own.service.consul."]),
        (false, "mapped.service", ["10.2.0.3", ""]),
        (false, "far.service", ["10.1.0.2", "fd00::2"]),
        (false, "0a090001.addr", ["10.9.0.1", ""]),
        (false, "fd000000000000000000000000000001.addr", ["", "fd00::1"]),
        (true, "web.service", ["10.1.0.1", "fd00::1"]),
        (true, "far.service", ["192.0.2.2", ""]),
    ] {
        world.config.wan_addresses = is_wan;
        let answers = ["A", "AAAA"].map(|kind| answered_data(&mut world, &format!("{name}.consul {kind}")));
        assert_eq!(answers, expected, "{name}");
    }
    assert_eq!(answered_data(&mut world, "2.0.1.10.in-addr.arpa PTR"), "n2.node.dc1.consul.");
}

#[test]
fn a_negative_answer_for_the_alt_domain_has_the_soa_record_of_that_domain() {
    let mut world = TestCatalog::default();
    world.config.alt_domain = "alt.example".to_owned();
    world.register(r#"{"Node":"n1","Address":"10.1.0.1","Service":{"Service":"web","Port":80}}"#);
    let soa = "SOA ns.alt.example. hostmaster.alt.example. * 3600 600 86400 0";
    for (question, code) in [("web.service.alt.example AAAA", "NOERROR"), ("no.service.alt.example A", "NXDOMAIN")] {
        let expected = [format!("{code} aa"), format!("authority alt.example. 0 {soa}")];
        assert_eq!(world.ask(question), expected, "{question}");
        let mut out = Vec::new();
        if Cache::new().answer(
            &world.dns_view(&BTreeMap::new()),
            &Arc::default(),
            None,
            &encode_question(question),
            &mut out,
        ) {
            assert_eq!(format_reply(&out, false), expected, "{question}");
        }
    }
    assert_eq!(world.ask("alt.example SOA"), ["NOERROR aa".to_owned(), format!("answer alt.example. 0 {soa}")]);
}

#[test]
fn invalid_queries_are_rejected_or_dropped() {
    let question = b"\x02n1\x04node\x06consul\x00\x00\x01\x00\x01";
    let header = |flags: u16, counts: [u8; 4]| {
        let [qd, an, ns, ar] = counts;
        [&[0x12, 0x34][..], &flags.to_be_bytes(), &[0, qd, 0, an, 0, ns, 0, ar]].concat()
    };
    let one = [1, 0, 0, 0];
    for (packet, expected) in [
        (vec![], None),
        (header(0x0100, one)[..11].to_vec(), None),
        ([header(0x8180, one), question.to_vec()].concat(), None),
        (header(0x0100, one), Some("12348101")),
        (header(0x0100, [0, 0, 0, 0]), Some("12348101")),
        ([header(0x0100, [2, 0, 0, 0]), question.repeat(2)].concat(), Some("12348101")),
        ([header(0x0100, one), question[..18].to_vec()].concat(), Some("12348101")),
        ([header(0x0100, one), b"\x80n1\x00\x00\x01\x00\x01".to_vec()].concat(), Some("12348101")),
        ([header(0x0100, one), b"\xc0\x0c\x00\x01\x00\x01".to_vec()].concat(), Some("12348101")),
        ([header(0x0100, [1, 0, 0, 3]), question.to_vec()].concat(), Some("12348101")),
        ([header(0x1900, one), question.to_vec()].concat(), Some("12349904")),
    ] {
        let mut reply = Vec::new();
        let world = TestCatalog::default();
        let next = respond(world.dns_view(&BTreeMap::new()), &packet, Transport::Udp, &mut reply).next;
        let head: String = reply.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        match expected {
            None => assert!(matches!(next, NextStep::Drop), "{packet:?}"),
            Some(expected) => assert_eq!((head.as_str(), reply.len()), (expected, 12), "{packet:?}"),
        }
    }
}

#[test]
fn damaged_packets_are_answered_or_dropped() {
    let mut world = TestCatalog::default();
    world.config.recursors = vec![([127, 0, 0, 1], 53).into()];
    world.register(r#"{"Node":"n1","Address":"10.1.0.1","NodeMeta":{"k":"v"},"Service":{"Service":"web","Port":80}}"#);
    let nothing = BTreeMap::new();
    let empty = State::default();
    let mut random = 1_u64;
    for question in ["web.service.consul SRV edns=1232", "n1.node.consul ANY", "x.y.in-addr.arpa PTR", "example.org A"]
    {
        let sound = encode_question(question);
        for _ in 0..2_000 {
            let mut damaged = sound.clone();
            for _ in 0..3 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let at = (random >> 33) as usize % damaged.len();
                damaged[at] = (random >> 56) as u8;
                damaged.truncate(damaged.len() - usize::from(random >> 60 == 0));
            }
            let view = world.dns_view(&nothing);
            let mut reply = Vec::new();
            let mut relayed = Vec::new();
            let next = respond(view, &damaged, Transport::Udp, &mut reply).next;
            let relayed_next = respond_or_defer_to_servers(
                AnswerInputs { state: &empty, ..view },
                &damaged,
                Transport::Udp,
                &mut relayed,
            )
            .next;
            for (next, reply) in [(next, reply), (relayed_next, relayed)] {
                if !matches!(next, NextStep::Drop) {
                    assert!(reply.len() >= 12 && reply[..2] == damaged[..2] && reply[2] & 0x80 != 0, "{damaged:?}");
                }
            }
        }
    }
}

#[test]
fn oversized_node_metadata_is_omitted_from_udp_answers() {
    let mut world = TestCatalog::default();
    let meta: Vec<String> = (0..20).map(|at| format!(r#""key-{at}":"{}""#, "x".repeat(100))).collect();
    world.register(&format!(r#"{{"Node":"n1","Address":"10.1.0.1","NodeMeta":{{{}}}}}"#, meta.join(",")));
    assert_eq!(world.ask("n1.node.consul A"), ["NOERROR aa", "answer n1.node.consul. 0 A 10.1.0.1"]);
    assert_eq!(world.ask("n1.node.consul TXT"), ["NOERROR aa tc"]);
    assert_eq!(world.ask("n1.node.consul TXT tcp").len(), 21);
}

#[tokio::test]
async fn udp_and_tcp_are_served_on_the_same_port() {
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"n1","Address":"10.1.0.1"}"#);
    let server = world.start().await;
    let address = server.addresses()[0];
    let question = encode_question("n1.node.consul A");
    assert_eq!(
        format_reply(&query_udp(address, &question).await, false),
        ["NOERROR aa", "answer n1.node.consul. 0 A 10.1.0.1"]
    );

    let mut stream = TcpStream::connect(address).await.expect("the server listens");
    for _ in 0..2 {
        stream.write_u16(question.len() as u16).await.expect("the connection is open");
        stream.write_all(&question).await.expect("the connection is open");
        let length = stream.read_u16().await.expect("a reply");
        let mut reply = vec![0; usize::from(length)];
        stream.read_exact(&mut reply).await.expect("a whole reply");
        assert_eq!(format_reply(&reply, false).len(), 2);
    }
    server.shutdown().await;
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn a_reply_is_sent_from_the_queried_address() {
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"n1","Address":"10.1.0.1"}"#);
    for (listening, client, asked) in [
        ("0.0.0.0:0", "127.0.0.1:0", "127.0.0.2"),
        ("0.0.0.0:0", "127.0.0.3:0", "127.0.0.1"),
        ("[::]:0", "[::1]:0", "::1"),
        ("[::]:0", "127.0.0.1:0", "127.0.0.2"),
        ("127.0.0.2:0", "127.0.0.1:0", "127.0.0.2"),
    ] {
        let addresses = vec![listening.parse().expect("an address")];
        let server = start(DnsOptions { addresses, ..world.options() }).await.expect("a free port");
        let socket = UdpSocket::bind(client).await.expect("a free port");
        let asked = SocketAddr::new(asked.parse().expect("an address"), server.addresses()[0].port());
        // A connected socket accepts datagrams only from the address that it is connected to.
        socket.connect(asked).await.expect("there is a way to it");
        socket.send(&encode_question("n1.node.consul A")).await.expect("the server is there");

        let mut reply = [0; 512];
        let received = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut reply)).await;
        let length = received.unwrap_or_else(|_| panic!("no answer from {asked} at {listening}")).expect("a reply");
        assert_eq!(format_reply(&reply[..length], false)[1], "answer n1.node.consul. 0 A 10.1.0.1");
    }
}

#[tokio::test]
async fn a_second_dns_server_cannot_bind_the_same_address() {
    let world = TestCatalog::default();
    let first = world.start().await;
    let options = DnsOptions { addresses: first.addresses().to_vec(), ..world.options() };
    let error = start(options).await.err().expect("the address is taken");
    assert!(error.to_string().starts_with("could not listen for DNS on 127.0.0.1:"), "{error}");
}

#[tokio::test]
async fn external_names_and_cnames_resolve_via_the_first_working_recursor() {
    let refusing = start_mock_recursor(5).await;
    let knowing = start_mock_recursor(0).await;
    let mut world = TestCatalog::default();
    world.config.recursors = vec![refusing, knowing];
    world.register(
        r#"{"Node":"n1","Address":"10.1.0.1","Service":{"Service":"db","Port":1,"Address":"db.example.com"}}"#,
    );
    let server = world.start().await;
    let address = server.addresses()[0];
    assert_eq!(
        format_reply(&query_udp(address, &encode_question("example.org A")).await, false),
        ["NOERROR ra", "answer example.org. 60 A 5.6.7.8"]
    );
    assert_eq!(
        format_reply(&query_udp(address, &encode_question("db.service.consul A")).await, false),
        ["NOERROR aa ra", "answer db.example.com. 0 A 5.6.7.8", "answer db.service.consul. 0 CNAME db.example.com.",]
    );
}

#[tokio::test]
async fn a_query_returns_servfail_if_all_recursors_fail() {
    let mut world = TestCatalog::default();
    world.config.recursors = vec![start_mock_recursor(2).await];
    let server = world.start().await;
    let reply = query_udp(server.addresses()[0], &encode_question("example.org A")).await;
    assert_eq!(format_reply(&reply, false), ["SERVFAIL ra"]);
}

#[tokio::test]
async fn nxdomain_from_a_recursor_is_final() {
    let mut world = TestCatalog::default();
    world.config.recursors = vec![start_mock_recursor(3).await, start_mock_recursor(0).await];
    let server = world.start().await;
    let reply = format_reply(&query_udp(server.addresses()[0], &encode_question("example.org A")).await, false);
    assert!(reply[0].starts_with("NXDOMAIN"), "{reply:?}");
}

#[tokio::test]
async fn a_dns_config_change_applies_immediately() {
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"n1","Address":"10.1.0.1"}"#);
    let server = world.start().await;
    server.reconfigure(DnsConfig { node_ttl_s: 30, ..DnsConfig::default() });
    let reply = query_udp(server.addresses()[0], &encode_question("n1.node.consul A")).await;
    assert_eq!(format_reply(&reply, false), ["NOERROR aa", "answer n1.node.consul. 30 A 10.1.0.1"]);
}

#[test]
fn container_manifests_expose_the_dns_port_over_udp_and_tcp() {
    for file in ["compose.yaml", "kubernetes/clients.yaml", "kubernetes/servers.yaml"] {
        let text = std::fs::read_to_string(format!("{}/../../cross/{file}", env!("CARGO_MANIFEST_DIR")));
        let text = text.expect("the file is readable").to_lowercase();
        let ports: Vec<&str> = text.lines().filter(|line| line.contains("8600")).collect();
        let published = |transport| ports.iter().map(|line| line.matches(transport).count()).sum::<usize>();
        assert_ne!(published("udp"), 0, "{file}");
        assert_eq!(published("tcp"), published("udp"), "{file}");
    }
}

/// Starts a mock recursor that answers every query with 5.6.7.8, or with the response code `code` if it is nonzero.
pub(super) async fn start_mock_recursor(code: u8) -> Recursor {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
    let address = socket.local_addr().expect("it is bound");
    tokio::spawn(async move {
        let mut request = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut request).await.expect("the socket is open");
            let mut reply = request[..length].to_vec();
            reply[2..8].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, u8::from(code == 0)]);
            if code == 0 {
                reply.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 5, 6, 7, 8]);
            }
            socket.send_to(&reply, client).await.expect("the client is there");
        }
    });
    address.into()
}

pub(super) async fn query_udp(address: SocketAddr, question: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
    socket.send_to(question, address).await.expect("the server is there");
    let mut reply = vec![0; 4096];
    let length = socket.recv(&mut reply).await.expect("a reply");
    reply.truncate(length);
    reply
}

/// A catalog and the DNS settings for querying it.
#[derive(Default)]
pub(super) struct TestCatalog {
    pub(super) state: State,
    pub(super) config: DnsConfig,
}

impl TestCatalog {
    pub(super) fn register(&mut self, json: &str) {
        let body = serde_json::from_str(json).expect("the case is JSON");
        let command = decode_register(&body).expect("the case registers").command;
        let index = self.state.index + 1;
        apply(&mut self.state, index, &Proposal { id: u128::from(index), now_ms: 0, command });
    }

    pub(super) fn dns_view<'a>(&'a self, resolved: &'a BTreeMap<String, Vec<Record>>) -> AnswerInputs<'a> {
        AnswerInputs {
            state: &self.state,
            config: &self.config,
            datacenter: "dc1",
            unix_s: 7,
            seed: 1,
            resolved,
            rights: None,
        }
    }

    fn ask(&mut self, question: &str) -> Vec<String> {
        cases::dns::ask_question(question, self)
    }

    pub(super) fn options(&self) -> DnsOptions {
        DnsOptions {
            addresses: vec!["127.0.0.1:0".parse().expect("an address")],
            config: self.config.clone(),
            datacenter: "dc1".to_owned(),
            source: CatalogSource::Here { store: Arc::new(Store::new(self.state.clone())), remote: None, leader: None },
            last_known: None,
            env: Env::real(),
            metrics: Arc::new(Metrics::new(Env::real().clock, NamingConfig::default(), &[])),
            access: AccessControl::with_acls_disabled(Env::real()),
            sockets_max: 4,
            encrypted: EncryptedDns::default(),
        }
    }

    async fn start(&self) -> DnsServer {
        start(self.options()).await.expect("a free port")
    }
}

impl cases::dns::DnsTarget for TestCatalog {
    fn register(&mut self, json: &str) {
        TestCatalog::register(self, json);
    }

    fn ask(&mut self, packet: &[u8], tcp: bool) -> Vec<u8> {
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        let mut reply = Vec::new();
        respond(self.dns_view(&BTreeMap::new()), packet, transport, &mut reply);
        reply
    }
}

/// Loads a configuration file with this `dns_config`.
pub(super) fn load_dns_config(json: &str) -> DnsConfig {
    let file = tempfile::Builder::new().suffix(".json").tempfile().expect("a temporary file");
    std::fs::write(file.path(), format!("{{\"dns_config\": {json}}}")).expect("a temporary file is writable");
    let words = ["-dev".to_owned(), format!("-config-file={}", file.path().display())];
    let given = goflag::parse(&agent_daemon::config::agent_flags(), &words).expect("the flags are right");
    agent_daemon::config::load(&given).expect("the case has a good configuration").config.dns
}
