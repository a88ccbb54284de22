//! Benchmarks lictor against the real Consul, etcd, an earlier lictor (the "baseline") and the limits of this machine.
//!
//! Runs the benchmarks ("parts") named on the command line. Each part runs for several rounds. In each round, every
//! system under test runs once. Each of these runs is called a "turn", and uses a fresh process and data directory.
//! Turns run one after another, or concurrently if the part sets `together`. The program prints a table for each part.
//! At the end, the program lists the performance targets that were met or missed, and any regressions. Start with this
//! crate's README.md, then read `benchmarks/`, which has one file per part.

mod baseline_programs;
mod benchmarks;
mod caller;
mod cluster;
mod dns;
mod etcd;
mod histogram;
mod http;
mod load;
mod options;
mod process;
mod process_under_test;
mod regressions;
mod relay;
mod report;
mod scaling;
mod targets;
mod wan_link;
mod watcher_pool;
mod wire;

use std::env;
use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;

use tokio::time::Instant;

use crate::benchmarks::{BenchmarkPart, PARTS};
use crate::options::{Options, SystemKind, USAGE};
use crate::relay::LoadScheduler;
use crate::report::{Figure, Report};

fn main() -> ExitCode {
    let mut arguments = env::args().skip(1).peekable();
    let result = if arguments.next_if_eq("serve-limit").is_some() {
        run_minimal_server(arguments.next())
    } else if arguments.next_if_eq("serve-sites").is_some() {
        benchmarks::fleet::serve_sites(arguments)
    } else {
        match Options::parse(arguments).and_then(select_parts) {
            Ok((options, parts)) => run_parts_and_report(&options, &parts),
            Err(error) => {
                eprintln!("{error}\n{USAGE}");
                PARTS.iter().for_each(|part| eprintln!("  {:14} {}", part.name, part.about));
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

/// Runs a server that does as little work as possible. Its results are the best that this machine can achieve.
fn run_minimal_server(address: Option<String>) -> io::Result<bool> {
    let address: Option<Ipv4Addr> = address.and_then(|text| text.parse().ok());
    baseline_programs::serve(address.ok_or_else(|| io::Error::other("serve-limit needs an address"))?)?;
    Ok(true)
}

/// Selects the requested parts. A group name such as `churn` selects all `churn-*` parts. The default is all parts that
/// are not long-running.
fn select_parts(options: Options) -> Result<(Options, Vec<&'static BenchmarkPart>), String> {
    let find = |name: &String| {
        let in_group = |part: &&BenchmarkPart| part.name.split_once('-').is_some_and(|(group, _)| group == name);
        let found: Vec<&BenchmarkPart> = match PARTS.iter().find(|part| part.name == name) {
            Some(part) => vec![part],
            None => PARTS.iter().filter(in_group).collect(),
        };
        if found.is_empty() { Err(format!("no part is called {name:?}")) } else { Ok(found) }
    };
    let mut parts: Vec<&BenchmarkPart> = if options.parts.is_empty() && !options.is_release {
        PARTS.iter().filter(|part| !part.long).collect()
    } else {
        options.parts.iter().map(find).collect::<Result<Vec<_>, _>>()?.concat()
    };
    if options.is_release {
        parts.retain(|part| !targets::is_required_for_release(part.name));
        parts.extend(PARTS.iter().filter(|part| targets::is_required_for_release(part.name)));
    }
    Ok((options, parts))
}

/// Runs the benchmarks in `parts`, and prints all tables. If one run of a benchmark on one system fails, the other runs
/// still take place, and the error is returned at the end.
fn run_parts_and_report(options: &Options, parts: &[&BenchmarkPart]) -> io::Result<bool> {
    process::raise_open_file_limit()?;
    let mut report = Report::default();
    let mut printed = 0;
    let mut failures = Vec::new();
    for part in parts {
        let sizes: Vec<Option<usize>> =
            if part.per_fleet_size { options.fleet_sizes.iter().copied().map(Some).collect() } else { vec![None] };
        for sites in sizes {
            println!("\n## {}: {}", part.name, part.about);
            let begun = Instant::now();
            for (kind, figures) in run_all_rounds(&Options { sites: sites.unwrap_or(0), ..options.clone() }, part) {
                match figures {
                    Ok(figures) => figures.into_iter().for_each(|figure| report.add(kind, sites, figure)),
                    Err(error) => failures.push(format!("{}, {kind:?}: {error}", part.name)),
                }
            }
            printed = report.print_rows_from_index(printed);
            println!("\n({} s)", begun.elapsed().as_secs());
        }
    }
    let names: Vec<&str> = parts.iter().map(|part| part.name).collect();
    let passed = [
        scaling::print(&report),
        targets::print_and_check(&report, &names, options.is_release),
        regressions::print_and_check(&report),
    ];
    match failures.is_empty() {
        true => Ok(!passed.contains(&false)),
        false => Err(io::Error::other(format!("the tables lack these failed turns:\n{}", failures.join("\n")))),
    }
}

/// Runs all rounds of one benchmark part, and returns one result for each system in each round.
fn run_all_rounds(options: &Options, part: &BenchmarkPart) -> Vec<(SystemKind, io::Result<Vec<Figure>>)> {
    let rounds = if part.long { options.long_rounds } else { options.rounds };
    let kinds = [SystemKind::Lictor, SystemKind::Baseline].into_iter().chain(part.peers.iter().copied());
    let round: Vec<(SystemKind, Options)> =
        kinds.filter_map(|kind| Some((kind, options.for_system(kind, part.build)?))).collect();
    let turns: Vec<&(SystemKind, Options)> = (0..rounds).flat_map(|_| &round).collect();
    let relay = Arc::new(LoadScheduler::new(if part.together { turns.len() } else { 1 }));
    let run_turn = |kind: SystemKind, options: &Options| {
        let options = Options { relay: Arc::clone(&relay), ..options.clone() };
        (part.turn)(&options, kind.treat_baseline_as_lictor())
            .inspect_err(|error| eprintln!("{kind:?} failed: {error}"))
    };
    if !part.together {
        return turns.into_iter().map(|(kind, options)| (*kind, run_turn(*kind, options))).collect();
    }
    thread::scope(|scope| {
        let run_turn = &run_turn;
        let running: Vec<_> =
            turns.into_iter().map(|(kind, options)| (*kind, scope.spawn(move || run_turn(*kind, options)))).collect();
        let panicked = |_| Err(io::Error::other("a turn panicked"));
        running.into_iter().map(|(kind, thread)| (kind, thread.join().unwrap_or_else(panicked))).collect()
    })
}
