//! `connect proxy`: runs a mesh proxy as a separate process.

use std::sync::Arc;

use agent_api::RawResponse;
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_compat::host_port::{join_host_port, split_host_port};
use agent_node_rules::origin::{OriginPolicy, PortRanges};
use agent_proxy::{HttpSource, InboundListener, ProxyDependencies, ProxySpec, Upstream};
use agent_runtime::env::{Env, SystemClock};
use agent_runtime::telemetry::{Level, LogOptions, LogStream};
use serde_json::{Value, json};

use crate::client::{Call, Client};
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;
use crate::signals::Signals;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "connect proxy",
    synopsis: "Run a service mesh proxy",
    about: "Proxies connections between a local service and other mesh services over mTLS. Configure\n\
        the proxy with flags or through its service registration.",
    examples: &[
        "connect proxy -sidecar-for=web",
        "connect proxy -service=web -service-addr=127.0.0.1:8080 -listen=:8443",
        "connect proxy -service=web -upstream=db:8181",
    ],
    http: RequestScope::Servers,
    flags: &[
        FlagSpec::value(
            "listen",
            "string",
            "Address for inbound mesh connections. Requires -service and -service-addr.",
        ),
        FlagSpec::bool("log-json", "Write log lines as JSON."),
        FlagSpec::value("log-level", "info", "Minimum severity of the messages to log. The default is info."),
        FlagSpec::value("pprof-addr", "string", "Ignored: accepted for compatibility."),
        FlagSpec::value("proxy-id", "string", "ID of the registered proxy service to read the configuration from."),
        FlagSpec::bool("register", "Register the proxy with the agent while it runs. Requires -listen."),
        FlagSpec::value(
            "register-id",
            "string",
            "Suffix for the proxy's service ID. Use it to register several proxies for one service.",
        ),
        FlagSpec::value("service", "string", "Name of the service that the proxy represents."),
        FlagSpec::value("service-addr", "string", "Address of the local service."),
        FlagSpec::value(
            "shared-port",
            "port",
            "A local port or range that Expose paths of config entries may name, besides the service's own. May be \
            given several times.",
        )
        .repeated(),
        FlagSpec::value("sidecar-for", "string", "Run as the registered sidecar proxy of the service with this ID."),
        FlagSpec::value(
            "upstream",
            "value",
            "An upstream service and its local listener, as NAME:PORT or NAME:IP:PORT. May be given several \
            times.",
        )
        .repeated(),
    ],
    run: Some(proxy),
    ..COMMAND_DEFAULTS
}];

fn config_error(why: impl std::fmt::Display) -> Failure {
    Failure::new(format!("==> Error preparing configuration: {why}"))
}

/// Prepends `host` to an address that has only a port, such as `:8443`.
fn with_default_host(address: &str, host: &str) -> String {
    if address.starts_with(':') { format!("{host}{address}") } else { address.to_owned() }
}

/// Parses `NAME:PORT` or `NAME:IP:PORT`.
fn parse_upstream_flag(written: &str) -> Result<Upstream, Failure> {
    let refused =
        || Failure::new(format!("invalid value {written:?} for flag -upstream: expected NAME:PORT or NAME:IP:PORT"));
    let (service, address) = written.split_once(':').ok_or_else(refused)?;
    let listen = if address.contains(':') { address.to_owned() } else { format!("127.0.0.1:{address}") };
    let is_address = listen.parse::<std::net::SocketAddr>().is_ok();
    let found = Upstream { service: service.to_owned(), listen, ..Upstream::default() };
    if is_address && !service.is_empty() { Ok(found) } else { Err(refused()) }
}

