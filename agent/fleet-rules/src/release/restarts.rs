//! Decides which nodes of a site may restart to run a new lictor release while the site's maintenance window is closed.
//! Also finds the sites that are waiting to restart.
//!
//! An emergency rollout permits such restarts, but only at sites that get a new release from it. The rules read only
//! replicated state, so all hub servers agree, including one that has just started.

use std::sync::Arc;

use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::desired::{Items, Revision, RevisionRecords};
use agent_fleet_records::registry::Site;
use agent_fleet_records::release::transfer::release_part_for_bundle_item;
use agent_fleet_records::report::Report;
use agent_fleet_records::rollout::{HoldRecord, Phase, Rollout, RolloutRecords};
use agent_fleet_records::window::RestartPermission;

/// A new site's first revision may include a release, and nodes must restart to install it. For this long after the
/// site was admitted, they may do so without waiting for the maintenance window.
const NEW_SITE_GRACE_PERIOD_MS: u64 = 3_600_000;

/// The rules for restarting a site's nodes while its maintenance window is closed.
///
/// The rules depend on the latest rollout and the delivery hold, like the sites' target revisions. Callers can
/// therefore cache them until [`agent_fleet_records::rollout::TargetRevisions::last_change_index`] changes.
#[derive(Debug, Default)]
pub struct RestartRules {
    /// The latest rollout.
    rollout: Rollout,
    /// Whether the hub delivers revisions to its sites. False before the first rollout, and while delivery is on hold
    /// after a restore.
    is_delivering: bool,
    releases: Arc<ReleaseHistory>,
}

/// The recent revisions that `RestartRules` compares to find out which rollout introduced a release. Each revision is
/// stripped of everything except its releases. A field is `None` if its revision is unknown.
#[derive(Debug, Default)]
struct ReleaseHistory {
    /// `from` and `to` are the old and the new revision of the latest rollout. If `from` was itself delivered by an
    /// emergency rollout, this field holds the revision that `from` replaced. Comparing the two shows which releases
    /// were urgent. Undone rollouts between the emergency rollout and the latest one are ignored.
    before_emergency: Option<Revision>,
    from: Option<Revision>,
    to: Option<Revision>,
}

impl RestartRules {
    /// Returns the restart rules for the current `state`.
    ///
    /// For a new rollout, this method must decode up to three revisions (see `ReleaseHistory`). While the rollout stays
    /// the same, it reuses the decoded revisions in `self`, which is cheap.
    pub fn reloaded(&self, state: &State) -> RestartRules {
        let Some(head) = state.rollout_head() else { return RestartRules::default() };
        let rollout = head.rollout;
        let releases = match (rollout.id, rollout.started_ms) == (self.rollout.id, self.rollout.started_ms) {
            true => Arc::clone(&self.releases),
            false => Arc::new(ReleaseHistory::load(state, &rollout)),
        };
        RestartRules { rollout, is_delivering: state.delivery_hold().is_none(), releases }
    }

    /// Decides which nodes of a site may restart to run a new release. `revision` is the revision that the site has
    /// applied.
    pub fn permission(&self, name: &str, site: &Site, revision: RevisionId, now_ms: UnixMs) -> RestartPermission {
        let rollout = &self.rollout;
        let is_new = site.device.as_ref().is_some_and(|device| {
            device.since_ms > rollout.started_ms && now_ms.saturating_sub(device.since_ms) < NEW_SITE_GRACE_PERIOD_MS
        });
        let is_relabeled_urgently = site.emergency_relabeling.is_some_and(|relabeling| relabeling.revision == revision);
        if !self.is_delivering {
            RestartPermission::Nobody
        } else if is_new || is_relabeled_urgently || self.has_urgent_release(name, site, revision) {
            RestartPermission::All
        } else if rollout.phase == Phase::Undone && revision == rollout.from {
            RestartPermission::UndoOnly
        } else {
            RestartPermission::Nobody
        }
    }

    /// Whether a site is waiting for its maintenance window so that it can restart nodes. This is the case if all of
    /// the following are true:
    ///
    /// - The applied revision assigns a release to the site.
    /// - Not all nodes run that revision yet (`Report::converged`).
    /// - The site's `RestartPermission` is not `All`.
    pub fn is_site_waiting_to_restart(&self, name: &str, site: &Site, report: &Report, now_ms: UnixMs) -> bool {
        let applied = match report.applied {
            id if id == self.rollout.to => &self.releases.to,
            id if id == self.rollout.from => &self.releases.from,
            _ => return false,
        };
        !report.converged
            && releases_for_site(applied.as_ref(), name, site).is_some_and(|releases| !releases.is_empty())
            && self.permission(name, site, report.applied, now_ms) != RestartPermission::All
    }

