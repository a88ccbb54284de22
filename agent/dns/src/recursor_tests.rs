//! Tests of recursion: external names with CNAME chains, and recursors that are configured by host name.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use agent_query_rules::dns::{DnsConfig, Recursor};
use agent_runtime::env::{BoxFuture, DatagramSocket, ListenAddress, Listener, Network, Stream};
use hickory_proto::op::{Message, MessageType};
use hickory_proto::rr::rdata::{A, AAAA, CNAME};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use real::cases::dns::{encode_question, format_reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;

use super::recursor_addresses::RecursorAddresses;
use super::tests::{TestCatalog, query_udp};
use super::*;

/// A CDN-style CNAME chain, longer than the 3 answers allowed without EDNS.
const CNAME_CHAIN_ZONE: [&str; 5] = [
    "www.news.test CNAME news.map.cdn.test",
    "news.map.cdn.test CNAME Edge7.cdn.test",
    "edge7.cdn.test CNAME edge7.eu.cdn.test",
    "edge7.eu.cdn.test A 198.51.100.7",
    "edge7.eu.cdn.test AAAA 2001:db8::7",
];

/// A mock DNS server for an external zone, which stops when it is dropped.
struct MockZoneServer {
    address: SocketAddr,
    _loops: JoinSet<()>,
}

impl MockZoneServer {
    /// Serves the records in `zone`, each written as `owner type data`, over UDP and TCP. UDP replies are limited to
    /// 512 bytes.
    async fn serve(zone: &[&str]) -> MockZoneServer {
        let zone: Arc<[String]> = zone.iter().map(|line| (*line).to_owned()).collect();
        let (listener, socket) = loop {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
            // Retry with a new port if another process is using this port for UDP.
            if let Ok(socket) = UdpSocket::bind(listener.local_addr().expect("it is bound")).await {
                break (listener, socket);
            }
        };
        let address = listener.local_addr().expect("it is bound");
        let mut loops = JoinSet::new();
        let records = Arc::clone(&zone);
        loops.spawn(async move {
            let mut request = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut request).await {
                let mut reply = build_zone_reply(&records, &request[..length]);
                if reply.len() > 512 {
                    reply = reply[..super::packet::question_end(&reply).expect("it has a question")].to_vec();
                    reply[2] |= 2;
                    reply[6..12].fill(0);
                }
                socket.send_to(&reply, client).await.expect("the client is there");
            }
        });
        loops.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; usize::from(stream.read_u16().await.expect("a length"))];
                stream.read_exact(&mut request).await.expect("a question");
                let reply = build_zone_reply(&zone, &request);
                stream.write_u16(reply.len() as u16).await.expect("the client is there");
                stream.write_all(&reply).await.expect("the client is there");
            }
        });
        MockZoneServer { address, _loops: loops }
    }
}

/// Builds a reply that follows the CNAME chain from the queried name to the records of the queried type.
fn build_zone_reply(zone: &[String], request: &[u8]) -> Vec<u8> {
    let mut message = Message::from_vec(request).expect("a question");
    let kind = message.queries[0].query_type();
    let mut name = message.queries[0].name().to_ascii().trim_end_matches('.').to_lowercase();
    message.metadata.message_type = MessageType::Response;
    for line in zone {
        let words: Vec<&str> = line.split(' ').collect();
        let [owner, found, data] = words[..] else { panic!("{line}") };
        let found = RecordType::from_str(found).expect("a known type");
        if !owner.eq_ignore_ascii_case(&name) || ![kind, RecordType::CNAME].contains(&found) {
            continue;
        }
        let data = match found {
            RecordType::A => RData::A(A(data.parse().expect("an address"))),
            RecordType::AAAA => RData::AAAA(AAAA(data.parse().expect("an address"))),
            _ => {
                name = data.to_lowercase();
                RData::CNAME(CNAME(Name::from_ascii(format!("{data}.")).expect("a name")))
            }
        };
        message.add_answer(Record::from_rdata(Name::from_ascii(format!("{owner}.")).expect("a name"), 60, data));
    }
    message.to_vec().expect("it fits")
}

