//! A secured site without configured tokens. Each node uses the tokens that it obtains with its certificate.

use std::os::unix::fs::MetadataExt;

use real::guests::guest_component;
use rustix::process::Signal;
use serde_json::json;

use super::*;
use crate::authorization::api::dig;

const RECOVERY_TOKEN: &str = "9a1f4c2e-7b3d-4e6a-8c5f-2d0b6e8a4c17";

const BASE_ASSIGNMENT_HCL: &str = r#"
  keys "config/" { values = { currency = "EUR" } }
  policy "pos" { rules = "key_prefix \"sales/\" { policy = \"write\" }" }
  plugin "trivial" { source = "files/trivial.wasm" }
  service { nodes = { name = "server" } name = "office" }
  service {
    nodes = { role = "till" }
    name  = "till"
    port  = 80
    check { plugin = "trivial" interval = "1s" }
  }
  template {
    contents    = "{{ key \"config/currency\" }} {{ len (service \"office\") }} {{ (node).Node.Node }}"
    destination = "$LAB/out/till.conf"
    nodes       = { role = "till" }
  }"#;

const TOKEN_TEMPLATE: &str = r#"
  template {
    contents    = "{{ policyToken \"pos\" }}"
    destination = "$LAB/out/pos.token"
    nodes       = { role = "till" }
  }"#;

const DNS_POLICY: &str = r#"
  policy "dns" { rules = "node_prefix \"\" { policy = \"read\" } service \"office\" { policy = \"read\" }" }"#;

/// A hub and the configuration of its site `shop`, whose server is running.
struct HubAndSite {
    lab: Lab,
    hub: Agent,
    server: Agent,
    till_address: Ipv4Addr,
    till_config: String,
}

fn secure_config(tokens: &str) -> String {
    format!(
        r#"verify_incoming = true verify_outgoing = true verify_server_hostname = true
        encrypt = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
        acl {{ enabled = true default_policy = "deny" tokens {{ {tokens} }} }}
        fleet {{ template_directories = ["$LAB/out"] dns_policy = "dns" }}
        "#
    )
}

