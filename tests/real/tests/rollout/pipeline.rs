//! A deployment pipeline uses its own token to roll out good and bad revisions. The hub and all sites have default-deny
//! ACLs.

use std::collections::BTreeMap;

use real::http::Connection;
use serde_json::json;

use super::*;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";
const PIPELINE_TOKEN: &str = "9e2f7a10-4b3c-4d8e-a1f6-5c7d2e9b0a34";
const AGENT_TOKEN: &str = "0d5c2a1e-3f4b-4c6d-8e7f-9a0b1c2d3e4f";
const TEMPLATE_TOKEN: &str = "c4a81f37-6d2e-4b90-b5a3-7e1f0d6c8b52";

/// The permissions to change the keys below `config/`, the service `till`, and templates.
const PIPELINE_RULES: &str = r#"operator = "read" fleet = "write"
    key_prefix "config/" { policy = "write" } service "till" { policy = "write" }
    key_prefix "" { policy = "read" } service_prefix "" { policy = "read" } node_prefix "" { policy = "write" }"#;

fn acl_config_flag(more_tokens: &str) -> String {
    let tokens = format!(r#"initial_management = "{ROOT_TOKEN}" {more_tokens}"#);
    format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}"#)
}

/// Creates a token with a policy of its own, and returns its accessor ID.
fn create_token(agent: &Agent, name: &str, secret: &str, rules: &str) -> Value {
    let create = |kind: &str, body: Value| {
        poll_until(WAIT_TIMEOUT, &format!("{kind} {name}"), || {
            let path = format!("/v1/acl/{kind}?token={ROOT_TOKEN}");
            let response = request(agent.address, "PUT", &path, body.to_string().as_bytes());
            serde_json::from_slice::<Value>(&response.body).ok()
        })
    };
    create("policy", json!({"Name": name, "Rules": rules}));
    create("token", json!({"SecretID": secret, "Policies": [{"Name": name}]}))["AccessorID"].take()
}

struct PipelineFleet {
    fleet: Fleet,
    sites: Vec<Agent>,
    pipeline_accessor: Value,
}

impl PipelineFleet {
    fn start(count: usize) -> PipelineFleet {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut hub = start_server(root.path(), "hub", unique_address(), &[&acl_config_flag("")]);
        hub.wait_for_leadership();
        let pipeline_accessor = create_token(&hub, "pipeline", PIPELINE_TOKEN, PIPELINE_RULES);
        let (_, invitation) = hub.run_cli(&["invite", "-site", "-token", ROOT_TOKEN, &format!("-uses={count}")]);
        let fleet = Fleet { root, hub, invitation: invitation.lines().next().expect("an invitation").to_owned() };
        let mut scene = PipelineFleet { fleet, sites: Vec::new(), pipeline_accessor };
        scene.sites = (0..count).map(|number| scene.start_site(number, unique_address())).collect();
        for site in &mut scene.sites {
            site.wait_for_leadership();
            let rules = r#"node "box" { policy = "write" } service "till" { policy = "write" }"#;
            create_token(site, "agent", AGENT_TOKEN, rules);
            create_token(site, "templates", TEMPLATE_TOKEN, r#"key_prefix "config/" { policy = "read" }"#);
        }
        scene.wait_until_all_sites_are_healthy(0);
        scene
    }

    fn start_site(&self, number: usize, address: Ipv4Addr) -> Agent {
        let output = self.fleet.template_output_directory(number);
        fs::create_dir_all(&output).expect("a writable directory");
        let commands = r#"commands = { good = "true", failing = "exit 2", crashing = "kill -9 $PPID" }"#;
        let limits = format!("-hcl=fleet {{ template_directories = [{output:?}] {commands} }}");
        let acl = acl_config_flag(&format!(
            r#"agent = "{AGENT_TOKEN}" config_file_service_registration = "{AGENT_TOKEN}" default = "{TEMPLATE_TOKEN}""#
        ));
        let arguments = ["-retry-join-wan", &self.fleet.invitation, &limits, &acl];
        start_server(self.fleet.root.path(), &format!("shop-{number}"), address, &arguments)
    }

    /// Restarts each site whose agent has exited, as a service manager would.
    fn restart_crashed_sites(&mut self) {
        for number in 0..self.sites.len() {
            if self.sites[number].has_exited() {
                self.sites[number] = self.start_site(number, self.sites[number].address);
            }
        }
    }

    /// Polls an HTTP endpoint of the hub with the pipeline's token.
    fn wait_for_hub_json(&mut self, what: &str, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        poll_until(WAIT_TIMEOUT, what, || {
            self.restart_crashed_sites();
            let separator = if path.contains('?') { '&' } else { '?' };
            Some(get(self.fleet.hub.address, &format!("{path}{separator}token={PIPELINE_TOKEN}"))).filter(&condition)
        })
    }

    fn wait_until_all_sites_are_healthy(&mut self, revision: u64) {
        let count = self.sites.len();
        let is_healthy = |site: &&Value| {
            let report = &site["Report"];
            site["Status"] == "online"
                && site["Health"] == "passing"
                && report["AppliedRevision"] == revision
                && report["Converged"] == true
        };
        self.wait_for_hub_json(&format!("{count} healthy sites with revision {revision}"), "/v1/sites", |sites| {
            sites.as_array().is_some_and(|sites| sites.iter().filter(is_healthy).count() == count)
        });
    }

    fn run_fleet_cli_with_pipeline_token(&self, command: &str, arguments: &[&str]) -> String {
        let words = [&["fleet", command, "-token", PIPELINE_TOKEN], arguments].concat();
        let (succeeded, output) = self.fleet.hub.run_cli(&words);
        assert!(succeeded, "{output}");
        output
    }

    /// Rolls out a revision, and returns the phase in which the rollout ends.
    ///
    /// The revision uses `name` in several places. For example, with "good":
    /// - The health check runs the site's command named "good".
    /// - Two templates write the text "good", one to `good.conf` and one to `till.conf`. Every revision has
    ///   `till.conf`.
    fn roll_out(&mut self, name: &str, wait: &str) -> Value {
        let mut text = format!(
            r#"assignment "all" {{
              keys "config/" {{ values = {{ version = "{name}" }} }}
              service {{ name = "till" check {{ args = ["{name}"] interval = "1s" }} }}
            }}
            "#
        );
        for site in 0..self.sites.len() {
            let templates = ["till", name].map(|file| {
                let destination = self.fleet.template_output_directory(site).join(format!("{file}.conf"));
                format!("template {{ contents = \"{{{{ key `config/version` }}}}\" destination = {destination:?} }}")
            });
            text += &format!("site \"shop-{site}\" {{ {} }}\n", templates.join("\n"));
        }
        let directory = self.fleet.root.path().join("fleet");
        fs::create_dir_all(&directory).expect("a writable directory");
        fs::write(directory.join("fleet.hcl"), text).expect("a writable directory");
        let directory = directory.to_str().expect("a UTF-8 path");
        self.run_fleet_cli_with_pipeline_token(
            "apply",
            &["-detach", "-stages=10%,50%", wait, "-author=ci", "-message", name, directory],
        );
        let has_ended = |status: &Value| status["Rollout"]["Phase"] != "running";
        self.wait_for_hub_json("end of the rollout", "/v1/fleet/rollout", has_ended)["Rollout"]["Phase"].take()
    }

    /// Waits until every site has the key and the files of the revision `good`, and no other files. Queries each site
    /// directly, because the hub keeps showing the last report of a site that has crashed.
    fn wait_until_sites_are_rolled_back(&mut self) {
        let expected = BTreeMap::from(["good.conf", "till.conf"].map(|name| (name.into(), "good".to_owned())));
        for site in 0..self.sites.len() {
            poll_until(WAIT_TIMEOUT, &format!("key and files of the good revision at shop-{site}"), || {
                self.restart_crashed_sites();
                let mut connection = Connection::open(self.sites[site].address).ok()?;
                connection.request("GET", "/v1/kv/config/version?raw", b"").ok().filter(|key| key.body == b"good")?;
                let entries = fs::read_dir(self.fleet.template_output_directory(site)).ok()?.flatten();
                let files = entries.map(|entry| Some((entry.file_name(), fs::read_to_string(entry.path()).ok()?)));
                (files.collect::<Option<BTreeMap<_, _>>>()? == expected).then_some(())
            });
        }
    }

    /// Waits for an event of this kind about a revision, and returns all events about that revision, oldest first.
    fn wait_for_event(&mut self, revision: u64, kind: &str) -> Vec<Value> {
        let has_event = |events: &Value| events.as_array().into_iter().flatten().any(|event| event["Kind"] == kind);
        let events = self.wait_for_hub_json(kind, &format!("/v1/fleet/history?revision={revision}"), has_event);
        events.as_array().expect("a list of events").iter().rev().cloned().collect()
    }

    /// Returns `ACTOR KIND` for each event that concerns the whole fleet rather than specific sites.
    fn describe_fleet_wide_events(&self, events: &[Value]) -> Vec<String> {
        let describe = |event: &Value| {
            let actor =
                if event["AccessorID"] == self.pipeline_accessor { "pipeline" } else { expect_str(&event["Actor"]) };
            format!("{actor} {}", expect_str(&event["Kind"]))
        };
        events.iter().filter(|event| event["Sites"] == json!([])).map(describe).collect()
    }
}

