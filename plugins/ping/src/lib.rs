//! A check that sends ICMP echo requests, and compares packet loss and round-trip time with thresholds.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use findings::Findings;
use lictor_plugin::icmp::Target;
use lictor_plugin::{Outcome, Result, Status, Thresholds};
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(default)]
struct Config {
    host: String,
    interface: Option<String>,
    count: u32,
    interval_seconds: f64,
    timeout_seconds: f64,
    payload_bytes: u16,
    loss_percent: Thresholds,
    rtt_seconds: Thresholds,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            host: String::new(),
            interface: None,
            count: 3,
            interval_seconds: 0.2,
            timeout_seconds: 1.0,
            payload_bytes: 56,
            loss_percent: Thresholds { warning_above: Some(50.0), ..Thresholds::default() },
            rtt_seconds: Thresholds::default(),
        }
    }
}

#[derive(Default)]
struct EchoReplyStats {
    count: u32,
    total: Duration,
    slowest: Duration,
    /// The error of the last request that was lost for a reason other than a timeout.
    error: Option<io::Error>,
}

lictor_plugin::check! {
    summary: "Pings a host and checks packet loss and round-trip time.",
    schema: include_str!("../config.schema.json"),
    wants: { icmp: ["the host to ping"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let target = match &config.interface {
        Some(interface) => Target::open_on_interface(&config.host, interface)?,
        None => Target::open(&config.host)?,
    };
    let replies = ping(&target, &config)?;
    Ok(evaluate(&config, &target.address(), &replies))
}

fn ping(target: &Target, config: &Config) -> Result<EchoReplyStats> {
    let interval = Duration::try_from_secs_f64(config.interval_seconds)?;
    let timeout = Duration::try_from_secs_f64(config.timeout_seconds)?;
    let mut replies = EchoReplyStats::default();
    for number in 1..=config.count {
        let sent = Instant::now();
        match target.echo(config.payload_bytes, timeout) {
            Ok(Some(rtt)) => {
                replies.count += 1;
                replies.total += rtt;
                replies.slowest = replies.slowest.max(rtt);
            }
            Ok(None) => {}
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(error.into()),
            Err(error) => replies.error = Some(error),
        }
        if number < config.count
            && let Some(pause) = interval.checked_sub(sent.elapsed())
        {
            std::thread::sleep(pause);
        }
    }
    Ok(replies)
}

fn evaluate(config: &Config, address: &str, replies: &EchoReplyStats) -> Outcome {
    let Config { host, count, .. } = config;
    let lost = count - replies.count;
    let loss = 100.0 * f64::from(lost) / f64::from(*count);
    let name = if host == address { host.clone() } else { format!("{host} ({address})") };
    let via = config.interface.as_ref().map(|interface| format!(" via {interface}")).unwrap_or_default();
    let cause = replies.error.as_ref().map(|error| format!(" ({error})")).unwrap_or_default();
    let line =
        format!("{name}{via}: {} of {count} replies{cause}, {}% packet loss", replies.count, loss.round() as u32);
    let mut findings = Findings::default();
    findings.add_gauge("loss_percent", loss, &[]);
    match replies.total.checked_div(replies.count) {
        None => findings.add(Status::Critical, line),
        Some(rtt) => {
            findings.add_threshold_result(line, loss, &config.loss_percent, "%");
            let micros = rtt.as_micros() as u64;
            let line = format!("average round-trip time is {}.{:03} ms", micros / 1000, micros % 1000);
            findings.add_threshold_result(line, rtt.as_secs_f64(), &config.rtt_seconds, " s");
            findings.add_gauge("rtt_seconds", rtt.as_secs_f64(), &[]);
            findings.add_gauge("rtt_max_seconds", replies.slowest.as_secs_f64(), &[]);
        }
    }
    findings.outcome()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_average_round_trip_time_excludes_lost_packets() {
        let rtt_seconds = Thresholds { warning_above: Some(0.1), ..Default::default() };
        let config = Config { host: "gateway".into(), rtt_seconds, ..Default::default() };
        let replies = EchoReplyStats { count: 2, total: Duration::from_micros(240_100), ..Default::default() };
        let outcome = evaluate(&config, "10.0.0.1", &replies);
        assert_eq!(outcome.status, Status::Warning);
        assert_eq!(
            outcome.output,
            "average round-trip time is 120.050 ms, above 0.1 s\ngateway (10.0.0.1): 2 of 3 replies, 33% packet loss"
        );
    }

    #[test]
    fn total_packet_loss_is_critical_even_without_thresholds() {
        let config = Config { host: "10.0.0.1".into(), ..Default::default() };
        let replies = EchoReplyStats { error: Some(io::Error::other("no route to host")), ..Default::default() };
        let outcome = evaluate(&config, "10.0.0.1", &replies);
        assert_eq!(outcome.status, Status::Critical);
        assert_eq!(outcome.output, "10.0.0.1: 0 of 3 replies (no route to host), 100% packet loss");
    }
}
