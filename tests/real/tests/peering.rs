//! Two clusters that are both called `dc1`, and share some of their services.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::thread;
use std::time::Duration;

use real::agent::{Agent, Binary, PATIENCE};
use real::http::{Connection, get, request};
use real::pool::until;
use serde_json::{Value, json};

fn cluster(node: &str) -> Agent {
    let node = format!("-node={node}");
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &node, "-hcl=connect { sidecars = true }"]);
    agent.wait_for_leadership();
    agent
}

fn write(agent: &Agent, method: &str, path: &str, body: &Value) {
    let response = request(agent.address, method, path, body.to_string().as_bytes());
    assert_eq!(response.status, 200, "{path}: {}", response.text());
}

fn register(agent: &Agent, name: &str, address: &str) {
    write(agent, "PUT", "/v1/agent/service/register", &json!({"Name": name, "Address": address, "Port": 80}));
}

fn export(agent: &Agent, services: &[&str], peer: &str) {
    let export = |name: &&str| json!({"Name": name, "Consumers": [{"Peer": peer}]});
    let services: Vec<Value> = services.iter().map(export).collect();
    write(agent, "PUT", "/v1/config", &json!({"Kind": "exported-services", "Services": services}));
}

/// What a command says that succeeds.
fn run(agent: &Agent, words: &[&str]) -> String {
    let (succeeded, said) = agent.command(words);
    assert!(succeeded, "{words:?}: {said}");
    said.trim().to_owned()
}

/// The second cluster comes to the first one, which it calls `west`; that one calls it `east`.
fn peer(west: &Agent, east: &Agent) -> String {
    let token = run(west, &["peering", "generate-token", "-name=east"]);
    run(east, &["peering", "establish", "-name=west", "-peering-token", &token]);
    token
}

fn dig(agent: &Agent, words: &[&str]) -> String {
    let server = format!("@{}", agent.address);
    let answered = Command::new("dig").args([&server, "-p", "8600", "+short"]).args(words).output();
    String::from_utf8_lossy(&answered.expect("tests/setup has installed it").stdout).trim().to_owned()
}

#[test]
fn clusters_of_one_name_see_what_the_other_exports() {
    let [west, east, north] = ["w1", "e1", "n1"].map(cluster);
    register(&west, "web", "10.0.0.7");
    register(&west, "db", "10.0.0.8");
    register(&east, "mail", "10.9.0.7");
    let token = peer(&west, &east);
    let (succeeded, said) = north.command(&["peering", "establish", "-name=west", "-peering-token", &token]);
    assert!(!succeeded && said.contains("the token was used already"), "{said}");
    let (succeeded, said) = west.command(&["peering", "establish", "-name=west", "-peering-token", &token]);
    assert!(!succeeded && said.contains("made by this very cluster"), "{said}");

    assert_eq!(get(east.address, "/v1/health/service/web?peer=west"), json!([]), "nothing is exported yet");
    export(&west, &["web"], "east");
    export(&east, &["*"], "west");
    let found = get(east.address, "/v1/health/service/web?peer=west");
    assert_eq!((&found[0]["Service"]["Address"], &found[0]["Node"]["Node"]), (&json!("10.0.0.7"), &json!("w1")));
    assert_eq!(get(east.address, "/v1/health/service/db?peer=west"), json!([]));
    assert_eq!(get(west.address, "/v1/catalog/service/mail?peer=east")[0]["ServiceAddress"], "10.9.0.7");
    assert_eq!(dig(&east, &["web.service.west.peer.consul"]), "10.0.0.7");
    assert_eq!(dig(&west, &["mail.service.east.peer.consul"]), "10.9.0.7");
    assert_eq!(dig(&east, &["web.service.west.peer.consul", "SRV"]), "1 1 80 0a000007.addr.dc1.consul.");
    for hidden in ["db.service.west.peer.consul", "consul.service.west.peer.consul", "web.service.consul"] {
        assert_eq!(dig(&east, &[hidden]), "", "{hidden}");
    }
    let listed = run(&east, &["peering", "list"]);
    let row: Vec<&str> = listed.lines().nth(1).expect("there is one").split_whitespace().collect();
    assert_eq!(row, ["west", "ACTIVE", "1", "1"], "{listed}");

    let mut far = Connection::open(east.address).expect("the agent accepts connections");
    let before = far.request("GET", "/v1/health/service/web?peer=west", b"").expect("the peer answers");
    let index = before.header("x-consul-index").expect("every read has one").to_owned();
    let waiting = thread::spawn(move || {
        let path = format!("/v1/health/service/web?peer=west&wait=25s&index={index}");
        far.request("GET", &path, b"").expect("the peer answers").text()
    });
    export(&west, &["db"], "east");
    until(Duration::from_secs(1), "who waits is told, and DNS has forgotten it", || {
        (waiting.is_finished() && dig(&east, &["web.service.west.peer.consul"]).is_empty()).then_some(())
    });
    assert_eq!(waiting.join().expect("it does not panic").trim(), "[]");

    run(&east, &["peering", "delete", "-name=west"]);
    until(PATIENCE, "the end of the peering", || {
        run(&west, &["peering", "read", "-name=east"]).contains("TERMINATED").then_some(())
    });
    assert_eq!(dig(&east, &["db.service.west.peer.consul"]), "");
}

