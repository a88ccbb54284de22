//! A closed-loop load generator: a fixed number of clients send requests back to back for a fixed time.
//!
//! It runs one thread and event loop per core, and one task per client. All clients connect before any starts. Only
//! requests that complete in the measurement window after the warm-up are counted, and the agent's resource usage is
//! read at both ends of the window. The caller supplies the protocol.

use std::future::Future;
use std::io;
use std::num::NonZero;
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::task::LocalSet;
use tokio::time::{Instant, timeout_at};

use crate::histogram::Histogram;
use crate::options::Options;
use crate::process::{ResourceUsage, own_usage};
use crate::process_under_test::LoadTarget;
use crate::report::{
    ANONYMOUS_MEMORY, CPU_PER_REQUEST, Figure, LOAD_GENERATOR_CPU, P50, P99, RATE, RESIDENT_MEMORY, bytes_to_mib,
};

/// How long after the measurement window a response may still arrive. A later response counts as an error.
const LATE_RESPONSE_GRACE: Duration = Duration::from_secs(10);

/// A load-generating client.
pub trait Client: 'static {
    /// Sends one request and checks the response. `turn` counts up from 0.
    ///
    /// # Errors
    /// The response is missing or wrong. The client then stops.
    fn exchange(&mut self, turn: u64) -> impl Future<Output = io::Result<()>>;
}

/// The concurrency and duration of a load.
#[derive(Clone, Copy, Debug)]
pub struct LoadPlan {
    /// The number of concurrent clients.
    pub clients: usize,
    /// The duration of the warm-up before the measurement window.
    pub warm_up: Duration,
    /// The duration of the measurement window.
    pub length: Duration,
}

impl LoadPlan {
    /// Creates a plan for `clients` concurrent clients with the configured durations.
    pub fn from_options(options: &Options, clients: usize) -> LoadPlan {
        LoadPlan { clients, warm_up: options.warm_up, length: options.length }
    }
}

/// The client-side measurements.
#[derive(Debug)]
pub struct ClientStats {
    /// The latencies of the requests that completed during the measurement window, which follows the warm-up.
    pub latency: Histogram,
    /// The number of clients that stopped on an error.
    pub errors: u64,
    /// The first error that stopped a client.
    pub first_error: Option<String>,
}

/// The measurements from one run of the load generator.
pub struct LoadOutcome {
    /// The client-side measurements.
    pub seen: ClientStats,
    /// The agent's resource usage at the start of the measurement window.
    pub before: ResourceUsage,
    /// The agent's resource usage at the end of the measurement window.
    pub after: ResourceUsage,
    /// The CPU time that the load generator used during the measurement window.
    own_cpu: Duration,
    length: Duration,
}

impl LoadOutcome {
    /// Returns the number of requests completed during the measurement window, but at least 1.
    pub fn completed_requests(&self) -> f64 {
        self.seen.latency.total().max(1) as f64
    }

    /// Returns the standard metrics for a report line.
    pub fn figures(&self, line: &'static str) -> Vec<Figure> {
        let micros = |duration: Duration| duration.as_secs_f64() * 1e6;
        let figure = |metric, value| Figure { line, metric, value };
        vec![
            figure(RATE, self.completed_requests() / self.length.as_secs_f64()),
            figure(P50, micros(self.seen.latency.quantile(0.5))),
            figure(P99, micros(self.seen.latency.quantile(0.99))),
            figure(CPU_PER_REQUEST, micros(self.after.cpu - self.before.cpu) / self.completed_requests()),
            figure(LOAD_GENERATOR_CPU, micros(self.own_cpu) / self.completed_requests()),
            figure(RESIDENT_MEMORY, bytes_to_mib(self.after.resident)),
            figure(ANONYMOUS_MEMORY, bytes_to_mib(self.after.anonymous)),
        ]
    }

    /// Merges this outcome with the outcome of a later load on the same agent. The result excludes the CPU time that
    /// the agent used and the bytes that it wrote between the two loads.
    pub fn merge_with_later_outcome(mut self, later: LoadOutcome) -> LoadOutcome {
        self.seen.latency.add(&later.seen.latency);
        self.seen.errors += later.seen.errors;
        self.seen.first_error = self.seen.first_error.or(later.seen.first_error);
        self.after = ResourceUsage {
            cpu: self.after.cpu + (later.after.cpu - later.before.cpu),
            written: self.after.written + (later.after.written - later.before.written),
            ..later.after
        };
        self.own_cpu += later.own_cpu;
        self.length += later.length;
        self
    }

