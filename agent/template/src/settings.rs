//! consul-template's configuration, read from HCL or JSON files and from flags.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_compat::{duration, go, hcl, text};
use agent_node_rules::secret::Secret;
use agent_render::{DebounceSettings, Delimiters, RenderOptions};
use rustix::process::Signal;
use serde_json::{Map, Value, json};

pub use super::config_block::UnknownKey;
use super::config_block::{ConfigBlock, merge};
pub use super::consul::ConsulSettings;
use super::consul::parse_consul_block;
use super::directory::files_below;
pub use super::exec::Exec;
use agent_runtime::telemetry::{Level, LogOptions, SyslogOptions};

use super::exec::{parse_exec_block, take_signal_setting};
use super::ineffective;
use super::input_file::read_input_file;
use super::staging::split_base_directory;
use super::vault::VaultSettings;

/// The default name for log files and the syslog tag.
const DEFAULT_LOG_NAME: &str = "consul-template";

/// The complete consul-template configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The connection settings for the Consul API.
    pub consul: ConsulSettings,
    /// The connection settings for Vault. If unset, the Vault functions fail.
    pub vault: Option<VaultSettings>,
    /// The templates.
    pub templates: Vec<TemplateSettings>,
    /// The template groups, keyed by name. The files of a group are replaced together.
    pub groups: BTreeMap<String, GroupSettings>,
    /// The supervised process.
    pub exec: Option<Exec>,
    /// Whether to exit once all templates have been rendered.
    pub once: bool,
    /// Whether to only parse the templates and exit.
    pub parse_only: bool,
    /// The acceptable lag of a stale response; zero disables stale reads.
    pub max_stale: Duration,
    /// The wait time of blocking queries.
    pub block_query_wait: Duration,
    /// The signal that reloads the configuration.
    pub reload_signal: Option<Signal>,
    /// The signal that stops the `template` command.
    pub kill_signal: Option<Signal>,
    /// The path of the PID file.
    pub pid_file: Option<String>,
    /// The log level and destinations.
    pub log: LogOptions,
    /// Warnings about ignored settings.
    pub warnings: Vec<String>,
}

/// Templates whose files are replaced together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GroupSettings {
    /// The command that runs after the files are replaced.
    pub reload: Option<String>,
    /// The timeout of the reload command.
    pub timeout: Duration,
    /// The ID of an agent health check. If the check is critical after the `reload` command has run, the previous files
    /// are restored.
    pub health_check: Option<String>,
    /// How long to wait after the `reload` command before evaluating `health_check`.
    pub health_timeout: Duration,
    /// The maximum number of agents that replace this group's files at once. Unlimited if unset.
    pub reload_limit: Option<usize>,
}

/// A `template` block.
#[derive(Clone, Debug, PartialEq)]
pub struct TemplateSettings {
    /// The renderer plugin, or empty for the built-in template language.
    pub renderer: String,
    /// The plugin's configuration, as a JSON object.
    pub config: String,
    /// An expression that yields a list or map, with one file rendered per element. Empty for a single file.
    pub for_each: String,
    /// The name of the template's group, or empty for none.
    pub group: String,
    /// The command that must succeed before the file is replaced. `{{.src}}` expands to the staged file.
    pub check: Option<String>,
    /// The text of a file that includes the staged one, for a `check` that cannot read a fragment. In `check`,
    /// `{{.config}}` expands to its path. Empty for none.
    pub check_config: String,
    /// The path of the template file, or empty for an inline template.
    pub source: String,
    /// The text of an inline template.
    pub contents: String,
    /// The ACL token with which the template reads; empty for the agent's.
    pub token: Secret,
    /// The output path.
    pub destination: String,
    /// Whether missing parent directories are created.
    pub create_dest_dirs: bool,
    /// The file mode.
    pub perms: Option<u32>,
    /// The file owner, by name or ID.
    pub user: String,
    /// The Unix group that owns the file.
    pub owning_group: String,
    /// Whether the previous file is kept as `.bak`.
    pub backup: bool,
    /// The command to run after the file changes.
    pub exec: Option<Exec>,
    /// Whether an error stops the runner.
    pub error_fatal: bool,
    /// The action delimiters.
    pub delimiters: Delimiters,
    /// The render options, including restrictions on template functions.
    pub options: RenderOptions,
    /// Whether the destination file must be inside the `options.sandbox` directory. Set for templates that come from a
    /// hub.
    pub is_confined: bool,
    /// The durable record of the template's files and command runs. Set for templates that come from a hub.
    ///
    /// With this record, the agent retries the command until it succeeds, even if the file is unchanged. The agent also
    /// restores files that were changed locally.
    pub ledger: Option<crate::Ledger>,
    /// The name under which the site's `fleet.commands` setting lists this template's command. Set for templates that
    /// come from a hub.
    pub command_name: String,
    /// The minimum and maximum time to batch changes before rendering.
    pub wait: Option<DebounceSettings>,
}

