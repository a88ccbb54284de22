//! Tests which privileges a service, check or proxy definition gets, depending on where the definition came from (its
//! origin). Add each new field to a test case or to [`UNPRIVILEGED_FIELDS`]. `docs/security/security.md` lists the same
//! privileges in a table.

use std::sync::Arc;

use agent_core::Instant;
use agent_core::state::tables::{Node, Status};
use agent_node_rules::health::spec::ServiceSpec;
use agent_node_rules::local::{DefinitionSource as Storage, Definitions, Input, LocalState, LocalView, Settings};
use agent_node_rules::origin::{
    AllowedUsers, ApiAccessLevel, CheckRunPermissions, Origin, OriginPolicy, PluginUsagePolicy, SecretFile,
};
use serde_json::{Value, json};

use super::{Defaults, check, decode_services, proxy, service};

/// The definition fields that need no test case, because they cannot make the agent do anything privileged.
const UNPRIVILEGED_FIELDS: &str = "
    ID Name Kind Tags Address TaggedAddresses Meta Ports SocketPath Weights EnableTagOverride Locality Checks Token
    Notes Status TTL Timeout SuccessBeforePassing FailuresBeforeWarning FailuresBeforeCritical OutputMaxSize SetsTag
    DeregisterCriticalServiceAfter Shell OSService ProxyHTTP ProxyGRPC DestinationServiceName DestinationServiceID
    MeshGateway Mode TransparentProxy MutualTLSMode EnvoyExtensions AccessLogs LocalServiceSocketPath DestinationType
    DestinationNamespace Datacenter DestinationPeer DestinationPartition LocalBindSocketPath LocalBindSocketMode
    TLSPins TLSCAPem";

/// A test case for one privileged effect of a definition, such as running a script. The elements are the effect's name,
/// a definition that requests the effect, a function that detects the effect, and the permitted origins.
///
/// The permitted origins are a string such as `"FA--D-"`, with one character per origin in [`Origin::ALL`]: the
/// origin's first letter if it is permitted, or a dash if it is denied.
type PrivilegeCase = (&'static str, Value, fn(&LocalView) -> bool, &'static str);

fn web_check_permissions(view: &LocalView) -> Option<CheckRunPermissions> {
    Some(view.authorized_check_spec(view.checks.get("service:web")?).ok()?.permit.clone())
}

fn can_run_web_check(view: &LocalView) -> bool {
    web_check_permissions(view).is_some()
}

fn has_proxy(view: &LocalView) -> bool {
    view.services.contains_key("web-sidecar-proxy")
}

