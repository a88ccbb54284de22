//! Runs the `script` plugin on agents. Covers the functions that scripts can call, the limits on scripts, and their
//! delivery through a fleet directory.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::thread;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::get;
use real::plugins::{CheckCase, PluginAgent, assert_plugin_results, lictor_command, precompiled_component_path};
use real::pool::poll_until;
use real::servers::{self, start_mock_server};
use serde_json::json;

const LOOPBACK_GRANT: &str = r#"network = ["127.0.0.0/8:*"]"#;

fn script_case(source: &str, status: &'static str, part: &'static str) -> CheckCase {
    (json!({"source": source}), status, part)
}

/// Returns a test case that passes the server's address to the script as `config.address`.
fn script_case_with_address(address: SocketAddr, source: &str, status: &'static str, part: &'static str) -> CheckCase {
    (json!({"source": source, "address": address}), status, part)
}

fn start_agent(allow: &str) -> PluginAgent {
    PluginAgent::start(&[("script", &precompiled_component_path("script"), allow)])
}

/// Starts an HTTP server that responds with the request's head and body.
fn start_http_echo_server() -> SocketAddr {
    start_mock_server(|stream| {
        let head: Vec<_> = BufReader::with_capacity(1, &stream)
            .lines()
            .map_while(|line| line.ok().filter(|line| !line.is_empty()))
            .collect();
        let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok()).unwrap_or(0);
        let mut request = head.join("\n") + "\n";
        let _ = (&stream).take(length).read_to_string(&mut request);
        let _ = write!(&stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{request}", request.len());
    })
}

fn start_udp_echo_server() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    let address = socket.local_addr().expect("an address");
    thread::spawn(move || {
        let mut datagram = [0; 64];
        while let Ok((length, sender)) = socket.recv_from(&mut datagram) {
            let _ = socket.send_to(&datagram[..length], sender);
        }
    });
    address
}

#[test]
fn a_script_sends_http_requests_to_granted_urls_only() {
    let ups = servers::start_fixed_http_server("200 OK", "\u{feff}{\"charge\": \"42\"}");
    let broken = servers::start_fixed_http_server("503 Busy", "<html>");
    let echo = start_http_echo_server();
    let get = "http.get(`http://${config.address}/status`";
    let post = "const response = http.post(`http://${config.address}/status`, {a: 1}, {headers: {'X-Key': 7}});
        passing(['POST', 'X-Key: 7', 'application/json', '{\"a\":1}'].map(part => response.text().includes(part)))";
    let measure = format!("measure('charge', {get}).json().charge, {{warning_below: 50}})");
    let cases = [
        script_case_with_address(ups, &measure, "warning", "charge is 42, below 50"),
        script_case_with_address(
            ups,
            "\nhttp.get(`http://${config.address}/other`)",
            "critical",
            "line 2: could not request",
        ),
        script_case_with_address(ups, &format!("passing(JSON.parse({get}).text()).charge)"), "passing", "42"),
        script_case_with_address(broken, &measure, "critical", "answered 503"),
        script_case_with_address(broken, &format!("passing({get}, {{any_status: true}}).status)"), "passing", "503"),
        script_case_with_address(
            broken,
            &format!("{get}, {{any_status: true}}).json()"),
            "critical",
            "line 1: could not parse",
        ),
        script_case_with_address(echo, post, "passing", "[true,true,true,true]"),
    ];
    let urls = [ups, broken, echo].map(|address| format!("http://{address}/status"));
    assert_plugin_results("script", &format!("urls = {urls:?}"), &cases);
}

#[test]
fn url_passwords_and_query_strings_are_omitted_from_script_errors() {
    let broken = servers::start_fixed_http_server("503 Busy", "");
    let agent = start_agent(&format!("urls = [\"http://{broken}/status\"]"));
    // The script builds the secret at runtime, because the agent's own redaction would hide a URL that appeared
    // literally in the config.
    let cases = [
        ("http.get(`http://${host}/status?key=${secret}`)", "/status answered 503"),
        ("http.get(`http://${host}/other?key=${secret}`)", "/other: access to the URL is not granted"),
        ("http.get(`http://${host}/status?name=a b&key=${secret}`)", "/status: "),
        ("http.get(`http://admin:${secret}@${host}/status`)", "/status answered 503"),
        ("await fetch(`http://admin:${secret}@${host}/other?key=${secret}`)", "/other: access to the URL"),
        ("http.get(`http://admin:${secret}/@${host}/status`)", "could not request http://..."),
        ("http.get(`admin:${secret}@${host}/status?key=${secret}`)", "must start with http://"),
        ("tcp.connect(`redis://admin:${secret}@${host}/0`)", "is not an address"),
    ];
    for (number, (call, expected)) in cases.into_iter().enumerate() {
        let name = format!("case-{number}");
        let source = format!("const host = '{broken}', secret = 'hunter' + 2; {call}");
        agent.register(&name, "script", &json!({"source": source}));
        let (_, output) = agent.wait_for_check_result(&name);
        assert!(output.contains(expected) && !output.contains("hunter2"), "{call}: {output}");
    }
}

