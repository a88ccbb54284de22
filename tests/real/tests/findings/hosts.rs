//! Faults of an agent's disk and CPU.

use std::fs;
use std::process::{Child, Command, Stdio};

use real::http::request;
use real::tools::expect_success;

use super::*;

/// A library that delays each flush while the file `$SLOW_FLAG` exists.
const SLOW_FLUSH_SOURCE: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int file) {
  if (access(getenv("SLOW_FLAG"), F_OK) == 0) usleep(400000);
  return syscall(SYS_fdatasync, file);
}
"#;

#[test]
fn slow_flushes_are_named() {
    let directory = tempfile::tempdir().unwrap();
    let [source, library, flag, data] = ["slow.c", "slow.so", "flag", "data"].map(|name| directory.path().join(name));
    fs::write(&source, SLOW_FLUSH_SOURCE).unwrap();
    expect_success(Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).output().unwrap());
    let variables = [("LD_PRELOAD", library.display().to_string()), ("SLOW_FLAG", flag.display().to_string())];
    let data = format!("-data-dir={}", data.display());
    let mut agent = Agent::start_with_env(Binary::Lictor, &variables, &["-server", "-bootstrap", &data]);
    agent.wait_for_leadership();
    let write = || (request(agent.address, "PUT", "/v1/kv/a", b"1"), doctor(&agent)).1;

    fs::write(&flag, "").unwrap();
    expect_problem("slowness", "a flush takes", write);
    fs::remove_file(flag).unwrap();
    expect_no_problem("slowness", write);
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_starved_cpu_is_named() {
    let mut agent = Agent::start_on_one_cpu(&["-dev", "-log-level=info"]);
    agent.wait_for_leadership();
    let id = agent.id().to_string();
    let run = |program, flags: &[&str]| expect_success(Command::new(program).args(flags).arg(&id).output().unwrap());
    let affinity = run("taskset", &["-c", "-p"]);
    let cpu = affinity.split_whitespace().last().unwrap();
    let hog = Command::new("taskset").args(["-c", cpu, "yes"]).stdout(Stdio::null()).spawn().map(KilledOnDrop).unwrap();
    // The agent gets about 1% of the CPU.
    run("chrt", &["--idle", "--all-tasks", "--pid", "0"]);
    expect_problem("slowness", "starved of CPU", || doctor(&agent));

    drop(hog);
    run("chrt", &["--other", "--all-tasks", "--pid", "0"]);
    expect_no_problem("slowness", || doctor(&agent));
}

#[test]
fn a_write_rate_that_wears_out_a_card_is_traced_to_its_source() {
    let directory = tempfile::tempdir().unwrap();
    let data = format!("-data-dir={}", directory.path().display());
    let mut agent =
        Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=s1", "-profile=edge", &data, ACL_FLAG]);
    agent.wait_for_leadership();
    let [accessor, secret] = create_token(&agent, "pricing-app", r#"key_prefix "pricing/" { policy = "write" }"#);
    let [_, viewer] = create_token(&agent, "viewer", r#"agent_prefix "" { policy = "read" }"#);
    let mut value = 0_u8;
    let problem = expect_problem("wear", "GB an hour", || {
        for _ in 0..4 {
            value = value.wrapping_add(1);
            request(agent.address, "PUT", &format!("/v1/kv/pricing/state?token={secret}"), &vec![value; 200_000]);
        }
        doctor(&agent)
    });
    for part in [r#"key "pricing/state""#, "at node s1", &format!("token {accessor} (pricing-app)")] {
        assert!(problem.contains(part) && !problem.contains(&secret), "{problem}");
    }
    let restricted = agent.run_cli(&["doctor", "-token", &viewer]).1;
    assert!(restricted.contains("wear: The details are hidden") && !restricted.contains("pricing"), "{restricted}");
    expect_no_problem("wear", || doctor(&agent));
}
