//! The durable and shared records of a federation's members.

use super::*;

#[test]
fn datacenters_that_joined_once_reach_each_other_after_a_restart_without_their_inviter() {
    let hosts = ["hub", "east", "west"].map(Host::new);
    let [hub, east, west] = hosts.each_ref().map(|host| host.start(&[]));
    for agent in [&east, &west] {
        agent.run_cli_ok(&["join", "-wan", &hub.invite(&["-wan"])]);
    }
    wait_for_status(&east, "west", "direct");
    wait_for_text(&east, "operator/datacenters", &west.address.to_string());
    drop((hub, east, west));

    let east = hosts[1].start(&[]);
    let _west = hosts[2].start(&[]);

    wait_until_reachable(&east, "west");
    wait_for_status(&east, "hub", "unreachable");
}

#[test]
fn a_removal_reaches_a_member_that_was_offline() {
    let hosts = ["hub", "east", "west"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    wait_for_status(&west, "east", "direct");
    west.kill();

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    let west = hosts[2].start(&[]);

    wait_for_status(&west, "east", "removed");
    wait_for_status(&east, "west", "unreachable");
    assert!(hub.run_cli_ok(&["operator", "datacenter", "list"]).contains("removed"));
}

#[test]
fn a_member_that_removes_its_inviter_gets_no_requests_from_it_through_a_relay() {
    let hosts = ["hub", "east", "west"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let west = hosts[2].join(&hub);
    wait_for_status(&west, "east", "direct");

    assert!(east.run_cli_ok(&["operator", "datacenter", "remove", "hub"]).contains("remain members: west"));

    wait_for_text(&hub, "catalog/nodes?dc=east", "could not forward the request");
    wait_until_reachable(&west, "hub");
    wait_until_reachable(&east, "west");
}

#[test]
fn sites_and_federated_datacenters_are_never_confused() {
    let hosts = ["hub", "east", "shop", "shop"].map(Host::new);
    let hub = hosts[0].start(&[]);
    let east = hosts[1].join(&hub);
    let _site = hosts[2].start(&["-retry-join-wan", &hub.invite(&["-site"])]);
    wait_until_reachable(&hub, "shop");

    assert_fails(&hosts[3].start(&[]), &["join", "-wan", &east.invite(&["-wan"])], "a site of datacenter hub");
    assert_fails(&hub, &["operator", "datacenter", "remove", "shop"], "no federated datacenter");
    assert_fails(&hub, &["site", "remove", "east"], "lictor operator datacenter remove east");

    hub.run_cli_ok(&["operator", "datacenter", "remove", "east"]);
    wait_for_status(&hub, "east", "removed");
    wait_until_reachable(&hub, "shop");
}

#[test]
fn a_peering_survives_the_rotation_of_both_cas() {
    let hosts = ["hub", "east"].map(Host::new);
    let [hub, east] = hosts.each_ref().map(|host| host.start(&[]));
    let token = hub.run_cli_ok(&["peering", "generate-token", "-name=east"]);
    east.run_cli_ok(&["peering", "establish", "-name=hub", "-peering-token", token.lines().next().unwrap()]);
    let mut agents = [hub, east];
    for (rotating, other) in [(0, 1), (1, 0)] {
        agents[rotating].run_cli_ok(&["operator", "ca", "rotate", "-compromised"]);
        agents[other].wait_for_line("stored the new CA of a peer");
        wait_for_text(&agents[other], &format!("catalog/service/web?peer={}", hosts[rotating].datacenter), "[]");
    }
}

#[test]
fn validate_warns_of_a_federation_without_certificates() {
    let host = Host::new("east");
    let file = host.directory.path().join("wan.hcl");
    fs::write(
        &file,
        format!(
            r#"server = true bind_addr = "127.0.0.1" data_dir = {:?} retry_join_wan = ["127.0.0.2"]"#,
            host.directory.path()
        ),
    )
    .unwrap();
    let validate = || Command::new(Binary::Lictor.path()).arg("validate").arg(&file).output().unwrap();
    let warns = || String::from_utf8_lossy(&validate().stderr).contains("lictor invite -wan");

    assert!(validate().status.success() && warns());
    let _agent = host.join(&Host::new("hub").start(&[]));
    poll_until(AGENT_TIMEOUT, "the end of the warning", || (!warns()).then_some(()));
}

#[test]
fn keyring_says_that_it_changes_one_datacenter() {
    const KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
    let hosts = ["hub", "east"].map(Host::new);
    let hub = hosts[0].start(&["-encrypt", KEY]);
    let _east = hosts[1].join(&hub);

    assert!(hub.run_cli_ok(&["keyring", "-use", KEY]).contains("Only this datacenter's keyring"));
    assert_eq!(
        request(hub.address, "PUT", "/v1/operator/keyring?dc=east", format!(r#"{{"Key": "{KEY}"}}"#).as_bytes()).status,
        400
    );
}

/// `LICTOR_PEER` names the previous version.
#[test]
fn a_federation_is_upgraded_one_datacenter_at_a_time() {
    for order in [[0, 1, 2], [1, 2, 0]] {
        let mut hosts = ["hub", "east", "west"].map(|name| Host { binary: Binary::Peer, ..Host::new(name) });
        let mut agents = Vec::<Agent>::new();
        let mut flags = Vec::new();
        for host in &hosts {
            let join =
                agents.first().map(|hub| format!("retry_join_wan = [{:?}]", hub.invite(&["-wan"]))).unwrap_or_default();
            flags.push(format!(r#"-hcl=primary_datacenter = "hub" connect {{ enabled = true }} {join}"#));
            agents.push(host.start(&[flags.last().unwrap()]));
            wait_until_reachable(&agents[0], host.datacenter);
        }
        for place in order {
            stop(agents.remove(place));
            hosts[place].binary = Binary::Lictor;
            agents.insert(place, hosts[place].start(&[&flags[place]]));
            put(&agents[0], "config", &format!(r#"{{"Kind": "service-defaults", "Name": "web{place}"}}"#));
            for agent in &agents {
                hosts.iter().for_each(|host| wait_until_reachable(agent, host.datacenter));
                wait_for_text(agent, "config/service-defaults", &format!("web{place}"));
            }
        }
        wait_for_status(&agents[1], "west", "direct");
    }
}
