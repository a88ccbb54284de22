//! The startup settings of an agent: its configuration, and the subsystems' settings that are derived from it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessSettings;
use agent_cluster::ca::first_server::FirstServerCa;
use agent_cluster::ca::joining::Enrollee;
use agent_cluster::gossip;
use agent_cluster::load_shedding::rate::RateLimiter;
use agent_cluster::replication::Replication;
use agent_cluster::wan::WanSettings;
use agent_core::level::HIGHEST_SUPPORTED_LEVEL;
use agent_core::state::tables::Node;
use agent_endpoints::{AgentIdentity, ApiLimits, ReloadableSettings, Ui};
use agent_fleet::FleetSettings;
use agent_fleet_records::forward::non_default_agent_ports;
use agent_local::plugin::PluginHostOptions;
use agent_node_rules::crash_guard::CrashSeries;
use agent_node_rules::local::{self, Definitions};
use agent_node_rules::origin::{OriginPolicy, ScriptPolicy};
use agent_raft::RaftTiming;
use agent_runtime::env::{ListenAddress, hostname};
use agent_runtime::telemetry::collector::{Collector, CollectorKind};
use agent_runtime::telemetry::{LogOptions, NamingConfig};
use agent_tls::IssuedCertificate;
use serde_json::{Map, Value, json};

use crate::config::{self, Config};

/// The configuration of one agent, and the settings that are derived from it.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The configuration at startup. Subsystems read a value directly from here, unless the value needs conversion.
    pub config: Config,
    /// The node's identity.
    pub identity: AgentIdentity,
    /// HTTP API limits and settings.
    pub limits: ApiLimits,
    /// The HTTP API settings that a reload can change.
    pub adjustable: ReloadableSettings,
    /// The certificate from the built-in CA, if the agent was invited.
    pub issued: Option<IssuedCertificate>,
    /// The CA with which this server forms a new cluster. Set if `lictor init` prepared this server as the cluster's
    /// first server.
    pub first_server: Option<FirstServerCa>,
    /// The advertised RPC address.
    pub rpc_address: SocketAddr,
    /// The RPC listen address.
    pub rpc_bind: SocketAddr,
    /// The number of servers to wait for before bootstrapping; zero if this server bootstraps alone or joins a cluster.
    pub expect: usize,
    /// Whether the server bootstraps a single-server cluster if it has no Raft state.
    pub elects_itself: bool,
    /// Whether this agent replaces a Consul agent, and so makes unused servers wait for `import-consul`.
    pub expects_import: bool,
    /// Raft timeouts.
    pub timing: RaftTiming,
    /// WAN federation.
    pub wan: WanSettings,
    /// The settings for the connections between a hub and its sites.
    pub site_connections: FleetSettings,
    /// The LAN pool.
    pub gossip: gossip::PoolSettings,
    /// The settings for running and syncing checks.
    pub local: local::Settings,
    /// Services and checks from configuration files.
    pub definitions: Definitions,
    /// Metric naming and filters.
    pub metrics: NamingConfig,
    /// The collectors that metrics are sent to.
    pub collectors: Vec<Collector>,
    /// The destinations of the node's own templates, which the templates from a hub must not overwrite.
    pub template_destinations: Vec<PathBuf>,
    /// The crashes that preceded this start.
    pub crashes: CrashSeries,
    /// ACL settings.
    pub access: AccessSettings,
}

/// Returns the address, port and telemetry settings that the API exposes to clients.
fn debug_config(config: &Config) -> Map<String, Value> {
    let ports = &config.network.ports;
    let telemetry = &config.telemetry;
    let port = |port: Option<u16>| port.map_or(-1, i32::from);
    let network = &config.network;
    let dns = ["tcp", "udp"].map(|scheme| Vec::from_iter(network.dns.iter().map(|at| format!("{scheme}://{at}"))));
    let urls = |addresses: &[ListenAddress]| {
        Vec::from_iter(addresses.iter().map(|address| match address {
            ListenAddress::Tcp(_) => format!("tcp://{address}"),
            ListenAddress::Unix(_) => address.to_string(),
        }))
    };
    let shown = json!({
        "AdvertiseAddrWAN": config.wan.advertise.unwrap_or(network.advertise).to_string(),
        "BindAddr": network.bind.to_string(),
        "DNSAddrs": dns.concat(),
        "DNSPort": port(ports.dns),
        "HTTPAddrs": urls(&network.http),
        "HTTPPort": port(ports.http),
        "HTTPSAddrs": urls(&network.https),
        "HTTPSPort": port(ports.https),
        "Telemetry": {
            "Disable": false,
            "DisableHostname": telemetry.disable_hostname,
            "DogstatsdAddr": telemetry.dogstatsd.as_deref().unwrap_or_default(),
            "DogstatsdTags": telemetry.dogstatsd_tags,
            "FilterDefault": telemetry.keep_unmatched,
            "MetricsPrefix": telemetry.prefix,
            "StatsdAddr": telemetry.statsd.as_deref().unwrap_or_default(),
            "StatsiteAddr": telemetry.statsite.as_deref().unwrap_or_default(),
        },
    });
    shown.as_object().cloned().unwrap_or_default()
}

