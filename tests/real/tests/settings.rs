//! Settings change what a running agent does. These are the settings that no test of a larger feature depends on.

use std::fs;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{get, get_until, request};
use real::pool::poll_until;
use rustix::process::Signal;
use serde_json::Value;

const GOSSIP_KEY: &str = r#"encrypt = "q83vEjRWeJCrze8SNFZ4kKvN7xI0VniQq83vEjRWeJA=""#;

fn start(config: &str) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=server", "-hcl", config]);
    agent.wait_for_leadership();
    agent
}

fn put(agent: &Agent, path: &str, body: &str) {
    assert_eq!(request(agent.address, "PUT", path, body.as_bytes()).status, 200, "{path}");
}

#[test]
fn http_settings_change_the_responses() {
    let agent = start(
        r#"http_config { response_headers { X-Shop = "7" } } ui_config { content_path = "/panel/" }
        default_query_time = "50ms" advertise_addr_wan = "127.9.9.9""#,
    );
    let page = request(agent.address, "GET", "/panel/", b"");
    assert_eq!(page.status, 200);
    let expired = request(agent.address, "GET", "/v1/kv/none?index=999999", b"");
    assert_eq!((expired.status, expired.header("X-Shop")), (404, Some("7")));
    get_until(agent.address, "/v1/catalog/nodes", |nodes| nodes[0]["TaggedAddresses"]["wan"] == "127.9.9.9");

    let agent = start(r#"max_query_time = "50ms""#);
    assert_eq!(request(agent.address, "GET", "/v1/kv/none?index=999999&wait=10m", b"").status, 404);
}

#[test]
fn check_output_is_truncated_or_discarded() {
    for (config, kept) in [("node_meta {}", 9), ("check_output_max_size = 4", 4), ("discard_check_output = true", 0)] {
        let agent = start(config);
        put(&agent, "/v1/agent/check/register", r#"{"Name": "ups", "TTL": "1h"}"#);
        put(&agent, "/v1/agent/check/update/ups", r#"{"Status": "warning", "Output": "QQQQQQQQQ"}"#);
        let checks = get_until(agent.address, "/v1/health/state/warning", |checks| checks[0].is_object());
        assert_eq!(checks[0]["Output"].to_string().matches('Q').count(), kept, "{config}");
    }
}

#[test]
fn log_files_rotate_and_the_pid_file_names_the_agent() {
    for limit in ["log_rotate_bytes = 100", r#"log_rotate_duration = "10ms""#] {
        let logs = tempfile::tempdir().unwrap();
        let run = tempfile::tempdir().unwrap();
        let log = logs.path().join("agent.log");
        let pid = run.path().join("pid");
        let mut agent =
            start(&format!("log_json = true log_file = {log:?} pid_file = {pid:?} log_rotate_max_files = 1 {limit}"));
        let names = || fs::read_dir(logs.path()).unwrap().flatten().map(|entry| entry.file_name());
        let mut seen = std::collections::BTreeSet::new();
        poll_until(AGENT_TIMEOUT, "four log files, of which two are kept", || {
            put(&agent, "/v1/agent/reload", "");
            seen.extend(names());
            (seen.len() >= 4 && names().count() == 2).then_some(())
        });
        assert_eq!(fs::read_to_string(pid).unwrap().trim(), agent.id().to_string());
        assert!(serde_json::from_str::<Value>(agent.output_lines().last().unwrap()).unwrap().is_object());
    }
}

#[test]
fn collectors_get_the_metrics_that_the_filter_allows() {
    let dogstatsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    let statsite = TcpListener::bind("127.0.0.1:0").unwrap();
    let agent = start(&format!(
        r#"telemetry {{ dogstatsd_addr = "{}" dogstatsd_tags = ["shop:7"] statsite_address = "{}"
        filter_default = false prefix_filter = ["+consul.kvs", "+consul.raft", "-consul.raft."] }}"#,
        dogstatsd.local_addr().unwrap(),
        statsite.local_addr().unwrap()
    ));
    put(&agent, "/v1/kv/key", "");
    let mut buffer = [0; 2048];
    dogstatsd.set_read_timeout(Some(AGENT_TIMEOUT)).unwrap();
    let length = dogstatsd.recv(&mut buffer).unwrap();
    let text = String::from_utf8_lossy(&buffer[..length]);
    assert!(text.contains("shop:7") && text.lines().all(|line| line.starts_with("consul.kvs.")), "{text}");
    statsite.accept().unwrap().0.read_exact(&mut buffer[..11]).unwrap();
    assert_eq!(&buffer[..11], b"consul.kvs.");
}

#[test]
fn gossip_settings_decide_who_can_join() {
    let lenient = format!("{GOSSIP_KEY} encrypt_verify_incoming = false encrypt_verify_outgoing = false");
    for (config, can_join) in
        [(&*lenient, true), (GOSSIP_KEY, false), (r#"serf_lan_allowed_cidrs = ["127.0.0.0/24"]"#, false)]
    {
        let server = start(config);
        let data = tempfile::tempdir().unwrap();
        let join = format!(r#"-hcl=start_join = ["{}"] data_dir = {:?}"#, server.address, data.path());
        let client = Agent::start(Binary::Lictor, &["-node=client", &join]);
        if can_join {
            get_until(server.address, "/v1/catalog/nodes", |nodes| nodes[1].is_object());
        } else {
            assert_eq!(client.wait().0, 1, "{config}");
            assert!(get(server.address, "/v1/agent/members")[1].is_null(), "{config}");
        }
    }
}

#[test]
fn a_signal_makes_the_agent_leave_only_if_it_is_configured_to() {
    for leaves in [true, false] {
        let settings = [
            (format!("leave_on_terminate = {leaves}"), Signal::TERM),
            (format!("skip_leave_on_interrupt = {}", !leaves), Signal::INT),
        ];
        for (config, signal) in settings {
            let agent = start(&config);
            agent.signal(signal);
            assert_eq!(agent.wait().0 == 0, leaves, "{config}");
        }
    }
}
