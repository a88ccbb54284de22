//! Staged rollouts to real sites. `SITES` sets the number of sites.

mod pipeline;

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use real::address::unique_address;
use real::agent::{Agent, Binary};
use real::guests::{guest_component, with_different_digest};
use real::http::{get, request};
use real::pool::poll_until;
use serde_json::Value;

/// The timeout for each wait. It is long enough for 100 agents (debug builds) to compile a plugin at the same time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

struct Fleet {
    root: tempfile::TempDir,
    hub: Agent,
    invitation: String,
}

fn start_server(root: &Path, name: &str, address: Ipv4Addr, more: &[&str]) -> Agent {
    let data = format!("-data-dir={}", root.join(name).display());
    let common =
        ["-server", "-bootstrap", "-node=box", "-datacenter", name, &data, r#"-hcl=wan { keep_alive = "5s" }"#];
    Agent::start_at(address, Binary::Lictor, &[&common, more].concat())
}

impl Fleet {
    fn start(sites: usize) -> Fleet {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut hub = start_server(root.path(), "hub", unique_address(), &[]);
        hub.wait_for_leadership();
        Fleet { root, invitation: hub.invite(&["-site", &format!("-uses={sites}")]), hub }
    }

    /// Starts a site. All sites share a file system, so each site has its own template directory.
    fn start_site(&self, number: usize, address: Ipv4Addr) -> Agent {
        let output = self.template_output_directory(number);
        fs::create_dir_all(&output).expect("a writable directory");
        let limits = format!("-hcl=fleet {{ template_directories = [{output:?}] }}");
        start_server(
            self.root.path(),
            &format!("shop-{number}"),
            address,
            &["-retry-join-wan", &self.invitation, &limits],
        )
    }

    fn template_output_directory(&self, site: usize) -> PathBuf {
        self.root.path().join(format!("out-{site}"))
    }

    /// The version of the fleet directory that a site has rendered.
    fn rendered_version(&self, site: usize) -> String {
        fs::read_to_string(self.template_output_directory(site).join("till.conf")).unwrap_or_default()
    }

    /// Applies a plugin, a check that uses it, and a template. Returns the exit code and the output.
    fn apply(&self, version: &str, plugin: &[u8], sites: usize) -> (Option<i32>, String) {
        let directory = self.root.path().join("fleet");
        fs::create_dir_all(directory.join("files")).expect("a writable directory");
        fs::write(directory.join("files/probe.wasm"), plugin).expect("a writable directory");
        let mut text = format!(
            r#"assignment "all" {{
              keys "config/" {{ values = {{ version = "{version}" }} }}
              plugin "probe" {{ source = "files/probe.wasm" limits {{ cpu = "5s" wall = "30s" }} }}
              service {{ name = "till" port = 1 check {{ plugin = "probe" interval = "30s" }} }}
            }}
            "#
        );
        for site in 0..sites {
            let destination = self.template_output_directory(site).join("till.conf");
            text += &format!(
                "site \"shop-{site}\" {{ template {{ contents = \"{{{{ key `config/version` }}}}\" destination = {destination:?} }} }}\n"
            );
        }
        self.hub.apply_fleet(self.root.path(), &text, &["-stages=ring=0,30%", "-wait=1s"])
    }

    fn wait_for_matching_sites(&self, count: usize, what: &str, condition: impl Fn(&Value) -> bool) {
        self.hub.wait_for_sites(WAIT_TIMEOUT, count, what, condition);
    }

    fn wait_until_sites_run_revision(&self, count: usize, revision: u64) {
        self.wait_for_matching_sites(count, &format!("{count} healthy sites with revision {revision}"), |site| {
            let report = &site["Report"];
            (&site["Status"], &report["AppliedRevision"], &report["Converged"], &report["ProblemCount"])
                == (&"online".into(), &revision.into(), &true.into(), &0.into())
        });
    }
}

/// The revisions that a site has applied since it started, from its log.
fn applied_revisions(site: &mut Agent) -> Vec<u64> {
    let applied = site.output_lines().iter().filter(|line| line.contains("applied the desired state"));
    let revision = |line: &String| line.split("revision=").nth(1)?.split(' ').next()?.parse().ok();
    applied.map(|line| revision(line).expect("a revision number")).collect()
}

