//! A fleet set up by `init` survives the removal of a CA, the revocation of a server, and the loss of its hub.

use real::machines::{Internet, Machine};

use super::{
    USE_MANAGEMENT_TOKEN_COMMAND, installed_image, kill_agent, retry_script_until_success, wait_for_clean_doctor,
};

const START_HUB_COMMAND: &str = "lictor init -start -datacenter=hub";

fn join(machine: &Machine, hub: &Machine, flags: &str) {
    machine.expect(&format!("lictor init -start -join={}", hub.expect(&format!("lictor invite {flags}"))));
}

#[test]
fn a_former_ca_cannot_be_removed_while_a_recently_disconnected_site_needs_it() {
    let (internet, image) = (Internet::with_names(&[]), installed_image());
    let [hub, site] = [("hub1", 2), ("shop", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.expect(&format!("{START_HUB_COMMAND}; {USE_MANAGEMENT_TOKEN_COMMAND}"));
    join(&site, &hub, "-site");
    hub.expect("lictor invite cancel $(lictor invite list | awk 'NR == 2 { print $1 }')");
    site.expect("kill -INT $(cat /var/lib/lictor/agent.pid)");
    retry_script_until_success(&hub, "lictor site list | grep offline");

    hub.expect("lictor operator ca rotate");
    let remove = "lictor operator ca remove $(lictor operator ca list | awk '$2 == \"trusted\" { print $1 }')";
    retry_script_until_success(&hub, "lictor operator ca list | grep -i 'sites that need.*shop'");
    assert!(hub.expect(&format!("! {remove} 2>&1")).contains("still need it"));
    site.expect("lictor init -start");
    retry_script_until_success(&hub, remove);
    kill_agent(&site);
    site.expect("lictor init -start");
    retry_script_until_success(&hub, "lictor catalog nodes -datacenter=shop");
}

#[test]
fn a_still_running_revoked_server_does_not_block_joins_or_cause_doctor_warnings() {
    let (internet, image) = (Internet::with_names(&[]), installed_image());
    let boot = |number: u8| internet.add(Machine::boot(&format!("host{number}"), Some(&image)), number);
    let [stolen, second, third, spare] = [2, 3, 4, 5].map(boot);
    stolen.expect(&format!("{START_HUB_COMMAND}; {USE_MANAGEMENT_TOKEN_COMMAND}; lictor invite -site"));
    [&second, &third].into_iter().for_each(|server| join(server, &stolen, "-server"));
    retry_script_until_success(&stolen, "[ $(lictor operator raft list-peers | grep -c ' true ') = 3 ]");
    retry_script_until_success(&stolen, "[ $(lictor members -wan | grep -c alive) = 3 ]");
    let invitation = stolen.expect("lictor invite -server");
    second.expect(&format!("export CONSUL_HTTP_TOKEN={}", stolen.expect("cat /etc/lictor.d/management.token")));
    retry_script_until_success(&second, "lictor revoke host2");

    spare.expect(&format!("lictor init -start -join={invitation}"));
    retry_script_until_success(&second, "lictor operator raft list-peers | grep 'host5.* true '");
    wait_for_clean_doctor(&second);
}

#[test]
fn a_client_rejoins_after_the_hub_is_restored_on_a_new_server_with_the_same_gossip_key() {
    let (internet, image) = (Internet::with_names(&[]), installed_image());
    let boot = |name: &str, number: u8| internet.add(Machine::boot(name, Some(&image)), number);
    let (lost, client, new) = (boot("hub1", 2), boot("client1", 3), boot("hub2", 4));
    lost.expect(&format!("{START_HUB_COMMAND}; {USE_MANAGEMENT_TOKEN_COMMAND}; lictor kv put key value"));
    join(&client, &lost, "");
    let (key, token) =
        (lost.expect("grep ^encrypt /etc/lictor.d/init-secrets.hcl"), lost.expect("cat $CONSUL_HTTP_TOKEN_FILE"));
    lost.expect(&format!("lictor snapshot save {:?}", new.home().join("backup.snap")));
    drop(lost);

    new.expect(&format!(
        "{START_HUB_COMMAND} -hcl='{key}'; {USE_MANAGEMENT_TOKEN_COMMAND}; lictor snapshot restore backup.snap"
    ));
    new.expect(&format!("echo {token} >/etc/lictor.d/management.token; lictor join 10.88.0.3"));
    retry_script_until_success(&client, &format!("lictor kv get -token={token} key"));
}
