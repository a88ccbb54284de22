//! Three servers: an uplink outage, the loss of the leader, and a flapping check.

use real::address::unique_address;
use real::agent::{Agent, write_config_file};
use real::http::request;
use real::pool::poll_until;

use super::receiver::Receiver;
use super::{TIMEOUT, notifier_status, plugin_block, try_set_check_status};

fn set_pressure_check_status(agent: &Agent, status: &str) {
    poll_until(TIMEOUT, "accepted registration", || try_set_check_status(agent, "pressure", status, "").then_some(()));
}

fn wait_for_leader_index(servers: &[Agent]) -> usize {
    poll_until(TIMEOUT, "leader", || {
        let leader = request(servers[0].address, "GET", "/v1/status/leader", b"").text();
        servers.iter().position(|server| leader.contains(&format!("\"{}:", server.address)))
    })
}

#[test]
fn failure_and_recovery_are_delivered_in_order_despite_outages_and_flapping() {
    let receiver = Receiver::start();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("http://{}/hook", receiver.address);
    let block = |name: &str, filter: &str| {
        format!(
            "notify {name:?} {{ plugin = \"webhook\" filter = {filter:?} for = \"0s\" flap_window = \"10s\" \
             config = {{ url = \"{url}/{name}\" }} }}\n"
        )
    };
    let plugin = plugin_block("webhook", &format!("urls = [{url:?}]"));
    let config = [plugin, block("ops", "ServiceName == pump"), block("nodes", "Node != device")].concat();
    let config = format!("-config-file={}", write_config_file(directory.path(), "notify.hcl", &config));
    let addresses = [(); 3].map(|()| unique_address());
    let start = |number: usize| {
        let flags = ["-server", "-bootstrap-expect=3", &config];
        Agent::start_member(directory.path(), &format!("s{number}"), addresses[number], &addresses, &flags)
    };
    let mut servers: Vec<Agent> = (0..3).map(start).collect();
    for server in &mut servers {
        poll_until(TIMEOUT, "loaded plugin", || {
            server.output_lines().iter().any(|line| line.contains("activated a plugin")).then_some(())
        });
    }

    receiver.set_offline(true);
    set_pressure_check_status(&servers[0], "critical");
    poll_until(TIMEOUT, "failed delivery", || {
        (notifier_status(&servers[0], "ops")["FailedAttempts"].as_u64()? > 0).then_some(())
    });
    let killed = servers.remove(wait_for_leader_index(&servers));
    let killed_name = format!("s{}", addresses.iter().position(|address| *address == killed.address).unwrap());
    killed.kill();
    set_pressure_check_status(&servers[0], "passing");
    poll_until(TIMEOUT, "queued recovery", || (notifier_status(&servers[0], "ops")["Queued"] == 2).then_some(()));
    assert!(receiver.requests("/hook/ops").is_empty());
    receiver.set_offline(false);
    let delivered: Vec<_> = receiver.wait_for("/hook/ops", 2).iter().map(|posted| posted.json()).collect();
    assert_eq!([&delivered[0]["event"], &delivered[1]["event"]], ["failure", "recovery"]);
    assert_eq!(delivered[0]["alert_id"], delivered[1]["alert_id"]);

    for _ in 0..200 {
        set_pressure_check_status(&servers[0], "critical");
        set_pressure_check_status(&servers[0], "passing");
    }
    receiver.wait_for("/hook/ops", 4);
    poll_until(TIMEOUT, "closed alert", || {
        let status = notifier_status(&servers[0], "ops");
        (status["OpenAlerts"] == 0 && status["Queued"] == 0).then_some(())
    });
    let events: Vec<_> =
        receiver.requests("/hook/ops")[2..].iter().map(|posted| posted.json()["event"].clone()).collect();
    assert_eq!(events, ["failure", "recovery"]);

    let title = format!("CRITICAL: node {killed_name} is unreachable");
    poll_until(TIMEOUT, "alert for the killed server", || {
        receiver.requests("/hook/nodes").iter().find(|posted| posted.json()["title"] == title).map(drop)
    });
}

#[test]
fn a_leader_without_the_block_delivers_through_a_server_that_reaches_the_receiver() {
    let receivers = [(); 2].map(|()| Receiver::start());
    let directory = tempfile::tempdir().unwrap();
    let [first, second] = [0, 1].map(|number| {
        let url = format!("http://{}/hook", receivers[number].address);
        let blocks = plugin_block("webhook", &format!("urls = [{url:?}]"))
            + &super::notify_block("ops", "webhook", format!("url = {url:?}"));
        format!("-config-file={}", write_config_file(directory.path(), &format!("notify{number}.hcl"), &blocks))
    });
    let addresses = [(); 3].map(|()| unique_address());
    let mut servers = [(0, "-bootstrap"), (1, first.as_str()), (2, second.as_str())].map(|(number, flag)| {
        Agent::start_member(directory.path(), &format!("s{number}"), addresses[number], &addresses, &["-server", flag])
    });
    servers[0].wait_for_leadership();

    for (working, status, event) in [(0, "critical", "failure"), (1, "passing", "recovery")] {
        receivers.iter().enumerate().for_each(|(number, receiver)| receiver.set_offline(number != working));
        set_pressure_check_status(&servers[0], status);
        assert_eq!(receivers[working].wait_for("/hook", 1)[0].json()["event"], event);
    }
    assert_eq!(wait_for_leader_index(&servers), 0);
}
