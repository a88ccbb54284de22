//! Validates the content of a revision's items with the decoders that an agent uses for its own configuration.
//!
//! The fleet commands validate each block of a directory, and the hub validates the whole revision again. This module
//! also rejects the settings that no site accepts from a hub. Each site checks the limits of its own configuration.

use std::collections::{BTreeMap, BTreeSet};

use agent_api::definition::{self, Defaults, Source};
use agent_core::acl::rules::{self, RuleSyntax};
use agent_core::digest::Digest;
use agent_core::labels::is_valid_name;
use agent_core::signature::{self, PublicKey};
use agent_core::state::blob::BlobRef;
use agent_fleet_records::applied::query::check_query;
use agent_fleet_records::desired::check::check_node_selector;
use agent_fleet_records::desired::placeholder::PlaceholderText;
use agent_fleet_records::desired::{Assignment, Definition, Item, ItemKind, PolicyItem, Revision};
use agent_local::plugin::settings::{self, PluginOrigin};
use agent_local::plugin::trust::{parse_sig_file, signature_error_message};
use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::plugin::release::{Release, storage_name_for_releases};
use agent_query_rules::prepared::Query;
use agent_wasm::Host;
use serde_json::{Map, Value};

use super::restrictions;

/// The name of an inline template in its error messages.
pub const INLINE_TEMPLATE_NAME: &str = "contents";

/// The template fields that a hub cannot set.
const TEMPLATE_FIELDS_DENIED_TO_HUB: [&str; 9] =
    ["token", "source", "exec", "template_group", "for_each", "user", "group", "sandbox_path", "check_config"];

/// The result of validating a definition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefinitionSummary {
    /// The name that identifies the definition in a revision, such as a check's ID or a template's destination.
    pub name: String,
    /// The plugins that the definition uses.
    pub plugins: Vec<String>,
    /// For a template, the names of the ACL policies for which it requests tokens.
    pub policies: BTreeSet<String>,
    /// Warnings about problems that do not make the definition invalid, such as an unknown service kind.
    pub warnings: Vec<String>,
}

/// Validates a service, check or template.
///
/// # Errors
/// The first invalid field.
pub fn check_definition(kind: ItemKind, definition: &Definition) -> Result<DefinitionSummary, String> {
    check_node_selector(&definition.nodes).map_err(|error| error.to_string())?;
    let body = std::slice::from_ref(&definition.body);
    let (name, checks, warnings) = match kind {
        ItemKind::Template => return check_template(&definition.body),
        ItemKind::Service => {
            let decoded = definition::decode_services(&body[0], &Defaults::file());
            let services = decoded.map_err(|error| error.to_string())?;
            if services.iter().any(|service| !service.token.is_empty()) {
                return Err(local_only_field_error("token"));
            }
            let name = services.first().map(|spec| spec.service.id.clone()).unwrap_or_default();
            restrictions::validate_service_id(&name)?;
            let checks = services.into_iter().flat_map(|service| service.checks).collect();
            (name, checks, definition::warnings_of(body, &[], Source::File))
        }
        _ => {
            let checks = definition::decode_checks(&body[0], &Defaults::file()).map_err(|error| error.to_string())?;
            (checks[0].id.clone(), checks, definition::warnings_of(&[], body, Source::File))
        }
    };
    let plugins =
        checks.iter().filter_map(|check| validate_health_check(check).transpose()).collect::<Result<_, _>>()?;
    Ok(DefinitionSummary { name, plugins, policies: BTreeSet::new(), warnings })
}

fn local_only_field_error(field: &str) -> String {
    format!("{field} is not allowed in a fleet: remove it, or move the block to the site's own configuration")
}

fn validate_command_name(field: &str, words: &[String], example: &str) -> Result<(), String> {
    match words {
        [name] if is_valid_name(name) => Ok(()),
        _ => Err(format!(
            "{field} must be the name of a command in the site's own fleet.commands setting, such as {example}"
        )),
    }
}

