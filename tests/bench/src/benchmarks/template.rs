//! Benchmarks an agent that renders 1,000 templates from 10,000 keys. Measures the time until all files exist, the time
//! from a key change until the affected file is updated, and the memory per idle template.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::histogram::Histogram;
use crate::http::send_each_once;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, data_folder};
use crate::report::{Figure, MEMORY_PER_ITEM, P50, P99, TIME};
use crate::wire;

/// The report label for the first render. Its time runs from configuring the templates until all files exist.
pub const FIRST_RENDER_LABEL: &str = "1 000 templates over 10 000 keys, all files there";
/// The report label for how long a file takes to be rendered again after one of its keys changes. The time runs from
/// the start of the write until the file has the new value.
pub const RERENDER_LATENCY_LABEL: &str = "1 000 templates over 10 000 keys, a file after its key";
/// The report label for the memory per template. Each template reads 10 of the keys.
pub const TEMPLATE_MEMORY_LABEL: &str = "1 000 templates over 10 000 keys, each";

const TEMPLATES: usize = 1_000;
const KEYS_PER_TEMPLATE: usize = 10;
/// The number of timed writes.
const TIMED_WRITES: usize = 500;
/// The maximum time to wait for the agent to become idle before measuring memory.
const IDLE_WAIT_MAX: Duration = Duration::from_secs(10);
/// The polling interval for files.
const FILE_POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The timeout for a file to be written.
const FILE_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

fn template_key_name(template: usize, place: usize) -> String {
    format!("/v1/kv/template/{template:04}/{place}")
}

fn destination_path(folder: &Path, template: usize) -> PathBuf {
    folder.join(format!("{template:04}"))
}

/// Returns the agent configuration for all templates.
fn template_agent_config(folder: &Path) -> String {
    let template = |template: usize| {
        let key = |place| format!("{{{{ key \\\"template/{template:04}/{place}\\\" }}}} ");
        let keys: String = (0..KEYS_PER_TEMPLATE).map(key).collect();
        format!("template {{\n  contents = \"{keys}\"\n  destination = {:?}\n}}\n", destination_path(folder, template))
    };
    (0..TEMPLATES).map(template).collect()
}

/// Returns the inode number of each file. A changed number means that the file was rewritten.
fn destination_inodes(folder: &Path) -> io::Result<Vec<u64>> {
    (0..TEMPLATES).map(|template| Ok(fs::metadata(destination_path(folder, template))?.ino())).collect()
}

/// Polls until `is_there` returns `true`.
fn wait_until(subject: &ProcessUnderTest, what: &str, is_there: impl Fn() -> bool) -> io::Result<()> {
    let begun = tokio::time::Instant::now();
    while !is_there() {
        if begun.elapsed() > FILE_WRITE_TIMEOUT {
            return Err(io::Error::other(format!("{what} did not come within {FILE_WRITE_TIMEOUT:?}")));
        }
        subject.pause(FILE_POLL_INTERVAL);
    }
    Ok(())
}

/// Configures the templates, then changes keys one at a time.
pub fn measure_templates(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let folder = tempfile::Builder::new().prefix("rendered-").tempdir_in(data_folder()?)?;
    let folder = folder.path();
    let mut subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    send_each_once(&subject, 64, (TEMPLATES * KEYS_PER_TEMPLATE) as u64, |number, request| {
        let number = number as usize;
        wire::encode_put(
            request,
            format_args!("{}", template_key_name(number / KEYS_PER_TEMPLATE, number % KEYS_PER_TEMPLATE)),
            b"0",
        );
    })?;
    subject.configure(options, "")?;
    subject.wait_until_idle_within(IDLE_WAIT_MAX)?;
    let before = subject.usage()?;

    subject.configure(options, &template_agent_config(folder))?;
    let begun = tokio::time::Instant::now();
    wait_until(&subject, "the last file", || {
        fs::read_dir(folder).is_ok_and(|files| files.flatten().filter(is_rendered_file).count() == TEMPLATES)
    })?;
    let all = begun.elapsed();
    subject.wait_until_idle_within(IDLE_WAIT_MAX)?;
    let gathered = subject.usage()?;

    let mut latency = Histogram::new();
    let mut written = destination_inodes(folder)?;
    for number in 0..TIMED_WRITES {
        let template = number * 7 % TEMPLATES;
        let value = format!("value-{number}");
        let begun = tokio::time::Instant::now();
        subject.caller.put(&template_key_name(template, 3), value.as_bytes())?;
        let path = destination_path(folder, template);
        wait_until(&subject, "the changed file", || fs::read_to_string(&path).is_ok_and(|text| text.contains(&value)))?;
        latency.record(begun.elapsed());
        if number % 50 == 0 {
            let now = destination_inodes(folder)?;
            let others = (0..TEMPLATES).filter(|other| now[*other] != written[*other]).count();
            if number == 0 && others != 1 {
                return Err(io::Error::other(format!("{others} files were written for one key")));
            }
            written = now;
        }
    }
    let each = (gathered.anonymous as f64 - before.anonymous as f64) / 1024.0 / TEMPLATES as f64;
    let figure = |line, metric, value| Figure { line, metric, value };
    Ok(vec![
        figure(FIRST_RENDER_LABEL, TIME, all.as_secs_f64() * 1e3),
        figure(RERENDER_LATENCY_LABEL, P50, latency.quantile(0.5).as_secs_f64() * 1e6),
        figure(RERENDER_LATENCY_LABEL, P99, latency.quantile(0.99).as_secs_f64() * 1e6),
        figure(TEMPLATE_MEMORY_LABEL, MEMORY_PER_ITEM, each),
    ])
}

/// Returns whether the entry is a finished template output, rather than a staging file whose name starts with a dot.
fn is_rendered_file(entry: &fs::DirEntry) -> bool {
    !entry.file_name().to_string_lossy().starts_with('.')
}
