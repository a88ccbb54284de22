//! The hub withholds a revision from a site if it cannot expand the revision's placeholders for that site. The site
//! never learns of that revision, so its own report cannot explain why it is behind. This module therefore presents the
//! revision as if the site had rejected it.

use std::sync::Arc;

use agent_core::state::bundle::RevisionId;
use agent_monitor_rules::node_status::problem::RejectedRevision;

use super::{Report, StoredReport};
use crate::desired::ExpansionError;

impl StoredReport {
    /// Returns a copy of the report that shows `revision` as rejected. Operators see this copy while the hub withholds
    /// `revision` from the site. `cause` is why the hub cannot expand the revision's placeholders for this site.
    ///
    /// Do not save the result, because it depends on the site's labels.
    #[must_use]
    pub fn with_withheld_revision(self, revision: RevisionId, cause: &ExpansionError) -> StoredReport {
        let rejected = RejectedRevision { revision, error: format!("withheld by the hub: {cause}") };
        let report = Arc::new(Report { rejected: Some(rejected), ..Report::clone(&self.report) });
        let onsets = StoredReport::new(Some(&self), Arc::clone(&report), self.device_ms, self.received_ms).onsets;
        StoredReport { report, onsets, ..self }
    }
}
