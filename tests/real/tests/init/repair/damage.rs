//! Damaged data on a site's only server.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use super::*;

/// Flips a bit in the second key of `write_receipts`.
pub(super) const FLIP_BIT: &str =
    "for file in $(grep -l QQQQQQQQ raft/*); do for at in $(grep -abo 'QQQQQQQQ*' $file | cut -d: -f1)
    do printf P | dd of=$file bs=1 seek=$at conv=notrunc; done; done";

pub(super) fn write_receipts(shop: &Shop) {
    shop.server.run_ok(
        "lictor kv put first kept; lictor kv put second QQQQQQQQQQQQ; for n in $(seq 20); do lictor kv put $n; done",
    );
}

/// Runs `damage` on each `$file` in turn, and repairs the site with the first action that applies unless it heals.
fn damage_each_file(damage: &str) {
    let shop = Shop::open("-allow-repair");
    shop.confirm_release("[ $1 != agent ] || touch /run/release");
    shop.server.run_ok("lictor services register -name=pos");
    until(&shop.server, &format!("[ ! -e {DATA}/hub-definitions-guard.json ]"));
    let done = for_each_data_file(&shop.server, |file| {
        reboot(&shop.server, &format!("rm /run/release; file={file}; {damage}"));
        let repair = "{ lictor site read shop | grep 'site repair' &&
            { lictor site repair -yes -action=salvage shop || lictor site repair -yes -action=reset shop; }; false; }";
        let runs_release = "lictor site logs shop | grep '^==> box1.*release r1'";
        until(&shop.hub, &format!(": {file}; {WORKS} && {runs_release} || {repair}"));
        until(&shop.server, &format!(": {file}; ls /run/release"));
    });
    for expected in ["node-id", "raft/journal", "identity.json", "keyring", "record.json", "config.hcl", "services/"] {
        assert!(done.iter().any(|file| file.contains(expected)), "{expected} is not in {done:?}");
    }
    reboot(&shop.server, "rm -r ./*");
    shop.hub.run_ok(&format!("lictor site replace {} shop", shop.rejected("box1")));
    until(&shop.hub, WORKS);
}

#[test]
fn a_site_returns_after_each_file_is_truncated() {
    damage_each_file(TRUNCATE_FILE);
}

