//! Staged updates of a fleet. `SITES` sets the number of sites, and `SECOND_BUILD` names a real binary to update to.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// The flags of a rollout whose first stage is one site.
const SINGLE_CANARY_FLAGS: [&str; 3] = ["-stages=name=shop-0", "-wait=1s", "-timeout=20s"];

/// Starts `count` sites. Every fifth site has three servers, and every third site has a client agent.
fn start_sites(hub: &Hub, count: usize) -> Vec<Vec<Node>> {
    let start = |number: usize| {
        let servers = if number % 5 == 1 { 3 } else { 1 };
        let tills = usize::from(number % 3 == 1);
        hub.start_site(&format!("shop-{number}"), servers, tills, true)
    };
    let sites = (0..count).map(start).collect();
    hub.wait_until_healthy(count);
    sites
}

fn site_count() -> usize {
    std::env::var("SITES").map_or(2, |count| count.parse().expect("SITES is a number"))
}

/// Returns the header of an ELF executable for another CPU.
fn executable_for_other_cpu() -> Vec<u8> {
    let machine: u8 = if cfg!(target_arch = "x86_64") { 0xb7 } else { 0x3e };
    [&b"\x7fELF\x02\x01\x01"[..], &[0; 9], &[2, 0, machine, 0, 1, 0, 0, 0], &[0; 200]].concat()
}

#[test]
fn a_bad_release_is_undone_in_the_first_stage_of_its_rollout() {
    let hub = Hub::start();
    let count = site_count();
    let mut sites = start_sites(&hub, count);
    let foreign = hub.root.path().join("foreign");
    fs::write(&foreign, executable_for_other_cpu()).unwrap();
    let release = || hub.publisher.release();
    // The expected failure reason for the cases "hangs" and "cuts-uplink" below. In those cases, both the hub and the
    // node wait for a timeout. The hub starts waiting earlier, so it gives up before the node has found the actual
    // cause. It can therefore report only that the site stopped responding.
    let silent = "shop-0: stopped responding after it was sent the revision";
    let cases = [
        ("exits-at-once", release().script("#!/bin/sh\nexit 3\n"), "exited with status 3"),
        ("exits", release().script(&fake_agent_script("exit 0")), "exited with status 0"),
        ("mislabeled", release().binary(&foreign), "release mislabeled could not be executed"),
        ("other-cpu", release().script(&lictor_wrapper_script()).platform("riscv64-edge"), "has no binary for"),
        ("hangs", release().script(&fake_agent_script("exec sleep 1000")), silent),
        ("cuts-uplink", release().add_config_fragment(DISABLE_WAN_PORT_CONFIG), silent),
    ];
    for (name, release, reason) in cases {
        hub.publish(name, release);
        let (code, output) = hub.apply(name, &SINGLE_CANARY_FLAGS);
        assert!(code == Some(2) && output.contains("was undone") && output.contains(reason), "{name}: {output}");
        hub.wait_until_healthy(count);
        sites[0][0].wait_for_release("");
        if name == "hangs" {
            poll_until(WAIT_TIMEOUT, "the crash report", || {
                let (_, logs) = hub.agent.run_cli(&["site", "logs", "shop-0"]);
                let is_title =
                    |line: &str| line.starts_with("CRASH") && line.ends_with("hung for 20s while it ran release hangs");
                logs.lines().any(is_title).then_some(())
            });
        }
    }
    assert!(sites[0][0].count_output_lines_with("release cuts-uplink did not reach the hub for 20s") >= 1);
    assert_eq!(
        sites[0][0].count_output_lines_with("restarting the agent with release"),
        3,
        "the others fail before a restart"
    );
    assert!(sites[0][0].count_output_lines_with("restarting the agent with the installed version") >= 1);
    for node in sites[1..].iter_mut().flatten() {
        assert_eq!(node.count_output_lines_with("release: "), 0);
    }
    let only_records =
        || fs::read_dir(sites[0][0].releases_dir()).unwrap().flatten().all(|it| it.file_name().len() < 64);
    poll_until(WAIT_TIMEOUT, "the removal of the failed releases", || only_records().then_some(()));
}

#[test]
fn one_command_updates_every_node_and_restarts_the_servers_of_a_site_one_at_a_time() {
    let hub = Hub::start();
    let count = site_count();
    let mut sites = start_sites(&hub, count);
    assert!(sites[1][3].agent.run_cli(&["kv", "put", "kept", "yes"]).0);
    let second_build = std::env::var_os("SECOND_BUILD").map(PathBuf::from);
    let release = match &second_build {
        Some(binary) => hub.publisher.release().binary(binary),
        None => hub.publisher.release().script(&lictor_wrapper_script()),
    };
    hub.publish("next", release.add_config_fragment(r#"node_meta { updated = "yes" }"#));

    let timeout = format!("-timeout={}s", 40 * count);
    let is_done = AtomicBool::new(false);
    let servers = [0, 1, 2].map(|number| sites[1][number].agent.address);
    let (most_down, (code, output)) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut most_down = 0;
            poll_until(8 * WAIT_TIMEOUT, "the end of the rollout", || {
                most_down =
                    most_down.max(servers.iter().filter(|address| Connection::open(**address).is_err()).count());
                is_done.load(Ordering::Relaxed).then_some(most_down)
            })
        });
        let result = hub.apply("next", &["-stages=name=shop-0,50%", "-wait=1s", &timeout]);
        is_done.store(true, Ordering::Relaxed);
        (watcher.join().unwrap(), result)
    });
    assert_eq!(code, Some(0), "{output}");
    assert!(most_down <= 1, "{most_down} servers were down at once");

    hub.wait_until_healthy(count);
    for node in sites.iter_mut().flatten() {
        node.wait_for_release("next");
        assert_eq!(node.try_get("/v1/agent/self").unwrap()["Meta"]["updated"], "yes");
        assert_eq!(node.count_output_lines_with("restarting the agent with"), 1, "{}", node.name);
        if let Some(binary) = &second_build {
            let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", node.agent.id())).unwrap();
            assert!(fs::read(format!("/proc/{}/exe", children.trim())).unwrap() == fs::read(binary).unwrap());
        }
    }
    assert_eq!(sites[1][3].agent.run_cli(&["kv", "get", "kept"]).1.trim(), "yes");
}
