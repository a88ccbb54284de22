//! If the agent supports streaming, a template that reads many keys watches them over shared connections. Otherwise the
//! template falls back to blocking queries.

use real::http::get;

use super::*;

/// Renders a template that reads `count` keys and a prefix, changes some keys, and waits for each change to be
/// rendered.
fn start_and_verify_template_process(agent: &Agent, folder: &Path, count: usize) -> RunningCommand {
    let mut text = r#"{{ range ls "tree" }}{{ .Value }}{{ end }}"#.to_owned();
    text.extend((0..count).map(|number| format!(r#"{{{{ keyOrDefault "a b/{number}" "" }}}}"#)));
    write_config_file(folder, "t", &text);
    // Use a long wait time, so that a change cannot be picked up merely because a blocking query timed out.
    write_config_file(folder, "config.hcl", "block_query_wait = \"10m\"");
    put(agent.address, "/v1/kv/tree/first", "-");
    let running =
        RunningCommand::start(template_command(folder, agent.address, &["-config=config.hcl", "-template=t:out"]));
    wait_for_file_content(&folder.join("out"), "-");
    let last = format!("a%20b/{}", count - 1);
    for (key, value, expected) in
        [("a%20b/0", "a", "-a"), (&last, "b", "-ab"), ("tree/next", "c", "-cab"), (&last, "d", "-cad")]
    {
        put(agent.address, &format!("/v1/kv/{key}"), value);
        wait_for_file_content(&folder.join("out"), expected);
    }
    running
}

#[test]
fn a_template_can_watch_many_keys_without_exceeding_the_connection_limit() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let address = unique_address();
    let start = || {
        let mut agent = Agent::start_member(folder, "n1", address, &[], &["-server", "-bootstrap", "-profile=edge"]);
        agent.wait_for_leadership();
        agent
    };
    let agent = start();
    let _running = start_and_verify_template_process(&agent, folder, 100);
    assert!(get(address, "/v1/status/leader").is_string());
    agent.kill();
    let _agent = start();
    put(address, "/v1/kv/a%20b/0", "e");
    wait_for_file_content(&folder.join("out"), "-ced");
}

#[test]
fn a_template_receives_changes_from_a_consul_agent_that_cannot_stream() {
    let directory = tempfile::tempdir().unwrap();
    drop(start_and_verify_template_process(&start_agent(Binary::Consul), directory.path(), 5));
}