impl HubAndSite {
    fn start() -> HubAndSite {
        let lab = Lab::new();
        fs::write(lab.path("fleet/files/trivial.wasm"), guest_component("trivial")).expect("the directory is writable");
        let hub = lab.start_hub("hub", "");
        let config = site_config(&[&hub], 1) + &secure_config(&format!("initial_management = {ROOT_TOKEN:?}"));
        let server = lab.start("server", unique_address(), &[], &config);
        let invitation = poll_until(WAIT_TIMEOUT, "an invitation", || {
            let (succeeded, output) = server.run_cli(&["invite", "-token", ROOT_TOKEN]);
            output.lines().next().filter(|_| succeeded).map(str::to_owned)
        });
        let till_config = secure_config(&format!("agent_recovery = {RECOVERY_TOKEN:?}"))
            + &format!(r#"datacenter = "shop" node_meta {{ role = "till" }} retry_join = [{invitation:?}]"#);
        HubAndSite { lab, hub, server, till_address: unique_address(), till_config }
    }

    fn start_client(&self) -> Agent {
        self.lab.start("till", self.till_address, &[], &self.till_config)
    }

    /// Applies a revision, and waits until the site runs that revision and reports no problems.
    fn apply(&self, revision: u64, items: &[&str]) {
        self.lab.apply(&self.hub, &format!("assignment \"all\" {{ {} \n}}", items.concat()));
        wait_until_converged(&self.hub, revision);
        wait_for_json(&self.hub, "/v1/site/shop", |site| site["Report"]["ProblemCount"] == 0);
    }

    fn rendered_token(&self) -> String {
        poll_until(WAIT_TIMEOUT, "a rendered token", || fs::read_to_string(self.lab.path("out/pos.token")).ok())
    }

    fn status_of_write(&self, key: &str, token: &str) -> u16 {
        request(self.server.address, "PUT", &format!("/v1/kv/{key}?token={token}"), b"1").status
    }

    fn stored_token(&self, purpose: &str) -> String {
        let stored = fs::read(self.lab.path("till/node-tokens.json")).expect("the tokens are stored");
        let stored: Value = serde_json::from_slice(&stored).expect("the file is JSON");
        stored["Secrets"][purpose].as_str().expect("the till has this token").to_owned()
    }
}

#[test]
fn a_site_with_acls_needs_no_configured_tokens_to_run_hub_definitions() {
    let shop = HubAndSite::start();
    let mut till = shop.start_client();
    shop.apply(1, &[BASE_ASSIGNMENT_HCL]);
    shop.lab.wait_for_file_content("out/till.conf", "EUR 1 till");
    let passing = format!("/v1/health/service/till?passing&token={ROOT_TOKEN}");
    wait_for_json(&shop.server, &passing, |found| found[0]["Node"]["Node"] == "till");
    let reports = format!("/v1/plugin/nodes/trivial--hub?token={ROOT_TOKEN}");
    wait_for_json(&shop.server, &reports, |nodes| {
        ["\"server\"", "\"till\""].iter().all(|name| nodes.to_string().contains(name))
    });

    assert_eq!(shop.status_of_write("own/secret", ROOT_TOKEN), 200);
    let other_service = json!({"Node": "till", "SkipNodeUpdate": true, "Service": {"Service": "office"}}).to_string();
    for token in [shop.stored_token("agent"), shop.stored_token("hub"), String::new()] {
        assert_eq!(read_key(&till, "own/secret", &token), "");
        let path = format!("/v1/catalog/register?token={token}");
        assert_ne!(request(till.address, "PUT", &path, other_service.as_bytes()).status, 200);
    }
    for agent in [&shop.server, &till] {
        assert_eq!(read_key(agent, "config/currency", ""), "");
        assert_eq!(get_json(agent, "/v1/catalog/nodes"), json!([]));
        assert_eq!(dig(agent, "office.service.consul"), "");
    }

    shop.apply(2, &[BASE_ASSIGNMENT_HCL, DNS_POLICY]);
    for agent in [&shop.server, &till] {
        poll_until(WAIT_TIMEOUT, "a DNS answer", || (!dig(agent, "office.service.consul").is_empty()).then_some(()));
        assert_eq!(dig(agent, "till.service.consul"), "");
        assert_eq!(get_json(agent, "/v1/catalog/nodes"), json!([]));
    }
    let (_, report) = till.run_cli(&["doctor", "-token", RECOVERY_TOKEN]);
    assert!(!report.contains("SKIPPED") && !report.contains(" acl:"), "{report}");
    let complaints: Vec<_> =
        till.output_lines().iter().filter(|line| line.contains("ACL") || line.contains("403")).collect();
    assert!(complaints.iter().all(|line| !line.contains("WARN") && !line.contains("ERROR")), "{complaints:#?}");
}

#[test]
fn a_token_rendered_by_a_template_is_revoked_when_the_template_is_removed() {
    let shop = HubAndSite::start();
    let till = shop.start_client();
    shop.apply(1, &[BASE_ASSIGNMENT_HCL, TOKEN_TEMPLATE]);
    let first = shop.rendered_token();
    assert_eq!(["sales/1", "config/currency"].map(|key| shop.status_of_write(key, &first)), [200, 403]);
    let mode = fs::metadata(shop.lab.path("till/node-tokens.json")).expect("the tokens are stored").mode();
    assert_eq!(mode & 0o777, 0o600);

    let token = get_json(&shop.server, &format!("/v1/acl/token/self?token={first}"));
    let accessor = token["AccessorID"].as_str().expect("an accessor ID");
    shop.server.run_cli_ok(&["acl", "token", "delete", "-id", accessor, "-token", ROOT_TOKEN]);
    let second = poll_until(WAIT_TIMEOUT, "a new token", || Some(shop.rendered_token()).filter(|new| *new != first));
    assert_eq!([&first, &second].map(|token| shop.status_of_write("sales/1", token)), [403, 200]);

    // Restarting a node must not rewrite its token file, so the file's inode must stay the same. Use a difficult
    // restart: the node `till` first leaves the cluster, which removes it from the catalog. It then starts again while
    // its server is paused.
    let inode = || fs::metadata(shop.lab.path("out/pos.token")).expect("the file exists").ino();
    let before = inode();
    till.run_cli_ok(&["leave", "-token", RECOVERY_TOKEN]);
    till.wait();
    shop.server.signal(Signal::STOP);
    let mut till = shop.start_client();
    shop.server.signal(Signal::CONT);
    shop.apply(2, &[BASE_ASSIGNMENT_HCL, TOKEN_TEMPLATE, DNS_POLICY]);
    wait_for_json(&shop.server, &format!("/v1/catalog/service/till?token={ROOT_TOKEN}"), |found| found[0].is_object());
    assert_eq!((shop.rendered_token(), inode()), (second.clone(), before));
    assert!(!till.output_lines().iter().any(|line| line.contains(&second)));

    shop.apply(3, &[BASE_ASSIGNMENT_HCL]);
    poll_until(WAIT_TIMEOUT, "the end of the token", || {
        (shop.status_of_write("sales/1", &second) == 403).then_some(())
    });
    poll_until(WAIT_TIMEOUT, "the removal of the file", || (!shop.lab.path("out/pos.token").exists()).then_some(()));
}
