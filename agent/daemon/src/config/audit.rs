//! The `audit` block. Its sinks are read only if the block is enabled.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use agent_api::definition::{DecodeError, Fields, Source};
use agent_compat::duration;
use agent_runtime::telemetry::audit_sink::{AuditFile, AuditOutput};
use serde_json::Value;

use super::build::SettingsReader;
use super::raw::ConfigDocument;

/// The sink keys that accept only one value, each paired with that value. The value is also the key's default.
const SINGLE_VALUE_SINK_SETTINGS: [(&str, &str); 3] =
    [("type", "file"), ("format", "json"), ("delivery_guarantee", "best-effort")];

/// The keys of a sink that apply only to files.
const FILE_SINK_KEYS: [&str; 4] = ["mode", "rotate_bytes", "rotate_duration", "rotate_max_files"];

const STDOUT_PATH: &str = "/dev/stdout";
const SINKS_MAX: usize = 8;

const MISSING_NAME_ERROR: &str = "audit.sink needs a name, such as sink \"file\" { path = \"/var/log/audit.json\" }";

/// Returns the sinks of the audit log; none if it is disabled. Errors are collected in `reader`.
pub(super) fn read_audit_sinks(reader: &mut SettingsReader<'_>) -> Vec<AuditOutput> {
    if reader.document.bool("audit.enabled") != Some(true) {
        return Vec::new();
    }
    parse_sinks(reader.document).unwrap_or_else(|error| {
        reader.mistakes.push(error);
        Vec::new()
    })
}

fn parse_sinks(document: &ConfigDocument) -> Result<Vec<AuditOutput>, String> {
    let mut sinks = Vec::new();
    let mut paths = BTreeSet::new();
    for block in document.definitions("audit.sink") {
        for (name, body) in block.as_object().ok_or(MISSING_NAME_ERROR)? {
            if !body.is_object() && !body.is_array() {
                return Err(MISSING_NAME_ERROR.to_owned());
            }
            let (path, sink) = parse_sink(body).map_err(|reason| format!("audit.sink {name:?}: {reason}"))?;
            if !paths.insert(path) {
                return Err(format!("audit.sink {name:?}: another sink has the same path: choose another path"));
            }
            sinks.push(sink);
        }
    }
    if sinks.len() > SINKS_MAX {
        return Err(format!("audit has more than {SINKS_MAX} sinks: remove some sink blocks"));
    }
    if sinks.is_empty() {
        let data_dir = document.text("data_dir").filter(|path| !path.is_empty());
        let data_dir = data_dir.ok_or("audit.sink is required if there is no data_dir")?;
        sinks.push(AuditOutput::File(default_audit_file(Path::new(data_dir).join("audit/audit.json"))));
    }
    Ok(sinks)
}

fn default_audit_file(path: PathBuf) -> AuditFile {
    AuditFile { path, mode: 0o600, rotate_bytes: 16 << 20, rotate_ms: 24 * 3_600_000, rotate_files_max: 15 }
}

/// Returns the keys of a `sink` block.
pub(super) fn sink_block_keys() -> Vec<&'static str> {
    [&SINGLE_VALUE_SINK_SETTINGS.map(|(key, _)| key)[..], &["path"], &FILE_SINK_KEYS].concat()
}

fn parse_sink(body: &Value) -> Result<(PathBuf, AuditOutput), String> {
    let keys = sink_block_keys();
    let fields = Fields::open(body, &keys, Source::File, "object").map_err(|error| match error {
        DecodeError::UnknownKey(key) => format!("unknown key {key}; valid keys are {}", keys.join(", ")),
        other => other.to_string(),
    })?;
    if let Some((key, only)) =
        SINGLE_VALUE_SINK_SETTINGS.into_iter().find(|(key, only)| fields.get(key).is_some_and(|value| value != only))
    {
        return Err(format!("{key} must be {only:?}, which is the only supported value"));
    }
    let path = read_optional_field(&fields, "path", Value::as_str, "a file name")?.filter(|path| !path.is_empty());
    let path = PathBuf::from(path.ok_or("path is required: set it to a file name, or to /dev/stdout")?);
    if path == Path::new(STDOUT_PATH) {
        return match FILE_SINK_KEYS.into_iter().find(|key| fields.get(key).is_some()) {
            Some(key) => Err(format!("{key} does not apply to {STDOUT_PATH}: remove it")),
            None => Ok((path, AuditOutput::Stdout)),
        };
    }
    if path.parent() == Some(Path::new("/dev")) {
        return Err(format!("path cannot be a device other than {STDOUT_PATH}: set it to a file name"));
    }
    Ok((path.clone(), AuditOutput::File(parse_file_settings(&fields, path)?)))
}

