//! Stores checks so that a rollback to 0.7 fails closed.
//!
//! lictor 0.7 does not support the TLS settings of plugin checks: it would run such a check without the settings, and
//! it erases unknown fields at startup. A plugin check with TLS settings is therefore stored in `checks/tls/`, which
//! 0.7 ignores. The check's file in `checks/` is a placeholder that is always critical, so that the service does not
//! appear healthy without being checked. A check whose placeholder is gone counts as removed, because 0.7 removes or
//! replaces only the placeholder.

use std::collections::BTreeMap;
use std::io;

use agent_core::health::spec::{CheckKind, CheckSpec};
use agent_runtime::durable_file::{Durability, remove, remove_durably};
use tracing::warn;

use super::{RecordStore, file_name, read_all, write};

const PLACEHOLDER_NOTES: &str = "This check does not run, because this agent cannot read its TLS settings. Upgrade \
    the agent if it runs lictor 0.7, or register the check again.";

impl RecordStore {
    /// Loads all checks. A placeholder whose definition is damaged or missing stays critical.
    pub(super) fn load_checks(&self) -> Vec<CheckSpec> {
        let definitions = read_all::<CheckSpec>(&self.tls_checks_directory()).into_iter();
        let mut definitions: BTreeMap<_, _> = definitions.map(|(path, spec)| (spec.id.clone(), (path, spec))).collect();
        let mut checks = Vec::new();
        for (_, stored) in read_all::<CheckSpec>(&self.checks_directory()) {
            let definition = if stored.kind == CheckKind::Fixed { definitions.remove(&stored.id) } else { None };
            checks.push(definition.map_or(stored, |(_, spec)| spec));
        }
        for (path, _) in definitions.into_values() {
            if let Err(error) = remove(&path) {
                warn!("could not remove {}: {error}", path.display());
            }
        }
        checks
    }

    /// Stores a check. The full definition in `checks/tls/` is written before its placeholder in `checks/`. That
    /// definition is removed only after the placeholder is gone.
    pub(super) fn store_check(&self, spec: &CheckSpec) -> io::Result<()> {
        if spec.plugin_tls.is_none() {
            write(&self.checks_directory(), &spec.id, spec, Durability::Synced)?;
            return self.remove_tls_check(&spec.id);
        }
        write(&self.tls_checks_directory(), &spec.id, spec, Durability::Synced)?;
        write(&self.checks_directory(), &spec.id, &placeholder_for(spec), Durability::Synced)
    }

    pub(super) fn remove_tls_check(&self, id: &str) -> io::Result<()> {
        remove_durably(&self.tls_checks_directory().join(file_name(id)))
    }
}

/// Returns a check that never runs and is always critical, but never deregisters its service.
fn placeholder_for(spec: &CheckSpec) -> CheckSpec {
    CheckSpec {
        name: spec.name.clone(),
        notes: PLACEHOLDER_NOTES.to_owned(),
        service_id: spec.service_id.clone(),
        token: spec.token.clone(),
        origin: spec.origin,
        ..CheckSpec::new(&spec.id, CheckKind::Fixed)
    }
}
