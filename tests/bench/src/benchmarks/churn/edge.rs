//! DNS latency on the single thread of the `edge` profile, while a client lists the whole catalog in a loop.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::thread;
use std::time::Duration;

use tokio::time::Instant;

use super::{ChurnWriter, DnsQueryClient, populate_catalog};
use crate::histogram::Histogram;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::{Figure, Metric, P50, P99, WORST_LATENCY};

/// The report label for the DNS queries.
pub const EDGE_DNS_LABEL: &str = "profile edge: DNS while the catalog is listed";

const CATALOG_LISTING_RATE: Metric = Metric { name: "listings of the catalog", unit: "/s" };

const DNS_QUERY_INTERVAL: Duration = Duration::from_millis(2);

/// The number of DNS clients, which take turns. A single client would fall ever further behind if an answer took longer
/// than [`DNS_QUERY_INTERVAL`].
const CLIENTS: u32 = 8;

/// The API paths that together list every node, service and check.
const CATALOG_LISTING_PATHS: [&str; 4] =
    ["/v1/catalog/nodes", "/v1/catalog/services", "/v1/health/state/any", "/v1/health/service/big"];

/// Sends DNS queries at a fixed rate for twice the configured measurement duration.
pub fn measure_edge_dns_latency(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut server = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    server.configure(options, "profile = \"edge\"")?;
    populate_catalog(&server, options.nodes)?;
    server.wait_until_idle()?;
    let dns = server.dns();
    let address = server.address;
    let start = Instant::now();
    let end = start + 2 * options.length;
    let lister = thread::spawn(move || run_catalog_load_until(address, end));
    let client =
        |number| thread::spawn(move || measure_dns_latency_until(dns, start + DNS_QUERY_INTERVAL * number, end));
    let mut latencies = Histogram::new();
    for client in (0..CLIENTS).map(client).collect::<Vec<_>>() {
        latencies.add(&client.join().map_err(|_| io::Error::other("a DNS client thread panicked"))??);
    }
    let listings = lister.join().map_err(|_| io::Error::other("the listing thread panicked"))??;
    let figure = |metric, value| Figure { line: EDGE_DNS_LABEL, metric, value };
    Ok(vec![
        figure(P50, latencies.quantile(0.5).as_secs_f64() * 1e6),
        figure(P99, latencies.quantile(0.99).as_secs_f64() * 1e6),
        figure(WORST_LATENCY, latencies.longest().as_secs_f64() * 1e3),
        figure(CATALOG_LISTING_RATE, f64::from(listings) / start.elapsed().as_secs_f64()),
    ])
}

/// Sends one client's share of the queries, and returns their latencies.
fn measure_dns_latency_until(dns: SocketAddr, start: Instant, end: Instant) -> io::Result<Histogram> {
    let timer = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let resolver = DnsQueryClient::new(dns)?;
    let mut latencies = Histogram::new();
    for due in (0..).map(|number| start + DNS_QUERY_INTERVAL * CLIENTS * number).take_while(|due| *due < end) {
        // If this query is already overdue, count its latency from its scheduled time. Otherwise, a long stall would
        // show up in only one sample.
        let sent = if due <= Instant::now() {
            due
        } else {
            timer.block_on(async { tokio::time::sleep_until(due).await });
            Instant::now()
        };
        resolver.resolve()?;
        latencies.record(sent.elapsed());
    }
    Ok(latencies)
}

/// Repeatedly changes the catalog and then lists the whole catalog, until `end`. Returns the number of listings.
fn run_catalog_load_until(server: Ipv4Addr, end: Instant) -> io::Result<u32> {
    let mut writer = ChurnWriter::new(server)?;
    let mut listings = 0;
    while Instant::now() < end {
        writer.flip_check()?;
        writer.change_service_tags()?;
        CATALOG_LISTING_PATHS.iter().try_for_each(|path| writer.caller.get(path).map(drop))?;
        listings += 1;
    }
    Ok(listings)
}
