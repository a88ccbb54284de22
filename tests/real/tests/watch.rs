//! The `watch` command, watch handlers in the agent's configuration, and the `monitor` command.

use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, ChildStderr, ChildStdout, Command, Stdio};
use std::thread;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, get_until, request};
use real::pool::poll_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

fn put(address: Ipv4Addr, path: &str, body: &str) {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let status = connection.request("PUT", path, body.as_bytes()).expect("the agent answers").status;
    assert_eq!(status, 200, "{path}");
}

fn lictor_command(address: Ipv4Addr, words: &[&str]) -> Command {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(words).env("CONSUL_HTTP_ADDR", format!("{address}:8500"));
    command
}

fn watch_command(address: Ipv4Addr, words: &[&str]) -> Command {
    lictor_command(address, &[&["watch"][..], words].concat())
}

fn start_agent() -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    agent
}

/// A long-running command that is killed on drop.
struct RunningCommand(Child);

impl RunningCommand {
    /// Starts the command, and returns the running command with line readers for its stdout and stderr.
    fn start(mut command: Command) -> (RunningCommand, Lines<BufReader<ChildStdout>>, Lines<BufReader<ChildStderr>>) {
        let started = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.expect("the binary can be started");
        let output = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let errors = BufReader::new(child.stderr.take().expect("it is piped")).lines();
        (RunningCommand(child), output, errors)
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("our own child can be signalled");
    }

    /// Waits for the command to exit. Returns its exit code, or `None` if a signal killed it.
    fn wait_for_exit_code(&mut self) -> Option<i32> {
        self.0.wait().expect("our own child can be waited for").code()
    }
}

fn next_line(lines: &mut Lines<impl BufRead>) -> String {
    lines.next().expect("a line").expect("text")
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_handler_runs_for_every_change() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    let mut command = watch_command(agent.address, &["-type=key", "-key=colour", "cat"]);
    let mut following = RunningCommand(command.stdout(Stdio::piped()).spawn().expect("the binary can be started"));
    let mut lines = BufReader::new(following.0.stdout.take().expect("it is piped")).lines();
    let mut next_line = || lines.next().expect("a line").expect("text");
    assert_eq!(next_line(), "null");
    put(agent.address, "/v1/kv/other", "x");
    for colour in ["red", "blue"] {
        put(agent.address, "/v1/kv/colour", colour);
        let news: Value = serde_json::from_str(&next_line()).expect("JSON");
        let expected = if colour == "red" { "cmVk" } else { "Ymx1ZQ==" };
        assert_eq!((&news["Key"], &news["Value"]), (&"colour".into(), &expected.into()));
    }
}