    /// Whether one of the site's releases in `revision` was introduced by an emergency rollout.
    fn has_urgent_release(&self, name: &str, site: &Site, revision: RevisionId) -> bool {
        let rollout = &self.rollout;
        let history = &*self.releases;
        let adds_release = |old: Option<&Revision>, new: Option<&Revision>| {
            let both = releases_for_site(old, name, site).zip(releases_for_site(new, name, site));
            both.is_some_and(|(old, new)| new.iter().any(|(key, content)| old.get(key) != Some(content)))
        };
        if revision == rollout.to && adds_release(history.from.as_ref(), history.to.as_ref()) {
            return rollout.exemptions.is_emergency;
        }
        [rollout.from, rollout.to].contains(&revision)
            && rollout.exemptions.follows_emergency
            && adds_release(history.before_emergency.as_ref(), history.from.as_ref())
    }
}

impl ReleaseHistory {
    fn load(state: &State, rollout: &Rollout) -> ReleaseHistory {
        let load = |id: RevisionId| state.revision(id).map(retain_release_items);
        // An emergency rollout may have delivered `rollout.from`. If so, find the revision that it replaced. Each
        // revision's header has a `base` field, which names the revision that was stable when the header was stored.
        //
        // After a rollback, `base` gives the wrong answer. Suppose the fleet went from revision 1 to 2 to 3, and then
        // back to 2. Revision 2 has now replaced 3, but its `base` is still 1. To rule this out, trust `base` only if
        // every revision numbered between `rollout.from` and `rollout.to` was undone.
        let is_undone = |id: RevisionId| rollout.undone_revisions().any(|undone| undone == id);
        let is_base_known = rollout.from < rollout.to && (rollout.from + 1..rollout.to).all(is_undone);
        let emergency =
            state.revision_header(rollout.from).filter(|_| rollout.exemptions.follows_emergency && is_base_known);
        let before_emergency = emergency.and_then(|header| load(header.base));
        ReleaseHistory { before_emergency, from: load(rollout.from), to: load(rollout.to) }
    }
}

fn retain_release_items(mut revision: Revision) -> Revision {
    revision.assignments.retain_mut(|assignment| {
        assignment.items.retain(|item| release_part_for_bundle_item(item.kind, &item.name).is_some());
        assignment.items.shrink_to_fit();
        assignment.expanded.clear();
        !assignment.items.is_empty()
    });
    revision.assignments.shrink_to_fit();
    revision
}

fn releases_for_site(revision: Option<&Revision>, name: &str, site: &Site) -> Option<Items> {
    Some(revision?.bundle(name, &site.labels).items)
}

#[cfg(test)]
mod tests {
    use agent_core::labels::Labels;
    use agent_core::state::blob::BlobRef;
    use agent_core::state::tables::{Document, DocumentOp};
    use agent_core::state::{Command, Proposal, Reply, apply};
    use agent_fleet_records::desired::{Assignment, Item, ItemKind, RevisionHeader};
    use agent_fleet_records::release::ReleasePart;
    use agent_fleet_records::rollout::Policy;
    use agent_fleet_records::window::EmergencyLabelChange;
    use agent_fleet_records::window::RestartPermission::{All, Nobody, UndoOnly};

    use super::*;
    use crate::rollout::Sites;
    use crate::rollout::operations::{Action, StartRequest, change_latest_rollout, start};

    #[derive(Default)]
    struct Hub {
        state: State,
        /// The restart rules as a long-running server would have them. `commit` reloads them after every write, which
        /// reuses their cached revisions.
        rules: RestartRules,
        newest: RevisionId,
    }

    fn assignment(site: &str, key: &str, content: &str) -> Assignment {
        let item = Item { kind: ItemKind::Key, name: key.to_owned(), content: BlobRef::of(content.as_bytes()) };
        let sites = Labels::from([("name".to_owned(), site.to_owned())]);
        Assignment { name: site.to_owned(), sites, items: vec![item], ..Assignment::default() }
    }

    impl Hub {
        /// Returns a hub whose revision 1 gives the release `a` to the shop and to the depot.
        fn new() -> Hub {
            let mut hub = Hub::default();
            hub.roll_out_new_revision("a", false);
            hub
        }

        fn commit(&mut self, ops: Vec<DocumentOp>) {
            let index = self.state.index + 1;
            let command = Command::Documents(ops);
            let proposal = Proposal { id: index.into(), now_ms: 1, command };
            assert_eq!(apply(&mut self.state, index, &proposal).reply, Reply::Bool(true));
            self.rules = self.rules.reloaded(&self.state);
        }

        fn stable_revision(&self) -> RevisionId {
            self.state.rollout_head().unwrap_or_default().stable
        }

        /// Rolls out a revision that changes the key `price` on all sites, and assigns `release` to the site `shop`.
        fn roll_out_new_revision(&mut self, release: &str, is_emergency: bool) {
            self.newest += 1;
            let key = ReleasePart::Agent.key();
            let price = assignment("*", "price", &self.newest.to_string());
            let assignments = vec![price, assignment("shop", key, release), assignment("depot", key, "a")];
            let put = |document: Document| vec![DocumentOp::Put { document: Box::new(document), cas: None }];
            for document in Revision::new(self.newest, assignments).documents() {
                self.commit(put(document));
            }
            let header = self.state.revision_header(self.newest).expect("a stored revision");
            self.commit(put(RevisionHeader { base: self.stable_revision(), ..header }.document()));
            self.roll_out(self.newest, is_emergency);
        }

