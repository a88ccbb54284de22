//! The `lock` command: mutual exclusion, and termination of the whole child process tree when the lock is lost.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Output, Stdio};

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{self, get_until};
use real::long_faults::LockCommand;
use real::pool::poll_until;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

fn start_agent() -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    // Wait until the node is in the catalog, because a session requires a registered node. The leader registers the
    // node only after it has printed the log line that `wait_for_leadership` waits for.
    get_until(agent.address, "/v1/health/service/consul", |found| found[0].is_object());
    agent
}

fn lock_command(address: Ipv4Addr, words: &[&str]) -> Command {
    let mut command = Command::new(Binary::Lictor.path());
    command.arg("lock").args(words).env("CONSUL_HTTP_ADDR", format!("{address}:8500"));
    command
}

fn run_lock_command(address: Ipv4Addr, words: &[&str]) -> Output {
    lock_command(address, words).output().expect("the binary can be started")
}

fn request(address: Ipv4Addr, method: &str, path: &str) -> String {
    http::request(address, method, path, b"").text()
}

/// A `lock` command that holds its lock until it reads a line of input.
struct LockHolder(Child);

impl LockHolder {
    /// Starts `lictor lock` with `flags` on the KV prefix `prefix`. Returns once the command's child process is
    /// running.
    fn start(address: Ipv4Addr, flags: &[&str], prefix: &str) -> LockHolder {
        let words = [&["-pass-stdin"][..], flags, &[prefix, "echo held; read line; echo done"]].concat();
        let mut command = lock_command(address, &words);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the binary can be started");
        let output = child.stdout.as_mut().expect("it is piped");
        let mut said = [0; 5];
        output.read_exact(&mut said).expect("the program runs");
        assert_eq!(&said, b"held\n");
        LockHolder(child)
    }

    /// Lets the child exit, and returns the rest of the child's output.
    fn release_and_read_output(mut self) -> String {
        self.0.stdin.take().expect("it is piped").write_all(b"go\n").expect("the program reads");
        let ended = self.0.wait_with_output().expect("our own child can be waited for");
        assert!(ended.status.success(), "{}", ended.status);
        String::from_utf8_lossy(&ended.stdout).into_owned()
    }
}

#[test]
fn a_lock_is_exclusive_and_leaves_no_session_or_key_behind() {
    let agent = start_agent();
    let holder = LockHolder::start(agent.address, &[], "jobs/backup");
    let late = run_lock_command(agent.address, &["-timeout=100ms", "jobs/backup", "echo never"]);
    assert_eq!(late.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&late.stderr), "Shutdown triggered or timeout during lock acquisition\n");

    assert_eq!(holder.release_and_read_output(), "done\n");
    assert_eq!(request(agent.address, "GET", "/v1/session/list").trim(), "[]");
    let next = run_lock_command(agent.address, &["-n=2", "jobs/backup", "echo $CONSUL_LOCK_HELD"]);
    assert_eq!(String::from_utf8_lossy(&next.stdout), "true\n");
    assert_eq!(request(agent.address, "GET", "/v1/kv/?keys").trim(), "[]", "no key is left");
}

#[test]
fn an_existing_non_lock_key_is_not_modified() {
    let agent = start_agent();
    http::request(agent.address, "PUT", "/v1/kv/jobs/.lock", b"precious");
    let cases: [(&[&str], &str); 2] = [(&[], "lock"), (&["-n=2"], "semaphore")];
    for (flags, ours) in cases {
        let refused = run_lock_command(agent.address, &[flags, &["jobs", "echo never"]].concat());
        let expected = format!("Lock acquisition failed: Existing key does not match {ours} use\n");
        assert_eq!(String::from_utf8_lossy(&refused.stderr), expected);
        assert_eq!((refused.status.code(), &*refused.stdout), (Some(1), &b""[..]));
    }
    assert_eq!(request(agent.address, "GET", "/v1/kv/jobs/.lock?raw"), "precious");
    let keys: Value = serde_json::from_str(&request(agent.address, "GET", "/v1/kv/?keys")).expect("there is a key");
    assert_eq!(keys, serde_json::json!(["jobs/.lock"]), "nothing is left of who was refused");
}