#[test]
fn a_watch_of_type_agent_service_works_from_the_cli_and_from_the_agent_config() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("service.json");
    let config = format!(
        r#"-hcl=service {{ name = "web" port = 1 }}
        watches = [{{ type = "agent_service" service_id = "web" args = ["tee", {file:?}] }}]"#
    );
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    let (_following, mut output, _errors) =
        RunningCommand::start(watch_command(agent.address, &["-type=agent_service", "-service-id=web", "cat"]));
    let port_in = |text: &str| serde_json::from_str::<Value>(text).ok()?["Port"].as_u64();
    for port in 1..=3 {
        assert_eq!(port_in(&next_line(&mut output)), Some(port));
        poll_until(AGENT_TIMEOUT, "run of the handler", || {
            port_in(&std::fs::read_to_string(&file).ok()?).filter(|seen| *seen == port)
        });
        put(agent.address, "/v1/agent/service/register", &format!(r#"{{"Name": "web", "Port": {}}}"#, port + 1));
    }
}

#[test]
fn the_watch_command_can_filter_instances_and_fetch_mesh_certificates() {
    let agent = start_agent();
    let current = |words: &[&str]| -> Option<Value> {
        let (succeeded, output) = agent.run_cli(&[&["watch"], words].concat());
        serde_json::from_str(&output).ok().filter(|_| succeeded)
    };
    for port in [80, 81] {
        let body = format!(
            r#"{{"Node": "n{port}", "Address": "127.0.0.1", "Service": {{"Service": "web", "Port": {port}}}}}"#
        );
        put(agent.address, "/v1/catalog/register", &body);
    }
    let instances = current(&["-type=service", "-service=web", "-filter=Service.Port == 81"]).unwrap();
    assert_eq!((instances.as_array().unwrap().len(), &instances[0]["Node"]["Node"]), (1, &"n81".into()));
    let leaf = poll_until(AGENT_TIMEOUT, "leaf certificate", || current(&["-type=connect_leaf", "-service=web"]));
    assert_eq!(leaf["Service"], "web");
    assert!(current(&["-type=connect_roots"]).unwrap()["Roots"][0]["RootCert"].is_string());
}

#[test]
fn a_keyprefix_watch_passes_the_full_key_list_to_its_handler_on_every_change() {
    for binary in [Binary::Lictor, Binary::Consul] {
        let mut agent = Agent::start(binary, &["-dev"]);
        agent.wait_for_leadership();
        let words = ["-type=keyprefix", "-prefix=app/", "cat"];
        let (_following, mut output, mut errors) = RunningCommand::start(watch_command(agent.address, &words));
        assert_eq!(next_line(&mut output), "null");
        if binary == Binary::Consul {
            assert_eq!(
                next_line(&mut errors),
                "This server does not support streaming; using blocking queries instead."
            );
        }
        let mut keys = || {
            let entries: Value = serde_json::from_str(&next_line(&mut output)).expect("JSON");
            let key = |entry: &Value| entry["Key"].as_str().expect("a name").to_owned();
            entries.as_array().expect("a list").iter().map(key).collect::<Vec<_>>()
        };
        put(agent.address, "/v1/kv/app/b", "1");
        assert_eq!(keys(), ["app/b"]);
        put(agent.address, "/v1/kv/app/a", "1");
        assert_eq!(keys(), ["app/a", "app/b"]);
        request(agent.address, "DELETE", "/v1/kv/app/b", b"");
        assert_eq!(keys(), ["app/a"]);
    }
}

#[test]
fn the_watch_command_prints_one_result_without_a_handler_and_exits_if_a_handler_fails() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    // Wait for the `consul` service, because the leader registers it in the catalog only after logging its leadership.
    get_until(agent.address, "/v1/health/service/consul", |found| found[0].is_object());
    let printed = watch_command(agent.address, &["-type=services"]).output().expect("the binary can be started");
    assert_eq!(String::from_utf8_lossy(&printed.stdout), "{\n    \"consul\": []\n}\n");
    let failed =
        watch_command(agent.address, &["-type=nodes", "-shell=false", "false"]).output().expect("it can be started");
    assert_eq!(failed.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&failed.stderr), "Error executing handler: exit status 1\n");
}