/// The real network, with host names resolved from a table.
struct NetworkWithMockDns {
    network: Arc<dyn Network>,
    table: Mutex<BTreeMap<String, Vec<SocketAddr>>>,
    /// If a name is not in `table`, the mock sends a query for it to this DNS server, as a system resolver would. The
    /// mock ignores the answer, and the lookup fails.
    name_server: OnceLock<SocketAddr>,
}

impl NetworkWithMockDns {
    /// Returns an environment that resolves names from an initially empty table.
    fn env() -> (Env, Arc<NetworkWithMockDns>) {
        let real = Env::real();
        let hosts = Arc::new(NetworkWithMockDns {
            network: real.network,
            table: Mutex::default(),
            name_server: OnceLock::new(),
        });
        (Env::new(real.clock, real.random, Arc::clone(&hosts) as Arc<dyn Network>), hosts)
    }

    fn set(&self, name: &str, addresses: &[SocketAddr]) {
        self.table.lock().expect("no test panics in here").insert(name.to_owned(), addresses.to_vec());
    }
}

impl Network for NetworkWithMockDns {
    fn listen<'a>(&'a self, address: &'a ListenAddress) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.network.listen(address)
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        self.network.connect(to)
    }

    fn datagrams(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn DatagramSocket>>> {
        self.network.datagrams(address)
    }

    fn look_up<'a>(&'a self, name: &'a str, _: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        let found = self.table.lock().expect("no test panics in here").get(name).cloned();
        Box::pin(async move {
            if let (None, Some(address)) = (&found, self.name_server.get()) {
                ask(*address, &format!("{name} A")).await;
            }
            found.ok_or_else(|| io::Error::other("no such host"))
        })
    }
}

fn recursor_by_name(host: &str) -> Recursor {
    Recursor::Name { host: host.to_owned(), port: 53 }
}

/// Starts a DNS server with these recursors, and returns it with its address.
async fn start_dns_with_recursors(world: &TestCatalog, env: Env, recursors: Vec<Recursor>) -> (DnsServer, SocketAddr) {
    // The timeout is long, so that it does not expire on a busy machine.
    let config = DnsConfig { recursors, recursor_timeout_ms: 600_000, ..world.config.clone() };
    let server = start(DnsOptions { config, env, ..world.options() }).await.expect("a free port");
    let address = server.addresses()[0];
    (server, address)
}

async fn ask(address: SocketAddr, question: &str) -> Vec<String> {
    format_reply(&query_udp(address, &encode_question(question)).await, false)
}

/// Advances tokio's clock.
async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

const QUESTION: &str = "edge7.eu.cdn.test A";
const RESOLVED_ANSWER: [&str; 2] = ["NOERROR", "answer edge7.eu.cdn.test. 60 A 198.51.100.7"];
const SERVFAIL_ANSWER: [&str; 1] = ["SERVFAIL ra"];

#[tokio::test]
async fn a_service_with_an_external_name_resolves_through_its_cname_chain() {
    let outside = MockZoneServer::serve(&CNAME_CHAIN_ZONE).await;
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"news","Address":"www.news.test","Service":{"Service":"paper","Port":80}}"#);
    let (_server, address) = start_dns_with_recursors(&world, Env::real(), vec![outside.address.into()]).await;

    for (kind, end) in [("A", "A 198.51.100.7"), ("AAAA", "AAAA 2001:db8::7")] {
        let expected = [
            "NOERROR aa ra",
            "answer edge7.cdn.test. 0 CNAME edge7.eu.cdn.test.",
            &format!("answer edge7.eu.cdn.test. 0 {end}"),
            "answer news.map.cdn.test. 0 CNAME Edge7.cdn.test.",
            "answer paper.service.consul. 0 CNAME www.news.test.",
            "answer www.news.test. 0 CNAME news.map.cdn.test.",
        ];
        assert_eq!(ask(address, &format!("paper.service.consul {kind}")).await, expected);
    }
}

