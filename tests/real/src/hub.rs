//! The steps that tests of a hub and its sites share.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::address::unique_address;
use crate::agent::{Agent, write_config_file};
use crate::http::get;
use crate::pool::poll_until;

impl Agent {
    /// Starts the only server of the datacenter `name`, with its data below `root`. Waits until it is the leader.
    pub fn start_datacenter(root: &Path, name: &str, more: &[&str]) -> Agent {
        let arguments = [&["-server", "-bootstrap", "-datacenter", name], more].concat();
        let mut server = Agent::start_member(root, name, unique_address(), &[], &arguments);
        server.wait_for_leadership();
        server
    }

    /// Writes `text` to `fleet/fleet.hcl` below `root`, and applies that directory. Returns the exit code and output.
    pub fn apply_fleet(&self, root: &Path, text: &str, flags: &[&str]) -> (Option<i32>, String) {
        let directory = root.join("fleet");
        fs::create_dir_all(&directory).expect("a writable directory");
        write_config_file(&directory, "fleet.hcl", text);
        self.run_cli_for_code(&[&["fleet", "apply"], flags, &[&directory.to_string_lossy()]].concat())
    }

    /// Like [`Agent::apply_fleet`], but the command must succeed.
    pub fn apply_fleet_ok(&self, root: &Path, text: &str, flags: &[&str]) -> String {
        let (code, output) = self.apply_fleet(root, text, flags);
        assert_eq!(code, Some(0), "{output}");
        output
    }

    /// Waits until exactly `count` sites of this hub meet `condition`.
    pub fn wait_for_sites(&self, patience: Duration, count: usize, what: &str, condition: impl Fn(&Value) -> bool) {
        poll_until(patience, what, || {
            let sites = get(self.address, "/v1/sites");
            (sites.as_array()?.iter().filter(|site| condition(site)).count() == count).then_some(())
        });
    }
}
