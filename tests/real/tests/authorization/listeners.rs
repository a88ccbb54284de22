//! The routes that need no token, on every kind of listener.

use std::fs;
use std::net::Ipv4Addr;

use agent_tls::test_files::Files;
use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::tools::{expect_success, installed_tool_command};

use super::api::{Api, ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};

/// Returns the method and the path of each route that the reference lists as needing no token.
fn routes_without_token() -> Vec<(String, String)> {
    let reference = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/http-api.md");
    let reference = fs::read_to_string(reference).expect("the reference is there");
    let rows = reference.lines().filter_map(|row| row.strip_prefix("| `")?.split_once("` | none |")?.0.split_once(' '));
    rows.map(|(method, path)| (method.to_owned(), path.to_owned())).collect()
}

/// Starts an agent that serves HTTP, HTTPS and a Unix socket. Also returns the `curl` arguments for each listener. The
/// last of them is the URL without a path.
fn start(files: &Files, name: &str, seeds: &[Ipv4Addr], flags: &[&str]) -> (Agent, [Vec<String>; 3]) {
    let address = unique_address();
    let socket = files.path(&format!("{name}.sock"));
    let listeners = format!(
        r#"-hcl=addresses {{ http = "{address} unix://{socket}" }} ports {{ https = 8501 }}
        tls {{ https {{ cert_file = "{}" key_file = "{}" }} }}"#,
        files.path("leaf.pem"),
        files.path("leaf.key")
    );
    let node = format!("-node={name}");
    let data_dir = format!("-data-dir={}", files.path(name));
    let joins = Vec::from_iter(seeds.iter().map(|seed| format!("-retry-join={seed}")));
    let common = [node, data_dir, listeners, default_deny_acl_flag(""), root_token_flag()];
    let arguments = Vec::from_iter(common.iter().chain(&joins).map(String::as_str).chain(flags.iter().copied()));
    let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
    agent.wait_for_line("Synced node info");
    let listeners = [
        vec![format!("http://{address}:8500")],
        vec!["--insecure".to_owned(), format!("https://{address}:8501")],
        vec!["--unix-socket".to_owned(), socket, "http://localhost".to_owned()],
    ];
    (agent, listeners)
}

fn anonymous_status(listener: &[String], method: &str, path: &str) -> String {
    let (url, options) = listener.split_last().expect("a URL");
    let mut curl = installed_tool_command("curl");
    curl.args(["-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}"]).args(options);
    curl.args(if method == "HEAD" { vec!["--head"] } else { vec!["-X", method] }).arg(format!("{url}{path}"));
    expect_success(curl.output().expect("curl runs"))
}

#[test]
fn no_listener_lets_a_request_without_a_token_do_more_than_another() {
    let files = Files::new();
    let (server, on_server) = start(&files, "s1", &[], &["-server", "-bootstrap"]);
    let (_client, on_client) = start(&files, "c1", &[server.address], &[]);
    let root = Api::of(&server, ROOT_TOKEN);
    eventually("management token", || root.call_for_status("GET acl/tokens") == 200);
    let routes = routes_without_token();
    assert!(routes.iter().any(|(_, path)| path == "/v1/operator/import/expect"), "{routes:?}");

    for (method, path) in &routes {
        for listeners in [&on_client, &on_server] {
            let statuses = listeners.each_ref().map(|listener| anonymous_status(listener, method, path));

            assert!(statuses.iter().all(|status| *status == statuses[0]), "{method} {path}: {statuses:?}");
            assert_eq!(root.call_for_status("GET catalog/nodes"), 200, "after {method} {path} on {listeners:?}");
        }
    }
}
