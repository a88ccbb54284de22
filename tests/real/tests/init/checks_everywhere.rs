//! `docs/guide/checks-everywhere.md` as printed, in three secured datacenters.

use real::guests::guest_component;
use real::machines::{Machine, SimulatedInternet};
use real::readme;

use super::{disk_image_with_plugins, retry_script_until_success};

const GUIDE: &str = include_str!("../../../../docs/guide/checks-everywhere.md");

#[test]
fn one_host_ships_two_checks_to_every_node_and_a_broken_version_stops_at_the_first_datacenter() {
    let blocks = readme::blocks(GUIDE);
    let [init, distribute, printed, update, break_it] = &Vec::from_iter(blocks.iter().map(|block| &block.text))[..]
    else {
        panic!("the guide has other blocks than this test runs")
    };
    let typed = [distribute, update, break_it].into_iter().flat_map(|block| block.lines());
    assert!(typed.filter(|line| !line.starts_with('#')).count() <= 40);
    let image = disk_image_with_plugins(&["script"]);
    let internet = SimulatedInternet::with_names(&[]);
    let set_up = |number: u8, flags: String| {
        let machine = internet.add(Machine::boot(&format!("m{number}"), Some(&image)), number);
        machine.run_ok(&format!("{} {flags}", init.trim_end()));
        machine
    };
    let north = set_up(2, "-datacenter=north".into());
    let invite = |flag: &str| north.run_ok(&format!("lictor invite -token-file=/etc/lictor.d/management.token {flag}"));
    let _others = [
        set_up(3, format!("-datacenter=south -join={}", invite("-wan"))),
        set_up(4, format!("-datacenter=west -join={}", invite("-wan"))),
        set_up(5, format!("-join={}", invite(""))),
    ];
    std::fs::write(north.home().join("door.wasm"), guest_component("trivial")).unwrap();
    let wait_for_output = |text: &str| {
        let checks = r#"for dc in north south west; do
            curl -s "localhost:8500/v1/health/checks/freezer?dc=$dc" -H "X-Consul-Token: $(cat /etc/lictor.d/management.token)"
        done"#;
        retry_script_until_success(&north, &format!("test $({checks} | grep -o '{text}' | wc -l) = 4"));
    };

    let output = north.run_ok(distribute);
    assert!(readme::contains_lines(&output, printed), "{output}");
    wait_for_output("is cold");

    north.run_ok(update);
    wait_for_output("21 degrees");

    let failed = north.run(break_it);
    let output = String::from_utf8_lossy(&failed.stdout);
    assert_eq!(failed.status.code(), Some(2), "{output}");
    wait_for_output("21 degrees");
    let status = north.run_ok("lictor rollout status -format=json");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let updated =
        |stage: &serde_json::Value| ["Failed", "Healthy", "Updating"].map(|state| stage[state].as_u64().unwrap());
    let stages = Vec::from_iter(status["Rollout"]["Stages"].as_array().unwrap().iter().map(updated));
    assert_eq!(stages, [[1, 0, 0], [0, 0, 0]], "{status}");
}
