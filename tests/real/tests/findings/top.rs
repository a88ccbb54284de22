//! `lictor top`.

use real::address::unique_address;
use real::http::{Connection, request};

use super::*;

#[test]
fn top_names_the_busiest_caller_and_hides_what_the_token_may_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = [unique_address(), unique_address()];
    let mut server =
        Agent::start_member(directory.path(), "s1", addresses[0], &[], &["-server", "-bootstrap", ACL_FLAG]);
    server.wait_for_leadership();
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" }"#;
    let mut client = Agent::start_member(directory.path(), "c1", addresses[1], &addresses[..1], &[acl]);
    client.wait_for_line("Adding server");
    let [accessor, secret] = create_token(&server, "pricing-app", r#"key_prefix "pricing/" { policy = "write" }"#);
    let [_, viewer] =
        create_token(&server, "viewer", r#"agent_prefix "" { policy = "read" } service "web" { policy = "read" }"#);
    let call =
        |method, path: &str, body: &[u8]| request(client.address, method, &format!("/v1/{path}?token={secret}"), body);
    for _ in 0..50 {
        assert_eq!(call("PUT", "kv/pricing/state", &[0; 100]).status, 200);
    }
    for path in ["health/service/web", "health/service/payroll", &format!("session/info/{secret}")] {
        call("GET", path, b"");
    }
    let mut watch = Connection::open(server.address).unwrap();
    watch
        .send(format!("GET /v1/kv/pricing/other?index=999999&token={secret} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
        .unwrap();
    let top = |token| server.run_cli_ok(&["top", "-format=json", "-token", token]);
    let wait_for_watches = |count: u64| {
        let parse = || serde_json::from_str::<Value>(&top(ROOT_TOKEN)).ok();
        poll_until(TIMEOUT, "watch", || parse().filter(|report| report["Keys"][0]["Watches"] == count))
    };

    let report = wait_for_watches(1);
    let token = &report["Tokens"][0];
    let caller = &report["Callers"][0];
    let key = &report["Keys"][0];
    assert!(token["Name"] == *accessor && token["Detail"] == "pricing-app" && token["Watches"] == 1, "{report:#}");
    assert!(caller["Name"] == "c1" && caller["Detail"].as_str().unwrap().starts_with("127."), "{report:#}");
    assert!(key["Detail"] == "pricing/state" && key["Writes"] == 50 && key["BytesIn"] == 5000, "{report:#}");
    assert!(!report.to_string().contains(&secret));

    let restricted = top(&viewer);
    assert!(
        ["pricing", "payroll", "c1", &accessor].iter().all(|name| !restricted.contains(&format!("\"{name}"))),
        "{restricted}"
    );
    assert!(restricted.contains("\"web\"") && restricted.contains("hidden by ACLs"), "{restricted}");
    let text = server.run_cli_ok(&["top", "-token", ROOT_TOKEN]);
    assert!(text.contains("pricing/ mostly pricing/state") && text.lines().all(|line| line.len() <= 80), "{text}");

    drop(watch);
    wait_for_watches(0);
}
