//! A pipeline applies revisions and an on-call engineer undoes them, both without `acl = "write"`.

use super::*;

const PIPELINE_RULES: &str = r#"operator = "read" fleet = "write"
    key_prefix "app/" { policy = "write" } service "till" { policy = "write" }"#;

const ON_CALL_RULES: &str = r#"operator = "read" rollout = "write""#;

struct Hub {
    lab: Lab,
    agent: Agent,
}

impl Hub {
    fn start(default_policy: &str) -> Hub {
        let lab = Lab::new();
        let config = format!(
            r#"server = true bootstrap = true datacenter = "hub"
            acl {{ enabled = true default_policy = "{default_policy}" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#
        );
        let hub = Hub { agent: lab.start("hub", unique_address(), &[], &config), lab };
        poll_until(WAIT_TIMEOUT, "management token", || hub.run(ROOT_TOKEN, &["acl", "token", "list"]).0.then_some(()));
        hub.agent.invite(&["-site", "-token", ROOT_TOKEN]);
        hub
    }

    /// Runs a CLI command with `-token` inserted after the command's name. The name is the first two words, or the
    /// first three for an `acl` command.
    fn run(&self, token: &str, words: &[&str]) -> (bool, String) {
        let (name, arguments) = words.split_at(if words[0] == "acl" { 3 } else { 2 });
        self.agent.run_cli(&[name, &["-token", token], arguments].concat())
    }

    fn create_token(&self, name: &str, rules: &str) -> String {
        assert_allowed(self.run(ROOT_TOKEN, &["acl", "policy", "create", "-name", name, "-rules", rules]));
        let token =
            assert_allowed(self.run(ROOT_TOKEN, &["acl", "token", "create", "-policy-name", name, "-format=json"]));
        let token: Value = serde_json::from_str(&token).expect("a token");
        token["SecretID"].as_str().expect("a secret").to_owned()
    }

    /// Applies a directory that has a secret, a policy with `rules`, and the blocks in `more`.
    fn apply(&self, token: &str, flags: &[&str], rules: &str, more: &str) -> (bool, String) {
        let text = format!(
            r#"assignment "all" {{
              keys "db/" {{ values = {{ password = "hunter2" }} }}
              policy "till" {{ rules = "operator = \"{rules}\"" }}
              {more}
            }}"#
        );
        self.lab.write("fleet/fleet.hcl", &text);
        self.run(token, &[&["fleet", "apply"], flags, &[&self.lab.path("fleet").display().to_string()]].concat())
    }
}

