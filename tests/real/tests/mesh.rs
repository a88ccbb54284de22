//! The service mesh with real connections, through lictor's standalone proxy, Consul's proxy and in-agent sidecars.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::nat_datacenters::{NatDatacenters, request_on_host};
use real::pool::poll_until;
use regex::bytes::Regex;
use serde_json::{Value, json};

/// The port of the `db` service. `web` reaches `db` through `WEB_UPSTREAM_PORT`.
const DB_PORT: u16 = 9000;
const WEB_UPSTREAM_PORT: u16 = 9191;
/// The upstream port for `db` on a client agent.
const CLIENT_UPSTREAM_PORT: u16 = 9292;

/// Echoes input in uppercase until the test ends.
fn serve_uppercase_echo(listener: TcpListener) {
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut stream = stream;
                let mut buffer = [0; 1024];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    buffer.make_ascii_uppercase();
                    if stream.write_all(&buffer[..length]).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

/// Connects from `web` to `db` and verifies a round trip.
fn connect_web_to_db(address: Ipv4Addr) -> Option<TcpStream> {
    let to = SocketAddr::from((address, WEB_UPSTREAM_PORT));
    verify_round_trip(TcpStream::connect_timeout(&to, AGENT_TIMEOUT).ok()?)
}

/// Verifies a round trip on `stream` and returns the stream.
fn verify_round_trip(mut stream: TcpStream) -> Option<TcpStream> {
    stream.set_read_timeout(Some(AGENT_TIMEOUT)).expect("it is not zero");
    stream.write_all(b"hello").ok()?;
    let mut answer = [0; 5];
    stream.read_exact(&mut answer).ok()?;
    assert_eq!(&answer, b"HELLO");
    Some(stream)
}

fn write(address: Ipv4Addr, method: &str, path: &str, body: &Value) {
    let response = request(address, method, path, body.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.text());
}

/// Returns the definitions of `db` and `web`, each with a sidecar whose check starts as passing.
fn db_and_web_definitions(address: Ipv4Addr, datacenter_of_db: &str) -> [Value; 2] {
    let local = address.to_string();
    let upstream = json!({"DestinationName": "db", "Datacenter": datacenter_of_db, "LocalBindAddress": local, "LocalBindPort": WEB_UPSTREAM_PORT});
    let check = json!({"TTL": "1h", "Status": "passing"});
    [("db", DB_PORT, json!([])), ("web", 9001, json!([upstream]))].map(|(name, port, upstreams)| {
        let proxy = json!({"LocalServiceAddress": local, "Upstreams": upstreams});
        let sidecar = json!({"SidecarService": {"Proxy": proxy, "Check": check}});
        json!({"Name": name, "Address": local, "Port": port, "Connect": sidecar})
    })
}

fn register_db_and_web(address: Ipv4Addr) {
    for service in db_and_web_definitions(address, "") {
        write(address, "PUT", "/v1/agent/service/register", &service);
    }
}

/// A standalone proxy process. Dropping it kills the process.
struct Proxy(Child);

impl Proxy {
    fn start(binary: Binary, agent: &Agent, service: &str) -> Proxy {
        let mut command = Command::new(binary.path());
        command.args(["connect", "proxy", &format!("-sidecar-for={service}")]);
        command.env("CONSUL_HTTP_ADDR", format!("{}:8500", agent.address)).stdout(Stdio::null());
        Proxy(command.spawn().expect("the binary can be started"))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn assert_proxies_interoperate(db: Binary, web: Binary) {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1"]);
    agent.wait_for_leadership();
    serve_uppercase_echo(TcpListener::bind((agent.address, DB_PORT)).expect("the address is the test's own"));
    register_db_and_web(agent.address);
    let _proxies = [Proxy::start(db, &agent, "db"), Proxy::start(web, &agent, "web")];
    poll_until(AGENT_TIMEOUT, "a connection through both proxies", || connect_web_to_db(agent.address));
}

#[test]
fn a_consul_proxy_reaches_a_service_behind_a_lictor_proxy() {
    assert_proxies_interoperate(Binary::Lictor, Binary::Consul);
}

#[test]
fn a_lictor_proxy_reaches_a_service_behind_a_consul_proxy() {
    assert_proxies_interoperate(Binary::Consul, Binary::Lictor);
}

/// Generates a user-provided root certificate and its key.
pub(crate) fn generate_custom_root() -> Value {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let made = Command::new(Binary::Lictor.path()).args(["tls", "ca", "create"]).current_dir(folder.path()).output();
    assert!(made.expect("the binary can be started").status.success());
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).expect("it was made");
    json!({"RootCert": read("consul-agent-ca.pem"), "PrivateKey": read("consul-agent-ca-key.pem")})
}

#[test]
fn no_sidecar_connection_fails_during_a_root_ca_rotation() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1", "-hcl=connect { sidecars = true }"]);
    agent.wait_for_leadership();
    let address = agent.address;
    serve_uppercase_echo(TcpListener::bind((address, DB_PORT)).expect("the address is the test's own"));
    register_db_and_web(address);
    let mut open = poll_until(AGENT_TIMEOUT, "a connection through the agent's proxies", || connect_web_to_db(address));

    let root = generate_custom_root();
    let ends = Arc::new(AtomicBool::new(false));
    let made = Arc::new(AtomicUsize::new(0));
    let load = thread::spawn({
        let ends = Arc::clone(&ends);
        let made = Arc::clone(&made);
        move || {
            while !ends.load(Ordering::Relaxed) {
                connect_web_to_db(address).expect("no connection fails while the root changes");
                made.fetch_add(1, Ordering::Relaxed);
            }
        }
    });
    let more = |count: usize| {
        let before = made.load(Ordering::Relaxed);
        poll_until(AGENT_TIMEOUT, "connections", || {
            (load.is_finished() || made.load(Ordering::Relaxed) > before + count).then_some(())
        });
    };
    more(50);
    write(address, "PUT", "/v1/connect/ca/configuration", &json!({"Provider": "consul", "Config": root}));
    more(200);
    ends.store(true, Ordering::Relaxed);
    load.join().expect("no connection has failed");
    assert_eq!(get(address, "/v1/connect/ca/roots")["Roots"].as_array().map(Vec::len), Some(2));
    let leaf = get(address, "/v1/agent/connect/ca/leaf/web")["CertPEM"].to_string();
    assert_eq!(leaf.matches("BEGIN CERTIFICATE").count(), 2, "the root before vouches for the new one");

    let intention = json!({"SourceName": "web", "DestinationName": "db", "Action": "deny"});
    write(address, "POST", "/v1/connect/intentions", &intention);
    let ended = open.read(&mut [0; 1]);
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    assert!(connect_web_to_db(address).is_none(), "nobody new comes in either");
}

/// Starts an agent that runs the proxies of `db` and `web`, and opens one connection between the two services.
fn agent_with_proxies() -> (Agent, TcpStream) {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1", "-hcl=connect { sidecars = true }"]);
    agent.wait_for_leadership();
    serve_uppercase_echo(TcpListener::bind((agent.address, DB_PORT)).expect("the address is the test's own"));
    register_db_and_web(agent.address);
    let open =
        poll_until(AGENT_TIMEOUT, "a connection through the agent's proxies", || connect_web_to_db(agent.address));
    (agent, open)
}

/// Writes a config entry, and waits until a new connection from `web` to `db` succeeds if `connects` is true, or fails
/// if it is false.
fn write_entry_and_await_effect(agent: &Agent, entry: &Value, connects: bool) {
    write(agent.address, "PUT", "/v1/config", entry);
    poll_until(AGENT_TIMEOUT, &format!("effect of {entry}"), || {
        (connect_web_to_db(agent.address).is_some() == connects).then_some(())
    });
}

#[test]
fn proxies_enforce_the_tls_settings_of_the_mesh_entry() {
    let (agent, _open) = agent_with_proxies();
    let tls13 = json!({"TLSMinVersion": "TLSv1_3"});
    let [aes128, aes256] = ["AES_128_GCM_SHA256", "AES_256_GCM_SHA384"]
        .map(|cipher| json!({"TLSMaxVersion": "TLSv1_2", "CipherSuites": [format!("TLS_ECDHE_ECDSA_WITH_{cipher}")]}));
    for (incoming, outgoing) in [(&tls13, &aes128), (&aes128, &tls13), (&aes256, &aes128)] {
        write_entry_and_await_effect(
            &agent,
            &json!({"Kind": "mesh", "TLS": {"Incoming": incoming, "Outgoing": outgoing}}),
            false,
        );
        write_entry_and_await_effect(
            &agent,
            &json!({"Kind": "mesh", "TLS": {"Incoming": incoming, "Outgoing": incoming}}),
            true,
        );
    }
}

#[test]
fn proxies_enforce_connection_limits() {
    let (agent, _open) = agent_with_proxies();
    for (kind, name, field, limit) in [
        ("service-defaults", "db", "MaxInboundConnections", json!(1)),
        ("proxy-defaults", "global", "Config", json!({"max_inbound_connections": 1})),
        ("service-defaults", "web", "UpstreamConfig", json!({"Defaults": {"Limits": {"MaxConnections": 1}}})),
    ] {
        write_entry_and_await_effect(&agent, &json!({"Kind": kind, "Name": name, field: limit}), false);
        write_entry_and_await_effect(&agent, &json!({"Kind": kind, "Name": name}), true);
    }
}

#[test]
fn an_intention_that_requires_a_jwt_denies_tcp_connections() {
    let (agent, _open) = agent_with_proxies();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let entry = r#"Kind = "service-intentions" Name = "DB" JWT { Providers = [{ Name = "idp" }] }
        Sources = [{ Name = "web" Action = "allow" }]"#;

    let (succeeded, output) = agent.run_cli(&["config", "write", &write_config_file(folder.path(), "db.hcl", entry)]);

    assert!(succeeded && output.contains("JWT applies to HTTP requests, so this entry denies"), "{output}");
    poll_until(AGENT_TIMEOUT, "a denied connection", || connect_web_to_db(agent.address).is_none().then_some(()));
}

/// Returns whether a process's memory contains `wanted`.
fn memory_contains(process: u32, wanted: &str) -> bool {
    const PAGE_BYTES: u64 = 4096;
    let searched = Regex::new(&regex::escape(wanted)).expect("it is escaped");
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).expect("it runs");
    let open = |name: &str| File::open(format!("/proc/{process}/{name}")).expect("root may look");
    let memory = open("mem");
    let pages = open("pagemap");
    let written = maps.lines().filter(|line| line.contains(" rw"));
    written.filter_map(|line| line.split(' ').next()?.split_once('-')).any(|(from, to)| {
        let [from, to] =
            [from, to].map(|address| u64::from_str_radix(address, 16).expect("the system writes it") / PAGE_BYTES);
        let mut marks = vec![0; 8 * usize::try_from(to - from).expect("it fits in memory")];
        let known = pages.read_at(&mut marks, from * 8).unwrap_or(0);
        // The highest bit of a pagemap entry marks a resident page. Most reserved pages are not resident.
        let is_there: Vec<bool> = marks[..known].chunks(8).map(|mark| mark[7] & 0x80 != 0).collect();
        let mut at = from * PAGE_BYTES;
        is_there.chunk_by(|one, next| one == next).any(|run| {
            let mut bytes = vec![0; if run[0] { run.len() * 4096 } else { 0 }];
            let length = memory.read_at(&mut bytes, at).unwrap_or(0);
            at += run.len() as u64 * PAGE_BYTES;
            searched.is_match(&bytes[..length])
        })
    })
}

