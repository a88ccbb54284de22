//! Registration of container services, against a mock engine that implements Docker's documented API.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, get_until, request};
use real::pool::poll_until;
use serde_json::{Value, json};

/// The maximum delay from an event to its effect in the catalog.
const EVENT_DELAY_MAX: Duration = Duration::from_secs(2);

/// An engine's containers and event subscribers.
#[derive(Default)]
struct State {
    containers: BTreeMap<String, Value>,
    followers: Vec<UnixStream>,
    /// The exit code of every command run in a container.
    exit_code: i64,
    ran: Vec<Value>,
    /// Whether a command keeps running instead of ending.
    hangs: bool,
    /// Whether the engine closes each connection without a response.
    is_down: bool,
    /// The output streams of the commands that keep running.
    hanging: Vec<UnixStream>,
    exec_inspections: usize,
}

/// A mock container engine on a Unix socket.
struct MockContainerEngine {
    socket: PathBuf,
    state: Arc<Mutex<State>>,
}

impl MockContainerEngine {
    fn start(folder: &Path) -> MockContainerEngine {
        let engine = MockContainerEngine { socket: folder.join("docker.sock"), state: Arc::default() };
        let listener = UnixListener::bind(&engine.socket).expect("a temporary folder is writable");
        let state = Arc::clone(&engine.state);
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let state = Arc::clone(&state);
                thread::spawn(move || serve(stream, &state));
            }
        });
        engine
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nobody panicked")
    }

    fn start_container(&self, id: &str, name: &str, env: &[&str], port: u16) {
        let container = json!({
            "Id": id, "Name": format!("/{name}"), "State": {"Running": true},
            "Config": {"Image": "nginx:1", "Env": env, "Labels": {}, "ExposedPorts": {"80/tcp": {}}},
            "HostConfig": {"NetworkMode": "bridge"},
            "NetworkSettings": {"IPAddress": "172.17.0.2", "Networks": {"bridge": {"IPAddress": "172.17.0.2"}},
                "Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": port.to_string()}]}},
        });
        self.state().containers.insert(id.to_owned(), container);
        self.emit_event(id, "start");
    }

    fn stop_container(&self, id: &str) {
        self.state().containers.remove(id);
        self.emit_event(id, "die");
    }

    fn set_container_state(&self, id: &str, state: Value, action: &str) {
        self.state().containers.get_mut(id).expect("it was started")["State"] = state;
        self.emit_event(id, action);
    }

    fn emit_event(&self, id: &str, action: &str) {
        let event = json!({"Type": "container", "Action": action, "Actor": {"ID": id, "Attributes": {}}, "time": 1});
        let event = format!("{event}\n");
        let chunk = format!("{:x}\r\n{event}\r\n", event.len());
        self.state().followers.retain_mut(|follower| follower.write_all(chunk.as_bytes()).is_ok());
    }

    /// Closes all event streams, as an engine restart does.
    fn restart(&self) {
        self.state().followers.clear();
    }
}

/// Serves the single request on a connection. Ignores I/O errors, because a killed agent can close the connection at
/// any point.
fn serve(mut stream: UnixStream, state: &Mutex<State>) {
    let mut reader = BufReader::new(stream.try_clone().expect("it is open"));
    let mut line = String::new();
    let mut length = 0;
    let Ok(1..) = reader.read_line(&mut line) else { return };
    let mut header = String::new();
    while reader.read_line(&mut header).is_ok_and(|read| read > 2) {
        if let Some(value) = header.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().expect("a length");
        }
        header.clear();
    }
    let mut body = vec![0; length];
    let Ok(()) = reader.read_exact(&mut body) else { return };
    let mut state = state.lock().expect("nobody panicked");
    if state.is_down {
        return;
    }
    let path = line.split(' ').nth(1).expect("a path");
    if path.starts_with("/events?") {
        let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n";
        if stream.write_all(head.as_bytes()).is_ok() {
            state.followers.push(stream);
        }
        return;
    }
    let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let (status, answer) = match parts.as_slice() {
        ["containers", "json"] => ("200 OK", state.containers.values().map(|one| json!({"Id": one["Id"]})).collect()),
        ["containers", id, "json"] => match state.containers.get(*id) {
            Some(container) => ("200 OK", container.clone()),
            None => ("404 Not Found", json!({"message": format!("No such container: {id}")})),
        },
        ["containers", id, "exec"] => {
            if let Some(container) = state.containers.get_mut(*id) {
                container["ExecIDs"] = json!(["e1"]);
            }
            state.ran.push(serde_json::from_slice(&body).expect("JSON"));
            ("201 Created", json!({"Id": "e1"}))
        }
        ["exec", "e1", "start"] if state.hangs => return state.hanging.push(stream),
        ["exec", "e1", "start"] => {
            // The response has a frame for standard output, then a frame for standard error. Each frame's header
            // includes the length of its data.
            let output = b"\x01\0\0\0\0\0\0\x03up \x02\0\0\0\0\0\0\x02ok";
            let head = "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n";
            let _ = stream.write_all(&[head.as_bytes(), output].concat());
            return;
        }
        ["exec", "e1", "json"] => {
            state.exec_inspections += 1;
            let command = state.ran.last().and_then(|exec| exec["Cmd"].as_array()).expect("it was created");
            let process = json!({"entrypoint": command[0], "arguments": command[1..]});
            ("200 OK", json!({"Running": state.hangs, "ExitCode": state.exit_code, "ProcessConfig": process}))
        }
        _ => panic!("{line}"),
    };
    let answer = answer.to_string();
    let head =
        format!("HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n", answer.len());
    // The client may have disconnected.
    let _ = stream.write_all(format!("{head}{answer}").as_bytes());
}

