//! Loads the stored checks, including damaged ones.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use agent_node_rules::health::spec::{CheckKind, CheckSpec};
use agent_node_rules::local::damaged_checks::DamagedCheck;
use agent_runtime::durable_file::remove;
use tracing::warn;

use super::{
    RecordStore, is_record_file_name, quarantine_file, read_all, read_all_with, read_bounded, write_definition,
};

impl RecordStore {
    /// Loads all checks.
    pub(super) fn load_checks(&self) -> (Vec<CheckSpec>, Vec<DamagedCheck>) {
        let mut damaged = Vec::new();
        if fs::read_dir(self.checks_directory()).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            damaged.push(DamagedCheck { file_name: "all".to_owned(), ids: None });
        }
        let stored = read_all_with::<CheckSpec>(&self.checks_directory(), |path, error| {
            damaged.extend(examine_damaged_file(path, error))
        });
        let mut checks = Vec::from_iter(stored.into_iter().map(|(_, spec)| spec));
        self.migrate_tls_checks(&mut checks);
        (checks, damaged)
    }

    /// Replaces each placeholder with its definition, in `checks` and on disk.
    ///
    /// Versions 0.8 to 0.11 stored a plugin check with TLS settings as two files: the definition in `checks/tls/`, and a
    /// placeholder in `checks/` that is always critical. A definition without a placeholder belongs to a check that was
    /// removed or replaced.
    fn migrate_tls_checks(&self, checks: &mut [CheckSpec]) {
        let placeholders = checks.iter_mut().filter(|spec| spec.kind == CheckKind::Fixed);
        let mut placeholders: BTreeMap<_, _> = placeholders.map(|spec| (spec.id.clone(), spec)).collect();
        for (path, definition) in read_all::<CheckSpec>(&self.tls_checks_directory()) {
            let written = placeholders.remove(&definition.id).map_or(Ok(()), |check| {
                *check = definition;
                write_definition(&self.checks_directory(), &*check, &check.token)
            });
            if let Err(error) = written.and_then(|()| remove(&path)) {
                warn!("could not migrate {}: {error}", path.display());
            }
        }
        // The directory is usually absent. It stays if it still has a file.
        let _ = fs::remove_dir(self.tls_checks_directory());
    }
}

/// Returns what is left of a check. The file stays until the check is replaced or removed, so that a restart cannot
/// forget the check. A second link keeps its content for the operator.
fn examine_damaged_file(path: &Path, error: &io::Error) -> Option<DamagedCheck> {
    let Some(name) = path.file_name()?.to_str().filter(|name| is_record_file_name(name)) else {
        quarantine_file(path, error);
        return None;
    };
    warn!("could not read {}: {error}; the check is critical until it is registered again", path.display());
    // The link exists already after a restart, and some file systems have no links.
    let _ = fs::hard_link(path, path.with_extension("corrupt"));
    let bytes = read_bounded(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let field = |key: &str| serde_json::Deserializer::from_str(text.split_once(key)?.1).into_iter().next()?.ok();
    Some(DamagedCheck { file_name: name.to_owned(), ids: field(r#""id":"#).zip(field(r#""service_id":"#)) })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use agent_node_rules::plugin::tls::{PluginTls, ServerTrust};

    use super::*;

    fn definition() -> CheckSpec {
        let tls = PluginTls { server_name: "ups".to_owned(), trust: ServerTrust::default(), client: None };
        CheckSpec { plugin_tls: Some(Arc::new(tls)), ..CheckSpec::new("ups", CheckKind::Ttl { ttl_ms: 1000 }) }
    }

    #[test]
    fn a_definition_in_the_tls_directory_replaces_only_its_placeholder() {
        let placeholder = CheckSpec::new("ups", CheckKind::Fixed);
        let replacement = CheckSpec::new("ups", CheckKind::Ttl { ttl_ms: 5000 });
        for (stored, expected) in [
            (Some(placeholder), Some(definition())),
            // The migration was interrupted.
            (Some(definition()), Some(definition())),
            (Some(replacement.clone()), Some(replacement)),
            (None, None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let store = RecordStore::new(directory.path());
            write_definition(&store.tls_checks_directory(), &definition(), "").unwrap();
            if let Some(stored) = &stored {
                write_definition(&store.checks_directory(), stored, "").unwrap();
            }

            for start in 1..=2 {
                assert_eq!(store.load(0).checks, expected.as_slice(), "start {start} with {stored:?}");
                assert!(!store.tls_checks_directory().exists());
            }
        }
    }

    #[test]
    fn a_placeholder_stays_if_its_definition_is_lost() {
        let directory = tempfile::tempdir().unwrap();
        let store = RecordStore::new(directory.path());
        let placeholder = CheckSpec::new("ups", CheckKind::Fixed);
        write_definition(&store.checks_directory(), &placeholder, "").unwrap();

        assert_eq!(store.load(0).checks, [placeholder]);
    }
}