#[test]
fn a_script_exchanges_text_and_bytes_over_tcp_and_udp() {
    let redis = servers::start_redis("secret");
    let echo = start_udp_echo_server();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let log_in = "const redis = tcp.connect(config.address);
        redis.write('AUTH secret\\r\\nPING\\r\\n');
        passing(redis.readLine(), redis.readBytes(1)[0], redis.readUntil('\\r\\n'))";
    let ask = "const socket = udp.connect(config.address);
        socket.send('hi'); socket.send(new Uint8Array([1, 2]));
        passing(socket.receive(), new DataView(socket.receiveBytes().buffer).getUint16(0))";
    let wait = "tcp.connect(config.address, {timeout_seconds: 0.5}).readLine()";
    let cases = [
        script_case_with_address(redis.address, log_in, "passing", "+OK 43 PONG"),
        script_case_with_address(echo, ask, "passing", "hi 258"),
        script_case_with_address(silent.local_addr().unwrap(), wait, "critical", "line 1: could not read from"),
    ];
    assert_plugin_results("script", LOOPBACK_GRANT, &cases);
}

#[test]
fn a_script_starts_tls_with_the_settings_of_its_check() {
    let server = servers::start_tls_server(1, &["-rev"]);
    let agent = start_agent(LOOPBACK_GRANT);
    let source = "const it = tcp.connect(config.address); it.startTls(); it.write('abc\\n'); passing(it.readLine())";
    let config = json!({"source": source, "address": server.address});
    agent.register("untrusted", "script", &config);
    agent.wait_for("untrusted", "critical", "certificate");

    let pem = fs::read_to_string(server.folder().join("cert.pem")).unwrap();
    let check = json!({"Name": "trusted", "Plugin": "script", "Config": config, "Interval": "1s", "TLSCAPem": pem});
    let answer = agent.request("PUT", "/v1/agent/check/register", &check);
    assert_eq!(answer.status, 200, "{}", answer.text());
    agent.wait_for("trusted", "passing", "cba");
}

