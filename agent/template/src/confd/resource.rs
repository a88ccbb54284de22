//! Template resources: each file in `conf.d` describes one template and its destination.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_compat::go::{format_io_error, join_path};
use agent_compat::text;
use serde_json::{Map, Value};

use crate::config_block::ConfigBlock;
use crate::directory::files_below;
use crate::input_file::read_input_file;

/// A template with its keys, destination and commands.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    /// The template path.
    pub src: PathBuf,
    /// The destination path.
    pub dest: PathBuf,
    /// The key prefixes that the template reads.
    pub keys: Vec<String>,
    /// The prefix that is prepended to each entry of `keys` to form its full path in the store.
    pub prefix: String,
    /// The file mode.
    pub mode: Option<u32>,
    /// The file owner.
    pub user: String,
    /// The Unix group that owns the destination file.
    pub group: String,
    /// The command that must succeed before the file is replaced. `{{.src}}` expands to the staged file.
    pub check: Option<String>,
    /// The command to run after the file is replaced.
    pub reload: Option<String>,
    /// The timeout of the check command, or 0 for none.
    pub check_timeout: Duration,
    /// The timeout of the reload command, or 0 for none.
    pub reload_timeout: Duration,
    /// As in a `template` block.
    pub error_on_missing_key: Option<bool>,
    /// The unknown keys in the resource file. They are ignored, as in confd.
    pub ignored: Vec<String>,
}

/// Reads a TOML file.
///
/// # Errors
/// The file can't be read or parsed. The message includes the path and, for syntax errors, the line.
pub fn read_toml(path: &Path) -> Result<Map<String, Value>, String> {
    let shown = path.display();
    let bytes = read_input_file(path).map_err(|error| format!("{shown}: {}", format_io_error(&error)))?;
    let text = text::decode(&bytes).map_err(|error| format!("{shown}: {error}"))?;
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
        let place = error.span().map_or(0, |span| span.start);
        let line = 1 + text[..place.min(text.len())].matches('\n').count();
        format!("{shown}:{line}: {}", error.message())
    })?;
    match serde_json::to_value(table) {
        Ok(Value::Object(keys)) => Ok(keys),
        _ => Err(format!("{shown}: the file contains an unsupported TOML value")),
    }
}

/// Reads all resources under `conf.d` recursively, sorted by path. A non-empty `prefix` overrides the prefix of each
/// resource.
///
/// # Errors
/// An unreadable resource does not fail the call. The function returns the valid resources and one error message for
/// each unreadable resource.
pub fn read_resources(folder: &Path, prefix: &str) -> (Vec<Resource>, Vec<String>) {
    let (files, mut wrong) = files_below(&folder.join("conf.d"), true);
    let mut found = Vec::new();
    for file in files.into_iter().filter(|file| file.to_string_lossy().ends_with("toml")) {
        match read_resource_file(&file, folder, prefix) {
            Ok(resource) => found.push(resource),
            Err(reason) => wrong.push(reason),
        }
    }
    (found, wrong)
}

fn read_resource_file(file: &Path, folder: &Path, prefix: &str) -> Result<Resource, String> {
    let mut all = ConfigBlock::new(lowercase_keys(read_toml(file)?));
    let named = |reason: String| format!("{}: {reason}", file.display());
    let block = all.take_block("template").map_err(named)?;
    let block = block.ok_or_else(|| named("the [template] section is missing".to_owned()))?;
    decode(block, folder, prefix).map_err(named)
}

/// Lowercases the keys of a TOML table, because confd matches keys case-insensitively.
fn lowercase_keys(table: Map<String, Value>) -> Map<String, Value> {
    let entry = |(key, value): (String, Value)| match value {
        Value::Object(inner) => (key.to_lowercase(), Value::Object(lowercase_keys(inner))),
        other => (key.to_lowercase(), other),
    };
    table.into_iter().map(entry).collect()
}

fn decode(mut block: ConfigBlock, folder: &Path, prefix: &str) -> Result<Resource, String> {
    let needed = |text: Option<String>, name: &str| {
        text.filter(|text| !text.is_empty()).ok_or_else(|| format!("template.{name} is missing"))
    };
    let src = needed(block.take_string("src")?, "src")?;
    let dest = needed(block.take_string("dest")?, "dest")?;
    let mode = block.take_octal_file_mode("mode")?;
    // An absent ID or -1 means the user or group of this process.
    let owner = |text: Option<String>| text.filter(|text| text != "-1").unwrap_or_default();
    let uid = owner(block.take_string("uid")?);
    let gid = owner(block.take_string("gid")?);
    let user = owner(block.take_string("owner")?);
    let group = owner(block.take_string("group")?);
    let own_prefix = block.take_string("prefix")?.unwrap_or_default();
    let prefix = if prefix.is_empty() { own_prefix } else { prefix.to_owned() };
    let command = |text: Option<String>| text.filter(|text| !text.is_empty());
    Ok(Resource {
        src: folder.join("templates").join(src),
        dest: dest.into(),
        keys: block.take_strings("keys")?.unwrap_or_default(),
        prefix: join_path("/", &prefix),
        mode,
        user: if user.is_empty() { uid } else { user },
        group: if group.is_empty() { gid } else { group },
        check: command(block.take_string("check_cmd")?),
        reload: command(block.take_string("reload_cmd")?),
        check_timeout: block.take_duration("check_cmd_timeout")?.unwrap_or_default(),
        reload_timeout: block.take_duration("reload_cmd_timeout")?.unwrap_or_default(),
        error_on_missing_key: block.take_bool("error_on_missing_key")?,
        ignored: block.remaining_keys(),
    })
}

impl Resource {
    /// Returns the keys with the prefix prepended.
    pub(crate) fn prefixed_keys(&self) -> Vec<String> {
        self.keys.iter().map(|key| join_path(&self.prefix, key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn resource_files_are_parsed_and_an_invalid_file_is_named_in_the_error() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let conf = folder.path().join("conf.d");
        fs::create_dir_all(conf.join("more")).expect("new folders");
        let write = |name: &str, text: &str| fs::write(conf.join(name), text).expect("a new file");
        write(
            "a.toml",
            "\u{feff}[template]\r\nsrc = \"a.tmpl\"\r\ndest = \"/tmp/a\"\r\nkeys = [\"/nginx\",]\r\nMode = \"0600\"\r\nuid = 0\r\nprefix = \"prod\"\r\n",
        );
        write("more/b.toml", "[template]\nsrc = \"b.tmpl\"\ndest = \"b\"\nreload = \"x\"\n");
        write("c.toml", "[template]\nsrc = \n");
        write("d.txt", "no resource");
        let (found, wrong) = read_resources(folder.path(), "");
        let [first, second] = &found[..] else { panic!("{found:?}") };
        assert_eq!(
            (first.prefixed_keys(), first.mode, first.user.as_str()),
            (vec!["/prod/nginx".to_owned()], Some(0o600), "0")
        );
        assert_eq!(wrong.len(), 1, "{wrong:?}");
        assert!(wrong[0].ends_with("c.toml:2: string values must be quoted, expected literal string"), "{wrong:?}");
        assert_eq!(second.ignored, ["template.reload"]);
        let (replaced, _) = read_resources(folder.path(), "/test");
        assert_eq!(replaced[0].prefixed_keys(), ["/test/nginx"]);
    }
}