#[test]
fn the_handler_runs_again_after_the_agent_restarts() {
    let agent = start_agent();
    let address = agent.address;
    let (_following, mut output, mut errors) =
        RunningCommand::start(watch_command(address, &["-type=key", "-key=colour", "cat"]));
    assert_eq!(next_line(&mut output), "null");
    agent.kill();
    let error = next_line(&mut errors);
    assert!(error.contains(" [ERROR] watch.watch: Watch errored: type=key error="), "{error}");
    assert!(error.ends_with(" retry=5s"), "{error}");
    let mut agent = Agent::start_at(address, Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    assert_eq!(next_line(&mut output), "null");
}

fn read_consul_index(connection: &mut Connection, path: &str) -> u64 {
    let answer = connection.request("GET", path, b"").expect("the agent answers while its client waits");
    answer.header("x-consul-index").expect("a read has an index").parse().expect("an index is a number")
}

#[test]
fn a_blocking_query_returns_at_once_after_the_agent_has_lost_its_data() {
    let agent = start_agent();
    let address = agent.address;
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    for number in 0..100 {
        connection.request("PUT", "/v1/kv/colour", number.to_string().as_bytes()).expect("the agent answers");
    }
    let key = read_consul_index(&mut connection, "/v1/kv/colour");
    let places = read_consul_index(&mut connection, "/v1/coordinate/nodes");
    let places = read_consul_index(&mut connection, &format!("/v1/coordinate/nodes?index={places}"));
    agent.kill();

    let mut agent = Agent::start_at(address, Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();

    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let now = read_consul_index(&mut connection, &format!("/v1/kv/colour?wait=10m&index={key}"));
    assert!(now < key, "{now} is no news for who knows {key}");
    assert!(
        read_consul_index(&mut connection, "/v1/coordinate/nodes") >= places,
        "places are measured anew, and that is news"
    );
}

#[test]
fn the_watch_command_retries_after_an_error_even_without_a_handler() {
    let agent = start_agent();
    let words = ["-type=nodes", "-datacenter=dc9"];
    let (mut following, mut output, mut errors) = RunningCommand::start(watch_command(agent.address, &words));
    let error = next_line(&mut errors);
    let expected = "Watch errored: type=nodes error=\"Unexpected response code: 500 (No path to datacenter)\" retry=5s";
    assert!(error.ends_with(expected), "{error}");
    following.signal(Signal::TERM);
    assert_eq!(following.wait_for_exit_code(), Some(0));
    assert!(output.next().is_none(), "it has nothing to print");
}

#[test]
fn the_watch_command_exits_cleanly_on_sigint_and_sigterm() {
    let agent = start_agent();
    for signal in [Signal::INT, Signal::TERM] {
        let words = ["-type=key", "-key=colour", "cat"];
        let (mut following, mut output, _errors) = RunningCommand::start(watch_command(agent.address, &words));
        assert_eq!(next_line(&mut output), "null");
        following.signal(Signal::USR1);
        following.signal(signal);
        assert_eq!(following.wait_for_exit_code(), Some(0), "{signal:?}");
    }
}

#[test]
fn sigterm_is_forwarded_to_a_running_handler() {
    // The script sleeps in the background, because a shell handles signals only between commands.
    const SCRIPT: &str = r#"trap 'echo terminated; kill -KILL $!; exit' TERM
        sleep 1000 >/dev/null 2>&1 &
        echo ready
        wait"#;
    let agent = start_agent();
    let words = ["-type=nodes", "-shell=false", "/bin/sh", "-c", SCRIPT];
    let (mut following, mut output, _errors) = RunningCommand::start(watch_command(agent.address, &words));
    assert_eq!(next_line(&mut output), "ready");
    following.signal(Signal::TERM);
    assert_eq!(following.wait_for_exit_code(), Some(0));
    assert_eq!(next_line(&mut output), "terminated");
}

#[test]
fn the_monitor_command_exits_cleanly_on_sigint_and_sigterm() {
    let agent = start_agent();
    for signal in [Signal::INT, Signal::TERM] {
        let command = lictor_command(agent.address, &["monitor", "-log-level=debug"]);
        let (mut following, mut output, _errors) = RunningCommand::start(command);
        let reader = thread::spawn(move || next_line(&mut output));
        poll_until(AGENT_TIMEOUT, "line of the log", || {
            request(agent.address, "GET", "/v1/status/leader", b"");
            reader.is_finished().then_some(())
        });
        following.signal(signal);
        assert_eq!(following.wait_for_exit_code(), Some(0), "{signal:?}");
    }
}

#[test]
fn the_agent_invokes_both_script_handlers_and_http_handlers_for_configured_watches() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/news", listener.local_addr().expect("it is bound"));
    let events = folder.path().join("events");
    let text = format!(
        r#"watches = [
            {{ type = "event", name = "deploy", args = ["tee", "-a", {events:?}] }},
            {{ type = "key", key = "colour", handler_type = "http", http_handler_config {{ path = "{url}" }} }}
        ]"#
    );
    let file = write_config_file(folder.path(), "watches.hcl", &text);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-config-file", &file]);
    agent.wait_for_leadership();

    let (mut stream, _) = listener.accept().expect("it posts what is there at first");
    let mut request = vec![0; 4096];
    let mut said = String::new();
    while !said.ends_with("\r\n\r\nnull") {
        let size = stream.read(&mut request).expect("the request goes on");
        said.push_str(&String::from_utf8_lossy(&request[..size]));
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("it listens");
    let lower = said.to_ascii_lowercase();
    assert!(said.starts_with("POST /news HTTP/1.1\r\n") && lower.contains("x-consul-index: "), "{said}");

    put(agent.address, "/v1/event/fire/deploy", "1.2.3");
    poll_until(AGENT_TIMEOUT, "the event", || std::fs::read_to_string(&events).ok()?.find("MS4yLjM="));
}

#[test]
fn the_validate_command_reports_an_invalid_watch() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = write_config_file(
        folder.path(),
        "watches.hcl",
        r#"data_dir = "/x" bind_addr = "127.0.0.1" watches = [{ type = "key", args = ["cat"] }]"#,
    );
    let output = Command::new(Binary::Lictor.path()).args(["validate", &file]).output().expect("it can be started");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("watches[0]: Must specify a single key to watch"), "{said}");
}
