//! Tests the errors that follow a user's mistake.

use super::Shell;

#[test]
fn an_unknown_setting_is_reported_with_its_line_and_the_closest_spelling() {
    let shell = Shell::without_agent();
    shell.write("base.hcl", "data_dir = \"data\"\nbind_addr = \"127.0.0.1\"");
    for (file, text, hint) in [
        (
            "a.hcl",
            "server = true\ndatacentre = \"a\"",
            "a.hcl:2: `datacentre` is not a known setting. Did you mean `datacenter`?",
        ),
        (
            "b.hcl",
            "acl {\n  tokens {\n    agnet = \"x\"\n  }\n}",
            "b.hcl:3: `agnet` is not a known setting. Did you mean `agent`?",
        ),
        (
            "c.json",
            "{\n\"server\": true,\n\"prots\": {}\n}",
            "c.json:3: `prots` is not a known setting. Did you mean `ports`?",
        ),
        (
            "d.hcl",
            "service {\n  name = \"a\"\n  check {\n    intervall = \"1s\"\n  }\n}",
            "d.hcl:4: `intervall` is not a known setting. Did you mean `interval`?",
        ),
        (
            "f.hcl",
            "plugin \"redis\" {\n  allow {\n    netwrk = []\n  }\n}",
            "f.hcl:3: `netwrk` is not a known setting. Did you mean `network`?",
        ),
        ("e.hcl", "\n\ncompletely_unknown = 1", "e.hcl:3: `completely_unknown` is not a known setting. Remove it"),
    ] {
        shell.write(file, text);
        shell.assert_fails(&format!("validate base.hcl {file}"), hint);
    }
}

#[test]
fn an_unknown_command_or_flag_is_reported_with_the_closest_spelling() {
    let shell = Shell::without_agent();
    shell.assert_fails("membrs", "Unknown command `membrs`. Did you mean `members`?");
    shell.assert_fails("acl token craete", "Unknown command `acl token craete`. Did you mean `acl token create`?");
    shell.assert_fails("kv get -recruse a", "Unknown flag `-recruse`. Did you mean `-recurse`?");
}

#[test]
fn a_rejected_read_prints_the_servers_reason() {
    let mut shell = Shell::with_agent(r#"acl { enabled = true default_policy = "deny" }"#);
    shell.token = "unknown".to_owned();
    for command in ["kv get a", "kv get -recurse a", "kv get -keys a", "kv export a"] {
        shell.assert_fails(command, "403 (ACL not found");
    }
}
