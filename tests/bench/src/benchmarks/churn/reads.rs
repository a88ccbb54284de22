//! Measures the server's cost for one write and one read. The measurement uses a large catalog, and a small catalog
//! that is 10% as large.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{ChurnWriter, DnsQueryClient, SETUP_CONNECTIONS, populate_catalog, start_client};
use crate::caller::SetupClient;
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::CpuTimer;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY, CPU_PER_REQUEST, Figure, Metric, bytes_to_mib};
use crate::watcher_pool::{WatchMethod, WatcherPool};
use crate::wire;

/// The two report labels of a scenario: one for the small catalog and one for the large catalog.
#[derive(Clone, Copy)]
pub struct LabelsByCatalogSize {
    /// The label of the results for the small catalog.
    pub small: &'static str,
    /// The label of the results for the large catalog.
    pub large: &'static str,
}

macro_rules! sized {
    ($name:literal) => {
        LabelsByCatalogSize { small: concat!("small catalog: ", $name), large: concat!("large catalog: ", $name) }
    };
}

/// The report labels for the measurements taken right after the catalog is populated: the node count and the server's
/// memory use.
pub const POPULATED_CATALOG_LABELS: LabelsByCatalogSize = sized!("after loading");
/// The report labels for a write that is not followed by a read.
pub const WRITE_WITHOUT_READ_LABELS: LabelsByCatalogSize = sized!("write only");
/// The report labels for a write followed by a read of the passing instances of the service `big`.
pub const PASSING_INSTANCES_LABELS: LabelsByCatalogSize = sized!("write + health/service?passing");
/// The report labels for a write followed by a filtered read of the service `big`. The filter selects 4% of its
/// instances.
pub const FILTERED_INSTANCES_LABELS: LabelsByCatalogSize = sized!("write + health/service?filter");
/// The report labels for a write followed by a DNS query for the addresses of the service `big`.
pub const DNS_SCENARIO_LABELS: LabelsByCatalogSize = sized!("write + DNS A query");
/// The report labels for a write followed by a read of the service names.
pub const SERVICE_LIST_LABELS: LabelsByCatalogSize = sized!("write + catalog/services");
/// The report labels for a write followed by a read of the critical checks. At most one check is critical.
pub const CRITICAL_CHECKS_LABELS: LabelsByCatalogSize = sized!("write + health/state/critical");
/// The report labels for a write followed by a listing of the KV keys under a prefix. The listing has 11 entries.
pub const KV_LISTING_LABELS: LabelsByCatalogSize = sized!("write + kv?keys&separator=/");
/// The report labels for blocking queries through a client agent.
pub const WATCHER_LABELS: LabelsByCatalogSize = sized!("write, 10 watchers on a client agent");
/// The report labels for blocking queries with `?cached` through a client agent.
pub const CACHED_WATCHER_LABELS: LabelsByCatalogSize = sized!("write, 10 ?cached watchers on a client agent");
/// The report labels for DNS queries to a client agent.
pub const CLIENT_DNS_LABELS: LabelsByCatalogSize = sized!("DNS through a client agent, no change");

/// The bytes that the server sends to the client agent for each change.
pub const BYTES_SENT_PER_CHANGE: Metric = Metric { name: "sent to the client agent", unit: "KiB each" };
const CATALOG_SIZE_METRIC: Metric = Metric { name: "size", unit: "nodes" };

const WATCHER_COUNT: usize = 10;
const WATCHED_CHANGES: u32 = 6;
const KEYS_PER_NODE: u64 = 20;
const KEYS_PER_TRANSACTION: u64 = 50;

/// The duration for which each operation is repeated. An operation also runs at least [`REPETITIONS_MIN`] times.
const MEASUREMENT_DURATION: Duration = Duration::from_secs(1);
const REPETITIONS_MIN: u32 = 10;

/// Measures the server's cost of a write followed by a read, first with the small catalog and then with the large one.
/// Each catalog gets a new server.
pub fn measure_reads_after_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for is_large in [false, true] {
        let nodes = if is_large { options.nodes } else { options.nodes / 10 };
        for (LabelsByCatalogSize { small, large }, metric, value) in measure(options, kind, nodes)? {
            figures.push(Figure { line: if is_large { large } else { small }, metric, value });
        }
    }
    Ok(figures)
}

