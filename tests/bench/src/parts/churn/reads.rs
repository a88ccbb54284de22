//! Measures the server's cost for one write and one read. The measurement uses a large catalog, and a small catalog
//! that is 10% as large.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use super::{LOADING_CONNECTIONS, Resolver, Writer, populate_catalog, start_client};
use crate::caller::SetupClient;
use crate::crowd::{WatchMethod, WatcherPool};
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process::CpuTimer;
use crate::report::{ANONYMOUS_MEMORY, CPU_PER_REQUEST, Figure, Metric, bytes_to_mib};
use crate::subject::{Mode, ProcessUnderTest, Target};
use crate::wire;

/// The two names of a report line: one for the small catalog and one for the large catalog.
#[derive(Clone, Copy)]
pub struct ReportLineNames {
    /// The name for the small catalog.
    pub small: &'static str,
    /// The name for the large catalog.
    pub large: &'static str,
}

macro_rules! sized {
    ($name:literal) => {
        ReportLineNames { small: concat!("small catalog: ", $name), large: concat!("large catalog: ", $name) }
    };
}

/// The report line for the catalog's size and memory.
pub const LOADED_CATALOG_LINES: ReportLineNames = sized!("after loading");
/// The report line for a write without a read.
pub const WRITE_ONLY_LINES: ReportLineNames = sized!("write only");
/// The report line for reading the large service's passing instances.
pub const PASSING_INSTANCES_LINES: ReportLineNames = sized!("write + health/service?passing");
/// The report line for a filter that selects 4% of the large service's instances.
pub const FILTERED_INSTANCES_LINES: ReportLineNames = sized!("write + health/service?filter");
/// The report line for a DNS query for the large service's addresses.
pub const DNS_QUERY_LINES: ReportLineNames = sized!("write + DNS A query");
/// The report line for listing the service names.
pub const SERVICE_LIST_LINES: ReportLineNames = sized!("write + catalog/services");
/// The report line for listing the critical checks, of which there is at most one.
pub const CRITICAL_CHECKS_LINES: ReportLineNames = sized!("write + health/state/critical");
/// The report line for a key listing with 11 results.
pub const KEY_LIST_LINES: ReportLineNames = sized!("write + kv?keys&separator=/");
/// The report line for blocking queries through a client agent.
pub const WATCHER_LINES: ReportLineNames = sized!("write, 10 watchers on a client agent");
/// The report line for blocking queries with `?cached` through a client agent.
pub const CACHED_WATCHER_LINES: ReportLineNames = sized!("write, 10 ?cached watchers on a client agent");
/// The report line for DNS queries to a client agent.
pub const CLIENT_DNS_LINES: ReportLineNames = sized!("DNS through a client agent, no change");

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

/// Measures the small and the large catalog, each on a new server.
pub fn measure_reads_after_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for is_large in [false, true] {
        let nodes = if is_large { options.nodes } else { options.nodes / 10 };
        for (ReportLineNames { small, large }, metric, value) in measure(options, kind, nodes)? {
            figures.push(Figure { line: if is_large { large } else { small }, metric, value });
        }
    }
    Ok(figures)
}

