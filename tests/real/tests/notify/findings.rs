//! Alerts about the findings of a datacenter's agents and of sites.

use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::http::get;
use real::pool::poll_until;

use super::receiver::Receiver;
use super::{Server, plugin_block};

#[test]
fn findings_reach_only_the_notifiers_that_ask_for_them_and_leave_a_site_healthy() {
    let receiver = Receiver::start();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("http://{}/", receiver.address);
    let notifiers = [
        ("own", r#""findings""#),
        ("sites", r#""site-findings""#),
        ("old", r#""checks", "unhealthy-sites", "site-warnings""#),
    ];
    let blocks = notifiers.map(|(name, sources)| {
        format!(
            r#"notify "{name}" {{
              plugin = "webhook" config = {{ url = "{url}{name}" }} sources = [{sources}] for = "0s" flap_window = "0s"
            }}
            "#
        )
    });
    let hub = Server::start(&(plugin_block("webhook", &format!("urls = [{url:?}]")) + &blocks.concat()), &[]);
    let file = write_config_file(directory.path(), "faulty.hcl", "enable_debug = true");
    let join = ["-retry-join-wan", &hub.agent.invite(&["-site"])];
    let shop = Agent::start(
        Binary::Lictor,
        &[&["-dev", "-node=box", "-datacenter=shop", "-config-file", &file], &join[..]].concat(),
    );
    let clients = ["c1", "c2"].map(|name| {
        Agent::start_member(directory.path(), name, unique_address(), &[hub.agent.address], &["-config-file", &file])
    });
    let wait_for = |path, event: &str, text: &str| {
        poll_until(Duration::from_secs(150), &format!("{event} at {path}"), || {
            let mut messages = receiver.requests(path).into_iter().map(|request| request.json());
            messages.find(|message| message["event"] == event && message["title"].as_str().unwrap().contains(text))
        })
    };

    let own = wait_for("/own", "failure", "The setting enable_debug is ignored");
    assert!(own["checks"][0]["output"].as_str().unwrap().contains("Remedy: Remove the setting"), "{own}");
    wait_for("/sites", "failure", "site shop: doctor check settings has a finding on node box");
    let site = get(hub.agent.address, "/v1/site/shop");
    assert_eq!((&site["CurrentHealth"], &site["Findings"][0]["Name"]), (&"passing".into(), &"settings".into()));

    write_config_file(directory.path(), "faulty.hcl", "");
    clients.iter().chain([&shop]).for_each(|agent| _ = agent.run_cli_ok(&["reload"]));
    wait_for("/own", "recovery", "enable_debug");
    wait_for("/sites", "recovery", "settings");
    let about_setting = receiver.requests("/own").into_iter().filter(|request| request.body.contains("enable_debug"));
    assert_eq!((about_setting.count(), receiver.requests("/old").len()), (2, 0), "the client agents share an alert");
}
