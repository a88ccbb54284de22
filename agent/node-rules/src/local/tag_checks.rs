//! Checks with `sets_tag`, whose result decides a tag of their service instead of its health.
//!
//! Such a check is always passing in the catalog, so servers, alerts and clients need not know about it. Its real result
//! exists only in memory, and a restart therefore cannot restore the tag.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::state::tables::Status;

use super::input::{LogLine, LogSeverity, Refusal};
use super::machine::LocalState;
use super::view::{DefinitionSource, LocalCheck};
use crate::health::spec::{CheckOutcome, CheckSpec};

/// The output of a tag check that has not run yet.
pub(super) const INITIAL_OUTPUT: &str = "Tag not set: the check has no result yet";

impl LocalState {
    pub(super) fn admit_tag_check(&self, spec: &CheckSpec, source: DefinitionSource) -> Result<(), Refusal> {
        match spec.sets_tag.is_none() || self.may_set_tags(source, &spec.service_id) {
            true => Ok(()),
            false => Err(Refusal::TagOfLocalService),
        }
    }

    /// Tags are written with the service's token, which the hub must not borrow.
    fn may_set_tags(&self, source: DefinitionSource, service_id: &str) -> bool {
        source != DefinitionSource::Hub || self.view.services.get(service_id).is_none_or(|it| it.source == source)
    }

    /// Returns the checks of a service that set a tag, each with that tag.
    pub(super) fn tag_checks<'a>(&'a self, service_id: &'a str) -> impl Iterator<Item = (&'a LocalCheck, &'a str)> {
        let checks =
            self.view.checks_of(service_id).filter_map(|local| Some((&**local, local.spec.sets_tag.as_deref()?)));
        checks.filter(|(local, _)| self.may_set_tags(local.source, service_id))
    }

    /// Removes the tags that a check decides. DNS ignores their case.
    pub(super) fn without_check_tags(&self, service_id: &str, tags: &[String]) -> Vec<String> {
        let mut tags = tags.to_vec();
        self.tag_checks(service_id).for_each(|(_, decided)| tags.retain(|tag| !tag.eq_ignore_ascii_case(decided)));
        tags
    }

    /// Returns a service's tags: those that no check decides, and those whose checks all pass.
    pub(super) fn current_tags(&self, service_id: &str, defined: &[String]) -> Vec<String> {
        let mut decided = BTreeMap::new();
        for (local, tag) in self.tag_checks(service_id) {
            *decided.entry(tag).or_insert(true) &= self.holds_tag(local);
        }
        let mut tags = if decided.is_empty() { defined.to_vec() } else { self.without_check_tags(service_id, defined) };
        tags.extend(decided.into_iter().filter(|(_, is_set)| *is_set).map(|(tag, _)| tag.to_owned()));
        tags
    }

    pub(super) fn holds_tag(&self, local: &LocalCheck) -> bool {
        self.tracks.get(&local.check.id).is_some_and(|track| track.holds_tag)
    }

    /// Whether a local alias would mirror a status that is only an initial or a restored one.
    pub(super) fn has_unverified_checks(&self, service_id: &str) -> bool {
        let mut checks = self.view.checks_of("").chain(self.view.checks_of(service_id));
        checks.any(|it| {
            it.spec.sets_tag.is_none() && self.tracks.get(&it.check.id).is_some_and(|track| !track.has_result)
        })
    }

    /// Applies the result of a tag check to its service, and returns the result that the catalog shows instead. The
    /// result of any other check is returned as it is.
    pub(super) fn apply_tag_result(&mut self, id: &str, outcome: CheckOutcome) -> CheckOutcome {
        let Some(local) = self.view.checks.get(id).filter(|local| local.spec.sets_tag.is_some()) else {
            return outcome;
        };
        let service_id = local.check.service_id.clone();
        let passes = outcome.status == Status::Passing;
        if std::mem::replace(&mut self.tracks.entry(id.to_owned()).or_default().holds_tag, passes) != passes {
            let message = if passes { "Check sets its tag" } else { "Check no longer sets its tag" };
            self.log(LogLine::new(LogSeverity::Info, message).with_service(&service_id).with_check(id));
            self.pending.checks.insert(id.to_owned());
            self.refresh_tags(&service_id);
        }
        let verdict = if passes { "Tag set" } else { "Tag not set" };
        CheckOutcome::new(Status::Passing, format!("{verdict}: {}", outcome.output))
    }

    /// Updates a service after a tag check has appeared, disappeared or changed its result.
    pub(super) fn refresh_tags(&mut self, service_id: &str) {
        let Some(mut local) = self.view.services.get(service_id).cloned() else { return };
        let tags = self.current_tags(service_id, &local.defined_tags);
        if tags != *local.service.tags {
            Arc::make_mut(&mut local).service.tags = tags.into();
            self.copy_service_fields_to_checks(&local.service);
            self.view.services.insert(service_id.to_owned(), local);
            self.pending.services.insert(service_id.to_owned());
            self.mark_view_changed();
        }
    }
}