#[test]
fn a_lock_and_a_semaphore_cannot_share_a_prefix() {
    let agent = start_agent();
    let cases: [(&[&str], &[&str], &str); 2] = [(&["-n=2"], &[], "lock"), (&[], &["-n=2"], "semaphore")];
    for (flags, others, ours) in cases {
        let holder = LockHolder::start(agent.address, flags, "jobs");
        let refused = run_lock_command(agent.address, &[others, &["jobs", "echo never"]].concat());
        let expected = format!("Lock acquisition failed: Existing key does not match {ours} use\n");
        assert_eq!(String::from_utf8_lossy(&refused.stderr), expected);
        assert_eq!((refused.status.code(), &*refused.stdout), (Some(1), &b""[..]));
        assert_eq!(holder.release_and_read_output(), "done\n", "it held on");
    }
}

/// Waits until the lock is held, then destroys the holder's session.
fn revoke_lock(address: Ipv4Addr, prefix: &str) {
    // This blocking query waits until the lock is taken. On a fresh agent, a key that has never existed has index 1, so
    // the query returns only once the key is written.
    let held = request(address, "GET", &format!("/v1/kv/{prefix}/.lock?index=1&wait=30s"));
    let held: Value = serde_json::from_str(&held).expect("somebody has taken the lock");
    let session = held[0]["Session"].as_str().expect("a session holds it");
    request(address, "PUT", &format!("/v1/session/destroy/{session}"));
}

#[test]
fn the_child_is_terminated_when_the_lock_is_lost() {
    let agent = start_agent();
    let mut command =
        lock_command(agent.address, &["-shell=false", "-child-exit-code", "jobs/backup", "sleep", "1000"]);
    let holder = command.stderr(Stdio::piped()).spawn().expect("the binary can be started");
    revoke_lock(agent.address, "jobs/backup");
    let ended = holder.wait_with_output().expect("our own child can be waited for");
    assert_eq!(ended.status.code(), Some(2));
    let expected = "Error running handler: signal: terminated\nLock lost before the command finished\n";
    assert_eq!(String::from_utf8_lossy(&ended.stderr), expected);
}

#[test]
fn the_lock_command_fails_if_its_child_fails() {
    let agent = start_agent();
    for (words, code) in [
        (&["jobs", "exit 3"][..], 2),
        (&["-child-exit-code", "jobs", "exit 3"], 2),
        (&["-child-exit-code=false", "jobs", "exit 3"], 0),
    ] {
        let failed = run_lock_command(agent.address, words);
        assert_eq!(failed.status.code(), Some(code), "{words:?}");
        assert_eq!(String::from_utf8_lossy(&failed.stderr), "Error running handler: exit status 3\n");
    }
}

