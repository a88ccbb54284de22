//! Tests the installed service under a real systemd, as an ordinary user with sudo.

mod grants;
mod guide;
mod service;
mod variations;

use real::machines::{Machine, SimulatedInternet, make_release};
use real::readme::{self, CodeBlock};
use real::systemd_host::SystemdHost;

/// Without the checks that depend on the host that runs the test, or that a single server always fails.
const DOCTOR: &str = "sudo lictor doctor -skip=failure-tolerance -skip=disk";

/// Boots a machine that has a release with these plugins in `~/dist`.
fn boot_with_release(network: Machine, plugins: &[&str]) -> SystemdHost {
    let host = SystemdHost::boot(network);
    make_release(&host.dist(), plugins);
    host
}

/// Returns a machine on which `install.sh` has run, with the network that it needs.
fn installed_host(plugins: &[&str]) -> (SystemdHost, SimulatedInternet) {
    let internet = SimulatedInternet::with_names(&[]);
    let host = boot_with_release(internet.add(Machine::boot("box", None), 2), plugins);
    host.run_ok("sudo sh dist/install.sh");
    (host, internet)
}

/// A command that prints the status and output of a check.
fn check_result(id: &str) -> String {
    format!(
        r#"curl -s localhost:8500/v1/agent/checks -H "X-Consul-Token: $(sudo cat /etc/lictor.d/management.token)" |
           python3 -c 'import json, sys; print("{{Status}}: {{Output}}".format(**json.load(sys.stdin)["{id}"]))'"#
    )
}

/// The shell blocks of a page that name their machine.
fn machine_blocks(page: &str) -> Vec<String> {
    let blocks = readme::blocks(page).into_iter().map(|CodeBlock { text, .. }| text);
    blocks.filter(|text| text.starts_with("# On ")).collect()
}
