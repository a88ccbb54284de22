//! Files that are rendered from a hub's templates: removing them, repairing them, and running their commands across
//! agent restarts.

use super::*;

/// A hub and the configuration of its site. The site allows templates to write below `out`, and defines one command,
/// named `reload`.
struct HubAndSite {
    hub: Agent,
    limits: String,
    server_config: String,
    server_address: Ipv4Addr,
    till_address: Ipv4Addr,
    lab: Lab,
}

impl HubAndSite {
    fn new(command: &str) -> HubAndSite {
        let lab = Lab::new();
        fs::create_dir(lab.path("out")).expect("the directory is writable");
        let hub = lab.start_hub("hub", "");
        let limits =
            format!(r#"fleet {{ template_directories = ["$LAB/out"] commands = {{ reload = {command:?} }} }}"#);
        let server_config = site_config(&[&hub], 1) + &limits;
        HubAndSite { hub, limits, server_config, server_address: unique_address(), till_address: unique_address(), lab }
    }

    fn start_server(&self) -> Agent {
        self.lab.start("server", self.server_address, &[], &self.server_config)
    }

    fn start_client(&self) -> Agent {
        let config = format!(r#"datacenter = "shop" {}"#, self.limits);
        self.lab.start("till", self.till_address, &[self.server_address], &config)
    }

    fn apply(&self, blocks: &[String]) {
        self.lab.apply(&self.hub, &format!(r#"assignment "all" {{ {} }}"#, blocks.join("\n")));
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.lab.path(name)).unwrap_or_default()
    }

    fn wait_for_problem(&self, text: &str) {
        wait_for_json(&self.hub, "/v1/site/shop", |site| site["Report"]["Problems"].to_string().contains(text));
    }
}

fn template_block(node: &str, name: &str, contents: &str) -> String {
    format!(
        r#"template {{
          nodes = {{ name = "{node}" }} contents = "{contents}" destination = "$LAB/out/{name}" command = "reload"
        }}"#
    )
}

#[test]
fn a_node_restores_its_original_files_if_a_rollout_was_undone_during_its_downtime() {
    let shop = HubAndSite::new("echo $(ls $LAB/out) $(cat $LAB/out/main) >> $LAB/reloads");
    shop.lab.write("out/main", "local");
    let server = shop.start_server();
    let till = shop.start_client();
    shop.apply(&[template_block("till", "main", "hub"), template_block("till", "conf.d/extra", "broken")]);
    shop.lab.wait_for_file_content("reloads", "conf.d main hub\n");
    till.kill();

    shop.hub.run_cli_ok(&["rollout", "undo"]);
    wait_for_json(&server, "/v1/internal/hub-definitions/till", |definitions| definitions["Revision"] == 0);
    let _till = shop.start_client();
    poll_until(WAIT_TIMEOUT, "a reload without the files", || shop.read("reloads").contains("local").then_some(()));
    let records = || fs::read_dir(shop.lab.path("till/hub-files")).expect("the ledger exists").count();
    poll_until(WAIT_TIMEOUT, "an empty ledger", || (records() == 0).then_some(()));
    let reloads = shop.read("reloads");
    assert_eq!(reloads.lines().filter(|line| *line != "conf.d main hub").collect::<Vec<_>>(), ["main local"]);
}

#[test]
fn the_reload_command_runs_once_when_a_revision_renames_a_rendered_file() {
    let shop = HubAndSite::new("echo $(ls $LAB/out) >> $LAB/reloads");
    let server = shop.start_server();
    for (revision, name) in [(1, "old"), (2, "new")] {
        shop.apply(&[template_block("server", name, "hub")]);
        wait_until_converged(&shop.hub, revision);
    }
    assert_eq!(shop.read("reloads"), "old\nnew\n");

    server.run_cli_ok(&["site", "remove", "hub"]);
    wait_for_json(&server, "/v1/agent/templates", |all| all.as_array().is_some_and(Vec::is_empty));
    assert_eq!((shop.read("out/new"), shop.read("reloads")), ("hub".into(), "old\nnew\n".into()));
}

#[test]
fn a_template_is_rendered_only_with_the_kv_keys_of_its_own_revision() {
    let shop = HubAndSite::new("for file in $LAB/out/*; do echo $(cat $file) >> $LAB/reloads; done");
    let _server = shop.start_server();
    let till = shop.start_client();
    let apply = |version: u32| {
        let keys = format!(r#"keys "v{version}/" {{ values = {{ printer = "{version}" }} }}"#);
        let contents = format!("{version}={{{{ range ls `v{version}` }}}}{{{{ .Value }}}}{{{{ end }}}}");
        shop.apply(&[keys, template_block("server", "server", &contents), template_block("till", "till", &contents)]);
        shop.lab.wait_for_file_content("out/server", &format!("{version}={version}"));
    };
    for version in 1..=8 {
        apply(version);
        shop.lab.wait_for_file_content("out/till", &format!("{version}={version}"));
    }
    // Stop the node `till`, and start it again after revision 9 is applied. It starts with the template of revision 8,
    // which it has stored on disk. That template reads keys that revision 9 has removed.
    till.kill();
    apply(9);
    let _till = shop.start_client();
    shop.lab.wait_for_file_content("out/till", "9=9");
    let reloads = shop.read("reloads");
    assert!(reloads.contains("7=7") && !reloads.contains("=\n"), "{reloads}");
}

#[test]
fn rendered_files_are_restored_after_they_are_edited_or_deleted_locally() {
    let shop = HubAndSite::new("echo $(cat $LAB/out/edited $LAB/out/deleted) > $LAB/loaded");
    let _server = shop.start_server();
    shop.apply(&[template_block("server", "edited", "a"), template_block("server", "deleted", "b")]);
    wait_until_converged(&shop.hub, 1);
    fs::remove_file(shop.lab.path("loaded")).expect("the command has run");
    shop.lab.write("out/edited", "x");
    fs::remove_file(shop.lab.path("out/deleted")).expect("the file is rendered");
    shop.lab.wait_for_file_content("loaded", "ab\n");
    shop.wait_for_problem("has been restored");
}

#[test]
fn a_rollout_completes_even_if_a_locally_edited_file_has_to_be_restored() {
    let shop = HubAndSite::new("true");
    let server = shop.start_server();
    shop.apply(&[template_block("server", "a", "1")]);
    wait_until_converged(&shop.hub, 1);
    // The rollout cannot complete until this check passes. The test marks the check as passing only after the site has
    // reported that it restored the file.
    let check = r#"check { id = "ready" name = "ready" ttl = "1h" }"#;
    fs::create_dir(shop.lab.path("staged")).expect("the directory is writable");
    shop.lab.write(
        "staged/fleet.hcl",
        &format!("assignment \"all\" {{ {}\n{check} }}", template_block("server", "a", "2")),
    );
    let directory = shop.lab.path("staged");
    shop.hub.run_cli_ok(&["fleet", "apply", "-detach", "-stages=1", "-wait=1s", directory.to_str().expect("UTF-8")]);
    shop.lab.wait_for_file_content("out/a", "2");
    shop.lab.write("out/a", "edited");
    shop.wait_for_problem("has been restored");
    assert_eq!(request(server.address, "PUT", "/v1/agent/check/pass/ready", b"").status, 200);
    wait_for_json(&shop.hub, "/v1/fleet/rollout", |status| status["Rollout"]["Phase"] != "running");
    assert_eq!(get_json(&shop.hub, "/v1/fleet/rollout")["Rollout"]["Phase"], "complete");
}

#[test]
fn undoing_a_rollout_keeps_a_locally_edited_file_and_reports_a_problem() {
    let shop = HubAndSite::new("echo local > $LAB/out/a");
    let _server = shop.start_server();
    shop.apply(&[template_block("server", "a", "hub")]);
    // The template's command simulates a local edit: it overwrites the file each time the site writes it. The site
    // restores the file, and the command overwrites it again. The site then waits before its next attempt, so
    // `rollout undo` finds the edited file.
    shop.wait_for_problem("has been restored");
    shop.lab.wait_for_file_content("out/a", "local\n");
    shop.hub.run_cli_ok(&["rollout", "undo"]);
    shop.wait_for_problem("no longer assigns the file");
}

#[test]
fn a_failed_write_is_retried_until_it_succeeds() {
    let shop = HubAndSite::new("true");
    shop.lab.write("out/conf.d", "a file in the way");
    let _server = shop.start_server();
    shop.apply(&[template_block("server", "conf.d/main", "hub")]);
    shop.wait_for_problem("not a directory");
    fs::remove_file(shop.lab.path("out/conf.d")).expect("the file exists");
    shop.lab.wait_for_file_content("out/conf.d/main", "hub");
    wait_for_json(&shop.hub, "/v1/site/shop", |site| site["Report"]["ProblemCount"] == 0);
}

/// Returns how many times a template command runs if it keeps stopping the agent.
///
/// Two templates share one command, which sends `signal` to the agent that started it. This function restarts the agent
/// whenever it exits, until the site reports that it has fully applied the revision.
fn count_agent_killing_command_runs(signal: &str) -> usize {
    let shop = HubAndSite::new(&format!(
        "echo >> $LAB/runs; kill -{signal} $PPID; while kill -0 $PPID 2>/dev/null; do sleep 0.1; done; false"
    ));
    let mut server = shop.start_server();
    shop.apply(&[template_block("server", "a", "1"), template_block("server", "b", "1")]);
    let report = poll_until(WAIT_TIMEOUT, "convergence", || {
        assert!(shop.read("runs").len() < 5, "the command keeps running");
        if server.has_exited() {
            server = shop.start_server();
        }
        let report = get_json(&shop.hub, "/v1/site/shop")["Report"].take();
        (report["AppliedRevision"] == 1 && report["Converged"] == true).then_some(report)
    });
    let problems = Vec::from_iter(report["Problems"].as_array().into_iter().flatten().map(|problem| &problem["Name"]));
    assert_eq!(problems, Vec::from_iter((signal == "KILL").then_some("lictor:crashes")), "{report}");
    shop.read("runs").len()
}

#[test]
fn a_template_command_that_stops_the_agent_is_rerun_only_once() {
    assert_eq!(count_agent_killing_command_runs("TERM"), 2);
}

#[test]
fn an_interrupted_template_command_runs_again_after_the_agent_restarts() {
    let wait_for_stop = "echo yes > $LAB/started; while kill -0 $PPID 2>/dev/null; do sleep 0.1; done";
    let shop = HubAndSite::new(&format!(
        "if test -e $LAB/started; then cat $LAB/out/a > $LAB/loaded; else {wait_for_stop}; fi"
    ));
    let server = shop.start_server();
    shop.apply(&[template_block("server", "a", "hub")]);
    shop.lab.wait_for_file_content("started", "yes\n");
    server.signal(rustix::process::Signal::TERM);
    server.wait();
    let _server = shop.start_server();
    shop.lab.wait_for_file_content("loaded", "hub");
}

#[test]
fn a_template_command_runs_only_three_times_if_it_keeps_killing_the_agent() {
    assert_eq!(count_agent_killing_command_runs("KILL"), 3);
}
