//! Decodes a definition from the hub, and enforces the `fleet` block and `wan.hub_policy` on the definition.
//!
//! The ordinary decoders reject unknown fields. This module destructures the decoded structs without `..`, so adding a
//! field causes a compile error here until the code states whether a hub may set that field.

use std::path::{Path, PathBuf};

use agent_api::definition::{Defaults, decode_checks, decode_services};
use agent_core::acl::{Access, Resource};
use agent_endpoints::fleet::restrictions::{self, DENIED_FUNCTIONS, is_allowed_template_file_name};
use agent_fleet_records::applied::NamedDefinition;
use agent_fleet_records::applied::limits::{HubPermissions, RejectedDefinition};
use agent_fleet_records::desired::ItemKind;
use agent_local::plugin::settings::{PluginOrigin, PluginSettings, parse_plugin_settings as decode_plugin};
use agent_node_rules::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use agent_template::settings::{Exec, TemplateSettings, decode_agent_templates};
use serde_json::Value;

use crate::config::FleetLimits;

/// A definition that is ready to run.
pub(super) enum DecodedDefinition {
    Plugin(Box<PluginSettings>),
    /// A service, and its sidecar proxy if it has one.
    Services(Vec<ServiceSpec>),
    /// A check and its extra checks.
    Check(Vec<CheckSpec>),
    Template(Box<TemplateSettings>),
}

/// Decodes a definition from the hub. The error says why the site does not accept the definition.
pub(super) fn decode(
    named: &NamedDefinition,
    limits: &FleetLimits,
    hub: &HubPermissions,
) -> Result<DecodedDefinition, RejectedDefinition> {
    let body = Some(&named.definition.body)
        .filter(|body| body.is_object())
        .ok_or_else(|| "the definition is not a block".to_owned())?;
    match named.kind {
        ItemKind::Plugin => restrict_plugin(decode_plugin(body).map_err(|error| error.to_string())?, body, limits)
            .map(Box::new)
            .map(DecodedDefinition::Plugin),
        ItemKind::Service => {
            let services = decode_services(body, &Defaults::file()).map_err(|error| error.to_string())?;
            services
                .into_iter()
                .map(|spec| restrict_service(spec, limits, hub))
                .collect::<Result<_, _>>()
                .map(DecodedDefinition::Services)
        }
        ItemKind::Check => {
            let specs = decode_checks(body, &Defaults::file()).map_err(|error| error.to_string())?;
            // For a service check, require write access to all services. The check names only a service ID, and only
            // the node can map that ID to a service name.
            match specs[0].service_id.is_empty() {
                true => hub
                    .require_wildcard_access(Access::Write, |name| Resource::Node(name), "write on all nodes")
                    .map_err(|error| error.to_string())?,
                false => hub
                    .require_wildcard_access(Access::Write, |name| Resource::Service(name), "write on all services")
                    .map_err(|error| error.to_string())?,
            }
            let restricted = specs.into_iter().map(|spec| restrict_check(spec, limits));
            restricted.collect::<Result<_, _>>().map(DecodedDefinition::Check)
        }
        ItemKind::Template => {
            // A template reads with the agent's token, and its error messages go back to the hub and can quote what it
            // read. The hub could use that to see any key, node or service. So accept a template only if the hub may
            // read all of them anyway.
            hub.require_wildcard_access(Access::Read, |name| Resource::Key(name), "read on all keys")
                .map_err(|error| error.to_string())?;
            hub.require_wildcard_access(Access::Read, |name| Resource::Node(name), "read on all nodes")
                .map_err(|error| error.to_string())?;
            hub.require_wildcard_access(Access::Read, |name| Resource::Service(name), "read on all services")
                .map_err(|error| error.to_string())?;
            let mut body = body.clone();
            if let Some(config) = body.get_mut("config") {
                named.definition.config_order.encode_object(config);
            }
            let decoded =
                decode_agent_templates([("template".to_owned(), body)].into_iter().collect())?.templates.pop();
            restrict_template(decoded.ok_or_else(|| "the definition is empty".to_owned())?, limits)
                .map(Box::new)
                .map(DecodedDefinition::Template)
        }
        _ => Err("the item is not a definition".to_owned().into()),
    }
}

fn not_permitted(reason: String, missing_setting: String) -> RejectedDefinition {
    RejectedDefinition { reason, missing_setting: Some(missing_setting) }
}

