//! The command-line options and the paths of the binaries under test.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::relay::LoadScheduler;

/// The usage text, printed for invalid arguments.
pub const USAGE: &str = "usage: bench [--rounds N] [--long-rounds N] [--seconds N] [--soak-seconds N] [--followers N]
             [--sites N[,N...]] [--nodes N] [--agents N] [--datacenters N]
             [--only lictor|consul] [release] [PART...]
  LICTOR=path     the agent built from this tree (default: beside this binary)
  EDGE=path       its `edge` binary for this machine
  ARM_EDGE=path   its `edge` binary for aarch64
  BASELINE=path   an earlier lictor to compare with; also BASELINE_EDGE and BASELINE_ARM_EDGE
  CONSUL=path     the real Consul 1.8.7 (default: where tests/real/get-consul puts it)
  ETCD=path       etcd 3.5 (default: where `tests/real/get-consul --etcd` puts it)
  VAULT=path      Vault, whose agent embeds consul-template (default: in PATH)
`release` selects the parts of the release targets. Parts:";

/// The command-line name that selects the benchmarks for the performance targets that a release must meet.
const RELEASE_BENCHMARKS_ARGUMENT: &str = "release";

/// The default number of sites.
pub const SITES_DEFAULT: usize = 5_000;
/// The fleet size, in sites, at which a release must meet its performance targets.
pub const RELEASE_BENCHMARK_SITES: usize = 20_000;

/// The minimum for `--nodes`. With fewer nodes, the small catalog would have too few instances for a full DNS answer.
const NODES_MIN: u64 = 100;

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SystemKind {
    /// The agent built from this tree.
    Lictor,
    /// An earlier version of lictor. A benchmark function never receives this variant. Instead, it receives
    /// [`SystemKind::Lictor`] and the path of the earlier binary.
    Baseline,
    /// The real Consul 1.8.7.
    Consul,
    /// A minimal program that shows this machine's performance limit: a hyper server, a UDP echo server or an fsync
    /// loop.
    Limit,
    /// etcd 3.5, for the operations that are comparable.
    Etcd,
}

impl SystemKind {
    /// Replaces `Baseline`, the earlier version of lictor, with `Lictor`. Other kinds stay unchanged. A benchmark can
    /// then treat both versions alike.
    pub fn treat_baseline_as_lictor(self) -> SystemKind {
        if self == SystemKind::Baseline { SystemKind::Lictor } else { self }
    }
}

/// The build of lictor that a benchmark measures.
#[derive(Clone, Copy, Debug)]
pub enum LictorBuild {
    /// The `full` binary.
    Full,
    /// The `edge` binary for this machine.
    Edge,
    /// The `edge` binary for aarch64.
    ArmEdge,
}