fn test_cases_for_checks() -> Vec<PrivilegeCase> {
    let of = |mut check: Value| {
        check["Interval"] = "1s".into();
        json!({"Check": check})
    };
    let http = || of(json!({"HTTP": "http://h/", "Method": "PUT", "DisableRedirects": true}));
    let plugin = |name: &str| of(json!({"Plugin": name}));
    let client_certificate =
        |cert: &str, key: &str| of(json!({"Plugin": "plain", "TLSCertFile": cert, "TLSKeyFile": key}));
    let presents: fn(&LocalView) -> bool =
        |view| web_check_permissions(view).is_some_and(|it| !it.withholds_certificate);
    let copies: fn(&LocalView) -> bool = |view| view.checks["service:web"].check.output.contains("private");
    vec![
        ("connect", of(json!({"UDP": "h:1"})), can_run_web_check, "FATHDC"),
        ("certificate", of(json!({"TCP": "h:1", "TCPUseTLS": true, "TLSServerName": "h"})), presents, "FAT-DC"),
        ("certificate", of(json!({"GRPC": "h:1", "GRPCUseTLS": true, "TLSSkipVerify": true})), presents, "FAT-DC"),
        ("certificate", of(json!({"H2PING": "h:1", "H2PingUseTLS": true})), presents, "FAT-DC"),
        ("default token", http(), |view| web_check_permissions(view).unwrap().api == ApiAccessLevel::Full, "F-----"),
        ("agent API", http(), |view| web_check_permissions(view).unwrap().api != ApiAccessLevel::StatusOnly, "FAT---"),
        (
            "port behind a proxy",
            http(),
            |view| web_check_permissions(view).unwrap().closed_ports != [9191, 5432],
            "FA-H--",
        ),
        // In these strings, `H` permits definitions from the hub. The hub may define a script check, but cannot make
        // the agent run an arbitrary command. The agent replaces the check's arguments with a command from its own
        // `fleet` block.
        ("script", of(json!({"Args": ["x"]})), can_run_web_check, "F--H--"),
        ("script", of(json!({"ScriptArgs": ["x"], "DockerContainerID": "c"})), can_run_web_check, "F--H--"),
        ("plugin without grants", plugin("plain"), can_run_web_check, "FATHDC"),
        ("plugin with grants", plugin("granted"), can_run_web_check, "FA--D-"),
        ("plugin for this service", plugin("for-web"), can_run_web_check, "FAT-D-"),
        ("plugin for another service", plugin("for-db"), can_run_web_check, "F---D-"),
        (
            "API through a plugin",
            plugin("plain"),
            |view| web_check_permissions(view).unwrap().closed_ports.is_empty(),
            "F-----",
        ),
        ("TLS file", of(json!({"Plugin": "plain", "TLSCAFile": "/other"})), can_run_web_check, "F---D-"),
        ("TLS file", client_certificate("/other", "/granted"), can_run_web_check, "F---D-"),
        ("TLS file", client_certificate("/granted", "/granted/../other"), can_run_web_check, "F---D-"),
        ("granted TLS file", client_certificate("/granted", "/granted"), can_run_web_check, "FATHDC"),
        ("secret", of(json!({"HTTP": "http://h/?${secret:own}"})), can_run_web_check, "F-----"),
        ("secret", of(json!({"HTTP": "http://h/", "Header": {"A": ["${secret:own}"]}})), can_run_web_check, "F-----"),
        ("secret", of(json!({"HTTP": "http://h/", "Body": "${secret:own}"})), can_run_web_check, "F-----"),
        ("secret", of(json!({"Plugin": "plain", "Config": {"a": ["${secret:own}"]}})), can_run_web_check, "F-----"),
        ("shared secret", of(json!({"HTTP": "${secret:shared}"})), can_run_web_check, "FATHD-"),
        ("unknown secret", of(json!({"HTTP": "${secret:other}"})), can_run_web_check, "------"),
        ("output of other checks", json!({"Check": {"AliasService": "db", "AliasNode": ""}}), copies, "FA----"),
    ]
}

fn test_cases_for_proxies() -> Vec<PrivilegeCase> {
    let of = |proxy: Value| json!({"Port": 80, "Connect": {"SidecarService": {"Proxy": proxy}}});
    let upstream = json!({"DestinationName": "db", "LocalBindAddress": "::", "LocalBindPort": 1, "Config": {}});
    let upstreams = json!([{"DestinationName": "db", "LocalBindPort": 5432}]);
    let decoy = json!({"LocalServicePort": 5432, "LocalServiceAddress": "10.0.0.1", "Upstreams": upstreams});
    let exposed = json!({"Path": "/", "ListenerPort": 2, "LocalPathPort": 9102});
    vec![
        ("listen", of(json!({"Upstreams": [upstream]})), has_proxy, "FATHDC"),
        ("API through a proxy", of(json!({"LocalServicePort": 8500})), has_proxy, "F-----"),
        ("port behind a proxy", of(json!({"LocalServicePort": 5432})), has_proxy, "FA----"),
        (
            "port behind a proxy",
            of(json!({"LocalServicePort": 5432, "LocalServiceAddress": "db"})),
            has_proxy,
            "FA----",
        ),
        ("upstream of another service", of(json!({"LocalServicePort": 9191})), has_proxy, "FA----"),
        ("catalog address after a decoy", of(decoy), |view| !view.is_forbidden_gateway_target("web", 5432), "------"),
        ("another host", of(json!({"LocalServicePort": 5432, "LocalServiceAddress": "10.0.0.1"})), has_proxy, "FATHDC"),
        ("exposed port", of(json!({"Expose": {"Paths": [exposed]}})), has_proxy, "FA----"),
    ]
}

