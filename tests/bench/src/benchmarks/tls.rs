//! Compares writes to three servers with and without mutual TLS.

use std::io;
use std::path::Path;
use std::process::Command;

use super::key::encode_key_write;
use crate::cluster::{Cluster, SERVERS};
use crate::http::run_http_load;
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::LaunchMode;
use crate::report::Figure;

/// The report label for writes without TLS.
pub const PLAINTEXT_WRITES_LABEL: &str = "KV PUT, three servers, plain";
/// The report label for writes with TLS.
pub const TLS_WRITES_LABEL: &str = "KV PUT, three servers, mutual TLS";

const CLIENTS: usize = 64;
/// The number of keys that each client cycles through, which bounds the data size.
const KEYS_PER_CLIENT: u64 = 1_000;

/// Measures writes at the leader, first without TLS and then with it.
pub fn measure_tls_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, LaunchMode::FastRaft, 0)?;
    let mut figures = measure_leader_writes(options, &mut cluster, PLAINTEXT_WRITES_LABEL)?;
    let folder = tempfile::tempdir()?;
    let settings = create_certificates(options, folder.path())?;
    for more in ["", "verify_incoming = true\n"] {
        for server in &mut cluster.servers {
            server.configure(options, &format!("{settings}{more}"))?;
        }
    }
    let is_settled = |body: &[u8]| body.windows(5).filter(|part| part == b":8300").count() == SERVERS;
    cluster.servers.iter_mut().try_for_each(|server| server.wait_for_response("/v1/status/peers", is_settled))?;
    figures.extend(measure_leader_writes(options, &mut cluster, TLS_WRITES_LABEL)?);
    Ok(figures)
}

fn measure_leader_writes(options: &Options, cluster: &mut Cluster, line: &'static str) -> io::Result<Vec<Figure>> {
    let leader = cluster.leader()?;
    let target = cluster.as_load_target(&cluster.servers[leader]);
    let written = run_http_load(LoadPlan::from_options(options, CLIENTS), &target, |turn, request| {
        encode_key_write(turn, KEYS_PER_CLIENT, request)
    })?;
    Ok(written.require_no_errors()?.figures(line))
}

/// Creates a CA and one certificate for all servers. Returns the settings that use them.
fn create_certificates(options: &Options, folder: &Path) -> io::Result<String> {
    for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server"]] {
        let made = Command::new(&options.lictor).args(words).current_dir(folder).output()?;
        if !made.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&made.stderr).into_owned()));
        }
    }
    let folder = folder.display();
    Ok(format!(
        "verify_outgoing = true\nca_file = \"{folder}/consul-agent-ca.pem\"\n\
         cert_file = \"{folder}/dc1-server-consul-0.pem\"\nkey_file = \"{folder}/dc1-server-consul-0-key.pem\"\n"
    ))
}
