//! Benchmarks a changing catalog: every read follows a write that changes the read's result, so no response can be
//! reused.
//!
//! This file builds the catalog and its changes. Each node has 10 instances with one check each. The service `big` runs
//! on every second node.

pub mod deployment;
pub mod edge;
pub mod reads;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use real::address::unique_address;
use serde_json::{Value, json};

use crate::caller::{AGENT_TIMEOUT, SetupClient};
use crate::http::send_each_once;
use crate::options::Options;
use crate::process_under_test::{LaunchMode, ProcessUnderTest, Role};
use crate::{dns, wire};

const INSTANCES_PER_NODE: u64 = 10;

/// The number of nodes that one transaction registers. Each node takes 21 operations, and Consul accepts at most 64 in
/// a transaction.
const NODES_PER_TRANSACTION: u64 = 3;

/// The number of connections that load the data.
const SETUP_CONNECTIONS: usize = 8;

fn populate_catalog(server: &ProcessUnderTest, nodes: u64) -> io::Result<()> {
    send_each_once(server, SETUP_CONNECTIONS, nodes.div_ceil(NODES_PER_TRANSACTION), move |number, request| {
        let numbers = (number * NODES_PER_TRANSACTION..nodes).take(NODES_PER_TRANSACTION as usize);
        let operations: Value = numbers.flat_map(|node| node_operations(node, nodes)).collect();
        wire::encode_put(request, format_args!("/v1/txn"), operations.to_string().as_bytes());
    })
}

fn node_operations(number: u64, nodes: u64) -> Vec<Value> {
    let node = format!("n{number}");
    let address = address_of(number);
    let record = json!({"Node": node, "Address": address, "Meta": {"rack": (number % 40).to_string()}});
    let mut operations = vec![json!({"Node": {"Verb": "set", "Node": record}})];
    for slot in 0..INSTANCES_PER_NODE {
        let name = match (slot, number % 2) {
            (0, 0) => "big".to_owned(),
            _ => format!("svc{}", (number * INSTANCES_PER_NODE + slot) % nodes.div_ceil(5)),
        };
        let id = format!("s{slot}");
        let meta = json!({"v": (number % 50).to_string()});
        let service = json!({"ID": id, "Service": name, "Port": 80, "Tags": ["v1", "http"], "Meta": meta});
        let check = json!({"Node": node, "CheckID": format!("c{slot}"), "Name": "c", "ServiceID": id,
            "Status": "passing", "Output": "HTTP GET: 200 OK"});
        operations.push(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}));
        operations.push(json!({"Check": {"Verb": "set", "Check": check}}));
    }
    operations
}

/// Returns a node's address, in the range that RFC 2544 reserves for benchmarks. Nothing is sent to that address.
fn address_of(node: u64) -> String {
    Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + node as u32).to_string()
}

/// Starts a client agent without waiting for it to be ready.
fn start_client(options: &Options, server: &ProcessUnderTest) -> io::Result<ProcessUnderTest> {
    ProcessUnderTest::start_with_address_and_role(
        unique_address(),
        Role::Client(vec![server.address]),
        &[],
        options,
        server.kind,
        LaunchMode::FastRaft,
    )
}

/// A client that writes to the catalog and the KV store. Every write changes the stored data.
struct ChurnWriter {
    caller: SetupClient,
    is_critical: bool,
    writes: u64,
}

impl ChurnWriter {
    fn new(server: Ipv4Addr) -> io::Result<ChurnWriter> {
        Ok(ChurnWriter { caller: SetupClient::new(server)?, is_critical: false, writes: 0 })
    }

    /// Toggles the check status of one instance of the service `big`. That instance has the metadata `v = 2`, so the
    /// change also affects the benchmark's filtered query.
    fn flip_check(&mut self) -> io::Result<()> {
        self.is_critical = !self.is_critical;
        let status = if self.is_critical { "critical" } else { "passing" };
        self.register_in_catalog("Check", json!({"CheckID": "c0", "Name": "c", "ServiceID": "s0", "Status": status}))
    }

    /// Changes the tags of a service.
    fn change_service_tags(&mut self) -> io::Result<()> {
        self.writes += 1;
        self.register_in_catalog(
            "Service",
            json!({"ID": "retagged", "Service": "retagged", "Tags": [self.writes.to_string()]}),
        )
    }

    /// Writes the key `tree/changed`, which is part of the result when the benchmark lists the keys under `tree/`.
    fn put_key(&mut self) -> io::Result<()> {
        self.writes += 1;
        self.caller.put("/v1/kv/tree/changed", self.writes.to_string().as_bytes()).map(drop)
    }

    fn register_in_catalog(&mut self, field: &str, record: Value) -> io::Result<()> {
        let body = json!({"Node": "n2", "Address": address_of(2), "SkipNodeUpdate": true, field: record});
        self.caller.put("/v1/catalog/register", body.to_string().as_bytes()).map(drop)
    }
}

/// A DNS client that sends A queries for the service `big`, one query at a time.
struct DnsQueryClient {
    socket: UdpSocket,
    query: Vec<u8>,
}

impl DnsQueryClient {
    fn new(agent: SocketAddr) -> io::Result<DnsQueryClient> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.connect(agent)?;
        socket.set_read_timeout(Some(AGENT_TIMEOUT))?;
        Ok(DnsQueryClient { socket, query: dns::encode_query("big.service.consul", dns::A) })
    }

    fn resolve(&self) -> io::Result<()> {
        let mut answer = [0; 512];
        self.socket.send(&self.query)?;
        let length = self.socket.recv(&mut answer)?;
        match dns::is_expected_response(&answer[..length], &self.query) {
            true => Ok(()),
            false => Err(io::Error::other(format!("not a positive DNS answer: {:02x?}", &answer[..12]))),
        }
    }
}
