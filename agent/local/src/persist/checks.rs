//! Stores checks in a way that stays safe if the agent is rolled back to lictor 0.7.
//!
//! Version 0.7 does not know the TLS settings of plugin checks. It would run such a check without them, and erase them
//! from the file at startup. A plugin check with TLS settings is therefore stored as two files:
//!
//! - The full definition is in `checks/tls/`, which 0.7 ignores.
//! - A placeholder is in `checks/`, and 0.7 loads that instead. The placeholder never runs and is always critical, so
//!   the service does not appear healthy while nothing checks it.
//!
//! When 0.7 removes or replaces the check, it changes only the placeholder and leaves the full definition behind. After
//! an upgrade, a full definition without a placeholder therefore counts as removed.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use agent_core::health::spec::{CheckKind, CheckSpec};
use agent_core::local::damaged_checks::DamagedCheck;
use agent_runtime::durable_file::{remove, remove_durably};
use tracing::warn;

use super::{
    RecordStore, file_name, is_record_file_name, quarantine_file, read_all, read_all_with, read_bounded,
    write_definition,
};

const PLACEHOLDER_CHECK_NOTES: &str = "This check does not run, because this agent cannot read its TLS settings. Upgrade \
    the agent if it runs lictor 0.7, or register the check again.";

impl RecordStore {
    /// Loads all checks.
    ///
    /// A plugin check with TLS settings has two files: a placeholder in `checks/`, and the full definition in
    /// `checks/tls/`. Returns the full definition of such a check. If that file is damaged or missing, returns the
    /// placeholder, which is always critical.
    pub(super) fn load_checks(&self) -> (Vec<CheckSpec>, Vec<DamagedCheck>) {
        let definitions = read_all::<CheckSpec>(&self.tls_checks_directory()).into_iter();
        let mut definitions: BTreeMap<_, _> = definitions.map(|(path, spec)| (spec.id.clone(), (path, spec))).collect();
        let (mut checks, mut damaged) = (Vec::new(), Vec::new());
        if fs::read_dir(self.checks_directory()).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            damaged.push(DamagedCheck { file_name: "all".to_owned(), ids: None });
        }
        for (_, stored) in read_all_with::<CheckSpec>(&self.checks_directory(), |path, error| {
            damaged.extend(examine_damaged_file(path, error))
        }) {
            let definition = if stored.kind == CheckKind::Fixed { definitions.remove(&stored.id) } else { None };
            checks.push(definition.map_or(stored, |(_, spec)| spec));
        }
        for (path, _) in definitions.into_values() {
            if let Err(error) = remove(&path) {
                warn!("could not remove {}: {error}", path.display());
            }
        }
        (checks, damaged)
    }

    /// Stores a check.
    ///
    /// A plugin check with TLS settings has two files: a placeholder in `checks/`, and the full definition in
    /// `checks/tls/`. A crash must not leave a placeholder without its definition. The definition is therefore written
    /// first and removed last.
    pub(super) fn store_check(&self, spec: &CheckSpec) -> io::Result<()> {
        if spec.plugin_tls.is_none() {
            write_definition(&self.checks_directory(), spec, &spec.token)?;
            return self.remove_tls_check_file(&spec.id);
        }
        write_definition(&self.tls_checks_directory(), spec, &spec.token)?;
        write_definition(&self.checks_directory(), &build_placeholder_check(spec), &spec.token)
    }

    pub(super) fn remove_tls_check_file(&self, id: &str) -> io::Result<()> {
        remove_durably(&self.tls_checks_directory().join(file_name(id)))
    }
}

/// Returns a check that never runs and is always critical, but never deregisters its service.
fn build_placeholder_check(spec: &CheckSpec) -> CheckSpec {
    CheckSpec {
        name: spec.name.clone(),
        notes: PLACEHOLDER_CHECK_NOTES.to_owned(),
        service_id: spec.service_id.clone(),
        token: spec.token.clone(),
        origin: spec.origin,
        ..CheckSpec::new(&spec.id, CheckKind::Fixed)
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