/// Rolls out a good, a bad and another good revision. A tenth of the sites are stopped during all three rollouts. After
/// their restart, those sites must get only the last revision.
#[test]
fn a_bad_revision_reaches_only_the_sites_of_the_first_stage() {
    let count = std::env::var("SITES").map_or(6, |count| count.parse().unwrap());
    let fleet = Fleet::start(count);
    let mut sites: Vec<Agent> = (0..count).map(|number| fleet.start_site(number, unique_address())).collect();
    fleet.wait_until_sites_run_revision(count, 0);
    assert!(fleet.hub.run_cli(&["site", "label", "shop-0", "ring=0"]).0);
    let online = count - count.div_ceil(10);
    let stopped: Vec<Ipv4Addr> = sites.drain(online..).map(|site| site.address).collect();
    fleet.wait_for_matching_sites(stopped.len(), "offline sites", |site| site["Status"] == "offline");

    let (code, output) = fleet.apply("one", &guest_component("trivial"), count);
    assert_eq!(code, Some(0), "{output}");
    for (number, site) in sites.iter().enumerate() {
        let checks = get(site.address, "/v1/health/checks/till");
        assert_eq!((&checks[0]["Status"], &checks[0]["Output"]), (&"passing".into(), &"ok".into()));
        assert_eq!(fleet.rendered_version(number), "one");
    }

    let (code, output) = fleet.apply("two", &guest_component("trapping"), count);
    assert_eq!(code, Some(2), "{output}");
    assert!(output.contains("Revision 2 was undone") && output.contains("shop-0: "), "{output}");
    fleet.wait_until_sites_run_revision(online, 1);
    assert_eq!(fleet.rendered_version(0), "one");

    let (code, output) = fleet.apply("three", &with_different_digest(&guest_component("trivial"), 3), count);
    assert_eq!(code, Some(0), "{output}");
    sites.extend(stopped.into_iter().zip(online..).map(|(address, number)| fleet.start_site(number, address)));
    fleet.wait_until_sites_run_revision(count, 3);
    for (number, site) in sites.iter_mut().enumerate() {
        let expected: &[u64] = match number {
            0 => &[1, 2, 1, 3],
            _ if number < online => &[1, 3],
            _ => &[3],
        };
        let applied: Vec<u64> = applied_revisions(site).into_iter().filter(|revision| *revision > 0).collect();
        assert_eq!((&applied[..], &*fleet.rendered_version(number)), (expected, "three"), "shop-{number}");
    }
}

#[test]
fn an_operator_pauses_resumes_and_undoes_a_rollout() {
    let mut fleet = Fleet::start(2);
    let sites = [0, 1].map(|number| fleet.start_site(number, unique_address()));
    fleet.wait_until_sites_run_revision(2, 0);
    let directory = fleet.root.path().join("fleet");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("fleet.hcl"), r#"assignment "all" { keys "config/" { values = { a = "1" } } }"#).unwrap();
    let expect = |words: &[&str], succeeds: bool, text: &str| {
        let (succeeded, output) = fleet.hub.run_cli(words);
        assert!(succeeded == succeeds && output.contains(text), "{words:?}: {output}");
    };
    expect(&["rollout", "status"], true, "No revision has been rolled out");
    expect(&["fleet", "apply", "-store-only", directory.to_str().unwrap()], true, "evision 1");
    expect(&["rollout", "start", "-stages=ring=0", "1"], false, "stage ring=0 matches no site");
    expect(&["rollout", "start", "-stages=name=shop-1", "-wait=1h", "-detach", "1"], true, "Started");
    fleet.wait_until_sites_run_revision(1, 1);
    expect(&["rollout", "start", "1"], false, "is running");
    expect(&["rollout", "pause"], true, "Revision 1 is paused in stage 1 of 2 (name=shop-1)");
    expect(&["rollout", "resume"], true, "Revision 1, stage 1 of 2");
    assert_eq!(sites.each_ref().map(|site| request(site.address, "GET", "/v1/kv/config/a", b"").status), [404, 200]);
    expect(&["rollout", "undo"], true, "Revision 1 was undone");
    fleet.wait_until_sites_run_revision(2, 0);
    assert_eq!(request(sites[1].address, "GET", "/v1/kv/config/a", b"").status, 404);
    expect(&["rollout", "status", "-watch"], false, "was undone");
    fleet.hub.wait_for_line("started a rollout: rollout=1 ");
    fleet.hub.wait_for_line("an operator changed the rollout: rollout=1 action=pause");
}
