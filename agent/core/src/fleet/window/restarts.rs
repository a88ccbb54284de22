//! Decides which nodes of a site may restart for a release while the site's maintenance window is closed. Also finds
//! the sites that are waiting to restart.
//!
//! An emergency rollout permits a restart at a site only if the rollout changes that site's release. The rules read
//! only replicated state, so all hub servers agree, even after a server has restarted.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::fleet::desired::{Items, Revision, RevisionId};
use crate::fleet::registry::Site;
use crate::fleet::release::transfer::part_of_item;
use crate::fleet::report::Report;
use crate::fleet::rollout::{Phase, Rollout};
use crate::state::State;
use crate::state::tables::UnixMs;

/// The period after admission during which a new site may restart for the release in its first revision.
const NEW_SITE_RESTART_GRACE_PERIOD_MS: u64 = 3_600_000;

/// Which nodes of a site may restart for a release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartPermission {
    /// All nodes may restart, because the site's window is open or does not apply.
    #[default]
    All,
    /// Only the nodes that run the release of an undone rollout may restart.
    UndoOnly,
    /// The nodes must wait for the window.
    Nobody,
}

/// The rules for the sites whose windows are closed. Cache them by [`crate::fleet::rollout::Targets::index`].
#[derive(Debug, Default)]
pub struct RestartRules {
    /// The latest rollout.
    rollout: Rollout,
    /// False before the first rollout, and while delivery is on hold.
    is_delivering: bool,
    releases: Arc<ReleaseHistory>,
}

/// The revisions before and after a rollout, with all items removed except releases. A field is `None` if its revision
/// is unknown.
#[derive(Debug, Default)]
struct ReleaseHistory {
    /// The revision that `from` replaced, if `from` was rolled out as an emergency.
    before_emergency: Option<Revision>,
    from: Option<Revision>,
    to: Option<Revision>,
}

impl RestartRules {
    /// Returns the rules for `state`. If a new rollout has started since `self` was loaded, this method decodes up to
    /// three revisions.
    pub fn reloaded(&self, state: &State) -> RestartRules {
        let Some(head) = state.rollout_head() else { return RestartRules::default() };
        let rollout = head.rollout;
        let releases = match (rollout.id, rollout.started_ms) == (self.rollout.id, self.rollout.started_ms) {
            true => Arc::clone(&self.releases),
            false => Arc::new(ReleaseHistory::load(state, &rollout)),
        };
        RestartRules { rollout, is_delivering: state.delivery_hold().is_none(), releases }
    }

