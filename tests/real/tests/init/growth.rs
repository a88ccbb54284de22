//! A hub grows to three servers, as `docs/fleet/fleet.md` says, and loses the first.

use std::net::TcpListener;

use real::machines::{Machine, SimulatedInternet};

use super::getting_started::receive_alerts;
use super::{
    SET_TOKEN_ENV_COMMAND, TIMEOUT, disk_image_with_lictor, kill_agent, retry_script_until_success as until,
    wait_until_doctor_passes,
};

const WRITE_SHARED_SETTINGS: &str = r#"echo '
    plugin "webhook" { bundled = true allow { urls = ["http://10.88.0.6/"] } }
    notify "ops" { plugin = "webhook" config = { url = "http://10.88.0.6/" } sources = ["unhealthy-sites"] for = "0s" }
    backup { interval = "1s" }' >/etc/lictor.d/shared.hcl"#;

#[test]
fn sites_rollouts_alerts_and_backups_continue_without_the_first_server() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [first, second, third, shop, receiver] = [("hub1", 2), ("hub2", 3), ("hub3", 4), ("shop", 5), ("alerts", 6)]
        .map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    let alerts = receive_alerts(receiver.open_socket(|| TcpListener::bind("10.88.0.6:80")).unwrap());
    let add_to_dns = |number| {
        for machine in [&first, &second, &third, &shop] {
            machine.run_ok(&format!("echo 10.88.0.{number} hub.test >>/etc/hosts; echo multi on >/etc/host.conf"));
        }
    };
    add_to_dns(2);
    first.run_ok(&format!("{WRITE_SHARED_SETTINGS}; lictor init -start -address=hub.test; {SET_TOKEN_ENV_COMMAND}"));
    let invitation = first.run_ok("lictor invite -site");
    shop.run_ok(&format!("lictor init -start -join={invitation} -hcl='wan {{ keep_alive = \"5s\" }}'"));

    let join = || format!("lictor init -start -join={} 2>&1", first.run_ok("lictor invite -server"));
    for printed in [second.run_ok(&join()), first.run_ok("! lictor doctor")] {
        for warning in ["Notifier ops", "backups stop if server hub1", "sites go offline if server hub1"] {
            assert!(printed.contains(warning), "{warning}: {printed}");
        }
    }
    [3, 4].into_iter().for_each(add_to_dns);
    third.run_ok(&format!("{WRITE_SHARED_SETTINGS}; {}", join()));
    kill_agent(&second);
    second.run_ok(&format!("{WRITE_SHARED_SETTINGS}; lictor init -start"));
    second.run_ok(&format!("export CONSUL_HTTP_TOKEN={}", first.run_ok("cat $CONSUL_HTTP_TOKEN_FILE")));
    [&first, &second, &third].into_iter().for_each(wait_until_doctor_passes);

    drop(first);
    until(&second, "lictor kv put -datacenter=shop probe");
    second.run_ok(r#"mkdir fleet; echo 'assignment "all" { keys "a/" { values = { b = "new" } } }' >fleet/all.hcl"#);
    second.run_ok("lictor fleet apply -detach fleet");
    until(&second, "lictor kv get -datacenter=shop a/b");
    second.run_ok("lictor kv put written-after-the-loss");
    until(&third, "zcat /var/lib/lictor/backups/*.snap | grep -c written-after-the-loss");
    shop.run_ok(&format!(
        r#"{SET_TOKEN_ENV_COMMAND}; echo 'service {{ name = "pos" check {{ ttl = "1h" }} }}' >pos.hcl
           lictor services register pos.hcl"#
    ));
    assert!(alerts.recv_timeout(TIMEOUT).unwrap().contains("shop"));
}
