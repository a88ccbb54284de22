//! A soak test: minutes of mixed load, measuring errors, memory growth and the worst latency.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use crate::benchmarks::catalog::register_instances;
use crate::benchmarks::key::{encode_key_read, encode_key_write, populate_keys_to_read};
use crate::http::{RequestId, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process::read_usage;
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::{ERRORS, Figure, MEMORY_GROWTH, WORST_LATENCY};
use crate::wire;

/// The label of this benchmark's line in the report.
pub const SOAK_LABEL: &str = "soak, 256 clients";

const CLIENTS: usize = 256;
/// The number of keys that each client writes.
const KEYS_PER_CLIENT: u64 = 200;

/// Encodes the next request. Of every 8 requests, 4 read a key, 2 write a key, 1 reads a service and 1 registers an
/// instance of another service. Keys and nodes are reused, so that the data stops growing during the warm-up.
fn encode_soak_request(turn: RequestId, request: &mut Vec<u8>) {
    match turn.turn % 8 {
        0..4 => encode_key_read(turn, request),
        4 | 5 => encode_key_write(turn, KEYS_PER_CLIENT, request),
        6 => wire::encode_get(request, format_args!("/v1/health/service/web?passing")),
        _ => encode_registration(turn, request),
    }
}

/// Encodes the registration of this client's only instance, with a different port each time.
fn encode_registration(turn: RequestId, request: &mut Vec<u8>) {
    let client = turn.client;
    let port = 1024 + turn.turn % 60_000;
    let body = format!(
        r#"{{"Node":"soak-{client:03}","Address":"10.2.0.1","Service":{{"ID":"api","Service":"api","Port":{port}}}}}"#
    );
    wire::encode_put(request, format_args!("/v1/catalog/register"), body.as_bytes());
}

/// Samples the anonymous memory of a process, in bytes, every second while `act` runs.
fn with_memory_samples<T>(process: u32, act: impl FnOnce() -> T) -> (T, Vec<u64>) {
    let (done, waiting) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let sampler = scope.spawn(move || {
            let mut samples = Vec::new();
            while waiting.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                samples.extend(read_usage(process).map(|usage| usage.anonymous));
            }
            samples
        });
        let acted = act();
        drop(done);
        (acted, sampler.join().unwrap_or_default())
    })
}

/// Returns the memory growth in percent, by comparing the median of the first 20% of samples with the median of the
/// last 20%. Medians are used because writing a snapshot shifts individual samples by 25%.
fn memory_growth_percent(samples: &[u64]) -> f64 {
    let fifth = samples.len() / 5;
    let median = |part: &[u64]| {
        let mut sorted = part.to_vec();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied().unwrap_or_default() as f64
    };
    let first = median(&samples[..fifth]);
    let last = median(&samples[samples.len() - fifth..]);
    100.0 * (last - first) / first.max(1.0)
}

/// Runs the soak test. The first 10% of its duration is a warm-up, and memory growth is measured over the remainder.
pub fn run_soak_test(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    populate_keys_to_read(&mut subject)?;
    register_instances(&subject, "web", 50)?;
    let plan = LoadPlan { clients: CLIENTS, warm_up: options.soak / 10, length: options.soak * 9 / 10 };
    let (outcome, samples) = with_memory_samples(subject.id(), || run_http_load(plan, &subject, encode_soak_request));
    let outcome = outcome?;
    if let Some(error) = &outcome.seen.first_error {
        eprintln!("the first error: {error}");
    }
    let after_warm_up = &samples[samples.len() / 10..];
    let figure = |metric, value| Figure { line: SOAK_LABEL, metric, value };
    let mut figures = outcome.figures(SOAK_LABEL);
    figures.push(figure(ERRORS, outcome.seen.errors as f64));
    figures.push(figure(WORST_LATENCY, outcome.seen.latency.longest().as_secs_f64() * 1e3));
    figures.push(figure(MEMORY_GROWTH, memory_growth_percent(after_warm_up)));
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_growth_estimate_ignores_an_outlier_and_detects_a_trend() {
        let mut level = vec![40; 50];
        level[0] = 20;
        assert_eq!(memory_growth_percent(&level), 0.0);
        let slope: Vec<u64> = (100..200).collect();
        assert!(memory_growth_percent(&slope) > 50.0);
    }
}
