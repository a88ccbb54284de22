//! `debug`: records an agent's state in one archive for troubleshooting.
//!
//! The archive contains the agent's settings, host details and member list, plus the log and metrics recorded over a
//! period of time. It contains no tokens or encryption keys.

use std::fs;
use std::path::Path;
use std::time::Duration;

use agent_api::RawResponse;
use agent_api::snapshot::archive;
use agent_compat::duration;
use agent_compat::goflag::FlagSpec;
use agent_runtime::durable_file::replace_secret;
use agent_runtime::env::{Clock, SystemClock};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use super::client::{Call, Client};
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::signals::Signals;

/// This module's entry in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "debug",
    synopsis: "Record a debugging archive",
    about: "Writes an archive with the agent's settings, host details and member list, plus the logs\n\
        and metrics recorded during -duration. The archive contains no tokens or encryption keys,\n\
        but may contain KV key names and service names. With ACLs enabled, this requires\n\
        operator:read.",
    examples: &["debug", "debug -interval=20s -duration=1m", "debug -capture=metrics -capture=agent"],
    flags: &[
        FlagSpec::value("duration", "string", "How long to record logs and metrics. This defaults to \"2m\"."),
        FlagSpec::value("interval", "string", "Interval between metric samples. This defaults to \"30s\"."),
        FlagSpec::value("output", "string", "Path of the archive (without .tar.gz) or of the output directory."),
        FlagSpec::bool("archive", "Write an archive instead of a directory. This defaults to true."),
        FlagSpec::value(
            "capture",
            "string",
            "Data to capture: agent, host, members (alias: cluster), metrics or logs. May be given several times.",
        )
        .repeated(),
    ],
    run: Some(run),
    ..COMMAND_DEFAULTS
}];

/// The capture targets and their API paths. The last two targets are recorded for the whole duration of the capture.
const CAPTURE_TARGETS: [(&str, &str); 5] = [
    ("agent", "/v1/agent/self"),
    ("host", "/v1/agent/host"),
    ("cluster", "/v1/agent/members"),
    ("metrics", "/v1/agent/metrics"),
    ("logs", "/v1/agent/monitor"),
];

/// The maximum size of the captured log, in bytes.
const LOG_BYTES_MAX: usize = 64 << 20;

type CapturedFiles = Vec<(String, Vec<u8>)>;

fn run(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let length = |name: &str, default: &str| {
        let text = run.flags.last(name).unwrap_or(default);
        let parsed = duration::parse_ms(text).map(Duration::from_millis);
        parsed.map_err(|error| Failure::new(format!("-{name}={text}: {error}")))
    };
    let total = length("duration", "2m")?;
    let interval = length("interval", "30s")?.max(Duration::from_secs(1));
    let asked = run.flags.all("capture").iter().map(|part| if part == "members" { "cluster" } else { part });
    let asked: Vec<String> = asked.map(str::to_owned).collect();
    if let Some(unknown) = asked.iter().find(|asked| !CAPTURE_TARGETS.iter().any(|(part, _)| part == asked)) {
        return Err(Failure::new(format!(
            "-capture={unknown}: expected agent, host, members, cluster, metrics or logs"
        )));
    }
    let is_wanted = |part: &str| asked.is_empty() || asked.iter().any(|asked| asked == part);
    let began = SystemClock.wall_ms() / 1_000;
    let name = run.flags.last("output").map_or_else(|| format!("{}-debug-{began}", run.program), str::to_owned);
    let client = run.client()?;
    let mut files = vec![("index.json".to_owned(), build_index_json(total, interval, &is_wanted))];
    for (part, path) in CAPTURE_TARGETS.into_iter().take(3).filter(|(part, _)| is_wanted(part)) {
        files.push((format!("{part}.json"), fetch_body(&client, path)?));
    }
    run.print_line(&format!(
        "Recording debug data for {}. Press Ctrl-C to stop early.",
        duration::format_ms(total.as_millis() as u64)
    ));
    let recorded = client.block_on(record_logs_and_metrics(
        &client,
        (total, interval),
        (is_wanted("metrics"), is_wanted("logs")),
    ))?;
    files.extend(recorded);
    let to = write_capture(&name, &files, !run.flags.is_set("archive") || run.flags.bool("archive"));
    run.print_line(&format!("Saved {}", to.map_err(|error| Failure::new(format!("could not write {name}: {error}")))?));
    Ok(())
}

