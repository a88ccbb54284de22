//! Substitution of site names and labels into values, and the warnings of `fleet plan`.

use std::fs;

use real::address::unique_address;
use real::agent::Agent;
use real::pool::poll_until;

use super::{Lab, WAIT_TIMEOUT, get_json, read_key, site_config, wait_for_json, wait_for_key_value};

/// Starts a hub and the site `shop`, and waits for the site's first report.
fn start_hub_and_site(lab: &Lab, config: &str) -> (Agent, Agent) {
    fs::create_dir(lab.path("out")).expect("the directory is writable");
    let hub = lab.start_hub("hub", "");
    let site = lab.start("box", unique_address(), &[], &(site_config(&[&hub], 1) + config));
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"].is_object());
    (hub, site)
}

/// Runs `fleet plan` on a directory whose `fleet.hcl` is `text`. Returns whether it succeeded, and its output.
fn run_fleet_plan(lab: &Lab, hub: &Agent, text: &str) -> (bool, String) {
    lab.write("fleet/fleet.hcl", text);
    hub.run_cli(&["fleet", "plan", &lab.path("fleet").display().to_string()])
}

#[track_caller]
fn assert_contains(output: &str, texts: &[&str]) {
    assert!(texts.iter().all(|text| output.contains(text)), "{texts:?}: {output}");
}

