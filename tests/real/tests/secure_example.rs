//! Runs the example in `docs/security/security.md` that sets up a cluster without `init`, using the commands as printed. Each
//! machine is represented by a loopback address and a directory.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Output};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::pool::poll_until;
use real::tools::expect_success;
use real::{plugins, readme, servers};

const SECURITY_PAGE: &str = include_str!("../../../docs/security/security.md");

struct Machines<'a> {
    directory: &'a Path,
    addresses: BTreeMap<&'static str, Ipv4Addr>,
    web: SocketAddr,
}

impl Machines<'_> {
    /// Runs a script on a machine. Variables carry over to the next script, as if the operator had copied them.
    fn run(&self, name: &str, script: &str) -> Output {
        let root = self.directory.join(name);
        let address = self.addresses[name];
        let script = script
            .replace("/etc/lictor", &root.join("etc").to_string_lossy())
            .replace("/var/lib/lictor", &root.join("data").to_string_lossy())
            .replace("127.0.0.1:8080", &self.web.to_string())
            .replace("localhost", &address.to_string());
        let lictor = format!("lictor() {{ CONSUL_HTTP_ADDR={address}:8500 {:?} \"$@\"; }}", Binary::Lictor.path());
        let script = format!("{lictor}\nset -ae; touch variables; . ./variables\n{script}\nexport -p > variables");
        Command::new("bash").args(["-c", &script]).current_dir(self.directory).output().expect("bash is installed")
    }

    fn start_agent(&self, name: &str, flags: &str) -> Agent {
        let flags = expect_success(self.run(name, &format!("printf '%s\\n' -node={name} {flags}")));
        let mut agent = Agent::start_at(self.addresses[name], Binary::Lictor, &flags.lines().collect::<Vec<_>>());
        agent.wait_for_line("Synced node info");
        agent
    }
}

#[test]
fn the_secure_cluster_example_works_as_documented() {
    let directory = tempfile::tempdir().unwrap();
    let addresses = ["server1", "server2", "server3", "client1"].map(|name| (name, unique_address())).into();
    let machines =
        Machines { directory: directory.path(), addresses, web: servers::start_fixed_http_server("200 OK", "{}") };
    let copy = format!("install -D {:?} /etc/lictor/http_json.wasm", plugins::built_component_path("http_json"));
    expect_success(machines.run("client1", &copy));

    let blocks = readme::blocks(SECURITY_PAGE.split_once("\n## Without init").expect("the second example").1);
    let [steps @ .., peers, results] = &blocks[..] else { panic!("the page ends with two blocks that verify") };
    let mut agents = Vec::new();
    for block in steps {
        let (script, agent) = block.text.split_once("lictor agent ").unwrap_or((&block.text, ""));
        for name in script.lines().next().unwrap().split(' ').skip(1) {
            expect_success(machines.run(name, script));
            agents.extend((!agent.is_empty()).then(|| machines.start_agent(name, agent)));
        }
    }

    poll_until(AGENT_TIMEOUT, "three voters", || {
        (expect_success(machines.run("server1", &peers.text)).matches(" true ").count() == 3).then_some(())
    });
    let client = machines.addresses["client1"];
    let expected = format!("{client}\nserver {client}:8080;\nPermission denied: token with AccessorID");
    let works = || machines.run("client1", &results.text).stdout.starts_with(expected.as_bytes()).then_some(());
    poll_until(AGENT_TIMEOUT * 2, "service in DNS and in the file", works);

    // The gossip key alone does not give access to the servers.
    let key = format!("-hcl={}", fs::read_to_string(directory.path().join("server1/etc/gossip.hcl")).unwrap());
    let mut uninvited =
        Agent::start_member(directory.path(), "uninvited", unique_address(), &[agents[0].address], &[&key]);
    uninvited.wait_for_line("Adding server");
    assert_eq!(real::http::request(uninvited.address, "GET", "/v1/status/leader", b"").status, 500);

    agents.remove(0).kill();
    poll_until(AGENT_TIMEOUT, "service without the first server", works);
}
