//! Verifies a stopped agent's files, except those in `raft/`, in the same way as the agent does at startup. Writes
//! nothing.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use agent_core::digest::Digest;
use agent_core::state::plugin::FILE_BYTES_MAX;
use agent_node_rules::health::spec::{CheckSpec, ServiceSpec};
use agent_raft::disk::verify::Finding;
use agent_runtime::mirrored::{self, COPY_EXTENSIONS, FileIntegrity};

use super::{KeyedRecord, RecordStore, StoredTtlCheckState, list_files, read_record};

/// The files with redundant copies (mirrored files) at the top level of the data directory.
const FILES_WITH_REDUNDANT_COPIES: [&str; 3] = ["node-id", "acl-tokens.json", "consul.json"];

/// The directories whose files are stored with redundant copies.
const DIRECTORIES_WITH_REDUNDANT_COPIES: [&str; 4] = ["serf", "tls", "plugins/names", "plugins/state"];

impl RecordStore {
    /// Checks the node ID, keys, certificates, tokens, registrations and cached plugins.
    pub fn verify(&self) -> Vec<(PathBuf, Finding)> {
        let mut findings = Vec::new();
        let mut check = |paths: Vec<PathBuf>, verify: fn(&Path) -> Finding| {
            let in_use = paths.into_iter().filter(|path| !has_extension(path, &["tmp", "consul"]));
            findings.extend(in_use.map(|path| (path.clone(), verify(&path))));
        };
        check(self.list_files_with_redundant_copies(), verify_mirrored_file);
        check(list_files(&self.services_directory()), verify_record::<ServiceSpec>);
        check(list_files(&self.checks_directory()), verify_record::<CheckSpec>);
        check(list_files(&self.tls_checks_directory()), verify_record::<CheckSpec>);
        check(list_files(&self.ttl_states_directory()), |path| match verify_record::<StoredTtlCheckState>(path) {
            // Report only a warning: TTL state files are not synced to disk, so a power cut is enough to lose one.
            Finding::Damaged(_) => warning(
                "the saved TTL check status is unreadable; the check uses its initial status until its next update",
            ),
            other => other,
        });
        check(list_files(&self.data_dir.join("plugins/files")), verify_plugin);
        findings
    }

    /// Lists the files that are stored with redundant copies. A missing file is listed too if one of its copies
    /// remains.
    fn list_files_with_redundant_copies(&self) -> Vec<PathBuf> {
        let original =
            |path: PathBuf| if has_extension(&path, &COPY_EXTENSIONS) { path.with_extension("") } else { path };
        let top = list_files(&self.data_dir).into_iter().map(original);
        let top = top.filter(|path| FILES_WITH_REDUNDANT_COPIES.iter().any(|name| path.ends_with(name)));
        let nested = DIRECTORIES_WITH_REDUNDANT_COPIES
            .iter()
            .flat_map(|name| list_files(&self.data_dir.join(name)))
            .map(original);
        top.chain(nested).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    path.extension().is_some_and(|found| extensions.iter().any(|extension| found == *extension))
}

fn warning(text: &str) -> Finding {
    Finding::Warning(text.to_owned())
}

fn verify_mirrored_file(path: &Path) -> Finding {
    match mirrored::inspect(path).map(|(condition, _)| condition) {
        Ok(FileIntegrity::Intact) => Finding::Intact,
        Ok(FileIntegrity::CopyOutdated) => {
            warning("intact, but its backup copy is damaged or outdated; the agent repairs the copy at its next start")
        }
        Ok(FileIntegrity::Unprotected) => warning("not checked, because no checksum is stored for this file"),
        Ok(FileIntegrity::Edited) => {
            warning("changed outside the agent; the agent uses the edited file if its content is valid")
        }
        Ok(FileIntegrity::Truncated) => {
            Finding::Damaged(format!("truncated; {}", mirrored::backup_recovery_hint(path)))
        }
        Ok(FileIntegrity::Restorable) => {
            warning("damaged; the agent restores it from its backup copy at the next start")
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            warning("missing; the agent assumes that the file was deleted on purpose")
        }
        Err(error) => Finding::Damaged(error.to_string()),
    }
}

fn verify_record<T: KeyedRecord>(path: &Path) -> Finding {
    if has_extension(path, &["corrupt"]) {
        return warning("the agent previously detected damage in this file and no longer uses it");
    }
    match read_record::<T>(path) {
        Ok(stored) if stored.crc32.is_some() => Finding::Intact,
        Ok(_) => warning("readable, but has no checksum"),
        Err(error) => {
            Finding::Damaged(format!("{error}. Start the agent, then re-register this service or health check"))
        }
    }
}

fn verify_plugin(path: &Path) -> Finding {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read.is_ok() && path.ends_with(format!("{}.wasm", Digest::of(&bytes).hex())) {
        true => Finding::Intact,
        false => warning("damaged; the agent will download the plugin again"),
    }
}
