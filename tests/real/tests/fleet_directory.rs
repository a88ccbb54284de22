//! `lictor fleet` against a real hub: plans, uploads through followers and client agents, and concurrent applies.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::get;
use real::pool::poll_until;
use serde_json::Value;

const ROOT_TOKEN: &str = "5b0e6f0a-7c1d-4e55-9a77-0c2f1d8e3b41";

/// Runs a command with a token. Returns the exit code, and the output of both streams.
fn run_lictor(address: Ipv4Addr, token: &str, words: &[&str]) -> (i32, String) {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(words).env("CONSUL_HTTP_ADDR", format!("{address}:8500")).env("CONSUL_HTTP_TOKEN", token);
    let output = command.output().expect("the binary starts");
    (
        output.status.code().expect("an exit code"),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

#[track_caller]
fn assert_exit_code_and_output((code, output): (i32, String), expected_code: i32, texts: &[&str]) -> String {
    assert!(code == expected_code && texts.iter().all(|text| output.contains(text)), "{texts:?}: {code}: {output}");
    output
}

fn write(path: &Path, content: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("a writable directory");
    fs::write(path, content).expect("a writable file");
}

#[test]
fn a_fleet_directory_is_previewed_by_fleet_plan_and_stored_by_fleet_apply() {
    let disk = tempfile::tempdir().unwrap();
    let start = |name: &str, more: &str| {
        let arguments = ["-server", "-bootstrap", "-datacenter", name, more];
        let mut agent = Agent::start_member(disk.path(), name, unique_address(), &[], &arguments);
        agent.wait_for_leadership();
        agent
    };
    let acls = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{ROOT_TOKEN}" }} }}"#
    );
    let mut hub = start("hub", &acls);
    let run = |words: &[&str]| run_lictor(hub.address, ROOT_TOKEN, words);
    let invitation = poll_until(AGENT_TIMEOUT, "an invitation", || {
        let (code, output) = run(&["invite", "-site", "-label=ring=1"]);
        output.lines().next().filter(|_| code == 0).map(str::to_owned)
    });
    let mut shop = start("shop", &format!("-retry-join-wan={invitation}"));
    shop.wait_for_line("site connection established");
    let path = disk.path().join("fleet").display().to_string();
    let fleet = |words: &[&str]| run(&[&["fleet"], words, &[&path]].concat());
    let describe = |price: &str, secret: &str| {
        let text = format!(
            r#"assignment "base" {{
              sites = {{ ring = "1" }}
              keys "c/" {{ values = {{ price = "{price}" }} }}
              keys "private/" {{ sensitive = true values = {{ pin = "{secret}" }} }}
            }}
            assignment "swiss" {{
              sites = {{ country = "ch" }}
              keys "c/" {{ values = {{ price = "swiss" }} }}
            }}"#
        );
        write(&Path::new(&path).join("fleet.hcl"), text);
    };

    describe("1", "hunter1");
    let unmatched = "fleet.hcl:6: assignment \"swiss\" matches no site";
    assert_exit_code_and_output(
        fleet(&["plan", "-detailed-exitcode"]),
        2,
        &["+ key c/price (1 site: shop)", unmatched],
    );
    assert_exit_code_and_output(fleet(&["apply", "-author=ann", "-message=first"]), 0, &["Stored revision 1."]);
    assert_exit_code_and_output(fleet(&["plan", "-detailed-exitcode"]), 0, &["No changes"]);
    assert_exit_code_and_output(fleet(&["apply"]), 0, &["No changes"]);

    describe("2\\x1b", "hunter2");
    let plan = assert_exit_code_and_output(
        fleet(&["apply", "-store-only"]),
        0,
        &["    - 1\n    + 2\\u001b\n", "~ key private/pin"],
    );
    assert!(!plan.contains("hunter"), "{plan}");
    assert_exit_code_and_output(fleet(&["apply", "-base=0"]), 1, &["The stable revision is 1, not 0"]);
    let list: Value = serde_json::from_str(&run(&["fleet", "revisions", "-format=json"]).1).unwrap();
    assert_eq!([&list[0]["Status"], &list[1]["Status"], &list[1]["Author"]], ["stored", "stable", "ann"]);
    assert_eq!(list[1]["AccessorID"].as_str().map(str::len), Some(ROOT_TOKEN.len()));

    assert_exit_code_and_output(
        run(&["acl", "policy", "create", "-name=review", "-rules=operator = \"read\" acl = \"read\""]),
        0,
        &[],
    );
    let token: Value =
        serde_json::from_str(&run(&["acl", "token", "create", "-policy-name=review", "-format=json"]).1).unwrap();
    let review = |verb| run_lictor(hub.address, token["SecretID"].as_str().unwrap(), &["fleet", verb, &path]);
    assert_exit_code_and_output(review("plan"), 0, &["~ key c/price", "may not read the previous content"]);
    assert_exit_code_and_output(review("apply"), 1, &["Permission denied"]);

    assert_exit_code_and_output(run(&["site", "label", "shop", "country=ch"]), 0, &[]);
    assert_exit_code_and_output(
        fleet(&["apply"]),
        1,
        &["fleet.hcl:8: ", "give site shop different content for key \"c/price\""],
    );
    assert_exit_code_and_output(
        run(&["fleet", "show", "shop", "-revision=1"]),
        0,
        &["5      assignment \"swiss\"", "Warning: assignment"],
    );

    write(&Path::new(&path).join("fleet.hcl"), r#"site "typo" { keys "c/" {} }"#);
    assert_exit_code_and_output(fleet(&["apply"]), 1, &["selects nothing", "pass -allow-empty"]);
    assert_exit_code_and_output(fleet(&["plan", "-allow-empty"]), 0, &["- key c/price (1 site: shop)"]);
    write(&Path::new(&path).join("fleet.hcl"), r#"site "typo" { keys "c/" {} } assignment "all" {}"#);
    assert_exit_code_and_output(fleet(&["apply"]), 1, &["removes every item", "pass -allow-empty"]);
    assert_exit_code_and_output(
        run_lictor(shop.address, "", &["fleet", "apply", &path]),
        1,
        &["shop is a site of hub"],
    );
    write(&Path::new(&path).join("fleet.hcl"), "");
    assert_exit_code_and_output(fleet(&["apply"]), 1, &["assigns nothing"]);
    assert_exit_code_and_output(fleet(&["apply", "-allow-empty"]), 0, &["Stored revision 3."]);
    assert!(!hub.output_lines().iter().any(|line| line.contains("hunter")));
}

#[test]
fn only_one_fleet_apply_succeeds_when_several_run_concurrently() {
    let disk = tempfile::tempdir().unwrap();
    let addresses = [(); 4].map(|()| unique_address());
    let start = |(index, address): (usize, &_)| {
        let role: &[&str] = if index < 3 { &["-server", "-bootstrap-expect=3"] } else { &[] };
        Agent::start_member(disk.path(), &format!("n{index}"), *address, &addresses[..3], role)
    };
    let agents: Vec<Agent> = addresses.iter().enumerate().map(start).collect();
    let directory = |index: usize| -> PathBuf {
        let root = disk.path().join(format!("fleet{index}"));
        write(
            &root.join("fleet.hcl"),
            r#"assignment "all" { datacenters = { name = "*" } keys "c/" { source = "files" } }"#,
        );
        write(&root.join("files/own"), vec![index as u8; 400_000]);
        write(&root.join("files/shared"), vec![9; 400_000]);
        (0..300).for_each(|key| write(&root.join(format!("files/small/{key}")), key.to_string()));
        root
    };
    let paths: Vec<String> = (0..agents.len()).map(|index| directory(index).display().to_string()).collect();
    poll_until(AGENT_TIMEOUT, "three voters, and a plan through every agent", || {
        let has_voters =
            run_lictor(agents[0].address, "", &["operator", "raft", "list-peers"]).1.matches("true").count() == 3;
        (has_voters && agents.iter().all(|agent| run_lictor(agent.address, "", &["fleet", "plan", &paths[0]]).0 == 0))
            .then_some(())
    });

    let results: Vec<(i32, String)> = std::thread::scope(|scope| {
        let apply =
            |(address, path)| scope.spawn(move || run_lictor(address, "", &["fleet", "apply", "-base=0", path]));
        let threads: Vec<_> =
            agents.iter().map(|agent| agent.address).zip(paths.iter().map(String::as_str)).map(apply).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });

    assert_eq!(results.iter().filter(|(code, _)| *code == 0).count(), 1, "{results:#?}");
    for ((code, output), (agent, path)) in results.iter().zip(agents.iter().zip(&paths)) {
        assert!(*code == 0 || output.contains("stable revision"), "{output}");
        assert_eq!(run_lictor(agent.address, "", &["fleet", "plan", "-detailed-exitcode", path]).0, 2 * code);
        let plan = run_lictor(agent.address, "", &["fleet", "plan", "-format=json", path]).1;
        let plan: serde_json::Value = serde_json::Deserializer::from_str(&plan).into_iter().next().unwrap().unwrap();
        assert_eq!(plan["Changes"][0]["Name"].is_string(), *code != 0, "{plan}");
    }
    for (agent, path) in agents.iter().zip(&paths).rev() {
        assert_exit_code_and_output(run_lictor(agent.address, "", &["fleet", "apply", path]), 0, &[]);
        let stable = get(agent.address, "/v1/fleet/rollout")["Stable"].clone();
        let items = get(agent.address, &format!("/v1/fleet/revision/{stable}"))["Assignments"][0]["Items"].clone();
        let own = format!("/v1/fleet/blob/{}", items[1]["Content"]["Digest"].as_str().unwrap());
        let stored = real::http::request(agent.address, "GET", &own, b"").body;
        assert!(stored == fs::read(Path::new(path).join("files/own")).unwrap());
    }
}
