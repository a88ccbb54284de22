//! Sends metrics to statsd and DogStatsD over UDP, and to statsite over TCP.
//!
//! Values are batched briefly. Counters are summed; timings are sent individually, because collectors compute
//! quantiles. Gauges are sent every 10 seconds. Nothing is buffered for an unreachable collector.

use std::fmt::Write as _;
use std::io;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::exposition::{Gauge, Labels};
use super::metrics::{COLLECTOR_QUEUE_MAX, Metrics, SeriesValue};
use super::names::NamingConfig;
use crate::env::BoxFuture;

/// How long values are batched before they are sent.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// How often gauges are sent.
const GAUGE_SEND_INTERVAL: Duration = Duration::from_secs(10);

/// The timeout for resolving a collector's address and sending to it.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// How long sending must succeed before an outage counts as over. A single success is not enough, because sending the
/// first datagram to a closed port always succeeds.
const OUTAGE_RECOVERY_PERIOD: Duration = Duration::from_secs(60);

/// The maximum datagram size that avoids IP fragmentation, in bytes.
const DATAGRAM_BYTES_MAX: usize = 1400;

/// The protocol of a collector.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CollectorKind {
    /// Lines over UDP. Labels become part of the name.
    Statsd,
    /// The statsd line format over TCP.
    Statsite,
    /// Lines over UDP, tagged with the given tags and the metric's labels.
    Dogstatsd(Vec<String>),
}

/// A destination for metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Collector {
    /// The protocol.
    pub kind: CollectorKind,
    /// The host and port.
    pub address: String,
}

/// A value and its statsd type: `c`, `ms` or `g`.
#[derive(Clone, Debug)]
pub(super) struct StatsdMeasurement {
    pub name: String,
    pub labels: Labels,
    pub value: f64,
    pub unit: &'static str,
}

/// Sends metrics to `collectors`.
///
/// Each counter or timer value is sent shortly after it is recorded in `metrics`. Gauges are sent periodically: the
/// callback `look` returns their current values. Values are queued from this call on, also before the future is polled.
pub fn send(
    metrics: Arc<Metrics>,
    collectors: Vec<Collector>,
    look: impl Fn() -> BoxFuture<'static, Vec<Gauge>>,
) -> impl Future<Output = ()> {
    send_received(metrics.subscribe_to_values(), metrics, collectors, look)
}

async fn send_received(
    mut received: mpsc::Receiver<SeriesValue>,
    metrics: Arc<Metrics>,
    collectors: Vec<Collector>,
    look: impl Fn() -> BoxFuture<'static, Vec<Gauge>>,
) {
    let mut links: Vec<CollectorConnection> = collectors.into_iter().map(CollectorConnection::new).collect();
    let mut gauges_due = interval(GAUGE_SEND_INTERVAL);
    gauges_due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let measures = tokio::select! {
            first = received.recv() => {
                let Some(first) = first else { return };
                sleep(BATCH_DELAY).await;
                metrics.to_measurements(iter::once(first).chain(iter::from_fn(|| received.try_recv().ok())).take(COLLECTOR_QUEUE_MAX))
            }
            _ = gauges_due.tick() => {
                let gauge = |Gauge { name, labels, value }| StatsdMeasurement { name: name.into_owned(), labels, value, unit: "g" };
                look().await.into_iter().map(gauge).collect()
            }
        };
        let naming = metrics.naming_config();
        for link in &mut links {
            link.send(&measures, &naming).await;
        }
    }
}

/// The connection to a collector.
struct CollectorConnection {
    collector: Collector,
    socket: Option<Socket>,
    /// The time of the last failure in the current outage. Each outage is logged only once.
    failed_at: Option<Instant>,
}

enum Socket {
    Datagrams(UdpSocket),
    Connection(TcpStream),
}

impl CollectorConnection {
    fn new(collector: Collector) -> Self {
        CollectorConnection { collector, socket: None, failed_at: None }
    }

