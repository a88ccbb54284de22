//! Runs the blocks of `docs/guide/repair-site.md` and `docs/guide/change-fleet.md` that need a real hub and site.

use real::readme;

use super::damage::{FLIP_BIT, write_receipts};
use super::*;

/// Returns the blocks of a page that name their machine.
fn machine_blocks<const COUNT: usize>(page: &str) -> [String; COUNT] {
    let scripts = readme::blocks(page).into_iter().map(|block| block.text).filter(|text| text.starts_with("# On "));
    Vec::from_iter(scripts).try_into().expect("the test runs every such block")
}

#[test]
fn the_guide_salvages_a_damaged_site() {
    let [repair] = machine_blocks(include_str!("../../../../../docs/guide/repair-site.md"));
    let shop = Shop::open("-allow-repair");
    write_receipts(&shop);
    reboot(&shop.server, FLIP_BIT);
    until(&shop.hub, "lictor site read shop | grep 'is damaged'");

    shop.hub.run_ok(&repair.replace("shop-17", "shop").replace("-action", "-yes -action"));

    shop.server.run_ok("lictor kv get first");
}

#[test]
fn the_guide_updates_the_agent_of_a_site() {
    let [keygen, pin, create, apply] = machine_blocks(include_str!("../../../../../docs/guide/change-fleet.md"));
    let shop = Shop::open("");
    // The hub also serves as the operator's own machine.
    shop.server.run_ok(&pin.replace("PUBLIC_KEY", &shop.hub.run_ok(&keygen)));
    reboot(&shop.server, "true");
    until(&shop.hub, WORKS);
    shop.download_binary("touch /run/release");

    shop.hub.run_ok(&create);
    shop.hub.run_ok(&apply.replace("-wait=1h", "-wait=1s").replace("-timeout=30m", "-timeout=1m"));

    shop.server.run_ok("ls /run/release");
}