/// Validates a health check definition. Returns the name of the plugin that the check uses, if any.
fn validate_health_check(check: &CheckSpec) -> Result<Option<String>, String> {
    restrictions::validate_check_id(&check.id)?;
    if !check.token.is_empty() {
        return Err(local_only_field_error("token"));
    }
    if check.deregister_critical_service_after_ms > 0 {
        return Err(local_only_field_error("deregister_critical_service_after"));
    }
    match &check.kind {
        CheckKind::Fixed => Err(local_only_field_error("os_service")),
        CheckKind::Docker { .. } => Err(local_only_field_error("docker_container_id")),
        CheckKind::Script { args } => validate_command_name("args", args, "[\"check-printer\"]").map(|()| None),
        CheckKind::Plugin { plugin, .. } => Ok(Some(plugin.clone())),
        _ => Ok(None),
    }
}

fn check_template(body: &Value) -> Result<DefinitionSummary, String> {
    if let Some(field) = TEMPLATE_FIELDS_DENIED_TO_HUB.into_iter().find(|field| body.get(field).is_some()) {
        return Err(local_only_field_error(field));
    }
    let mut settings =
        agent_template::settings::decode_agent_templates(Map::from_iter([("template".to_owned(), body.clone())]))?;
    let (Some(template), true) = (settings.templates.pop(), body.is_object()) else {
        return Err("a template must be a block".to_owned());
    };
    if let Some(exec) = &template.exec {
        validate_command_name("command", &exec.command, "\"reload-nginx\"")?;
        restrictions::validate_command_timeout(exec.timeout)?;
    }
    if let Some(check) = &template.check {
        validate_command_name("check", std::slice::from_ref(check), "\"test-nginx\"")?;
    }
    if template.perms.is_some_and(|mode| mode > 0o777) {
        return Err("perms must be at most 0777".to_owned());
    }
    check_destination(&template.destination)?;
    let plugins: Vec<_> = Some(template.renderer).filter(|renderer| !renderer.is_empty()).into_iter().collect();
    let policies = match plugins.is_empty() {
        true => restrictions::parse_template_policies(INLINE_TEMPLATE_NAME, &template.contents, &template.delimiters)?,
        false => BTreeSet::new(),
    };
    Ok(DefinitionSummary { name: template.destination, plugins, policies, warnings: settings.warnings })
}

/// Validates a template's destination path.
///
/// Only the file name is checked for forbidden characters. The directory names are not, because each site configures
/// its own template directories, and they may contain any character.
fn check_destination(destination: &str) -> Result<(), String> {
    let mut names = destination.strip_prefix('/').unwrap_or_default().rsplit('/');
    match names.next().is_some_and(restrictions::is_allowed_template_file_name)
        && names.all(|name| !matches!(name, "" | "." | ".."))
    {
        true => Ok(()),
        false => {
            Err("destination must be an absolute path without \"..\", and its file name must consist of letters, \
            digits and ._-+@ and not start with a dot"
                .to_owned())
        }
    }
}

/// Validates a `plugin` block. `has_file` is true if the plugin's file is assigned to sites together with the block.
/// The block's `source` setting adds that file.
///
/// # Errors
/// The first invalid field.
pub fn check_plugin(name: &str, definition: &Definition, has_file: bool) -> Result<(), String> {
    check_node_selector(&definition.nodes).map_err(|error| error.to_string())?;
    if name.contains("--") {
        return Err("the name must not contain \"--\", which the names of releases use".to_owned());
    }
    match settings::parse_plugin_settings(&definition.body).map_err(|error| error.to_string())?.origin {
        PluginOrigin::File(_) => {
            Err("path is not allowed in a fleet: set source to a file in the fleet directory".into())
        }
        PluginOrigin::Digest(_) if has_file => Err("digest cannot be combined with source".to_owned()),
        PluginOrigin::Bundled if has_file => Err("bundled cannot be combined with source".to_owned()),
        PluginOrigin::Digest(_) | PluginOrigin::Bundled | PluginOrigin::Published | PluginOrigin::Hub { .. } => Ok(()),
    }
}

/// Validates an ACL policy.
///
/// # Errors
/// The rules are invalid.
pub fn check_policy(policy: &PolicyItem) -> Result<(), String> {
    rules::validate(&policy.rules, RuleSyntax::Current).map_err(|error| error.to_string())
}