fn app_keys_block(value: &str) -> String {
    format!(r#"keys "app/" {{ values = {{ price = "{value}" }} }}"#)
}

#[track_caller]
fn assert_allowed((succeeded, output): (bool, String)) -> String {
    assert!(succeeded, "{output}");
    output
}

#[track_caller]
fn assert_denied((succeeded, output): (bool, String), reason: &str) {
    assert!(!succeeded && output.contains("Permission denied") && output.contains(reason), "{output}");
}

#[test]
fn a_token_without_acl_write_can_apply_only_the_items_that_its_rules_allow() {
    let hub = Hub::start("deny");
    let pipeline = &hub.create_token("pipeline", PIPELINE_RULES);
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "write", &app_keys_block("1.00")));
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &app_keys_block("1.00")));
    let plan =
        assert_allowed(hub.apply(pipeline, &[], "read", &(app_keys_block("2.00") + r#" service { name = "till" }"#)));
    assert!(plan.contains("- 1.00") && plan.contains("Stored revision 3"), "{plan}");

    assert_denied(hub.apply(pipeline, &[], "deny", &app_keys_block("2.00")), r#"policy "till" needs acl = "write""#);
    assert_denied(hub.run(pipeline, &["rollout", "start", "1"]), r#"policy "till" needs acl = "write""#);
    assert_denied(hub.run(pipeline, &["rollout", "undo"]), "");
    let leak = r#"service { name = "till" check { http = "http://127.0.0.1:1/?${secret:meter}" interval = "9s" } }"#;
    for (items, reason) in [
        (r#"keys "other/" { values = { a = "b" } }"#, "other/"),
        (r#"service { id = "till" name = "payments" }"#, r#"write on the service "payments""#),
        (r#"template { contents = "text" destination = "/etc/till/a" }"#, "read on all keys"),
        (leak, r#"needs acl = "write""#),
        (app_keys_block("hunter2").as_str(), "same content as a stored item"),
    ] {
        assert_denied(hub.apply(pipeline, &[], "read", items), reason);
    }

    let get = |path: &str, token| request(hub.agent.address, "GET", &format!("/v1/fleet/{path}?token={token}"), b"");
    let revision: Value = serde_json::from_slice(&get("revision/3", pipeline.as_str()).body).unwrap();
    let items = revision["Assignments"][0]["Items"].as_array().unwrap();
    let secret = items.iter().find(|item| item["Name"] == "db/password").unwrap();
    let path = format!("blob/{}", secret["Content"]["Digest"].as_str().unwrap());
    assert_eq!([pipeline.as_str(), ROOT_TOKEN].map(|token| get(&path, token).status), [403, 200]);

    let backup = hub.lab.path("backup.snap").display().to_string();
    assert_allowed(hub.run(ROOT_TOKEN, &["snapshot", "save", &backup]));
    assert_allowed(hub.run(ROOT_TOKEN, &["snapshot", "restore", &backup]));
    assert_denied(hub.apply(pipeline, &[], "read", &app_keys_block("3.00")), "restore");
}

#[test]
fn uploading_release_files_requires_write_access_to_the_release_key_prefix() {
    let hub = Hub::start("deny");
    let pipeline = hub.create_token("pipeline", PIPELINE_RULES);
    let rules = r#"fleet = "write" key_prefix "lictor-release/" { policy = "write" }"#;
    let publisher = hub.create_token("publisher", rules);
    let upload = |token: &str, body: &[u8]| {
        let path = format!("/v1/fleet/release-file/{}?size=9&offset=0&token={token}", "0".repeat(64));
        let response = request(hub.agent.address, "PUT", &path, body);
        (response.status, response.text().trim().to_owned())
    };
    let (status, text) = upload(&pipeline, b"part");
    assert!(status == 403 && text.contains("lictor-release/"), "{status}: {text}");
    assert_eq!(upload(&pipeline, b""), (200, "0".to_owned()), "an apply may ask what is missing");
    assert_eq!(upload(&publisher, b"part"), (200, "4".to_owned()));
}

#[test]
fn an_on_call_engineer_can_undo_a_rollout_without_acl_write() {
    let hub = Hub::start("deny");
    let on_call = &hub.create_token("on-call", ON_CALL_RULES);
    let invitation = assert_allowed(hub.run(ROOT_TOKEN, &["invite", "-site"]));
    let invitation = invitation.lines().next().unwrap();
    let config = format!(r#"server = true bootstrap = true datacenter = "shop" retry_join_wan = [{invitation:?}]"#);
    let site = hub.lab.start("site", unique_address(), &[], &config);
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "write", &app_keys_block("1.00")));
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &app_keys_block("1.00")));
    assert_denied(hub.run(on_call, &["rollout", "undo"]), "ACL policy");
    assert_denied(hub.apply(on_call, &[], "read", &app_keys_block("0.10")), "");
    wait_for_key_value(&site, "app/price", "", "1.00");

    assert_allowed(hub.apply(ROOT_TOKEN, &["-stages=1", "-wait=1h", "-detach"], "deny", &app_keys_block("0.10")));
    wait_for_key_value(&site, "app/price", "", "0.10");
    assert_allowed(hub.run(on_call, &["rollout", "pause"]));
    assert_denied(hub.run(on_call, &["rollout", "resume"]), "");
    assert_allowed(hub.run(on_call, &["rollout", "undo"]));
    wait_for_key_value(&site, "app/price", "", "1.00");

    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &app_keys_block("0.20")));
    assert_allowed(hub.run(on_call, &["rollout", "undo"]));
    assert!(assert_allowed(hub.run(on_call, &["rollout", "status"])).contains("Revision 4 was undone"));
}

#[test]
fn anonymous_requests_cannot_apply_or_undo_revisions_even_under_default_allow() {
    let hub = Hub::start("allow");
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &app_keys_block("1.00")));
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &app_keys_block("2.00")));
    assert_denied(hub.apply("", &[], "read", &app_keys_block("3.00")), "");
    assert_denied(hub.run("", &["rollout", "start", "1"]), "");
    assert_denied(hub.run("", &["rollout", "undo"]), "");
}

#[test]
fn the_hub_logs_a_misspelled_resource_name_in_a_policy() {
    let mut hub = Hub::start("deny");
    let rules = r#"servce "web" { policy = "read" } key "a" { policy = "read" }"#;
    assert_allowed(hub.apply(ROOT_TOKEN, &[], "read", &format!(r#"policy "web" {{ rules = {rules:?} }}"#)));
    hub.agent.wait_for_line(r#"ACL policy "web": "servce" is not a known resource"#);
    assert_allowed(hub.agent.run_cli(&["site", "policy", "write", "-token", ROOT_TOKEN, "-rules", rules, "shared"]));
    hub.agent.wait_for_line(r#"Site policy "shared": "servce" is not a known resource"#);
}
