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
pub mod snapshot;
pub mod soak;
pub mod start;
pub mod streams;
pub mod template;
pub mod tls;
pub mod token;
pub mod watch;

use std::io;

use crate::options::{Options, SystemKind};
use crate::report::Figure;

/// A benchmark.
pub struct Part {
    /// The name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The systems to measure.
    pub kinds: &'static [SystemKind],
    /// Whether all turns run concurrently. Used for idle processes and interleaved loads.
    pub together: bool,
    /// Whether the part is long-running. Such a part runs only if named, and for only one round.
    pub long: bool,
    /// Measures one system once.
    pub turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
}

const LICTOR_AND_CONSUL: &[SystemKind] = &[SystemKind::Lictor, SystemKind::Consul];
const AGENTS_AND_BASELINE: &[SystemKind] = &[SystemKind::Lictor, SystemKind::Consul, SystemKind::Limit];

const AGENTS_AND_ETCD: &[SystemKind] = &[SystemKind::Lictor, SystemKind::Consul, SystemKind::Etcd];

const fn part(
    name: &'static str,
    about: &'static str,
    kinds: &'static [SystemKind],
    turn: fn(&Options, SystemKind) -> io::Result<Vec<Figure>>,
) -> Part {
    Part { name, about, kinds, together: false, long: false, turn }
}

/// All parts, in the order in which they run.
pub const PARTS: &[Part] = &[
    part("put", "durable writes of 100 bytes, 64 clients", AGENTS_AND_BASELINE, key::measure_kv_writes),
    Part {
        together: true,
        ..part(
            "lone-put",
            "durable writes of 100 bytes, one client; with the profile for small hosts, too",
            LICTOR_AND_CONSUL,
            key::measure_single_client_writes,
        )
    },
    part("get", "reads of 100 bytes, 64 clients", AGENTS_AND_BASELINE, key::measure_default_reads),
    part("stale", "the same with ?stale", AGENTS_AND_BASELINE, key::measure_stale_reads),
    part(
        "token",
        "reads by 1 000 tokens, and without access control",
        LICTOR_AND_CONSUL,
        token::measure_reads_with_tokens,
    ),
    part("health", "health/service of 50 instances, 64 clients", LICTOR_AND_CONSUL, catalog::measure_health_reads),
    part(
        "services",
        "catalog/services of 200 services, 64 clients",
        LICTOR_AND_CONSUL,
        catalog::measure_service_list_reads,
    ),
    part("register", "catalog/register, 64 clients", LICTOR_AND_CONSUL, register::measure_registrations),
    part("dns", "A and SRV with 3 and 50 instances, 64 clients", AGENTS_AND_BASELINE, dns::measure_dns_queries),
    part(
        "start",
        "-dev to a leader; a new durable server to its first write",
        LICTOR_AND_CONSUL,
        start::measure_startup,
    ),
    part("restart", "a durable server with 100 000 keys of 100 bytes", LICTOR_AND_CONSUL, restart::measure_restart),
    part("snapshot", "100 000 keys of 100 bytes saved and restored", LICTOR_AND_CONSUL, snapshot::measure_snapshot),
    Part {
        together: true,
        ..part("idle", "sixty seconds of nothing, all at once", LICTOR_AND_CONSUL, idle::measure_idle_server)
    },
    part(
        "watch",
        "10 000 blocking queries, on one key and on as many keys",
        AGENTS_AND_BASELINE,
        watch::measure_watchers,
    ),
    part(
        "streams",
        "10 000 or --followers N of one prefix: events here, blocking queries in Consul",
        LICTOR_AND_CONSUL,
        streams::measure_subscribers,
    ),
    part(
        "cluster-put",
        "durable writes on three servers, 64 clients and one",
        AGENTS_AND_ETCD,
        cluster::measure_cluster_writes,
    ),
    part(
        "tls",
        "the same without TLS and with it, certificates on both sides",
        LICTOR_AND_CONSUL,
        tls::measure_tls_writes,
    ),
    part(
        "cluster-get",
        "reads through a follower and through a client agent, 64 clients",
        LICTOR_AND_CONSUL,
        cluster::measure_cluster_reads,
    ),
    part(
        "plugin",
        "checks that do nothing, 100 a second: plugins here, scripts in Consul",
        LICTOR_AND_CONSUL,
        plugin::measure_plugins,
    ),
    part(
        "ping",
        "500 ping checks every 10 s: the plugin here, check_ping in Consul",
        LICTOR_AND_CONSUL,
        ping::measure_ping_checks,
    ),
    part("script", "100 JavaScript checks every 10 s", &[SystemKind::Lictor], script::measure_script_checks),
    part(
        "proxies",
        "16 clients through two proxies of the service mesh",
        LICTOR_AND_CONSUL,
        mesh::measure_proxy_processes,
    ),
    part("sidecars", "ten proxies that the agent runs itself", &[SystemKind::Lictor], mesh::measure_sidecar_memory),
    part(
        "mesh-http",
        "routed HTTP with mTLS, 32 clients, beside HAProxy",
        &[SystemKind::Lictor],
        mesh_http::measure_routed_http,
    ),
    part(
        "template",
        "1 000 templates over 10 000 keys, rendered by the agent",
        &[SystemKind::Lictor],
        template::measure_templates,
    ),
    part("failover", "kill -9 of the leader of three servers", LICTOR_AND_CONSUL, failover::measure_failover),
    Part {
        long: true,
        ..part(
            "churn-reads",
            "reads that follow a write, at two catalog sizes",
            LICTOR_AND_CONSUL,
            churn::reads::measure_reads_after_writes,
        )
    },
    Part {
        long: true,
        ..part(
            "churn-deploy",
            "50 changes per second, watched through client agents",
            LICTOR_AND_CONSUL,
            churn::deployment::measure_rolling_deployment,
        )
    },
    Part {
        long: true,
        ..part(
            "churn-edge",
            "DNS on one thread while the catalog is listed",
            &[SystemKind::Lictor],
            churn::edge::measure_edge_dns_latency,
        )
    },
    Part {
        long: true,
        ..part("pool", "a pool of three servers and 97 clients, idle", LICTOR_AND_CONSUL, pool::measure_idle_pool)
    },
    Part {
        long: true,
        ..part(
            "sites",
            "reads from another datacenter over a lossy link; needs root",
            LICTOR_AND_CONSUL,
            sites::measure_remote_reads,
        )
    },
    Part {
        long: true,
        ..part("fleet", "a hub with 5,000 sites, or --sites N", &[SystemKind::Lictor], fleet::measure_fleet)
    },
    Part {
        long: true,
        ..part("backup", "the memory to save and restore 1 GB", &[SystemKind::Lictor], backup::measure_backup_memory)
    },
    Part { long: true, ..part("soak", "full load from 256 connections", &[SystemKind::Lictor], soak::soak) },
];