impl Settings {
    /// Returns the replication settings.
    pub(super) fn replication_settings(&self) -> Replication {
        Replication::new(
            self.config.wan.replicate.clone(),
            self.access.replication_source_datacenter(),
            self.config_entry_replication_source(),
        )
    }

    /// Returns the primary datacenter, if this datacenter is a secondary. Config entries are replicated from the
    /// primary even if tokens are not.
    fn config_entry_replication_source(&self) -> Option<&str> {
        Some(self.access.primary.as_str()).filter(|primary| !primary.is_empty())
    }

    /// Derives the settings from a configuration. `seed` randomizes the timing of checks and syncs.
    pub fn from_config(config: &Config, node_id: String, definitions: Definitions, seed: u64) -> Settings {
        let rpc_port = config.network.ports.server.unwrap_or(0);
        let identity = AgentIdentity {
            datacenter: config.identity.datacenter.clone(),
            domain: config.dns.domain.clone(),
            node_name: config.identity.node_name.clone(),
            node_id,
            address: config.network.advertise.to_string(),
            rpc_port,
            serf_port: config.network.ports.serf_lan.unwrap_or(0),
            server: config.server.enabled,
            bootstrap: config.server.bootstrap,
            shown: debug_config(config),
        };
        Settings {
            config: config.clone(),
            limits: api_limits(config),
            access: AccessSettings { data_dir: config.data_dir.clone(), ..config.access.clone() },
            adjustable: ReloadableSettings {
                metric_prefixes: [config.telemetry.allow.clone(), config.telemetry.block.clone()],
                ..reloadable_settings(&config.identity.node_meta, config.limits.http_conns_per_client_max)
            },
            issued: None,
            first_server: None,
            expects_import: false,
            rpc_address: SocketAddr::new(config.network.advertise, rpc_port),
            rpc_bind: SocketAddr::new(config.network.bind, rpc_port),
            expect: config.server.bootstrap_expect as usize,
            elects_itself: config.dev || config.server.bootstrap || config.server.bootstrap_expect == 1,
            timing: raft_timing(config.server.raft_multiplier),
            wan: wan_settings(config),
            site_connections: config.wan.fleet.clone().with_proxy_from_env(),
            gossip: lan_pool_settings(config, &identity),
            local: local::Settings {
                policy: Arc::new(base_origin_policy(config)),
                check_update_interval: config.checks.update_interval,
                discard_check_output: config.checks.discard_output,
                output_bytes_max: config.checks.output_bytes_max,
                sidecar_ports: config.network.ports.sidecars,
                plugins: config.plugins.declared.keys().map(|name| (name.clone(), None)).collect(),
                ..local::Settings::new(catalog_node_record(config, &identity), seed)
            },
            definitions,
            metrics: metric_naming(&config.telemetry, &identity.node_name),
            collectors: metric_collectors(&config.telemetry),
            template_destinations: Vec::new(),
            crashes: CrashSeries::default(),
            identity,
        }
    }

    /// Loads the CA that `lictor init` leaves in the data directory of a cluster's first server. If there is one, this
    /// server may form a new cluster. Performs blocking I/O.
    ///
    /// # Errors
    /// The prepared CA cannot be read.
    pub(crate) fn load_first_server_ca(&mut self) -> io::Result<()> {
        if let Some(data_dir) = self.config.data_dir.as_deref().filter(|_| self.identity.server) {
            self.first_server = FirstServerCa::load(data_dir)?;
            self.elects_itself |= self.first_server.is_some();
        }
        Ok(())
    }

    /// The identity under which this agent requests certificates.
    pub(crate) fn enrollment_identity(&self) -> Enrollee {
        let AgentIdentity { node_name, server, .. } = &self.identity;
        Enrollee { node: node_name.clone(), server: *server, server_name: self.config.agent_tls.server_name() }
    }

