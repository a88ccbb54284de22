//! ACL tests against real processes. lictor must respond as recorded. The same tests run against Consul to validate the
//! recordings.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{env, fs};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::cases;
use real::command_case::CliHarness;
use real::http::{Connection, Response};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

/// The secret of the bootstrap token.
const BOOTSTRAP_SECRET: &str = "b5b5ee15-5c7b-4b0f-9f6a-3d7e4f6f1a01";

fn send(address: Ipv4Addr, method: &str, path: &str, body: &str) -> Response {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    connection.request(method, path, body.as_bytes()).expect("the agent answers")
}

fn with_token_param(token: &str, path: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    if token.is_empty() { path.to_owned() } else { format!("{path}{separator}token={token}") }
}

/// Returns the command-line argument for a configuration with a default ACL policy of `deny`.
fn default_deny_config_flag(folder: &Path) -> String {
    let config = json!({
        "ports": {"grpc": -1}, "primary_datacenter": "dc1",
        "acl": {"enabled": true, "default_policy": "deny", "token_ttl": "1ms", "tokens": {"master": BOOTSTRAP_SECRET, "agent": BOOTSTRAP_SECRET}},
    });
    format!("-config-file={}", write_config_file(folder, "acl.json", &config.to_string()))
}

/// Starts a default-deny agent, and waits until its bootstrap token works and its node is in the catalog.
fn start(binary: Binary, more: &[&str]) -> Agent {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut agent =
        Agent::start(binary, &[&["-dev", "-node=n1", &default_deny_config_flag(folder.path())], more].concat());
    agent.wait_for_leadership();
    wait_until_in_catalog(agent)
}

/// Waits until the agent's node is in the catalog.
fn wait_until_in_catalog(agent: Agent) -> Agent {
    let mut index = "0".to_owned();
    loop {
        // Wait for the node with a blocking query. Until the bootstrap token exists, the response is empty and its
        // index is meaningless. The query is then simply repeated.
        let path = with_token_param(BOOTSTRAP_SECRET, &format!("/v1/catalog/node/n1?wait=1s&index={index}"));
        let response = send(agent.address, "GET", &path, "");
        if response.status == 200 && response.text().contains("consul-network-segment") {
            return agent;
        }
        index = response.header("x-consul-index").unwrap_or("0").to_owned();
    }
}

