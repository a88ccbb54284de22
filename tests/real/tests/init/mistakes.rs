//! Ordinary mistakes of an operator are refused with their cause, or do no harm.

use real::machines::{Machine, SimulatedInternet};

use super::{SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, kill_agent};

fn start_hub_beside<const N: usize>(names: [&str; N]) -> (SimulatedInternet, Machine, [Machine; N]) {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let mut numbers = 2..;
    let mut boot = |name| internet.add(Machine::boot(name, Some(&image)), numbers.next().expect("a number"));
    let hub = boot("hub1");
    let others = names.map(boot);
    hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}"));
    (internet, hub, others)
}

#[track_caller]
fn assert_fails_with(machine: &Machine, command: &str, cause: &str) {
    let printed = machine.run_ok(&format!("! {command} 2>&1"));
    assert!(printed.contains(cause), "{printed}");
}

#[test]
fn an_invitation_takes_a_name_only_from_a_stopped_agent_and_is_recorded() {
    let (_internet, hub, [first, second]) = start_hub_beside(["web", "Web"]);
    let [join_first, join_second] = [(); 2].map(|()| format!("lictor init -join={}", hub.run_ok("lictor invite")));
    first.run_ok(&format!("{join_first} -start"));
    assert_fails_with(&second, &join_second, "is running at 10.88.0.3");
    kill_agent(&first);
    second.run_ok(&join_second);

    let accessor = hub.run_ok("lictor acl token read -self | awk '/^AccessorID/ { print $2 }'");
    let history = hub.run_ok("lictor fleet history");
    let created = history.lines().filter(|line| line.contains(&accessor) && line.contains("invitation created"));
    assert!(created.count() == 2 && history.contains("Web joined as a client agent"), "{history}");
}

#[test]
fn the_backup_of_a_hub_needs_force_to_overwrite_another_hub() {
    let (_internet, hub, [other]) = start_hub_beside(["other"]);
    let save = format!("lictor snapshot save {:?}", other.home().join("backup.snap"));
    other.run_ok(&format!("lictor init -start; {SET_TOKEN_ENV_COMMAND}"));
    other.run_ok("lictor invite -site");
    for change in ["lictor invite -site", "for n in 1 2 3; do head -c 500000 /dev/urandom | lictor kv put $n -; done"] {
        hub.run_ok(&format!("{change}; {save}"));
        assert_fails_with(&other, "lictor snapshot restore backup.snap", "-datacenter=hub");
    }
    other.run_ok("lictor snapshot restore -force backup.snap");
}

#[test]
fn the_backup_of_a_hub_is_restored_with_a_warning_under_another_datacenter_name() {
    let (_internet, hub, [other]) = start_hub_beside(["other"]);
    let save = format!("lictor snapshot save {:?}", other.home().join("backup.snap"));
    other.run_ok(&format!("lictor init -start; {SET_TOKEN_ENV_COMMAND}"));
    // A large snapshot is restored in parts.
    for change in ["lictor invite -site", "for n in 1 2 3; do head -c 500000 /dev/urandom | lictor kv put $n -; done"] {
        hub.run_ok(&format!("{change}; {save}"));
        assert!(other.run_ok("lictor snapshot restore backup.snap").contains("-datacenter=hub"));
        other.run_ok(&format!("echo {} >$CONSUL_HTTP_TOKEN_FILE", hub.run_ok("cat $CONSUL_HTTP_TOKEN_FILE")));
    }
    assert!(!other.run_ok("lictor snapshot restore -force backup.snap").contains("-datacenter=hub"));
}

#[test]
fn the_service_starts_after_root_has_written_its_files() {
    let (_internet, hub, []) = start_hub_beside([]);
    kill_agent(&hub);
    hub.run_ok("(umask 027; echo 'log_level = \"info\"' >/etc/lictor.d/own.hcl); chown root /var/lib/lictor/raft/*");
    let as_service =
        "timeout 60 setpriv --reuid=lictor --regid=lictor --clear-groups lictor agent -config-dir=/etc/lictor.d";
    assert_fails_with(&hub, as_service, "chown -R");
    hub.run_ok("lictor init -start");

    hub.run_ok("chgrp root /etc/lictor.d/own.hcl; lictor validate /etc/lictor.d 2>&1 | grep 'chgrp lictor'");
    assert_fails_with(&hub, "lictor init -start", "chgrp lictor");
}
