//! Devices that the hub takes back by their fingerprint.

use super::*;

#[test]
fn a_removed_site_returns_only_by_its_whole_fingerprint() {
    let shop = Shop::open("");
    let _till = shop.add_till("till", 11);
    let _stolen = shop.add_till("stolen", 12);
    shop.hub.run_ok("lictor site remove -node=stolen shop");
    shop.hub.run_ok("echo no | script -qc 'lictor site remove shop' /dev/null | grep 'Nothing was changed'");
    assert!(shop.hub.run_ok("lictor site remove shop 2>&1").contains("site shop is online"));
    let device = shop.rejected("box1");
    assert!(!shop.hub.run_ok("lictor site list -status=pending").contains("shop"));
    shop.refuses("site approve shop", "whole -fingerprint");
    shop.refuses(&format!("site approve {} shop", &device[..device.len() - 1]), "whole -fingerprint");
    shop.hub.run_ok(&format!("lictor site approve {device} shop"));
    until(&shop.hub, WORKS);
    shop.hub.run_ok(
        "lictor site read shop >site; grep ring=1 site; grep 'till  *admitted' site; [ $(grep -c admitted site) = 1 ]",
    );
}

#[test]
fn a_wiped_till_and_a_spare_with_an_expired_invitation_are_admitted() {
    let shop = Shop::open("");
    let till = shop.add_till("till", 11);
    let expired = shop.hub.run_ok("lictor invite -site -ttl=1s");
    reboot(&till, "rm -r ./*");
    let device = shop.rejected("till");
    shop.refuses("site approve -node=till shop", "no matching client agent");
    shop.hub.run_ok(&format!("lictor site approve -node=till {device} shop"));
    shop.wait_for_node("till");

    kill_agent(&shop.server);
    let _spare = shop.add("spare", 3, &format!("-datacenter=shop -join={expired}"));
    let device = shop.rejected("spare");
    shop.refuses("site replace shop", "whole -fingerprint");
    shop.hub.run_ok(&format!("lictor site replace {device} shop"));
    until(&shop.hub, WORKS);
    shop.wait_for_node("till");
}

#[test]
fn a_site_that_awaited_approval_before_a_restore_is_admitted() {
    let shop = Shop::open("");
    reboot(&shop.hub, "cp -a raft /run/backup");
    until(&shop.hub, "lictor invite list");
    let _van = shop.add("van", 3, &format!("-join={}", shop.hub.run_ok("lictor invite -site -approve")));
    reboot(&shop.hub, "rm -r raft; cp -a /run/backup raft");
    let device = shop.rejected("van");
    shop.refuses(&format!("site approve {device} van"), "add -label");
    shop.hub.run_ok(&format!("lictor site approve {device} -label=ring=2 van"));
    until(&shop.hub, "lictor site list | grep 'van .*online.*ring=2'");
}

#[test]
fn a_till_that_was_removed_by_mistake_returns() {
    let shop = Shop::open("");
    let _till = shop.add_till("till", 11);
    // The till has then finished the checks of its start, which would notice the removal too.
    until(&shop.server, &format!("grep 'issued a certificate.*till.*Certificate' {DATA}/agent.log"));
    let hint = shop.hub.run_ok("lictor site remove -node=till shop 2>&1");
    let undo = format!("lictor site approve -node=till {} shop", shop.rejected("till"));
    assert!(hint.ends_with(&undo), "{hint}");
    shop.hub.run_ok(&undo);
    shop.wait_for_node("till");
}

/// Replaces a server that keeps running, and waits until its till has moved to the spare.
fn replace_running_server(flags: &str) -> (Shop, [Machine; 2]) {
    let shop = Shop::open(flags);
    let till = shop.add_till("till", 11);
    let spare = shop.add("spare", 3, &format!("-datacenter=shop -join={}", shop.invitation));
    until(&shop.hub, "lictor site replace shop");
    ["spare", "till"].into_iter().for_each(|node| shop.wait_for_node(node));
    (shop, [till, spare])
}

#[test]
fn a_till_leaves_a_replaced_server_that_the_hub_may_not_stop() {
    let (shop, _others) = replace_running_server("");
    shop.server.run_ok("lictor kv get config/a");
}

#[test]
fn a_replaced_server_stops_until_it_is_taken_back() {
    let (shop, _others) = replace_running_server("-allow-repair");
    until(&shop.server, &format!("grep 'Error starting agent.*has replaced' {DATA}/agent.log"));
    shop.hub.run_ok(&format!("lictor site replace {} shop", shop.rejected("box1")));
    until(&shop.server, "lictor kv get config/a");
}
