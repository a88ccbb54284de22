//! After a hub is restored from a backup, it does not change any site until an operator acts.

use rustix::process::Signal;

use super::*;

fn price_and_currency_assignments(standard: &str) -> String {
    format!(
        r#"assignment "all" {{ keys "config/" {{ values = {{ price = "{standard}" }} }} }}
        assignment "swiss" {{ sites = {{ country = "ch" }} keys "swiss/" {{ values = {{ currency = "CHF" }} }} }}"#
    )
}

fn save_backup(lab: &Lab, hub: &Agent) -> String {
    let backup = lab.path("backup.snap").display().to_string();
    hub.run_cli_ok(&["snapshot", "save", &backup]);
    backup
}

fn wait_for_predicted_site_effect(hub: &Agent, effect: &str) {
    wait_for_json(hub, "/v1/fleet/rollout/hold", |hold| hold["Sites"][0]["Effect"] == effect);
}

fn applied_revisions(site: &mut Agent) -> Vec<u64> {
    let applied = site.output_lines().iter().filter(|line| line.contains("applied the desired state"));
    applied.filter_map(|line| line.split("revision=").nth(1)?.split(' ').next()?.parse().ok()).collect()
}

#[test]
fn a_restored_hub_does_not_resend_an_undone_revision_or_reuse_a_revision_number() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let mut site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    lab.apply(&hub, &price_and_currency_assignments("10.00"));
    wait_until_converged(&hub, 1);
    lab.write("fleet/fleet.hcl", &price_and_currency_assignments("0.10"));
    let directory = lab.path("fleet").display().to_string();
    hub.run_cli_ok(&["fleet", "apply", "-stages=1", "-wait=1h", "-detach", &directory]);
    wait_until_converged(&hub, 2);
    let backup = save_backup(&lab, &hub);
    hub.run_cli_ok(&["rollout", "undo"]);
    wait_until_converged(&hub, 1);
    lab.apply(&hub, &price_and_currency_assignments("11.00"));
    wait_until_converged(&hub, 3);

    let said = hub.run_cli_ok(&["snapshot", "restore", &backup]);
    assert!(said.contains("on hold") && said.contains("lictor rollout confirm 1"), "{said}");
    wait_for_predicted_site_effect(&hub, "changes");
    let status = hub.run_cli_ok(&["rollout", "status"]);
    assert!(status.contains("canceled the rollout of revision 2") && status.contains("shop"), "{status}");
    assert!(hub.run_cli(&["doctor"]).1.contains("on hold"));
    for words in [&["rollout", "resume"][..], &["fleet", "apply", "-stages=1", &directory]] {
        let (succeeded, output) = hub.run_cli(words);
        assert!(!succeeded && output.contains("on hold"), "{words:?}: {output}");
    }

    lab.apply(&hub, &price_and_currency_assignments("11.00"));
    wait_until_converged(&hub, 4);
    poll_until(WAIT_TIMEOUT, "log line", || applied_revisions(&mut site).contains(&4).then_some(()));
    assert_eq!(applied_revisions(&mut site), [1, 2, 1, 3, 4]);
    let (succeeded, output) = hub.run_cli(&["rollout", "undo"]);
    assert!(!succeeded && output.contains("lictor rollout start 1"), "{output}");
}