    /// Returns the settings of a single in-memory server called `node_name`, for tests and the simulator. The server
    /// has the default configuration, except that it serves no DNS, does not federate and uses Raft's shortest
    /// timeouts.
    pub fn single_server(node_name: &str, node_id: &str, http: SocketAddr, seed: u64) -> Settings {
        let config = config::single_server_config(node_name, http);
        let defaults = Settings::from_config(&config, node_id.to_owned(), Definitions::default(), seed);
        let address = http.ip().to_string();
        let node = Node { id: node_id.to_owned(), name: node_name.to_owned(), address, ..Node::default() };
        Settings {
            rpc_address: SocketAddr::from((Ipv4Addr::LOCALHOST, 8300)),
            rpc_bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            timing: RaftTiming::default(),
            wan: WanSettings::default(),
            site_connections: FleetSettings::default(),
            gossip: gossip::PoolSettings::lan(member_identity(&defaults.identity, 0), SocketAddr::new(http.ip(), 0)),
            local: local::Settings::new(node, seed),
            ..defaults
        }
    }
}

/// Returns the policy that limits what service and check definitions may do. The plugins and the `fleet` block are
/// added to the policy later, when the agent plans how to apply the hub's definitions.
fn base_origin_policy(config: &Config) -> OriginPolicy {
    let ports = &config.network.ports;
    OriginPolicy {
        scripts: ScriptPolicy {
            from_config: config.checks.scripts_from_files,
            from_api: config.checks.scripts_from_http,
        },
        is_api_open: !config.access.enabled,
        api_ports: [ports.http, ports.https].into_iter().flatten().collect(),
        own_address: Some(config.network.advertise),
        runs_proxies: config.runs_sidecars,
        shared_ports: config.shared.ports.clone(),
        secrets: config.shared.secrets.clone(),
        ..OriginPolicy::default()
    }
}

/// Returns this agent's identity in the gossip pool.
fn member_identity(identity: &AgentIdentity, expect: u32) -> gossip::MemberIdentity {
    gossip::MemberIdentity {
        name: identity.node_name.clone(),
        id: identity.node_id.clone(),
        datacenter: identity.datacenter.clone(),
        server_port: identity.server.then_some(identity.rpc_port),
        bootstrap: identity.bootstrap,
        expect,
        cluster: None,
        level: HIGHEST_SUPPORTED_LEVEL,
        wants: 0,
        wan_port: None,
        ca: None,
        release: None,
        retires: Vec::new(),
        is_unregistered: false,
        reconnect_timeout: None,
        has_request_limits: false,
        credential: None,
        unusual_ports: Default::default(),
    }
}

/// Returns the WAN federation settings.
pub(crate) fn wan_settings(config: &Config) -> WanSettings {
    let port = config.network.ports.serf_wan.filter(|_| config.server.enabled).unwrap_or(0);
    let sources = config.wan.replicate.iter().map(|rule| &rule.datacenter).chain([&config.access.primary]);
    let needs_ipv6 = config.network.bind.is_unspecified() && config.wan.advertise.is_some_and(|ip| ip.is_ipv6());
    // A hub's name may have an IPv6 address, which some sites depend on.
    let is_dual_stack_hub = config.network.may_use_dual_stack && !config.wan.fleet.addresses.is_empty();
    let default_bind =
        if needs_ipv6 || is_dual_stack_hub { std::net::Ipv6Addr::UNSPECIFIED.into() } else { config.network.bind };
    WanSettings {
        sources: sources.filter(|name| !name.is_empty()).cloned().collect(),
        bind: SocketAddr::new(config.wan.bind.unwrap_or(default_bind), port),
        advertise: SocketAddr::new(config.wan.advertise.unwrap_or(config.network.advertise), port),
        join: config.wan.join.clone(),
        primary: config.access.primary.clone(),
        keep_alive: config.wan.fleet.keep_alive,
        open_path_keep_alive: if config.wan.is_keep_alive_set {
            config.wan.fleet.keep_alive
        } else {
            agent_cluster::wan::OPEN_PATH_KEEP_ALIVE
        },
        retry_interval: config.wan.retry_interval,
        is_open: config.wan.bind.is_some()
            || config.wan.advertise.is_some()
            || config.wan.is_port_set && !config.agent_tls.cert_file.is_empty(),
        data_dir: config.data_dir.clone(),
        wan_addresses: config.http.translate_wan_addrs,
        allowed: config.wan.allowed.clone(),
        peering_enabled: !config.mesh_switches.peering_disabled,
    }
}

