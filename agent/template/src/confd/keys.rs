//! The `env` and `file` backends of confd.

use std::path::{Path, PathBuf};

use agent_compat::go::{format_io_error, join_path, matches};
use agent_compat::text;
use agent_render::data_formats::yaml;
use agent_render::language::{Text, format_value};
use agent_render::{Keys, Value};

use crate::directory::files_below;
use crate::input_file::read_input_file;

/// Returns the environment variables under the given key prefixes. `NGINX_DOMAIN` maps to `/nginx/domain`.
pub fn from_environment(keys: &[String]) -> Keys {
    let mut found = Keys::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let value = value.to_string_lossy();
        let wanted = |key: &String| name.starts_with(&key.trim_start_matches('/').replace('/', "_").to_uppercase());
        if keys.iter().any(wanted) {
            found.insert(format!("/{}", name.to_lowercase().replace('_', "/")), Text::from(value.as_bytes()));
        }
    }
    found
}

/// Reads the values under the given key prefixes from YAML and JSON files. In directories, only files that match
/// `filter` are read.
///
/// # Errors
/// A file can't be read. Only the first failure is reported.
pub fn from_files(paths: &[PathBuf], filter: &str, keys: &[String]) -> Result<Keys, String> {
    let mut found = Keys::new();
    for path in paths {
        let (files, wrong) = files_below(path, true);
        if let Some(reason) = wrong.into_iter().next() {
            return Err(reason);
        }
        // The filter does not apply to a file that is named explicitly.
        let is_wanted = |file: &PathBuf| file == path || matches(filter, &file_name(file));
        for file in files.into_iter().filter(is_wanted) {
            let shown = file.display();
            let bytes = read_input_file(&file).map_err(|error| format!("{shown}: {}", format_io_error(&error)))?;
            let text = text::decode(&bytes).map_err(|error| format!("{shown}: {error}"))?;
            let value = yaml::read(&text).map_err(|reason| format!("{shown}: {reason}"))?;
            flatten(&value, "/", &mut found);
        }
    }
    found.retain(|key, _| keys.iter().any(|wanted| key.starts_with(wanted.as_str())));
    Ok(found)
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Inserts each leaf value under its path. List items use their index as the path segment.
fn flatten(value: &Value, path: &str, found: &mut Keys) {
    match value {
        Value::Map(map) => {
            for (key, item) in &map.entries {
                flatten(item, &join_path(path, &key.name()), found);
            }
        }
        Value::List(items) => {
            for (place, item) in items.iter().enumerate() {
                flatten(item, &join_path(path, &place.to_string()), found);
            }
        }
        Value::Nil | Value::Absent => {}
        // As in confd, without an exponent.
        Value::Float(number) => _ = found.insert(path.to_owned(), Text::from(number.to_string().into_bytes())),
        plain => _ = found.insert(path.to_owned(), Text::from(format_value(plain))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn yaml_files_are_flattened_into_keys() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        fs::write(folder.path().join("a.yaml"), "nginx:\n  domain: example.com\n  ports: [80, 2500000.5]\nother: 1\n")
            .expect("a new file");
        fs::write(folder.path().join("b.txt"), "{").expect("a new file");
        let found = from_files(&[folder.path().to_owned()], "*.yaml", &["/nginx".to_owned()]).expect("it is YAML");
        let found: Vec<(String, String)> =
            found.into_iter().map(|(key, value)| (key, value.chars().into_owned())).collect();
        let expected = [("/nginx/domain", "example.com"), ("/nginx/ports/0", "80"), ("/nginx/ports/1", "2500000.5")];
        assert_eq!(found, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let wrong = from_files(&[folder.path().join("b.txt")], "*", &[]).expect_err("it is not YAML");
        assert!(wrong.contains("b.txt: yaml: line "), "{wrong}");
    }
}
