//! Benchmarks cross-datacenter reads over a WAN with high latency and packet loss.

use std::io;
use std::time::Duration;

use real::namespaces::{Host, Network};

use crate::http::run_http_load;
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest, Role};
use crate::report::Figure;
use crate::wan_link::{FAR_IP, LinkEmulator, NEAR_IP, run_on_host, wan_join_target};
use crate::wire;

/// The report label for reads.
pub const REMOTE_READ_LABEL: &str = "KV GET ?dc, 200 ms away, 5 % lost each way";

/// The number of concurrent clients.
const CONCURRENT_CLIENTS: usize = 32;

const PACKET_LOSS_PERCENT: &str = "5";

/// Measures reads of a key in the remote datacenter.
pub fn measure_remote_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let network = Network::with_hosts(2);
    let near = network.host(0);
    let away = network.host(1);
    let _weather = LinkEmulator::start_between(near, away, PACKET_LOSS_PERCENT)?;
    run_on_host(near, || measure_reads_between_hosts(near, away, options, kind))
}

fn measure_reads_between_hosts(
    near: &Host,
    away: &Host,
    options: &Options,
    kind: SystemKind,
) -> io::Result<Vec<Figure>> {
    let start = |host: &Host, address, words: Vec<String>| {
        run_on_host(host, || {
            ProcessUnderTest::start_with_address_and_role(
                address,
                Role::AloneWithArgs(words),
                &[],
                options,
                kind,
                LaunchMode::FastRaft,
            )
        })
    };
    let mut asked = start(near, NEAR_IP, vec!["-datacenter=near".to_owned()])?;
    asked.wait_for_leadership()?;
    let entrance = wan_join_target(&mut asked)?;
    let mut other = start(away, FAR_IP, vec!["-datacenter=away".to_owned(), format!("-retry-join-wan={entrance}")])?;
    other.wait_for_leadership()?;
    other.caller.put("/v1/kv/far", &[b'v'; 100])?;
    asked.wait_for_response("/v1/kv/far?dc=away", |_| true)?;
    let plan =
        LoadPlan { clients: CONCURRENT_CLIENTS, warm_up: Duration::from_secs(5), length: Duration::from_secs(30) };
    let read = run_http_load(plan, &asked, |_, request| wire::encode_get(request, format_args!("/v1/kv/far?dc=away")))?;
    Ok(read.require_no_errors()?.figures(REMOTE_READ_LABEL))
}