#[test]
fn a_repair_says_what_it_loses_asks_keeps_the_files_and_is_audited() {
    let shop = Shop::open(r#"-allow-repair -hcl='audit { enabled = true sink "a" { path = "/run/audit.json" } }'"#);
    let _till = shop.add_till("till", 11);
    let _stolen = shop.add_till("stolen", 12);
    shop.refuses("site repair -yes -action=reset shop", "no server reports that it is broken");
    write_receipts(&shop);
    // The site is now older than the rollout of the first revision.
    shop.hub.run_ok("lictor rollout undo; lictor rollout start 1");
    until(&shop.hub, WORKS);
    shop.server.run_ok("lictor revoke stolen");
    until(&shop.server, &format!("grep -q Revocation {DATA}/repair/identity.json"));
    reboot(&shop.server, FLIP_BIT);
    until(&shop.hub, "lictor site list | grep failing && lictor site read shop | grep 'is damaged'");
    shop.refuses("site doctor shop", "is damaged");
    shop.refuses("site repair -action=salvage shop", "Loses all later writes");
    shop.hub
        .run_ok("lictor site repair -action=salvage -yes shop; lictor fleet history | grep 'salvage on server box1'");
    shop.server.run_ok(&format!("lictor kv get first; ls {DATA}/raft/damaged.*; grep RepairEvent /run/audit*"));
    shop.wait_for_node("till");

    shop.hub.run_ok(
        "hour=$(date -ud 12hours +%H); lictor site window write -start=$hour:00 -end=$hour:30 -time-zone=UTC closed",
    );
    shop.hub.run_ok("sed -i s/1/2/ fleet/keys.hcl; lictor fleet apply -detach fleet");
    reboot(&shop.server, "truncate -s 10 raft/*");
    until(&shop.hub, "lictor site repair shop | grep \"Loses the site's own keys\"");
    shop.hub.run_ok("lictor site repair -action=reset -yes shop");
    until(&shop.hub, WORKS);
    shop.wait_for_node("till");
    shop.refuses("kv get -datacenter=shop first", "No key exists");
    shop.refuses("site logs -node=stolen shop", "stolen");
    shop.server.run_ok(&format!("ls {DATA}/damaged-*/raft/journal; grep -q Revocation {DATA}/repair/identity.json"));
    super::super::assert_anonymous_access_denied(&shop.server);
}

#[test]
fn a_broken_server_gives_the_hub_only_what_it_permits() {
    let shop = Shop::open(r#"-hcl='fleet { allow_diagnostics = false forward = ["box1:7000", "box1:8500"] }'"#);
    shop.refuses("site doctor shop", "cannot be repaired from the hub");
    write_receipts(&shop);
    reboot(&shop.server, FLIP_BIT);
    until(&shop.hub, "lictor site read shop | grep 'is damaged'");
    shop.refuses("site repair -yes -action=reset shop", "does not permit repairs");
    shop.refuses("site logs shop", "does not permit diagnostics");
    shop.refuses("site forward -stdio shop box1:22", "not listed");
    shop.refuses("site forward -stdio shop box1:8500", "never forwarded");
    let listener = shop.server.open_socket(|| std::net::TcpListener::bind("127.0.0.1:7000")).unwrap();
    std::thread::spawn(move || std::io::Write::write_all(&mut listener.accept().unwrap().0, b"hello"));
    assert_eq!(shop.hub.run_ok("lictor site forward -stdio shop box1:7000"), "hello");
}

#[test]
fn a_server_that_cannot_start_gets_signed_releases() {
    let shop = Shop::open("");
    // Only this release can start while the file exists, as if it alone knew the disk format or the setting.
    shop.confirm_release("rm -f /etc/lictor.d/later.hcl");
    reboot(&shop.server, "echo later = 1 >/etc/lictor.d/later.hcl; truncate -s 5 releases/*/lictor");
    until(&shop.hub, WORKS);

    reboot(&shop.server, r#"echo 'addresses { dns = "192.0.2.1" }' >/etc/lictor.d/dns.hcl"#);
    until(&shop.hub, "lictor site read shop | grep 'cannot start.*192.0.2.1'");
    shop.release(2, "[ $1 != agent ] || exit 3", r#"node_meta { release = "two" }"#, "-detach");
    until(&shop.hub, "lictor site read shop | grep 'cannot start.*r2 failed'");
    shop.release(3, ":", r#"addresses { dns = "127.0.0.1" }"#, "-detach");
    until(&shop.hub, WORKS);
}

#[test]
fn a_signed_fragment_permits_the_repair_of_a_server_that_is_already_damaged() {
    let shop = Shop::open("");
    write_receipts(&shop);
    reboot(&shop.server, FLIP_BIT);
    until(&shop.hub, "lictor site repair shop | grep 'does not permit repairs'");
    shop.release(1, ":", "fleet { allow_repair = true }", "-detach");
    until(&shop.hub, "lictor site repair shop | grep 'Loses all later writes'");
    shop.hub.run_ok("lictor site repair -action=salvage -yes shop; lictor kv get -datacenter=shop first");
}

#[test]
fn a_late_listen_address_does_not_count_against_a_new_revision() {
    let shop = Shop::open("");
    shop.hub.run_ok(
        r#"echo 'assignment "pos" { service { name = "pos" } }' >fleet/pos.hcl; lictor fleet apply -detach fleet"#,
    );
    until(&shop.hub, "lictor catalog services -datacenter=shop | grep pos");
    reboot(&shop.server, r#"echo 'addresses { dns = "192.0.2.1" }' >/etc/lictor.d/dns.hcl"#);
    // The third of these lines follows the fourth attempt.
    until(&shop.server, &format!("[ $(grep -c 'Error starting agent; retrying' {DATA}/agent.log) -ge 3 ]"));
    shop.server.run_ok("ip address add 192.0.2.1/32 dev lo");
    until(&shop.hub, WORKS);
    assert!(!shop.server.run_ok(&format!("cat {DATA}/agent.log")).contains("restarted repeatedly"));
}

#[test]
fn a_server_with_a_full_disk_can_be_repaired() {
    let shop = Shop::open("-allow-repair");
    write_receipts(&shop);
    until(&shop.server, &format!("[ $(wc -c <{DATA}/repair/reserve) = 4194304 ]"));
    let shrink = "cp -a . /run/data; mount -t tmpfs -o size=32m tmpfs $PWD; cp -a /run/data/. $PWD";
    reboot(&shop.server, &format!("{FLIP_BIT}; {shrink}; cat /dev/zero >$PWD/filler || true"));

    until(&shop.hub, "lictor site repair shop | grep 'Loses all later writes'");
    shop.hub.run_ok("lictor site repair -action=salvage -yes shop; lictor kv get -datacenter=shop first");
    until(&shop.hub, WORKS);
    until(&shop.server, &format!("rm -f {DATA}/filler; [ $(wc -c <{DATA}/repair/reserve) = 4194304 ]"));
}

#[test]
fn a_reset_works_on_a_full_disk_after_a_salvage_has_failed() {
    let shop = Shop::open("-allow-repair");
    shop.server.run_ok("for n in $(seq 12); do head -c 400000 /dev/urandom | lictor kv put large/$n -; done");
    write_receipts(&shop);
    until(&shop.server, &format!("[ $(cat {DATA}/repair/reserve* | wc -c) = 6291456 ]"));
    let shrink = "cp -a . /run/data; mount -t tmpfs -o size=48m tmpfs $PWD; cp -a /run/data/. $PWD";
    let fill = "cat /dev/zero >>$PWD/filler || true";
    reboot(&shop.server, &format!("{FLIP_BIT}; {shrink}; {fill}"));
    until(&shop.hub, "lictor site repair shop | grep 'Loses all later writes'");
    shop.refuses("site repair -action=salvage -yes shop", "No space left");
    until(&shop.server, &format!("[ -z \"$(find {DATA}/raft -name 'new.*')\" ]"));
    // The program that has filled the disk also takes the space that the salvage has released.
    reboot(&shop.server, fill);
    until(&shop.hub, "lictor site repair shop | grep -- -action=reset");

    shop.hub.run_ok("lictor site repair -action=reset -yes shop");

    until(&shop.hub, WORKS);
}

#[test]
fn a_server_reports_an_invalid_configuration_and_permits_nothing() {
    let shop = Shop::open("-allow-repair");
    let manager =
        shop.server.open_socket(|| UnixDatagram::bind_addr(&SocketAddr::from_abstract_name("manager")?)).unwrap();
    kill_agent(&shop.server);
    shop.server.run_ok("export NOTIFY_SOCKET=@manager; echo 'fleet { alow_repair = false }' >/etc/lictor.d/a.hcl");
    power_on(&shop.server);

    until(&shop.hub, "lictor site read shop | grep 'cannot start.*alow_repair'");
    shop.refuses("site repair -yes -action=reset shop", "does not permit repairs");
    shop.refuses("site logs shop", "does not permit diagnostics");
    shop.server.run_ok("lictor members 2>&1 | grep refused");
    let mut message = [0; 1024];
    manager.recv(&mut message).unwrap();
    assert!(message.starts_with(b"STATUS=The agent cannot start"));

    shop.server.run_ok(r#"echo 'ca_file = "/mistyped"' >/etc/lictor.d/a.hcl"#);
    until(&shop.hub, "lictor site read shop | grep 'cannot start.*mistyped'");

    reboot(&shop.server, r#"echo 'bind_addr = "192.0.2.77"' >/etc/lictor.d/a.hcl"#);
    until(&shop.hub, "lictor site read shop | grep 'cannot start.*192.0.2.77'");

    shop.server.run_ok(r#"echo 'log_file = "/proc/mistyped/log"' >/etc/lictor.d/a.hcl"#);
    until(&shop.hub, WORKS);
    shop.server.run_ok(&format!("grep 'could not open log_file' {DATA}/agent.log"));
}

#[test]
fn repeated_crashes_are_a_problem_of_the_site() {
    let shop = Shop::open("");
    for _ in 0..2 {
        reboot(&shop.server, ":");
        until(&shop.hub, WORKS);
    }
    until(&shop.hub, "lictor site list | grep failing && lictor site read shop | grep 'lictor:crashes.*2 times'");
}

mod variations {
    use super::*;

    #[test]
    fn a_site_returns_after_each_file_is_deleted() {
        damage_each_file(DELETE_FILE);
    }

    #[test]
    fn a_site_returns_after_each_file_is_corrupted() {
        damage_each_file(CORRUPT_FILE);
    }
}
