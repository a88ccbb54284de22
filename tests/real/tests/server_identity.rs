//! Servers that restart with a different address, an empty disk or a different name.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{get, request};
use real::namespaces::{Host, Network};
use real::pool::poll_until;
use serde_json::Value;
use tempfile::TempDir;

const NAMES: [&str; 3] = ["one", "two", "three"];

/// The servers by name, and the parent of their data directories.
struct Cluster {
    servers: BTreeMap<String, Agent>,
    folder: TempDir,
}

impl Cluster {
    /// Starts three voters with a leader. Autopilot promotes new servers after 1 second.
    fn start() -> Cluster {
        let mut cluster =
            Cluster { servers: BTreeMap::new(), folder: tempfile::tempdir().expect("a temporary folder") };
        cluster.start_all_servers();
        cluster.wait_for_voters();
        let quick = br#"{"CleanupDeadServers": true, "LastContactThreshold": "200ms", "MaxTrailingLogs": 250,
            "MinQuorum": 0, "ServerStabilizationTime": "1s"}"#;
        let set = request(cluster.address("one"), "PUT", "/v1/operator/autopilot/configuration", quick);
        assert_eq!(set.status, 200, "{}", set.text());
        cluster
    }

    /// Starts all three servers on fresh addresses.
    fn start_all_servers(&mut self) {
        let addresses = NAMES.map(|_| unique_address());
        for (name, address) in NAMES.iter().zip(addresses) {
            self.start_server(name, address, &addresses);
        }
    }

    fn start_server(&mut self, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr]) {
        let server = start_server_with_disk(self.folder.path(), name, name, address, seeds);
        self.servers.insert(name.to_owned(), server);
    }

    /// Kills a server and returns its address.
    fn kill(&mut self, name: &str) -> Ipv4Addr {
        let server = self.servers.remove(name).expect("it runs");
        let address = server.address;
        server.kill();
        address
    }

    fn lose_disk(&self, name: &str) {
        fs::remove_dir_all(self.folder.path().join(name)).expect("it was there");
    }

    fn lose_log(&self, name: &str) {
        fs::remove_dir_all(self.folder.path().join(name).join("raft")).expect("it was there");
    }

    fn address(&self, name: &str) -> Ipv4Addr {
        self.servers[name].address
    }

    fn addresses(&self) -> Vec<Ipv4Addr> {
        self.servers.values().map(|server| server.address).collect()
    }

    /// Returns the name of a running follower.
    fn follower(&self) -> String {
        poll_until(AGENT_TIMEOUT, "server that follows", || {
            let leader = get(self.addresses()[0], "/v1/status/leader");
            let leader = leader.as_str()?.strip_suffix(":8300")?.to_owned();
            self.servers.iter().find(|(_, server)| server.address.to_string() != leader).map(|(name, _)| name.clone())
        })
    }

    /// Waits until every running server lists exactly the running servers as voters, at their current addresses.
    fn wait_for_voters(&self) {
        let running: Vec<(String, String, bool)> = self
            .servers
            .iter()
            .map(|(name, server)| (name.clone(), format!("{}:8300", server.address), true))
            .collect();
        for server in self.servers.values() {
            poll_until(AGENT_TIMEOUT, "cluster of the servers that run", || {
                (raft_peers(server.address) == running).then_some(())
            });
        }
    }
}

/// Starts a server with the data directory `disk`.
fn start_server_with_disk(folder: &Path, disk: &str, name: &str, address: Ipv4Addr, seeds: &[Ipv4Addr]) -> Agent {
    let node = format!("-node={name}");
    let mut server = Agent::start_member(folder, disk, address, seeds, &["-server", "-bootstrap-expect=3", &node]);
    server.wait_for_line("agent running!");
    server
}

/// Returns each server's name, address and voter status, as reported by the agent at `address`. The list is empty while
/// there is no leader.
fn raft_peers(address: Ipv4Addr) -> Vec<(String, String, bool)> {
    parse_raft_peers(&request(address, "GET", "/v1/operator/raft/configuration", b"").text())
}

fn parse_raft_peers(answer: &str) -> Vec<(String, String, bool)> {
    let found: Value = serde_json::from_str(answer).unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let peer = |peer: &Value| (text(&peer["Node"]), text(&peer["Address"]), peer["Voter"] == true);
    let mut peers: Vec<_> = found["Servers"].as_array().into_iter().flatten().map(peer).collect();
    peers.sort();
    peers
}