/// Returns the IDs of a service's instances.
fn instance_ids(found: &Value) -> Vec<&str> {
    found.as_array().expect("a list").iter().map(|one| one["ServiceID"].as_str().expect("an id")).collect()
}

#[test]
fn container_services_stay_in_sync_across_agent_and_container_engine_restarts() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let text = format!("containers {{ socket = \"{}\" }}\nenable_script_checks = true", engine.socket.display());
    let config = write_config_file(folder.path(), "containers.hcl", &text);
    let address = unique_address();
    let data = format!("-data-dir={}", folder.path().join("data").display());
    let start = || {
        let arguments = ["-server", "-bootstrap", "-node=box", &data, &format!("-config-file={config}")];
        let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
        agent.wait_for_leadership();
        agent
    };
    let web = "/v1/catalog/service/web";
    engine.start_container(
        "aaaaaaaaaaaaaaaa",
        "one",
        &["SERVICE_NAME=web", "SERVICE_TAGS=v1", "SERVICE_80_ODD LABEL=x", r#"SERVICE_ACCOUNT_JSON={"id": "tulip"}"#],
        8001,
    );
    let agent = start();
    let found = get_until(address, web, |found| instance_ids(found).len() == 1);
    assert_eq!((&found[0]["ServicePort"], &found[0]["ServiceTags"]), (&json!(8001), &json!(["v1"])));
    assert!(!found.to_string().contains("tulip"), "{found}");

    let count = |wanted| {
        poll_until(EVENT_DELAY_MAX, "change in the catalog", || {
            (instance_ids(&get(address, web)).len() == wanted).then_some(())
        })
    };
    engine.start_container("bbbbbbbbbbbbbbbb", "two", &["SERVICE_NAME=web"], 8002);
    count(2);
    engine.stop_container("bbbbbbbbbbbbbbbb");
    count(1);

    // Services registered through the API are not affected by the engine.
    request(address, "PUT", "/v1/agent/service/register", br#"{"Name": "web", "ID": "by-hand"}"#);
    agent.kill();
    engine.start_container("cccccccccccccccc", "three", &["SERVICE_NAME=web"], 8003);
    let _agent = start();
    let found = get_until(address, web, |found| instance_ids(found).len() == 3);
    assert!(instance_ids(&found).contains(&"by-hand"), "{found}");
    engine.restart();
    engine.stop_container("aaaaaaaaaaaaaaaa");
    let found = get_until(address, web, |found| instance_ids(found).len() == 2);
    assert!(!instance_ids(&found).iter().any(|id| id.ends_with(":one:80")), "{found}");
}

#[test]
fn a_check_command_is_executed_inside_its_container() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let text = format!("containers {{ socket = \"{}\" }}", engine.socket.display());
    let config = write_config_file(folder.path(), "containers.hcl", &text);
    let allowed = write_config_file(folder.path(), "scripts.hcl", "enable_script_checks = true");
    let env = ["SERVICE_NAME=db", "SERVICE_CHECK_CMD=pg_isready", "SERVICE_CHECK_INTERVAL=1s"];
    engine.start_container("aaaaaaaaaaaaaaaa", "db", &env, 5432);
    let checks = "/v1/health/checks/db";
    let files = [format!("-config-file={config}"), format!("-config-file={allowed}")];
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &files[0], &files[1]]);
    agent.wait_for_leadership();
    let found = get_until(agent.address, checks, |found| found[0]["Status"] == "passing");
    assert_eq!((&found[0]["Type"], &found[0]["Output"]), (&json!("docker"), &json!("up ok")));
    engine.state().exit_code = 2;
    get_until(agent.address, checks, |found| found[0]["Status"] == "critical");
    assert_eq!(engine.state().ran[0]["Cmd"], json!(["/bin/sh", "-c", "pg_isready"]));
    drop(agent);

    let mut strict = Agent::start(Binary::Lictor, &["-dev", &files[0]]);
    strict.wait_for_leadership();
    get_until(strict.address, checks, |found| {
        found[0]["Notes"].as_str().is_some_and(|notes| notes.contains("disabled"))
    });
    assert_eq!(get(strict.address, checks)[0]["Status"], "critical");
    fs::remove_file(&engine.socket).expect("it is there");
}

