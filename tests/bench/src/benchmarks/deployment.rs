//! Benchmarks what users deploy: three servers with ACLs, mutual TLS and gossip encryption, used through a client agent.
//! lictor is set up with `init`, and runs with the `edge` profile.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use real::address::unique_address;

use super::key::{encode_key_read, figures_for_write_load, populate_keys_to_read, run_write_load};
use crate::cluster::{Cluster, SERVERS};
use crate::http::run_http_load;
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role, data_folder};
use crate::report::Figure;

/// The number of clients, and the report labels of their writes and reads.
const LOADS: [(usize, &str, &str); 2] =
    [(1, "KV PUT, deployed, one client", "KV GET, deployed, one client"), (64, "KV PUT, deployed", "KV GET, deployed")];

const CONSUL_MANAGEMENT_TOKEN: &str = "5d1f6f60-0000-4000-8000-000000000001";
const APPLICATION_TOKEN: &str = "5d1f6f60-0000-4000-8000-000000000002";

/// Measures writes and reads with a token that covers only the benchmark's keys.
pub fn measure_deployment(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let folder = tempfile::Builder::new().prefix("bench-").tempdir_in(data_folder()?)?;
    let start = if kind == SystemKind::Consul { start_consul } else { start_lictor };
    let (mut cluster, management_token) = start(options, folder.path())?;
    let has_all_voters = |body: &[u8]| String::from_utf8_lossy(body).matches(r#""Voter":true"#).count() == SERVERS;
    let client = &mut cluster.clients[0];
    client.wait_for_response(&format!("/v1/operator/raft/configuration?token={management_token}"), has_all_voters)?;
    // Consul's servers start in legacy ACL mode, and refuse policies until they have left it.
    client.wait_for_response(&format!("/v1/acl/policies?token={management_token}"), |_| true)?;
    for (path, body) in [
        ("acl/policy", r#"{"Name": "bench", "Rules": "key_prefix \"bench/\" { policy = \"write\" }"}"#.to_owned()),
        ("acl/token", format!(r#"{{"SecretID": "{APPLICATION_TOKEN}", "Policies": [{{"Name": "bench"}}]}}"#)),
        ("agent/token/default", format!(r#"{{"Token": "{APPLICATION_TOKEN}"}}"#)),
    ] {
        client.caller.put(&format!("/v1/{path}?token={management_token}"), body.as_bytes())?;
    }
    client.wait_for_response("/v1/acl/token/self", |_| true)?;
    populate_keys_to_read(client)?;

    let target = cluster.as_load_target(&cluster.clients[0]);
    let mut figures = Vec::new();
    for (number, (clients, write_label, read_label)) in (0..).zip(LOADS) {
        let plan = LoadPlan::from_options(options, clients);
        figures.extend(figures_for_write_load(write_label, kind, &run_write_load(plan, &target, kind, number)?));
        figures.extend(run_http_load(plan, &target, encode_key_read)?.require_no_errors()?.figures(read_label));
    }
    Ok(figures)
}

/// Returns the cluster and its management token.
fn start_lictor(options: &Options, folder: &Path) -> io::Result<(Cluster, String)> {
    let set_up = |node: &str, flags: &[String]| {
        let address = unique_address();
        let config = format!("-config-dir={}", folder.join(node).display());
        let mut init = Command::new(&options.lictor);
        init.args(["init", &config, &format!("-node={node}"), &format!("-bind={address}")]).args(flags);
        init.arg(format!("-data-dir={}", folder.join(node).join("data").display()));
        run(init.arg(format!(r#"-hcl=profile = "edge" client_addr = "{address}""#)))?;
        start_agent(options, SystemKind::Lictor, address, Role::Configured(vec![config]))
    };
    let mut servers = vec![set_up("server-0", &[])?];
    let token = fs::read_to_string(folder.join("server-0/management.token"))?.trim().to_owned();
    servers[0].wait_for_response(&format!("/v1/acl/token/self?token={token}"), |_| true)?;
    let access = [format!("-http-addr={}", servers[0].api()), format!("-token={token}")];
    let join = |node: &str, flags: &[&str]| {
        let invitation = run(Command::new(&options.lictor).arg("invite").args(&access).args(flags))?;
        set_up(node, &[format!("-join={}", invitation.trim())])
    };
    for number in 1..SERVERS {
        servers.push(join(&format!("server-{number}"), &["-server"])?);
    }
    Ok((Cluster { servers, clients: vec![join("client", &[])?] }, token))
}

/// Returns the cluster and its management token.
fn start_consul(options: &Options, folder: &Path) -> io::Result<(Cluster, String)> {
    let consul = |words: &str| run(Command::new(&options.consul).args(words.split(' ')).current_dir(folder));
    for words in ["tls ca create", "tls cert create -server", "tls cert create -client"] {
        consul(words)?;
    }
    let gossip_key = consul("keygen")?;
    let path = folder.display();
    let settings = |role: &str| {
        vec![format!(
            r#"-hcl=encrypt = "{}" primary_datacenter = "dc1"
            verify_incoming = true verify_outgoing = true verify_server_hostname = true
            ca_file = "{path}/consul-agent-ca.pem"
            cert_file = "{path}/dc1-{role}-consul-0.pem" key_file = "{path}/dc1-{role}-consul-0-key.pem"
            acl {{
              enabled = true default_policy = "deny"
              tokens {{ master = "{CONSUL_MANAGEMENT_TOKEN}" agent = "{CONSUL_MANAGEMENT_TOKEN}" }}
            }}"#,
            gossip_key.trim()
        )]
    };
    let seeds: Vec<Ipv4Addr> = (0..SERVERS).map(|_| unique_address()).collect();
    let start_server = |address: &Ipv4Addr| {
        start_agent(options, SystemKind::Consul, *address, Role::ServerWithArgs(seeds.clone(), settings("server")))
    };
    let servers = seeds.iter().map(start_server).collect::<io::Result<_>>()?;
    let own = ["-node=client".to_owned(), format!("-data-dir={path}/client"), format!("-retry-join={}", seeds[0])];
    let role = Role::Configured([settings("client"), own.into(), vec!["-retry-interval=1s".to_owned()]].concat());
    let clients = vec![start_agent(options, SystemKind::Consul, unique_address(), role)?];
    Ok((Cluster { servers, clients }, CONSUL_MANAGEMENT_TOKEN.to_owned()))
}

fn start_agent(options: &Options, kind: SystemKind, address: Ipv4Addr, role: Role) -> io::Result<ProcessUnderTest> {
    ProcessUnderTest::start_with_address_and_role(address, role, &[], options, kind, LaunchMode::Durable)
}

/// Returns the standard output of a successful command.
fn run(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}
