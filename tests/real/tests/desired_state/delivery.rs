//! Delivery of revisions: which revision reaches a site, and how much traffic the delivery causes.

use real::guests::{guest_component, pad_component};

use super::relay::Relay;
use super::*;

fn assignment_with_kv_value(text: &str) -> String {
    format!(r#"assignment "all" {{ keys "config/" {{ values = {{ a = "{text}" }} }} }}"#)
}

#[test]
fn an_interrupted_transfer_resumes_instead_of_starting_over() {
    const SIZE: u64 = 5_000_000;
    let lab = Lab::new();
    let relay = Relay::new();
    let hub = lab.start_hub("hub", &relay.hub_config());
    relay.forward_to(hub.address);
    let config = site_config(&[&hub], 3);
    let addresses = [(); 3].map(|()| unique_address());
    let start = |index: usize| lab.start(&format!("s{index}"), addresses[index], &addresses, &config);
    let servers = [0, 1, 2].map(start);
    let client = lab.start("client", unique_address(), &addresses, r#"datacenter = "shop""#);
    wait_until_converged(&hub, 0);
    fs::write(lab.path("fleet/files/big.wasm"), pad_component(&guest_component("trivial"), SIZE as usize))
        .expect("it is writable");

    let before = relay.relayed_bytes();
    relay.cut_after(3_000_000);
    lab.apply(
        &hub,
        r#"assignment "all" {
          keys "config/" { values = { a = "big" } }
          plugin "big" { source = "files/big.wasm" nodes = { name = "client" } }
          check { nodes = { name = "client" } id = "big" plugin = "big" interval = "1s" }
        }"#,
    );
    poll_until(WAIT_TIMEOUT, "interruption", || relay.is_cut().then_some(()));
    assert_eq!(read_key(&servers[0], "config/a", ""), "", "nothing is applied before everything is there");
    servers.into_iter().for_each(Agent::kill);
    relay.restore_uplink();
    let servers = [0, 1, 2].map(start);
    assert_eq!(wait_until_converged(&hub, 1)["ProblemCount"], 0);
    assert_eq!(get_json(&client, "/v1/agent/checks")["big"]["Status"], "passing");
    let transferred = relay.relayed_bytes() - before;
    eprintln!("5 MB took {transferred} bytes");
    // The upper bound shows that the transfer resumed: restarting it would have sent over 8 MB in total.
    assert!((SIZE..7_000_000).contains(&transferred), "{transferred} bytes");

    lab.apply(&hub, &assignment_with_kv_value("small"));
    wait_until_converged(&hub, 2);
    let before = relay.relayed_bytes();
    hub.run_cli_ok(&["rollout", "undo"]);
    wait_for_key_value(&servers[0], "config/a", "", "big");
    wait_until_converged(&hub, 1);
    assert!(relay.relayed_bytes() - before < 100_000, "the undo took {} bytes", relay.relayed_bytes() - before);
}

#[test]
fn a_site_downloads_only_the_difference_from_its_current_revision() {
    let lab = Lab::new();
    let relay = Relay::new();
    let hub = lab.start_hub("hub", &relay.hub_config());
    relay.forward_to(hub.address);
    let config = site_config(&[&hub], 1);
    let address = unique_address();
    let site = lab.start("site", address, &[], &config);
    let others: String = (0..200).map(|number| format!("key{number} = \"{number}\"\n")).collect();
    let others = format!(r#"assignment "others" {{ keys "others/" {{ values = {{ {others} }} }} }}"#);
    // Measure several changes, so that at least one measurement is free of keepalives and retransmissions.
    let costs = (1..=4).map(|revision| {
        let before = relay.relayed_bytes();
        lab.apply(&hub, &format!("{others}\n{}", assignment_with_kv_value(&revision.to_string().repeat(1024))));
        wait_until_converged(&hub, revision);
        relay.relayed_bytes() - before
    });
    let costs: Vec<u64> = costs.collect();
    eprintln!("the changes took {costs:?} bytes");
    assert!(costs.iter().any(|cost| *cost < 3 << 10), "{costs:?}");

    site.kill();
    lab.apply(&hub, &assignment_with_kv_value("skipped"));
    lab.apply(
        &hub,
        &format!(
            r#"{} assignment "ring" {{ sites = {{ ring = "2" }} keys "ring/" {{ values = {{ a = "2" }} }} }}"#,
            assignment_with_kv_value("last")
        ),
    );
    let mut site = lab.start("site", address, &[], &config);
    assert!(site.wait_for_line("applied the desired state").contains("revision=6"));
    assert_eq!(
        [read_key(&site, "config/a", ""), read_key(&site, "others/key1", ""), read_key(&site, "ring/a", "")],
        ["last", "", ""]
    );
    hub.run_cli_ok(&["site", "label", "shop", "ring=2"]);
    wait_for_key_value(&site, "ring/a", "", "2");
}

#[test]
fn a_site_with_two_hubs_accepts_revisions_from_only_one_of_them() {
    let lab = Lab::new();
    let first = lab.start_hub("west", "");
    let second = lab.start_hub("east", "");
    lab.apply(&second, &assignment_with_kv_value("east"));
    let config = site_config(&[&first, &second], 1);
    let mut site = lab.start("site", unique_address(), &[], &config);
    wait_until_converged(&second, 0);
    lab.apply(&first, &assignment_with_kv_value("west 1"));
    assert!(site.wait_for_line("applied the desired state").contains("west"));

    let backup = lab.path("backup.snap").display().to_string();
    first.run_cli_ok(&["snapshot", "save", &backup]);
    lab.apply(&first, &assignment_with_kv_value("west 2"));
    wait_for_key_value(&site, "config/a", "", "west 2");
    first.run_cli_ok(&["snapshot", "restore", &backup]);
    first.run_cli_ok(&["rollout", "confirm", "1"]);
    wait_for_key_value(&site, "config/a", "", "west 1");
    lab.apply(&first, &assignment_with_kv_value("west 2 again"));
    wait_for_key_value(&site, "config/a", "", "west 2 again");

    lab.write("site.hcl", &format!("{config} fleet {{ hub = \"east\" }}"));
    site.run_cli_ok(&["reload"]);
    wait_for_key_value(&site, "config/a", "", "east");
    wait_until_converged(&second, 1);
}