        fn roll_out(&mut self, revision: RevisionId, is_emergency: bool) {
            let base = self.stable_revision();
            let policy = Policy::default();
            let request = StartRequest { revision, base, stages: Vec::new(), policy, is_emergency };
            let ops = start(&self.state, &request, &Sites::new(), 0).expect("a valid rollout");
            self.commit(ops);
        }

        fn apply_operator_action(&mut self, action: Action) {
            let ops = change_latest_rollout(&self.state, action, None, 0).expect("a valid action");
            self.commit(ops);
        }

        /// Returns the restart permissions of the sites `shop` and `depot`. Asserts that a newly started server
        /// computes the same permissions.
        fn restart_permissions(&self, revision: RevisionId) -> [RestartPermission; 2] {
            let decide = |rules: &RestartRules| {
                ["shop", "depot"].map(|name| rules.permission(name, &Site::default(), revision, 0))
            };
            assert_eq!(decide(&self.rules), decide(&RestartRules::default().reloaded(&self.state)));
            decide(&self.rules)
        }
    }

    #[test]
    fn an_emergency_rollout_lets_a_site_restart_only_if_the_site_gets_a_new_release() {
        let mut hub = Hub::new();
        hub.roll_out_new_revision("b", true);
        assert_eq!([hub.restart_permissions(1), hub.restart_permissions(2)], [[Nobody, Nobody], [All, Nobody]]);
    }

    #[test]
    fn an_emergency_rollout_without_a_new_release_permits_no_early_restart() {
        let mut hub = Hub::new();
        hub.roll_out_new_revision("b", false);
        hub.roll_out_new_revision("b", true);
        assert_eq!(hub.restart_permissions(3), [Nobody; 2]);
        hub.roll_out_new_revision("b", false);
        assert_eq!([hub.restart_permissions(3), hub.restart_permissions(4)], [[Nobody; 2]; 2]);
    }

    #[test]
    fn an_emergency_release_stays_exempt_from_the_window_after_the_next_rollout() {
        for (release, is_emergency, expected) in [("b", false, All), ("b", true, All), ("c", false, Nobody)] {
            let mut hub = Hub::new();
            hub.roll_out_new_revision("b", true);
            hub.roll_out_new_revision(release, is_emergency);
            assert_eq!([hub.restart_permissions(2), hub.restart_permissions(3)], [[All, Nobody], [expected, Nobody]]);
        }
    }

    #[test]
    fn an_emergency_rollback_without_a_release_change_permits_no_early_restart() {
        let mut hub = Hub::new();
        hub.roll_out_new_revision("b", false);
        hub.roll_out_new_revision("b", false);
        hub.roll_out(2, true);
        assert_eq!(hub.restart_permissions(2), [Nobody; 2]);
        hub.roll_out_new_revision("b", false);
        assert_eq!(hub.restart_permissions(2), [Nobody; 2]);
    }

    #[test]
    fn expediting_or_undoing_a_rollout_permits_restarts_outside_the_window() {
        let mut hub = Hub::new();
        hub.roll_out_new_revision("b", false);
        assert_eq!(hub.restart_permissions(2), [Nobody; 2]);
        hub.apply_operator_action(Action::Expedite);
        assert_eq!(hub.restart_permissions(2), [All, Nobody]);
        hub.apply_operator_action(Action::Undo);
        assert_eq!(hub.restart_permissions(1), [UndoOnly; 2]);
    }

    #[test]
    fn an_emergency_label_change_permits_early_restarts_only_for_the_current_revision() {
        let mut hub = Hub::new();
        let site = Site { emergency_relabeling: EmergencyLabelChange::new(&hub.state, "shop"), ..Site::default() };
        hub.roll_out_new_revision("b", false);
        assert_eq!([1, 2].map(|revision| hub.rules.permission("shop", &site, revision, 0)), [All, Nobody]);
    }

    #[test]
    fn a_site_with_a_pending_non_emergency_release_waits_for_its_window_to_restart() {
        let mut hub = Hub::new();
        hub.roll_out_new_revision("b", true);
        let waits = |name: &str, applied: RevisionId, converged: bool| {
            hub.rules.is_site_waiting_to_restart(
                name,
                &Site::default(),
                &Report { applied, converged, ..Report::default() },
                0,
            )
        };
        assert_eq!([waits("depot", 2, false), waits("shop", 1, false)], [true; 2]);
        assert_eq!([waits("depot", 2, true), waits("shop", 2, false), waits("kiosk", 2, false)], [false; 3]);
    }
}