fn replay_acl_http_cases(binary: Binary) {
    let mut differences = Vec::new();
    for file in cases::case_files("acl", "json") {
        let agent = start(binary, &[]);
        let tell = async |request: cases::http::Request| {
            let path = request.path.replace("MASTER", BOOTSTRAP_SECRET);
            let body = String::from_utf8_lossy(&request.body);
            send(agent.address, &request.method, &path, &body)
        };
        differences.extend(cases::expect_ready(cases::http::replay(&file, tell)));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Runs the CLI cases. `program` provides the CLI, and `binary` provides the agent.
fn replay_acl_cli_cases(program: Binary, binary: Binary) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let agent = start(binary, &[]);
    let mut bench =
        CliHarness::new(program, agent.address, folder.path()).with_variable("CONSUL_HTTP_TOKEN", BOOTSTRAP_SECRET);
    for file in cases::case_files("acl", "txt").into_iter().filter(|file| file.ends_with("cli.txt")) {
        let (differences, recorded) = bench.replay(&fs::read_to_string(&file).expect("cases are text"));
        if binary == Binary::Consul && env::var_os("RECORD").is_some() {
            fs::write(&file, recorded).expect("the tree is writable");
        } else {
            // Validation errors come from the agent, and lictor and Consul word them differently. Filter out those
            // differences if the CLI of one implementation calls the agent of the other.
            let is_worded = |difference: &&String| {
                program == binary || !difference.contains("Unexpected response code: 500 (Invalid")
            };
            let differences: Vec<&String> = differences.iter().filter(is_worded).collect();
            assert!(differences.is_empty(), "{differences:#?}");
        }
    }
}

/// The strings to look for in a successful response. Most are names of resources that `matrix.txt` creates. `true` and
/// `false` match a boolean response.
const RESOURCE_NAMES: [&str; 9] = ["a/x", "b/x", "web", "db", "n1", "n2", "policy", "true", "false"];

/// Formats a response in the notation of `matrix.txt`.
fn format_response_for_matrix(response: &Response) -> String {
    let status = response.status;
    let text = response.text();
    if !(200..300).contains(&status) {
        let text = serde_json::from_str::<Value>(&text).map_or(text, |said| said.to_string());
        return format!("{status} {}", text.trim_end()).trim_end().to_owned();
    }
    let shows = |name: &&&str| text.contains(&format!("\"{name}\"")) || text.trim_end() == **name;
    let shown: Vec<&str> = RESOURCE_NAMES.iter().filter(shows).copied().collect();
    format!("{status} {}", shown.join(" ")).trim_end().to_owned()
}

fn acl_case_file(name: &str) -> PathBuf {
    cases::case_files("acl", "txt").into_iter().find(|file| file.ends_with(name)).expect("it is there")
}

/// Creates tokens with different permissions, and returns their names and secrets.
fn create_test_tokens(address: Ipv4Addr) -> Vec<(&'static str, String)> {
    let named = |names: [&str; 2], grant: &str| {
        let [key, name] = names;
        let node = if name == "web" { "n1" } else { "n2" };
        let kinds =
            [("service", name), ("event", name), ("query", name), ("node", node), ("session", node), ("agent", node)];
        let rules = kinds.map(|(kind, name)| format!("{kind} \"{name}\" {{ policy = \"{grant}\" }}\n")).concat();
        format!("{rules}key_prefix \"{key}\" {{ policy = \"{grant}\" }}\n")
    };
    let whole = |grant: &str| ["acl", "keyring", "operator"].map(|kind| format!("{kind} = \"{grant}\"\n")).concat();
    let sets = [
        ("other", named(["b/", "db"], "write")),
        ("read", named(["a/", "web"], "read") + &whole("read")),
        ("write", named(["a/", "web"], "write") + &whole("write")),
    ];
    let made = sets.map(|(name, rules)| {
        let policy = json!({"Name": name, "Rules": rules}).to_string();
        assert_eq!(send(address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/acl/policy"), &policy).status, 200);
        let token = json!({"Policies": [{"Name": name}]}).to_string();
        let token = send(address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/acl/token"), &token).text();
        let token: Value = serde_json::from_str(&token).expect("a token");
        (name, token["SecretID"].as_str().expect("a secret").to_owned())
    });
    [("none", String::new())].into_iter().chain(made).collect()
}

/// The agents and tokens for running an ACL matrix file, such as `matrix.txt`. Such a file lists requests, and the
/// expected response for each token.
struct AclTestSetup {
    binary: Binary,
    /// The agent that receives the setup requests. These requests create the test data.
    setup_agent: Ipv4Addr,
    /// The agent that receives the requests under test, and a query parameter to add to each of them, such as `dc=far`.
    tested_agent: (Ipv4Addr, &'static str),
    /// The names and secrets of the tokens to try.
    tokens: Vec<(&'static str, String)>,
}

impl AclTestSetup {
    /// Uses `agent` for both the setup requests and the requests under test. Each request under test is sent with every
    /// test token.
    fn single_agent(binary: Binary, agent: &Agent) -> AclTestSetup {
        AclTestSetup {
            binary,
            setup_agent: agent.address,
            tested_agent: (agent.address, ""),
            tokens: create_test_tokens(agent.address),
        }
    }
}

/// Sends every request of a matrix file with every token. Returns the differences, the number of responses, and a new
/// text for the file. In the new text, the agent's responses replace the expected responses.
fn run_acl_matrix(name: &str, asked: &AclTestSetup) -> (Vec<String>, usize, String) {
    let AclTestSetup { binary, setup_agent, tested_agent: (address, parameter), tokens } = asked;
    let text = fs::read_to_string(acl_case_file(name)).expect("the matrix is text");
    let mut differences = Vec::new();
    let mut count = 0;
    let mut recorded = String::new();
    for block in text.split("\n\n") {
        let mut kept: BTreeMap<String, String> = BTreeMap::new();
        let mut run = |line: &str, token: &str, address: Ipv4Addr, parameter: &str| {
            let line = kept.iter().fold(line.to_owned(), |line, (name, id)| line.replace(&format!("${name}"), id));
            let (line, variable) =
                line.split_once(" -> ").map_or((line.as_str(), None), |(line, name)| (line, Some(name)));
            let mut words = line.splitn(3, ' ');
            let (method, path) = words.next().zip(words.next()).expect("a method and a path");
            let mut path = with_token_param(token, path);
            if !parameter.is_empty() {
                path.push_str(if path.contains('?') { "&" } else { "?" });
                path.push_str(parameter);
            }
            let response = send(address, method, &path, words.next().unwrap_or_default());
            if let Some(name) = variable {
                let answer: Value = serde_json::from_slice(&response.body).expect("an object with an ID");
                kept.insert(name.to_owned(), answer["ID"].as_str().expect("an ID").to_owned());
            }
            response
        };
        let (before, request): (Vec<&str>, Vec<&str>) =
            block.lines().filter(|line| !line.starts_with("  ")).partition(|line| line.starts_with(['#', '+']));
        before.iter().for_each(|line| recorded.push_str(&format!("{line}\n")));
        let before: Vec<&str> = before.into_iter().filter_map(|line| line.strip_prefix("+ ")).collect();
        if !parameter.is_empty() && request.iter().any(|line| line.contains("/v1/agent/")) {
            // Skip agent endpoints, because requests to them are not forwarded.
            continue;
        }
        let Some(request) = request.first() else {
            before
                .iter()
                .for_each(|line| assert!(run(line, BOOTSTRAP_SECRET, *setup_agent, "").status < 300, "{line}"));
            recorded.push('\n');
            continue;
        };
        recorded.push_str(&format!("{request}\n"));
        for (name, token) in tokens {
            let expected = block.lines().find_map(|line| line.strip_prefix(&format!("  {name:<6}")));
            if expected == Some("-") {
                recorded.push_str(&format!("  {name:<6}-\n"));
                continue;
            }
            before
                .iter()
                .for_each(|line| assert!(run(line, BOOTSTRAP_SECRET, *setup_agent, "").status < 300, "{line}"));
            let got = format_response_for_matrix(&run(request, token, *address, parameter));
            let (theirs, ours) = match expected.and_then(|line| line.split_once(" ~ ")) {
                Some((theirs, ours)) => (Some(theirs), Some(ours)),
                None => (expected, None),
            };
            let wanted = if *binary == Binary::Consul { theirs } else { ours.or(theirs) };
            let same = |wanted: &str| match wanted.strip_suffix('*') {
                Some(beginning) => got.starts_with(beginning.trim_end()),
                None if *binary == Binary::Lictor && wanted.contains("denied") && !wanted.contains("denied:") => {
                    cases::is_explained_denial(wanted, &got)
                }
                None => wanted == got,
            };
            let is_same = wanted.is_some_and(same);
            if !is_same {
                differences.push(format!("{request} by {name}: {got}, and not {}", wanted.unwrap_or("recorded")));
            }
            count += 1;
            let ours = ours.map(|ours| format!(" ~ {ours}")).unwrap_or_default();
            let said = theirs.filter(|_| is_same).unwrap_or(&got);
            recorded.push_str(&format!("  {name:<6}{said}{ours}\n"));
        }
        recorded.push('\n');
    }
    (differences, count, format!("{}\n", recorded.trim_end()))
}

/// Sends the requests in the ACL case file `name`, and compares the responses with the recorded ones. With `RECORD`
/// set, rewrites the file instead.
fn assert_matrix_matches_recording(name: &str, asked: &AclTestSetup) {
    let (differences, _, recorded) = run_acl_matrix(name, asked);
    if env::var_os("RECORD").is_some() {
        return fs::write(acl_case_file(name), recorded).expect("the tree is writable");
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn lictor_enforces_acls_as_the_matrix_file_expects() {
    let agent = start(Binary::Lictor, &[]);
    let (differences, count, _) = run_acl_matrix("matrix.txt", &AclTestSetup::single_agent(Binary::Lictor, &agent));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    let text = fs::read_to_string(acl_case_file("matrix.txt")).expect("the matrix is text");
    let on_purpose = text.lines().filter(|line| line.contains(" ~ ")).count();
    assert!(on_purpose * 100 <= count, "{on_purpose} of {count} answers differ from Consul's");
}

#[test]
fn consul_enforces_acls_as_the_matrix_file_expects() {
    assert_matrix_matches_recording(
        "matrix.txt",
        &AclTestSetup::single_agent(Binary::Consul, &start(Binary::Consul, &[])),
    );
}

#[test]
fn lictor_enforces_acls_on_its_own_endpoints() {
    assert_matrix_matches_recording(
        "own.txt",
        &AclTestSetup::single_agent(Binary::Lictor, &start(Binary::Lictor, &[])),
    );
}

/// Starts a server and the client `n1`, both with a default ACL policy of `deny`.
fn start_server_and_client(folder: &Path) -> (Agent, Agent) {
    let deny = default_deny_config_flag(folder);
    let address = unique_address();
    let data = |name: &str| format!("-data-dir={}", folder.join(name).display());
    let mesh = "-hcl=connect { enabled = true }";
    let server = ["-server", "-bootstrap-expect=1", "-node=s1", mesh, &deny, &data("s1")];
    let mut server = Agent::start_at(address, Binary::Lictor, &server);
    server.wait_for_leadership();
    let join = format!("-retry-join={address}");
    let mut client = Agent::start_at(unique_address(), Binary::Lictor, &["-node=n1", &deny, &data("n1"), &join]);
    client.wait_for_line("Adding server");
    (server, wait_until_in_catalog(client))
}

#[test]
fn a_client_agent_enforces_acls_like_a_server() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_server, client) = start_server_and_client(folder.path());
    let asked = AclTestSetup::single_agent(Binary::Lictor, &client);
    let mut differences = run_acl_matrix("matrix.txt", &asked).0;
    differences.extend(run_acl_matrix("own.txt", &asked).0);
    // Ignore three kinds of responses: those that name the servers, those that differ between a server and a client
    // agent, and those that include data created by `matrix.txt`.
    let of_servers = [
        "/v1/coordinate/datacenters",
        "/v1/agent/self",
        "/v1/operator/raft/configuration",
        "/v1/operator/autopilot/state",
        "/v1/internal/acl/records",
        "/v1/internal/config/records",
        // This endpoint returns measurements only for checks that run on a server. Here `n1` is a client agent, which
        // serves its measurements at /v1/agent/measurements.
        "/v1/internal/ui/measurements?node=n1&check=web-check",
    ];
    differences.retain(|difference| !of_servers.iter().any(|path| difference.contains(&format!("{path} by"))));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn a_client_agent_uses_cached_tokens_while_servers_are_down() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (server, client) = start_server_and_client(folder.path());
    let [seen, never_seen] = [(); 2].map(|()| {
        let token = json!({"ServiceIdentities": [{"ServiceName": "web"}]}).to_string();
        let token = send(server.address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/acl/token"), &token).text();
        let token: Value = serde_json::from_str(&token).expect("a token");
        token["SecretID"].as_str().expect("a secret").to_owned()
    });
    let register = |name: &str| {
        let body = json!({"Name": name, "Port": 80}).to_string();
        send(client.address, "PUT", &with_token_param(&seen, "/v1/agent/service/register"), &body).status
    };
    assert_eq!((register("web"), register("db")), (200, 403));
    poll_until(AGENT_TIMEOUT, "the service in the catalog", || {
        let found = send(server.address, "GET", &with_token_param(&seen, "/v1/catalog/service/web"), "").text();
        found.contains("\"n1\"").then_some(())
    });

    server.kill();

    let status =
        |token: &str| send(client.address, "GET", &with_token_param(token, "/v1/agent/service/web"), "").status;
    assert_eq!((status(&seen), status(&never_seen), status("")), (200, 403, 403));
    assert_eq!((register("web"), register("db")), (200, 403));
}

#[test]
fn anonymous_requests_to_a_remote_datacenter_are_subject_to_acls() {
    let hub = start(Binary::Lictor, &[]);
    let (invited, line) = hub.run_cli(&["invite", "-wan", &format!("-token={BOOTSTRAP_SECRET}")]);
    assert!(invited, "{line}");
    let line = line.lines().next().expect("it prints the invitation");
    let far = start(Binary::Lictor, &["-datacenter=far", "-retry-join-wan", line]);
    poll_until(AGENT_TIMEOUT, "the other datacenter", || {
        let known = send(hub.address, "GET", "/v1/catalog/datacenters", "").text();
        known.contains("far").then_some(())
    });
    let tokens = vec![("none", String::new())];
    let asked = AclTestSetup {
        binary: Binary::Lictor,
        setup_agent: far.address,
        tested_agent: (hub.address, "dc=far"),
        tokens,
    };
    let mut differences = run_acl_matrix("matrix.txt", &asked).0;
    differences.extend(run_acl_matrix("own.txt", &asked).0);
    // Ignore the endpoints that cannot be forwarded to another datacenter. They fail with this error.
    differences.retain(|difference| !difference.contains("500 No path to datacenter"));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[test]
fn dns_uses_the_permissions_of_the_dns_token() {
    let agent = start(Binary::Lictor, &[]);
    let ask = |[name, kind]: [&str; 2]| {
        let server = format!("@{}", agent.address);
        let answered = installed_tool_command("dig").args([&server, "-p", "8600", "+short", name, kind]).output();
        let answer = answered.expect("tests/setup has installed it").stdout;
        String::from_utf8_lossy(&answer).trim_end().to_owned()
    };
    let answers = || [["web.service.consul", "A"], ["n1.node.consul", "A"], ["7.0.0.10.in-addr.arpa", "PTR"]].map(ask);
    let service = r#"{"Name": "web", "Address": "10.0.0.7"}"#;
    assert_eq!(
        send(agent.address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/agent/service/register"), service).status,
        200
    );
    assert_eq!(answers(), ["", "", ""]);
    let token = json!({"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}).to_string();
    let token: Value = serde_json::from_str(
        &send(agent.address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/acl/token"), &token).text(),
    )
    .expect("a token");
    // A prepared query that has its own token runs with the permissions of that token.
    for (name, token, expected) in [("shown", &token["SecretID"], "10.0.0.7"), ("hidden", &json!(""), "")] {
        let query = json!({"Name": name, "Token": token, "Service": {"Service": "web"}}).to_string();
        assert_eq!(send(agent.address, "POST", &with_token_param(BOOTSTRAP_SECRET, "/v1/query"), &query).status, 200);
        assert_eq!(ask([&format!("{name}.query.consul"), "A"]), expected);
    }
    let token = json!({"Token": token["SecretID"]}).to_string();
    assert_eq!(
        send(agent.address, "PUT", &with_token_param(BOOTSTRAP_SECRET, "/v1/agent/token/dns"), &token).status,
        200
    );
    assert_eq!(answers(), ["10.0.0.7", &agent.address.to_string(), "web.service.dc1.consul."]);
}

#[test]
fn lictor_returns_the_recorded_acl_api_responses() {
    replay_acl_http_cases(Binary::Lictor);
}

#[test]
fn consul_returns_the_recorded_acl_api_responses() {
    replay_acl_http_cases(Binary::Consul);
}

#[test]
fn acl_cli_cases_pass_for_lictor() {
    replay_acl_cli_cases(Binary::Lictor, Binary::Lictor);
}

#[test]
fn acl_cli_cases_pass_for_consul() {
    replay_acl_cli_cases(Binary::Consul, Binary::Consul);
}

#[test]
fn consul_acl_commands_work_against_lictor() {
    replay_acl_cli_cases(Binary::Consul, Binary::Lictor);
}

#[test]
fn only_one_of_several_concurrent_registrations_gets_a_service_id() {
    let directory = tempfile::tempdir().unwrap();
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let mut server = Agent::start_member(
        directory.path(),
        "one",
        real::address::unique_address(),
        &[],
        &["-server", "-bootstrap", acl],
    );
    server.wait_for_leadership();
    let address = server.address;
    let put = |path: &str, token: &str, body: Value| {
        real::http::request(address, "PUT", &format!("/v1/{path}?token={token}"), body.to_string().as_bytes())
    };
    assert_eq!(put("catalog/register", "root", json!({"Node": "n", "Address": "192.0.2.1"})).status, 200);
    let owners = ["a", "b", "c", "d"].map(|name| {
        let token: Value = serde_json::from_slice(
            &put("acl/token", "root", json!({"ServiceIdentities": [{"ServiceName": name}]})).body,
        )
        .unwrap();
        (name, token["SecretID"].as_str().unwrap().to_owned())
    });
    for round in 0..40 {
        let register = |(name, token): &(&str, String)| {
            let service = json!({"ID": format!("id{round}"), "Service": name});
            match round % 2 {
                0 => put("catalog/register", token, json!({"Node": "n", "SkipNodeUpdate": true, "Service": service})),
                _ => put("txn", token, json!([{"Service": {"Verb": "set", "Node": "n", "Service": service}}])),
            }
        };
        let statuses = std::thread::scope(|scope| {
            owners
                .each_ref()
                .map(|owner| scope.spawn(move || register(owner)))
                .map(|request| request.join().unwrap().status)
        });
        assert_eq!(statuses.iter().filter(|status| **status == 200).count(), 1, "round {round}: {statuses:?}");
    }
}