fn put(address: Ipv4Addr, key: &str) {
    let answer = request(address, "PUT", &format!("/v1/kv/{key}"), key.as_bytes());
    assert_eq!((answer.status, answer.text().trim_end()), (200, "true"), "{key}");
}

fn read_key(address: Ipv4Addr, key: &str) -> String {
    request(address, "GET", &format!("/v1/kv/{key}?raw"), b"").text()
}

/// Returns the name and address of each healthy server in the catalog.
fn healthy_server_nodes(address: Ipv4Addr) -> Vec<(String, String)> {
    let found = get(address, "/v1/health/service/consul?passing");
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let mut nodes: Vec<_> = found
        .as_array()
        .expect("a list")
        .iter()
        .map(|found| (text(&found["Node"]["Node"]), text(&found["Node"]["Address"])))
        .collect();
    nodes.sort();
    nodes
}

#[test]
fn a_cluster_recovers_with_its_data_after_all_addresses_change() {
    let mut cluster = Cluster::start();
    put(cluster.address("two"), "kept");
    for name in NAMES {
        cluster.kill(name);
    }

    cluster.start_all_servers();

    cluster.wait_for_voters();
    for address in cluster.addresses() {
        assert_eq!(read_key(address, "kept"), "kept");
        put(address, "after");
    }
}

#[test]
fn a_follower_rejoins_as_a_voter_at_a_new_address() {
    let mut cluster = Cluster::start();
    let moving = cluster.follower();
    cluster.kill(&moving);

    cluster.start_server(&moving, unique_address(), &cluster.addresses());

    cluster.wait_for_voters();
    let expected: Vec<_> = cluster.servers.iter().map(|(name, at)| (name.clone(), at.address.to_string())).collect();
    poll_until(AGENT_TIMEOUT, "catalog that knows where it is", || {
        (healthy_server_nodes(cluster.address(&moving)) == expected).then_some(())
    });
    // The moved server counts toward the quorum, so the cluster survives losing another server.
    let other = NAMES.iter().find(|name| **name != moving).expect("there are three");
    cluster.kill(other);
    put(cluster.address(&moving), "after");
}

#[test]
fn a_server_that_lost_its_disk_rejoins_as_a_voter() {
    assert_rejoins_after_data_loss(Cluster::lose_disk);
}

/// Unlike a server that lost its whole disk, this server keeps its identity, which is stored outside the Raft log. It
/// still forgets how it voted in earlier elections.
#[test]
fn a_server_that_lost_only_its_raft_log_rejoins_as_a_voter() {
    assert_rejoins_after_data_loss(Cluster::lose_log);
}

fn assert_rejoins_after_data_loss(misfortune: fn(&Cluster, &str)) {
    let mut cluster = Cluster::start();
    put(cluster.address("one"), "kept");
    let unlucky = cluster.follower();
    let id = get(cluster.address(&unlucky), "/v1/agent/self")["Config"]["NodeID"].clone();
    let address = cluster.kill(&unlucky);
    misfortune(&cluster, &unlucky);

    cluster.start_server(&unlucky, address, &cluster.addresses());

    assert_ne!(get(address, "/v1/agent/self")["Config"]["NodeID"], id, "it is a new server");

    cluster.wait_for_voters();
    poll_until(AGENT_TIMEOUT, "catalog of three", || (healthy_server_nodes(address).len() == 3).then_some(()));
    let other = NAMES.iter().find(|name| **name != unlucky).expect("there are three");
    cluster.kill(other);
    assert_eq!(read_key(address, "kept"), "kept");
    put(address, "after");
}

/// Replaces servers as containers are replaced: each new server starts empty, at a new address, with its predecessor's
/// name.
#[test]
fn two_of_three_servers_can_be_replaced_in_turn() {
    let mut cluster = Cluster::start();
    put(cluster.address("one"), "kept");
    for name in ["three", "two"] {
        cluster.kill(name);
        cluster.lose_disk(name);
        cluster.start_server(name, unique_address(), &cluster.addresses());
        cluster.wait_for_voters();
    }
    cluster.kill("one");
    assert_eq!(read_key(cluster.address("two"), "kept"), "kept");
    put(cluster.address("three"), "after");
}