/// Formats a value of a configuration file as one line of HCL.
fn to_hcl(value: &Value) -> String {
    match value {
        Value::Array(items) if items.len() == 1 && items[0].is_object() => to_hcl(&items[0]),
        Value::Array(items) => format!("[{}]", items.iter().map(to_hcl).collect::<Vec<_>>().join(", ")),
        Value::Object(fields) => {
            let is_word = |key: &str| key.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'_');
            let field = |(key, value): (&String, &Value)| match is_word(key) {
                true => format!("{key} = {}", to_hcl(value)),
                false => format!("{key:?} = {}", to_hcl(value)),
            };
            format!("{{ {} }}", fields.iter().map(field).collect::<Vec<_>>().join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.to_string(),
    }
}

fn reject_field_if_set(is_set: bool, field: &str) -> Result<(), String> {
    if is_set { Err(format!("{field} is not allowed in a definition from the hub: remove it")) } else { Ok(()) }
}

fn restrict_plugin(
    settings: PluginSettings,
    body: &Value,
    limits: &FleetLimits,
) -> Result<PluginSettings, RejectedDefinition> {
    // The hub may set any resource limits for the plugin (`PluginSettings::limits`), because the site's
    // `plugin_memory_max` bounds the memory of all plugins together.
    let PluginSettings { origin, grants, limits: _, trials: _, usable_by: _ } = &settings;
    reject_field_if_set(matches!(origin, PluginOrigin::File(_)), "path")?;
    match grants.first_setting_beyond_limit(&limits.plugin_allow) {
        Some(key) => Err(not_permitted(
            format!("allow.{key} exceeds the site's fleet.plugin_allow"),
            format!("plugin_allow {}", to_hcl(&body["allow"])),
        )),
        None => Ok(settings),
    }
}

fn restrict_service(
    spec: ServiceSpec,
    limits: &FleetLimits,
    hub: &HubPermissions,
) -> Result<ServiceSpec, RejectedDefinition> {
    let ServiceSpec { service, checks, token, origin } = spec;
    reject_field_if_set(!token.is_empty(), "token")?;
    restrictions::validate_service_id(&service.id)?;
    if !service.kind.is_empty() && !limits.allow_proxies {
        return Err(not_permitted(
            "a proxy or sidecar needs fleet.allow_proxies = true at the site".to_owned(),
            "allow_proxies = true".to_owned(),
        ));
    }
    for name in [Some(service.name.clone()), service.proxy_destination()].into_iter().flatten() {
        hub.require(Access::Write, Resource::Service(&name), &format!("write on the service {name:?}"))
            .map_err(|error| error.to_string())?;
    }
    let checks = checks.into_iter().map(|spec| restrict_check(spec, limits)).collect::<Result<_, _>>()?;
    Ok(ServiceSpec { service, checks, token, origin })
}

fn restrict_check(mut spec: CheckSpec, limits: &FleetLimits) -> Result<CheckSpec, RejectedDefinition> {
    let CheckSpec {
        id,
        kind,
        token,
        deregister_critical_service_after_ms,
        // `origin` needs no validation here. The agent's local state sets this field itself, and `agent_node_rules::origin`
        // decides what a check with that origin may do.
        origin: _,
        permit: _,
        plugin_tls: _,
        name: _,
        notes: _,
        service_id: _,
        initial_status: _,
        interval_ms: _,
        timeout_ms: _,
        success_before_passing: _,
        failures_before_warning: _,
        failures_before_critical: _,
        output_bytes_max: _,
        sets_tag: _,
    } = &mut spec;
    restrictions::validate_check_id(id)?;
    reject_field_if_set(!token.is_empty(), "token")?;
    // Reject this field, because it would make a failing service disappear from the site's report instead of being
    // reported as failing.
    reject_field_if_set(*deregister_critical_service_after_ms > 0, "deregister_critical_service_after")?;
    match kind {
        CheckKind::Http { method, url: _, header: _, body: _, disable_redirects: _, tls: _ } => {
            if !["", "GET", "HEAD"].contains(&method.as_str()) && !limits.http_methods.contains(method) {
                return Err(not_permitted(
                    format!("the method {method:?} is not in the site's fleet.http_methods"),
                    format!("http_methods = [{method:?}]"),
                ));
            }
        }
        CheckKind::Script { args } => {
            *args = match look_up_allowed_command(args, limits)? {
                [line] => vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()],
                words => words.to_vec(),
            };
        }
        CheckKind::Docker { .. } => reject_field_if_set(true, "docker_container_id")?,
        CheckKind::Fixed => reject_field_if_set(true, "os_service")?,
        // Accept any plugin name. The name may refer to a plugin in a node's own configuration. That node then checks
        // whether the hub may use the plugin.
        CheckKind::Plugin { plugin: _, config: _ }
        | CheckKind::Tcp { address: _, use_tls: _, tls: _ }
        | CheckKind::Udp { address: _ }
        | CheckKind::Grpc { target: _, use_tls: _, tls: _ }
        | CheckKind::H2ping { address: _, use_tls: _, tls: _ }
        | CheckKind::Ttl { ttl_ms: _ }
        | CheckKind::Alias { node: _, service: _ } => {}
    }
    Ok(spec)
}