#[test]
fn termination_signals_are_forwarded_and_the_lock_is_released() {
    // The script runs `sleep` in the background, because a shell handles signals only between commands.
    //
    // `lictor lock` sends each signal to both the shell and `sleep`. The first `trap` makes `sleep` ignore the signals,
    // so that `sleep` does not race with the shell to exit.
    //
    // SIGTERM follows SIGINT at once, and a shell that gets both can skip a trap. So the script traps only the signals
    // in its arguments, and each case delivers one of them.
    const SCRIPT: &str = r#"trap '' INT TERM
        sleep 1000 >/dev/null 2>&1 &
        for signal; do trap "echo $signal; kill -KILL $!; exit 3" $signal; done
        echo ready
        while :; do wait $!; done"#;
    let agent = start_agent();
    let cases: [(Signal, &[&str], &str); 3] = [
        (Signal::INT, &["INT"], "INT\n"),
        (Signal::INT, &["TERM"], "TERM\n"),
        (Signal::TERM, &["INT", "TERM"], "TERM\n"),
    ];
    for (signal, trapped, heard) in cases {
        let mut command =
            lock_command(agent.address, &["-shell=false", "-child-exit-code", "jobs", "/bin/sh", "-c", SCRIPT, "sh"]);
        command.args(trapped);
        let holder = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut holder = holder.expect("the binary can be started");
        let output = holder.stdout.as_mut().expect("it is piped");
        let mut said = [0; 6];
        output.read_exact(&mut said).expect("the program runs");
        assert_eq!(&said, b"ready\n");
        for signal in [Signal::USR1, signal] {
            kill_process(Pid::from_child(&holder), signal).expect("our own child can be signalled");
        }
        let ended = holder.wait_with_output().expect("our own child can be waited for");
        assert_eq!(String::from_utf8_lossy(&ended.stdout), heard);
        assert_eq!(String::from_utf8_lossy(&ended.stderr), "Error running handler: exit status 3\n");
        assert_eq!(ended.status.code(), Some(2), "the job did not finish");
        assert_eq!(request(agent.address, "GET", "/v1/session/list").trim(), "[]");
        assert_eq!(request(agent.address, "GET", "/v1/kv/?keys").trim(), "[]", "no key is left");
    }
}

/// Returns whether a process has exited. An unreaped zombie counts as exited.
fn has_process_exited(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"));
    stat.map_or(true, |stat| stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('Z')))
}

/// Starts a command whose child spawns another process. Returns the command and the PIDs of the child and the
/// grandchild.
fn start_with_children(command: &mut Command) -> (Child, Vec<String>) {
    let mut holder = command.stdout(Stdio::piped()).spawn().expect("it can be started");
    let mut line = String::new();
    BufReader::new(holder.stdout.as_mut().expect("it is piped")).read_line(&mut line).expect("the program runs");
    let pids: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    assert!(pids.len() == 2 && !pids.iter().any(|pid| has_process_exited(pid)), "{line:?}");
    (holder, pids)
}

/// A shell script with a background process. Its first line of output has the PIDs of the shell and the background
/// process.
const PROCESS_TREE_SCRIPT: &str = "sleep 1000 & echo $$ $!; wait";

#[test]
fn the_whole_process_tree_exits_before_the_lock_command_does() {
    let agent = start_agent();
    let asked = |holder: &Child| kill_process(Pid::from_child(holder), Signal::TERM).expect("our own child");
    let lost = |_: &Child| revoke_lock(agent.address, "jobs");
    // This variant ignores `SIGTERM`, so it must be killed.
    let deaf = format!("(trap '' TERM; {PROCESS_TREE_SCRIPT})");
    let cases: [(&str, &dyn Fn(&Child)); 3] =
        [(PROCESS_TREE_SCRIPT, &asked), (PROCESS_TREE_SCRIPT, &lost), (&deaf, &lost)];
    for (program, end) in cases {
        let (mut holder, pids) = start_with_children(&mut lock_command(agent.address, &["jobs", program]));
        end(&holder);
        assert_eq!(holder.wait().expect("our own child can be waited for").code(), Some(2));
        for pid in pids {
            assert!(has_process_exited(&pid), "{program}");
        }
    }
}

#[test]
fn killing_the_lock_command_kills_its_child() {
    let agent = start_agent();
    let (mut holder, pids) = start_with_children(&mut lock_command(agent.address, &["jobs", PROCESS_TREE_SCRIPT]));
    holder.kill().expect("our own child can be killed");
    holder.wait().expect("our own child can be waited for");
    poll_until(AGENT_TIMEOUT, "the end of the program", || {
        pids.iter().all(|pid| has_process_exited(pid)).then_some(())
    });
}

/// Runs `lock` in the foreground of a pseudoterminal created by `script`.
fn lock_command_in_terminal(address: Ipv4Addr, words: &str) -> Command {
    let mut command = Command::new("script");
    command.args(["-qec", &format!("{} lock {words}", Binary::Lictor.path().display()), "/dev/null"]);
    command.env("CONSUL_HTTP_ADDR", format!("{address}:8500")).env("SHELL", "/bin/sh");
    command
}

