//! One failure stays one failure.

use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Binary, write_config_file};
use real::servers::start_mock_server;
use serde_json::json;

use super::*;

#[test]
fn a_healthy_check_keeps_running_while_600_others_time_out() {
    let silent = TcpListener::bind((unique_address(), 0)).unwrap();
    let (tx, runs) = mpsc::channel();
    let healthy = start_mock_server(move |_| _ = tx.send(()));
    let url = format!("http://{}/", silent.local_addr().unwrap());
    let meter = |number| json!({"name": format!("meter{number}"), "http": url, "interval": "1s", "timeout": "10m"});
    let directory = tempfile::tempdir().unwrap();
    let meters = json!({"checks": Vec::from_iter((0..600).map(meter))});
    let config = write_config_file(directory.path(), "meters.json", &meters.to_string());
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-log-level=info", &format!("-config-file={config}")]);
    agent.wait_for_leadership();

    register(&agent, "check", json!({"Name": "till", "TCP": healthy.to_string(), "Interval": "1s"}));

    for _ in 0..8 {
        runs.recv_timeout(AGENT_TIMEOUT).expect("the healthy check runs");
    }
    wait_for_check(&agent, "till", "passing", "Success");
}

#[test]
fn without_a_quorum_dns_omits_the_own_instance_whose_check_has_failed() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [(); 3].map(|()| unique_address());
    let start = |place: usize, role: &[&str]| {
        Agent::start_member(directory.path(), &format!("n{place}"), addresses[place], &addresses[..2], role)
    };
    let server = start(0, &["-server", "-bootstrap-expect=2"]);
    let other_server = start(1, &["-server", "-bootstrap-expect=2"]);
    let mut client = start(2, &[]);
    client.wait_for_line("Synced node info");
    let agents = [&server, &other_server, &client];
    for (place, agent) in agents.into_iter().enumerate() {
        let check = json!({"TTL": "1h", "Status": "passing"});
        register(agent, "service", json!({"Name": "web", "Address": format!("10.0.0.{place}"), "Check": check}));
    }
    for agent in [&server, &client] {
        poll_until(AGENT_TIMEOUT, "all instances", || (look_up(agent.address, "web").1.len() == 3).then_some(()));
    }
    let query = br#"{"Name": "nearest", "Service": {"Service": "web"}}"#;
    assert_eq!(request(server.address, "POST", "/v1/query", query).status, 200);
    poll_until(AGENT_TIMEOUT, "the query", || {
        (look_up_name(server.address, "nearest.query.consul.").1.len() == 3).then_some(())
    });
    other_server.kill();

    for (agent, own) in [(&server, "10.0.0.0"), (&client, "10.0.0.2")] {
        assert_eq!(request(agent.address, "PUT", "/v1/agent/check/fail/service:web", b"").status, 200);
        // The client's subscription to the service may still be under way.
        poll_until(AGENT_TIMEOUT, "only the other instances", || {
            let (code, found) = look_up(agent.address, "web");
            (code == ResponseCode::NoError && found.len() == 2 && !found.contains(&own.to_owned())).then_some(())
        });
    }
    assert_eq!(look_up_name(server.address, "nearest.query.consul.").1, ["10.0.0.1", "10.0.0.2"]);

    for (agent, others) in [(&server, ["10.0.0.1", "10.0.0.2"]), (&client, ["10.0.0.0", "10.0.0.1"])] {
        assert_eq!(request(agent.address, "PUT", "/v1/agent/service/deregister/web", b"").status, 200);
        assert_eq!(look_up(agent.address, "web").1, others);
    }
}

#[test]
fn a_reload_neither_kills_nor_repeats_a_running_watch_handler() {
    let directory = tempfile::tempdir().unwrap();
    let [log, gate] = ["log", "gate"].map(|name| directory.path().join(name).display().to_string());
    let script = format!("echo start >>{log}; until [ -e {gate} ]; do sleep 0.1; done; echo \"end $(cat)\" >>{log}");
    let watches = json!({"watches": [{"type": "keyprefix", "prefix": "app/", "args": ["sh", "-c", script]}]});
    let config = write_config_file(directory.path(), "watches.json", &watches.to_string());
    let agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    let wait_for_log = |part: &str| {
        poll_until(AGENT_TIMEOUT, part, || std::fs::read_to_string(&log).ok().filter(|text| text.contains(part)))
    };
    wait_for_log("start");

    agent.run_cli_ok(&["reload"]);
    std::fs::write(&gate, "").unwrap();
    wait_for_log("end");
    agent.run_cli_ok(&["kv", "put", "app/next", "1"]);

    let text = wait_for_log("app/next");
    assert_eq!(
        Vec::from_iter(text.lines().filter_map(|line| line.split(' ').next())),
        ["start", "end", "start", "end"]
    );
}

#[test]
fn a_dead_recursor_is_tested_again_without_any_query() {
    let recursor = UdpSocket::bind((unique_address(), 0)).unwrap();
    recursor.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let flag = format!("-recursor={}", recursor.local_addr().unwrap());
    let mut agent = Agent::start(
        Binary::Lictor,
        &["-dev", &flag, r#"-hcl=domain = "shop" dns_config { recursor_timeout = "200ms" }"#],
    );
    agent.wait_for_leadership();
    for _ in 0..3 {
        assert_eq!(look_up(agent.address, "outside").0, ResponseCode::ServFail);
        recursor.recv(&mut [0; 512]).expect("the forwarded query");
    }

    recursor.recv(&mut [0; 512]).expect("the agent's own query");
}
