//! The command-line options and the paths of the binaries under test.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::relay::LoadInterleaver;

/// The usage text, printed for invalid arguments.
pub const USAGE: &str = "usage: bench [--rounds N] [--seconds N] [--soak-seconds N] [--followers N] [--sites N]
             [--nodes N] [--agents N] [--only lictor|consul] [PART...]
  LICTOR=path   the agent built from this tree (default: beside this binary)
  CONSUL=path   the real Consul 1.8.7 (default: where tests/real/get-consul puts it)
  ETCD=path     etcd 3.5 (default: where `tests/real/get-consul --etcd` puts it)
parts:";

/// The minimum for `--nodes`. With fewer nodes, the small catalog would have too few instances for a full DNS answer.
const NODES_MIN: u64 = 100;

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SystemKind {
    /// The agent built from this tree.
    Lictor,
    /// The real Consul 1.8.7.
    Consul,
    /// A minimal baseline for this machine: a hyper server, a UDP echo server or an fsync loop.
    Limit,
    /// etcd 3.5, for the operations that are comparable.
    Etcd,
}

/// The benchmark options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The path of the agent built from this tree.
    pub lictor: PathBuf,
    /// The path of the real Consul.
    pub consul: PathBuf,
    /// The path of etcd.
    pub etcd: PathBuf,
    /// The number of runs of each part against each system.
    pub rounds: usize,
    /// The duration of the measurement, after the warm-up.
    pub length: Duration,
    /// The duration of the warm-up.
    pub warm_up: Duration,
    /// The duration of the soak test.
    pub soak: Duration,
    /// The number of connections that watch a prefix.
    pub followers: usize,
    /// The number of sites that connect to the hub.
    pub sites: usize,
    /// The number of nodes in the large catalog of the churn benchmarks.
    pub nodes: u64,
    /// The number of client agents that watch a deployment.
    pub agents: usize,
    /// Restricts the run to this agent, without baselines.
    pub only: Option<SystemKind>,
    /// The names of the parts to run. If empty, all parts that are not long-running are run.
    pub parts: Vec<String>,
    /// The coordinator of interleaved loads.
    pub relay: Arc<LoadInterleaver>,
}

impl Options {
    /// Parses the arguments that follow the program name.
    ///
    /// # Errors
    /// A flag is unknown, or a value is missing or invalid.
    pub fn parse(arguments: impl Iterator<Item = String>) -> Result<Options, String> {
        let mut options = Options::defaults()?;
        let mut arguments = arguments;
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or(format!("{argument} needs a value"));
            match argument.as_str() {
                "--rounds" => options.rounds = parse_positive_integer(&value()?)? as usize,
                "--seconds" => options.length = Duration::from_secs(parse_positive_integer(&value()?)?),
                "--soak-seconds" => options.soak = Duration::from_secs(parse_positive_integer(&value()?)?),
                "--followers" => options.followers = parse_positive_integer(&value()?)? as usize,
                "--sites" => options.sites = parse_positive_integer(&value()?)? as usize,
                "--nodes" => options.nodes = parse_positive_integer(&value()?)?.max(NODES_MIN),
                "--agents" => options.agents = parse_positive_integer(&value()?)? as usize,
                "--only" => options.only = Some(parse_system_kind(&value()?)?),
                flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}")),
                name => options.parts.push(name.to_owned()),
            }
        }
        Ok(options)
    }

    fn defaults() -> Result<Options, String> {
        let own = env::current_exe().map_err(|error| format!("this binary has no path: {error}"))?;
        let cache = |binary: &str| {
            let home = PathBuf::from(env::var_os("HOME").unwrap_or_default());
            let cache = env::var_os("PEERS_CACHE").map_or(home.join(".cache/lictor-peers"), PathBuf::from);
            cache.join(binary)
        };
        Ok(Options {
            lictor: env::var_os("LICTOR").map_or(own.with_file_name("lictor"), PathBuf::from),
            consul: env::var_os("CONSUL").map_or_else(|| cache("consul/usr/bin/consul"), PathBuf::from),
            etcd: env::var_os("ETCD").map_or_else(|| cache("etcd-server/usr/bin/etcd"), PathBuf::from),
            rounds: 3,
            length: Duration::from_secs(3),
            warm_up: Duration::from_secs(1),
            soak: Duration::from_secs(600),
            followers: 10_000,
            sites: 5_000,
            nodes: 5_000,
            agents: 50,
            only: None,
            parts: Vec::new(),
            relay: Arc::new(LoadInterleaver::of(1)),
        })
    }
}

fn parse_positive_integer(text: &str) -> Result<u64, String> {
    text.parse().ok().filter(|number| *number > 0).ok_or(format!("{text:?} is not a whole number above zero"))
}

fn parse_system_kind(text: &str) -> Result<SystemKind, String> {
    match text {
        "lictor" => Ok(SystemKind::Lictor),
        "consul" => Ok(SystemKind::Consul),
        _ => Err(format!("{text:?} is neither lictor nor consul")),
    }
}