/// Answers each connection with what it sends.
fn echo(listener: TcpListener) {
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let mut buffer = [0; 64];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    if stream.write_all(&buffer[..length]).is_err() {
                        return;
                    }
                }
            });
        }
    });
}

#[test]
fn a_service_reaches_one_that_a_peer_exports() {
    const PORT: u16 = 9191;
    let [west, east] = ["w1", "e1"].map(cluster);
    let [at_west, at_east] = [&west, &east].map(|agent| agent.address.to_string());
    peer(&west, &east);
    echo(TcpListener::bind((west.address, 9000)).expect("the address is the test's own"));
    let sidecar =
        |proxy: Value| json!({"SidecarService": {"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}}});
    let db = json!({"Name": "db", "Address": at_west, "Port": 9000, "Connect": sidecar(json!({"LocalServiceAddress": at_west}))});
    write(&west, "PUT", "/v1/agent/service/register", &db);
    let upstream =
        json!({"DestinationName": "db", "DestinationPeer": "west", "LocalBindAddress": at_east, "LocalBindPort": PORT});
    let web =
        json!({"Name": "web", "Address": at_east, "Port": 9001, "Connect": sidecar(json!({"Upstreams": [upstream]}))});
    write(&east, "PUT", "/v1/agent/service/register", &web);

    let connect = || {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((east.address, PORT)), PATIENCE).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).expect("it is not zero");
        stream.write_all(b"hello").ok()?;
        let mut answer = [0; 5];
        stream.read_exact(&mut answer).ok()?;
        (&answer == b"hello").then_some(stream)
    };
    until(PATIENCE, "the proxy of web", || TcpStream::connect((east.address, PORT)).ok());
    assert!(connect().is_none(), "db is not exported");
    export(&west, &["db"], "east");
    let mut open = until(PATIENCE, "a connection to the peer's db", connect);
    export(&west, &["other"], "east");
    let ended = open.read(&mut [0; 1]);
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}, though it is not exported any more");
    export(&west, &["db"], "east");
    let mut open = until(PATIENCE, "another connection", connect);

    let source = json!([{"Name": "web", "Peer": "east", "Action": "deny"}]);
    write(&west, "PUT", "/v1/config", &json!({"Kind": "service-intentions", "Name": "db", "Sources": source}));
    let ended = open.read(&mut [0; 1]);
    assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
    assert!(connect().is_none(), "nobody new comes in either");
}

#[test]
fn disabling_peering_cuts_off_an_existing_peer() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = real::address::own_address();
    let start = |setting: &str| {
        let mut agent = Agent::start_member(folder.path(), "w1", address, &[], &["-server", "-bootstrap", setting]);
        agent.wait_for_leadership();
        agent
    };
    let (west, east) = (start("-hcl=peering { enabled = true }"), cluster("e1"));
    peer(&west, &east);
    west.signal(rustix::process::Signal::TERM);
    west.wait();

    let west = start("-hcl=peering { enabled = false }");

    until(2 * PATIENCE, "the rejection", || {
        get(east.address, "/v1/peering/west")["LastError"].to_string().contains("peering.enabled").then_some(())
    });
    for (method, path) in [("POST", "/v1/peering/token"), ("GET", "/v1/health/service/web?peer=east")] {
        assert!(request(west.address, method, path, b"").text().contains("peering.enabled"), "{path}");
    }
}

#[test]
fn the_services_of_a_peer_are_never_confused_with_local_ones() {
    let agent = cluster("w1");
    let body =
        json!({"Target": "db", "Peer": "deleted", "ClientCertURI": "spiffe://x.consul/ns/default/dc/dc1/svc/web"});
    let decision = request(agent.address, "POST", "/v1/agent/connect/authorize", body.to_string().as_bytes()).text();
    assert!(decision.contains("false") && decision.contains("was deleted"), "{decision}");

    let exact = "/v1/connect/intentions/exact?source=web&destination=db";
    write(&agent, "PUT", exact, &json!({"Action": "deny"}));
    write(&agent, "PUT", exact, &json!({"Action": "allow", "SourcePeer": "east"}));
    assert_eq!(get(agent.address, exact)["Action"], "deny");
}
