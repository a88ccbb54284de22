//! `services register` and `services deregister`, from flags or definition files.
//!
//! Definitions are sent unvalidated; the agent checks their fields.

mod removal;

use std::path::PathBuf;

use agent_api::definition::{self, Source};
use agent_cli::client::{Call, Client};
use agent_cli::command::{COMMAND_GROUP_DEFAULTS, Command, Failure, Invocation, json_field_text};
use agent_cli::options::RequestScope;
use agent_compat::go::{atoi, quote};
use agent_compat::goflag::FlagSpec;
use agent_compat::host_port::split_host_port;
use agent_daemon::config;
use serde_json::{Map, Value, json};

use removal::Removal;

/// The command table rows.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "services",
        synopsis: "Register, deregister and export services",
        about: "Registers and deregisters services with the local agent, and exports them to cluster peers.",
        examples: &["services register -name=web -port=80", "services deregister -id=web"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "services deregister",
        synopsis: "Deregister services from an agent",
        arguments: "[options] [FILE...]",
        about: "Deregisters the service given by -id, or all services defined in the given files.\n\
            Fails if the agent has a service of that name under another ID. Succeeds if the agent does\n\
            not have the service, and warns if another node has it.",
        examples: &["services deregister -id=web", "services deregister web.hcl"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[FlagSpec::value("id", "string", "ID of the service.")],
        flag_error_code: 1,
        run: Some(deregister),
    },
    Command {
        name: "services register",
        synopsis: "Register services with an agent",
        arguments: "[options] [FILE...]",
        about: "Registers one service described by flags, or all services defined in the given HCL or\n\
            JSON files. The agent keeps the services until they are deregistered.",
        examples: &["services register -name=web -port=80 -tag=blue", "services register web.hcl"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("address", "string", "Address of the service."),
            FlagSpec::value("id", "string", "ID of the service. The default is its name."),
            FlagSpec::value(
                "kind",
                "string",
                "Kind of the service, such as connect-proxy. Omit it for a regular service.",
            ),
            FlagSpec::pair("meta", "Metadata as key=value. May be given several times.").repeated(),
            FlagSpec::value("name", "string", "Name of the service."),
            FlagSpec::int("port", "Port of the service."),
            FlagSpec::value("socket", "string", "Path of the service's Unix socket, instead of -address and -port."),
            FlagSpec::value("tag", "value", "A tag for the service. May be given several times.").repeated(),
            FlagSpec::pair("tagged-address", "A tagged address as name=host:port. May be given several times.")
                .repeated(),
        ],
        flag_error_code: 1,
        run: Some(register),
    },
];

/// Runs `services register`.
fn register(run: &mut Invocation) -> Result<(), Failure> {
    let name = run.flags.last("name").unwrap_or_default().to_owned();
    if run.args().is_empty() && name.is_empty() {
        return Err(Failure::new("Service registration requires at least one argument or flags."));
    }
    if !run.args().is_empty() && !name.is_empty() {
        return Err(Failure::new("Service registration requires arguments or -id, not both."));
    }
    let services = if name.is_empty() { services_from_files(run)? } else { vec![service_from_flags(run, &name)?] };
    for warning in definition::warnings_of(&services, &[], Source::File) {
        run.eprint_line(&warning);
    }
    let client = client_of_requested_datacenter(run)?;
    for service in services {
        let name = json_field_text(&service, "name");
        let call = Call::new("PUT", "/v1/agent/service/register").body(service.to_string().into_bytes());
        client
            .send_expecting_200(call)
            .map_err(|error| Failure::new(format!("Error registering service {}: {error}", quote(&name))))?;
        run.print_line(&format!("Registered service: {name}"));
    }
    Ok(())
}

fn service_from_flags(run: &Invocation, name: &str) -> Result<Value, Failure> {
    let flag = |name: &str| run.flags.last(name).unwrap_or_default();
    let meta: Map<String, Value> = run.flags.pairs("meta").map(|(key, value)| (key.to_owned(), json!(value))).collect();
    let mut tagged = Map::new();
    for (key, address) in run.flags.pairs("tagged-address") {
        let (host, port) =
            host_and_port(address).map_err(|reason| Failure::new(format!("Invalid Tagged Address: {reason}")))?;
        tagged.insert(key.to_owned(), json!({ "Address": host, "Port": port }));
    }
    let mut service = json!({
        "kind": flag("kind"), "id": flag("id"), "name": name, "address": flag("address"),
        "port": run.flags.int("port"), "tags": run.flags.all("tag"), "meta": meta, "tagged_addresses": tagged,
    });
    if !flag("socket").is_empty() {
        service["socket_path"] = flag("socket").into();
    }
    Ok(service)
}

/// Splits `host:port`. The error messages match Go's.
fn host_and_port(address: &str) -> Result<(&str, i64), String> {
    let (host, port) = split_host_port(address).ok_or_else(|| format!("address {address}: missing port in address"))?;
    Ok((host, atoi(port)?))
}