/// Returns the LAN pool settings.
fn lan_pool_settings(config: &Config, identity: &AgentIdentity) -> gossip::PoolSettings {
    let mut gossip = config.gossip.clone();
    if gossip.retry_join.addresses.is_empty() {
        // `retry_join` has no addresses, so use those of `start_join`. If the agent loses contact with all other
        // members, it retries these addresses indefinitely.
        gossip.retry_join.addresses.clone_from(&gossip.start_join);
        gossip.retry_join.attempts_max = 0;
    }
    let port = config.network.ports.serf_lan.unwrap_or(0);
    gossip::PoolSettings {
        identity: gossip::MemberIdentity {
            unusual_ports: non_default_agent_ports(super::fleet::agent_ports(config)),
            reconnect_timeout: config.gossip.advertised_reconnect_timeout.filter(|_| !identity.server),
            has_request_limits: identity.server && config.rates.has_request_limits(),
            ..member_identity(identity, config.server.bootstrap_expect)
        },
        bind: SocketAddr::new(gossip.bind.unwrap_or(config.network.bind), port),
        advertise: SocketAddr::new(config.network.advertise, port),
        timing: gossip.timing,
        allowed: gossip.allowed,
        accepts_any_address: config.network.has_chosen_public_address || config.uses_mutual_tls(),
        key: gossip.key,
        verify_incoming: gossip.verify_incoming,
        verify_outgoing: gossip.verify_outgoing,
        reconnect_timeout: gossip.reconnect_timeout,
        data_dir: config.data_dir.clone(),
        keyring_file: gossip.keyring_file,
        rejoin_after_leave: gossip.rejoin_after_leave,
        start_join: gossip.start_join,
        retry_join: gossip.retry_join,
    }
}

/// Returns the options for the plugin host.
pub(crate) fn plugin_host_options(config: &Config) -> PluginHostOptions {
    PluginHostOptions {
        cache: config.data_dir.as_ref().map(|folder| folder.join("plugins").join("compiled")),
        lasting_state_file: config.data_dir.as_ref().map(|folder| folder.join("plugins").join("lasting-state")),
        memory_bytes_max: config.plugins.memory_bytes_max,
        platform: crate::plugin_updates::platform(config.plugins.compile),
        bundled_directory: config.plugins.directory.clone(),
    }
}

/// Returns the node metadata plus `consul-network-segment`. Consul adds that key to every node, and templates and
/// filters written for Consul expect it.
pub(super) fn node_meta(written: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut meta = written.clone();
    meta.insert("consul-network-segment".to_owned(), String::new());
    meta
}

/// Returns the reloadable API settings. A connection limit of zero means unlimited.
pub(super) fn reloadable_settings(
    node_meta_written: &BTreeMap<String, String>,
    conns_per_client_max: usize,
) -> ReloadableSettings {
    let connections_per_client_max = if conns_per_client_max == 0 { usize::MAX } else { conns_per_client_max };
    ReloadableSettings {
        meta: node_meta(node_meta_written),
        connections_per_client_max,
        ..ReloadableSettings::default()
    }
}

fn api_limits(config: &Config) -> ApiLimits {
    let bytes = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    ApiLimits {
        kv_value_bytes_max: bytes(config.limits.kv_value_bytes_max),
        txn_bytes_max: bytes(config.limits.txn_bytes_max),
        buffer_bytes_max: config.limits.header_bytes_max,
        wait_default_ms: ms(config.limits.query_time_default),
        wait_max_ms: ms(config.limits.query_time_max),
        session_ttl_min_ms: ms(config.limits.session_ttl_min),
        pretty: config.dev,
        response_headers: response_headers(config),
        wan_addresses: config.http.translate_wan_addrs,
        blocked: config.http.block_endpoints.clone(),
        writers: config.http.allow_write_http_from.clone(),
        allowed_hosts: allowed_hosts(config),
        verifies_callers: config.https_tls.verify_incoming && config.exposed_api().is_empty(),
        certificate_lifetime: config.certificate_lifetime,
        plugin_trust: config.plugins.trusted.clone(),
        memory_bytes_max: config.limits.memory_bytes_max.unwrap_or(0),
        ui: web_ui_settings(&config.web_ui),
        mesh: config.mesh_switches,
        rates: Arc::new(RateLimiter::new(config.rates)),
    }
}

/// Returns the configured names of the API, and those that the agent knows to be its own.
fn allowed_hosts(config: &Config) -> Vec<String> {
    let domains = [&config.dns.domain, &config.dns.alt_domain].into_iter().filter(|domain| !domain.is_empty());
    let own = [hostname(), config.identity.node_name.clone()];
    config.http.allowed_hosts.iter().cloned().chain(own).chain(domains.map(|domain| format!("*.{domain}"))).collect()
}

