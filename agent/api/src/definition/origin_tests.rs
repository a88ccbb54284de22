//! Tests which privileges a service, check or proxy definition gets, depending on where the definition came from (its
//! origin). Add each new field to a test case or to [`UNPRIVILEGED_FIELDS`]. `docs/security.md` lists the same
//! privileges in a table.

use std::sync::Arc;

use agent_core::Instant;
use agent_core::health::spec::ServiceSpec;
use agent_core::local::{Definitions, Input, Local, LocalView, Settings, Source as Storage};
use agent_core::origin::{ApiAccess, Origin, Permit, PluginAccess, Policy, SecretFile, UsableBy};
use agent_core::state::tables::{Node, Status};
use serde_json::{Value, json};

use super::{Defaults, check, decode_services, proxy, service};

/// The definition fields that use none of the agent's privileges.
const UNPRIVILEGED_FIELDS: &str = "
    ID Name Kind Tags Address TaggedAddresses Meta Ports SocketPath Weights EnableTagOverride Locality Checks Token
    Notes Status TTL Timeout SuccessBeforePassing FailuresBeforeWarning FailuresBeforeCritical OutputMaxSize
    DeregisterCriticalServiceAfter Shell OSService ProxyHTTP ProxyGRPC DestinationServiceName DestinationServiceID
    MeshGateway Mode TransparentProxy MutualTLSMode EnvoyExtensions AccessLogs LocalServiceSocketPath DestinationType
    DestinationNamespace Datacenter DestinationPeer DestinationPartition LocalBindSocketPath LocalBindSocketMode
    TLSPins TLSCAPem";

/// A test case for one privileged effect of a definition. The four parts are the effect's name, a definition that
/// requests the effect, a function that detects the effect, and the permitted origins. The last part has one character
/// per origin in [`Origin::ALL`]: the origin's first letter if it is permitted, or a dash if it is denied.
type EffectCase = (&'static str, Value, fn(&LocalView) -> bool, &'static str);

fn web_check_permit(view: &LocalView) -> Option<Permit> {
    Some(view.authorized_check_spec(view.checks.get("service:web")?).ok()?.permit.clone())
}

fn web_check_runs(view: &LocalView) -> bool {
    web_check_permit(view).is_some()
}

fn has_proxy(view: &LocalView) -> bool {
    view.services.contains_key("web-sidecar-proxy")
}

