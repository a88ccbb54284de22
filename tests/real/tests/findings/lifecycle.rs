//! What becomes of a problem that lasts: log lines, the gauge, and the history across a restart.

use real::address::unique_address;
use real::http::{get, request};
use rustix::process::Signal;

use super::*;

#[test]
fn a_lasting_problem_is_logged_measured_and_remembered_across_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let address = unique_address();
    let template = format!(
        r#"-hcl=template {{ contents = "{{{{ key \"absent\" }}}}" destination = {:?} }}"#,
        directory.path().join("out")
    );
    let flags = ["-server", "-bootstrap", "-hcl=telemetry { disable_hostname = true }", &template];
    let mut agent = Agent::start_member(directory.path(), "s1", address, &[], &flags);
    agent.wait_for_leadership();
    let metrics = || request(address, "GET", "/v1/agent/metrics?format=prometheus", b"").text();
    let wait_for_gauge = |value: u8| {
        let line = format!("consul_agent_finding{{check=\"templates\"}} {value}\n");
        poll_until(TIMEOUT, &line, || metrics().contains(&line).then_some(()));
    };

    wait_for_gauge(1);
    assert!(agent.wait_for_line("finding: The template for").contains("absent"));
    assert!(metrics().contains("consul_agent_finding{check=\"failure-tolerance\"} 0\n"));

    agent.run_cli_ok(&["kv", "put", "absent", "1"]);
    wait_for_gauge(0);
    agent.wait_for_line("finding has ended: The template for");
    assert_eq!(count_lines(&mut agent, "The template for"), 2);
    agent.signal(Signal::TERM);
    agent.wait();

    let mut agent = Agent::start_member(directory.path(), "s1", address, &[], &flags);
    agent.wait_for_leadership();
    expect_no_problem("quorum", || doctor(&agent));
    let (code, output) = agent.run_cli_for_code(&["doctor", "-skip=failure-tolerance", "-skip=disk"]);
    assert!(code == Some(0) && output.contains("ENDED templates: The template for"), "{output}");
    let ended = get(address, "/v1/agent/findings")["Ended"][0].clone();
    assert!(ended["EndedMs"].as_u64().unwrap() >= ended["SinceMs"].as_u64().unwrap() + 60_000, "{ended}");
}
