//! Tests the event history of a hub with real sites. The default ACL policy is `deny`.

use real::agent::{AGENT_TIMEOUT, Agent};
use real::http::{Connection, get, request};
use real::pool::poll_until;
use serde_json::Value;

const TOKEN: &str = "7c1b9d4e-52a6-4c8e-b3f1-0a9d8e7f6c5b";

struct Hub {
    root: tempfile::TempDir,
    agent: Agent,
    accessor: String,
}

impl Hub {
    fn start() -> Hub {
        let root = tempfile::tempdir().expect("a temporary directory");
        let tokens = format!(r#"initial_management = "{TOKEN}" agent = "{TOKEN}""#);
        let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#);
        let agent = Agent::start_datacenter(root.path(), "hub", &[&acl]);
        let mut hub = Hub { root, agent, accessor: String::new() };
        let token = hub.json("acl token read", &["-self"]);
        hub.accessor = token["AccessorID"].as_str().expect("an accessor ID").to_owned();
        hub
    }

    fn try_run(&self, command: &str, arguments: &[&str]) -> (bool, String) {
        let words: Vec<&str> = command.split(' ').chain(["-token", TOKEN]).chain(arguments.iter().copied()).collect();
        self.agent.run_cli(&words)
    }

    fn run(&self, command: &str, arguments: &[&str]) -> String {
        let (succeeded, output) = self.try_run(command, arguments);
        assert!(succeeded, "{command} {arguments:?}: {output}");
        output
    }

    fn json(&self, command: &str, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(command, &[arguments, &["-format=json"]].concat())).expect("JSON output")
    }

    fn start_site(&self, name: &str, invitation_flags: &[&str]) -> Agent {
        let invitation = self.run("invite", &[&["-site"], invitation_flags].concat());
        Agent::start_datacenter(
            self.root.path(),
            name,
            &["-retry-join-wan", invitation.lines().next().expect("an invitation")],
        )
    }

    fn wait_until_sites_run_revision(&self, count: usize, revision: u64) {
        poll_until(AGENT_TIMEOUT, &format!("{count} sites with revision {revision}"), || {
            let sites = self.json("site list", &[]);
            let runs = |site: &&Value| {
                let report = &site["Report"];
                report["AppliedRevision"] == revision && report["Converged"] == true && report["Rejected"].is_null()
            };
            (sites.as_array()?.iter().filter(runs).count() == count).then_some(())
        });
    }

    /// Applies an assignment for all sites. Ignores the command's result, because the tests read the outcome from the
    /// history.
    fn apply(&self, items: &str, flags: &[&str]) {
        self.agent.apply_fleet(
            self.root.path(),
            &format!("assignment \"all\" {{\n{items}\n}}"),
            &[&["-token", TOKEN], flags].concat(),
        );
    }

    /// One line for each event, oldest first: the actor, the kind and the details.
    fn history(&self, flags: &[&str]) -> Vec<String> {
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let line = |event: &Value| {
            let actor = if event["AccessorID"] == *self.accessor { "token".to_owned() } else { text(&event["Actor"]) };
            let sites = event["Sites"].as_array().expect("a list of sites").iter();
            let sites: String = sites.map(|site| format!("{}: {}", text(&site["Name"]), text(&site["Text"]))).collect();
            format!("{actor} {} {}{sites}", text(&event["Kind"]), text(&event["Text"]))
        };
        self.json("fleet history", flags).as_array().expect("a list of events").iter().rev().map(line).collect()
    }
}

fn assert_lines_start_with(lines: &[String], expected: &[&str]) {
    let is_match =
        lines.len() == expected.len() && lines.iter().zip(expected).all(|(line, start)| line.starts_with(start));
    assert!(is_match, "expected {expected:#?}, found {lines:#?}");
}

