//! Keys, policies, services, checks and templates that a hub assigns to a site, within the site's limits.

use std::os::unix::fs::symlink;

use serde_json::json;

use super::*;

const AGENT_TOKEN: &str = "0c9d7a52-61f3-4b8e-8d27-5a4e3f6b1c70";

const FLEET_LIMITS_CONFIG: &str = r#"fleet {
  template_directories = ["$LAB/out"]
  commands = { note = "echo ran >> $LAB/commands", probe = ["test", "-e", "$LAB/out/till.conf"] }
}"#;

fn assignment_with_currency_key(currency: &str) -> String {
    format!(
        r#"assignment "all" {{
          keys "config/" {{ values = {{ currency = "{currency}" }} }}
          policy "till" {{
            description = "{currency}"
            rules       = "service \"till\" {{ policy = \"write\" }} key_prefix \"config/\" {{ policy = \"read\" }}"
          }}
          service {{ name = "till" port = 80 check {{ args = ["probe"] interval = "1h" }} }}
          template {{
            nodes       = {{ role = "till" }}
            contents    = "{{{{ key \"config/currency\" }}}}"
            destination = "$LAB/out/till.conf"
            command     = "note"
          }}
        }}"#
    )
}

fn put(agent: &Agent, path: &str, body: &Value) {
    let send = || request(agent.address, "PUT", &format!("{path}?token={ROOT_TOKEN}"), body.to_string().as_bytes());
    poll_until(WAIT_TIMEOUT, path, || (send().status == 200).then_some(()));
}

/// Whether a template's command is recorded as done, which normally means that it succeeded. `destination` identifies
/// the template. The records are read from the data directory of the agent named `site`.
fn has_template_command_succeeded(lab: &Lab, destination: &str) -> bool {
    let files = fs::read_dir(lab.path("site/hub-files")).expect("the ledger exists").flatten();
    let files = files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|ending| ending == "json"));
    let mut records = files.filter_map(|path| serde_json::from_slice::<Value>(&fs::read(path).ok()?).ok());
    records.any(|record| record["Destination"] == json!(lab.path(destination)) && record["Run"]["IsDone"] == true)
}

fn problem_details(report: &Value) -> String {
    report["Problems"].to_string()
}

#[test]
fn a_site_with_acls_keeps_its_revision_across_offline_reboots() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let common = format!(
        r#"{FLEET_LIMITS_CONFIG} acl {{ enabled = true default_policy = "deny"
          tokens {{ initial_management = "{ROOT_TOKEN}" agent = "{AGENT_TOKEN}" default = "{AGENT_TOKEN}" }} }}"#
    );
    let server_config = site_config(&[&hub], 1) + &common;
    let server_address = unique_address();
    let client_address = unique_address();
    let client_config = format!(r#"datacenter = "shop" node_meta {{ role = "till" }} {common}"#);
    let start_server = || lab.start("server", server_address, &[], &server_config);
    let start_client = || lab.start("client", client_address, &[server_address], &client_config);
    let server = start_server();
    lab.apply(
        &hub,
        &assignment_with_currency_key("EUR")
            .replace("nodes       = { role = \"till\" }", "nodes = { role = \"none\" }"),
    );
    wait_for_key_value(&server, "config/currency", ROOT_TOKEN, "EUR");
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["AppliedRevision"] == 1);
    let nodes = ["server", "client"].map(|name| json!({"NodeName": name, "Datacenter": "shop"}));
    put(
        &server,
        "/v1/acl/token",
        &json!({"SecretID": AGENT_TOKEN, "NodeIdentities": nodes, "Policies": [{"Name": "till"}]}),
    );
    server.kill();
    let server = start_server();
    let client = start_client();
    wait_for_json(&server, "/v1/catalog/service/till", |found| found.as_array().is_some_and(|all| all.len() == 2));

    // Apply a second revision, with CHF instead of EUR. The assignment uses the currency in two places:
    // - In the rendered file. After the file is rendered, the service's check must run again, although its interval is
    //   an hour.
    // - In the description of the ACL policy. The agent token must stay linked to the changed policy.
    lab.apply(&hub, &assignment_with_currency_key("CHF"));
    wait_until_converged(&hub, 2);
    assert_eq!(get_json(&client, "/v1/agent/checks")["service:till"]["Status"], "passing");
    assert_eq!(fs::read_to_string(lab.path("out/till.conf")).expect("it is rendered"), "CHF");
    lab.wait_for_file_content("commands", "ran\n");
    client.run_cli_ok(&["reload", "-token", ROOT_TOKEN]);
    assert_eq!(get_json(&client, "/v1/agent/checks")["service:till"]["Status"], "passing");

    [hub, server, client].into_iter().for_each(Agent::kill);
    let client = start_client();
    let stored = fs::read_to_string(lab.path("client/hub-definitions.json")).expect("the definitions are stored");
    assert!(stored.contains("till.conf"), "{stored}");
    let mut server = start_server();
    wait_for_json(&client, "/v1/agent/checks", |checks| checks["service:till"]["Status"] == "passing");
    put(&server, "/v1/kv/config/currency", &json!("local"));
    put(&server, "/v1/kv/config/extra", &json!("local"));
    server.wait_for_line("reverted local changes");
    wait_for_key_value(&server, "config/extra", ROOT_TOKEN, "");
    wait_for_key_value(&server, "config/currency", ROOT_TOKEN, "CHF");
    let anonymous = request(server.address, "GET", "/v1/internal/hub-definitions/client?token=anonymous", b"");
    assert_eq!(anonymous.status, 403);

    server.run_cli_ok(&["site", "remove", "-token", ROOT_TOKEN, "hub"]);
    wait_for_json(&client, "/v1/agent/services", |services| *services == json!({}));
    assert_eq!(read_key(&server, "config/currency", AGENT_TOKEN), "CHF");
}