#[test]
fn a_site_keeps_its_labels_and_data_when_it_is_missing_from_the_restored_backup() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let config = site_config(&[&hub], 1);
    lab.apply(&hub, &price_and_currency_assignments("10.00"));
    let backup = save_backup(&lab, &hub);
    let mut site = lab.start("site", unique_address(), &[], &config);
    wait_until_converged(&hub, 1);
    hub.run_cli_ok(&["site", "label", "shop", "country=ch"]);
    site.wait_for_line("stored the hub's record of this site's labels");
    lab.apply(&hub, &price_and_currency_assignments("11.00"));
    wait_until_converged(&hub, 2);
    let address = hub.address;
    hub.signal(Signal::TERM);
    hub.wait();

    let mut hub = lab.start("replacement", address, &[], r#"server = true bootstrap = true datacenter = "hub""#);
    poll_until(WAIT_TIMEOUT, "hub leader", || hub.run_cli(&["kv", "put", "ready"]).0.then_some(()));
    assert!(hub.run_cli_ok(&["snapshot", "restore", &backup]).contains("on hold"));
    hub.wait_for_line("waiting for approval");
    assert_eq!(get_json(&hub, "/v1/site/shop")["Labels"]["country"], "ch");
    hub.run_cli_ok(&["site", "approve", "shop"]);
    wait_for_predicted_site_effect(&hub, "changes");
    assert_eq!(read_key(&site, "config/price", ""), "11.00");

    hub.run_cli_ok(&["rollout", "confirm", "1"]);
    wait_for_key_value(&site, "config/price", "", "10.00");
    assert_eq!(read_key(&site, "swiss/currency", ""), "CHF");
    lab.apply(&hub, &price_and_currency_assignments("12.00"));
    assert!(get_json(&hub, "/v1/fleet/rollout")["Stable"].as_u64().unwrap() > 2);
}

#[test]
fn a_restored_hub_reports_pending_changes_for_a_relabeled_site() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    lab.apply(&hub, &price_and_currency_assignments("10.00"));
    wait_until_converged(&hub, 1);
    hub.run_cli_ok(&["snapshot", "restore", &save_backup(&lab, &hub)]);
    wait_for_predicted_site_effect(&hub, "unchanged");
    hub.run_cli_ok(&["site", "label", "shop", "country=ch"]);
    wait_for_predicted_site_effect(&hub, "changes");

    // The restored hub has put delivery on hold until an operator confirms its stable revision. Apply the same
    // assignments as in that revision. This has the same effect as `rollout confirm`, so the hub resumes delivery.
    lab.apply(&hub, &price_and_currency_assignments("10.00"));
    wait_for_key_value(&site, "swiss/currency", "", "CHF");
}

#[test]
fn a_replacement_hub_warns_about_lost_site_labels_only_if_the_labels_are_in_use() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let mut site = lab.start("site", unique_address(), &[], &site_config(&[&hub], 1));
    lab.apply(&hub, &price_and_currency_assignments("10.00"));
    wait_until_converged(&hub, 1);
    let backup = save_backup(&lab, &hub);
    hub.run_cli_ok(&["site", "label", "shop", "country=ch", "city=St. Gallen"]);
    site.wait_for_line("stored the hub's record of this site's labels");
    wait_for_key_value(&site, "swiss/currency", "", "CHF");
    let address = hub.address;
    hub.signal(Signal::TERM);
    hub.wait();

    let hub = lab.start("replacement", address, &[], r#"server = true bootstrap = true datacenter = "hub""#);
    poll_until(WAIT_TIMEOUT, "hub leader", || hub.run_cli(&["kv", "put", "ready"]).0.then_some(()));
    hub.run_cli_ok(&["snapshot", "restore", &backup]);
    wait_for_predicted_site_effect(&hub, "changes");
    let directory = lab.path("fleet").display().to_string();
    lab.write("fleet/fleet.hcl", &price_and_currency_assignments("11.00"));
    let plan = ["fleet", "plan", &directory];
    for words in [&["rollout", "status"][..], &plan, &["fleet", "apply", "-store-only", &directory]] {
        let output = hub.run_cli_ok(words);
        assert!(output.contains("lictor site label shop city='St. Gallen' country=ch"), "{words:?}: {output}");
    }

    // Restore only `country`. The warning disappears, because no item depends on the missing label `city`.
    hub.run_cli_ok(&["site", "label", "shop", "country=ch"]);
    let output = hub.run_cli_ok(&plan);
    assert!(!output.contains("lictor site label"), "{output}");
}
