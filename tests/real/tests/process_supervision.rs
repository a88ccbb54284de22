//! The agent under supervision: service manager notifications and the memory limit.

use std::os::unix::net::UnixDatagram;
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Connection, get, get_until};
use real::pool::{poll_until, repeat_for};

use rustix::process::{Pid, Signal, kill_process_group};
use rustix::time::{ClockId, clock_gettime};

/// Returns the next notification that is not a watchdog ping, and the number of pings before that notification.
fn receive_notification(manager: &UnixDatagram) -> (String, usize) {
    let mut beats = 0;
    loop {
        let mut heard = [0; 256];
        let length = manager.recv(&mut heard).expect("the agent says something in time");
        match String::from_utf8_lossy(&heard[..length]).trim_end() {
            "WATCHDOG=1" => beats += 1,
            said => return (said.to_owned(), beats),
        }
    }
}

/// Returns the monotonic clock that the service manager uses, in microseconds.
fn monotonic_us() -> i64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec * 1_000_000 + now.tv_nsec / 1_000
}

#[test]
fn the_agent_sends_lifecycle_and_watchdog_notifications_to_the_service_manager() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let socket = folder.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("a free name");
    manager.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a time");
    // This watchdog interval makes the agent send two pings per second. More frequent pings could overflow the socket:
    // Linux queues only 10 unread datagrams, and later ones are lost.
    let variables = [("NOTIFY_SOCKET", socket.display().to_string()), ("WATCHDOG_USEC", "1000000".to_owned())];
    let mut agent = Agent::start_with_env(Binary::Lictor, &variables, &["-dev"]);

    assert_eq!(receive_notification(&manager), ("READY=1".to_owned(), 0));
    agent.wait_for_leadership();
    let asked_at = monotonic_us();
    agent.signal(Signal::HUP);
    let reloading = receive_notification(&manager).0;
    let said_at = reloading.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").and_then(|time| time.parse::<i64>().ok());
    let said_at = said_at.unwrap_or_else(|| panic!("one message has both lines, and no other: {reloading:?}"));
    assert!((asked_at..=monotonic_us()).contains(&said_at), "{asked_at} {said_at}");
    assert_eq!(receive_notification(&manager).0, "READY=1");
    let mut beat = [0; 256];
    let length = manager.recv(&mut beat).expect("a sign of life comes by itself");
    assert_eq!(&beat[..length], b"WATCHDOG=1\n");
    agent.signal(Signal::INT);
    assert_eq!(receive_notification(&manager).0, "STOPPING=1");
    agent.wait();
}

#[test]
fn an_agent_at_its_memory_limit_serves_only_status_endpoints() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-hcl=limits { memory = \"16MiB\" }"]);
    agent.wait_for_leadership();
    // Exceed the memory limit by registering 48 checks of 400 kB each. This works because the agent accepts local
    // registrations at every level of load shedding.
    for number in 0..48 {
        let check = format!(r#"{{"Name": "large-{number}", "TTL": "1h", "Notes": "{}"}}"#, "x".repeat(400_000));
        let response = real::http::request(agent.address, "PUT", "/v1/agent/check/register", check.as_bytes());
        assert_eq!(response.status, 200, "{}", response.text());
    }
    agent.wait_for_line("given_up=Requests");

    let ask = |path| {
        let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
        connection.request("GET", path, b"").expect("an answer")
    };
    let refused = ask("/v1/kv/a");
    assert_eq!(refused.status, 503);
    assert!(refused.text().contains("limits.memory"), "{}", refused.text());
    assert_eq!(refused.header("connection"), Some("close"));
    for path in ["/v1/agent/self", "/v1/status/leader"] {
        assert_eq!(ask(path).status, 200, "{path}");
    }
}

#[test]
fn a_server_at_its_memory_limit_accepts_writes_again_after_data_is_deleted() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data = format!("-data-dir={}", folder.path().display());
    // A limit of 80 MiB also tests that the binary's mapped pages count only partly. A debug binary takes about 60 MiB.
    // If all of that counted, the server would accept no data at all.
    let limit = "-hcl=limits { memory = \"80MiB\" }";
    let mut agent = Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-profile=edge", &data, limit]);
    agent.wait_for_leadership();
    let ask = |method: &str, path: &str, body: &[u8]| {
        let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
        connection.request(method, path, body).expect("an answer").status
    };
    let value = vec![b'x'; 500_000];
    let taken = (0..400).take_while(|number| ask("PUT", &format!("/v1/kv/full/{number}"), &value) == 200).count();
    assert!((20..400).contains(&taken), "{taken} values of half a megabyte");

    assert_eq!(ask("GET", "/v1/kv/full/0", b""), 200, "data alone does not fail reads");
    assert_eq!(real::http::get(agent.address, "/v1/agent/shortages")[0]["Resource"], "memory");

    assert_eq!(ask("DELETE", "/v1/kv/full/?recurse", b""), 200);
    let is_back = || (ask("PUT", "/v1/kv/next", &value) == 200).then_some(());
    poll_until(AGENT_TIMEOUT, "room for a value", is_back);
}

#[test]
fn a_plugin_file_that_exceeds_the_free_memory_is_refused_before_its_first_chunk() {
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-hcl=limits { memory = \"64MiB\" }"]);
    agent.wait_for_leadership();
    let path = format!("/v1/plugin/chunk/sha256:{}", "0".repeat(64));
    let chunk = vec![0; 256 << 10];
    let begin = |size: u64| real::http::request(agent.address, "PUT", &format!("{path}?offset=0&size={size}"), &chunk);

    let refused = begin(47 << 20);

    assert!(refused.status == 413 && refused.text().contains("limits.memory"), "{}", refused.text());
    assert_eq!(get(agent.address, &format!("{path}?have"))["Have"], 0);
    assert_eq!(begin(1 << 20).status, 200);
}

#[test]
fn sigusr1_dumps_the_metrics_and_sigusr2_is_ignored() {
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" 2>&1"#]).arg(Binary::Lictor.path());
    let mut agent = Agent::spawn(command, unique_address(), &["-dev"]);
    agent.wait_for_leadership();
    agent.signal(Signal::USR2);
    agent.signal(Signal::USR1);
    agent.wait_for_line("# TYPE consul_raft_apply");
    assert_ne!(get(agent.address, "/v1/status/leader"), "");
}

#[test]
fn a_script_that_is_interrupted_with_the_agent_does_not_fail_its_check() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let script = format!("echo $$ >{}; exec sleep 60", file.display());
    let check =
        format!(r#"-hcl=check {{ name = "c" args = ["sh", "-c", "{script}"] interval = "1s" status = "passing" }}"#);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-enable-local-script-checks", &check]);
    agent.wait_for_line("agent running!");
    let pid = poll_until(AGENT_TIMEOUT, "script", || {
        Pid::from_raw(std::fs::read_to_string(&file).ok()?.trim().parse().ok()?)
    });

    kill_process_group(pid, Signal::TERM).unwrap();

    repeat_for(std::time::Duration::from_millis(500), || {
        assert_eq!(get(agent.address, "/v1/agent/checks")["c"]["Status"], "passing")
    });
    // This agent does not stop, so the failure is real.
    get_until(agent.address, "/v1/health/state/critical", |checks| checks[0]["CheckID"] == "c");
    assert!(include_str!("../../../cross/deb/lictor.service").contains("\nKillMode=mixed\n"));
}