/// Looks up a command in the site's `fleet.commands`. `words` must be only the command's name, so the hub cannot add
/// arguments.
fn look_up_allowed_command<'a>(words: &[String], limits: &'a FleetLimits) -> Result<&'a [String], RejectedDefinition> {
    let command = if let [name] = words { limits.commands.get(name) } else { None };
    command.map(Vec::as_slice).ok_or_else(|| {
        let name = words.join(" ");
        not_permitted(
            format!("the command {name:?} is not in the site's fleet.commands"),
            format!("commands = {{ {name:?} = \"COMMAND LINE\" }}"),
        )
    })
}

fn restrict_template(
    mut settings: TemplateSettings,
    limits: &FleetLimits,
) -> Result<TemplateSettings, RejectedDefinition> {
    let TemplateSettings {
        renderer,
        for_each,
        group,
        check,
        check_config,
        source,
        contents,
        destination,
        perms,
        user,
        owning_group,
        exec,
        delimiters,
        options,
        is_confined,
        command_name,
        token,
        ledger: _,
        config: _,
        create_dest_dirs: _,
        backup: _,
        error_fatal: _,
        wait: _,
    } = &mut settings;
    let texts = [(&*for_each, "for_each"), (group, "template_group"), (source, "source"), (user, "user")];
    for (text, field) in texts.into_iter().chain([(&*owning_group, "group"), (&options.sandbox, "sandbox_path")]) {
        reject_field_if_set(!text.is_empty(), field)?;
    }
    reject_field_if_set(!check_config.is_empty(), "check_config")?;
    reject_field_if_set(!token.0.is_empty(), "token")?;
    reject_field_if_set(perms.is_some_and(|mode| mode > 0o777), "a setuid, setgid or sticky bit in perms")?;
    (options.sandbox, *is_confined) = (allowed_directory_containing(destination, &limits.template_directories)?, true);
    // Hide values in errors. Errors go into the site's report, which can be read without permission for the template or
    // its keys.
    options.hides_values = true;
    options.denied.extend(DENIED_FUNCTIONS.map(str::to_owned));
    if renderer.is_empty() {
        // Record the ACL policies for which the template requests tokens. The token secrets stay empty for now. The
        // node fills them in when it builds its `NodePlan`.
        let policies = restrictions::parse_template_policies(destination, contents, delimiters)?;
        options.policy_tokens.0 = policies.into_iter().map(|policy| (policy, String::new())).collect();
    }
    if let Some(exec) = exec {
        let Exec { command, timeout, .. } = exec.clone();
        reject_field_if_set(*exec != Exec { command: command.clone(), timeout, ..Exec::default() }, "exec")?;
        restrictions::validate_command_timeout(timeout)?;
        exec.command = look_up_allowed_command(&command, limits)?.to_vec();
        *command_name = command.concat();
    }
    if let Some(check) = check {
        *check = match look_up_allowed_command(std::slice::from_ref(check), limits)? {
            [line] => line.clone(),
            words => {
                words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect::<Vec<_>>().join(" ")
            }
        };
    }
    Ok(settings)
}

/// Returns the allowed directory that contains a template's destination. Symbolic links are checked when the file is
/// written.
fn allowed_directory_containing(destination: &str, directories: &[PathBuf]) -> Result<String, RejectedDefinition> {
    let mut below = directories.iter().filter_map(|directory| {
        let rest = destination.strip_prefix(directory.to_str()?.trim_end_matches('/'))?.strip_prefix('/')?;
        Some((Path::new(directory), rest))
    });
    match below.next() {
        Some((directory, rest)) if rest.split('/').all(is_allowed_template_file_name) => {
            Ok(directory.display().to_string())
        }
        Some(_) => Err("each name in the destination must consist of letters, digits and ._-+@, and must not start \
            with a dot"
            .to_owned()
            .into()),
        None => Err(not_permitted(
            "the destination is not in the site's fleet.template_directories".to_owned(),
            format!("template_directories = [{:?}]", destination.rsplit_once('/').unwrap_or_default().0),
        )),
    }
}
