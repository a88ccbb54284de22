//! A check that sets a tag, with a real pair of Redis servers.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use real::agent::AGENT_TIMEOUT;
use real::http::get;
use real::plugins::{PluginAgent, precompiled_component_path};
use real::pool::poll_until;
use real::servers::{Server, start_redis};
use real::tools::{expect_success, installed_tool_command};
use serde_json::json;

const IS_PRIMARY: &str = r#"const redis = tcp.connect(config.address);
    redis.write("ROLE\r\n");
    redis.read().includes("master") ? passing("primary") : critical("replica");"#;

fn replicate(server: &Server, from: Option<&Server>) {
    let source = from.map_or("NO ONE".to_owned(), |from| from.address.to_string().replace(':', " "));
    let mut stream = TcpStream::connect(server.address).expect("Redis listens");
    write!(stream, "REPLICAOF {source}\r\n").expect("Redis reads");
    assert_eq!(BufReader::new(stream).lines().next().and_then(Result::ok).as_deref(), Some("+OK"));
}

#[test]
fn the_name_of_the_primary_follows_a_switchover() {
    let [first, second] = [start_redis(""), start_redis("")];
    replicate(&second, Some(&first));
    let agent =
        PluginAgent::start(&[("script", &precompiled_component_path("script"), r#"network = ["127.0.0.0/8:*"]"#)]);
    for (id, address) in [("db-1", first.address), ("db-2", second.address)] {
        let config = json!({"source": IS_PRIMARY, "address": address});
        let check = json!({"Plugin": "script", "Config": config, "Interval": "1s", "SetsTag": "primary"});
        let service = json!({"ID": id, "Name": "db", "Address": address.ip(), "Check": check});
        assert_eq!(agent.request("PUT", "/v1/agent/service/register", &service).status, 200);
    }
    let of_node = json!({"Name": "role", "TTL": "1s", "SetsTag": "primary"});
    assert!(agent.request("PUT", "/v1/agent/check/register", &of_node).text().contains("SetsTag needs ServiceID"));
    let wait_for_primary = |expected: String| {
        poll_until(AGENT_TIMEOUT, &format!("the primary {expected:?}"), || {
            assert_eq!(get(agent.agent.address, "/v1/health/state/critical"), json!([]));
            let query = [&format!("@{}", agent.agent.address), "-p8600", "+short", "primary.db.service.consul"];
            let answer = expect_success(installed_tool_command("dig").args(query).output().unwrap());
            (answer.trim() == expected).then_some(())
        })
    };
    wait_for_primary(first.address.ip().to_string());

    replicate(&second, None);
    replicate(&first, Some(&second));
    wait_for_primary(second.address.ip().to_string());

    drop(second);
    wait_for_primary(String::new());
}
