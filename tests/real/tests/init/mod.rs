//! Tests `lictor init`, which sets up an empty machine as a secure cluster, a hub, a site, or a client agent of a site.

mod checks_everywhere;
mod cluster;
mod errors;
mod federation;
mod fleet;
mod forward;
pub(crate) mod getting_started;
mod growth;
mod health;
mod mistakes;
mod networks;
mod recovery;
mod repair;
mod tokens;

use std::time::Duration;

use real::machines::{Image, Machine, make_release};
use real::pool::poll_until;

/// The timeout for each wait. It allows for many unoptimized agents that share two cores.
const TIMEOUT: Duration = Duration::from_secs(120);

const SET_TOKEN_ENV_COMMAND: &str = "export CONSUL_HTTP_TOKEN_FILE=/etc/lictor.d/management.token";

/// Returns the disk of a machine on which `install.sh` has run.
fn disk_image_with_lictor() -> Image {
    disk_image_with_plugins(&["webhook"])
}

fn disk_image_with_plugins(plugins: &[&str]) -> Image {
    let machine = Machine::boot("builder", None);
    make_release(&machine.home().join("dist"), plugins);
    machine.run_ok("sh dist/install.sh; rm -r dist");
    machine.into_image()
}

/// Repeats a script until it succeeds. Shows its last output if it never does.
fn retry_script_until_success(machine: &Machine, script: &str) {
    let what = format!("success of `{script}` on {}", machine.name);
    let wait = || {
        poll_until(TIMEOUT, &what, || {
            machine.run(&format!("{script} || {{ sleep 0.3; false; }}")).status.success().then_some(())
        })
    };
    if std::panic::catch_unwind(std::panic::AssertUnwindSafe(wait)).is_err() {
        machine.run_ok(script);
        panic!("no {what} in time");
    }
}

fn wait_until_doctor_passes(machine: &Machine) {
    // Skip the disk check, because the disk belongs to the host that runs the test.
    retry_script_until_success(machine, "lictor doctor -skip=disk -token-file=/etc/lictor.d/agent.token");
}

/// Checks that a caller without a token can neither read nor write. The datacenter must have the key `config/a`.
fn assert_anonymous_access_denied(machine: &Machine) {
    assert_anonymous_http_denied(machine);
    assert_eq!(machine.run_ok(&format!("dig @127.0.0.1 -p 8600 +short {}.node.consul", machine.name)), "");
}

fn assert_anonymous_http_denied(machine: &Machine) {
    let request =
        |arguments: &str| machine.run_ok(&format!("curl -s -w ' %{{http_code}}' localhost:8500/v1/{arguments}"));
    let denied = [
        "kv/config/a",
        "kv/config/a -XPUT -d1",
        "agent/self",
        "agent/service/register -XPUT -d '{\"Name\": \"x\"}'",
        "acl/bootstrap -XPUT",
        "acl/tokens",
        "operator/invitation -XPUT",
        "snapshot",
    ];
    for arguments in denied {
        let response = request(arguments);
        assert!(response.ends_with(" 403"), "{}: {arguments}: {response}", machine.name);
    }
    for (path, empty) in [("catalog/nodes", "[]"), ("agent/members", "[]"), ("catalog/services", "{}")] {
        assert_eq!(request(path).split_whitespace().collect::<Vec<_>>(), [empty, "200"], "{}: {path}", machine.name);
    }
}

/// Stops the agent as a power cut would.
fn kill_agent(machine: &Machine) {
    machine.run_ok(
        "id=$(cat /var/lib/lictor/agent.pid); kill -9 $id; while grep -qs . /proc/$id/cmdline; do sleep 0.1; done",
    );
}