fn policy_with_plugins_and_secrets() -> OriginPolicy {
    let users = |entries: &[&str]| {
        AllowedUsers::parse_for_secret(entries.iter().map(|entry| (*entry).to_owned()).collect()).unwrap()
    };
    let plugin = |has_grants, usable_by| PluginUsagePolicy {
        has_grants,
        usable_by,
        is_usable_by_hub: false,
        tls_files: vec!["/granted".into()],
    };
    let secret = |usable_by| SecretFile { path: "/secret".into(), usable_by };
    let plugins = [
        ("plain", plugin(false, None)),
        ("granted", plugin(true, None)),
        ("for-web", plugin(true, Some(users(&["service:web"])))),
        ("for-db", plugin(true, Some(users(&["service:db"])))),
    ];
    let secrets = [("own", secret(users(&[]))), ("shared", secret(users(&["api", "hub", "discover"])))];
    let mut policy = OriginPolicy { api_ports: vec![8500], runs_proxies: true, ..OriginPolicy::default() };
    policy.scripts.from_config = true;
    policy.plugins.extend(plugins.map(|(name, access)| (name.to_owned(), access)));
    policy.secrets.extend(secrets.map(|(name, file)| (name.to_owned(), file)));
    policy
}

/// Creates an agent's local state that contains the mesh service `db`. Then adds `definition` as the service `web`, as
/// if the definition came from `origin`, and returns the state.
fn state_after_definition(origin: Origin, mut definition: Value) -> LocalState {
    let policy = Arc::new(policy_with_plugins_and_secrets());
    let plugins = policy.plugins.keys().map(|name| (name.clone(), None)).collect();
    let mut local = LocalState::new(Settings { policy, plugins, ..Settings::new(Node::default(), 1) });
    let add = |local: &mut LocalState, spec: ServiceSpec, source| {
        local.step(Instant::START, Input::AddService { spec: Box::new(spec), source, replace_existing_checks: false })
    };
    let sidecar = json!({"Proxy": {"Upstreams": [{"DestinationName": "vault", "LocalBindPort": 9191}]}});
    let db = json!({"Name": "db", "Port": 5432, "Check": {"TTL": "1h"}, "Connect": {"SidecarService": sidecar}});
    for spec in decode_services(&db, &Defaults::http()).unwrap() {
        add(&mut local, spec, Storage::Config);
    }
    local.step(
        Instant::START,
        Input::TtlUpdate { id: "service:db".into(), status: Status::Critical, output: "private".into() },
    );
    definition["Name"] = "web".into();
    let services = decode_services(&definition, &Defaults::http()).unwrap();
    match origin {
        Origin::Hub => {
            _ = local.step(Instant::START, Input::Hub(Arc::new(Definitions { services, checks: Vec::new() })))
        }
        Origin::File => services.into_iter().for_each(|spec| _ = add(&mut local, spec, Storage::Config)),
        _ => services.into_iter().for_each(|spec| _ = add(&mut local, ServiceSpec { origin, ..spec }, Storage::Api)),
    }
    local
}

#[test]
fn the_origin_of_a_definition_determines_its_privileges() {
    for (effect, definition, is_granted, expected) in
        test_cases_for_checks().into_iter().chain(test_cases_for_proxies())
    {
        let initial = |origin: Origin| match is_granted(state_after_definition(origin, definition.clone()).view()) {
            true => format!("{origin:?}")[..1].to_owned(),
            false => "-".to_owned(),
        };
        assert_eq!(Origin::ALL.map(initial).concat(), expected, "{effect}: {definition}");
    }
}

#[test]
fn every_definition_field_has_a_privilege_test_or_is_listed_as_unprivileged() {
    let rows: String =
        test_cases_for_checks().into_iter().chain(test_cases_for_proxies()).map(|row| row.1.to_string()).collect();
    for field in [service::FIELDS, check::FIELDS, proxy::FIELDS, proxy::UPSTREAM_FIELDS].concat() {
        let is_listed = UNPRIVILEGED_FIELDS.split_whitespace().any(|listed| listed == field);
        assert!(
            is_listed != rows.contains(&format!("{field:?}:")),
            "{field} must be in a row or in UNPRIVILEGED_FIELDS"
        );
    }
}
