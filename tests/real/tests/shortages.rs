//! A resource shortage on the host fails only the work that needs the resource. The agent reports the shortage, and
//! recovers without a restart.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{Connection, Response, get, request};
use real::namespaces::FixedSizeDisk;
use real::pool::{poll_until, repeat_for};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};

const SHORTAGES_PATH: &str = "/v1/agent/shortages";

fn put(agent: &Agent, key: &str, size: usize) -> Response {
    request(agent.address, "PUT", &format!("/v1/kv/{key}"), &vec![b'x'; size])
}

fn wait_for_json(address: Ipv4Addr, path: &str, is_wanted: impl Fn(&Value) -> bool) {
    poll_until(AGENT_TIMEOUT, path, || is_wanted(&get(address, path)).then_some(()));
}

/// Whether DNS has an address for `till.service.consul`.
fn dns_resolves_test_service(agent: &Agent) -> bool {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
    socket.set_read_timeout(Some(AGENT_TIMEOUT)).expect("the timeout is not zero");
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x04till\x07service\x06consul\0\0\x01\0\x01";
    socket.send_to(query, (agent.address, 8600)).expect("loopback is reachable");
    let mut answer = [0; 512];
    socket.recv(&mut answer).is_ok() && answer[7] == 1
}

mod disk {
    use super::*;

    fn start(disk: &FixedSizeDisk, address: Ipv4Addr, more: &[&str]) -> Agent {
        let data = format!("-data-dir={}/data", disk.path().display());
        let till = r#"-hcl=service { name = "till" port = 80 }"#;
        let arguments = [&["-server", "-bootstrap", "-node=shop", "-profile=edge", &data, till], more].concat();
        let mut agent = Agent::start_at(address, Binary::Lictor, &arguments);
        agent.wait_for_leadership();
        poll_until(AGENT_TIMEOUT, "the service in DNS", || dns_resolves_test_service(&agent).then_some(()));
        agent
    }