/// The benchmark options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The path of the lictor binary that the current benchmark run measures.
    pub lictor: PathBuf,
    /// Whether the `lictor` binary is the baseline, which may lack newer features.
    pub is_baseline: bool,
    /// The path of the real Consul.
    pub consul: PathBuf,
    /// The path of etcd.
    pub etcd: PathBuf,
    /// The path of Vault.
    pub vault: PathBuf,
    /// The number of runs of each part against each system.
    pub rounds: usize,
    /// Like `rounds`, for the benchmarks that are marked as `long`.
    pub long_rounds: usize,
    /// The duration of the measurement, after the warm-up.
    pub length: Duration,
    /// The duration of the warm-up.
    pub warm_up: Duration,
    /// The duration of the soak test.
    pub soak: Duration,
    /// The number of subscribers to one key prefix (`--followers`). Each has its own connection.
    pub subscribers: usize,
    /// The number of sites that connect to the hub in the current benchmark run.
    pub sites: usize,
    /// The fleet sizes, in sites. Each fleet benchmark runs once for each size.
    pub fleet_sizes: Vec<usize>,
    /// The number of nodes in the large catalog of the churn benchmarks.
    pub nodes: u64,
    /// The number of client agents that watch the service in the rolling deployment benchmark.
    pub agents: usize,
    /// The size of the large federation.
    pub datacenters: usize,
    /// If set, only this system is measured. `Lictor` also selects the baseline, which is the earlier version of
    /// lictor.
    pub only: Option<SystemKind>,
    /// Whether to run the benchmarks for the performance targets that a release must meet.
    pub is_release: bool,
    /// The names of the benchmarks to run, in addition to any that `is_release` selects.
    pub parts: Vec<String>,
    /// Makes concurrent benchmark runs take turns generating load.
    pub relay: Arc<LoadScheduler>,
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
                "--long-rounds" => options.long_rounds = parse_positive_integer(&value()?)? as usize,
                "--seconds" => options.length = Duration::from_secs(parse_positive_integer(&value()?)?),
                "--soak-seconds" => options.soak = Duration::from_secs(parse_positive_integer(&value()?)?),
                "--followers" => options.subscribers = parse_positive_integer(&value()?)? as usize,
                "--sites" => options.fleet_sizes = parse_fleet_sizes(&value()?)?,
                "--nodes" => options.nodes = parse_positive_integer(&value()?)?.max(NODES_MIN),
                "--agents" => options.agents = parse_positive_integer(&value()?)? as usize,
                "--datacenters" => options.datacenters = parse_positive_integer(&value()?)?.clamp(3, 100) as usize,
                "--only" => options.only = Some(parse_system_kind(&value()?)?),
                flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}")),
                RELEASE_BENCHMARKS_ARGUMENT => options.is_release = true,
                name => options.parts.push(name.to_owned()),
            }
        }
        if options.fleet_sizes.is_empty() {
            options.fleet_sizes.push(if options.is_release { RELEASE_BENCHMARK_SITES } else { SITES_DEFAULT });
        }
        Ok(options)
    }

    /// Returns the options for one benchmark run on the system `kind`, or `None` if that system is excluded or has no
    /// binary.
    pub fn for_system(&self, kind: SystemKind, build: LictorBuild) -> Option<Options> {
        let is_baseline = kind == SystemKind::Baseline;
        if self.only.is_some_and(|only| only != kind.treat_baseline_as_lictor()) {
            return None;
        }
        let path_in = |variable: &str| env::var_os(variable).filter(|path| !path.is_empty()).map(PathBuf::from);
        let lictor = match (kind, build) {
            (SystemKind::Lictor, LictorBuild::Edge) => path_in("EDGE")?,
            (SystemKind::Lictor, LictorBuild::ArmEdge) => path_in("ARM_EDGE")?,
            (SystemKind::Baseline, LictorBuild::Full) => path_in("BASELINE")?,
            (SystemKind::Baseline, LictorBuild::Edge) => path_in("BASELINE_EDGE")?,
            (SystemKind::Baseline, LictorBuild::ArmEdge) => path_in("BASELINE_ARM_EDGE")?,
            (SystemKind::Consul, _) if is_absent(&self.consul) => return None,
            (SystemKind::Etcd, _) if is_absent(&self.etcd) => return None,
            (SystemKind::Lictor | SystemKind::Consul | SystemKind::Etcd | SystemKind::Limit, _) => self.lictor.clone(),
        };
        Some(Options { lictor, is_baseline, ..self.clone() })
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
            vault: env::var_os("VAULT").map_or_else(|| "vault".into(), PathBuf::from),
            is_baseline: false,
            rounds: 3,
            long_rounds: 1,
            length: Duration::from_secs(3),
            warm_up: Duration::from_secs(1),
            soak: Duration::from_secs(600),
            subscribers: 10_000,
            sites: SITES_DEFAULT,
            fleet_sizes: Vec::new(),
            nodes: 5_000,
            agents: 50,
            datacenters: 30,
            only: None,
            is_release: false,
            parts: Vec::new(),
            relay: Arc::new(LoadScheduler::new(1)),
        })
    }
}

/// Whether a binary is known to be missing. Returns `false` for a name without a directory, because such a name is
/// looked up in `PATH` later.
fn is_absent(binary: &Path) -> bool {
    binary.components().count() != 1 && !binary.exists()
}

fn parse_fleet_sizes(text: &str) -> Result<Vec<usize>, String> {
    text.split(',').map(|size| parse_positive_integer(size).map(|size| size as usize)).collect()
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