fn keys_block_with_price(value: u32) -> String {
    format!(r#"keys "config/" {{ values = {{ price = "{value}" }} }}"#)
}

#[test]
fn the_history_lists_the_events_of_successful_and_failed_rollouts() {
    let hub = Hub::start();
    let _sites = ["shop-1", "shop-2"].map(|name| hub.start_site(name, &[]));
    hub.wait_until_sites_run_revision(2, 0);
    let stored = "token revision-stored";
    let started = "token rollout-started replaces revision";

    hub.apply(
        &keys_block_with_price(1),
        &["-stages=name=shop-1", "-wait=1s", "-author=ci", "-message=<b>New</b> prices"],
    );
    let good = [
        "token revision-stored author ci: <b>New</b> prices",
        "token rollout-started replaces revision 0 at 2 sites, in the stages name=shop-1, 100%",
        "hub stage-passed stage 1 (name=shop-1): 1 of 1 site healthy",
        "hub stage-passed stage 2 (100%)",
        "hub rollout-complete",
    ];
    assert_lines_start_with(&hub.history(&["-revision=1"]), &good);

    let forbidden = format!("template {{ contents = \"x\" destination = {:?} }}", hub.root.path().join("forbidden"));
    hub.apply(&forbidden, &["-stages=name=shop-1", "-wait=1s"]);
    let mut rejected = poll_until(AGENT_TIMEOUT, "the rejection", || {
        Some(hub.history(&["-revision=2"])).filter(|lines| lines.iter().any(|line| line.contains("site-rejected")))
    });
    // Leave the `site-rejected` event out of the comparison. That event and the rollout gate's decision are separate
    // writes, which can occur in either order.
    rejected.retain(|line| !line.starts_with("hub site-rejected shop-1: ") || !line.contains("template_directories"));
    let undone = "hub rollout-undone back to revision 1: 1 of 1";
    assert_lines_start_with(&rejected, &[stored, started, "hub site-failed shop-1: ", undone]);
    hub.wait_until_sites_run_revision(2, 1);

    let failing = r#"service { name = "till" check { name = "printer" ttl = "1s" } }"#;
    hub.apply(failing, &["-stages=name=shop-2", "-wait=1s", "-on-failure=halt"]);
    hub.run("rollout undo", &[]);
    let halted = hub.history(&["-revision=3"]);
    let undone = "token rollout-undone back to revision 1";
    assert_lines_start_with(&halted, &[stored, started, "hub site-failed shop-2: ", "hub rollout-halted", undone]);
    assert!(halted[2].contains("till") && halted[3].contains("shop-2"), "{halted:#?}");
    hub.wait_until_sites_run_revision(2, 1);

    hub.apply(&keys_block_with_price(0), &["-stages=name=shop-1", "-wait=1h", "-detach"]);
    ["rollout pause", "rollout resume", "rollout undo"].iter().for_each(|command| drop(hub.run(command, &[])));
    let withdrawn = [stored, started, "token rollout-paused", "token rollout-resumed", undone];
    assert_lines_start_with(&hub.history(&["-revision=4"]), &withdrawn);

    assert_lines_start_with(&hub.history(&["-site=shop-2"]), &["hub site-joined shop-2: ", "hub site-failed shop-2: "]);
    let table = hub.run("fleet history", &["-limit=1"]);
    assert!(table.lines().count() == 2 && table.contains(&hub.accessor) && table.contains("rollout undone"), "{table}");
}

#[test]
fn the_history_records_which_token_changed_a_site() {
    let hub = Hub::start();
    let _site = hub.start_site("shop-1", &["-approve"]);
    poll_until(AGENT_TIMEOUT, "the approval", || hub.try_run("site approve", &["shop-1"]).0.then_some(()));
    hub.run("site label", &["shop-1", "ring=0"]);
    hub.run("site remove", &["shop-1"]);
    let expected = [
        "token invitation-created",
        "token site-approved shop-1: device",
        "token site-labeled shop-1: ring=0",
        "token site-removed shop-1",
    ];
    assert_lines_start_with(&hub.history(&[]), &expected);
    assert!(!hub.agent.run_cli(&["fleet", "history"]).0, "the history needs a token");
}

#[test]
fn a_restore_keeps_the_events_that_are_newer_than_the_backup() {
    let hub = Hub::start();
    hub.run("invite", &["-site"]);
    let backup = hub.root.path().join("backup.snap");
    hub.apply(&keys_block_with_price(1), &["-detach"]);
    hub.run("snapshot save", &[backup.to_str().unwrap()]);
    hub.apply(&keys_block_with_price(2), &["-detach"]);
    hub.run("snapshot restore", &[backup.to_str().unwrap()]);
    let status = || get(hub.agent.address, &format!("/v1/fleet/rollout?token={TOKEN}"));
    assert!(status()["Hold"]["Since"].is_string(), "{}", status());
    hub.run("rollout confirm", &["1"]);
    assert_eq!(status().get("Hold"), Some(&Value::Null));
    let applied = ["token revision-stored", "token rollout-started"];
    let restored = ["token hub-restored delivery is on hold", "token restore-confirmed"];
    assert_lines_start_with(
        &hub.history(&[]),
        &[&["token invitation-created"][..], &applied, &applied, &restored].concat(),
    );
}

#[test]
fn maintenance_window_changes_and_overrides_are_listed_in_the_history() {
    let hub = Hub::start();
    hub.run("invite", &["-site"]);
    let path = format!("/v1/sites/window/night?token={TOKEN}");
    let window = br#"{"Start": "02:00", "End": "04:00", "TimeZone": "UTC"}"#;
    assert_eq!(request(hub.agent.address, "PUT", &path, window).status, 200);
    hub.apply(&keys_block_with_price(1), &["-emergency", "-detach"]);
    assert_eq!(request(hub.agent.address, "DELETE", &path, b"").status, 200);
    let expected = [
        "token invitation-created",
        "token window-changed night: daily 02:00-04:00 in UTC, for all sites",
        "token revision-stored",
        "token rollout-started",
        "token window-overridden",
        "token window-changed night: deleted",
    ];
    assert_lines_start_with(&hub.history(&[]), &expected);
}

#[test]
fn a_site_failure_after_a_rollout_wakes_blocking_queries_and_appears_in_the_history() {
    let hub = Hub::start();
    let site = hub.start_site("shop-1", &[]);
    hub.wait_until_sites_run_revision(1, 0);
    hub.apply(&keys_block_with_price(1), &[]);
    hub.wait_until_sites_run_revision(1, 1);
    let path = format!("/v1/fleet/rollout?token={TOKEN}");
    let before = request(hub.agent.address, "GET", &path, b"");
    let index = before.header("x-consul-index").expect("an index");
    let mut waiting = Connection::open(hub.agent.address).unwrap();
    waiting.send(format!("GET {path}&index={index}&wait=10m HTTP/1.1\r\nHost: agent\r\n\r\n").as_bytes()).unwrap();

    let till = br#"{"Name": "till", "Check": {"TTL": "1h", "Status": "passing"}}"#;
    assert_eq!(request(site.address, "PUT", "/v1/agent/service/register", till).status, 200);
    assert_eq!(request(site.address, "PUT", "/v1/agent/check/fail/service:till?note=jammed", b"").status, 200);

    let after: Value = serde_json::from_slice(&waiting.read_response().expect("the query wakes").body).unwrap();
    assert_eq!(after["Rollout"]["LateFailures"][0]["Site"], "shop-1", "{after}");
    let expected = ["token revision-stored", "token rollout-started", "hub site-failed-late shop-1: till is failing"];
    assert_lines_start_with(&hub.history(&["-revision=1"]), &expected);
}

#[test]
fn the_history_lists_site_policy_changes_without_the_policy_rules() {
    let hub = Hub::start();
    hub.run("site policy write", &["-service=orders", "shops"]);
    hub.run("site policy write", &["-service=orders", "-from=ring=2", "-to=role=depot", "shops"]);
    hub.run("site policy delete", &["shops"]);
    let expected = [
        "token site-policy-changed shops: created, for access from all sites to the hub",
        "token site-policy-changed shops: replaced, for access from ring=2 to role=depot",
        "token site-policy-changed shops: deleted",
    ];
    assert_eq!(hub.history(&[]), expected);
}