    fn assert_agent_is_read_only(agent: &mut Agent, cause: &str) {
        assert_eq!(request(agent.address, "GET", "/v1/kv/price?raw", b"").text(), "xxxxx");
        assert!(dns_resolves_test_service(agent));
        let rejected = put(agent, "new", 10);
        assert_eq!(rejected.status, 503, "{}", rejected.text());
        assert!(rejected.text().contains(cause), "{}", rejected.text());

        agent.wait_for_line("resource shortage");
        assert_eq!(get(agent.address, SHORTAGES_PATH)[0]["Resource"], "disk");
        let metrics = request(agent.address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
        assert!(metrics.contains("agent_shortage{resource=\"disk\"} 1"), "{metrics}");
        assert!(agent.run_cli(&["doctor"]).1.contains("Resource shortage (disk)"));
    }

    fn assert_writes_resume(agent: &Agent) {
        wait_for_json(agent.address, SHORTAGES_PATH, |all| *all == json!([]));
        assert_eq!(put(agent, "new", 10).status, 200);
    }

    #[test]
    fn a_server_serves_reads_while_another_program_fills_its_disk() {
        let disk = FixedSizeDisk::mount_with_mib(32);
        let address = unique_address();
        let mut agent = start(&disk, address, &[]);
        assert_eq!(put(&agent, "price", 5).status, 200);
        assert_eq!(put(&agent, "large", 400_000).status, 200);

        disk.fill();
        // Update an existing key, so that the write reaches the disk and fails there. A write that grows the state
        // could be rejected before it reaches the disk.
        let failed = (0..20).map(|_| put(&agent, "large", 400_000)).find(|response| response.status != 200);
        assert!(failed.expect("the disk is full").text().contains("No space left on device"));
        assert_agent_is_read_only(&mut agent, "No space left on device");
        disk.remove_filler_file();
        assert_writes_resume(&agent);

        assert_eq!(put(&agent, "price", 5).status, 200);
        disk.fill();
        agent.kill();
        let mut agent = start(&disk, address, &[]);
        assert_agent_is_read_only(&mut agent, "the write was rejected");
        disk.remove_filler_file();
        assert_writes_resume(&agent);
    }

    #[test]
    fn a_server_that_restarts_on_a_read_only_disk_still_serves_its_stored_data() {
        let disk = FixedSizeDisk::mount_with_mib(32);
        let address = unique_address();
        let agent = start(&disk, address, &[]);
        assert_eq!(put(&agent, "price", 5).status, 200);
        agent.kill();

        disk.remount("ro");
        let mut agent = start(&disk, address, &[]);
        assert_agent_is_read_only(&mut agent, "Read-only file system");
        disk.remount("rw");
        assert_writes_resume(&agent);
    }

    #[test]
    fn a_server_with_a_4_mib_disk_compacts_its_log_and_accepts_deletions() {
        let disk = FixedSizeDisk::mount_with_mib(4);
        let agent = start(&disk, unique_address(), &[]);
        let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
        let mut write = |key: String, size| connection.request("PUT", &key, &vec![b'x'; size]).expect("a response");
        for number in 0..3000 {
            let response = write(format!("/v1/kv/small/{}", number % 20), 2000);
            assert_eq!(response.status, 200, "write {number}: {}", response.text());
        }
        assert_eq!(get(agent.address, SHORTAGES_PATH), json!([]));

        let accepted = (0..1000).take_while(|number| write(format!("/v1/kv/junk/{number}"), 20_000).status == 200);
        assert!((20..200).contains(&accepted.count()));
        assert!(put(&agent, "more", 20_000).text().contains("disk is nearly full"));
        assert_eq!(put(&agent, "small/1", 2000).status, 200);
        assert_eq!(request(agent.address, "DELETE", "/v1/kv/junk?recurse", b"").status, 200);
        assert_eq!(put(&agent, "more", 20_000).status, 200);
        assert_writes_resume(&agent);
    }

    #[test]
    fn check_results_are_not_delayed_when_a_full_disk_blocks_a_service_registration() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FixedSizeDisk::mount_with_mib(32);
        write_config_file(directory.path(), "door.hcl", r#"check { name = "door" ttl = "1h" status = "passing" }"#);
        let mut agent = start(&disk, unique_address(), &[&format!("-config-dir={}", directory.path().display())]);
        wait_for_json(agent.address, "/v1/health/state/passing", |checks| checks.to_string().contains("door"));
        disk.fill();
        // Try several writes, because the server measures the free space only after each write.
        assert!((0..3).any(|number| put(&agent, &number.to_string(), 10).status == 503));
        write_config_file(directory.path(), "new.hcl", r#"service { name = "new" }"#);
        assert!(agent.run_cli(&["reload"]).0);
        agent.wait_for_line("failed to sync changes");

        request(agent.address, "PUT", "/v1/agent/check/warn/door", b"");

        // The check result must reach the catalog without waiting until the failed registration is retried. That retry
        // takes place after 15 seconds or more.
        let has_result = || (get(agent.address, "/v1/health/state/warning") != json!([])).then_some(());
        poll_until(Duration::from_secs(12), "the check's result", has_result);
    }

    #[test]
    fn a_server_rejects_writes_when_its_disk_has_no_free_inodes() {
        let disk = FixedSizeDisk::mount_with_mib(16);
        let agent = start(&disk, unique_address(), &[]);
        disk.remount("nr_inodes=100");
        let filler = disk.path().join("files");
        fs::create_dir(&filler).expect("the disk has inodes");
        assert!((0..100).any(|number| fs::write(filler.join(number.to_string()), "").is_err()));

        let failed = (0..300).map(|_| put(&agent, "large", 100_000)).find(|response| response.status != 200);

        assert!(failed.expect("the log cannot grow forever").text().contains("disk is nearly full"));
        fs::remove_dir_all(filler).expect("our own files");
        poll_until(3 * AGENT_TIMEOUT, "a compaction", || (put(&agent, "new", 10).status == 200).then_some(()));
    }

    #[test]
    fn a_client_agent_saves_its_services_once_its_full_disk_has_space_again() {
        let disk = FixedSizeDisk::mount_with_mib(4);
        let address = unique_address();
        let data = format!("-data-dir={}", disk.path().display());
        let start = |more: &[&str]| {
            let mut agent = Agent::start_at(address, Binary::Lictor, &[&[&data[..]], more].concat());
            agent.wait_for_line("agent running!");
            agent
        };
        let agent = start(&[]);
        disk.fill();

        let response = request(address, "PUT", "/v1/agent/service/register", br#"{"Name": "till"}"#);

        assert!(response.status == 500 && response.text().contains("the change is in effect"), "{}", response.text());
        wait_for_json(address, SHORTAGES_PATH, |all| all[0]["Resource"] == "disk");
        disk.remove_filler_file();
        wait_for_json(address, SHORTAGES_PATH, |all| *all == json!([]));
        agent.kill();
        disk.remount("ro");
        let [log, pid] = ["log", "pid"].map(|name| format!("-{name}-file={}/agent.{name}", disk.path().display()));
        let _agent = start(&[&log, &pid]);
        assert_eq!(get(address, "/v1/agent/services")["till"]["Service"], "till");

        // The disk is now read-only. Register a service, which the agent cannot save, and then deregister it. Nothing
        // is left to save, so the shortage ends.
        assert_eq!(request(address, "PUT", "/v1/agent/service/register", br#"{"Name": "brief"}"#).status, 500);
        assert_eq!(request(address, "PUT", "/v1/agent/service/deregister/brief", b"").status, 200);
        wait_for_json(address, SHORTAGES_PATH, |all| *all == json!([]));
    }

    #[test]
    fn templates_are_written_when_their_disk_has_space_again() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FixedSizeDisk::mount_with_mib(4);
        let path = |name: &str| disk.path().join(name);
        let config = format!(
            r#"template {{ contents = "a" destination = {:?} }}
            template {{ contents = "b" destination = {:?} template_group = "g" }}
            template_group "g" {{ reload = "true" }}"#,
            path("single"),
            path("grouped")
        );
        disk.fill();
        let config = format!("-config-file={}", write_config_file(directory.path(), "templates.hcl", &config));
        let mut agent = Agent::start(Binary::Lictor, &["-dev", &config]);
        agent.wait_for_leadership();
        wait_for_json(agent.address, "/v1/agent/templates", |all| {
            (0..2).all(|at| all[at]["Error"].to_string().contains("space"))
        });

        disk.remove_filler_file();

        poll_until(AGENT_TIMEOUT, "both files", || (path("single").exists() && path("grouped").exists()).then_some(()));
    }

    #[test]
    fn a_ttl_check_accepts_results_on_a_full_disk() {
        let disk = FixedSizeDisk::mount_with_mib(32);
        let agent = start(&disk, unique_address(), &[r#"-hcl=check { name = "door" ttl = "1h" status = "passing" }"#]);
        disk.fill();

        assert_eq!(request(agent.address, "PUT", "/v1/agent/check/warn/door", b"").status, 200);

        assert_eq!(get(agent.address, "/v1/agent/checks")["door"]["Status"], "warning");
    }

    #[test]
    fn a_follower_with_a_full_disk_serves_its_old_data_once_the_leader_is_gone() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FixedSizeDisk::mount_with_mib(32);
        let mut leader = Agent::start_member(directory.path(), "a", unique_address(), &[], &["-server", "-bootstrap"]);
        leader.wait_for_leadership();
        let join =
            |path: &Path, name| Agent::start_member(path, name, unique_address(), &[leader.address], &["-server"]);
        let _other = join(directory.path(), "b");
        let mut full = join(disk.path(), "c");
        poll_until(3 * AGENT_TIMEOUT, "three voters", || {
            let servers = request(leader.address, "GET", "/v1/operator/raft/configuration", b"").text();
            (servers.matches(r#""Voter":true"#).count() == 3).then_some(())
        });
        request(leader.address, "PUT", "/v1/kv/a", b"old");
        let till = br#"{"Node": "till", "Address": "192.0.2.1", "Service": {"Service": "till"}}"#;
        request(leader.address, "PUT", "/v1/catalog/register", till);
        poll_until(AGENT_TIMEOUT, "the service in DNS", || dns_resolves_test_service(&full).then_some(()));
        disk.fill();
        for number in 0..10 {
            request(leader.address, "PUT", &format!("/v1/kv/large/{number}"), &[b'x'; 400_000]);
        }
        full.wait_for_line("stores no writes");
        request(leader.address, "PUT", "/v1/kv/a", b"new");
        let read = || request(full.address, "GET", "/v1/kv/a?stale&raw", b"").text();
        poll_until(AGENT_TIMEOUT, "the leader's value", || (read() == "new").then_some(()));

        leader.kill();

        assert_eq!(read(), "old");
        assert!(dns_resolves_test_service(&full));
    }

    #[test]
    fn a_follower_with_a_full_disk_does_not_answer_from_its_outdated_state() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FixedSizeDisk::mount_with_mib(32);
        let acl = r#"-hcl=acl { enabled = true default_policy = "deny" tokens { initial_management = "root" agent = "root" default = "root" } }"#;
        let rendered = directory.path().join("rendered");
        let template = format!(r#"-hcl=template {{ contents = "{{{{ key \"a\" }}}}" destination = {rendered:?} }}"#);
        let call = |agent: &Agent, method: &str, path: &str, body: &[u8]| request(agent.address, method, path, body);
        let mut leader =
            Agent::start_member(directory.path(), "a", unique_address(), &[], &["-server", "-bootstrap", acl]);
        leader.wait_for_leadership();
        let join = |path: &Path, name: &str, more: &str| {
            Agent::start_member(path, name, unique_address(), &[leader.address], &["-server", acl, more])
        };
        let _other = join(directory.path(), "b", "-server");
        let mut full = join(disk.path(), "c", &template);
        poll_until(3 * AGENT_TIMEOUT, "three voters", || {
            let servers = call(&leader, "GET", "/v1/operator/raft/configuration?token=root", b"").text();
            (servers.matches(r#""Voter":true"#).count() == 3).then_some(())
        });
        let policies = br#"{"Policies": [{"Name": "global-management"}]}"#;
        let token: Value =
            serde_json::from_slice(&call(&leader, "PUT", "/v1/acl/token?token=root", policies).body).expect("JSON");
        let [id, secret] = ["AccessorID", "SecretID"].map(|field| token[field].as_str().expect("a string"));
        let write = |agent: &Agent| call(agent, "PUT", &format!("/v1/kv/a?token={secret}"), b"1").status;
        assert_eq!(call(&leader, "PUT", "/v1/kv/late", b"early").status, 200);
        assert_eq!(write(&full), 200);
        let shows = |text: &str| {
            poll_until(AGENT_TIMEOUT, text, || (fs::read_to_string(&rendered).ok()? == text).then_some(()))
        };
        shows("1");
        let waiting = format!("/v1/kv/late?index={}", get(full.address, "/v1/kv/a")[0]["ModifyIndex"]);
        let address = full.address;
        let waiting = thread::spawn(move || request(address, "GET", &waiting, b""));

        disk.fill();
        for number in 0..10 {
            call(&leader, "PUT", &format!("/v1/kv/large/{number}?token=root"), &[b'x'; 400_000]);
        }
        full.wait_for_line("stores no writes");
        poll_until(AGENT_TIMEOUT, "a forwarded write", || (write(&full) == 200).then_some(()));
        assert_eq!(call(&leader, "DELETE", &format!("/v1/acl/token/{id}?token=root"), b"").status, 200);

        assert_eq!(write(&full), 403);
        assert_eq!(call(&full, "GET", &format!("/v1/kv/a?stale&token={secret}"), b"").status, 403);
        assert_eq!(call(&full, "GET", &format!("/v1/agent/self?token={secret}"), b"").status, 403);
        assert_eq!(call(&full, "PUT", "/v1/session/create?token=root", br#"{"Node": "a"}"#).status, 200);

        assert_eq!(call(&leader, "PUT", "/v1/kv/a", b"2").status, 200);
        shows("2");
        assert_eq!(call(&leader, "PUT", "/v1/kv/late", b"").status, 200);
        let woken = waiting.join().expect("the blocking query returns");
        assert!(woken.text().contains(r#""Value":null"#), "{}", woken.text());
        assert_eq!(call(&leader, "PUT", "/v1/agent/service/register", br#"{"Name": "till"}"#).status, 200);
        poll_until(AGENT_TIMEOUT, "the new service in DNS", || dns_resolves_test_service(&full).then_some(()));
        assert_eq!(get(full.address, SHORTAGES_PATH)[0]["Resource"], "disk");

        disk.remove_filler_file();
        wait_for_json(full.address, SHORTAGES_PATH, |all| *all == json!([]));
        assert_eq!(call(&leader, "PUT", "/v1/kv/a", b"3").status, 200);
        shows("3");
    }

    #[test]
    fn the_hub_learns_that_the_disk_of_a_site_is_full() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let disk = FixedSizeDisk::mount_with_mib(32);
        let mut hub = Agent::start_member(directory.path(), "hub", unique_address(), &[], &["-server", "-bootstrap"]);
        hub.wait_for_leadership();
        let (_, invitation) = hub.run_cli(&["invite", "-site"]);
        let join = ["-datacenter=shop", "-retry-join-wan", invitation.lines().next().expect("an invitation")];
        let site = start(&disk, unique_address(), &join);
        let report = |has: &dyn Fn(&Value) -> bool| {
            poll_until(3 * AGENT_TIMEOUT, "the site's report", || {
                let body = request(hub.address, "GET", "/v1/site/shop", b"").body;
                has(&serde_json::from_slice::<Value>(&body).ok()?["Report"]["Problems"]).then_some(())
            });
        };
        report(&|problems| *problems == json!([]));

        disk.fill();
        poll_until(AGENT_TIMEOUT, "a rejected write", || (put(&site, "new", 500_000).status == 503).then_some(()));
        report(&|problems| problems[0]["Name"] == "shortage:disk");
        disk.remove_filler_file();
        report(&|problems| *problems == json!([]));
    }
}

mod host {
    use super::*;

    #[test]
    fn a_thread_shortage_does_not_stop_the_agent_or_fail_its_checks() {
        let disk = FixedSizeDisk::mount_with_mib(32);
        // The thread limit does not apply to root, so run as another user. That user may need a capability to reach the
        // build directory.
        let as_user = |program: &str| {
            let mut command = Command::new("setpriv");
            command.args(["--reuid=54321", "--regid=54321", "--clear-groups"]);
            command.args(["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search", program]);
            command
        };
        let check = r#"-hcl=check { name = "true" args = ["true"] interval = "1s" }"#;
        let data = format!("-data-dir={}/data", disk.path().display());
        let arguments = ["-server", "-bootstrap", "-enable-local-script-checks", &data, check];
        let mut agent =
            Agent::spawn(as_user(&Binary::Lictor.path().display().to_string()), unique_address(), &arguments);
        agent.wait_for_leadership();
        wait_for_json(agent.address, "/v1/agent/checks", |checks| checks["true"]["Status"] == "passing");
        // Wait 33 seconds, because the agent's idle threads exit after 30 seconds.
        repeat_for(Duration::from_secs(33), || assert!(!agent.has_exited()));

        let limited = as_user("prlimit").args([&format!("--pid={}", agent.id()), "--nproc=1:"]).status();

        assert!(limited.expect("prlimit is installed").success());
        wait_for_json(agent.address, SHORTAGES_PATH, |all| all[0]["Resource"] == "threads");
        assert_eq!(request(agent.address, "PUT", "/v1/agent/service/register", br#"{"Name": "till"}"#).status, 200);
        assert_eq!(get(agent.address, "/v1/agent/checks")["true"]["Status"], "passing");
    }

    #[test]
    fn a_memory_hungry_check_script_is_killed_when_the_host_is_out_of_memory() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let meminfo = write_config_file(directory.path(), "meminfo", "MemTotal: 800000 kB\nMemAvailable: 1000 kB\n");
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", "mount --bind \"$0\" /proc/meminfo; exec \"$@\"", &meminfo]);
        command.arg(Binary::Lictor.path());
        let check =
            r#"-hcl=check { name = "dd" args = ["dd", "if=/dev/zero", "of=/dev/null", "bs=250M"] interval = "1h" }"#;
        let mut agent = Agent::spawn(command, unique_address(), &["-dev", "-enable-local-script-checks", check]);
        agent.wait_for_leadership();

        wait_for_json(agent.address, "/v1/agent/checks", |checks| {
            checks["dd"]["Output"].to_string().contains("out of memory")
        });
    }
}

#[test]
fn the_agent_raises_its_own_open_file_limit_but_scripts_keep_the_original_limit() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let check = r#"enable_local_script_checks = true
        check { name = "limit" args = ["sh", "-c", "until [ $(ulimit -Sn) = 100 ]; do :; done"] interval = "1s" }"#;
    let config = format!("-config-file={}", write_config_file(directory.path(), "check.hcl", check));
    let mut command = Command::new("bash");
    command.args(["-c", "ulimit -Sn 100; exec \"$0\" \"$@\""]).arg(Binary::Lictor.path());
    let mut agent = Agent::spawn(command, unique_address(), &["-dev", &config]);
    agent.wait_for_leadership();

    let mut connections: Vec<_> = (0..150).map(|_| Connection::open(agent.address).expect("a connection")).collect();
    for connection in &mut connections {
        assert_eq!(connection.request("GET", "/v1/status/leader", b"").expect("a response").status, 200);
    }
    wait_for_json(agent.address, "/v1/agent/checks", |checks| checks["limit"]["Status"] == "passing");
}

#[test]
fn deleting_keys_that_were_loaded_at_startup_frees_their_memory() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let data = format!("-data-dir={}", directory.path().display());
    let start = || {
        let mut agent =
            Agent::start(Binary::Lictor, &["-server", "-bootstrap", &data, r#"-hcl=limits { memory = "1GiB" }"#]);
        agent.wait_for_leadership();
        agent
    };
    let heap_mib = |agent: &Agent| -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", agent.id())).ok()?;
        Some(status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse::<u64>().ok()? >> 10)
    };
    let agent = start();
    let empty = heap_mib(&agent).expect("the kernel reports it");
    assert!((0..150).all(|number| put(&agent, &format!("junk/{number}"), 400_000).status == 200));
    agent.kill();
    let agent = start();

    assert_eq!(request(agent.address, "DELETE", "/v1/kv/junk/?recurse", b"").status, 200);

    poll_until(AGENT_TIMEOUT, "release of half of the memory", || (heap_mib(&agent)? < empty + 30).then_some(()));
}

#[test]
fn checks_keep_running_when_idle_connections_reach_the_open_file_limit() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let down = directory.path().join("down");
    let mut command = Command::new("bash");
    command.args(["-c", "ulimit -n 64; exec \"$0\" \"$@\""]).arg(Binary::Lictor.path());
    let check = format!(r#"-hcl=check {{ name = "up" args = ["test", "!", "-e", {down:?}] interval = "1s" }}"#);
    let mut agent = Agent::spawn(command, unique_address(), &["-dev", "-enable-local-script-checks", &check]);
    agent.wait_for_leadership();
    wait_for_json(agent.address, "/v1/agent/checks", |checks| checks["up"]["Status"] == "passing");

    let mut connections: Vec<_> = (0..64).map(|_| Connection::open(agent.address).expect("a connection")).collect();

    agent.wait_for_line("the limit on open files is reached");
    let mut text = |path: &str| connections[0].request("GET", path, b"").expect("a response").text();
    assert!(text(SHORTAGES_PATH).contains("open-files"));
    repeat_for(Duration::from_secs(2), || assert!(text("/v1/agent/checks").contains("passing")));
    fs::write(down, "").expect("a writable directory");
    poll_until(AGENT_TIMEOUT, "the failure of the check", || {
        text("/v1/agent/checks").contains("warning").then_some(())
    });
}

#[test]
fn reaching_the_open_file_limit_does_not_fail_checks() {
    let check = r#"-hcl=check { name = "true" args = ["true"] interval = "1s" }"#;
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-enable-local-script-checks", check]);
    agent.wait_for_leadership();
    wait_for_json(agent.address, "/v1/agent/checks", |checks| checks["true"]["Status"] == "passing");
    let mut connection = Connection::open(agent.address).expect("a connection");
    let mut checks = || connection.request("GET", "/v1/agent/checks", b"").expect("a response").text();
    assert!(checks().contains("passing"));

    let limit = Rlimit { current: Some(8), maximum: Some(8) };
    prlimit(Pid::from_raw(agent.id().cast_signed()), Resource::Nofile, limit).expect("the agent is our child");

    agent.wait_for_line("the limit on open files is reached");
    repeat_for(Duration::from_secs(3), || assert!(checks().contains("passing")));
}

#[test]
fn a_template_is_disabled_after_crashing_the_agent_repeatedly() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name);
    let config = format!(
        r#"data_dir = {:?}
        template {{ contents = "{{{{ plugin \"sh\" \"-c\" \"kill -9 $PPID\" }}}}" destination = {:?} }}
        template {{ contents = "works" destination = {:?} }}"#,
        directory.path(),
        path("fatal"),
        path("harmless")
    );
    let config = format!("-config-file={}", write_config_file(directory.path(), "templates.hcl", &config));
    let address = unique_address();
    let start = || Agent::start_at(address, Binary::Lictor, &["-server", "-bootstrap", &config]);
    for _ in 0..3 {
        let mut agent = start();
        poll_until(AGENT_TIMEOUT, "a crash", || agent.has_exited().then_some(()));
    }

    let mut agent = start();

    agent.wait_for_line("the template is disabled for 10 minutes because it was running during 2 crashes");
    poll_until(AGENT_TIMEOUT, "the other template", || path("harmless").exists().then_some(()));
    assert!(get(address, "/v1/agent/templates")[0]["Error"].to_string().contains("disabled"));
    // A clean restart enables the disabled template again, and that template crashes the agent again.
    agent.signal(Signal::INT);
    agent.wait();
    let mut agent = start();
    poll_until(AGENT_TIMEOUT, "a crash", || agent.has_exited().then_some(()));
}

#[test]
fn the_agent_uses_a_newly_installed_ca_bundle_without_a_restart() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let address = unique_address();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let certificate = ["tls", "cert", "create", "-server", &format!("-additional-ipaddress={address}")];
    for words in [&["tls", "ca", "create"][..], &certificate] {
        let created = Command::new(Binary::Lictor.path()).args(words).current_dir(&directory).output();
        assert!(created.expect("the binary can be started").status.success());
    }
    let cert = path("dc1-server-consul-0.pem");
    let key = path("dc1-server-consul-0-key.pem");
    let config = format!(
        r#"ports {{ https = 8501 }}
        tls {{ https {{ cert_file = "{cert}" key_file = "{key}" }} }}
        check {{ name = "api" http = "https://{address}:8501/v1/status/leader" interval = "1s" }}"#
    );
    let mut command = Command::new(Binary::Lictor.path());
    command.env("SSL_CERT_FILE", path("bundle.pem")).env("SSL_CERT_DIR", path("none"));
    let config = format!("-config-file={}", write_config_file(directory.path(), "https.hcl", &config));
    let mut agent = Agent::spawn(command, address, &["-dev", &config]);
    agent.wait_for_leadership();
    wait_for_json(address, "/v1/agent/checks", |checks| checks["api"]["Output"].to_string().contains("x509"));

    fs::copy(path("consul-agent-ca.pem"), path("bundle.pem")).expect("the directory is writable");

    wait_for_json(address, "/v1/agent/checks", |checks| checks["api"]["Status"] == "passing");
}

/// The test loads the service script into a shell as OpenRC does, with stubs for OpenRC's own commands.
#[test]
fn the_openrc_script_fails_if_the_agent_configuration_is_invalid() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let script = include_str!("../../../cross/services/lictor.openrc")
        .replace("/usr/bin/lictor", &Binary::Lictor.path().display().to_string())
        .replace("/run/lictor-unit", &directory.path().display().to_string())
        .replace("/etc/lictor.d", &directory.path().display().to_string());
    let succeeds = |function: &str| {
        let script = format!("{script}\ncheckpath() {{ :; }}; ebegin() {{ :; }}; eend() {{ return $1; }}; {function}");
        let mut shell = Command::new("bash");
        shell.args(["-c", &format!("supervise-daemon() {{ :; }}\n{script}")]);
        shell.env("LICTOR_OPTS", "-data-dir=/var/lib/lictor -bind=127.0.0.1").status().expect("bash").success()
    };
    write_config_file(directory.path(), "late.hcl", r#"advertise_addr = "{{ GetInterfaceIP \"late0\" }}""#);
    assert_eq!(["start_pre", "reload"].map(succeeds), [true, true]);
    write_config_file(directory.path(), "typo.hcl", "servr = true");
    assert_eq!(["start_pre", "reload"].map(succeeds), [false, false]);
}

#[test]
fn the_openrc_and_procd_scripts_report_the_result_of_a_reload() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let socket = directory.path().join("socket").display().to_string();
    let config = write_config_file(directory.path(), "agent.hcl", "");
    let variables = [("LICTOR_UNIT_SOCKET", socket.clone())];
    let mut agent = Agent::start_with_env(Binary::Lictor, &variables, &["-dev", "-config-file", &config]);
    agent.wait_for_line("agent running!");
    let succeeds = |(script, function): (&str, &str)| {
        let script = script
            .replace("/usr/bin/lictor", &Binary::Lictor.path().display().to_string())
            .replace("/run/lictor-unit/socket", &socket)
            .replace("/var/run/lictor.sock", &socket);
        let script = format!("{script}\nebegin() {{ :; }}; eend() {{ return $1; }}; {function}");
        Command::new("bash").args(["-c", &script]).status().expect("bash").success()
    };
    let reloads = [
        (include_str!("../../../cross/services/lictor.openrc"), "reload"),
        (include_str!("../../../cross/services/lictor.procd"), "reload_service"),
    ];
    assert_eq!(reloads.map(succeeds), [true, true]);
    write_config_file(directory.path(), "agent.hcl", "acl { enabled = true }");
    assert_eq!(reloads.map(succeeds), [false, false]);
}