#[test]
fn site_names_and_labels_are_substituted_literally_and_never_run_as_template_code() {
    let lab = Lab::new();
    let (hub, site) = start_hub_and_site(&lab, r#"fleet { template_directories = ["$LAB/out"] }"#);
    let city = r#"{{ "Bern" }} [[ 1 ]] \ ${site}"#;
    hub.run_cli_ok(&["site", "label", "shop", &format!("city={city}"), "ip=10.0.0.7"]);
    let padding = "x".repeat(150_000);
    lab.write("fleet/files/large", &format!("{padding}${{site}}"));
    lab.write("fleet/braces.tpl", r#"{${label.city}|{{ "${label.city}" }}|{{ print ${label.city} }}"#);
    lab.apply(
        &hub,
        r#"assignment "values" {
          expand = true
          keys "c/" { source = "files" values = { city = "${label.city}" escaped = "$${site}" } }
          service { name = "till" address = "${label.ip}" meta = { city = "${label.city}" } }
          template { destination = "$LAB/out/braces" source = "braces.tpl" }
          template {
            destination = "$LAB/out/brackets" left_delimiter = "[[" right_delimiter = "]]"
            contents = "{{ ${label.city}"
          }
        }
        assignment "literal" { keys "d/" { values = { name = "${site}" } } }"#,
    );
    wait_for_key_value(&site, "c/large", "", &format!("{padding}shop"));
    assert_eq!(["c/city", "c/escaped", "d/name"].map(|key| read_key(&site, key, "")), [city, "${site}", "${site}"]);
    lab.wait_for_file_content("out/braces", &format!("{{{city}|{city}|{city}"));
    lab.wait_for_file_content("out/brackets", &format!("{{{{ {city}"));
    wait_for_json(&site, "/v1/agent/service/till", |till| {
        till["Meta"]["city"] == city && till["Address"] == "10.0.0.7"
    });
    assert_contains(&hub.run_cli_ok(&["fleet", "show", "shop"]), &["150004"]);

    hub.run_cli_ok(&["site", "label", "shop", "city=Basel"]);
    wait_for_key_value(&site, "c/city", "", "Basel");
    lab.wait_for_file_content("out/brackets", "{{ Basel");
}

#[test]
fn the_hub_withholds_a_revision_from_a_site_that_lacks_a_required_label() {
    let lab = Lab::new();
    let (hub, site) = start_hub_and_site(&lab, "");
    let directory = |value: &str| {
        format!(r#"assignment "all" {{ expand = true keys "c/" {{ values = {{ city = "{value}" }} }} }}"#)
    };
    let reason = r#"key "c/city": the label "city" is not set"#;
    let (succeeded, output) = run_fleet_plan(&lab, &hub, &directory("${label.city}"));
    assert!(!succeeded, "{output}");
    assert_contains(&output, &["fleet.hcl:1: 1 site (shop) cannot get", reason]);

    hub.run_cli_ok(&["site", "label", "shop", "city=Bern"]);
    lab.apply(&hub, &directory("${label.city}"));
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["AppliedRevision"] == 1);
    assert_contains(&run_fleet_plan(&lab, &hub, &directory("Bern")).1, &["at 0 of 1 site"]);
    assert_contains(&run_fleet_plan(&lab, &hub, &directory("in ${label.city}")).1, &["    - Bern\n    + in Bern\n"]);

    hub.run_cli_ok(&["site", "label", "shop", "city="]);
    assert_contains(&hub.run_cli_ok(&["site", "read", "shop"]), &["withheld by the hub", reason]);
    assert_contains(&hub.run_cli_ok(&["site", "list", "-failing"]), &["shop"]);
    assert_contains(&hub.run_cli(&["fleet", "show", "shop"]).1, &[reason]);
    assert_eq!(read_key(&site, "c/city", ""), "Bern");

    hub.run_cli_ok(&["site", "label", "shop", "city=Basel"]);
    wait_for_key_value(&site, "c/city", "", "Basel");
    assert!(get_json(&hub, "/v1/site/shop")["Report"]["Rejected"].is_null());
}

#[test]
fn fleet_plan_warns_if_a_revision_exceeds_the_limits_of_an_offline_site() {
    let lab = Lab::new();
    let limits = r#"limits { kv_max_value_size = 1024 }
        fleet { template_directories = ["$LAB/out"] commands = { reload = "login hunter2" } }"#;
    let (hub, site) = start_hub_and_site(&lab, limits);
    drop(site);
    poll_until(WAIT_TIMEOUT, "an offline site", || {
        (get_json(&hub, "/v1/site/shop")["Status"] == "offline").then_some(())
    });
    let reported = get_json(&hub, "/v1/sites/limits").to_string();
    assert!(reported.contains("reload") && !reported.contains("hunter2"), "{reported}");

    let items = format!(
        r#"template {{ destination = "$LAB/out/a" contents = "a" command = "restart" }}
        template {{ destination = "$LAB/elsewhere/b" contents = "b" }}
        keys "c/" {{ values = {{ large = "{}" }} }}"#,
        "x".repeat(1025)
    );
    let (succeeded, output) = run_fleet_plan(&lab, &hub, &format!(r#"assignment "all" {{ {items} }}"#));
    assert!(succeeded && output.matches("1 site (shop) would reject this revision").count() == 3, "{output}");
    assert_contains(&output, &["\"restart\" is not in", "fleet.template_directories", "kv_max_value_size of 1024"]);
    assert_contains(&output, &[r#"The nodes lack: fleet { commands = { "restart" = "COMMAND LINE" } }"#]);

    let permitted = items.replace("restart", "reload").replace("elsewhere", "out").replace("xx", "x");
    let overridden = format!(
        r#"assignment "all" {{ template {{ destination = "$LAB/out/a" contents = "a" command = "restart" }} }}
        site "shop" {{ {permitted} }}"#
    );
    let (succeeded, output) = run_fleet_plan(&lab, &hub, &overridden);
    assert!(succeeded && !output.contains("would reject"), "{output}");
}

#[test]
fn fleet_plan_warns_about_crlf_or_a_bom_or_utf_16_in_changed_files() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    hub.invite(&["-site"]);
    let directory = r#"assignment "all" { keys "c/" { source = "files" sensitive = true } }"#;
    lab.write("fleet/files/prices", "tea\n");
    lab.write("fleet/files/unchanged", "\u{feff}tea\r\n");
    lab.apply(&hub, directory);

    lab.write("fleet/files/prices", "tea\r\ncake\r\n");
    lab.write("fleet/files/marked", "\u{feff}1");
    std::fs::write(lab.0.path().join("fleet/files/wide"), b"\xff\xfet\0e\0a\0").expect("a file");
    lab.write("fleet/files/Thumbs.db", "a");
    lab.write("fleet/files/Desktop.ini", "a");
    let (succeeded, output) = run_fleet_plan(&lab, &hub, directory);
    assert!(succeeded && ["Thumbs", "Desktop", "unchanged"].iter().all(|name| !output.contains(name)), "{output}");
    assert_contains(
        &output,
        &[
            "c/prices: the line endings change from LF to CRLF",
            "c/marked: the value starts with a byte order mark",
            "c/wide: the value is UTF-16 text",
        ],
    );
}
