//! The benchmarks ("parts"), one file per scenario. A "turn" of a part measures one system once.

pub mod backup;
pub mod catalog;
pub mod churn;
pub mod cluster;
pub mod dns;
pub mod failover;
pub mod fleet;
pub mod idle;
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
pub mod tls;
pub mod token;
pub mod watch;

use std::io;

use crate::options::{Build, Options, SystemKind};
use crate::report::Figure;

/// A benchmark.
pub struct Part {
    /// The name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The systems to measure in addition to lictor and the baseline.
    pub peers: &'static [SystemKind],
    /// The build of lictor to measure.
    pub build: Build,
    /// Whether the part runs once for each size in `--sites`.
    pub per_fleet_size: bool,
    /// Whether all turns run concurrently. Used for idle processes and interleaved loads.
    pub together: bool,
    /// Whether the part is long-running. Such a part runs only if named, and by default for one round.
    pub long: bool,
    /// Measures one system once.
    pub turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
}

const NO_PEERS: &[SystemKind] = &[];
const CONSUL: &[SystemKind] = &[SystemKind::Consul];
const CONSUL_AND_LIMIT: &[SystemKind] = &[SystemKind::Consul, SystemKind::Limit];
const CONSUL_AND_ETCD: &[SystemKind] = &[SystemKind::Consul, SystemKind::Etcd];
const ALL_PEERS: &[SystemKind] = &[SystemKind::Consul, SystemKind::Etcd, SystemKind::Limit];

const fn part(
    name: &'static str,
    about: &'static str,
    peers: &'static [SystemKind],
    turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
) -> Part {
    Part { name, about, peers, build: Build::Full, per_fleet_size: false, together: false, long: false, turn }
}

/// All parts, in the order in which they run.
pub const PARTS: &[Part] = &[
    part("put", "durable writes of 100 bytes, 64 clients", ALL_PEERS, key::measure_kv_writes),
    Part {
        together: true,
        ..part(
            "lone-put",
            "durable writes of 100 bytes, one client; with the profile for small hosts, too",
            ALL_PEERS,
            key::measure_single_client_writes,
        )
    },
    part("get", "reads of 100 bytes, 64 clients", ALL_PEERS, key::measure_default_reads),
    part("stale", "the same with ?stale", ALL_PEERS, key::measure_stale_reads),
    part("token", "reads by 1 000 tokens, and without access control", CONSUL, token::measure_reads_with_tokens),
    part("health", "health/service of 50 instances, 64 clients", CONSUL, catalog::measure_health_reads),
    part("services", "catalog/services of 200 services, 64 clients", CONSUL, catalog::measure_service_list_reads),
    part("register", "catalog/register, 64 clients", CONSUL, register::measure_registrations),
    part("dns", "A and SRV with 3 and 50 instances, 64 clients", CONSUL_AND_LIMIT, dns::measure_dns_queries),
    part("start", "-dev to a leader; a new durable server to its first write", CONSUL, start::measure_startup),
    part("restart", "a durable server with 100 000 keys of 100 bytes", CONSUL, restart::measure_restart),
    part("snapshot", "100 000 keys of 100 bytes saved and restored", CONSUL, snapshot::measure_snapshot),
    Part { together: true, ..part("idle", "sixty seconds of nothing, all at once", CONSUL, idle::measure_idle_server) },
    Part {
        together: true,
        build: Build::Edge,
        ..part("edge-idle", "an idle server with the binary in EDGE", NO_PEERS, idle::measure_idle_edge_server)
    },
    Part {
        build: Build::ArmEdge,
        ..part("edge-size", "the size of the binary in ARM_EDGE", NO_PEERS, size::measure_binary_size)
    },
    part("watch", "10 000 blocking queries, on one key and on as many keys", CONSUL_AND_LIMIT, watch::measure_watchers),
    part(
        "streams",
        "10 000 or --followers N of one prefix: events here, blocking queries in Consul",
        CONSUL,
        streams::measure_subscribers,
    ),
    part(
        "cluster-put",
        "durable writes on three servers, 64 clients and one",
        ALL_PEERS,
        cluster::measure_cluster_writes,
    ),
    part("tls", "the same without TLS and with it, certificates on both sides", CONSUL, tls::measure_tls_writes),
    part(
        "cluster-get",
        "reads through a follower and through a client agent, 64 clients",
        CONSUL_AND_ETCD,
        cluster::measure_cluster_reads,
    ),
    part(
        "plugin",
        "checks that do nothing, 100 a second: plugins here, scripts in Consul",
        CONSUL,
        plugin::measure_plugins,
    ),
    part(
        "ping",
        "500 ping checks every 10 s: the plugin here, check_ping in Consul",
        CONSUL,
        ping::measure_ping_checks,
    ),
    part("script", "100 JavaScript checks every 10 s", NO_PEERS, script::measure_script_checks),
    part("proxies", "16 clients through two proxies of the service mesh", CONSUL, mesh::measure_proxy_processes),
    part("sidecars", "ten proxies that the agent runs itself", NO_PEERS, mesh::measure_sidecar_memory),
    part("mesh-http", "routed HTTP with mTLS, 32 clients, beside HAProxy", NO_PEERS, mesh_http::measure_routed_http),
    part("template", "1 000 templates over 10 000 keys, rendered by the agent", NO_PEERS, template::measure_templates),
    part("failover", "kill -9 of the leader of three servers", CONSUL, failover::measure_failover),
    Part {
        long: true,
        ..part(
            "churn-reads",
            "reads that follow a write, at two catalog sizes",
            CONSUL,
            churn::reads::measure_reads_after_writes,
        )
    },
    Part {
        long: true,
        ..part(
            "churn-deploy",
            "50 changes per second, watched through client agents",
            CONSUL,
            churn::deployment::measure_rolling_deployment,
        )
    },
    Part {
        long: true,
        ..part(
            "churn-edge",
            "DNS on one thread while the catalog is listed",
            NO_PEERS,
            churn::edge::measure_edge_dns_latency,
        )
    },
    Part {
        long: true,
        ..part("pool", "a pool of three servers and 97 clients, idle", CONSUL, pool::measure_idle_pool)
    },
    Part {
        long: true,
        ..part(
            "sites",
            "reads from another datacenter over a lossy link; needs root",
            CONSUL,
            sites::measure_remote_reads,
        )
    },
    Part {
        long: true,
        per_fleet_size: true,
        ..part("fleet-hub", "one hub server: idle, operated and restarted", NO_PEERS, fleet::measure_one_server_hub)
    },
    Part {
        long: true,
        per_fleet_size: true,
        ..part("fleet-failover", "three hub servers lose their leader", NO_PEERS, fleet::measure_three_server_hub)
    },
    Part {
        long: true,
        ..part("backup", "the memory to save and restore 1 GB", NO_PEERS, backup::measure_backup_memory)
    },
    Part { long: true, ..part("soak", "full load from 256 connections", NO_PEERS, soak::soak) },
];