fn check_effect_cases() -> Vec<EffectCase> {
    let of = |mut check: Value| {
        check["Interval"] = "1s".into();
        json!({"Check": check})
    };
    let http = || of(json!({"HTTP": "http://h/", "Method": "PUT", "DisableRedirects": true}));
    let plugin = |name: &str| of(json!({"Plugin": name}));
    let client_certificate =
        |cert: &str, key: &str| of(json!({"Plugin": "plain", "TLSCertFile": cert, "TLSKeyFile": key}));
    let presents: fn(&LocalView) -> bool = |view| web_check_permit(view).is_some_and(|it| !it.withholds_certificate);
    let copies: fn(&LocalView) -> bool = |view| view.checks["service:web"].check.output.contains("private");
    vec![
        ("connect", of(json!({"UDP": "h:1"})), web_check_runs, "FATHDC"),
        ("certificate", of(json!({"TCP": "h:1", "TCPUseTLS": true, "TLSServerName": "h"})), presents, "FAT-DC"),
        ("certificate", of(json!({"GRPC": "h:1", "GRPCUseTLS": true, "TLSSkipVerify": true})), presents, "FAT-DC"),
        ("certificate", of(json!({"H2PING": "h:1", "H2PingUseTLS": true})), presents, "FAT-DC"),
        ("default token", http(), |view| web_check_permit(view).unwrap().api == ApiAccess::Full, "F-----"),
        ("agent API", http(), |view| web_check_permit(view).unwrap().api != ApiAccess::StatusOnly, "FAT---"),
        ("port behind a proxy", http(), |view| web_check_permit(view).unwrap().closed_ports != [9191, 5432], "FA-H--"),
        // If a hub defines a script check, the agent replaces the check's arguments with a command from the agent's own
        // `fleet` block.
        ("script", of(json!({"Args": ["x"]})), web_check_runs, "F--H--"),
        ("script", of(json!({"ScriptArgs": ["x"], "DockerContainerID": "c"})), web_check_runs, "F--H--"),
        ("plugin without grants", plugin("plain"), web_check_runs, "FATHDC"),
        ("plugin with grants", plugin("granted"), web_check_runs, "FA--D-"),
        ("plugin for this service", plugin("for-web"), web_check_runs, "FAT-D-"),
        ("plugin for another service", plugin("for-db"), web_check_runs, "F---D-"),
        (
            "API through a plugin",
            plugin("plain"),
            |view| web_check_permit(view).unwrap().closed_ports.is_empty(),
            "F-----",
        ),
        ("TLS file", of(json!({"Plugin": "plain", "TLSCAFile": "/other"})), web_check_runs, "F---D-"),
        ("TLS file", client_certificate("/other", "/granted"), web_check_runs, "F---D-"),
        ("TLS file", client_certificate("/granted", "/granted/../other"), web_check_runs, "F---D-"),
        ("granted TLS file", client_certificate("/granted", "/granted"), web_check_runs, "FATHDC"),
        ("secret", of(json!({"HTTP": "http://h/?${secret:own}"})), web_check_runs, "F-----"),
        ("secret", of(json!({"HTTP": "http://h/", "Header": {"A": ["${secret:own}"]}})), web_check_runs, "F-----"),
        ("secret", of(json!({"HTTP": "http://h/", "Body": "${secret:own}"})), web_check_runs, "F-----"),
        ("secret", of(json!({"Plugin": "plain", "Config": {"a": ["${secret:own}"]}})), web_check_runs, "F-----"),
        ("shared secret", of(json!({"HTTP": "${secret:shared}"})), web_check_runs, "FATHD-"),
        ("unknown secret", of(json!({"HTTP": "${secret:other}"})), web_check_runs, "------"),
        ("output of other checks", json!({"Check": {"AliasService": "db", "AliasNode": ""}}), copies, "FA----"),
    ]
}

fn proxy_effect_cases() -> Vec<EffectCase> {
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
        ("catalog address after a decoy", of(decoy), |view| !view.is_port_closed_to_gateways("web", 5432), "------"),
        ("another host", of(json!({"LocalServicePort": 5432, "LocalServiceAddress": "10.0.0.1"})), has_proxy, "FATHDC"),
        ("exposed port", of(json!({"Expose": {"Paths": [exposed]}})), has_proxy, "FA----"),
    ]
}

fn policy_with_plugins_and_secrets() -> Policy {
    let users =
        |entries: &[&str]| UsableBy::of_secret(entries.iter().map(|entry| (*entry).to_owned()).collect()).unwrap();
    let plugin = |has_grants, usable_by| PluginAccess {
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
    let mut policy = Policy { api_ports: vec![8500], runs_proxies: true, ..Policy::default() };
    policy.scripts.from_config = true;
    policy.plugins.extend(plugins.map(|(name, access)| (name.to_owned(), access)));
    policy.secrets.extend(secrets.map(|(name, file)| (name.to_owned(), file)));
    policy
}

/// Creates an agent's local state that contains the mesh service `db`. Then adds `definition` as the service `web`, as
/// if the definition came from `origin`, and returns the state.
fn state_after_definition(origin: Origin, mut definition: Value) -> Local {
    let policy = Arc::new(policy_with_plugins_and_secrets());
    let plugins = policy.plugins.keys().map(|name| (name.clone(), None)).collect();
    let mut local = Local::new(Settings { policy, plugins, ..Settings::new(Node::default(), 1) });
    let add = |local: &mut Local, spec: ServiceSpec, source| {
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
    for (effect, definition, is_granted, expected) in check_effect_cases().into_iter().chain(proxy_effect_cases()) {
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
        check_effect_cases().into_iter().chain(proxy_effect_cases()).map(|row| row.1.to_string()).collect();
    for field in [service::FIELDS, check::FIELDS, proxy::FIELDS, proxy::UPSTREAM_FIELDS].concat() {
        let is_listed = UNPRIVILEGED_FIELDS.split_whitespace().any(|listed| listed == field);
        assert!(
            is_listed != rows.contains(&format!("{field:?}:")),
            "{field} must be in a row or in UNPRIVILEGED_FIELDS"
        );
    }
}