/// Builds the proxy configuration. If `-proxy-id` or `-sidecar-for` selects a registered service, the configuration
/// comes from that service. Otherwise, it comes from the flags.
fn proxy_spec_from_flags(run: &Invocation, client: &Client) -> Result<ProxySpec, Failure> {
    let flag = |name: &str| run.flags.last(name).unwrap_or_default();
    let id = match (flag("proxy-id"), flag("sidecar-for")) {
        ("", "") => String::new(),
        ("", service) => find_sidecar_id(client, service)?,
        (id, _) => id.to_owned(),
    };
    if !id.is_empty() {
        let known = client
            .fetch_json(Call::new("GET", format!("/v1/agent/service/{}", escape_path(&id))))
            .map_err(config_error)?;
        let port = known["Port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(0);
        return Ok(ProxySpec::new(&json_field_text(&known, "Address"), port, &known["Proxy"].to_string()));
    }
    if flag("service").is_empty() {
        return Err(config_error("-service or -proxy-id must be specified so that proxy can configure itself."));
    }
    let inbound = match (flag("listen"), flag("service-addr")) {
        ("", _) => None,
        (_, "") => {
            return Err(config_error(
                "-service-addr must be specified with -listen so the proxy knows the backend service address.",
            ));
        }
        (listen, local) => Some(InboundListener {
            listen: with_default_host(listen, "0.0.0.0"),
            local: with_default_host(local, "127.0.0.1"),
            ..InboundListener::default()
        }),
    };
    let upstreams =
        run.flags.all("upstream").iter().map(|written| parse_upstream_flag(written)).collect::<Result<_, _>>()?;
    Ok(ProxySpec { service: flag("service").to_owned(), inbound, upstreams })
}

/// Returns the ID of a service's sidecar proxy. Fails unless exactly one is registered.
fn find_sidecar_id(client: &Client, service: &str) -> Result<String, Failure> {
    let known = client.fetch_json(Call::new("GET", "/v1/agent/services")).map_err(config_error)?;
    let known = known.as_object().into_iter().flatten();
    let proxies = known.filter(|(_, one)| one["Kind"] == "connect-proxy");
    let proxies = proxies.filter_map(|(id, one)| Some((id, one["Proxy"]["DestinationServiceID"].as_str()?)));
    let mut found = Vec::from_iter(proxies.filter(|(_, destination)| destination.eq_ignore_ascii_case(service)));
    if found.iter().any(|(_, destination)| *destination == service) {
        found.retain(|(_, destination)| *destination == service);
    }
    match found[..] {
        [(id, _)] => Ok(id.clone()),
        [] => Err(config_error(format!("No sidecar proxy registered for {service}"))),
        _ => Err(config_error(format!(
            "More than one sidecar proxy registered for {service}. Start proxy with -proxy-id"
        ))),
    }
}

/// Builds the proxy's service registration if `-register` is set.
fn build_registration(run: &Invocation, what: &ProxySpec) -> Result<Option<Value>, Failure> {
    if !run.flags.bool("register") {
        return Ok(None);
    }
    let inbound = what.inbound.as_ref().ok_or_else(|| config_error("-register needs -listen"))?;
    let (host, port) = split_host_port(&inbound.listen).unwrap_or_default();
    let port: u16 = port.parse().map_err(|_| {
        config_error(format!("-listen: {:?} has no valid port: expected HOST:PORT or :PORT", inbound.listen))
    })?;
    let suffix = run.flags.last("register-id").filter(|suffix| !suffix.is_empty());
    let name = format!("{}-proxy", what.service);
    let id = suffix.map_or_else(|| name.clone(), |suffix| format!("{name}-{suffix}"));
    let address = if host == "0.0.0.0" { "" } else { host };
    let reached = if address.is_empty() { "127.0.0.1" } else { host };
    Ok(Some(json!({
        "Kind": "connect-proxy", "ID": id, "Name": name, "Address": address, "Port": port,
        "Proxy": {"DestinationServiceName": what.service},
        "Check": {"Name": "proxy listens", "TCP": join_host_port(reached, port), "Interval": "10s", "Status": "passing"},
    })))
}

fn proxy(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let mut what = proxy_spec_from_flags(run, &client)?;
    let shared_ports = PortRanges::parse(run.flags.all("shared-port"))
        .map_err(|error| config_error(format!("-shared-port: {error}")))?;
    if let Some(inbound) = &mut what.inbound {
        inbound.policy = Arc::new(OriginPolicy { shared_ports, ..OriginPolicy::default() });
    }
    let registration = build_registration(run, &what)?;
    let level = run.flags.last("log-level").filter(|level| !level.is_empty()).unwrap_or("info");
    let level = Level::parse(level).ok_or_else(|| config_error(format!("{level:?} is not a valid log level")))?;
    let options = LogOptions { json: run.flags.bool("log-json"), ..LogOptions::console(level, "proxy") };
    let log = LogStream::install(&options, Arc::new(SystemClock)).map_err(config_error)?;
    // Create a multi-threaded runtime, so that the proxied connections can use all cores. The API client's runtime is
    // single-threaded.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(config_error)?;
    let api = client.api();
    let done = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        let failed = |error| Failure::new(format!("Error registering the proxy: {error}"));
        if let Some(service) = &registration {
            let call = Call::new("PUT", "/v1/agent/service/register").body(service.to_string().into_bytes());
            api.send(call).await.and_then(RawResponse::ok).map_err(failed)?;
        }
        let stop = async { _ = signals.next().await };
        let source = Arc::new(HttpSource(api.clone()));
        let host = ProxyDependencies { env: Env::real(), source, dialer: None, metrics: Arc::default() };
        let ended = agent_proxy::run(&host, &what, stop).await;
        if let Some(service) = &registration {
            let path = format!("/v1/agent/service/deregister/{}", escape_path(&json_field_text(service, "ID")));
            if let Err(error) = api.send(Call::new("PUT", path)).await.and_then(RawResponse::ok) {
                tracing::warn!(%error, "could not deregister the proxy");
            }
        }
        ended.map_err(Failure::new)
    });
    runtime.shutdown_background();
    log.flush();
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upstream_flag_is_parsed_into_a_service_name_and_a_listen_address() {
        let listen = |written: &str| parse_upstream_flag(written).map(|found| (found.service, found.listen));
        assert_eq!(listen("db:8181"), Ok(("db".to_owned(), "127.0.0.1:8181".to_owned())));
        assert_eq!(listen("db:0.0.0.0:8181"), Ok(("db".to_owned(), "0.0.0.0:8181".to_owned())));
        for wrong in ["zz", ":8181", "db:x", "db:"] {
            assert!(listen(wrong).is_err(), "{wrong}");
        }
    }
}
