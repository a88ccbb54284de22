//! Faults that an agent names by itself. Each test injects one, sees its problem, removes it, and sees the problem end.
//!
//! Most tests ask `doctor`, which shows a problem at once. `lifecycle` covers what becomes of a problem that lasts.

mod addresses;
mod certificates;
mod hosts;
mod lifecycle;
mod requests;
mod top;

use std::time::Duration;

use real::agent::{Agent, Binary};
use real::pool::poll_until;
use real::tools::installed_tool_command;
use serde_json::Value;

/// Some problems must last for 2 minutes.
const TIMEOUT: Duration = Duration::from_secs(200);

const ROOT_TOKEN: &str = "5f0c6a0e-7d0b-4a55-9d53-1f6f3f6f2b10";

const ACL_FLAG: &str = r#"-hcl=acl {
    enabled = true default_policy = "deny" tokens { initial_management = "5f0c6a0e-7d0b-4a55-9d53-1f6f3f6f2b10" }
}"#;

/// Returns the message and the remedy of the first problem of `check`.
fn find_problem(report: &Value, check: &str) -> Option<String> {
    let problem = report["Problems"].as_array()?.iter().find(|problem| problem["Check"] == check)?;
    Some(format!("{} {}", problem["Message"].as_str()?, problem["Remedy"].as_str()?))
}

fn doctor(agent: &Agent) -> Value {
    let output = agent.run_cli(&["doctor", "-format=json", "-token", ROOT_TOKEN]).1;
    serde_json::Deserializer::from_str(&output).into_iter().next().and_then(Result::ok).unwrap_or_default()
}

/// Calls `report` until `check` has a problem that contains `text`.
#[track_caller]
fn expect_problem(check: &str, text: &str, mut report: impl FnMut() -> Value) -> String {
    let mut previous = None;
    poll_until(TIMEOUT, &format!("problem with {text:?}"), || {
        let found = find_problem(&report(), check).filter(|found| previous.as_ref() != Some(found))?;
        println!("{found}");
        previous.insert(found).contains(text).then(|| previous.clone())?
    })
}

#[track_caller]
fn expect_no_problem(check: &str, mut report: impl FnMut() -> Value) {
    poll_until(TIMEOUT, &format!("end of the problem of {check}"), || {
        let report = report();
        (report["Problems"].is_array() && find_problem(&report, check).is_none()).then_some(())
    });
}

fn start_dev(flags: &[&str]) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &[&["-dev", "-node=n1", "-log-level=info"], flags].concat());
    agent.wait_for_leadership();
    agent
}

fn dig(agent: &Agent, name: &str) -> String {
    let server = format!("@{}", agent.address);
    let output = installed_tool_command("dig").args([&server, "-p", "8600", "+tries=1", name]).output();
    String::from_utf8_lossy(&output.expect("dig starts").stdout).into_owned()
}

/// Creates a token with these rules, and returns its accessor ID and its secret.
fn create_token(agent: &Agent, name: &str, rules: &str) -> [String; 2] {
    let policy = ["acl", "policy", "create", "-token", ROOT_TOKEN, "-name", name, "-rules", rules];
    poll_until(TIMEOUT, "policy", || agent.run_cli(&policy).0.then_some(()));
    let flags = ["-token", ROOT_TOKEN, "-policy-name", name, "-description", name, "-format=json"];
    let token: Value = serde_json::from_str(&agent.run_cli_ok(&[&["acl", "token", "create"], &flags[..]].concat()))
        .expect("a token as JSON");
    ["AccessorID", "SecretID"].map(|field| token[field].as_str().expect("an ID").to_owned())
}

fn count_lines(agent: &mut Agent, text: &str) -> usize {
    agent.output_lines().iter().filter(|line| line.contains(text)).count()
}
