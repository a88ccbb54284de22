//! Tests `site forward` with a real OpenSSH client. The user at the hub logs in to a client node of a site, although
//! the site is behind NAT.

use real::machines::{Machine, SimulatedInternet};

use super::{SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, retry_script_until_success};

/// Starts `sshd` and authorizes the key in `$KEY`. The script first creates the `sshd` user and `/run/sshd`, because
/// unpacking the OpenSSH package creates neither.
const START_SSHD_SCRIPT: &str = r#"
    id sshd || echo 'sshd:x:990:65534::/run/sshd:/usr/sbin/nologin' >>/etc/passwd
    echo 'repair:x:991:65534::/:/bin/sh' >>/etc/passwd
    mkdir -m 755 /run/sshd
    echo "$KEY" >/run/authorized_keys
    chmod 644 /run/authorized_keys
    ssh-keygen -q -t ed25519 -N '' -f /run/host_key
    "$(command -v sshd)" -f /dev/null -h /run/host_key -E /run/sshd.log -o AuthorizedKeysFile=/run/authorized_keys \
      -o StrictModes=no -o Port=22 -o Port=2222
"#;

fn forwarded_ssh_command(port: u16) -> String {
    format!(
        "ssh -F /dev/null -i key -p {port} -o BatchMode=yes -o StrictHostKeyChecking=no \
         -o UserKnownHostsFile=/dev/null -o ProxyCommand='lictor site forward shop-1 %h:%p' repair@till-1 uname -n"
    )
}

#[test]
fn openssh_can_log_in_to_a_site_node_behind_nat() {
    let internet = SimulatedInternet::with_names(&[("hub.example.com", 2)]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub", Some(&image)), 2);
    let lan = internet.add_lan(10);
    hub.run_ok(&format!("lictor init -start -datacenter=hub -address=hub.example.com; {SET_TOKEN_ENV_COMMAND}"));
    let join =
        format!("lictor init -start -join={}", hub.run_ok("lictor invite -site -uses=2 -clients=4 -names='shop-*'"));
    let server = lan.add(Machine::boot("shop-1", Some(&image)), 2);
    server.run_ok(&format!(r#"{join} -hcl='fleet {{ forward = ["till-*:22"] }}'"#));
    let till = lan.add(Machine::boot("till-1", Some(&image)), 3);
    till.run_ok(&format!("{join} -role=client"));
    let key = hub.run_ok("ssh-keygen -q -t ed25519 -N '' -f key; cat key.pub");
    till.run_ok(&format!("KEY='{key}'\n{START_SSHD_SCRIPT}"));

    retry_script_until_success(&hub, &format!("[ \"$({})\" = till-1 ]", forwarded_ssh_command(22)));

    let unlisted = hub.run_ok(&format!("! {} 2>&1", forwarded_ssh_command(2222)));
    assert!(unlisted.contains("not listed in fleet.forward"), "{unlisted}");
    let weak = "0d5c2a1e-3f4b-4c6d-8e7f-9a0b1c2d3e4f";
    hub.run_ok(&format!(
        r#"lictor acl policy create -name=weak -rules='operator = "write" fleet = "write"'
           lictor acl token create -policy-name=weak -secret={weak}
           echo {weak} >weak.token"#
    ));
    let denied = hub.run_ok(&format!("! CONSUL_HTTP_TOKEN_FILE=weak.token {} 2>&1", forwarded_ssh_command(22)));
    assert!(denied.contains("the token needs forward"), "{denied}");
}
