//! The benchmarks ("parts"), one file per scenario. A "turn" of a part measures one system once.

pub mod backup;
pub mod catalog;
pub mod checks;
pub mod churn;
pub mod clients;
pub mod cluster;
pub mod deployment;
pub mod dns;
pub mod failover;
pub mod federation;
pub mod federation_scale;
pub mod fleet;
pub mod idle;
pub mod instructions;
pub mod key;
pub mod mesh;
pub mod mesh_http;
pub mod ping;
pub mod plugin;
pub mod pool;
pub mod register;
pub mod restart;
pub mod script;
pub mod sites;
pub mod size;
pub mod snapshot;
pub mod soak;
pub mod start;
pub mod streams;
pub mod template;
pub mod template_engine;
pub mod tls;
pub mod token;
pub mod watch;

use std::io;

use crate::options::{LictorBuild, Options, SystemKind};
use crate::report::Figure;

/// A benchmark.
pub struct BenchmarkPart {
    /// The name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The reference systems to measure in addition to lictor and the baseline.
    pub peers: &'static [SystemKind],
    /// The build of lictor to measure.
    pub build: LictorBuild,
    /// Whether the benchmark runs once for each fleet size given in the `--sites` flag.
    pub per_fleet_size: bool,
    /// Whether all runs of the benchmark start at the same time, each on its own thread. There is one run for each
    /// system under test (such as lictor or Consul) and each repetition.
    ///
    /// This suits benchmarks that measure idle processes. It also suits benchmarks in which all processes stay up, but
    /// only one is under load at a time.
    pub together: bool,
    /// Whether the part is long-running. Such a part runs only if named, and by default for one round.
    pub long: bool,
    /// The function that runs the benchmark once on one system, and returns the measurements.
    pub turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
}

const NO_REFERENCE_SYSTEMS: &[SystemKind] = &[];
const ONLY_CONSUL: &[SystemKind] = &[SystemKind::Consul];
const CONSUL_AND_MINIMAL_PROGRAM: &[SystemKind] = &[SystemKind::Consul, SystemKind::Limit];
const CONSUL_AND_ETCD: &[SystemKind] = &[SystemKind::Consul, SystemKind::Etcd];
const ALL_REFERENCE_SYSTEMS: &[SystemKind] = &[SystemKind::Consul, SystemKind::Etcd, SystemKind::Limit];

const fn define_benchmark(
    name: &'static str,
    about: &'static str,
    peers: &'static [SystemKind],
    turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
) -> BenchmarkPart {
    BenchmarkPart {
        name,
        about,
        peers,
        build: LictorBuild::Full,
        per_fleet_size: false,
        together: false,
        long: false,
        turn,
    }
}