impl TemplateSettings {
    /// Returns the template's name for use in messages.
    pub fn name(&self) -> &str {
        match (self.renderer.as_str(), self.source.as_str()) {
            ("", "") => "(dynamic)",
            ("", source) => source,
            (renderer, _) => renderer,
        }
    }
}

/// Reads configuration files and directories. `flags` take precedence.
///
/// # Errors
/// The configuration is unreadable or invalid. The message names the file and, if known, the line.
pub fn load(paths: &[String], flags: &Map<String, Value>) -> Result<Settings, String> {
    let mut keys = Map::new();
    for path in paths {
        let (files, wrong) = files_below(Path::new(path), false);
        if let Some(reason) = wrong.into_iter().next() {
            return Err(reason);
        }
        for file in files {
            let shown = file.display();
            let bytes = read_input_file(&file).map_err(|error| format!("{shown}: {}", go::format_io_error(&error)))?;
            let text = text::decode(&bytes).map_err(|error| format!("{shown}: {error}"))?;
            let mut read = hcl::parse(&text).map_err(|error| format!("{shown}: {error}"))?;
            hcl::key_order::encode_in_written_order(&mut read, &text, &["template", "config"]);
            let read = read.as_object().cloned().unwrap_or_default();
            // Validate each file on its own first, so that errors can name the file.
            decode(read.clone()).map_err(|reason| with_error_location(&shown.to_string(), &text, &reason))?;
            merge(&mut keys, read);
        }
    }
    merge(&mut keys, flags.clone());
    let settings = decode(keys)?;
    if settings.templates.iter().any(|template| !template.token.0.is_empty()) {
        return Err("template.token applies only in an agent's configuration: set consul.token instead".to_owned());
    }
    resolve_template_groups(settings)
}

/// Prefixes the error message `reason` with the file name and, if possible, a line number. `reason` starts with the
/// name of a key, and the line number is where that key appears in `text`.
fn with_error_location(file: &str, text: &str, reason: &str) -> String {
    let path = reason.split([' ', ':']).next().unwrap_or_default();
    let key = path.rsplit('.').next().unwrap_or_default();
    let is_there = |line: &str| {
        let rest = line.trim_start().trim_start_matches(['"', '{', ',']).trim_start();
        rest.strip_prefix(key).is_some_and(|rest| rest.starts_with(['"', ' ', '=', '{', ':', '\t']))
    };
    match text.lines().position(is_there) {
        Some(line) if !key.is_empty() => format!("{file}:{}: {reason}", line + 1),
        _ => format!("{file}: {reason}"),
    }
}