/// Decodes and validates the body of a `query` block, which has the fields of the HTTP API.
///
/// # Errors
/// The query is invalid.
pub fn decode_query_block(name: &str, body: &serde_json::Value) -> Result<Query, String> {
    let query =
        crate::query::body::decode(body, agent_api::definition::Source::File).map_err(|error| error.to_string())?;
    check_query(name, &query).map_err(|error| error.to_string())?;
    Ok(query)
}

/// Returns a warning for each ACL policy in `revision` whose rules name an unknown resource. Identical policies get one
/// warning.
pub(super) fn policy_warnings(revision: &Revision, content: impl Fn(&BlobRef) -> Option<Vec<u8>>) -> Vec<String> {
    let policies = revision.items().filter(|item| item.kind == ItemKind::Policy);
    let distinct: BTreeSet<_> = policies.map(|item| (&item.name, item.content)).collect();
    let warning = |(name, blob): (&String, BlobRef)| {
        let policy: PolicyItem = serde_json::from_slice(&content(&blob)?).ok()?;
        Some(format!("ACL policy {name:?}: {}", rules::unknown_resource_warning(&policy.rules)?))
    };
    distinct.into_iter().filter_map(warning).collect()
}

/// Validates a plugin file and its signature. If the file is a plugin release, `component` is the digest of the
/// WebAssembly component that the release must belong to.
///
/// # Errors
/// The file has another format, or its signature is wrong or not trusted.
pub fn check_plugin_file(
    content: &[u8],
    signature: Option<&[u8]>,
    component: Option<Digest>,
    trusted: &[PublicKey],
) -> Result<(), String> {
    let is_component = agent_wasm::FileKind::of(content).is_webassembly();
    match component {
        Some(digest) if Release::decode(content).map_err(|error| error.to_string())?.manifest().component != digest => {
            return Err("the release belongs to another version of the plugin: delete the release, or run `lictor \
                plugin sign -release` again"
                .to_owned());
        }
        None if content.len() as u64 > agent_core::state::plugin::FILE_BYTES_MAX => {
            return Err("the file is larger than 16 MiB: compress it with gzip, and use the .wasm.gz file".to_owned());
        }
        None if !is_component && !Host::is_compiled(content) => {
            return Err("the file is not a WebAssembly component or a precompiled plugin".to_owned());
        }
        None if !is_component && signature.is_none() => {
            return Err("a precompiled plugin needs a signature: run `lictor plugin sign`".to_owned());
        }
        Some(_) | None => {}
    }
    let signature = signature.map(|text| parse_sig_file(&String::from_utf8_lossy(text)));
    let signature = signature.transpose().map_err(|error| error.to_string())?;
    signature::check_file_signature(&Digest::of(content), signature.as_ref(), trusted)
        .map_err(|error| signature_error_message(&error))
}

/// Validates the content of every item, and returns the errors. If `trusted` has keys, each plugin must be signed by
/// one of those keys.
pub fn check_revision(
    revision: &Revision,
    content: impl Fn(&BlobRef) -> Option<Vec<u8>>,
    trusted: &[PublicKey],
) -> Vec<String> {
    let mut errors = Vec::new();
    let mut checked = BTreeSet::new();
    for assignment in &revision.assignments {
        let plugins = PluginItems::from_assignment(assignment);
        let is_opaque = |item: &Item| {
            matches!(item.kind, ItemKind::Prefix | ItemKind::Key) && !assignment.has_placeholders_in(item)
        };
        for item in assignment.items.iter().filter(|item| !is_opaque(item)) {
            let result = plugins.dependencies_of(item).and_then(|role| {
                match checked.insert((item.kind, &item.name, item.content, role, assignment.has_placeholders_in(item)))
                {
                    true if assignment.has_placeholders_in(item) => check_item_with_placeholders(item, role, &content),
                    true => check_item_content(item, role, &content, trusted),
                    false => Ok(()),
                }
            });
            if let Err(reason) = result {
                errors.push(format!("{}: {} {:?}: {reason}", assignment.title(), item.kind.name(), item.name));
            }
        }
    }
    errors
}

