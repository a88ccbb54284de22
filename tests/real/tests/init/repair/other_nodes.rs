//! Power cuts and damaged files on a till, and on one of three servers.

use real::pool::poll_until;

use super::*;

/// Runs `damage` on each `$file` of `node` in turn, and does what the hub offers unless the node heals.
fn damage_each_file(shop: &Shop, machine: &Machine, node: &str, damage: &str) {
    machine.run_ok(&format!("export CONSUL_HTTP_TOKEN={}", shop.server.run_ok("cat $CONSUL_HTTP_TOKEN_FILE")));
    let done = for_each_data_file(machine, |file| {
        reboot(machine, &format!("file={file}; {damage}"));
        let repair = format!(
            "lictor site repair -yes -action=salvage shop || lictor site repair -yes -action=rejoin shop ||
            lictor site approve -node={node} -fingerprint=$(lictor site rejected | grep {node} | cut -d' ' -f1) shop"
        );
        let works = format!("lictor members | grep 'box1.*alive' && lictor kv put done/{}", &file[2..]);
        poll_until(super::super::TIMEOUT, &format!("recovery of {file}"), || {
            let has_recovered = machine.run(&format!("{works} || {{ sleep 0.5; {works}; }}")).status.success();
            if !has_recovered {
                shop.hub.run(&repair);
            }
            has_recovered.then_some(())
        });
        shop.wait_for_node(node);
    });
    for expected in ["node-id", "keyring", "tls/"] {
        assert!(done.iter().any(|file| file.contains(expected)), "{expected} is not in {done:?}");
    }
}

fn damage_till(damage: &str) {
    let shop = Shop::open("");
    damage_each_file(&shop, &shop.add_till("till", 11), "till", damage);
}

fn damage_server(damage: &str) {
    let shop = Shop::open("-allow-repair");
    let [_second, third] = shop.add_two_servers();
    damage_each_file(&shop, &third, "box3", damage);
    until(&shop.hub, HAS_THREE_VOTERS);
}

#[test]
fn a_till_returns_after_each_file_is_truncated() {
    damage_till(TRUNCATE_FILE);
}

#[test]
fn a_till_that_advertises_a_reconnect_timeout_leaves_when_it_loses_power() {
    let shop = Shop::open("");
    let flags = format!(r#"-role=client -join={} -hcl='advertise_reconnect_timeout = "1s"'"#, shop.invitation);
    let till = shop.add("till", 11, &flags);
    shop.wait_for_node("till");
    kill_agent(&till);
    until(&shop.server, "lictor members | grep 'till.*left'");
    until(&shop.hub, "lictor site summary | grep '(0 failing'");
    power_on(&till);
    shop.wait_for_node("till");
}

mod variations {
    use super::*;

    #[test]
    fn a_till_returns_after_each_file_is_deleted() {
        damage_till(DELETE_FILE);
    }

    #[test]
    fn a_till_returns_after_each_file_is_corrupted() {
        damage_till(CORRUPT_FILE);
    }

    #[test]
    fn a_server_of_three_returns_after_each_file_is_truncated() {
        damage_server(TRUNCATE_FILE);
    }

    #[test]
    fn a_server_of_three_returns_after_each_file_is_deleted() {
        damage_server(DELETE_FILE);
    }

    #[test]
    fn a_server_of_three_returns_after_each_file_is_corrupted() {
        damage_server(CORRUPT_FILE);
    }
}
