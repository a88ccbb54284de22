//! Plants a distinct fake secret (a "marker") in every field that can hold a secret, provokes failures, and searches
//! all output for the fake secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};

use real::agent::Binary;
use real::plugins::built_component_path;
use real::servers::start_mock_server;

use super::*;

/// The prefix of every fake secret that the test searches for. A lowercase name follows the prefix, as in `MARK7root`.
const FAKE_SECRET_PREFIX: &str = "MARK7";

/// The names of the fake secrets that the mock server `$TARGET` must receive. Their arrival proves that the checks,
/// watches and notifiers that use them have run.
const SECRETS_SENT_TO_MOCK_SERVER: &str = "query header body fileurl fileheader filebody pluginquery pluginheader pluginfile apiquery hubquery \
    hubfile watch hook hookenv";

/// The site's configuration. `$TARGET` is a server that fails every request and quotes the request in its response.
/// `$ALERTS` is a server that accepts every request.
const SITE_CONFIG: &str = r#"
log_level = "trace"
acl { enabled = true default_policy = "deny" tokens {
  initial_management = "MARK7root" agent = "MARK7root" default = "MARK7root" dns = "MARK7dns"
  agent_recovery = "MARK7recovery" replication = "MARK7replication" } }
encrypt = "MARK7gossipMARK7gossipMARK7gossipMARK7gossA="
fleet { template_directories = ["$LAB/out"] }
secret "url" { file = "$LAB/fileurl" }
secret "header" { file = "$LAB/fileheader" }
secret "body" { file = "$LAB/filebody" }
secret "plugin" { file = "$LAB/pluginfile" }
secret "hub" { file = "$LAB/hubfile" usable_by = ["hub"] }
plugin "http-json" { path = "$HTTP_JSON" allow { urls = ["http://$TARGET/"] } limits { cpu = "2s" } }
plugin "webhook" {
  path = "$WEBHOOK" allow { urls = ["http://$TARGET/", "http://$ALERTS/"] environment = ["HOOK"] } limits { cpu = "2s" }
}
notify "good" { plugin = "webhook" for = "0s" config = { url = "http://$ALERTS/" } }
notify "bad" { plugin = "webhook" for = "0s" config = { url = "http://$TARGET/MARK7hook" token_env = "HOOK" } }
watches = [{
  type = "nodes" token = "MARK7root" handler_type = "http" http_handler_config { path = "http://$TARGET/MARK7watch" }
}]
service { name = "denied" token = "MARK7service" check { ttl = "1h" status = "passing" token = "MARK7check" } }
service {
  name = "meter"
  checks = [
    { id = "http" status = "passing" interval = "1s" method = "POST" http = "http://user:MARK7password@$TARGET/?appid=MARK7query"
      header { X-Api-Key = ["MARK7header"] } body = "{\"password\": \"MARK7body\"}" },
    { id = "refused" interval = "1s" http = "http://user:MARK7refused@$CLOSED/?key=MARK7refused" },
    { id = "invalid" interval = "1s" http = "http://user:MARK7invalid/x@host/" },
    { id = "file" status = "passing" interval = "1s" method = "POST" http = "http://$TARGET/${secret:url}"
      header { X-Code = ["${secret:header}"] } body = "${secret:body}" },
    { id = "plugin" status = "passing" interval = "1s" plugin = "http-json" config = {
      url = "http://$TARGET/${secret:plugin}?key=MARK7pluginquery" headers = { authorization = "Bearer MARK7pluginheader" } } },
  ]
}
"#;

const FLEET_ASSIGNMENT: &str = r#"assignment "all" {
  keys "config/" { values = { pin = "MARK7key" } sensitive = true }
  check { id = "hub" name = "hub" interval = "1s" http = "http://$TARGET/${secret:hub}?token=MARK7hubquery" }
  template { contents = "{{ key \"config/pin\" | parseInt }}" destination = "$LAB/out/a" sensitive = true }
  template { contents = "{{ parseInt \"MARK7template\" }}" destination = "$LAB/out/b" sensitive = true }
}"#;

const CHECK_IDS: [&str; 7] = ["http", "refused", "invalid", "file", "plugin", "api", "hub"];

/// The API routes whose responses are searched for secrets, at both the site and the hub. The web UI reads the same
/// routes.
const ROUTES_CHECKED_FOR_LEAKS: &str = "agent/self agent/checks agent/services agent/service/meter agent/health/service/name/meter \
    agent/plugins agent/templates agent/metrics agent/metrics?format=prometheus agent/members agent/doctor agent/host \
    health/state/any health/service/meter catalog/node/site notify/status internal/ui/nodes internal/ui/services \
    internal/ui/node/site sites site/shop site/shop/agent/templates site/shop/agent/metrics site/shop/agent/plugins";

type SharedRequestLog = Arc<Mutex<String>>;

