//! Every command, flag and setting in Consul's reference is either accepted, or rejected with an error that names it.

use real::plugins::built_component_path;
use serde_json::{Value, json};

use super::Shell;

fn parse_table_rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.lines().filter(|line| !line.starts_with('#')).map(|line| line.split_once(':').expect("a row has a colon"))
}

#[test]
fn every_consul_command_and_flag_is_either_accepted_or_rejected_with_a_clear_error() {
    let shell = Shell::without_agent();
    for (command, flags) in parse_table_rows(include_str!("../../../cases/reference/commands.txt")) {
        if flags == " !" {
            shell.assert_fails(command, &format!("`{command}` is not supported"));
            continue;
        }
        let help = shell.run_ok(&format!("{command} -h"));
        assert!(help.starts_with(&format!("Usage: lictor {command}")), "{help}");
        let known: Vec<&str> = help.lines().filter_map(|line| line.strip_prefix("  -")?.split('=').next()).collect();
        for flag in flags.split_whitespace() {
            match flag.strip_prefix('!') {
                Some(flag) => shell.assert_fails(&format!("{command} -{flag}=x"), &format!("not defined: -{flag}")),
                None => assert!(known.contains(&flag), "{command} lacks -{flag}"),
            }
        }
    }
}

#[test]
fn every_setting_in_the_consul_reference_is_recognized() {
    let mut config = json!({});
    for (block, keys) in parse_table_rows(include_str!("../../../cases/reference/settings.txt")) {
        let block = block.split('.').filter(|name| !name.is_empty()).fold(&mut config, |block, name| &mut block[name]);
        keys.split_whitespace().for_each(|key| block[key] = Value::Null);
    }
    let shell = Shell::without_agent();
    shell.write("all.json", &config.to_string());
    shell.write("base.hcl", r#"data_dir = "data" bind_addr = "127.0.0.1" raft_boltdb { NoFreelistSync = true }"#);
    shell.run_ok("validate all.json base.hcl");
}

#[test]
fn the_validate_command_verifies_the_config_of_a_plugin_check() {
    let shell = Shell::without_agent();
    let write = |field: &str| {
        let config = format!(
            r#"data_dir = "data" bind_addr = "127.0.0.1"
            plugin "redis" {{ path = {:?} }}
            check {{ name = "cache" plugin = "redis" interval = "1s" config = {{ address = "db:1" {field} = "a" }} }}"#,
            built_component_path("redis")
        );
        shell.write("agent.hcl", &config);
    };
    write("username");
    shell.run_ok("validate agent.hcl");
    write("usrname");
    shell.assert_fails("validate agent.hcl", "usrname");
}