/// Runs `services deregister`.
fn deregister(run: &mut Invocation) -> Result<(), Failure> {
    let id = run.flags.last("id").unwrap_or_default().to_owned();
    if run.args().is_empty() && id.is_empty() {
        return Err(Failure::new("Service deregistration requires at least one argument or -id."));
    }
    if !run.args().is_empty() && !id.is_empty() {
        return Err(Failure::new("Service deregistration requires arguments or -id, not both."));
    }
    // Collect the ID and name of each service. The name is used only in error messages, and is empty if `-id` is given.
    let named: Vec<(String, String)> = if id.is_empty() {
        services_from_files(run)?.iter().map(|service| (id_of(service), json_field_text(service, "name"))).collect()
    } else {
        vec![(id, String::new())]
    };
    let client = client_of_requested_datacenter(run)?;
    let mut errors = Vec::new();
    for (id, name) in named {
        let failed = |error| Failure::new(format!("Error registering service {}: {error}", quote(&name)));
        match removal::deregister(&client, &id).map_err(failed)? {
            Removal::Gone => {}
            Removal::Unverified(cause) => {
                run.eprint_line(&format!("Warning: could not look for service {} on other nodes: {cause}", quote(&id)));
            }
            Removal::Elsewhere(place) => {
                run.eprint_line(&format!("Warning: service {} was not removed: {place}", quote(&id)));
            }
            Removal::Missed(remedy) => {
                errors.push(format!("Error deregistering service {}: {remedy}", quote(&id)));
                continue;
            }
        }
        run.print_line(&format!("Deregistered service: {id}"));
    }
    if errors.is_empty() { Ok(()) } else { Err(Failure::new(errors.join("\n"))) }
}

/// Returns the client, unless `-datacenter` names another datacenter: an agent changes only its own services.
fn client_of_requested_datacenter(run: &Invocation) -> Result<Client, Failure> {
    let client = run.client()?;
    let Some(wanted) = run.flags.last("datacenter").filter(|name| !name.is_empty()) else { return Ok(client) };
    let own = client.fetch_json(Call::get("/v1/agent/self")).map(|own| own["Config"]["Datacenter"].clone());
    // This list starts with the agent's datacenter. It needs a server, but no permission.
    let own = own.or_else(|_| client.fetch_json(Call::get("/v1/catalog/datacenters")).map(|all| all[0].clone()));
    let own = own.map_err(|error| {
        Failure::new(format!(
            "Error: could not check that the agent is in datacenter {wanted}: {error}. Omit -datacenter."
        ))
    })?;
    match own.as_str().unwrap_or_default() {
        own if own.eq_ignore_ascii_case(wanted) => Ok(client),
        own => Err(Failure::new(format!(
            "Error: the agent is in datacenter {own}. Select an agent of {wanted} with -http-addr."
        ))),
    }
}

fn id_of(service: &Value) -> String {
    Some(json_field_text(service, "id")).filter(|id| !id.is_empty()).unwrap_or_else(|| json_field_text(service, "name"))
}

/// Reads all services defined in the given files and directories, and warns about skipped files.
fn services_from_files(run: &mut Invocation) -> Result<Vec<Value>, Failure> {
    let paths: Vec<PathBuf> = run.args().iter().map(PathBuf::from).collect();
    let (services, warnings) = config::service_definitions(&paths)
        .map_err(|error| Failure::new(format!("Error: {}", error.message_with_hints())))?;
    for warning in warnings {
        run.eprint_line(&warning);
    }
    Ok(services.into_iter().map(to_api_definition).collect())
}

/// Converts a service definition from the file format to the API format: a check's `id` becomes `check_id`, and whole
/// floats become integers.
fn to_api_definition(mut service: Value) -> Value {
    whole_floats_to_integers(&mut service);
    if let Some(block) = service.get_mut("ports").filter(|ports| ports.is_object()) {
        *block = json!([block.take()]);
    }
    for name in ["check", "checks"] {
        let checks: &mut [Value] = match service.get_mut(name) {
            Some(Value::Array(checks)) => checks,
            Some(check) => std::slice::from_mut(check),
            None => &mut [],
        };
        for check in checks.iter_mut().filter_map(Value::as_object_mut) {
            if let Some(id) = check.remove("id") {
                check.insert("check_id".to_owned(), id);
            }
        }
    }
    service
}

/// Converts whole floats such as `80.0`, which some config generators emit, to integers.
fn whole_floats_to_integers(value: &mut Value) {
    match value {
        Value::Number(number) => {
            let whole = number.as_f64().filter(|_| number.is_f64()).filter(|found| found.fract() == 0.0);
            // Convert only values of up to 32 bits, which both `f64` and `i64` represent exactly.
            if let Some(whole) = whole.filter(|found| found.abs() <= f64::from(u32::MAX)) {
                *value = Value::from(whole as i64);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(whole_floats_to_integers),
        Value::Object(members) => members.values_mut().for_each(whole_floats_to_integers),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_definition_is_converted_from_file_format_to_api_format() {
        let written = json!({"name": "web", "port": 80.0, "check": {"id": "c", "interval": 1.5}, "meta": {"a": "1.0"}});
        let expected =
            json!({"name": "web", "port": 80, "check": {"check_id": "c", "interval": 1.5}, "meta": {"a": "1.0"}});
        assert_eq!(to_api_definition(written).to_string(), expected.to_string());
    }
}
