//! A check's status is true, also while other checks hang, the servers are gone or a definition is sloppy.

mod definitions;
mod hosts;
mod outages;
mod plugins;

use std::net::{Ipv4Addr, UdpSocket};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::Value;

fn register(agent: &Agent, kind: &str, definition: Value) {
    let response =
        request(agent.address, "PUT", &format!("/v1/agent/{kind}/register"), definition.to_string().as_bytes());
    assert_eq!(response.status, 200, "{}", response.text());
}

/// Waits until a check has `status`, and an output that contains `part`.
fn wait_for_check(agent: &Agent, id: &str, status: &str, part: &str) {
    let mut last = Value::Null;
    poll_until(2 * AGENT_TIMEOUT, &format!("{id} to be {status} with {part:?}"), || {
        let check = get(agent.address, "/v1/agent/checks")[id].take();
        if check != last {
            eprintln!("{check}");
        }
        last = check;
        has_result(&last, status, part).then_some(())
    });
}

fn has_result(check: &Value, status: &str, part: &str) -> bool {
    check["Status"] == status && check["Output"].as_str().is_some_and(|output| output.contains(part))
}

/// Returns the response code and the sorted addresses of a service.
fn look_up(agent: Ipv4Addr, service: &str) -> (ResponseCode, Vec<String>) {
    look_up_name(agent, &format!("{service}.service.consul."))
}

fn look_up_name(agent: Ipv4Addr, name: &str) -> (ResponseCode, Vec<String>) {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name).expect("a working DNS exchange"), RecordType::A));
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a working DNS exchange");
    socket.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a working DNS exchange");
    socket.send_to(&query.to_vec().expect("a working DNS exchange"), (agent, 8600)).expect("a working DNS exchange");
    let mut packet = [0; 512];
    let length = socket.recv(&mut packet).expect("a working DNS exchange");
    let response = Message::from_vec(&packet[..length]).expect("a working DNS exchange");
    let mut addresses: Vec<String> = response.answers.iter().map(|record| record.data.to_string()).collect();
    addresses.sort();
    (response.metadata.response_code, addresses)
}