/// Decodes the templates in an agent's configuration. Turns off `error_fatal` for each template, and makes the retries
/// of Consul and Vault requests unlimited.
///
/// # Errors
/// A key is invalid. The message names the key and the cause.
pub fn decode_agent_templates(keys: Map<String, Value>) -> Result<Settings, String> {
    let warnings = ineffective::agent_warnings(&keys);
    let mut settings = resolve_template_groups(decode(keys)?)?;
    settings.warnings.extend(warnings);
    // Retry forever, because a WAN outage can outlast any fixed number of retries.
    settings.consul.retry.remove_limit();
    settings.vault.iter_mut().for_each(|vault| vault.retry.remove_limit());
    // A token is known by the index of the first template that has it.
    let mut places = BTreeMap::new();
    for (place, template) in settings.templates.iter_mut().enumerate() {
        template.error_fatal = false;
        // A token that cannot read the template's data can read its errors, in the status, the log and `doctor`.
        template.options.hides_values = true;
        if !template.token.0.is_empty() {
            template.options.token = Some(*places.entry(template.token.0.clone()).or_insert(place));
        }
    }
    Ok(settings)
}

/// Validates the group of each template in the merged settings, and gives each ungrouped `for_each` template a group of
/// its own.
fn resolve_template_groups(mut settings: Settings) -> Result<Settings, String> {
    let groups = &mut settings.groups;
    for template in &mut settings.templates {
        if template.group.is_empty() && !template.for_each.is_empty() {
            // The files of all `for_each` elements are replaced together, like the files of a group.
            template.group = format!("for_each {} => {}", template.for_each, template.destination);
            groups.insert(template.group.clone(), GroupSettings::default());
        } else if !template.group.is_empty() && !groups.contains_key(&template.group) {
            return Err(format!("template.template_group: there is no template_group {:?}", template.group));
        }
    }
    Ok(settings)
}

/// Decodes a parsed configuration.
fn decode(keys: Map<String, Value>) -> Result<Settings, String> {
    let warnings = ineffective::warnings(&keys);
    let mut settings = decode_root_block(ConfigBlock::new(keys))?;
    settings.warnings.extend(warnings);
    Ok(settings)
}

/// Returns the first unknown key in or below the top-level block `name`.
pub fn find_unknown_key(name: &str, block: Value) -> Option<UnknownKey> {
    ConfigBlock::new(Map::from_iter([(name.to_owned(), block)])).find_unknown_key(decode_root_block)
}

fn decode_root_block(mut all: ConfigBlock) -> Result<Settings, String> {
    let mut warnings = Vec::new();
    let consul = all.take_block("consul")?.map(parse_consul_block).transpose()?.unwrap_or_default();
    let vault = all.take_block("vault")?.map(VaultSettings::decode).transpose()?.flatten();
    let wait = decode_wait(&mut all)?;
    let delimiters = match all.take_block("default_delimiters")? {
        Some(mut block) => {
            let delimiters = decode_delimiters(&mut block, ["left", "right"], &Delimiters::default())?;
            block.finish()?;
            delimiters
        }
        None => Delimiters::default(),
    };
    let error_fatal = all.take_bool("template_error_fatal")?;
    let defaults =
        TemplateDefaults { wait, delimiters, error_fatal: error_fatal.unwrap_or(true), has_vault: vault.is_some() };
    let templates = all.take_blocks("template")?;
    let templates: Vec<TemplateSettings> =
        templates.into_iter().map(|block| decode_template(block, &defaults)).collect::<Result<_, _>>()?;
    let mut groups = BTreeMap::new();
    for (name, block) in all.take_labeled_blocks("template_group")? {
        groups.insert(name, decode_group(block)?);
    }
    let exec = match all.take_block("exec")? {
        Some(block) => parse_exec_block(block, Duration::ZERO)?,
        None => None,
    };
    for (key, instead) in [
        ("deduplicate", "remove the deduplicate block"),
        ("nomad", "use consul-template for templates that read from Nomad"),
    ] {
        if let Some(mut block) = all.take_block(key)?
            && block.take_bool("enabled")? != Some(false)
        {
            warnings.push(format!("{key} has no effect: {instead}"));
        }
    }
    all.take_bool("err_on_failed_lookup")?;
    let settings = Settings {
        consul,
        vault,
        templates,
        groups,
        exec,
        once: all.take_bool("once")?.unwrap_or(false),
        parse_only: all.take_bool("parse_only")?.unwrap_or(false),
        max_stale: all.take_duration("max_stale")?.unwrap_or(Duration::from_secs(2)),
        block_query_wait: all.take_duration("block_query_wait")?.unwrap_or(Duration::from_secs(60)),
        reload_signal: take_signal_setting(&mut all, "reload_signal", Some(Signal::HUP))?,
        kill_signal: take_signal_setting(&mut all, "kill_signal", Some(Signal::INT))?,
        pid_file: all.take_string("pid_file")?.filter(|path| !path.is_empty()),
        log: decode_log_options(&mut all)?,
        warnings,
    };
    all.finish()?;
    Ok(settings)
}