#[test]
fn a_foreground_child_reads_terminal_input() {
    let agent = start_agent();
    for words in ["-pass-stdin jobs 'read line; echo heard $line'", "jobs 'read line </dev/tty; echo heard $line'"] {
        let mut command = lock_command_in_terminal(agent.address, words);
        let mut terminal = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("script is installed");
        terminal.stdin.as_mut().expect("it is piped").write_all(b"you\n").expect("the terminal takes it");
        let ended = terminal.wait_with_output().expect("our own child can be waited for");
        let shown = String::from_utf8_lossy(&ended.stdout);
        assert!(shown.contains("heard you\r\n"), "{shown:?}");
    }
}

#[test]
fn losing_the_lock_terminates_a_foreground_process_tree() {
    let agent = start_agent();
    let mut command = lock_command_in_terminal(agent.address, &format!("jobs '{PROCESS_TREE_SCRIPT}'"));
    let (mut terminal, pids) = start_with_children(command.stdin(Stdio::piped()));
    revoke_lock(agent.address, "jobs");
    assert_eq!(terminal.wait().expect("our own child can be waited for").code(), Some(2));
    for pid in pids {
        assert!(has_process_exited(&pid));
    }
}

#[test]
fn a_command_whose_agent_hangs_stops_before_its_successor_starts() {
    let server = start_agent();
    let files = tempfile::tempdir().unwrap();
    let mut client =
        Agent::start_member(files.path(), "client", real::address::unique_address(), &[server.address], &[]);
    client.wait_for_line("agent running!");
    get_until(server.address, "/v1/health/node/client", |checks| checks[0]["Status"] == "passing");
    let start = |agent: &Agent, words: &[&str], name: &str| {
        LockCommand::start(&mut lock_command(agent.address, words), files.path().join(name))
    };
    let lock = ["lock"];
    let semaphore = ["-n=2", "semaphore"];
    let _holders = [
        start(&client, &lock, "a.first"),
        start(&client, &semaphore, "b.first"),
        start(&server, &semaphore, "c.first"),
    ]
    .map(LockCommand::started);

    client.signal(Signal::STOP);
    // The worst case: the sessions end right after their last renewal.
    for session in http::get(server.address, "/v1/session/node/client").as_array().unwrap() {
        request(server.address, "PUT", &format!("/v1/session/destroy/{}", session["ID"].as_str().unwrap()));
    }
    let successors = [start(&server, &lock, "a.second"), start(&server, &semaphore, "b.second")];
    assert_eq!(successors.map(|successor| successor.started().has_overlapped()), [false; 2]);
}

#[test]
fn the_holder_and_a_waiting_command_outlast_a_restart_of_their_agent() {
    let files = tempfile::tempdir().unwrap();
    let address = real::address::unique_address();
    let start = || {
        let mut server = Agent::start_member(files.path(), "one", address, &[], &["-server", "-bootstrap"]);
        server.wait_for_leadership();
        get_until(address, "/v1/health/node/one", |checks| checks[0].is_object());
        server
    };
    let server = start();
    let mut holder = LockHolder::start(address, &[], "job");
    let waiter = lock_command(address, &["job", "echo next"]).stdout(Stdio::piped()).spawn().unwrap();
    poll_until(AGENT_TIMEOUT, "two blocking queries", || {
        let metrics = http::get(address, "/v1/agent/metrics");
        metrics["Gauges"]
            .as_array()?
            .iter()
            .find(|gauge| gauge["Name"].to_string().contains("queries_blocking") && gauge["Value"] == 2)
            .map(drop)
    });

    server.kill();
    real::pool::repeat_for(std::time::Duration::from_secs(4), || assert!(holder.0.try_wait().unwrap().is_none()));
    let _server = start();
    assert_eq!(holder.release_and_read_output(), "done\n");
    assert_eq!(waiter.wait_with_output().unwrap().stdout, b"next\n");
}
