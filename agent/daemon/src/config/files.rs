//! Finds and reads configuration files in order. Directories are not searched recursively.

use std::path::{Path, PathBuf};

use agent_compat::{hcl, text};

use super::raw::ConfigDocument;
use super::unsupported::text_may_restrict;
use super::{ConfigError, Decoder, Format};

/// The maximum number of files in a config directory.
const DIRECTORY_FILES_MAX: usize = 10_000;

/// The extensions of files that are not meant to be loaded start with one of these.
const BACKUP_EXTENSION_PREFIXES: [&str; 15] = [
    "apk-new", "backup", "bak", "disabled", "dist", "dpkg-", "example", "old", "orig", "pacnew", "pacsave", "rpm",
    "sample", "save", "ucf-",
];

/// The variable that holds a container's inline configuration.
pub const LOCAL_CONFIG_VARIABLE: &str = "CONSUL_LOCAL_CONFIG";

/// An environment variable that the container entrypoint sets if the configuration directory is read-only.
///
/// The entrypoint normally saves the value of [`LOCAL_CONFIG_VARIABLE`] as a file in that directory. If it cannot, it
/// sets this variable to the path that the file would have had. The agent then loads the value as if that file existed.
/// The path matters because files are merged in the order of their names.
pub const LOCAL_CONFIG_PATH_VARIABLE: &str = "LICTOR_LOCAL_CONFIG_PATH";

/// Merges each file in `paths` into `document`, in order. A directory expands to its files, sorted by name.
pub(super) fn merge_config_files(
    paths: &[PathBuf],
    format: Option<Format>,
    decode: Decoder,
    document: &mut ConfigDocument,
    warnings: &mut Vec<String>,
) -> Result<(), ConfigError> {
    let inline_path = std::env::var_os(LOCAL_CONFIG_PATH_VARIABLE).map(PathBuf::from);
    for path in paths {
        for file in files_at(path, inline_path.as_deref())? {
            let Some(format) = format.or_else(|| format_of(&file)) else {
                if file == *path && !is_backup_beside_config(&file, paths) {
                    reject_skipped_restrictions(&file)?;
                }
                // Do not warn about `.token` files, because `lictor init` stores the operator's tokens beside the
                // configuration.
                if file.extension().is_none_or(|extension| extension != "token") {
                    let reason = "extension must be .hcl or .json, or config format must be set";
                    warnings.push(format!("skipping file {}, {reason}", file.display()));
                }
                continue;
            };
            let text = match std::env::var(LOCAL_CONFIG_VARIABLE) {
                Ok(inline) if inline_path.as_ref() == Some(&file) => inline,
                _ => read_config_text(&file)?,
            };
            document.merge(decode(&file.display().to_string(), &text, format)?);
        }
    }
    Ok(())
}

/// Returns the text of each configuration file at `path` that can be read.
pub(super) fn readable_texts(path: &Path) -> Vec<String> {
    let files = files_at(path, None).unwrap_or_default().into_iter();
    files
        .filter(|file| file == path || format_of(file).is_some())
        .filter_map(|file| read_config_text(&file).ok())
        .collect()
}

/// Whether `file` is the copy that a package manager, editor or operator has left beside another of the `paths`. A
/// shell's wildcard names such files too.
fn is_backup_beside_config(file: &Path, paths: &[PathBuf]) -> bool {
    let extension = file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let is_backup = BACKUP_EXTENSION_PREFIXES.iter().any(|prefix| extension.starts_with(prefix))
        || extension.ends_with(['~', '#'])
        || extension.ends_with("-opkg")
        || extension.starts_with(|first: char| first.is_ascii_digit());
    is_backup && paths.iter().any(|other| other.parent() == file.parent() && format_of(other).is_some())
}

/// Fails if a file that the operator has named, and that is skipped for its extension, may restrict access.
fn reject_skipped_restrictions(file: &Path) -> Result<(), ConfigError> {
    // A shell's wildcard can also name key files, which may be binary or unreadable.
    if !read_config_text(file).is_ok_and(|text| text_may_restrict(&text)) {
        return Ok(());
    }
    Err(ConfigError::new(format!(
        "{} has settings that may restrict access, but its extension is unknown: rename it to .hcl or .json, or set \
         -config-format",
        file.display()
    )))
}

fn format_of(file: &Path) -> Option<Format> {
    match file.extension()?.to_str()?.to_ascii_lowercase().as_str() {
        "hcl" => Some(Format::Hcl),
        "json" => Some(Format::Json),
        _ => None,
    }
}

/// Lists the files at `path`, which is a file or a directory.
///
/// `inline` is the path of the file that the container entrypoint failed to write, if any. That file is listed as if it
/// existed.
fn files_at(path: &Path, inline: Option<&Path>) -> Result<Vec<PathBuf>, ConfigError> {
    if inline == Some(path) {
        return Ok(vec![path.to_owned()]);
    }
    let failed = |what: &str, error: std::io::Error| {
        let name = path.display();
        ConfigError::of_unreadable_file(format!(
            "config: {what} failed on {name}. open {name}: {}",
            go_io_error_text(&error)
        ))
    };
    let metadata = std::fs::metadata(path).map_err(|error| failed("Open", error))?;
    if !metadata.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::from_iter(inline.filter(|inline| inline.parent() == Some(path)).map(Path::to_owned));
    for entry in std::fs::read_dir(path).map_err(|error| failed("Readdir", error))? {
        let file = entry.map_err(|error| failed("Readdir", error))?.path();
        // Follow symlinks, because Kubernetes mounts every file of a directory as a symlink.
        if std::fs::metadata(&file).is_ok_and(|metadata| metadata.is_file()) {
            files.push(file);
        }
        if files.len() > DIRECTORY_FILES_MAX {
            let name = path.display();
            return Err(ConfigError::new(format!(
                "config directory {name} holds more than {DIRECTORY_FILES_MAX} files: merge or remove some of them"
            )));
        }
    }
    files.sort();
    files.dedup();
    Ok(files)
}

pub(super) fn read_config_text(file: &Path) -> Result<String, ConfigError> {
    let name = file.display();
    let failed = |error: std::io::Error| {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        let remedy = if is_denied { " (let the agent's user read the file, with chgrp and chmod g+r)" } else { "" };
        ConfigError::of_unreadable_file(format!(
            "config: ReadFile failed on {name}: open {name}: {}{remedy}",
            go_io_error_text(&error)
        ))
    };
    let size = std::fs::metadata(file).map_err(failed)?.len();
    if size > hcl::SIZE_BYTES_MAX as u64 {
        let max = hcl::SIZE_BYTES_MAX;
        return Err(ConfigError::new(format!("failed to parse {name}: the file has {size} bytes; the limit is {max}")));
    }
    let bytes = std::fs::read(file).map_err(failed)?;
    let text = text::decode(&bytes).map_err(|error| ConfigError::new(format!("failed to parse {name}: {error}")))?;
    Ok(text.into_owned())
}

/// Formats an I/O error, using Go's wording for the common ones.
fn go_io_error_text(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        std::io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
        _ => error.to_string(),
    }
}