fn expect_str(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[test]
fn three_bad_revisions_are_undone_at_every_site_and_the_history_records_each_cause() {
    let mut scene = PipelineFleet::start(std::env::var("SITES").map_or(4, |count| count.parse().unwrap()));
    let stored = "pipeline revision-stored";
    let started = "pipeline rollout-started";
    let passed = "hub stage-passed";

    assert_eq!(scene.roll_out("good", "-wait=1s"), "complete");
    let events = scene.wait_for_event(1, "rollout-complete");
    assert_eq!(
        scene.describe_fleet_wide_events(&events),
        [stored, started, passed, passed, passed, "hub rollout-complete"]
    );

    // Each row has a bad revision, and the event that the history must record for it.
    //
    // The "crashing" revision must be recorded as `site-reverted`, but the site needs time to revert it. That row
    // therefore has a long `-wait`. With a short one, the hub could mark the site as failed first.
    for (revision, name, wait, kind, cause) in [
        (2, "failing", "-wait=1s", "site-failed", "check service:till is critical"),
        (3, "unknown", "-wait=1s", "site-rejected", r#"the command "unknown" is not in the site's fleet.commands"#),
        (4, "crashing", "-wait=1h", "site-reverted", "the agent restarted repeatedly"),
    ] {
        assert_eq!(scene.roll_out(name, wait), "undone", "{name}");
        scene.wait_until_sites_are_rolled_back();
        scene.wait_until_all_sites_are_healthy(1);

        let events = scene.wait_for_event(revision, kind);
        assert_eq!(scene.describe_fleet_wide_events(&events), [stored, started, "hub rollout-undone"], "{name}");
        let find = |kind: &str| events.iter().find(|event| event["Kind"] == kind).unwrap();
        assert!(expect_str(&find(kind)["Sites"][0]["Text"]).contains(cause), "{events:#?}");
        let verdict = expect_str(&find("rollout-undone")["Text"]);
        assert!(verdict.starts_with("back to revision 1") && verdict.contains(cause), "{verdict}");
    }
    println!("{}", scene.run_fleet_cli_with_pipeline_token("history", &[]));
}