/// Decodes the log options. Logs go to standard error, and also to `log_file` and `syslog` if set.
fn decode_log_options(all: &mut ConfigBlock) -> Result<LogOptions, String> {
    let written = all.take_string("log_level")?.unwrap_or_else(|| "warn".to_owned());
    let level = match written.to_lowercase().as_str() {
        "warning" => Some(Level::Warn),
        known => Level::parse(known),
    };
    let level = level.ok_or_else(|| format!("log_level must be trace, debug, info, warn or err, not {written:?}"))?;
    let mut options = LogOptions::console(level, DEFAULT_LOG_NAME);
    if let Some(mut block) = all.take_block("log_file")? {
        options.file = block.take_string("path")?.filter(|path| !path.is_empty()).map(PathBuf::from);
        options.rotate_bytes = block.take_number("log_rotate_bytes")?.unwrap_or(0);
        let after = block.take_duration("log_rotate_duration")?.unwrap_or(Duration::from_hours(24));
        options.rotate_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
        options.rotate_files_max = match block.take_string("log_rotate_max_files")? {
            Some(text) => go::atoi(&text).map_err(|reason| format!("log_file.log_rotate_max_files: {reason}"))?,
            None => 0,
        };
        block.finish()?;
    }
    if let Some(mut block) = all.take_block("syslog")? {
        let facility = block.take_string("facility")?.unwrap_or_else(|| "LOCAL0".to_owned());
        let name = block.take_string("name")?.unwrap_or_else(|| DEFAULT_LOG_NAME.to_owned());
        let is_on = block.take_bool("enabled")?.unwrap_or(true);
        block.finish()?;
        if is_on {
            let syslog = SyslogOptions::new(&facility, &name);
            options.syslog = Some(syslog.map_err(|reason| format!("syslog.facility: {reason}"))?);
        }
    }
    Ok(options)
}

/// Decodes `wait { min = "5s" max = "10s" }` or `wait = "5s:10s"`.
fn decode_wait(block: &mut ConfigBlock) -> Result<Option<DebounceSettings>, String> {
    if block.holds_string("wait") {
        let written = block.take_string("wait")?.unwrap_or_default();
        return parse_wait(&written).map_err(|reason| format!("{}: {reason}", block.full_key_name("wait")));
    }
    let Some(mut wait) = block.take_block("wait")? else { return Ok(None) };
    let enabled = wait.take_bool("enabled")?.unwrap_or(true);
    let min = wait.take_duration("min")?.unwrap_or_default();
    let max = wait.take_duration("max")?;
    let max = max.unwrap_or(min.saturating_mul(4));
    if max < min {
        return Err(format!("{} must not be less than min in the same wait block", wait.full_key_name("max")));
    }
    wait.finish()?;
    Ok((enabled && !min.is_zero()).then_some(DebounceSettings { min, max }))
}

/// Parses `min:max`. The maximum defaults to 4 times the minimum.
///
/// # Errors
/// A duration is invalid, or the maximum is less than the minimum.
fn parse_wait(written: &str) -> Result<Option<DebounceSettings>, String> {
    let (min, max) = written.split_once(':').map_or((written, None), |(min, max)| (min, Some(max)));
    let read =
        |text: &str| duration::parse_ms(text.trim()).map(Duration::from_millis).map_err(|error| error.to_string());
    let min = if min.trim().is_empty() { Duration::ZERO } else { read(min)? };
    let max = max.map(read).transpose()?.unwrap_or(min.saturating_mul(4));
    if max < min {
        return Err("the maximum wait must not be less than the minimum".to_owned());
    }
    Ok((!min.is_zero()).then_some(DebounceSettings { min, max }))
}