/// Starts a server that records every request, and quotes the request in a response with this status.
fn start_request_echo_server(status: u16) -> (SocketAddr, SharedRequestLog) {
    let requests = SharedRequestLog::default();
    let recorded = Arc::clone(&requests);
    let address = start_mock_server(move |mut stream| {
        let mut reader = BufReader::new(&stream);
        let head: Vec<String> =
            (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut text = head.join("\n") + "\n";
        let _ = reader.take(length.unwrap_or(0)).read_to_string(&mut text);
        recorded.lock().expect("no thread panics").push_str(&text);
        let _ =
            write!(stream, "HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{text}", text.len());
    });
    (address, requests)
}

fn find_fake_secret_names(text: &str) -> BTreeSet<String> {
    text.split(FAKE_SECRET_PREFIX)
        .skip(1)
        .map(|rest| rest.chars().take_while(char::is_ascii_lowercase).collect())
        .collect()
}

fn unpack_archive(archive: &PathBuf) -> String {
    let output = Command::new("tar").arg("-xzOf").arg(archive).output().expect("tar is installed");
    assert!(output.status.success() && !output.stdout.is_empty());
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn secrets_do_not_leak_into_api_responses_or_logs_or_debug_archives() {
    let lab = Lab::new();
    let (target, received) = start_request_echo_server(500);
    let (alerts, alerted) = start_request_echo_server(200);
    let fill = |text: &str| {
        let files = [("$HTTP_JSON", "http_json"), ("$WEBHOOK", "webhook")];
        let text = files.iter().fold(text.to_owned(), |text, (name, file)| {
            text.replace(name, built_component_path(file).to_str().unwrap())
        });
        let closed = real::servers::free_address().to_string();
        text.replace("$TARGET", &target.to_string()).replace("$ALERTS", &alerts.to_string()).replace("$CLOSED", &closed)
    };
    for name in ["fileurl", "fileheader", "filebody", "pluginfile", "hubfile"] {
        lab.write(name, &format!("{FAKE_SECRET_PREFIX}{name}\n"));
    }
    let mut hub = lab.start_hub("hub", "log_level = \"trace\"");
    let invitation = hub.invite(&["-site"]);
    let rules = ["key", "node", "service", "agent"]
        .map(|kind| format!("{kind}_prefix \"\" {{ policy = \"write\" }}"))
        .join(" ");
    let config = lab.write("site.hcl", &format!("wan {{ hub_policy = {rules:?} }} {}", fill(SITE_CONFIG)));
    let data = format!("-data-dir={}", lab.path("site").display());
    let join = format!("-retry-join-wan=\"{invitation}\"");
    let flags = ["-server", "-bootstrap", "-node=site", "-datacenter=shop", &data, &join, "-config-file", &config];
    let mut site = Agent::start_with_env(Binary::Lictor, &[("HOOK", format!("{FAKE_SECRET_PREFIX}hookenv"))], &flags);
    site.wait_for_leadership();
    lab.apply(&hub, &fill(FLEET_ASSIGNMENT));
    let check = fill(r#"{"Name": "api", "HTTP": "http://$TARGET/?key=MARK7apiquery", "Interval": "1s"}"#);
    let register = || request(site.address, "PUT", "/v1/agent/check/register?token=MARK7root", check.as_bytes());
    poll_until(WAIT_TIMEOUT, "a registration", || (register().status == 200).then_some(()));
    assert_eq!(request(site.address, "GET", "/v1/kv/x?token=MARK7unknown", b"").status, 403);

    let sent: BTreeSet<String> = SECRETS_SENT_TO_MOCK_SERVER.split_whitespace().map(str::to_owned).collect();
    poll_until(WAIT_TIMEOUT, "every request", || {
        sent.is_subset(&find_fake_secret_names(&received.lock().unwrap())).then_some(())
    });
    poll_until(WAIT_TIMEOUT, "an alert", || alerted.lock().unwrap().contains("<hidden>").then_some(()));
    wait_for_json(&site, "/v1/agent/checks", |checks| {
        CHECK_IDS.iter().all(|id| checks[id]["Output"].as_str() > Some(""))
    });
    wait_for_json(&site, "/v1/notify/status", |status| status.to_string().contains("500"));
    wait_for_json(&hub, "/v1/site/shop", |site| site.to_string().matches("error calling parseInt").count() == 2);

    let mut places = BTreeMap::from([("alerts".to_owned(), alerted.lock().unwrap().clone())]);
    for route in ROUTES_CHECKED_FOR_LEAKS.split_whitespace() {
        let responses = [&site, &hub].map(|agent| request(agent.address, "GET", &format!("/v1/{route}"), b""));
        assert!(
            responses.iter().any(|response| [200, 503].contains(&response.status)),
            "{route}: {}",
            responses[0].text()
        );
        places.insert(route.to_owned(), responses.map(|response| response.text()).concat());
    }
    let debug = lab.path("debug");
    let snapshot = lab.path("site.snap");
    site.run_cli_ok(&["debug", "-duration=2s", "-interval=1s", "-output", debug.to_str().unwrap()]);
    places.insert("debug archive".to_owned(), unpack_archive(&debug.with_extension("tar.gz")));
    places.insert("doctor".to_owned(), site.run_cli(&["doctor"]).1);
    places.insert("site read".to_owned(), hub.run_cli_ok(&["site", "read", "shop"]));
    places.insert("logs".to_owned(), site.output_lines().join("\n") + &hub.output_lines().join("\n"));
    for (place, text) in &places {
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(FAKE_SECRET_PREFIX)).take(3).collect();
        assert!(lines.is_empty(), "{place} has {:?}: {lines:#?}", find_fake_secret_names(text));
        assert!(!text.contains(&invitation[invitation.len() - 30..]), "{place} has the invitation");
    }

    // Saving a snapshot requires `acl = "write"`, so the snapshot is allowed to contain the tokens and the desired
    // state. It must contain no secret from the node's files.
    site.run_cli_ok(&["snapshot", "save", snapshot.to_str().unwrap()]);
    let found = find_fake_secret_names(&unpack_archive(&snapshot));
    // Compare only the start of each name. The snapshot is binary, so unrelated bytes can look like more letters of a
    // name: `root` may be found as `rootx`.
    let is_one_of = |marker: &String, names: &[&str]| names.iter().any(|name| marker.starts_with(name));
    assert!(found.iter().any(|marker| is_one_of(marker, &["root"])), "{found:?}");
    assert!(found.iter().all(|marker| is_one_of(marker, &["hubquery", "key", "root", "template"])), "{found:?}");
}