fn parse_file_settings(fields: &Fields<'_>, path: PathBuf) -> Result<AuditFile, String> {
    let default = default_audit_file(path);
    let mode = |value: &Value| u32::from_str_radix(value.as_str()?, 8).ok().filter(|mode| *mode <= 0o777);
    let bytes = |value: &Value| value.as_u64().filter(|bytes| *bytes > 0);
    let age = |value: &Value| duration::parse_ms(value.as_str()?).ok();
    let count = |value: &Value| value.as_i64().filter(|count| *count > 0);
    let positive = "a positive number, so that the log cannot fill the disk";
    Ok(AuditFile {
        mode: read_optional_field(fields, "mode", mode, "octal permissions in quotes, such as \"0600\"")?
            .unwrap_or(default.mode),
        rotate_bytes: read_optional_field(fields, "rotate_bytes", bytes, positive)?.unwrap_or(default.rotate_bytes),
        rotate_ms: read_optional_field(fields, "rotate_duration", age, "a duration, such as \"24h\"")?
            .unwrap_or(default.rotate_ms),
        rotate_files_max: read_optional_field(fields, "rotate_max_files", count, positive)?
            .unwrap_or(default.rotate_files_max),
        path: default.path,
    })
}

/// Reads an optional key. `expected` describes the values that `parse` accepts.
fn read_optional_field<'a, T>(
    fields: &Fields<'a>,
    key: &str,
    parse: impl Fn(&'a Value) -> Option<T>,
    expected: &str,
) -> Result<Option<T>, String> {
    fields.get(key).map(|value| parse(value).ok_or_else(|| format!("{key} must be {expected}"))).transpose()
}

#[cfg(test)]
mod tests {
    use super::super::{Format, build_loaded_config, decode};
    use super::*;

    fn load(block: &str) -> Result<Vec<AuditOutput>, String> {
        let text = format!("data_dir = \"/x\"\nbind_addr = \"127.0.0.1\"\naudit {{ {block} }}");
        let document = decode("test.hcl", &text, Format::Hcl).map_err(|error| error.to_string())?;
        Ok(build_loaded_config(&document, false, &[], Vec::new()).map_err(|error| error.to_string())?.config.audit)
    }

    #[test]
    fn the_default_sink_is_in_the_data_directory() {
        let expected = AuditOutput::File(default_audit_file("/x/audit/audit.json".into()));
        assert_eq!(load("enabled = true"), Ok(vec![expected]));
    }

    #[test]
    fn a_disabled_audit_block_has_no_sinks() {
        assert_eq!(load(r#"enabled = false sink "a" { type = "socket" }"#), Ok(Vec::new()));
    }

    #[test]
    fn all_sink_settings_are_parsed() {
        let block = r#"enabled = true
            sink "a" {
              type = "file" format = "json" delivery_guarantee = "best-effort" path = "/log/a.json"
              mode = "0640" rotate_duration = "1s" rotate_bytes = 500 rotate_max_files = 3
            }
            sink "b" { path = "/dev/stdout" }"#;
        let path = "/log/a.json".into();
        let file = AuditFile { path, mode: 0o640, rotate_bytes: 500, rotate_ms: 1000, rotate_files_max: 3 };
        assert_eq!(load(block), Ok(vec![AuditOutput::File(file), AuditOutput::Stdout]));
    }

    #[test]
    fn invalid_audit_settings_are_rejected_with_the_key_name() {
        for (sink, expected) in [
            (r#"sink { path = "/a" }"#, "audit.sink needs a name"),
            (r#"sink "a" {}"#, "path is required"),
            (r#"sink "a" { path = "/a" type = "socket" }"#, r#"type must be "file""#),
            (r#"sink "a" { path = "/a" delivery_guarantee = "enforced" }"#, "delivery_guarantee must be"),
            (r#"sink "a" { path = "/a" mode = "0999" }"#, "mode must be octal"),
            (r#"sink "a" { path = "/a" rotate_max_files = 0 }"#, "rotate_max_files must be a positive number"),
            (r#"sink "a" { path = "/a" rotate_duration = 5 }"#, "rotate_duration must be a duration"),
            (r#"sink "a" { path = "/a" colour = "red" }"#, "unknown key colour"),
            (r#"sink "a" { path = "/dev/stdout" rotate_bytes = 5 }"#, "rotate_bytes does not apply"),
            (r#"sink "a" { path = "/dev/stderr" }"#, "path cannot be a device"),
            (r#"sink "a" { path = "/a" } sink "b" { path = "/a" }"#, "another sink has the same path"),
            (r#"filter "a" {}"#, "invalid config key audit.filter"),
        ] {
            let error = load(&format!("enabled = true {sink}")).unwrap_err();
            assert!(error.contains(expected), "{sink}: {error}");
        }
    }
}
