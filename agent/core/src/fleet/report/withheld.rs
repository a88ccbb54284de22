//! Reports a withheld revision as if the site had rejected it. When the hub withholds a revision, the site never learns
//! of that revision, so the site's own report cannot explain why the site is behind.

use std::sync::Arc;

use super::{RejectedRevision, Report, StoredReport};
use crate::fleet::desired::{ExpansionError, RevisionId};

impl StoredReport {
    /// Returns the report as operators see it while the hub cannot expand `revision` for the site. Do not save the
    /// result, because it depends on the site's labels.
    #[must_use]
    pub fn with_withheld_revision(self, revision: RevisionId, cause: &ExpansionError) -> StoredReport {
        let rejected = RejectedRevision { revision, error: format!("withheld by the hub: {cause}") };
        let report = Arc::new(Report { rejected: Some(rejected), ..Report::clone(&self.report) });
        let onsets = StoredReport::new(Some(&self), Arc::clone(&report), self.device_ms, self.received_ms).onsets;
        StoredReport { report, onsets, ..self }
    }
}
