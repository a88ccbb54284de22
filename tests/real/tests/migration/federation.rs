//! Migrates two federated datacenters.

use real::agent::{AGENT_TIMEOUT, Binary};
use real::pool::poll_until;
use serde_json::json;

use super::{SINGLE_SERVER, tls_flag};
use crate::authorization::api::{ROOT_TOKEN, default_deny_acl_flag, eventually, root_token_flag};
use crate::backup::named_hosts::Lab;

#[test]
fn a_secondary_imports_its_own_data_and_leaves_the_primary_unchanged() {
    let mut lab = Lab::new();
    let [tls1, tls2] = ["dc1", "dc2"].map(|datacenter| tls_flag(&lab, datacenter, "server"));
    let acl = default_deny_acl_flag("enable_token_replication = true");
    let token = root_token_flag();
    let flags1 = [&SINGLE_SERVER[..], &[&tls1, &acl, &token, "-serf-wan-port=8302"]].concat();
    let primary = lab.start_binary(Binary::Consul, "one", &flags1);
    eventually("ACLs", || primary.call_for_status("PUT acl/token {}") == 200);
    primary.create_token_with_policy("app", r#"key_prefix "" { policy = "write" }"#);
    let join = format!("-retry-join-wan={}", primary.address);
    let replication = format!(r#"-hcl=acl {{ tokens {{ replication = "{ROOT_TOKEN}" agent = "{ROOT_TOKEN}" }} }}"#);
    let flags2 = [&SINGLE_SERVER[..], &[&tls2, &acl, &replication, &join]].concat();
    let secondary = lab.start_binary(Binary::Consul, "two", &flags2);
    let body = json!({"Local": true, "Policies": [{"Name": "app"}]});
    poll_until(3 * AGENT_TIMEOUT, "replica", || {
        (secondary.call_for_status(&format!("PUT acl/token {body}")) == 200).then_some(())
    });
    let local = secondary.client_with_new_token(&body);
    local.call_ok("PUT kv/k two");
    lab.run(&primary, "snapshot save one.snap");
    lab.run(&secondary, "snapshot save two.snap");

    lab.stop("one");
    lab.start("one", &flags1);
    lab.run(&primary, "import-consul one.snap");
    primary.set_rules("app", r#"key_prefix "" { policy = "read" }"#);
    lab.stop("two");
    lab.start("two", &flags2);
    eventually("leader", || secondary.call_for_status("GET acl/replication") == 200);
    lab.run(&secondary, "import-consul two.snap");

    assert_eq!(primary.call("GET kv/k?raw&dc=dc2").text(), "two");
    assert_eq!(["GET kv/k", "PUT kv/k v"].map(|request| local.call_for_status(request)), [200, 403]);
    assert!(primary.call("GET acl/policy/name/app").text().contains("read"));
}
