//! The messages that `rollout undo` prints for the operator.

use super::*;

fn assignment_with_kv_value(value: &str) -> String {
    format!(r#"assignment "all" {{ expand = true keys "config/" {{ values = {{ price = "{value}" }} }} }}"#)
}

#[test]
fn rollout_undo_lists_sites_that_cannot_roll_back() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    wait_for_json(&hub, "/v1/site/shop", |site| site["Status"] == "online");
    hub.run_cli_ok(&["site", "label", "shop", "price=1"]);
    lab.apply(&hub, &assignment_with_kv_value("${label.price}"));
    lab.apply(&hub, &assignment_with_kv_value("wrong"));
    wait_until_converged(&hub, 2);
    hub.run_cli_ok(&["site", "label", "shop", "price="]);

    for command in ["undo", "status"] {
        let output = hub.run_cli_ok(&["rollout", command]);
        let texts = ["cannot return to revision 1, and still run revision 2", "  shop: ", "`lictor site label`"];
        assert!(texts.iter().all(|text| output.contains(text)), "{output}");
    }
    hub.run_cli_ok(&["site", "label", "shop", "price=1"]);
    wait_for_key_value(&site, "config/price", "", "1");
    assert_eq!(get_json(&hub, "/v1/fleet/rollout")["Rollout"]["UndoFailureCount"], 0);
}

#[test]
fn undoing_the_first_revision_prints_how_to_roll_it_out_again() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    lab.apply(&hub, &assignment_with_kv_value("1"));
    wait_until_converged(&hub, 1);

    let output = hub.run_cli_ok(&["rollout", "undo"]);
    assert!(output.contains("removes every item") && output.contains("`lictor rollout start 1`"), "{output}");
    wait_until_converged(&hub, 0);
    hub.run_cli_ok(&["rollout", "start", "1"]);
    wait_for_key_value(&site, "config/price", "", "1");
}

#[test]
fn a_second_undo_changes_nothing_and_prints_a_hint() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    site_config(&[&hub], 1);
    for value in ["good", "bad", "worse"] {
        lab.apply(&hub, &assignment_with_kv_value(value));
    }
    assert!(hub.run_cli_ok(&["rollout", "undo"]).contains("Revision 3 was undone"));
    let output = hub.run_cli_ok(&["rollout", "undo"]);
    assert!(output.contains("Nothing changed") && output.contains("`lictor rollout start REVISION`"), "{output}");
    assert_eq!(get_json(&hub, "/v1/fleet/rollout")["Stable"], 2);
}

#[test]
fn an_undo_restores_the_keys_of_the_site_that_the_revision_had_replaced() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    let large = "x".repeat(400_000);
    site.run_cli_ok(&["kv", "put", "-flags=7", "config/price", "local"]);
    assert_eq!(request(site.address, "PUT", "/v1/kv/config/large", large.as_bytes()).status, 200);
    lab.apply(&hub, &assignment_with_kv_value("1"));
    wait_until_converged(&hub, 1);
    assert_eq!([read_key(&site, "config/price", ""), read_key(&site, "config/large", "")], ["1", ""]);

    hub.run_cli_ok(&["rollout", "undo"]);
    wait_for_json(&site, "/v1/kv/config/price", |found| found[0]["Flags"] == 7);
    assert!(read_key(&site, "config/price", "") == "local" && read_key(&site, "config/large", "") == large);

    // A later revision that drops a key deletes it.
    hub.run_cli_ok(&["rollout", "start", "1"]);
    wait_for_key_value(&site, "config/price", "", "1");
    lab.apply(&hub, "");
    wait_until_converged(&hub, 2);
    assert_eq!(read_key(&site, "config/price", ""), "");
}
