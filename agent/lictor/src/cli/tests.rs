//! Tests of commands against an in-process server with canned responses.

use std::io::{Read, Write};
use std::net::TcpListener;

/// Runs a command against a server that responds once with `status` and `body`. Returns the exit code, stdout, stderr
/// and request line.
fn run_with_response(line: &[&str], status: u16, body: &str) -> (u8, String, String, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let answer = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        let read = stream.read(&mut request).unwrap();
        stream.write_all(answer.as_bytes()).unwrap();
        String::from_utf8_lossy(&request[..read]).lines().next().unwrap().to_owned()
    });
    let (code, out, err) = run(line, &address);
    (code, out, err, server.join().unwrap())
}

fn run(line: &[&str], address: &str) -> (u8, String, String) {
    let args: Vec<String> = line.iter().map(|&word| word.to_owned()).collect();
    let variable = |name: &str| (name == "CONSUL_HTTP_ADDR").then(|| address.to_owned());
    let mut out = Vec::new();
    let mut err = Vec::new();
    let code = super::run(&args, &super::CliEnvironment { program: "lictor", variable: &variable }, &mut out, &mut err);
    (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

#[test]
fn exit_codes_and_output_streams_match_consul() {
    for (line, code, to_stdout) in [
        (&["-h"][..], 0, true),
        (&["-v"], 0, true),
        (&["kv", "put", "a", "-h"], 0, true),
        (&[], 127, false),
        (&["nope"], 127, false),
        (&["kv"], 1, false),
        (&["kv", "nope"], 1, false),
        (&["-x", "members"], 1, false),
        (&["kv", "get", "-x"], 1, false),
    ] {
        let (got, out, err) = run(line, "");
        assert_eq!((got, !out.is_empty(), !err.is_empty()), (code, to_stdout, !to_stdout), "{line:?}");
    }
}

#[test]
fn the_validate_command_explains_missing_certificates_and_repeated_blocks() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("agent.hcl");
    for (config, code, expected) in [
        ("ports { https = 8501 }", 0, "enabled without a certificate"),
        ("ports { dns_tls = 853 } cert_file = \"absent.pem\"", 0, "cert_file: could not open absent.pem: no such file"),
        ("tls { internal_rpc { ca_file = \"absent.pem\" } }", 0, "ca_file: could not open absent.pem"),
        ("acl { enabled = true } acl { token_ttl = \"1s\" }", 1, "Hint: the file has 2 `acl` blocks"),
    ] {
        std::fs::write(&file, format!("data_dir = \"/x\" bind_addr = \"127.0.0.1\" {config}")).unwrap();
        let (got, _, err) = run(&["validate", file.to_str().unwrap()], "");
        assert_eq!((got, err.matches(expected).count()), (code, 1), "{config}: {err}");
    }
}

#[test]
fn the_docs_command_writes_man_pages_and_completions_into_a_new_directory() {
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().join("new");
    let docs = |words: &[&str]| run(&[&["docs", words[0], target.to_str().unwrap()], &words[1..]].concat(), "").0;
    assert_eq!((docs(&["man", "-date=today"]), docs(&["man", "extra"]), target.exists()), (1, 1, false));
    assert_eq!((docs(&["man", "-date=2026-01-31"]), docs(&["completions"])), (0, 0));
    assert!(std::fs::read_to_string(target.join("lictor-kv-get.1")).unwrap().contains("\"2026-01-31\""));
    assert!(["lictor.1", "lictor.bash", "_lictor", "lictor.fish"].iter().all(|name| target.join(name).exists()));
}

#[test]
fn every_command_is_listed_once() {
    assert!(super::commands::all().windows(2).all(|pair| pair[0].name < pair[1].name));
}

#[test]
fn the_members_command_prints_a_table() {
    let body = r#"[{"Name":"alpha","Addr":"127.0.0.1","Port":27301,"Status":1,"Tags":{"build":"1.8.7:","dc":"dc1","role":"consul","vsn":"2"}}]"#;
    let (code, out, _, request) = run_with_response(&["members"], 200, body);
    let expected = "Node   Address          Status  Type    Build  Protocol  DC   Segment\nalpha  127.0.0.1:27301  alive   server  1.8.7  2         dc1  <all>\n";
    assert_eq!((code, out.as_str()), (0, expected));
    assert_eq!(request, "GET /v1/agent/members?segment=_all HTTP/1.1");
}

#[test]
fn the_members_command_can_show_lictor_versions() {
    let tags = agent_cluster::gossip::MemberIdentity::default().tags();
    let body = serde_json::json!([{"Name": "lictor", "Tags": tags}, {"Name": "consul", "Tags": {"build": "1.8.7:"}}]);
    let (_, out, _, _) = run_with_response(&["members", "-versions"], 200, &body.to_string());
    let versions: Vec<_> = out.lines().filter_map(|line| line.split_whitespace().last()).collect();
    assert_eq!(versions, ["Version", "unknown", env!("CARGO_PKG_VERSION")]);
}

#[test]
fn the_members_command_exits_with_code_2_if_no_member_matches() {
    assert_eq!(run_with_response(&["members"], 200, "[]").0, 2);
}

#[test]
fn kv_get_fails_for_a_missing_key() {
    let (code, _, err, _) = run_with_response(&["kv", "get", "nope"], 404, "");
    assert_eq!((code, err.as_str()), (1, "Error! No key exists at: nope\n"));
}

#[test]
fn a_command_explains_an_endpoint_that_the_agent_lacks() {
    for command in [&["doctor"][..], &["top"], &["notify", "status"]] {
        let (code, _, err, _) = run_with_response(command, 404, "");
        assert!(code != 0 && err.contains("Hint: the agent lacks this endpoint"), "{command:?}: {err}");
    }
}

#[test]
fn kv_get_detailed_prints_all_fields() {
    let body = r#"[{"LockIndex":0,"Key":"x","Flags":0,"Value":"eQ==","CreateIndex":50,"ModifyIndex":57}]"#;
    let (_, out, _, _) = run_with_response(&["kv", "get", "-detailed", "x"], 200, body);
    let expected = "CreateIndex      50\nFlags            0\nKey              x\nLockIndex        0\nModifyIndex      57\nSession          -\nValue            y\n";
    assert_eq!(out, expected);
}

#[test]
fn kv_put_reports_a_failed_cas() {
    let (code, _, err, request) =
        run_with_response(&["kv", "put", "-cas", "-modify-index=3", "x", "y"], 200, "false\n");
    assert_eq!((code, err.as_str()), (1, "Error! Did not write to x: CAS failed\n"));
    assert_eq!(request, "PUT /v1/kv/x?cas=3 HTTP/1.1");
}

#[test]
fn an_error_includes_the_response_status_and_body() {
    let (code, _, err, _) = run_with_response(&["catalog", "nodes", "-datacenter=zz"], 500, "No path to datacenter");
    let expected = "Error listing nodes: Unexpected response code: 500 (No path to datacenter)\n";
    assert_eq!((code, err.as_str()), (1, expected));
}

#[test]
fn monitor_fails_when_the_agent_closes_the_stream() {
    let (code, out, err, request) = run_with_response(&["monitor"], 200, "a line\n");
    let ended = "\nRemote side ended the monitor! This usually means that the\nremote side has exited or crashed.\n";
    assert_eq!((code, out, err.as_str()), (1, format!("a line\n{ended}"), ""));
    assert_eq!(request, "GET /v1/agent/monitor?loglevel=INFO HTTP/1.1");
}

#[test]
fn the_catalog_services_command_prints_tags_in_a_column() {
    let (_, out, _, _) = run_with_response(&["catalog", "services", "-tags"], 200, r#"{"consul":[],"js":["b","a"]}"#);
    assert_eq!(out, "consul      \njs          a,b\n");
}

#[test]
fn a_refused_connection_is_reported_with_the_same_message_as_in_go() {
    // Use port 1 to get a refused connection. The OS never assigns that port as an ephemeral port.
    let address = "127.0.0.1:1";
    let (code, _, err) = run(&["kv", "get", "x"], address);
    let expected = format!(
        "Error querying Consul agent: Get \"http://{address}/v1/kv/x\": dial tcp {address}: connect: connection refused\n"
    );
    assert!(code == 1 && err.strip_prefix(&expected).is_some_and(|hint| hint.contains("lictor agent -dev")), "{err}");
}

#[test]
fn a_non_default_namespace_is_rejected_before_any_request() {
    let (code, _, err) = run(&["kv", "get", "-namespace=team", "x"], "127.0.0.1:1");
    let reason = "namespace \"team\" does not exist: -namespace and CONSUL_NAMESPACE accept only \"default\"";
    assert_eq!((code, err), (1, format!("Error connecting to Consul agent: {reason}\n")));
}

#[test]
fn the_help_lists_every_command_once_and_starts_with_those_for_a_newcomer() {
    let help = run(&["--help"], "").1;
    let mut listed: Vec<_> = help.lines().filter_map(|line| line.strip_prefix("    ")?.split(' ').next()).collect();
    assert_eq!(listed[..2], ["agent", "init"]);
    listed.sort_unstable();
    let names = super::commands::all().into_iter().map(|command| command.name);
    assert_eq!(listed, Vec::from_iter(names.filter(|name| !name.contains(' '))));
}

#[test]
fn a_missing_data_directory_has_a_remedy_and_a_json_syntax_error_has_a_line() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("agent.json");
    for (config, expected) in [("{}", "-data-dir"), ("{\n\"server\": true,\n}", "line 3, column 1")] {
        std::fs::write(&file, config).unwrap();
        let (code, _, err) = run(&["validate", file.to_str().unwrap()], "");
        assert!(code == 1 && err.contains(expected), "{err}");
    }
}

#[test]
fn every_command_that_lists_or_shows_has_a_format_flag() {
    let shows = |synopsis: &str| {
        ["List ", "Show ", "Print ", "Describe ", "Count "].iter().any(|verb| synopsis.starts_with(verb))
    };
    let mut commands = super::commands::all();
    commands.retain(|command| command.run.is_some() && shows(command.synopsis));
    commands.retain(|command| !command.flags.iter().any(|flag| flag.name == "format"));
    assert_eq!(Vec::from_iter(commands.iter().map(|command| command.name)), [""; 0]);
}

#[test]
fn the_help_command_prints_the_same_as_the_help_flag() {
    assert_eq!(run(&["help"], ""), run(&["-h"], ""));
    assert_eq!(run(&["help", "kv", "get"], ""), run(&["kv", "get", "-h"], ""));
    assert_eq!(run(&["help", "nothing"], ""), run(&["nothing"], ""));
}