fn decode_delimiters(
    block: &mut ConfigBlock,
    keys: [&'static str; 2],
    usual: &Delimiters,
) -> Result<Delimiters, String> {
    let [left, right] = keys;
    let given =
        |text: Option<String>, usual: &str| text.filter(|text| !text.is_empty()).unwrap_or_else(|| usual.to_owned());
    Ok(Delimiters {
        left: given(block.take_string(left)?, &usual.left),
        right: given(block.take_string(right)?, &usual.right),
    })
}

fn decode_group(mut block: ConfigBlock) -> Result<GroupSettings, String> {
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    let limit = block.take_number("reload_limit")?.filter(|limit| *limit > 0);
    let found = GroupSettings {
        reload_limit: limit.map(|limit| usize::try_from(limit).unwrap_or(usize::MAX)),
        reload: given(block.take_string("reload")?),
        timeout: block.take_duration("timeout")?.unwrap_or(Duration::from_secs(30)),
        health_check: given(block.take_string("health_check")?),
        health_timeout: block.take_duration("health_timeout")?.unwrap_or(Duration::from_secs(10)),
    };
    block.finish()?;
    Ok(found)
}

/// The global defaults that templates inherit.
struct TemplateDefaults {
    wait: Option<DebounceSettings>,
    delimiters: Delimiters,
    error_fatal: bool,
    has_vault: bool,
}

fn decode_template(mut block: ConfigBlock, defaults: &TemplateDefaults) -> Result<TemplateSettings, String> {
    let text = |found: Option<String>| found.unwrap_or_default();
    let perms = block.take_file_mode("perms")?.filter(|mode| *mode != 0);
    let command_timeout = block.take_duration("command_timeout")?.unwrap_or(Duration::from_secs(30));
    let command = block.take_strings("command")?.filter(|words| words.iter().any(|word| !word.is_empty()));
    let inner = match block.take_block("exec")? {
        Some(inner) => parse_exec_block(inner, command_timeout)?,
        None => None,
    };
    let own_wait = block.holds_string("wait") || !matches!(block.clone().take_block("wait"), Ok(None));
    let check = block.take_string("check")?.filter(|command| !command.is_empty());
    let destination = text(block.take_string("destination")?);
    // `uid` and `gid` are the older names of `user` and `group`. An ID of -1 means unchanged.
    let mut owner =
        |name, id| Ok::<_, String>(text(block.take_string(name)?.or(block.take_string(id)?.filter(|id| id != "-1"))));
    let user = owner("user", "uid")?;
    let owning_group = owner("group", "gid")?;
    let found = TemplateSettings {
        renderer: text(block.take_string("renderer")?),
        config: block.take_object_as_json("config")?,
        for_each: text(block.take_string("for_each")?),
        group: text(block.take_string("template_group")?),
        check,
        check_config: text(block.take_string("check_config")?),
        source: text(block.take_string("source")?),
        contents: text(block.take_string("contents")?),
        token: Secret(text(block.take_string("token")?)),
        destination: destination.clone(),
        create_dest_dirs: block.take_bool("create_dest_dirs")?.unwrap_or(true),
        perms,
        user,
        owning_group,
        backup: block.take_bool("backup")?.unwrap_or(false),
        exec: inner.or(command.map(|command| Exec { command, timeout: command_timeout, ..Exec::default() })),
        error_fatal: block.take_bool("error_fatal")?.unwrap_or(defaults.error_fatal),
        delimiters: decode_delimiters(&mut block, ["left_delimiter", "right_delimiter"], &defaults.delimiters)?,
        options: RenderOptions {
            error_on_missing_key: block.take_bool("error_on_missing_key")?,
            denied: [block.take_strings("function_denylist")?, block.take_strings("function_blacklist")?]
                .into_iter()
                .flatten()
                .flatten()
                .collect(),
            sandbox: text(block.take_string("sandbox_path")?),
            has_vault: defaults.has_vault,
            hides_values: false,
            policy_tokens: Default::default(),
            token: None,
            destination,
        },
        is_confined: false,
        ledger: None,
        command_name: String::new(),
        wait: if own_wait { decode_wait(&mut block)? } else { defaults.wait },
    };
    let source = block.full_key_name("source");
    let contents = block.full_key_name("contents");
    let destination = block.full_key_name("destination");
    let for_each = block.full_key_name("for_each");
    let command = block.full_key_name("command");
    let check_config = block.full_key_name("check_config");
    block.finish()?;
    if !found.check_config.is_empty() && !found.check.as_ref().is_some_and(|check| check.contains(".config")) {
        return Err(format!("{check_config} is not used: pass {{{{.config}}}} to the check command"));
    }
    if !found.for_each.is_empty() {
        if !found.renderer.is_empty() {
            return Err(format!("{for_each}: cannot be combined with renderer; remove for_each"));
        }
        if !found.destination.contains("{{") || split_base_directory(&found.destination).is_none() {
            return Err(format!(
                "{destination} must be a fixed directory followed by a templated file name, such as \"/etc/sites/{{{{ .Name }}}}.conf\""
            ));
        }
    }
    if found.exec.is_some() && !found.group.is_empty() {
        return Err(format!(
            "{command}: not allowed for a template in a group; set reload in the template_group block instead"
        ));
    }
    match (found.source.is_empty(), found.contents.is_empty()) {
        _ if !found.renderer.is_empty() => Ok(found),
        (false, false) => Err(format!("{source} and {contents} are mutually exclusive: set only one of them")),
        (true, true) => {
            Err(format!("{source} is missing: set source to a template file, or contents to an inline template"))
        }
        _ => Ok(found),
    }
}

/// Parses the value of the `-template` flag, `source:destination:command`.
///
/// # Errors
/// The source is empty.
pub fn parse_template_flag(written: &str) -> Result<Value, String> {
    let mut parts = written.splitn(3, ':');
    let source = parts.next().unwrap_or_default();
    if source.is_empty() {
        return Err("-template requires a source file, in the form source:destination:command".to_owned());
    }
    let mut template = json!({ "source": source });
    for key in ["destination", "command"] {
        if let Some(part) = parts.next().filter(|part| !part.is_empty()) {
            template[key] = part.into();
        }
    }
    Ok(template)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn settings_from_text(text: &str) -> Result<Settings, String> {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = folder.path().join("config.hcl");
        fs::write(&file, text).expect("a new file");
        let path = file.display().to_string();
        load(std::slice::from_ref(&path), &Map::new()).map_err(|reason| reason.replace(&path, "config.hcl"))
    }

    #[test]
    fn parses_the_documentation_example() {
        let text = r#"
            consul {
              address = "127.0.0.1:8500"
              auth { enabled = true username = "test" password = "secret" }
            }
            log_level = "warn"
            wait { min = "5s" }
            template {
              contents = "{{key \"hello\"}}"
              destination = "out.txt"
              perms = 0600
              uid = 1000
              gid = -1
              exec { command = "cat out.txt" }
            }
            template {
              source = "a.ctmpl"
              destination = "a"
              command = ["restart", "service", "foo"]
              command_timeout = "60s"
              wait { min = "2s" max = "10s" }
            }
            exec { command = ["/usr/bin/app"] reload_signal = "SIGUSR1" env { custom = ["A=b"] } }
        "#;
        let settings = settings_from_text(text).expect("it is right");
        assert_eq!(settings.consul.auth.as_deref(), Some("test:secret"));
        let [first, second] = &settings.templates[..] else { panic!("{settings:?}") };
        assert_eq!((first.perms, first.wait.map(|wait| wait.max)), (Some(0o600), Some(Duration::from_secs(20))));
        assert_eq!(
            first.exec.as_ref().map(|exec| (&exec.command[..], exec.timeout)),
            Some((&["cat out.txt".to_owned()][..], Duration::from_secs(30)))
        );
        assert_eq!(
            second.exec.as_ref().map(|exec| (exec.command.len(), exec.timeout)),
            Some((3, Duration::from_secs(60)))
        );
        assert_eq!((first.user.as_str(), first.owning_group.as_str()), ("1000", ""));
        assert_eq!(second.wait.map(|wait| wait.max), Some(Duration::from_secs(10)));
        assert_eq!(settings.exec.and_then(|exec| exec.reload_signal), Some(Signal::USR1));
    }

    #[test]
    fn config_errors_identify_the_location_of_the_invalid_setting() {
        for (text, expected) in [
            (
                "template {\n  contents = \"x\"\n  for_each = \"services\"\n  destination = \"/etc/a\"\n}",
                "config.hcl:4: template.destination must be a fixed directory followed by a templated file name, such as \"/etc/sites/{{ .Name }}.conf\"",
            ),
            (
                "template_group \"web\" {}\ntemplate {\n  contents = \"x\"\n  command = \"true\"\n  template_group = \"web\"\n}",
                "config.hcl:4: template.command: not allowed for a template in a group; set reload in the template_group block instead",
            ),
            (
                "consul {\n  adress = \"a\"\n}",
                "config.hcl:2: consul.adress is not a known setting; did you mean address?",
            ),
            (
                "template {\n  destination = \"a\"\n}",
                "config.hcl: template.source is missing: set source to a template file, or contents to an inline template",
            ),
            (
                "kill_signal = \"SIGFOO\"",
                "config.hcl:1: kill_signal: unknown signal \"SIGFOO\"; use a name such as \"SIGHUP\"",
            ),
            ("\nonce = 5", "config.hcl:2: once must be true or false, not 5"),
            ("wait = \"5s:1s\"", "config.hcl:1: wait: the maximum wait must not be less than the minimum"),
            ("max_stale = \"5\"", "config.hcl:1: max_stale: time: missing unit in duration \"5\""),
            ("template {", "config.hcl: At 1:11: expected a key, got: EOF"),
        ] {
            assert_eq!(settings_from_text(text).map(drop), Err(expected.to_owned()), "{text}");
        }
    }

    #[test]
    fn templates_run_by_an_agent_retry_after_errors_by_default() {
        let keys = json!({"template": {"contents": "x", "destination": "x"}}).as_object().cloned();
        let settings = decode_agent_templates(keys.expect("an object")).expect("it is right");
        assert!(!settings.templates[0].error_fatal);
        assert!(settings.consul.retry.delay_after_failures(1_000_000).is_some());
    }

    #[test]
    fn configuration_files_and_flags_are_merged_in_order() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let write = |name: &str, text: &str| fs::write(folder.path().join(name), text).expect("a new file");
        write("a.hcl", "\u{feff}consul { address = \"a\" token = \"t\" }\r\ntemplate { source = \"1\" }\r\n");
        write("b.json", r#"{"consul": {"address": "b"}, "template": [{"source": "2", "template_group": "web"}]}"#);
        write("c.hcl", "template_group \"web\" {}\n");
        let flags = json!({"template": [parse_template_flag("3:out:run: it").expect("it is right")], "once": true});
        let path = folder.path().display().to_string();
        let settings = load(&[path], flags.as_object().expect("an object")).expect("all are right");
        assert_eq!((settings.consul.address.as_deref(), settings.consul.token.as_deref()), (Some("b"), Some("t")));
        let sources: Vec<&str> = settings.templates.iter().map(|template| template.source.as_str()).collect();
        assert_eq!((sources, settings.once), (vec!["1", "2", "3"], true));
        fs::remove_file(folder.path().join("c.hcl")).expect("it is there");
        let lost = load(&[folder.path().display().to_string()], &Map::new()).expect_err("there is no such group");
        assert_eq!(lost, "template.template_group: there is no template_group \"web\"");
        assert_eq!(settings.templates[2].exec.as_ref().map(|exec| exec.command[0].as_str()), Some("run: it"));
    }
}