#[test]
fn containers_are_registered_with_the_configured_token() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let containers = format!(r#"-hcl=containers {{ socket = "{}" token = "root" }}"#, engine.socket.display());
    let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" } }"#;
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-node=box", acl, &containers]);
    agent.wait_for_leadership();
    let catalog = || request(agent.address, "GET", "/v1/catalog/service/web?token=root", b"");
    poll_until(AGENT_TIMEOUT, "the management token", || (catalog().status == 200).then_some(()));

    engine.start_container("aaaaaaaaaaaaaaaa", "one", &["SERVICE_NAME=web"], 8001);

    poll_until(AGENT_TIMEOUT, "the service in the catalog", || catalog().text().contains("ServiceID").then_some(()));
}

fn start_agent_with_engine(engine: &MockContainerEngine) -> Agent {
    let containers = format!(r#"-hcl=containers {{ socket = "{}" }}"#, engine.socket.display());
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-enable-script-checks", &containers]);
    agent.wait_for_leadership();
    agent
}

#[test]
fn a_check_command_is_not_started_again_while_it_still_runs_in_the_container() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    engine.state().hangs = true;
    let env = ["SERVICE_NAME=db", "SERVICE_CHECK_CMD=hang", "SERVICE_CHECK_INTERVAL=1s", "SERVICE_CHECK_TIMEOUT=1s"];
    engine.start_container("aaaaaaaaaaaaaaaa", "db", &env, 5432);
    let agent = start_agent_with_engine(&engine);

    poll_until(AGENT_TIMEOUT, "two more runs of the check", || {
        let state = engine.state();
        (state.exec_inspections + state.hanging.len() >= 3).then_some(())
    });
    assert_eq!(engine.state().hanging.len(), 1);
    let checks = get(agent.address, "/v1/agent/checks").to_string();
    assert!(checks.contains("critical") && checks.contains("still running in the container"), "{checks}");

    engine.state().hangs = false;
    get_until(agent.address, "/v1/health/checks/db", |found| found[0]["Status"] == "passing");
}

#[test]
fn a_paused_or_unhealthy_container_is_critical_until_it_recovers() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let id = "aaaaaaaaaaaaaaaa";
    engine.start_container(id, "web", &["SERVICE_NAME=web"], 8001);
    let agent = start_agent_with_engine(&engine);
    let passing = || get(agent.address, "/v1/health/service/web?passing").get(0).cloned();
    let wait_until_passing = || poll_until(AGENT_TIMEOUT, "a passing service", passing);
    wait_until_passing();

    let health = |status| json!({"Running": true, "Health": {"Status": status}});
    for (state, action, reason, recovery) in [
        (json!({"Running": true, "Paused": true}), "pause", "paused", "unpause"),
        (health("unhealthy"), "health_status: unhealthy", "is failing", "health_status: healthy"),
        (health("starting"), "start", "has not passed", "health_status"),
        (health("starting"), "start", "podman healthcheck run", "health_status"),
    ] {
        engine.set_container_state(id, state, action);
        let found = get_until(agent.address, "/v1/health/checks/web", |found| found[0]["Status"] == "critical");
        assert!(found[0]["Notes"].to_string().contains(reason), "{found}");
        assert_eq!(found[0]["Output"], found[0]["Notes"]);
        engine.set_container_state(id, health("healthy"), recovery);
        wait_until_passing();
    }
}

#[test]
fn the_deregistered_service_of_a_running_container_returns_as_critical() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let env = ["SERVICE_NAME=web", "SERVICE_ID=web", "SERVICE_CHECK_TTL=1h", "SERVICE_CHECK_INITIAL_STATUS=passing"];
    engine.start_container("aaaaaaaaaaaaaaaa", "web", &env, 8001);
    let agent = start_agent_with_engine(&engine);
    get_until(agent.address, "/v1/health/checks/web", |found| found[0]["Status"] == "passing");

    // Deregister through the API to save time. `deregister_critical_service_after` removes a service in the same way,
    // but only after a minute.
    assert_eq!(request(agent.address, "PUT", "/v1/agent/service/deregister/web", b"").status, 200);

    get_until(agent.address, "/v1/health/checks/web", |found| found[0]["Status"] == "critical");
}