#[test]
fn a_hub_relays_traffic_between_two_datacenters_without_decrypting_it() {
    let sites = NatDatacenters::start();
    let [hub, east, west] = [0, 1, 2].map(|place| sites.network.host(place));
    serve_uppercase_echo(east.listen(DB_PORT).expect("the port is free"));
    let register = |place: usize, service: &Value| {
        assert_eq!(
            request_on_host(&sites.network, place, "PUT", "/v1/agent/service/register", service.to_string().as_bytes()),
            ""
        );
    };
    register(1, &db_and_web_definitions(east.address, "")[0]);
    register(2, &db_and_web_definitions(west.address, "east")[1]);
    let reach = || verify_round_trip(west.connect_to_port(WEB_UPSTREAM_PORT).ok()?);
    let mut open = poll_until(AGENT_TIMEOUT, "a connection through the hub", reach);
    assert!(hub.connect_to_port(WEB_UPSTREAM_PORT).is_err());

    let secret = format!("what {} says to db", std::process::id());
    open.write_all(secret.as_bytes()).expect("the connection is open");
    open.read_exact(&mut vec![0; secret.len()]).expect("it is answered");
    let [at_hub, at_east, _] = sites.agents.each_ref().map(|agent| memory_contains(agent.id(), &secret));
    assert_eq!((at_hub, at_east), (false, true), "whether the hub and the proxy of db have seen it");

    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut far = db_and_web_definitions(west.address, "east")[1].clone();
    far["Connect"]["SidecarService"]["Proxy"]["Upstreams"][0]["LocalBindPort"] = CLIENT_UPSTREAM_PORT.into();
    let config = json!({
        "service": far, "connect": {"sidecars": true}, "ports": {"http": 8501, "serf_lan": 8401, "dns": -1, "sidecar_min_port": 22000, "sidecar_max_port": 22009},
        "datacenter": "west", "node_name": "client", "data_dir": folder.path(), "retry_join": [format!("{}:8301", west.address)],
    });
    let config = format!("-config-file={}", write_config_file(folder.path(), "client.json", &config.to_string()));
    let _client = Agent::start_on_host(west, &[], &[config]);
    poll_until(AGENT_TIMEOUT, "a connection of a client's proxy", || {
        verify_round_trip(west.connect_to_port(CLIENT_UPSTREAM_PORT).ok()?)
    });

    for place in [1, 2] {
        let root = json!({"Provider": "consul", "Config": generate_custom_root()}).to_string();
        request_on_host(&sites.network, place, "PUT", "/v1/connect/ca/configuration", root.as_bytes());
        for _ in 0..50 {
            reach().expect("no connection fails while roots change");
        }
        let roots = request_on_host(&sites.network, place, "GET", "/v1/connect/ca/roots", b"");
        assert_eq!(roots.matches("\"Active\"").count(), 2, "{roots}");
    }
}