#[test]
fn a_script_loaded_from_a_file_can_read_files_and_save_state_and_report_metrics() {
    let directory = tempfile::tempdir().unwrap();
    let script = "const runs = (state.load()?.runs ?? 0) + 1;
        state.save({runs});
        gauge('celsius', files.read('/data/sensor') / 1000, {room: 'cellar'});
        counter('door_openings', 2, {room: 'attic'});
        passing(files.list('/data'), runs > 1 ? 'again' : 'first')";
    fs::write(directory.path().join("check.js"), script).unwrap();
    fs::write(directory.path().join("sensor"), "21500\n").unwrap();
    let agent = start_agent(&format!("directories = [\"{}=/data\"] state = true", directory.path().display()));

    agent.register("sensor", "script", &json!({"file": "/data/check.js"}));

    agent.wait_for("sensor", "passing", r#"["check.js","sensor"] again"#);
    let metrics = get(agent.agent.address, "/v1/agent/metrics");
    let is_reading = |gauge: &&serde_json::Value| gauge["Labels"]["room"] == "cellar";
    assert_eq!(metrics["Gauges"].as_array().unwrap().iter().find(is_reading).unwrap()["Value"], 21.5);
    assert!(metrics.to_string().contains(r#""room":"attic""#), "{metrics}");
}

#[test]
fn a_script_has_no_access_without_a_grant() {
    let server = servers::start_fixed_http_server("200 OK", "");
    let cases = [
        script_case_with_address(server, "http.get('http://' + config.address)", "critical", "allow.urls"),
        script_case_with_address(server, "tcp.connect(config.address)", "critical", "allow.network"),
        script_case_with_address(server, "udp.connect(config.address)", "critical", "allow.network"),
        script_case("files.list('/')", "critical", "allow.directories"),
        script_case_with_address(server, "await fetch('http://' + config.address)", "critical", "allow.urls"),
        script_case("files.age('/missing')", "critical", "allow.directories"),
        script_case("serial.open('/missing/port')", "critical", "allow.serial"),
        script_case("unix.connect('/missing/socket')", "critical", "allow.unix"),
        script_case("ping('127.0.0.1')", "critical", "allow.icmp"),
        script_case("env('PATH')", "critical", "allow.environment"),
        script_case("state.load()", "critical", "allow.state"),
    ];
    assert_plugin_results("script", "", &cases);
}

#[test]
fn an_exceeded_cpu_or_stack_or_memory_limit_fails_only_the_check_of_that_script() {
    let directory = tempfile::tempdir().unwrap();
    // The infinite loops use a short CPU limit, which ends them. The allocating scripts need a long CPU limit, so that
    // they reach the memory limit first.
    let plugins = [("short", "200ms"), ("long", "5s")].map(|(name, cpu)| {
        let path = precompiled_component_path("script");
        format!(r#"-hcl=plugin {name:?} {{ path = {path:?} limits {{ cpu = {cpu:?} memory = "4MiB" }} }}"#)
    });
    let arguments = ["-server", "-bootstrap", &plugins[0], &plugins[1]];
    let mut agent = Agent::start_member(directory.path(), "one", unique_address(), &[], &arguments);
    plugins.iter().for_each(|_| drop(agent.wait_for_line("activated a plugin version")));

    for (plugin, source, status, part) in [
        ("short", "for (;;) try { for (;;); } catch {}", "critical", "limits.cpu"),
        ("short", "for (;;) await 1", "critical", "limits.cpu"),
        ("short", "/^(a+)+$/.test('a'.repeat(99) + '!')", "critical", "limits.cpu"),
        ("long", "\nfunction f() { f() }\nf()", "critical", "line 2: RangeError"),
        ("long", "JSON.parse('['.repeat(1e5))", "critical", "stack"),
        ("long", "let list; for (;;) list = {list}", "critical", "limits.memory"),
        ("long", "const list = []; for (;;) list.push(new Uint8Array(1e6))", "critical", "limits.memory"),
        ("short", "passing('unaffected')", "passing", "unaffected"),
    ] {
        let check = json!({"Name": source, "Plugin": plugin, "Config": {"source": source}, "Interval": "1s"});
        let answer =
            real::http::request(agent.address, "PUT", "/v1/agent/check/register", check.to_string().as_bytes());
        assert_eq!(answer.status, 200, "{}", answer.text());
        wait_for_check(&agent, source, status, part);
    }
}

fn wait_for_check(agent: &Agent, name: &str, status: &str, part: &str) {
    poll_until(AGENT_TIMEOUT, &format!("check {name:?} that is {status} and says {part:?}"), || {
        let check = &get(agent.address, "/v1/agent/checks")[name];
        (check["Status"] == status && check["Output"].as_str()?.contains(part)).then_some(())
    });
}

/// Runs a `fleet` command on a directory. Returns whether it succeeded, and the output of both streams.
fn run_fleet_command(words: &[&str], plugins: &Path, directory: &Path) -> (bool, String) {
    let mut command = lictor_command(&[&["fleet"], words].concat());
    command.arg("-plugin-dir").arg(plugins).arg(".").current_dir(directory);
    let output = command.output().expect("the binary starts");
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[test]
fn validating_a_fleet_directory_reports_syntax_errors_in_scripts() {
    let directory = tempfile::tempdir().unwrap();
    let plugin = precompiled_component_path("script");
    let fleet = r#"assignment "all" {
        plugin "script" {}
        check { name = "a" plugin = "script" interval = "1s" config { source = "\nif (" } }
        service { name = "b" check { plugin = "script" interval = "1s" source = "b.js" } }
        check { name = "c" plugin = "script" interval = "1s" config { source = "for (;;);" } }
    }"#;
    fs::write(directory.path().join("fleet.hcl"), fleet).unwrap();
    fs::write(directory.path().join("b.js"), "passing()\n\nlet = = 1\n").unwrap();

    let (is_valid, output) = run_fleet_command(&["validate"], plugin.parent().unwrap(), directory.path());
    let parts = ["b.js:3: SyntaxError", "fleet.hcl:3: line 2 of the script: SyntaxError", "has 2 errors"];
    assert!(!is_valid && parts.iter().all(|part| output.contains(part)), "{output}");

    let (is_valid, output) = run_fleet_command(&["validate"], directory.path(), directory.path());
    assert!(is_valid && output.contains("and its uses were not checked"), "{output}");
}

#[test]
fn a_script_from_a_fleet_directory_runs_at_a_site_with_site_specific_values() {
    let disk = tempfile::tempdir().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let plugin = precompiled_component_path("script");
    let plugins = plugin.parent().unwrap();
    let start = |name: &str, more: &[&str]| {
        let arguments = [&["-server", "-bootstrap", "-datacenter", name], more].concat();
        let mut agent = Agent::start_member(disk.path(), name, unique_address(), &[], &arguments);
        agent.wait_for_leadership();
        agent
    };
    let hub = start("hub", &[]);
    let hub_address = format!("-http-addr={}:8500", hub.address);
    let invitation = poll_until(AGENT_TIMEOUT, "an invitation", || {
        let output = lictor_command(&["invite", "-site", &hub_address]).output().ok()?;
        String::from_utf8(output.stdout).ok()?.lines().next().filter(|_| output.status.success()).map(str::to_owned)
    });
    let mut shop =
        start("shop", &[&format!("-retry-join-wan={invitation}"), &format!("-hcl=plugin_dir = {plugins:?}")]);
    shop.wait_for_line("site connection established");
    let fleet = r#"assignment "all" {
        expand = true
        plugin "script" { bundled = true }
        check { name = "hello" plugin = "script" interval = "1s" source = "hello.js" config { name = "${site}" } }
    }"#;
    fs::write(directory.path().join("fleet.hcl"), fleet).unwrap();
    fs::write(directory.path().join("hello.js"), "passing(`hello from ${config.name}`)").unwrap();

    let (is_applied, output) = run_fleet_command(&["apply", &hub_address], plugins, directory.path());

    assert!(is_applied && !output.contains("Warning"), "{output}");
    wait_for_check(&shop, "hello", "passing", "hello from shop");
}