/// All parts, in the order in which they run.
pub const PARTS: &[BenchmarkPart] = &[
    define_benchmark(
        "instructions",
        "instructions per request, one client; needs valgrind",
        NO_REFERENCE_SYSTEMS,
        instructions::measure_instructions,
    ),
    define_benchmark("put", "durable writes of 100 bytes, 64 clients", ALL_REFERENCE_SYSTEMS, key::measure_kv_writes),
    BenchmarkPart {
        together: true,
        ..define_benchmark(
            "lone-put",
            "durable writes of 100 bytes, one client; with the profile for small hosts, too",
            ALL_REFERENCE_SYSTEMS,
            key::measure_single_client_writes,
        )
    },
    define_benchmark(
        "get",
        "reads of 100 bytes, 64 clients",
        ALL_REFERENCE_SYSTEMS,
        key::measure_default_consistency_reads,
    ),
    define_benchmark("stale", "the same with ?stale", ALL_REFERENCE_SYSTEMS, key::measure_stale_reads),
    define_benchmark(
        "token",
        "reads by 1 000 tokens, and without access control",
        ONLY_CONSUL,
        token::measure_reads_with_tokens,
    ),
    define_benchmark(
        "health",
        "health/service of 50 instances, 64 clients",
        ONLY_CONSUL,
        catalog::measure_health_reads,
    ),
    define_benchmark(
        "services",
        "catalog/services of 200 services, 64 clients",
        ONLY_CONSUL,
        catalog::measure_service_list_reads,
    ),
    define_benchmark("register", "catalog/register, 64 clients", ONLY_CONSUL, register::measure_registrations),
    define_benchmark(
        "dns",
        "A and SRV with 3 and 50 instances, 64 clients",
        CONSUL_AND_MINIMAL_PROGRAM,
        dns::measure_dns_queries,
    ),
    define_benchmark(
        "start",
        "-dev to a leader; a new durable server to its first write",
        ONLY_CONSUL,
        start::measure_startup,
    ),
    define_benchmark(
        "restart",
        "a durable server with 100 000 keys of 100 bytes",
        ONLY_CONSUL,
        restart::measure_restart,
    ),
    define_benchmark(
        "snapshot",
        "100 000 keys of 100 bytes saved and restored",
        ONLY_CONSUL,
        snapshot::measure_snapshot,
    ),
    BenchmarkPart {
        together: true,
        ..define_benchmark("idle", "sixty seconds of nothing, all at once", ONLY_CONSUL, idle::measure_idle_server)
    },
    BenchmarkPart {
        together: true,
        build: LictorBuild::Edge,
        ..define_benchmark(
            "edge-idle",
            "an idle server with the binary in EDGE",
            NO_REFERENCE_SYSTEMS,
            idle::measure_idle_edge_server,
        )
    },
    BenchmarkPart {
        build: LictorBuild::ArmEdge,
        ..define_benchmark(
            "edge-size",
            "the size of the binary in ARM_EDGE",
            NO_REFERENCE_SYSTEMS,
            size::measure_binary_size,
        )
    },
    define_benchmark(
        "watch",
        "10 000 blocking queries, on one key and on as many keys",
        CONSUL_AND_MINIMAL_PROGRAM,
        watch::measure_watchers,
    ),
    define_benchmark(
        "streams",
        "10 000 or --followers N of one prefix: events here, blocking queries in Consul",
        ONLY_CONSUL,
        streams::measure_subscribers,
    ),
    define_benchmark(
        "cluster-put",
        "durable writes on three servers, 64 clients and one",
        ALL_REFERENCE_SYSTEMS,
        cluster::measure_cluster_writes,
    ),
    define_benchmark(
        "tls",
        "the same without TLS and with it, certificates on both sides",
        ONLY_CONSUL,
        tls::measure_tls_writes,
    ),
    define_benchmark(
        "cluster-get",
        "reads through a follower and through a client agent, 64 clients",
        CONSUL_AND_ETCD,
        cluster::measure_cluster_reads,
    ),
    BenchmarkPart {
        build: LictorBuild::Edge,
        ..define_benchmark(
            "deployment",
            "three secured servers and a client agent, with the binary in EDGE",
            ONLY_CONSUL,
            deployment::measure_deployment,
        )
    },
    define_benchmark(
        "plugin",
        "checks that do nothing, 100 a second: plugins here, scripts in Consul",
        ONLY_CONSUL,
        plugin::measure_plugins,
    ),
    define_benchmark(
        "ping",
        "500 ping checks every 10 s: the plugin here, check_ping in Consul",
        ONLY_CONSUL,
        ping::measure_ping_checks,
    ),
    define_benchmark("checks", "the CPU time of each type of check", ONLY_CONSUL, checks::measure_check_cost),
    define_benchmark("outage", "5,000 checks, of which 80% begin to hang", ONLY_CONSUL, checks::measure_outage),
    define_benchmark("script", "100 JavaScript checks every 10 s", NO_REFERENCE_SYSTEMS, script::measure_script_checks),
    define_benchmark(
        "proxies",
        "16 clients through two proxies of the service mesh",
        ONLY_CONSUL,
        mesh::measure_proxy_processes,
    ),
    define_benchmark(
        "sidecars",
        "ten proxies that the agent runs itself",
        NO_REFERENCE_SYSTEMS,
        mesh::measure_sidecar_memory,
    ),
    define_benchmark(
        "mesh-http",
        "routed HTTP with mTLS, 32 clients, beside HAProxy",
        NO_REFERENCE_SYSTEMS,
        mesh_http::measure_routed_http,
    ),
    define_benchmark(
        "template",
        "1 000 templates over 10 000 keys, rendered by the agent",
        NO_REFERENCE_SYSTEMS,
        template::measure_templates,
    ),
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "templates",
            "the template engine and the renderer plugins; the column Consul is consul-template",
            ONLY_CONSUL,
            template_engine::measure_engine,
        )
    },
    define_benchmark("failover", "kill -9 of the leader of three servers", ONLY_CONSUL, failover::measure_failover),
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "churn-reads",
            "reads that follow a write, at two catalog sizes",
            ONLY_CONSUL,
            churn::reads::measure_reads_after_writes,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "churn-deploy",
            "50 changes per second, watched through client agents",
            ONLY_CONSUL,
            churn::deployment::measure_rolling_deployment,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "churn-edge",
            "DNS on one thread while the catalog is listed",
            NO_REFERENCE_SYSTEMS,
            churn::edge::measure_edge_dns_latency,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "clients",
            "5 000 client agents with sessions and watches, through a change of leader",
            NO_REFERENCE_SYSTEMS,
            clients::measure_many_clients,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark("pool", "a pool of three servers and 97 clients, idle", ONLY_CONSUL, pool::measure_idle_pool)
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "sites",
            "reads from another datacenter over a lossy link; needs root",
            ONLY_CONSUL,
            sites::measure_remote_reads,
        )
    },
    BenchmarkPart {
        long: true,
        together: true,
        ..define_benchmark(
            "federation-loss",
            "a remote server or datacenter loses power; needs root",
            ONLY_CONSUL,
            federation::measure_outages,
        )
    },
    BenchmarkPart {
        long: true,
        together: true,
        ..define_benchmark(
            "federation-idle",
            "the WAN traffic of an idle secondary; needs root",
            ONLY_CONSUL,
            federation::measure_idle_traffic,
        )
    },
    BenchmarkPart {
        long: true,
        together: true,
        ..define_benchmark(
            "federation-scale",
            "what a restart or an absence costs each of many datacenters; needs root",
            ONLY_CONSUL,
            federation_scale::measure,
        )
    },
    BenchmarkPart {
        long: true,
        per_fleet_size: true,
        ..define_benchmark(
            "fleet-hub",
            "one hub server: idle, operated and restarted",
            NO_REFERENCE_SYSTEMS,
            fleet::measure_one_server_hub,
        )
    },
    BenchmarkPart {
        long: true,
        per_fleet_size: true,
        ..define_benchmark(
            "fleet-failover",
            "three hub servers lose their leader",
            NO_REFERENCE_SYSTEMS,
            fleet::measure_three_server_hub,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark(
            "backup",
            "the memory to save and restore 1 GB",
            NO_REFERENCE_SYSTEMS,
            backup::measure_backup_memory,
        )
    },
    BenchmarkPart {
        long: true,
        ..define_benchmark("soak", "full load from 256 connections", NO_REFERENCE_SYSTEMS, soak::run_soak_test)
    },
];