#[test]
fn a_site_reaches_a_service_of_its_hub_only_while_a_site_policy_grants_access() {
    let start = |more: &[&str]| {
        let mut agent = Agent::start(Binary::Lictor, &[&["-dev", "-hcl=connect { sidecars = true }"], more].concat());
        agent.wait_for_leadership();
        agent
    };
    let hub = start(&["-datacenter=hub"]);
    let invitation = hub.run_cli(&["invite", "-site"]).1;
    let mut shop = start(&["-datacenter=shop", "-retry-join-wan", invitation.lines().next().unwrap()]);
    shop.wait_for_line("site connection established");
    serve_uppercase_echo(TcpListener::bind((hub.address, DB_PORT)).unwrap());
    write(hub.address, "PUT", "/v1/agent/service/register", &db_and_web_definitions(hub.address, "")[0]);
    write(shop.address, "PUT", "/v1/agent/service/register", &db_and_web_definitions(shop.address, "hub")[1]);
    let direct = json!({"Target": "db", "ClientCertURI": "spiffe://any.consul/ns/default/dc/shop/svc/web"}).to_string();
    let decision = request(hub.address, "POST", "/v1/agent/connect/authorize", direct.as_bytes()).text();
    assert!(decision.contains("no site policy grants datacenter shop"), "{decision}");

    assert!(hub.run_cli(&["site", "policy", "write", "db", "-service=db"]).0);
    let open = poll_until(AGENT_TIMEOUT, "a connection to the hub's service", || connect_web_to_db(shop.address));

    let mut stalled = connect_web_to_db(shop.address).unwrap();
    stalled.set_write_timeout(Some(std::time::Duration::from_secs(1))).unwrap();
    while stalled.write_all(&[b'a'; 1 << 16]).is_ok() {}
    assert!(connect_web_to_db(shop.address).is_some(), "a client that does not read blocks no other");

    assert!(hub.run_cli(&["site", "policy", "delete", "db"]).0);
    poll_until(AGENT_TIMEOUT, "closed connection", || {
        verify_round_trip(open.try_clone().unwrap()).is_none().then_some(())
    });
    poll_until(AGENT_TIMEOUT, "rejected connection", || connect_web_to_db(shop.address).is_none().then_some(()));
}

