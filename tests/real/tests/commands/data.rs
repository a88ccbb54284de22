//! Commands for keys, snapshots, config entries, exports and the operator.

use serde_json::{Value, json};

use super::Shell;

#[test]
fn snapshot_inspect_and_decode_show_the_keys_written_by_kv_import() {
    let shell = Shell::with_agent("");
    shell.write("keys.json", r#"[{"key": "a/1", "value": "aGk="}, {"key": "a/2"}, {"key": "b/"}]"#);
    assert_eq!(shell.run_ok("kv import -prefix=x/ @keys.json"), "Imported: x/a/1\nImported: x/a/2\nImported: x/b/\n");
    shell.assert_fails("snapshot save -append-filename=rack s.snap", "unknown part \"rack\"");
    shell.run_ok("snapshot save -append-filename=status,dc,node s.snap");
    let file = "s-dc1-n1-leader.snap";

    let report = shell.run_and_parse_json(&format!("snapshot inspect -format=json -kvdetails -kvfilter=x/a {file}"));
    let keys = report["Stats"].as_array().unwrap().iter().find(|row| row["Name"] == "KVS").unwrap();
    assert_eq!((&keys["Count"], &report["Meta"]["Version"]), (&json!(3), &json!(1)));
    assert_eq!(report["StatsKV"], json!([{"Name": "x/a", "Count": 2, "Sum": report["TotalSizeKV"]}]));
    shell.assert_prints(&format!("snapshot inspect -kvdetails -kvdepth=3 {file}"), "x/a/2");

    let output = shell.run_ok(&format!("snapshot decode {file}"));
    let records: Vec<Value> = output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let entry = records.iter().find(|record| record["Data"]["Key"] == "x/a/1").unwrap();
    assert_eq!((&records[0]["Type"], &entry["Data"]["Value"]), (&json!("SnapshotHeader"), &json!("aGk=")));
}

#[test]
fn exporting_a_service_adds_it_to_the_exported_services_config_entry() {
    let shell = Shell::with_agent("");
    for flags in ["web -consumer-peers=east", "db -consumer-peers=east", "web -consumer-peers=east,west"] {
        shell.run_ok(&format!("services export -name={flags}"));
    }
    let entry = shell.run_and_parse_json("config read -kind=exported-services -name=default");
    shell.run_ok("services export -name=web -consumer-peers=west");
    assert_eq!(shell.run_and_parse_json("config read -kind=exported-services -name=default"), entry);
    assert_eq!(
        shell.run_ok("services exported-services"),
        "Service  Consumer Peers\ndb       east\nweb      east, west\n"
    );
    assert_eq!(
        shell.run_ok("services exported-services -filter=Service==db"),
        "Service  Consumer Peers\ndb       east\n"
    );
}

#[test]
fn filter_and_filename_flags_select_the_records_that_a_command_acts_on() {
    let shell = Shell::with_agent("");
    for name in ["web", "db"] {
        shell.write(name, &format!(r#"Kind = "service-defaults" Name = "{name}""#));
        shell.run_ok(&format!("config write {name}"));
    }
    assert_eq!(shell.run_ok("config list -kind=service-defaults -filter=Name==web"), "web\n");
    shell.run_ok("config delete -filename=web");
    assert_eq!(shell.run_ok("config list -kind=service-defaults"), "db\n");
    shell.write("filter", "Node == absent\n");
    assert_eq!(shell.run_ok("catalog nodes -filter=@filter"), "");
    shell.assert_prints("members -filter=Name==n1", "n1");
    assert_eq!(shell.run("members -filter=Name==n2"), Err(String::new()));
    shell.run_ok("services register -name=local -socket=/run/local.sock");
    assert_eq!(
        shell.run_and_parse_json("watch -type=agent_service -service-id=local")["SocketPath"],
        "/run/local.sock"
    );
}

#[test]
fn operator_commands_print_the_autopilot_state_and_instance_usage() {
    let shell = Shell::with_agent("");
    shell.assert_prints("operator autopilot state", "Name:            n1");
    let state = shell.run_and_parse_json("operator autopilot state -format=json");
    assert_eq!(state["Voters"], json!([state["Leader"]]));
    shell.assert_prints("operator usage instances -all-datacenters -billable", "dc1         0");
    shell.assert_prints("operator usage instances -connect", "connect-proxy");
}

#[test]
fn tls_ca_create_uses_the_given_common_name_and_cluster_id() {
    let shell = Shell::without_agent();
    shell.run_ok("tls ca create -common-name=Example -cluster-id=c1");
    let pem = std::fs::read_to_string(shell.directory.path().join("consul-agent-ca.pem")).unwrap();
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let der = base64::Engine::decode(&base64::prelude::BASE64_STANDARD, body).unwrap();
    let der = String::from_utf8_lossy(&der);
    assert!(der.contains("Example") && der.contains("spiffe://c1.consul"), "{der}");
    shell.run_ok("tls cert create -server");
}