/// Plugin items cannot be validated in isolation: a plugin file needs its signature, for example. This struct holds the
/// content of the other items that one item needs.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ItemDependencies {
    /// The plugin's WebAssembly file. Set when validating a `plugin` block or a plugin's precompiled release.
    file: Option<BlobRef>,
    /// The signature of a plugin file.
    signature: Option<BlobRef>,
}

/// The plugin blocks, plugin files and signatures among the items of one `Assignment`.
struct PluginItems<'a>(BTreeMap<(ItemKind, &'a str), BlobRef>);

impl<'a> PluginItems<'a> {
    fn from_assignment(assignment: &'a Assignment) -> Self {
        let kinds = [ItemKind::Plugin, ItemKind::PluginFile, ItemKind::PluginSignature];
        let items = assignment.items.iter().filter(|item| kinds.contains(&item.kind));
        PluginItems(items.map(|item| ((item.kind, item.name.as_str()), item.content)).collect())
    }

    fn dependencies_of(&self, item: &Item) -> Result<ItemDependencies, String> {
        let find = |kind, name: &str| self.0.get(&(kind, name)).copied();
        let file = find(ItemKind::PluginFile, &item.name);
        let signature = find(ItemKind::PluginSignature, &item.name);
        match item.kind {
            ItemKind::Plugin => Ok(ItemDependencies { file, signature: None }),
            ItemKind::PluginSignature if file.is_none() => Err("the assignment has no such plugin file".to_owned()),
            ItemKind::PluginFile if find(ItemKind::Plugin, &item.name).is_some() => {
                Ok(ItemDependencies { file: None, signature })
            }
            ItemKind::PluginFile => {
                let owner = self
                    .0
                    .keys()
                    .find(|(kind, name)| *kind == ItemKind::Plugin && storage_name_for_releases(name) == item.name);
                let component = owner.and_then(|(_, name)| find(ItemKind::PluginFile, name));
                Ok(ItemDependencies { file: Some(component.ok_or("the assignment has no such plugin")?), signature })
            }
            _ => Ok(ItemDependencies::default()),
        }
    }
}

fn check_item_with_placeholders(
    item: &Item,
    role: ItemDependencies,
    content: impl Fn(&BlobRef) -> Option<Vec<u8>>,
) -> Result<(), String> {
    let bytes = content(&item.content).ok_or_else(|| format!("the blob {} is missing", item.content.digest))?;
    let pattern = PlaceholderText::parse(item.kind, &bytes).map_err(|error| error.to_string())?;
    pattern.validate_with_dummy_values(|sample| check_item_content(item, role, |_| Some(sample.to_vec()), &[]))
}

fn check_item_content(
    item: &Item,
    role: ItemDependencies,
    content: impl Fn(&BlobRef) -> Option<Vec<u8>>,
    trusted: &[PublicKey],
) -> Result<(), String> {
    let read = |blob: &BlobRef| content(blob).ok_or_else(|| format!("the blob {} is missing", blob.digest));
    let bytes = read(&item.content)?;
    // Discard the decoder's error, because it would quote the content.
    let malformed = |_| "the content is not the JSON of such an item".to_owned();
    match item.kind {
        ItemKind::Prefix | ItemKind::Key | ItemKind::PluginSignature => Ok(()),
        ItemKind::Policy => check_policy(&serde_json::from_slice(&bytes).map_err(malformed)?),
        ItemKind::Query => check_query(&item.name, &serde_json::from_slice(&bytes).map_err(malformed)?)
            .map_err(|error| error.to_string()),
        ItemKind::PluginFile => {
            let signature = role.signature.as_ref().map(read).transpose()?;
            check_plugin_file(&bytes, signature.as_deref(), role.file.map(|file| file.digest), trusted)
        }
        ItemKind::Plugin => {
            check_plugin(&item.name, &serde_json::from_slice(&bytes).map_err(malformed)?, role.file.is_some())
        }
        ItemKind::Service | ItemKind::Check | ItemKind::Template => {
            match check_definition(item.kind, &serde_json::from_slice(&bytes).map_err(malformed)?)?.name {
                name if name == item.name => Ok(()),
                name => Err(format!("the item must be named {name:?}, after its definition")),
            }
        }
    }
}