/// Returns the web UI settings; `None` if the UI is disabled.
fn web_ui_settings(web_ui: &config::validated_config::WebUi) -> Option<Ui> {
    let is_there = web_ui.enabled || web_ui.dir.is_some();
    is_there.then(|| Ui { path: web_ui.content_path.clone(), folder: web_ui.dir.clone() })
}

/// Returns the extra headers for every response.
fn response_headers(config: &Config) -> BTreeMap<String, String> {
    let translates = config.http.translate_wan_addrs.then(|| ("X-Consul-Translate-Addresses".into(), "true".into()));
    translates.into_iter().chain(config.http.response_headers.clone()).collect()
}

/// Returns the metric naming settings. As in Consul, the host in metric names is the machine's hostname, even if the
/// node name differs.
fn metric_naming(telemetry: &config::validated_config::Telemetry, node_name: &str) -> NamingConfig {
    NamingConfig {
        prefix: telemetry.prefix.clone(),
        host: if telemetry.disable_hostname { String::new() } else { hostname() },
        node: node_name.to_owned(),
        allow: telemetry.allow.clone(),
        block: telemetry.block.clone(),
        keep_unmatched: telemetry.keep_unmatched,
    }
}

fn metric_collectors(telemetry: &config::validated_config::Telemetry) -> Vec<Collector> {
    let found = [
        (&telemetry.statsd, CollectorKind::Statsd),
        (&telemetry.statsite, CollectorKind::Statsite),
        (&telemetry.dogstatsd, CollectorKind::Dogstatsd(telemetry.dogstatsd_tags.clone())),
    ];
    found.into_iter().filter_map(|(address, kind)| Some(Collector { kind, address: address.clone()? })).collect()
}

/// Scales Raft's timeouts by `multiplier`, for slow hosts.
///
/// The scale differs from Consul's. The default multiplier of 5 gives roughly the same timeouts as a multiplier of 1 in
/// Consul.
fn raft_timing(multiplier: u32) -> RaftTiming {
    let RaftTiming { heartbeat, election_min, election_max } = RaftTiming::default();
    // The default multiplier is 5, as in Consul. With that value, this formula doubles the base timeouts and so halves
    // the heartbeat rate. Electing a new leader then takes about 2 seconds.
    let stretch = |time: Duration| time * (2 * multiplier.max(1)) / 5;
    let heartbeat = stretch(heartbeat).max(heartbeat / 2);
    RaftTiming {
        heartbeat,
        election_min: stretch(election_min).max(heartbeat * 3),
        election_max: stretch(election_max).max(heartbeat * 6),
    }
}

/// This agent's node record, as anti-entropy writes it into the catalog.
fn catalog_node_record(config: &Config, identity: &AgentIdentity) -> Node {
    let far = config.wan.advertise.map_or_else(|| identity.address.clone(), |address| address.to_string());
    let family = |address: IpAddr| if address.is_ipv4() { "ipv4" } else { "ipv6" };
    let mut tagged_addresses: BTreeMap<String, String> = [
        ("lan".to_owned(), identity.address.clone()),
        (format!("lan_{}", family(config.network.advertise)), identity.address.clone()),
        ("wan".to_owned(), far.clone()),
        (format!("wan_{}", family(config.wan.advertise.unwrap_or(config.network.advertise))), far),
    ]
    .into();
    tagged_addresses
        .extend(config.network.family_addresses.iter().map(|(tag, ip)| ((*tag).to_owned(), ip.to_string())));
    tagged_addresses.extend(config.identity.tagged_addresses.clone());
    Node {
        id: identity.node_id.clone(),
        name: identity.node_name.clone(),
        address: identity.address.clone(),
        tagged_addresses,
        meta: node_meta(&config.identity.node_meta),
        ..Node::default()
    }
}

/// Returns the log options. Log files without an explicit name are named after the agent.
pub(crate) fn log_options(log: &config::validated_config::LogSettings, agent_name: &str) -> LogOptions {
    LogOptions {
        level: log.level,
        json: log.json,
        file: log.file.clone(),
        stem: agent_name.to_ascii_lowercase(),
        rotate_bytes: log.rotate_bytes,
        rotate_ms: u64::try_from(log.rotate_duration.as_millis()).unwrap_or(u64::MAX),
        rotate_files_max: log.rotate_files_max,
        syslog: log.syslog.clone(),
    }
}