#[test]
fn a_renamed_server_keeps_its_identity() {
    let mut cluster = Cluster::start();
    let old = cluster.follower();
    let address = cluster.kill(&old);

    let renamed = start_server_with_disk(cluster.folder.path(), &old, "renamed", address, &cluster.addresses());
    cluster.servers.insert("renamed".to_owned(), renamed);

    cluster.wait_for_voters();
    let wanted: Vec<String> = cluster.servers.keys().cloned().collect();
    poll_until(AGENT_TIMEOUT, "catalog without the old name", || {
        let all = get(address, "/v1/catalog/nodes");
        let mut names: Vec<_> = all.as_array()?.iter().map(|node| node["Node"].as_str().map(str::to_owned)).collect();
        names.sort();
        (names == wanted.iter().cloned().map(Some).collect::<Vec<_>>()).then_some(())
    });
}

/// Simulates a DHCP lease that expires, after which the host gets another address.
#[test]
fn an_agent_advertises_its_new_address_when_the_host_address_changes() {
    let network = Network::with_hosts(3);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let seeds: Vec<String> = (0..3).map(|place| format!("-retry-join={}", network.host(place).address)).collect();
    let begin = |place: usize| {
        let mut arguments = vec![format!("-node={}", NAMES[place])];
        arguments.push(format!("-data-dir={}", folder.path().join(NAMES[place]).display()));
        let on_all = ["-bind=0.0.0.0", "-client=0.0.0.0", "-server", "-bootstrap-expect=3", "-retry-interval=1s"];
        arguments.extend(on_all.map(str::to_owned).into_iter().chain(seeds.clone()));
        Agent::start_on_host(network.host(place), &[], &arguments)
    };
    let _servers: Vec<Agent> = (0..3).map(begin).collect();
    let peers = |host: &Host| {
        let answer = host.connect().ok()?.request("GET", "/v1/operator/raft/configuration", b"").ok()?;
        Some(parse_raft_peers(&answer.text()))
    };
    poll_until(AGENT_TIMEOUT, "cluster", || (peers(network.host(0))?.len() == 3).then_some(()));
    let mut moved = network.host(2).clone();
    let old = format!("{}/24", moved.address);
    moved.address = Ipv4Addr::new(10, 77, 0, 99);

    for words in [["del", &old], ["add", "10.77.0.99/24"]] {
        let changed = moved.command(Path::new("ip")).arg("address").args(words).args(["dev", "eth0"]).status();
        assert!(changed.expect("ip can be started").success(), "{words:?}");
    }

    let expected = (NAMES[2].to_owned(), "10.77.0.99:8300".to_owned(), true);
    for host in [network.host(0), &moved] {
        poll_until(AGENT_TIMEOUT, "server at its new address", || peers(host)?.contains(&expected).then_some(()));
    }
}

/// The hosts reach each other only over IPv6. Only local API clients use IPv4.
#[test]
fn ipv6_only_servers_reconnect_after_all_addresses_change() {
    let network = Network::with_hosts(3);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let begin = |place: usize, generation: usize| {
        let host = network.host(place);
        let address = |place: usize| format!("fd00::{generation}:{}", place + 1);
        let change = |words: &[&str]| {
            let changed = host.command(Path::new("ip")).args(["-6", "address"]).args(words).status();
            assert!(changed.expect("ip can be started").success(), "{words:?}");
        };
        change(&["flush", "dev", "eth0", "scope", "global"]);
        change(&["add", &format!("{}/64", address(place)), "dev", "eth0", "nodad"]);
        let mut arguments = vec![format!("-node={}", NAMES[place]), format!("-bind={}", address(place))];
        arguments.push(format!("-data-dir={}", folder.path().join(NAMES[place]).display()));
        arguments.extend(["-server", "-bootstrap-expect=3", "-retry-interval=1s"].map(str::to_owned));
        arguments.extend((0..3).map(|seed| format!("-retry-join=[{}]:8301", address(seed))));
        Agent::start_on_host(host, &[], &arguments)
    };
    let write = |place: usize, key: &str| {
        poll_until(AGENT_TIMEOUT, "write", || {
            let mut connection = network.host(place).connect().ok()?;
            let answer = connection.request("PUT", &format!("/v1/kv/{key}"), b"1").ok()?;
            (answer.status == 200).then_some(())
        });
    };
    let servers: Vec<Agent> = (0..3).map(|place| begin(place, 1)).collect();
    (0..3).for_each(|place| write(place, "before"));
    servers.into_iter().for_each(Agent::kill);

    let _servers: Vec<Agent> = (0..3).map(|place| begin(place, 2)).collect();

    (0..3).for_each(|place| write(place, "after"));
    let mut connection = network.host(1).connect().expect("it listens");
    let leader = connection.request("GET", "/v1/status/leader", b"").expect("it answers").text();
    assert!(leader.contains("[fd00::2:"), "{leader}");
}
