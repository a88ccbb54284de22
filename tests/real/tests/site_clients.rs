//! A site's server and its client agents (the tills of a shop) join with the same invitation. When the server is
//! replaced, the client agents move to the new server. Needs root.

use std::path::{Path, PathBuf};
use std::time::Duration;

use real::agent::{Agent, Binary};
use real::namespaces::{Host, Network};
use real::pool::poll_until;
use serde_json::Value;

/// The time allowed for detecting a failed server, searching the LAN, restarting and searching again.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(90);

/// A host with its own configuration directory and data directory.
struct Machine {
    host: Host,
    directory: PathBuf,
}

impl Machine {
    fn config_dir(&self) -> PathBuf {
        self.directory.join("etc")
    }

    /// Runs `lictor` on this machine, with the management token from the configuration directory of the machine
    /// `cluster`. Returns stdout if the command succeeds, and stderr as the error if it fails.
    fn try_run(&self, cluster: &Machine, words: &[&str]) -> Result<String, String> {
        let mut command = self.host.command(&Binary::Lictor.path());
        command.args(words).env("CONSUL_HTTP_ADDR", format!("{}:8500", self.host.address));
        let token = std::fs::read_to_string(cluster.config_dir().join("management.token")).unwrap_or_default();
        let output = command.env("CONSUL_HTTP_TOKEN", token.trim()).output().expect("lictor starts");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Repeats a command until it succeeds.
    fn run(&self, cluster: &Machine, words: &[&str]) -> String {
        poll_until(REJOIN_TIMEOUT, &format!("success of {words:?}"), || self.try_run(cluster, words).ok())
    }

    fn init(&self, flags: &[&str]) -> Result<String, String> {
        let flag = |name: &str, path: &Path| format!("-{name}={}", path.display());
        let config = flag("config-dir", &self.config_dir());
        let data = flag("data-dir", &self.directory.join("data"));
        self.try_run(self, &[&["init", &config, &data, &format!("-bind={}", self.host.address)], flags].concat())
    }

    fn start(&self) -> Agent {
        Agent::start_on_host(&self.host, &[], &[format!("-config-dir={}", self.config_dir().display())])
    }

    fn start_server(&self, flags: &[&str]) -> Agent {
        self.init(flags).expect("the server is initialized");
        let mut server = self.start();
        server.wait_for_leadership();
        server
    }
}

#[test]
fn client_agents_join_with_the_site_invitation_and_move_to_a_replacement_server() {
    let network = Network::with_hosts(5);
    let directory = tempfile::tempdir().unwrap();
    let [hub, old, new, till, spare] = std::array::from_fn(|place| Machine {
        host: network.host(place).clone(),
        directory: directory.path().join(place.to_string()),
    });
    let _hub = hub.start_server(&["-datacenter=hub", "-node=hub"]);
    let join = format!("-join={}", hub.run(&hub, &["invite", "-site", "-clients=1"]).trim());
    assert!(hub.run(&hub, &["invite", "list"]).contains("1 per site"));
    let old_server = old.start_server(&[&join, "-datacenter=shop", "-node=box"]);
    hub.run(&hub, &["catalog", "nodes", "-datacenter=shop"]);

    till.init(&[&join, "-role=client", "-node=till"]).unwrap();
    let till_agent = till.start();
    till.run(&old, &["kv", "put", "sale", "1"]);
    let rejection = spare.init(&[&join, "-role=client", "-node=extra"]).unwrap_err();
    assert!(rejection.contains("admits no more client agents"), "{rejection}");

    old_server.kill();
    let _new_server = new.start_server(&[&join, "-datacenter=shop", "-node=box"]);
    hub.run(&hub, &["site", "replace", "shop"]);
    till.run(&new, &["kv", "put", "sale", "2"]);

    till_agent.kill();
    let instructions = spare.init(&[&join, "-role=client", "-node=till"]).unwrap();
    let mut pending = spare.start();
    pending.wait_for_line("waiting for approval");
    let site: Value = serde_json::from_str(&hub.run(&hub, &["site", "read", "-format=json", "shop"])).unwrap();
    assert_eq!([&site["Clients"][0]["Status"], &site["Clients"][1]["Status"]], ["admitted", "pending"]);
    assert!(instructions.contains(site["Clients"][1]["Fingerprint"].as_str().unwrap()), "{instructions}");
    assert!(
        hub.try_run(&hub, &["doctor", "-skip=failure-tolerance", "-skip=disk"]).is_err(),
        "doctor reports the till"
    );
    hub.run(&hub, &["site", "approve", "-node=till", "shop"]);
    spare.run(&new, &["kv", "put", "sale", "3"]);

    let keyring =
        |machine: &Machine| std::fs::read_to_string(machine.directory.join("data/serf/local.keyring")).unwrap();
    let keys = |machine: &Machine| serde_json::from_str::<Vec<String>>(&keyring(machine)).unwrap();
    let known_keys = keys(&new);
    hub.run(&hub, &["site", "remove", "-node=till", "shop"]);
    poll_until(REJOIN_TIMEOUT, "a gossip key that the removed till lacks", || {
        keys(&new).iter().all(|key| !known_keys.contains(key) && !keyring(&spare).contains(key)).then_some(())
    });
    assert!(!hub.run(&hub, &["site", "read", "shop"]).contains("Client agent"));
    let history = hub.run(&hub, &["fleet", "history"]);
    for event in ["client agent joined", "client agent approved", "client agent removed"] {
        assert!(history.contains(event), "{history}");
    }
}
