//! ACL commands, and the built-in read-only policy.

use real::agent::AGENT_TIMEOUT;
use real::pool::poll_until;
use serde_json::Value;

use super::Shell;

const SECRET: &str = "3f6f1f0c-6a5d-4c1e-9d55-0d1b7c1f5a10";

/// Starts an agent and bootstraps its ACLs with a secret that is read from a file.
fn shell_with_bootstrapped_acls() -> Shell {
    let shell = Shell::with_agent(r#"acl { enabled = true default_policy = "deny" }"#);
    shell.write("secret", &format!("{SECRET}\n"));
    let output = poll_until(AGENT_TIMEOUT, "ACL bootstrap", || shell.run("acl bootstrap secret").ok());
    assert!(output.contains(SECRET), "{output}");
    Shell { token: SECRET.to_owned(), ..shell }
}

fn sorted_link_names(links: &Value) -> Vec<&str> {
    let mut names: Vec<&str> =
        links.as_array().into_iter().flatten().filter_map(|link| link["Name"].as_str()).collect();
    names.sort_unstable();
    names
}

#[test]
fn appending_a_policy_to_a_token_preserves_the_existing_policies_and_roles() {
    let shell = shell_with_bootstrapped_acls();
    shell.write("rules", r#"key "a" { policy = "read" }"#);
    shell.run_ok("acl policy create -name=p -rules=@rules");
    shell.run_ok("acl policy create -name=q -rules=@rules");
    shell.run_ok("acl role create -name=r -policy-name=p");
    let token = shell.run_and_parse_json("acl token create -policy-name=p -role-name=r -format=json");
    let id = token["AccessorID"].as_str().unwrap();

    let token = shell.run_and_parse_json(&format!("acl token update -id={id} -append-policy-name=q -format=json"));
    assert_eq!(
        (sorted_link_names(&token["Policies"]), sorted_link_names(&token["Roles"])),
        (vec!["p", "q"], vec!["r"])
    );
    let token = shell.run_and_parse_json(&format!("acl token update -accessor-id={id} -policy-name=q -format=json"));
    assert_eq!((sorted_link_names(&token["Policies"]), sorted_link_names(&token["Roles"])), (vec!["q"], vec!["r"]));
    let token = shell.run_and_parse_json(&format!("acl token update -id={id} -description=new -format=json"));
    assert_eq!((sorted_link_names(&token["Policies"]), sorted_link_names(&token["Roles"])), (vec!["q"], vec!["r"]));
    shell.assert_fails(
        &format!("acl token update -id={id} -policy-name=p -append-policy-name=q"),
        "Cannot both replace",
    );

    for expected in ["Role Name: r", "Policy Name: p", "Policy Name: q", r#"key "a""#, "Default Policy: deny"] {
        shell.assert_prints(&format!("acl token read -accessor-id={id} -expanded"), expected);
    }
    shell.assert_prints(&format!("acl token delete -accessor-id={id}"), "deleted");

    shell.write("template.hcl", r#"TemplatedPolicy "builtin/service" { Name = "web" }"#);
    shell.assert_prints("acl templated-policy preview -file=template.hcl", r#"service "web""#);
}

#[test]
fn the_read_only_policy_allows_all_reads_and_its_rules_cannot_be_changed() {
    let shell = shell_with_bootstrapped_acls();
    shell.run_ok("kv put a b");
    shell.assert_prints("acl policy read -id=0000", "global-management");
    shell.assert_prints("acl policy read -id=builtin/global-read-only", r#"operator = "read""#);
    shell.write("rules", r#"acl = "write""#);
    shell.assert_fails("acl policy update -name=builtin/global-read-only -rules=@rules", "not permitted");
    shell.assert_fails("acl policy delete -name=builtin/global-read-only", "not permitted");
    shell.assert_prints("acl policy update -name=builtin/global-read-only -description=audit", "audit");
    let token = shell.run_and_parse_json("acl token create -policy-name=builtin/global-read-only -format=json");

    let shell = Shell { token: token["SecretID"].as_str().unwrap().to_owned(), ..shell };
    assert_eq!(shell.run_ok("kv get a"), "b\n");
    shell.assert_prints("members", "n1");
    shell.assert_prints("operator raft list-peers", "n1");
    assert!(!shell.run_ok("acl token list -format=json").contains(SECRET));
    for write in ["kv put a c", "services register -name=web", "acl policy create -name=p", "snapshot save s"] {
        shell.assert_fails(write, "403");
    }
}