#[test]
fn a_proxy_closes_and_rejects_inbound_connections_after_its_token_is_deleted() {
    assert_token_deletion_stops_traffic(0);
}

#[test]
fn a_proxy_stops_calling_its_upstreams_after_its_token_is_deleted() {
    assert_token_deletion_stops_traffic(1);
}

/// Asserts that deleting one service's token stops all traffic between the two services of [`db_and_web_definitions`].
/// `place` selects whose token is deleted: 0 for `db`, 1 for `web`.
fn assert_token_deletion_stops_traffic(place: usize) {
    let config = r#"-hcl=connect { sidecars = true } acl { enabled = true tokens { master = "root" } }"#;
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=n1", config]);
    agent.wait_for_leadership();
    serve_uppercase_echo(TcpListener::bind((agent.address, DB_PORT)).expect("the address is the test's own"));
    let accessor = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d11";
    let secret = "6e3d94e1-9c4c-4f0f-9a0b-5b1d3f8b6d12";
    write(agent.address, "PUT", "/v1/acl/token?token=root", &json!({"AccessorID": accessor, "SecretID": secret}));
    let mut tokens = ["root"; 2];
    tokens[place] = secret;
    for (service, token) in db_and_web_definitions(agent.address, "").iter().zip(tokens) {
        write(agent.address, "PUT", &format!("/v1/agent/service/register?token={token}"), service);
    }
    let open = poll_until(AGENT_TIMEOUT, "a connection through both proxies", || connect_web_to_db(agent.address));
    write(agent.address, "DELETE", &format!("/v1/acl/token/{accessor}?token=root"), &Value::Null);
    poll_until(AGENT_TIMEOUT, "closed connection", || {
        verify_round_trip(open.try_clone().expect("a socket")).is_none().then_some(())
    });
    assert!(connect_web_to_db(agent.address).is_none());
}