    /// Rejects an outcome with errors, because its measurements are not meaningful.
    ///
    /// # Errors
    /// A client failed.
    pub fn require_no_errors(self) -> io::Result<LoadOutcome> {
        match &self.seen.first_error {
            None => Ok(self),
            Some(error) => Err(io::Error::other(format!("{} clients stopped, the first: {error}", self.seen.errors))),
        }
    }
}

/// Runs a load. `open` creates the client with the given index.
///
/// # Errors
/// A client cannot connect, or the agent has exited. Request errors are reported in the outcome.
pub fn run<C, O, F>(plan: LoadPlan, target: &impl LoadTarget, open: O) -> io::Result<LoadOutcome>
where
    C: Client,
    O: Fn(usize) -> F + Sync,
    F: Future<Output = io::Result<C>>,
{
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(plan.clients);
    let connected = Barrier::new(threads + 1);
    thread::scope(|scope| {
        let open = &open;
        let connected = &connected;
        let workers: Vec<_> = (0..threads)
            .map(|thread| {
                scope.spawn(move || run_load_thread(plan, (thread..plan.clients).step_by(threads), open, connected))
            })
            .collect();
        connected.wait();
        let window = MeasurementWindow::starting_after_warm_up(plan);
        target.pause(plan.warm_up);
        let before = target.usage()?;
        let own_before = own_usage()?;
        target.pause(window.end.saturating_duration_since(Instant::now()));
        let after = target.usage()?;
        let own_after = own_usage()?;
        let mut seen = ClientStats { latency: Histogram::new(), errors: 0, first_error: None };
        for worker in workers {
            let part = worker.join().map_err(|_| io::Error::other("a load thread panicked"))??;
            seen.latency.add(&part.latency);
            seen.errors += part.errors;
            seen.first_error = seen.first_error.or(part.first_error);
        }
        Ok(LoadOutcome { seen, before, after, own_cpu: own_after.cpu - own_before.cpu, length: plan.length })
    })
}

#[derive(Clone, Copy)]
struct MeasurementWindow {
    start: Instant,
    end: Instant,
}

impl MeasurementWindow {
    fn starting_after_warm_up(plan: LoadPlan) -> MeasurementWindow {
        let start = Instant::now() + plan.warm_up;
        MeasurementWindow { start, end: start + plan.length }
    }
}

/// Runs one thread's share of the clients.
fn run_load_thread<C, O, F>(
    plan: LoadPlan,
    numbers: impl Iterator<Item = usize>,
    open: &O,
    connected: &Barrier,
) -> io::Result<ClientStats>
where
    C: Client,
    O: Fn(usize) -> F,
    F: Future<Output = io::Result<C>>,
{
    let runtime = Builder::new_current_thread().enable_all().build();
    let clients = runtime.as_ref().ok().map(|runtime| {
        runtime.block_on(async {
            let mut clients = Vec::new();
            for number in numbers {
                clients.push(open(number).await?);
            }
            Ok::<_, io::Error>(clients)
        })
    });
    // Reach the barrier even after an error, or the other threads would block forever.
    connected.wait();
    let (runtime, Some(clients)) = (runtime?, clients) else { return Err(io::Error::other("no event loop")) };
    let window = MeasurementWindow::starting_after_warm_up(plan);
    let tasks = LocalSet::new();
    let running: Vec<_> =
        clients?.into_iter().map(|client| tasks.spawn_local(send_requests_until_window_ends(client, window))).collect();
    let mut seen = ClientStats { latency: Histogram::new(), errors: 0, first_error: None };
    tasks.block_on(&runtime, async {
        for client in running {
            let (latency, result) = client.await.map_err(io::Error::other)?;
            seen.latency.add(&latency);
            if let Err(error) = result {
                seen.errors += 1;
                seen.first_error.get_or_insert(error.to_string());
            }
        }
        Ok(seen)
    })
}

async fn send_requests_until_window_ends<C: Client>(
    mut client: C,
    window: MeasurementWindow,
) -> (Histogram, io::Result<()>) {
    let mut latency = Histogram::new();
    let repeated = async {
        let mut begun = Instant::now();
        for turn in 0.. {
            client.exchange(turn).await?;
            let ended = Instant::now();
            if ended >= window.end {
                break;
            }
            if ended >= window.start {
                latency.record(ended - begun);
            }
            begun = ended;
        }
        Ok(())
    };
    let result = timeout_at(window.end + LATE_RESPONSE_GRACE, repeated).await.unwrap_or_else(|late| Err(late.into()));
    (latency, result)
}