#[test]
fn two_containers_share_a_service_id_and_the_newer_one_stops() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let env = ["SERVICE_NAME=web", "SERVICE_ID=web"];
    engine.start_container("aaaaaaaaaaaaaaaa", "old", &env, 8001);
    let agent = start_agent_with_engine(&engine);
    let wait_for_port =
        |port: u16| get_until(agent.address, "/v1/catalog/service/web", |found| found[0]["ServicePort"] == port);
    wait_for_port(8001);
    engine.start_container("bbbbbbbbbbbbbbbb", "new", &env, 8002);
    wait_for_port(8002);

    engine.stop_container("bbbbbbbbbbbbbbbb");
    wait_for_port(8001);

    engine.stop_container("aaaaaaaaaaaaaaaa");
    get_until(agent.address, "/v1/catalog/service/web", |found| instance_ids(found).is_empty());
}

#[test]
fn a_hanging_command_is_not_started_again_after_an_agent_restart() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    engine.state().hangs = true;
    let id = "aaaaaaaaaaaaaaaa";
    let env = ["SERVICE_NAME=db", "SERVICE_CHECK_CMD=hang", "SERVICE_CHECK_INTERVAL=1s", "SERVICE_CHECK_TIMEOUT=1s"];
    engine.start_container(id, "db", &env, 5432);
    let first = start_agent_with_engine(&engine);
    poll_until(AGENT_TIMEOUT, "a hanging command", || (engine.state().hanging.len() == 1).then_some(()));
    first.kill();

    let agent = start_agent_with_engine(&engine);
    poll_until(AGENT_TIMEOUT, "a report of the hanging command", || {
        get(agent.address, "/v1/agent/checks").to_string().contains("still running in the container").then_some(())
    });
    assert_eq!(engine.state().hanging.len(), 1);

    // The hanging command does not block a different command in the same container.
    let check = json!({"Name": "other", "DockerContainerID": id, "Args": ["true"], "Interval": "1s", "Timeout": "1s"});
    assert_eq!(request(agent.address, "PUT", "/v1/agent/check/register", check.to_string().as_bytes()).status, 200);
    poll_until(AGENT_TIMEOUT, "the other command", || (engine.state().hanging.len() == 2).then_some(()));
    assert_eq!(engine.state().ran[1]["Cmd"], json!(["true"]));

    engine.state().hangs = false;
    get_until(agent.address, "/v1/health/checks/db", |found| found[0]["Status"] == "passing");
}

#[test]
fn a_misspelled_check_label_is_logged_once_with_a_suggested_spelling() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    let mut agent = start_agent_with_engine(&engine);
    let id = "aaaaaaaaaaaaaaaa";
    engine.start_container(id, "web", &["SERVICE_NAME=web", "SERVICE_80_CHECK_HTPP=/hunter2"], 8001);
    let line = agent.wait_for_line("SERVICE_80_CHECK_HTPP");
    assert!(line.contains("did you mean SERVICE_80_CHECK_HTTP?") && !line.contains("hunter2"), "{line}");
    let found = get_until(agent.address, "/v1/health/checks/web", |found| found[0]["Status"] == "warning");
    assert!(found[0]["Output"].to_string().contains("did you mean SERVICE_80_CHECK_HTTP?"), "{found}");

    // Trigger an update of the first container. The agent must not repeat the warning. The agent handles events in
    // order, so it has finished the update by the time it warns about the second container.
    engine.emit_event(id, "health_status");
    engine.start_container("bbbbbbbbbbbbbbbb", "db", &["SERVICE_NAME=db", "SERVICE_CHEK_TCP=yes"], 8002);
    agent.wait_for_line("did you mean SERVICE_CHECK_TCP?");
    assert_eq!(agent.output_lines().iter().filter(|line| line.contains("CHECK_HTPP")).count(), 1);
}

#[test]
fn a_service_without_a_check_is_a_warning_while_the_engine_stays_unreachable() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = MockContainerEngine::start(folder.path());
    engine.start_container("aaaaaaaaaaaaaaaa", "web", &["SERVICE_NAME=web"], 8001);
    let agent = start_agent_with_engine(&engine);
    get_until(agent.address, "/v1/catalog/service/web", |found| instance_ids(found).len() == 1);

    engine.state().is_down = true;
    engine.restart();
    let warning = || Some(get(agent.address, "/v1/health/checks/web")).filter(|found| found[0]["Status"] == "warning");
    let found = poll_until(4 * AGENT_TIMEOUT, "a warning", warning);
    assert!(found[0]["Output"].to_string().contains("engine does not respond"), "{found}");

    engine.state().is_down = false;
    let passing = || get(agent.address, "/v1/health/service/web?passing").get(0).cloned();
    poll_until(4 * AGENT_TIMEOUT, "a passing service", passing);
}
