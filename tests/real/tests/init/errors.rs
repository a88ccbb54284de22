//! A failed `init` prints one error and leaves nothing behind, and a repeated `init` changes nothing.

use real::machines::{Machine, SimulatedInternet};

use super::{SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, retry_script_until_success};

/// Lists every file and directory that `init` may touch, with the files' checksums.
fn disk_state(machine: &Machine) -> String {
    machine.run_ok("find /etc/lictor.d /var/lib/lictor* /srv/x -type f -exec md5sum {} + -o -print 2>/dev/null | sort")
}

#[track_caller]
fn assert_fails_cleanly(machine: &Machine, command: &str, expected: &str) {
    assert_fails_without_changing(disk_state, machine, command, expected);
}

/// A running server appends to its journal at any time.
fn disk_state_without_journal(machine: &Machine) -> String {
    disk_state(machine).split_inclusive('\n').filter(|line| !line.contains("/raft/journal")).collect()
}

#[track_caller]
fn assert_fails_without_changing(state: fn(&Machine) -> String, machine: &Machine, command: &str, expected: &str) {
    let before = state(machine);
    let output = machine.run(command);
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{command}: {error}");
    assert!(error.starts_with("Error initializing this host: ") && error.contains(expected), "{command}: {error}");
    assert!(error.lines().count() == 1 && !error.contains("lictor-invitation:A"), "{command}: {error}");
    assert_eq!(state(machine), before, "{command}");
}

#[test]
fn init_leaves_the_disk_unchanged_if_the_invitation_is_bad_or_the_hub_is_unreachable() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub1", Some(&image)), 2);
    let host = internet.add(Machine::boot("shop-1", Some(&image)), 3);
    hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}"));
    let invite = |flags: &str| hub.run_ok(&format!("lictor invite {flags}"));
    let fails = |flags: &str, expected: &str| assert_fails_cleanly(&host, &format!("lictor init {flags}"), expected);

    let expiring_site = invite("-site -ttl=1s");
    let expiring_client = invite("-ttl=1s");
    let (site, client, canceled) = (invite("-site -names=shop-*"), invite(""), invite("-site"));
    hub.run_ok(&format!("lictor invite cancel {canceled}"));
    retry_script_until_success(&hub, "[ $(lictor invite list | wc -l) = 3 ]");
    fails("-join=", "-join is empty");
    fails("-join=10.88.0.2", "must start with");
    fails(&site, "init takes only flags");
    fails(&format!("-join={}", &site[..site.len() - 9]), "truncated");
    fails("-join-file=missing", "no such file");
    fails(&format!("-join={expiring_site}"), "expired");
    fails(&format!("-join={expiring_client}"), "expired");
    fails(&format!("-join={canceled}"), "unknown or was canceled");
    fails(&format!("-join={}", invite("-wan")), "name it with -datacenter");
    fails(&format!("-datacenter=dc2 -join={}", invite("-wan -no-replication")), "does not permit a secondary");
    fails(&format!("-join={site} -datacenter=depot"), "-names pattern");
    fails(&format!("-join={site} -datacenter=hub"), "both named hub");
    fails(&format!("-join={site} -release-key=release.key"), "a release key must be the public key");
    fails(&format!("-join={client} -release-key={}=", "A".repeat(43)), "only to the nodes of a site");
    fails(&format!("-join={client} -role=server"), "for a client agent");
    fails(&format!("-join={client} -datacenter=other"), "for datacenter hub");
    fails(&format!("-join={}", invite("-site -address=10.88.0.2:9")), "could not reach the hub");
    fails(&format!("-join={}", invite("-site -address=unknown.example.com")), "could not reach the hub");

    // Provoke local failures, starting with a read-only directory. None of them may use up the invitation.
    host.run_ok("mount -t tmpfs -o ro tmpfs /srv");
    fails(&format!("-join={client} -config-dir=/srv/x"), "could not write /srv/x");
    fails(&format!("-join={client} -config-dir=/etc/lictor.d/x -data-dir=/srv/x"), "could not write /srv/x");
    host.run_ok("mount -t tmpfs -o size=4k tmpfs /srv; echo full >/srv/filler");
    fails(&format!("-join={client} -config-dir=/etc/lictor.d/x -data-dir=/srv/x"), "no space left");
    fails(&format!("-join={client} -hcl='acl {{ default_policy = \"allow\" }}'"), "acl.default_policy");
    host.run_ok("echo 'tls { internal_rpc { verify_server_hostname = false } }' >/etc/lictor.d/a.hcl");
    fails(&format!("-join={client}"), "a verify option");
    host.run_ok("rm /etc/lictor.d/a.hcl");

    let (start, end) = client.split_at(60);
    host.run_ok(&format!("printf '\\xef\\xbb\\xbf\"%s\\r\\n  %s\"\\r\\n' {start} {end} >invitation"));
    // `init -start` must keep the invitation file if it cannot enable the agent's systemd service. The first-boot
    // service `lictor-init` needs that file to retry. To cause this failure, create the files that indicate systemd,
    // although systemd is not running.
    host.run_ok("mkdir -p /run/systemd/system /etc/systemd/system; touch /etc/systemd/system/lictor.service");
    host.run_ok("! lictor init -start -join-file=invitation || exit 1; [ -e invitation ]; rm -r /run/systemd");
    host.run_ok("lictor init -start -join-file=invitation; [ ! -e invitation ]");
    retry_script_until_success(&hub, "lictor catalog nodes | grep shop-1");
}

