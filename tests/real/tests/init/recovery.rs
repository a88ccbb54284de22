//! A fleet set up by `init` survives the removal of a CA, the revocation of a server, and the loss of its hub.

use real::machines::{Machine, SimulatedInternet};

use super::{
    SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, kill_agent, retry_script_until_success, wait_until_doctor_passes,
};

const START_HUB_COMMAND: &str = "lictor init -start -datacenter=hub";

fn join_with_invitation(machine: &Machine, hub: &Machine, flags: &str) {
    machine.run_ok(&format!("lictor init -start -join={}", hub.run_ok(&format!("lictor invite {flags}"))));
}

#[test]
fn an_old_ca_cannot_be_removed_until_an_offline_site_has_reconnected() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, site] = [("hub1", 2), ("shop", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.run_ok(&format!("{START_HUB_COMMAND}; {SET_TOKEN_ENV_COMMAND}"));
    join_with_invitation(&site, &hub, "-site");
    hub.run_ok("lictor invite cancel $(lictor invite list | awk 'NR == 2 { print $1 }')");
    site.run_ok("kill -INT $(cat /var/lib/lictor/agent.pid)");
    retry_script_until_success(&hub, "lictor site list | grep offline");

    hub.run_ok("lictor operator ca rotate");
    let remove = "lictor operator ca remove $(lictor operator ca list | awk '$2 == \"trusted\" { print $1 }')";
    retry_script_until_success(&hub, "lictor operator ca list | grep -i 'sites that need.*shop'");
    assert!(hub.run_ok(&format!("! {remove} 2>&1")).contains("still need it"));
    site.run_ok("lictor init -start");
    retry_script_until_success(&hub, remove);
    kill_agent(&site);
    site.run_ok("lictor init -start");
    retry_script_until_success(&hub, "lictor catalog nodes -datacenter=shop");
    join_with_invitation(&site, &hub, "-site");
}

#[test]
fn a_revoked_server_that_keeps_running_does_not_block_joins_or_cause_doctor_warnings() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let boot = |number: u8| internet.add(Machine::boot(&format!("host{number}"), Some(&image)), number);
    let [stolen, second, third, spare] = [2, 3, 4, 5].map(boot);
    stolen.run_ok(&format!("{START_HUB_COMMAND}; {SET_TOKEN_ENV_COMMAND}; lictor invite -site"));
    [&second, &third].into_iter().for_each(|server| join_with_invitation(server, &stolen, "-server"));
    retry_script_until_success(&stolen, "[ $(lictor operator raft list-peers | grep -c ' true ') = 3 ]");
    retry_script_until_success(&stolen, "[ $(lictor members -wan | grep -c alive) = 3 ]");
    let invitation = stolen.run_ok("lictor invite -server");
    second.run_ok(&format!("export CONSUL_HTTP_TOKEN={}", stolen.run_ok("cat /etc/lictor.d/management.token")));
    retry_script_until_success(&second, "lictor revoke host2");

    spare.run_ok(&format!("lictor init -start -join={invitation}"));
    retry_script_until_success(&second, "lictor operator raft list-peers | grep 'host5.* true '");
    wait_until_doctor_passes(&second);
}

#[test]
fn a_client_rejoins_after_the_hub_is_restored_on_a_new_server_with_the_same_gossip_key() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let boot = |name: &str, number: u8| internet.add(Machine::boot(name, Some(&image)), number);
    let lost = boot("hub1", 2);
    let client = boot("client1", 3);
    let new = boot("hub2", 4);
    lost.run_ok(&format!("{START_HUB_COMMAND}; {SET_TOKEN_ENV_COMMAND}; lictor kv put key value"));
    join_with_invitation(&client, &lost, "");
    let key = lost.run_ok("grep ^encrypt /etc/lictor.d/init-secrets.hcl");
    let token = lost.run_ok("cat $CONSUL_HTTP_TOKEN_FILE");
    lost.run_ok(&format!("lictor snapshot save {:?}", new.home().join("backup.snap")));
    drop(lost);

    new.run_ok(&format!(
        "{START_HUB_COMMAND} -hcl='{key}'; {SET_TOKEN_ENV_COMMAND}; lictor snapshot restore backup.snap"
    ));
    new.run_ok(&format!("echo {token} >/etc/lictor.d/management.token; lictor join 10.88.0.3"));
    retry_script_until_success(&client, &format!("lictor kv get -token={token} key"));
}

#[test]
fn openssl_accepts_a_renewed_https_certificate_with_the_former_ca() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, host] = [("hub1", 2), ("web", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.run_ok(&format!("{START_HUB_COMMAND} -hcl='auto_encrypt {{ allow_tls = true }}'; {SET_TOKEN_ENV_COMMAND}"));
    let own_chain = "cat /var/lib/lictor/tls/server*.pem | sed -n '/BEGIN CERT/,/END CERT/p'";
    retry_script_until_success(&hub, &format!("{own_chain} | openssl x509 -noout"));
    let chain = hub.run_ok(own_chain);
    let serial = hub.run_ok(&format!("{own_chain} | openssl x509 -noout -serial"));
    std::fs::write(host.home().join("ca.pem"), &chain[chain.rfind("-----BEGIN").unwrap()..]).unwrap();
    let key = hub.run_ok("grep ^encrypt /etc/lictor.d/init-secrets.hcl");
    let token = hub.run_ok("cat $CONSUL_HTTP_TOKEN_FILE");
    host.run_ok(&format!(
        r#"lictor agent -data-dir=data -datacenter=hub -retry-join=10.88.0.2 -hcl='{key} ca_file = "ca.pem"
           verify_outgoing = true verify_server_hostname = true auto_encrypt {{ tls = true }} ports {{ https = 8501 }}
           acl {{ enabled = true tokens {{ agent = "{token}" }} }}' &>/var/lib/lictor/agent.log &"#
    ));
    let connect = "openssl s_client -connect 127.0.0.1:8501 -CAfile ca.pem -verify_return_error </dev/null >shown";
    for _ in 0..3 {
        retry_script_until_success(&host, &format!("{connect} && openssl x509 <shown >before"));
        hub.run_ok("lictor operator ca rotate");
        retry_script_until_success(&host, &format!("{connect} && ! openssl x509 <shown | cmp before"));
    }
    retry_script_until_success(&hub, &format!("{own_chain} | openssl x509 -noout -serial | grep -v {serial}"));
}