fn measure(options: &Options, kind: SystemKind, nodes: u64) -> io::Result<Vec<(LabelsByCatalogSize, Metric, f64)>> {
    let server = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    populate_catalog(&server, nodes)?;
    server.wait_until_idle()?;
    let mut found = vec![
        (POPULATED_CATALOG_LABELS, CATALOG_SIZE_METRIC, nodes as f64),
        (POPULATED_CATALOG_LABELS, ANONYMOUS_MEMORY, bytes_to_mib(server.usage()?.anonymous)),
    ];
    let mut writer = ChurnWriter::new(server.address)?;
    let mut reader = SetupClient::new(server.address)?;
    found.push((WRITE_WITHOUT_READ_LABELS, CPU_PER_REQUEST, cpu_us_per_operation(&server, || writer.flip_check())?));
    let reads: [(LabelsByCatalogSize, fn(&mut ChurnWriter) -> io::Result<()>, &str); 4] = [
        (PASSING_INSTANCES_LABELS, ChurnWriter::flip_check, "/v1/health/service/big?passing"),
        (FILTERED_INSTANCES_LABELS, ChurnWriter::flip_check, "/v1/health/service/big?filter=Service.Meta.v==%222%22"),
        (SERVICE_LIST_LABELS, ChurnWriter::change_service_tags, "/v1/catalog/services"),
        (CRITICAL_CHECKS_LABELS, ChurnWriter::flip_check, "/v1/health/state/critical"),
    ];
    for (line, write, path) in reads {
        found.push((
            line,
            CPU_PER_REQUEST,
            cpu_us_per_operation(&server, || write(&mut writer).and_then(|()| reader.get(path).map(drop)))?,
        ));
    }
    let resolver = DnsQueryClient::new(server.dns())?;
    found.push((
        DNS_SCENARIO_LABELS,
        CPU_PER_REQUEST,
        cpu_us_per_operation(&server, || writer.flip_check().and_then(|()| resolver.resolve()))?,
    ));
    found.extend(measure_reads_via_client_agent(options, &server, &mut writer)?);

    populate_keys(&server, nodes * KEYS_PER_NODE)?;
    server.wait_until_idle()?;
    let list = || writer.put_key().and_then(|()| reader.get("/v1/kv/tree/?keys&separator=/").map(drop));
    found.push((KV_LISTING_LABELS, CPU_PER_REQUEST, cpu_us_per_operation(&server, list)?));
    Ok(found)
}

/// Returns the server's CPU time for one operation, in microseconds. The first two runs are a warm-up.
fn cpu_us_per_operation(server: &ProcessUnderTest, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    operation().and_then(|()| operation())?;
    let timer = CpuTimer::start(server.id())?;
    let end = Instant::now() + MEASUREMENT_DURATION;
    let mut count = 0;
    while count < REPETITIONS_MIN || Instant::now() < end {
        operation()?;
        count += 1;
    }
    Ok(timer.elapsed()?.as_secs_f64() * 1e6 / f64::from(count))
}

fn measure_reads_via_client_agent(
    options: &Options,
    server: &ProcessUnderTest,
    writer: &mut ChurnWriter,
) -> io::Result<Vec<(LabelsByCatalogSize, Metric, f64)>> {
    let mut client = start_client(options, server)?;
    client.wait_for_leadership()?;
    let resolver = DnsQueryClient::new(client.dns())?;
    // Discard the first measurement, because the client agent forwards queries to the server until it has subscribed to
    // the service.
    cpu_us_per_operation(server, || resolver.resolve())?;
    server.wait_until_idle()?;
    let mut found = vec![(CLIENT_DNS_LABELS, CPU_PER_REQUEST, cpu_us_per_operation(server, || resolver.resolve())?)];
    let paths: [(LabelsByCatalogSize, fn(usize) -> String); 2] = [
        (WATCHER_LABELS, |_| "/v1/health/service/big?stale".to_owned()),
        (CACHED_WATCHER_LABELS, |_| "/v1/health/service/big?stale&cached".to_owned()),
    ];
    for (line, path) in paths {
        let mut watchers = WatcherPool::start_watchers(client.api(), WatchMethod::Queries, WATCHER_COUNT, path)?;
        server.wait_until_idle()?;
        let timer = CpuTimer::start(server.id())?;
        let sent_before = rpc_bytes_sent(server)?;
        for _ in 0..WATCHED_CHANGES {
            writer.flip_check()?;
            watchers.wait_for_all_responses()?;
            // Give the watchers time to send their next query.
            server.pause(Duration::from_millis(100));
        }
        let each = |total: f64| total / f64::from(WATCHED_CHANGES);
        found.push((line, CPU_PER_REQUEST, each(timer.elapsed()?.as_secs_f64() * 1e6)));
        let sent = rpc_bytes_sent(server)?.checked_sub(sent_before).filter(|sent| *sent > 0);
        let sent = sent.ok_or_else(|| io::Error::other("ss reports no traffic to the client agent"))?;
        found.push((line, BYTES_SENT_PER_CHANGE, each(sent as f64 / 1024.0)));
        // Once `watchers` is dropped, each watcher exits on its next response. Write one more change to cause that
        // response.
        drop(watchers);
        writer.flip_check()?;
        server.wait_until_idle()?;
    }
    Ok(found)
}

/// The bytes sent on the open connections of the server's RPC port, as the kernel counts them.
fn rpc_bytes_sent(server: &ProcessUnderTest) -> io::Result<u64> {
    let output = Command::new("ss").args(["-tinH", "src", &format!("{}:8300", server.address)]).output();
    let output = output.map_err(|error| io::Error::other(format!("could not run ss (install iproute2): {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.split_whitespace().filter_map(|word| word.strip_prefix("bytes_sent:")?.parse::<u64>().ok()).sum())
}

/// Writes keys in 10 directories.
fn populate_keys(server: &ProcessUnderTest, count: u64) -> io::Result<()> {
    send_each_once(server, SETUP_CONNECTIONS, count.div_ceil(KEYS_PER_TRANSACTION), |number, request| {
        let set = |key| json!({"KV": {"Verb": "set", "Key": format!("tree/{}/{number}/{key}", number % 10)}});
        let operations: Value = (0..KEYS_PER_TRANSACTION).map(set).collect();
        wire::encode_put(request, format_args!("/v1/txn"), operations.to_string().as_bytes());
    })
}