    async fn send(&mut self, measures: &[StatsdMeasurement], naming: &NamingConfig) {
        let packets = pack_into_packets(measures, &self.collector.kind, naming);
        let sent = timeout(SEND_TIMEOUT, self.try_send(&packets)).await;
        let address = &self.collector.address;
        match sent.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(()) => {
                if self.failed_at.take_if(|failed_at| failed_at.elapsed() >= OUTAGE_RECOVERY_PERIOD).is_some() {
                    tracing::info!(address, "resumed sending metrics");
                }
            }
            Err(error) => {
                self.socket = None;
                if self.failed_at.replace(Instant::now()).is_none() {
                    tracing::warn!(address, %error, "could not send metrics: discarding them until the collector is reachable");
                }
            }
        }
    }

    async fn try_send(&mut self, packets: &[String]) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            none => none.insert(connect(&self.collector).await?),
        };
        for packet in packets {
            match socket {
                Socket::Datagrams(socket) => drop(socket.send(packet.as_bytes()).await?),
                Socket::Connection(stream) => stream.write_all(packet.as_bytes()).await?,
            }
        }
        Ok(())
    }
}

async fn connect(collector: &Collector) -> io::Result<Socket> {
    let addresses = crate::resolver::resolve_address(&collector.address).await?;
    if collector.kind == CollectorKind::Statsite {
        return Ok(Socket::Connection(TcpStream::connect(&addresses[..]).await?));
    }
    let to = *addresses.first().ok_or(io::ErrorKind::NotFound)?;
    let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).await?;
    socket.connect(to).await?;
    Ok(Socket::Datagrams(socket))
}

/// Formats the measures that are not filtered out, and packs the lines into packets.
fn pack_into_packets(measures: &[StatsdMeasurement], kind: &CollectorKind, naming: &NamingConfig) -> Vec<String> {
    let mut packets = vec![String::new()];
    for line in measures.iter().filter_map(|measure| format_statsd_line(measure, kind, naming)) {
        match packets.last_mut() {
            Some(last) if last.is_empty() || last.len() + line.len() <= DATAGRAM_BYTES_MAX => last.push_str(&line),
            _ => packets.push(line),
        }
    }
    packets.retain(|packet| !packet.is_empty());
    packets
}

/// Formats a route as Consul reports it: `/v1/kv/` is `v1.kv._`.
fn route_metric_name(path: &str) -> String {
    let parts = path.trim_start_matches('/').split('/');
    let parts: Vec<&str> = parts.map(|part| if part.is_empty() { "_" } else { part }).collect();
    parts.join(".")
}

fn format_statsd_line(measure: &StatsdMeasurement, kind: &CollectorKind, naming: &NamingConfig) -> Option<String> {
    let StatsdMeasurement { name, labels, value, unit } = measure;
    // Include the host in gauge names only if the collector's protocol does not support tags. DogStatsD identifies the
    // host by a tag.
    let is_flat = !matches!(kind, CollectorKind::Dogstatsd(_));
    let mut line =
        if *unit == "g" && is_flat { naming.gauge_name(name)? } else { naming.counter_or_timer_name(name)? };
    let labels = labels
        .iter()
        .map(|(label, value)| (label, if label == "path" { route_metric_name(value) } else { value.clone() }));
    let labels: Vec<_> = labels.collect();
    if is_flat {
        labels.iter().for_each(|(_, value)| line.extend([".", value]));
    }
    // Replace the characters that would terminate the metric name.
    line = line.replace([':', '|', '@', '#', ' ', '\n'], "_");
    // Writing to a String can't fail.
    let _ = write!(line, ":{value:.6}|{unit}");
    if let CollectorKind::Dogstatsd(tags) = kind {
        let labels = labels.iter().map(|(label, value)| format!("{label}:{value}"));
        let tags: Vec<String> =
            tags.iter().cloned().chain(labels).map(|tag| tag.replace([',', '|', '\n'], "_")).collect();
        if !tags.is_empty() {
            let _ = write!(line, "|#{}", tags.join(","));
        }
    }
    line.push('\n');
    Some(line)
}

#[cfg(test)]
mod tests {
    use hyper::Method;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::super::names::{Counter, Timer};
    use super::*;
    use crate::env::Env;