#[test]
fn init_refuses_to_reconfigure_a_host_or_to_join_an_unsecured_cluster() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [first, manual] =
        [("first", 2), ("manual", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    manual.run_ok("lictor agent -server -bootstrap -config-dir=/etc/lictor.d &>agent.log &");
    retry_script_until_success(&manual, "lictor kv put key value");
    let unsecured = manual.run_ok("lictor invite");
    assert_fails_cleanly(&first, &format!("lictor init -join={unsecured}"), "lacks its own default-deny ACLs");
    let error = manual.run_ok("! lictor init 2>&1; [ ! -e /etc/lictor.d/management.token ]; lictor kv get key");
    assert!(error.contains("an agent that init did not set up"), "{error}");

    let printed = first.run_ok("lictor init");
    assert!(
        printed.contains(SET_TOKEN_ENV_COMMAND) && printed.contains("lictor agent -config-dir=/etc/lictor.d"),
        "{printed}"
    );
    assert!(!printed.contains(&first.run_ok("cat /etc/lictor.d/management.token")));
    assert_eq!(first.run_ok("lictor validate /etc/lictor.d 2>&1"), "Configuration is valid!");
    let before = disk_state(&first);
    assert!(first.run_ok("lictor init").contains("already initialized"));
    assert_eq!(disk_state(&first), before);
    assert_fails_cleanly(&first, "lictor init -datacenter=other", "already initialized in datacenter dc1");
    assert_fails_cleanly(&first, &format!("lictor init -join={unsecured}"), "already initialized in datacenter dc1");
    first.run_ok(&format!("lictor init -start; {SET_TOKEN_ENV_COMMAND}; lictor kv put key value"));
    first.run_ok("id=$(cat /var/lib/lictor/agent.pid); lictor init -start | grep \"process $id \"; lictor kv get key");
}

#[test]
fn an_interrupted_init_can_be_rerun_even_though_its_invitation_is_used_up() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub1", Some(&image)), 2);
    hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}"));
    for (name, number, flags, listing) in [("client1", 3, "", "catalog nodes"), ("shop-1", 4, "-site", "site list")] {
        let host = internet.add(Machine::boot(name, Some(&image)), number);
        let init = format!("lictor init -join={}", hub.run_ok(&format!("lictor invite {flags}")));
        // Undo the last file rename that `init` performs, to simulate a power cut just before that rename.
        host.run_ok(&format!("{init}; mv /etc/lictor.d/init.hcl{{,.new}}; {init} -start"));
        retry_script_until_success(&hub, &format!("lictor {listing} | grep {name} | grep -v 'offline\\|pending'"));
    }
}

#[test]
fn rerunning_init_keeps_the_configured_release_keys() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, pinned, plain] = [("hub1", 2), ("shop-1", 3), ("shop-2", 4)]
        .map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    let offer = "pass -release-key";
    assert!(!hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}")).contains(offer));
    let init = format!("lictor init -join={}", hub.run_ok("lictor invite -site -uses=2"));
    assert!(plain.run_ok(&init).contains(offer));

    let [first, second, other] = ["A", "E", "I"].map(|last| format!("{}{last}=", "A".repeat(42)));
    let pinning = format!("{init} -release-key={first} -release-key={second}");
    for command in [&pinning, &pinning, &init] {
        assert!(!pinned.run_ok(command).contains(offer), "{command}");
        pinned.run_ok(&format!(r#"grep -Fx '  release_keys = ["{first}", "{second}"]' /etc/lictor.d/init.hcl"#));
    }
    assert_fails_cleanly(&pinned, &format!("{init} -release-key={other}"), "without the release key");
}

#[test]
fn a_playbook_can_run_twice_but_a_changed_flag_is_not_ignored() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub1", Some(&image)), 2);
    let init = "lictor init -start -datacenter=hub -address=10.88.0.2 -address=hub.example.com:443 -bind=10.88.0.2";
    let printed = hub.run_ok(&format!("{init} 2>&1; {init}; {SET_TOKEN_ENV_COMMAND}"));
    assert!(printed.contains("does not listen on port 443"), "{printed}");
    for (flag, value) in [("address", "other"), ("bind", "10.88.0.9"), ("hcl", "log_json=true")] {
        let command = format!("{init} -{flag}={value}");
        assert_fails_without_changing(disk_state_without_journal, &hub, &command, &format!("without this -{flag}"));
    }
    let invite = |flags: &str| hub.run_ok(&format!("lictor invite {flags}"));
    for (name, number, flags) in [("client1", 3, ""), ("shop-1", 4, "-site")] {
        let host = internet.add(Machine::boot(name, Some(&image)), number);
        host.run_ok(&format!("lictor init -join={}; lictor init -join={}", invite(flags), invite(flags)));
        let command = format!("lictor init -join={}", invite("-server"));
        assert_fails_without_changing(disk_state_without_journal, &host, &command, "already initialized");
    }
}

#[test]
fn an_invitation_is_logged_by_its_id_and_never_quoted() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, host] = [("hub1", 2), ("hub2", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.run_ok(&format!("lictor init -start; {SET_TOKEN_ENV_COMMAND}"));
    let invitation = hub.run_ok("lictor invite -server");
    host.run_ok(&format!("lictor init -join={invitation}"));
    let id = hub.run_ok("lictor invite list | awk 'NR == 2 { print $1 }'");
    for line in [format!("created an invitation.*{id} accessor=."), format!("node=hub2 server=true.*{id}")] {
        retry_script_until_success(&hub, &format!("grep '{line}' /var/lib/lictor/agent.log"));
    }
    let error = host.run_ok(&format!("! lictor join -wan {invitation} 2>&1"));
    assert!(error.contains("Error joining") && !error.contains(&invitation[20..60]), "{error}");
}