fn measure(options: &Options, kind: SystemKind, nodes: u64) -> io::Result<Vec<(ReportLineNames, Metric, f64)>> {
    let server = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    populate_catalog(&server, nodes)?;
    server.wait_until_idle()?;
    let mut found = vec![
        (LOADED_CATALOG_LINES, CATALOG_SIZE_METRIC, nodes as f64),
        (LOADED_CATALOG_LINES, ANONYMOUS_MEMORY, bytes_to_mib(server.usage()?.anonymous)),
    ];
    let (mut writer, mut reader) = (Writer::new(server.address)?, SetupClient::new(server.address)?);
    found.push((WRITE_ONLY_LINES, CPU_PER_REQUEST, cpu_us_per_operation(&server, || writer.flip_check())?));
    let reads: [(ReportLineNames, fn(&mut Writer) -> io::Result<()>, &str); 4] = [
        (PASSING_INSTANCES_LINES, Writer::flip_check, "/v1/health/service/big?passing"),
        (FILTERED_INSTANCES_LINES, Writer::flip_check, "/v1/health/service/big?filter=Service.Meta.v==%222%22"),
        (SERVICE_LIST_LINES, Writer::change_service_tags, "/v1/catalog/services"),
        (CRITICAL_CHECKS_LINES, Writer::flip_check, "/v1/health/state/critical"),
    ];
    for (line, write, path) in reads {
        found.push((
            line,
            CPU_PER_REQUEST,
            cpu_us_per_operation(&server, || write(&mut writer).and_then(|()| reader.get(path).map(drop)))?,
        ));
    }
    let resolver = Resolver::new(server.dns())?;
    found.push((
        DNS_QUERY_LINES,
        CPU_PER_REQUEST,
        cpu_us_per_operation(&server, || writer.flip_check().and_then(|()| resolver.resolve()))?,
    ));
    found.extend(measure_through_client(options, &server, &mut writer)?);

    populate_keys(&server, nodes * KEYS_PER_NODE)?;
    server.wait_until_idle()?;
    let list = || writer.put_key().and_then(|()| reader.get("/v1/kv/tree/?keys&separator=/").map(drop));
    found.push((KEY_LIST_LINES, CPU_PER_REQUEST, cpu_us_per_operation(&server, list)?));
    Ok(found)
}

/// Returns the server's CPU time for one operation, in microseconds. The first two runs are a warm-up.
fn cpu_us_per_operation(server: &ProcessUnderTest, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    operation().and_then(|()| operation())?;
    let (timer, end, mut count) = (CpuTimer::start(server.id())?, Instant::now() + MEASUREMENT_DURATION, 0);
    while count < REPETITIONS_MIN || Instant::now() < end {
        operation()?;
        count += 1;
    }
    Ok(timer.elapsed()?.as_secs_f64() * 1e6 / f64::from(count))
}

fn measure_through_client(
    options: &Options,
    server: &ProcessUnderTest,
    writer: &mut Writer,
) -> io::Result<Vec<(ReportLineNames, Metric, f64)>> {
    let mut client = start_client(options, server)?;
    client.wait_for_leadership()?;
    let resolver = Resolver::new(client.dns())?;
    // Discard the first measurement, because the client agent forwards queries to the server until it has subscribed to
    // the service.
    cpu_us_per_operation(server, || resolver.resolve())?;
    server.wait_until_idle()?;
    let mut found = vec![(CLIENT_DNS_LINES, CPU_PER_REQUEST, cpu_us_per_operation(server, || resolver.resolve())?)];
    let paths: [(ReportLineNames, fn(usize) -> String); 2] = [
        (WATCHER_LINES, |_| "/v1/health/service/big?stale".to_owned()),
        (CACHED_WATCHER_LINES, |_| "/v1/health/service/big?stale&cached".to_owned()),
    ];
    for (line, path) in paths {
        let mut watchers = WatcherPool::start_watchers(client.api(), WatchMethod::Queries, WATCHER_COUNT, path)?;
        server.wait_until_idle()?;
        let (timer, sent_before) = (CpuTimer::start(server.id())?, rpc_bytes_sent(server)?);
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
        // After the pool is dropped, each watcher exits on its next response, so trigger one more change.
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
    send_each_once(server, LOADING_CONNECTIONS, count.div_ceil(KEYS_PER_TRANSACTION), |number, request| {
        let set = |key| json!({"KV": {"Verb": "set", "Key": format!("tree/{}/{number}/{key}", number % 10)}});
        let operations: Value = (0..KEYS_PER_TRANSACTION).map(set).collect();
        wire::encode_put(request, format_args!("/v1/txn"), operations.to_string().as_bytes());
    })
}