    fn gauges() -> BoxFuture<'static, Vec<Gauge>> {
        let labels = vec![("datacenter".into(), "dc 1".to_owned())];
        Box::pin(async { vec![Gauge { name: "state.nodes".into(), labels, value: 3.0 }] })
    }

    #[tokio::test]
    async fn repeated_sends_to_a_closed_udp_port_count_as_one_outage() {
        // Simulate a closed port with a socket that is connected to itself. The socket rejects datagrams from other
        // senders, and prevents other tests from using the port.
        let closed = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = closed.local_addr().expect("it is bound");
        closed.connect(address).await.expect("it connects");
        let mut link =
            CollectorConnection::new(Collector { kind: CollectorKind::Statsd, address: address.to_string() });
        let measures =
            [StatsdMeasurement { name: "raft.apply".to_owned(), labels: Labels::new(), value: 1.0, unit: "c" }];
        while link.failed_at.is_none() {
            link.send(&measures, &NamingConfig::default()).await;
        }
        for _ in 0..10 {
            link.send(&measures, &NamingConfig::default()).await;
            assert!(link.failed_at.is_some());
        }
    }

    #[tokio::test]
    async fn a_value_that_is_recorded_before_the_task_first_runs_is_sent() {
        let metrics = Arc::new(Metrics::new(Env::real().clock, NamingConfig::default(), &["unknown"]));
        let statsd = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let address = statsd.local_addr().expect("it is bound").to_string();
        let collectors = vec![Collector { kind: CollectorKind::Statsd, address }];
        let sending = send(Arc::clone(&metrics), collectors, || Box::pin(async { Vec::new() }));

        metrics.increment(Counter::RaftApply);
        tokio::spawn(sending);

        let mut datagram = [0; 100];
        let received = timeout(Duration::from_secs(30), statsd.recv(&mut datagram)).await.expect("the value is sent");
        assert_eq!(&datagram[..received.expect("a datagram")], b"consul.raft.apply:1.000000|c\n");
    }

    #[tokio::test]
    async fn statsd_dogstatsd_and_statsite_each_receive_metrics_in_their_own_format() {
        let naming = NamingConfig { host: "box".to_owned(), ..NamingConfig::default() };
        let metrics = Arc::new(Metrics::new(Env::real().clock, naming, &["unknown", "/v1/kv/"]));
        let statsd = UdpSocket::bind("127.0.0.1:0").await;
        let dogstatsd = UdpSocket::bind("127.0.0.1:0").await;
        let statsd = statsd.expect("a port");
        let dogstatsd = dogstatsd.expect("a port");
        let statsite = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let at = |kind, address: io::Result<std::net::SocketAddr>| Collector {
            kind,
            address: address.expect("it is bound").to_string(),
        };
        let collectors = vec![
            at(CollectorKind::Statsd, statsd.local_addr()),
            at(CollectorKind::Dogstatsd(vec!["env:lab".to_owned()]), dogstatsd.local_addr()),
            at(CollectorKind::Statsite, statsite.local_addr()),
        ];
        let sending = tokio::spawn(send(Arc::clone(&metrics), collectors, gauges));
        let mut datagram = [0; 2000];
        let count = statsd.recv(&mut datagram).await.expect("gauges come first");
        assert_eq!(&datagram[..count], b"consul.box.state.nodes.dc_1:3.000000|g\n");
        let count = dogstatsd.recv(&mut datagram).await.expect("gauges come first");
        assert_eq!(&datagram[..count], b"consul.state.nodes:3.000000|g|#env:lab,datacenter:dc 1\n");

        metrics.increment(Counter::RaftApply);
        metrics.increment(Counter::RaftApply);
        metrics.record_duration(Timer::KvsApply, 1.5);
        metrics.record_http_request(&Method::PUT, 1, 2.5);
        let count = statsd.recv(&mut datagram).await.expect("what was counted follows");
        let flat =
            "consul.kvs.apply:1.500000|ms\nconsul.api.http.PUT.v1.kv._:2.500000|ms\nconsul.raft.apply:2.000000|c\n";
        assert_eq!(std::str::from_utf8(&datagram[..count]), Ok(flat));
        let count = dogstatsd.recv(&mut datagram).await.expect("what was counted follows");
        let tagged = "consul.api.http:2.500000|ms|#env:lab,method:PUT,path:v1.kv._\n";
        assert!(std::str::from_utf8(&datagram[..count]).expect("it is text").contains(tagged));

        let (mut connection, _) = statsite.accept().await.expect("it connects");
        let mut lines = vec![0; "consul.box.state.nodes.dc_1:3.000000|g\n".len() + flat.len()];
        connection.read_exact(&mut lines).await.expect("the same lines come");
        assert!(lines.ends_with(flat.as_bytes()));
        sending.abort();
    }
}