#[test]
fn a_client_agent_without_an_agent_token_logs_the_command_to_create_the_token() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let acl =
        format!(r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#);
    let server = lab.start("server", unique_address(), &[], &(site_config(&[&hub], 1) + &acl));
    let mut client = lab.start("client", unique_address(), &[server.address], &format!(r#"datacenter = "shop" {acl}"#));
    lab.apply(&hub, r#"assignment "all" { keys "config/" { values = { currency = "EUR" } } }"#);

    let line = client.wait_for_line("set acl.tokens.agent to a token from");
    let command = line.split('`').nth(1).expect("a command");
    let words: Vec<&str> = command.split(' ').skip(1).chain(["-secret", AGENT_TOKEN, "-token", ROOT_TOKEN]).collect();
    server.run_cli_ok(&words);
    client.run_cli_ok(&["acl", "set-agent-token", "-token", ROOT_TOKEN, "agent", AGENT_TOKEN]);
    wait_until_converged(&hub, 1);
}

#[test]
fn a_client_agent_keeps_hub_definitions_across_a_restart_while_no_server_is_reachable() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let server = lab.start("server", unique_address(), &[], &site_config(&[&hub], 1));
    let address = unique_address();
    let seeds = [server.address];
    let client = lab.start("client", address, &seeds, r#"datacenter = "shop""#);
    lab.apply(&hub, r#"assignment "all" { service { name = "till" check { ttl = "1h" } } }"#);
    wait_for_json(&client, "/v1/agent/services", |services| services["till"].is_object());
    client.run_cli_ok(&["maint", "-enable", "-service=till"]);

    [hub, server, client].into_iter().for_each(Agent::kill);
    let client = lab.start("client", address, &seeds, r#"datacenter = "shop""#);
    let checks = get_json(&client, "/v1/agent/checks");
    assert!(checks["service:till"].is_object() && checks["_service_maintenance:till"].is_object(), "{checks}");
}

#[test]
fn a_site_rejects_a_whole_revision_that_exceeds_its_limits() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let config = site_config(&[&hub], 1) + "node_meta { role = \"till\" }\n";
    let site = lab.start("site", unique_address(), &[], &config);
    lab.apply(&hub, &assignment_with_currency_key("EUR"));
    let rejected = wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["Rejected"]["Revision"] == 1);
    assert!(rejected["Report"]["Rejected"]["Error"].to_string().contains("fleet.commands"), "{rejected}");
    let diagnosis = get_json(&site, "/v1/agent/doctor").to_string();
    assert!(diagnosis.contains("rejected revision 1") && diagnosis.contains("fleet.commands"), "{diagnosis}");
    assert_eq!(
        (read_key(&site, "config/currency", ""), get_json(&site, "/v1/agent/services")),
        (String::new(), json!({}))
    );

    lab.write("site.hcl", &format!("{config} {FLEET_LIMITS_CONFIG}"));
    site.run_cli_ok(&["reload"]);
    let report = wait_until_converged(&hub, 1);
    assert_eq!((&report["Rejected"], &report["ProblemCount"]), (&Value::Null, &json!(0)), "{report}");
    lab.wait_for_file_content("out/till.conf", "EUR");

    fs::create_dir(lab.path("private")).expect("the directory is writable");
    symlink(lab.path("private"), lab.path("out/link")).expect("the directory is writable");
    lab.write("site.hcl", &format!("{config} {FLEET_LIMITS_CONFIG} service {{ name = \"till\" port = 81 }}"));
    site.run_cli_ok(&["reload"]);
    lab.apply(&hub, &assignment_with_currency_key("CHF").replace("out/till.conf", "out/link/till.conf"));
    let problems = problem_details(&wait_until_converged(&hub, 2));
    assert!(problems.contains("leads out of") && problems.contains("its own definition"), "{problems}");
    assert_eq!(fs::read_dir(lab.path("private")).expect("it exists").count(), 0);
    assert_eq!(get_json(&site, "/v1/agent/services")["till"]["Port"], 81);
}

#[test]
fn a_template_command_failure_is_reported_only_for_the_revision_that_causes_it() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let limits = FLEET_LIMITS_CONFIG.replace("echo ran >> $LAB/commands", "grep -q EUR $LAB/out/till.conf");
    let _site = lab.start(
        "site",
        unique_address(),
        &[],
        &format!("{} node_meta {{ role = \"till\" }} {limits}", site_config(&[&hub], 1)),
    );
    for (revision, currency) in [(1, "EUR"), (2, "broken"), (3, "EUR")] {
        lab.apply(&hub, &assignment_with_currency_key(currency));
        let problems = problem_details(&wait_until_converged(&hub, revision));
        assert_eq!(problems.contains("failed to execute command"), currency == "broken", "{problems}");
    }
}

#[test]
fn a_failing_template_command_is_reported_even_if_the_rendered_file_is_current() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let commands = r#"{ good = "echo >> $LAB/good", bad = "echo >> $LAB/bad; false" }"#;
    let limits = format!(r#"fleet {{ template_directories = ["$LAB/out"] commands = {commands} }}"#);
    let config = site_config(&[&hub], 1) + &limits;
    let address = unique_address();
    let site = lab.start("site", address, &[], &config);
    let template =
        |name: &str, more: &str| format!(r#"template {{ contents = "a" destination = "$LAB/out/{name}" {more} }}"#);
    let good = r#"command = "good""#;
    let bad = r#"command = "bad""#;
    let steps =
        [Some(bad), None, Some(bad), Some(""), Some(r#"check = "bad""#), Some(r#"check = "bad" backup = true"#)];
    for (revision, step) in (1..).zip(steps) {
        let changing = step.map(|more| template("changing", more)).unwrap_or_default();
        lab.apply(&hub, &format!(r#"assignment "all" {{ {} {changing} }}"#, template("steady", good)));
        let report = wait_until_converged(&hub, revision);
        assert_eq!(report["ProblemCount"], u32::from(step.is_some_and(|more| more.contains("bad"))), "{report}");
    }
    lab.apply(&hub, &format!(r#"assignment "all" {{ {} {} }}"#, template("steady", good), template("changing", bad)));
    assert_eq!(wait_until_converged(&hub, 7)["ProblemCount"], 1);

    assert!(has_template_command_succeeded(&lab, "out/steady"));
    site.kill();
    let mut site = lab.start("site", address, &[], &config);
    site.wait_for_line("failed to execute command");
    wait_for_json(&site, "/v1/agent/templates", |all| all[1]["Rendered"].as_str().is_some_and(|time| !time.is_empty()));
    assert_eq!(fs::read_to_string(lab.path("good")).expect("it ran"), "\n", "a successful command is not repeated");
}

#[test]
fn a_reported_template_command_failure_is_cleared_when_a_retry_succeeds() {
    let lab = Lab::new();
    let hub = lab.start_hub("hub", "");
    let limits = r#"fleet { template_directories = ["$LAB/out"] commands = { reload = "test -e $LAB/flag" } }"#;
    let _site = lab.start("site", unique_address(), &[], &(site_config(&[&hub], 1) + limits));
    lab.apply(
        &hub,
        r#"assignment "all" { template { contents = "a" destination = "$LAB/out/late" command = "reload" } }"#,
    );
    assert_eq!(wait_until_converged(&hub, 1)["ProblemCount"], 1);
    let has_receipt = || has_template_command_succeeded(&lab, "out/late");
    assert!(!has_receipt());
    lab.write("flag", "");
    poll_until(WAIT_TIMEOUT * 3, "the receipt", || has_receipt().then_some(()));
    wait_for_json(&hub, "/v1/site/shop", |site| site["Report"]["ProblemCount"] == 0);
}
