//! Benchmarks lictor against the real Consul and against minimal baselines for this machine.
//!
//! Runs the benchmarks ("parts") named on the command line. Each runs for several rounds, alternating between the
//! agents, with a fresh process and data directory for every run ("turn"). Prints a table for each part, and finally
//! the performance targets that were met and missed. Start with this crate's README.md, then read `parts/`, which has
//! one file per part.

mod caller;
mod cluster;
mod crowd;
mod dns;
mod etcd;
mod histogram;
mod http;
mod limit;
mod load;
mod options;
mod parts;
mod process;
mod relay;
mod report;
mod subject;
mod targets;
mod wire;

use std::env;
use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;

use tokio::time::Instant;

use crate::options::{Options, SystemKind, USAGE};
use crate::parts::{PARTS, Part};
use crate::relay::LoadInterleaver;
use crate::report::{Figure, Report};

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1).peekable();
    let result = if arguments.next_if_eq("serve-limit").is_some() {
        serve_baseline(arguments.next())
    } else if arguments.next_if_eq("serve-sites").is_some() {
        parts::fleet::serve_sites(arguments)
    } else {
        match Options::parse(arguments).and_then(select_parts) {
            Ok((options, parts)) => run_parts_and_report(&options, &parts),
            Err(error) => {
                eprintln!("{error}\n{USAGE}");
                PARTS.iter().for_each(|part| eprintln!("  {:12} {}", part.name, part.about));
                return ExitCode::from(2);
            }
        }
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::from(2)
        }
    }
}

/// Runs the baseline server process.
fn serve_baseline(address: Option<String>) -> io::Result<bool> {
    let address: Option<Ipv4Addr> = address.and_then(|text| text.parse().ok());
    limit::serve(address.ok_or_else(|| io::Error::other("serve-limit needs an address"))?)?;
    Ok(true)
}

/// Selects the requested parts. A group name such as `churn` selects all `churn-*` parts. The default is all parts that
/// are not long-running.
fn select_parts(options: Options) -> Result<(Options, Vec<&'static Part>), String> {
    let find = |name: &String| {
        let in_group = |part: &&Part| part.name.split_once('-').is_some_and(|(group, _)| group == name);
        let found: Vec<&Part> = match PARTS.iter().find(|part| part.name == name) {
            Some(part) => vec![part],
            None => PARTS.iter().filter(in_group).collect(),
        };
        if found.is_empty() { Err(format!("no part is called {name:?}")) } else { Ok(found) }
    };
    let parts = if options.parts.is_empty() {
        PARTS.iter().filter(|part| !part.long).collect()
    } else {
        options.parts.iter().map(find).collect::<Result<Vec<_>, _>>()?.concat()
    };
    Ok((options, parts))
}

fn run_parts_and_report(options: &Options, parts: &[&Part]) -> io::Result<bool> {
    process::raise_open_file_limit()?;
    let mut report = Report::default();
    let mut printed = 0;
    for part in parts {
        println!("\n## {}: {}", part.name, part.about);
        let begun = Instant::now();
        run_part_rounds(options, part, &mut report)?;
        printed = report.print_from(printed);
        println!("\n({} s)", begun.elapsed().as_secs());
    }
    Ok(targets::print(&report))
}

/// Runs all rounds of one part. Any failure aborts the benchmark, because a partial comparison is useless.
fn run_part_rounds(options: &Options, part: &Part, report: &mut Report) -> io::Result<()> {
    let rounds = if part.long { 1 } else { options.rounds };
    let wanted = |kind: &&SystemKind| options.only.is_none_or(|only| only == **kind);
    let mut turns: Vec<SystemKind> = Vec::new();
    for _ in 0..rounds {
        turns.extend(part.kinds.iter().filter(wanted));
    }
    let options = Options {
        relay: Arc::new(LoadInterleaver::of(if part.together { turns.len() } else { 1 })),
        ..options.clone()
    };
    let turn = |kind| {
        let figures = (part.turn)(&options, kind);
        figures.map_err(|error| io::Error::other(format!("{}, {kind:?}: {error}", part.name)))
    };
    let done: Vec<(SystemKind, io::Result<Vec<Figure>>)> = if part.together {
        thread::scope(|scope| {
            let turn = &turn;
            let running: Vec<_> = turns.into_iter().map(|kind| (kind, scope.spawn(move || turn(kind)))).collect();
            let join = |(kind, thread): (SystemKind, thread::ScopedJoinHandle<'_, _>)| {
                (kind, thread.join().unwrap_or_else(|_| Err(io::Error::other("a turn panicked"))))
            };
            running.into_iter().map(join).collect()
        })
    } else {
        turns.into_iter().map(|kind| (kind, turn(kind))).collect()
    };
    for (kind, figures) in done {
        figures?.into_iter().for_each(|figure| report.add(kind, figure));
    }
    Ok(())
}
