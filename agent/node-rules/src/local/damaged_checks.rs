//! Replaces a check whose file is damaged with a critical one, so that its service does not pass unchecked.
//!
//! Only the file's name is reliable, and it is a hash of the check's ID. The agent looks for that ID in the remains of
//! the file, among the default IDs of its services' checks, and in the catalog. As long as it does not know the
//! service, the critical check belongs to the node. Registering the check again replaces it in either case.

use std::sync::Arc;

use agent_core::Instant;
use agent_core::state::tables::{CheckId, ServiceId, Status};

use super::{DefinitionSource, LocalState};
use crate::health::spec::{CheckKind, CheckOutcome, CheckSpec};

/// The ID of a damaged check that is not identified is this prefix and the name of its file.
const UNIDENTIFIED_CHECK_PREFIX: &str = "_damaged_check:";

/// The highest number that is tried in a default ID of the form `service:ID:NUMBER`.
const CHECK_NUMBER_MAX: u32 = 16;

const NOTES: &str =
    "The agent could not load this check from its data directory. Register the check again, or deregister it.";

/// What is left of a check whose file cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DamagedCheck {
    /// The name of the file.
    pub file_name: String,
    /// The IDs of the check and of its service, if the file seems to contain them.
    pub ids: Option<(CheckId, ServiceId)>,
}

/// Returns a record's file name: the 128-bit FNV-1a hash of its ID, because an ID may contain characters that a file
/// name cannot.
pub fn file_name(id: &str) -> String {
    let basis = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d_u128;
    let prime = 0x0000_0000_0100_0000_0000_0000_0000_013b_u128;
    let hash = id.bytes().fold(basis, |hash, byte| (hash ^ u128::from(byte)).wrapping_mul(prime));
    format!("{hash:032x}")
}

/// Returns the name of the damaged file that `id` stands for. Other IDs with the same prefix are free for users.
pub fn damaged_file_of(id: &str) -> Option<&str> {
    let name = id.strip_prefix(UNIDENTIFIED_CHECK_PREFIX)?;
    (name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(name)
}

fn unidentified_id(id: &str) -> CheckId {
    format!("{UNIDENTIFIED_CHECK_PREFIX}{}", file_name(id))
}

impl LocalState {
    /// Registers a critical check for each damaged one. Call this after all other definitions are loaded.
    pub(super) fn restore_damaged_checks(&mut self, now: Instant, damaged: Vec<DamagedCheck>) {
        if damaged.is_empty() {
            return;
        }
        let mut candidates: Vec<_> = self.view.checks.keys().map(|id| (id.clone(), ServiceId::new())).collect();
        for service in self.view.services.keys() {
            let suffixes = (1..=CHECK_NUMBER_MAX).map(|number| format!(":{number}")).chain([String::new()]);
            candidates.extend(suffixes.map(|suffix| (format!("service:{service}{suffix}"), service.clone())));
        }
        for DamagedCheck { file_name, ids } in damaged {
            self.put_placeholder(now, &format!("{UNIDENTIFIED_CHECK_PREFIX}{file_name}"), "");
            candidates.extend(ids);
        }
        for (id, service_id) in candidates {
            self.identify_damaged_check(now, &id, &service_id);
        }
    }

    /// If a damaged check has this ID, moves its placeholder from the node to the service.
    pub(super) fn identify_damaged_check(&mut self, now: Instant, id: &str, service_id: &str) {
        if !self.view.checks.contains_key(&unidentified_id(id)) {
            return;
        }
        if let Some(source) = self.view.checks.get(id).map(|check| check.source) {
            self.remove_unidentified_check(id, source);
        } else if service_id.is_empty() || self.view.services.contains_key(service_id) {
            self.put_placeholder(now, id, service_id);
        }
    }

    /// Removes the node's placeholder for a check that `source` has registered again.
    pub(super) fn remove_unidentified_check(&mut self, id: &str, source: DefinitionSource) {
        let placeholder = unidentified_id(id);
        let Some(check) = self.view.checks.get_mut(&placeholder) else { return };
        if source == DefinitionSource::Api {
            // The new definition overwrites the damaged file, so the removal must not delete that file.
            Arc::make_mut(check).source = DefinitionSource::Config;
        }
        self.remove_check(&placeholder);
    }

    fn put_placeholder(&mut self, now: Instant, id: &str, service_id: &str) {
        let token = self.view.services.get(service_id).map(|service| service.token.clone()).unwrap_or_default();
        let spec = CheckSpec {
            notes: NOTES.to_owned(),
            service_id: service_id.to_owned(),
            token,
            ..CheckSpec::new(id, CheckKind::Fixed)
        };
        self.put_check(now, spec, DefinitionSource::Api);
        self.set_result(now, id, CheckOutcome::new(Status::Critical, NOTES.to_owned()));
    }
}
