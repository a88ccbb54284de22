//! DNS latency on the single thread of the `edge` profile, while a client lists the whole catalog in a loop.

use std::io;
use std::net::Ipv4Addr;
use std::thread;
use std::time::Duration;

use tokio::time::Instant;

use super::{Resolver, Writer, load_catalog};
use crate::histogram::Histogram;
use crate::options::{Kind, Options};
use crate::report::{Figure, Metric, P50, P99, WORST};
use crate::subject::{Mode, Subject, Target};

/// The line of the DNS queries.
pub const EDGE_DNS: &str = "profile edge: DNS while the catalog is listed";

const LISTINGS: Metric = Metric { name: "listings of the catalog", unit: "/s" };

const INTERVAL: Duration = Duration::from_millis(2);

/// Together, these list every node, service and check.
const PATHS: [&str; 4] =
    ["/v1/catalog/nodes", "/v1/catalog/services", "/v1/health/state/any", "/v1/health/service/big"];

/// Sends DNS queries at a fixed rate for twice the usual time.
pub fn edge(options: &Options, kind: Kind) -> io::Result<Vec<Figure>> {
    let mut server = Subject::ready(options, kind, Mode::Quick)?;
    server.configure(options, "profile = \"edge\"")?;
    load_catalog(&server, options.nodes)?;
    server.settle()?;
    let (resolver, address, start) = (Resolver::new(server.dns())?, server.address, Instant::now());
    let end = start + 2 * options.length;
    let lister = thread::spawn(move || list_until(address, end));
    let mut latencies = Histogram::new();
    for due in (0..).map(|number| start + INTERVAL * number).take_while(|due| *due < end) {
        // A query that had to wait for the previous answer counts from its scheduled time. Otherwise, a long stall
        // would be a single sample.
        let wait = due - Instant::now();
        let sent = if wait.is_zero() {
            due
        } else {
            server.pause(wait);
            Instant::now()
        };
        resolver.resolve()?;
        latencies.record(sent.elapsed());
    }
    let listings = lister.join().map_err(|_| io::Error::other("the listing thread panicked"))??;
    let figure = |metric, value| Figure { line: EDGE_DNS, metric, value };
    Ok(vec![
        figure(P50, latencies.quantile(0.5).as_secs_f64() * 1e6),
        figure(P99, latencies.quantile(0.99).as_secs_f64() * 1e6),
        figure(WORST, latencies.longest().as_secs_f64() * 1e3),
        figure(LISTINGS, f64::from(listings) / start.elapsed().as_secs_f64()),
    ])
}

/// Changes the catalog before each listing, and returns the number of listings.
fn list_until(server: Ipv4Addr, end: Instant) -> io::Result<u32> {
    let (mut writer, mut listings) = (Writer::new(server)?, 0);
    while Instant::now() < end {
        writer.flip_check()?;
        writer.retag()?;
        PATHS.iter().try_for_each(|path| writer.caller.get(path).map(drop))?;
        listings += 1;
    }
    Ok(listings)
}