    /// Returns which nodes of a site may restart to run a new release. `revision` is the site's applied revision, which
    /// assigns the releases.
    pub fn permission(&self, name: &str, site: &Site, revision: RevisionId, now_ms: UnixMs) -> RestartPermission {
        let rollout = &self.rollout;
        let is_new = site.device.as_ref().is_some_and(|device| {
            device.since_ms > rollout.started_ms
                && now_ms.saturating_sub(device.since_ms) < NEW_SITE_RESTART_GRACE_PERIOD_MS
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

    /// Whether a site is waiting for its maintenance window so that it can restart nodes. This requires three
    /// conditions: the applied revision assigns a release to the site, the site has not converged on that revision yet,
    /// and the site's restart permission is not `All`.
    pub fn waits_to_restart(&self, name: &str, site: &Site, report: &Report, now_ms: UnixMs) -> bool {
        let applied = match report.applied {
            id if id == self.rollout.to => &self.releases.to,
            id if id == self.rollout.from => &self.releases.from,
            _ => return false,
        };
        !report.converged
            && site_releases(applied.as_ref(), name, site).is_some_and(|releases| !releases.is_empty())
            && self.permission(name, site, report.applied, now_ms) != RestartPermission::All
    }

    /// Whether one of the site's releases in `revision` was introduced by an emergency rollout.
    fn has_urgent_release(&self, name: &str, site: &Site, revision: RevisionId) -> bool {
        let (rollout, history) = (&self.rollout, &*self.releases);
        let adds_release = |old: Option<&Revision>, new: Option<&Revision>| {
            let both = site_releases(old, name, site).zip(site_releases(new, name, site));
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
        // In a revision's header, `base` names the revision that it replaced in its first rollout. `base` is not
        // updated if the fleet later returns to the revision. Use the `base` of `rollout.from` only if such a return
        // can be ruled out.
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
        assignment.items.retain(|item| part_of_item(item.kind, &item.name).is_some());
        assignment.items.shrink_to_fit();
        assignment.expanded.clear();
        !assignment.items.is_empty()
    });
    revision.assignments.shrink_to_fit();
    revision
}

fn site_releases(revision: Option<&Revision>, name: &str, site: &Site) -> Option<Items> {
    Some(revision?.bundle(name, &site.labels).items)
}

#[cfg(test)]
mod tests {
    use super::RestartPermission::{All, Nobody, UndoOnly};
    use super::*;
    use crate::fleet::Labels;
    use crate::fleet::blob::BlobRef;
    use crate::fleet::desired::{Assignment, Item, ItemKind, RevisionHeader};
    use crate::fleet::release::Part;
    use crate::fleet::rollout::operations::{Action, StartRequest, change_latest_rollout, start};
    use crate::fleet::rollout::{Policy, Sites};
    use crate::fleet::window::EmergencyRelabeling;
    use crate::state::tables::{Document, DocumentOp};
    use crate::state::{Command, Proposal, Reply, apply};

    #[derive(Default)]
    struct Hub {
        state: State,
        /// The rules as a long-running server would have them. They are reloaded after every change.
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
            hub.apply("a", false);
            hub
        }

        fn commit(&mut self, ops: Vec<DocumentOp>) {
            let (index, command) = (self.state.index + 1, Command::Documents(ops));
            let proposal = Proposal { id: index.into(), now_ms: 1, command };
            assert_eq!(apply(&mut self.state, index, &proposal).reply, Reply::Bool(true));
            self.rules = self.rules.reloaded(&self.state);
        }

        fn stable(&self) -> RevisionId {
            self.state.rollout_head().unwrap_or_default().stable
        }

        /// Rolls out a revision that changes the key `price` on all sites, and assigns `release` to the shop.
        fn apply(&mut self, release: &str, is_emergency: bool) {
            self.newest += 1;
            let (key, price) = (Part::Agent.key(), assignment("*", "price", &self.newest.to_string()));
            let assignments = vec![price, assignment("shop", key, release), assignment("depot", key, "a")];
            let put = |document: Document| vec![DocumentOp::Put { document: Box::new(document), cas: None }];
            for document in Revision::new(self.newest, assignments).documents() {
                self.commit(put(document));
            }
            let header = self.state.revision_header(self.newest).expect("a stored revision");
            self.commit(put(RevisionHeader { base: self.stable(), ..header }.document()));
            self.roll_out(self.newest, is_emergency);
        }

        fn roll_out(&mut self, revision: RevisionId, is_emergency: bool) {
            let (base, policy) = (self.stable(), Policy::default());
            let request = StartRequest { revision, base, stages: Vec::new(), policy, is_emergency };
            let ops = start(&self.state, &request, &Sites::new(), 0).expect("a valid rollout");
            self.commit(ops);
        }

        fn act(&mut self, action: Action) {
            let ops = change_latest_rollout(&self.state, action, None, 0).expect("a valid action");
            self.commit(ops);
        }

        /// Returns the permissions of the shop and the depot. Asserts that a newly started server computes the same
        /// permissions.
        fn permissions(&self, revision: RevisionId) -> [RestartPermission; 2] {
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
        hub.apply("b", true);
        assert_eq!([hub.permissions(1), hub.permissions(2)], [[Nobody, Nobody], [All, Nobody]]);
    }

    #[test]
    fn an_emergency_does_not_permit_restarts_for_an_earlier_release() {
        let mut hub = Hub::new();
        hub.apply("b", false);
        hub.apply("b", true);
        assert_eq!(hub.permissions(3), [Nobody; 2]);
        hub.apply("b", false);
        assert_eq!([hub.permissions(3), hub.permissions(4)], [[Nobody; 2]; 2]);
    }

    #[test]
    fn an_urgent_release_stays_urgent_in_the_next_rollout_but_a_newer_release_is_not_urgent() {
        for (release, is_emergency, expected) in [("b", false, All), ("b", true, All), ("c", false, Nobody)] {
            let mut hub = Hub::new();
            hub.apply("b", true);
            hub.apply(release, is_emergency);
            assert_eq!([hub.permissions(2), hub.permissions(3)], [[All, Nobody], [expected, Nobody]]);
        }
    }

    #[test]
    fn an_emergency_rollback_does_not_make_an_unchanged_release_urgent() {
        let mut hub = Hub::new();
        hub.apply("b", false);
        hub.apply("b", false);
        hub.roll_out(2, true);
        assert_eq!(hub.permissions(2), [Nobody; 2]);
        hub.apply("b", false);
        assert_eq!(hub.permissions(2), [Nobody; 2]);
    }

    #[test]
    fn an_ordinary_release_permits_no_restart_unless_the_rollout_is_expedited_or_undone() {
        let mut hub = Hub::new();
        hub.apply("b", false);
        assert_eq!(hub.permissions(2), [Nobody; 2]);
        hub.act(Action::Expedite);
        assert_eq!(hub.permissions(2), [All, Nobody]);
        hub.act(Action::Undo);
        assert_eq!(hub.permissions(1), [UndoOnly; 2]);
    }

    #[test]
    fn an_emergency_label_change_permits_restarts_for_its_revision_but_not_for_a_later_revision() {
        let mut hub = Hub::new();
        let site = Site { emergency_relabeling: EmergencyRelabeling::new(&hub.state, "shop"), ..Site::default() };
        hub.apply("b", false);
        assert_eq!([1, 2].map(|revision| hub.rules.permission("shop", &site, revision, 0)), [All, Nobody]);
    }

    #[test]
    fn a_site_waits_to_restart_only_if_it_has_a_non_urgent_release_and_has_not_converged() {
        let mut hub = Hub::new();
        hub.apply("b", true);
        let waits = |name: &str, applied: RevisionId, converged: bool| {
            hub.rules.waits_to_restart(name, &Site::default(), &Report { applied, converged, ..Report::default() }, 0)
        };
        assert_eq!([waits("depot", 2, false), waits("shop", 1, false)], [true; 2]);
        assert_eq!([waits("depot", 2, true), waits("shop", 2, false), waits("kiosk", 2, false)], [false; 3]);
    }
}