fn build_index_json(total: Duration, interval: Duration, is_wanted: &impl Fn(&str) -> bool) -> Vec<u8> {
    let parts: Vec<&str> = CAPTURE_TARGETS.iter().map(|(part, _)| *part).filter(|part| is_wanted(part)).collect();
    let text = |time: Duration| duration::format_ms(time.as_millis() as u64);
    let about = json!({"Version": 1, "AgentVersion": env!("CARGO_PKG_VERSION"), "Interval": text(interval),
        "Duration": text(total), "Targets": parts});
    about.to_string().into_bytes()
}

fn fetch_body(client: &Client, path: &str) -> Result<Vec<u8>, Failure> {
    let answer = client.send_expecting_200(Call::new("GET", path).with("pretty", ""));
    answer.map(|answer| answer.body.to_vec()).map_err(|error| Failure::new(format!("{path}: {error}")))
}

/// Records the agent's logs and metrics until the duration elapses or a signal arrives.
async fn record_logs_and_metrics(
    client: &Client,
    (total, interval): (Duration, Duration),
    (metrics, logs): (bool, bool),
) -> Result<CapturedFiles, Failure> {
    let mut signals = Signals::listen()?;
    let mut files = CapturedFiles::new();
    let mut log = Vec::new();
    let end = Instant::now() + total;
    let measure = async {
        let mut next = Instant::now();
        while metrics && next <= end {
            sleep_until(next).await;
            let path = "/v1/agent/metrics";
            let answer = client.api().request(Call::get(path), RawResponse::ok).await.map_err(String::from);
            // Record errors too, because knowing that the agent was busy or unreachable helps with troubleshooting.
            let found = answer.map_or_else(String::into_bytes, |answer| answer.body.to_vec());
            files.push((format!("{}/metrics.json", SystemClock.wall_ms() / 1_000), found));
            next += interval;
        }
        sleep_until(end).await;
    };
    let follow = async {
        if logs {
            let take = |bytes: &[u8]| {
                if log.len() < LOG_BYTES_MAX {
                    log.extend_from_slice(bytes);
                }
            };
            if let Err(error) = client
                .stream_response_chunks(Call::new("GET", "/v1/agent/monitor").with("loglevel", "debug"), take)
                .await
            {
                log.extend_from_slice(error.as_bytes());
            }
        }
        std::future::pending::<()>().await;
    };
    // Ignore the result: an interrupt ends the recording early, but is not an error.
    let _ = signals
        .run_until_shutdown(async {
            tokio::select! { () = measure => {}, () = follow => {} }
        })
        .await;
    if logs {
        files.push(("consul.log".to_owned(), log));
    }
    Ok(files)
}

/// Writes the files, readable only by their owner, and returns the output path.
fn write_capture(name: &str, files: &CapturedFiles, in_one: bool) -> std::io::Result<String> {
    if in_one {
        let folder = Path::new(name).file_name().and_then(|name| name.to_str()).unwrap_or("debug");
        let named: CapturedFiles =
            files.iter().map(|(file, bytes)| (format!("{folder}/{file}"), bytes.clone())).collect();
        let path = format!("{name}.tar.gz");
        replace_secret(Path::new(&path), &archive::pack_files(&named)?)?;
        return Ok(path);
    }
    for (file, bytes) in files {
        let path = Path::new(name).join(file);
        fs::create_dir_all(path.parent().unwrap_or(Path::new(name)))?;
        replace_secret(&path, bytes)?;
    }
    Ok(name.to_owned())
}