#[tokio::test]
async fn a_cname_chain_too_large_for_udp_is_fetched_over_tcp() {
    let long = |letter: &str| [letter.repeat(60), letter.repeat(60), letter.repeat(60), "test".to_owned()].join(".");
    let first = long("a");
    let second = long("b");
    let third = long("c");
    let zone = [
        format!("db.test CNAME {first}"),
        format!("{first} CNAME {second}"),
        format!("{second} CNAME {third}"),
        format!("{third} A 198.51.100.9"),
    ];
    let outside = MockZoneServer::serve(&zone.each_ref().map(String::as_str)).await;
    let mut world = TestCatalog::default();
    world.register(r#"{"Node":"n","Address":"db.test","Service":{"Service":"db","Port":80}}"#);
    let (_server, address) = start_dns_with_recursors(&world, Env::real(), vec![outside.address.into()]).await;

    let whole = ask(address, "db.service.consul A edns=1232").await;
    assert!(whole.contains(&format!("answer {third}. 0 A 198.51.100.9")), "{whole:?}");
    // A client with a smaller payload limit gets the TC flag.
    assert_eq!(ask(address, "db.service.consul A").await[0], "NOERROR aa tc ra");
}

#[tokio::test]
async fn a_recursor_name_is_resolved_again_after_its_address_changes() {
    let (env, hosts) = NetworkWithMockDns::env();
    let first = MockZoneServer::serve(&CNAME_CHAIN_ZONE).await;
    hosts.set("dns.test", &[first.address]);
    let (_server, address) =
        start_dns_with_recursors(&TestCatalog::default(), env, vec![recursor_by_name("dns.test")]).await;
    assert_eq!(ask(address, QUESTION).await, RESOLVED_ANSWER);

    drop(first);
    let second = MockZoneServer::serve(&CNAME_CHAIN_ZONE).await;
    hosts.set("dns.test", &[second.address]);
    advance_clock(Duration::from_secs(1)).await;

    assert_eq!(ask(address, QUESTION).await, RESOLVED_ANSWER);
}

#[tokio::test]
async fn an_initially_unresolvable_recursor_is_used_once_its_name_resolves() {
    let (env, hosts) = NetworkWithMockDns::env();
    let outside = MockZoneServer::serve(&CNAME_CHAIN_ZONE).await;
    let (_server, address) =
        start_dns_with_recursors(&TestCatalog::default(), env, vec![recursor_by_name("dns.test")]).await;
    assert_eq!(ask(address, QUESTION).await, SERVFAIL_ANSWER);

    hosts.set("dns.test", &[outside.address]);
    advance_clock(Duration::from_secs(1)).await;

    assert_eq!(ask(address, QUESTION).await, RESOLVED_ANSWER);
}

#[tokio::test]
async fn recursor_lookup_does_not_deadlock_when_the_agent_is_the_host_resolver() {
    let (env, hosts) = NetworkWithMockDns::env();
    let outside = MockZoneServer::serve(&CNAME_CHAIN_ZONE).await;
    let (_server, address) = start_dns_with_recursors(
        &TestCatalog::default(),
        env,
        vec![recursor_by_name("dns.test"), outside.address.into()],
    )
    .await;
    hosts.name_server.set(address).expect("it is set once");
    advance_clock(Duration::from_secs(1)).await;

    let answer = tokio::time::timeout(Duration::from_secs(60), ask(address, QUESTION)).await;

    assert_eq!(answer.expect("nobody waits for themselves"), RESOLVED_ANSWER);
}

#[tokio::test]
async fn a_recursor_that_points_to_this_agent_is_ignored() {
    let (env, hosts) = NetworkWithMockDns::env();
    let own: SocketAddr = ([0, 0, 0, 0], 53).into();
    let other: SocketAddr = ([192, 0, 2, 1], 53).into();
    hosts.set("both.test", &[([127, 0, 0, 1], 53).into(), other]);
    let directory = RecursorAddresses::new(env, &[own]);
    let limit = Duration::from_secs(10);

    assert_eq!(directory.addresses(&recursor_by_name("both.test"), limit).await, [other]);
    assert_eq!(directory.addresses(&([127, 0, 0, 9], 53).into(), limit).await, []);
    assert_eq!(directory.addresses(&([127, 0, 0, 9], 5353).into(), limit).await, [([127, 0, 0, 9], 5353).into()]);
}
