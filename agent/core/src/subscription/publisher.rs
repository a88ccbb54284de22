//! Computes the updates that a server sends to subscribers.
//!
//! The publisher remembers the recent versions of each subscribed subject. Versions share their structure with the
//! state, so remembering a version copies nothing, and the cost of comparing two versions depends only on their
//! difference.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::{Base, Cursor, InstanceRecords, Poll, Subject, Update, digest, key_of};
use crate::Instant;
use crate::acl::{Access, ResolvedToken, Resource};
use crate::state::State;
use crate::state::catalog::{HealthInstance, NodeTable};
use crate::state::tables::{Collection, Index, ServiceName};
use crate::watch::Topic;

/// The maximum number of subjects whose versions are remembered.
pub(super) const SUBJECTS_MAX: usize = 4096;

/// The maximum number of remembered versions of one subject.
pub(super) const VERSIONS_MAX: usize = 128;

/// How long a version is remembered after it was replaced.
const VERSION_RETENTION: Duration = Duration::from_secs(30);

/// How long a subject is remembered after its last poll. This is longer than any poll can block.
const SUBJECT_RETENTION: Duration = Duration::from_secs(11 * 60);

/// The instances of a subject at one index.
#[derive(Debug)]
pub struct Version {
    /// The index of the subject's last change.
    pub index: Index,
    /// The topics that signal the next change.
    pub topics: Vec<Topic>,
    /// Whether a change to an instance of another service can advance `index` without touching any of the `topics`.
    pub has_shared_index: bool,
    /// The instances, keyed by their registered service name. The map can have several keys, because the proxies of one
    /// service can be registered under different names.
    instances: BTreeMap<ServiceName, NodeTable<HealthInstance>>,
}

impl Version {
    pub(super) fn of(state: &State, subject: &Subject) -> Version {
        let (index, topics, names) = match subject {
            Subject::Service(name) => {
                (state.service_index(name), vec![Topic::Service(name.clone())], [name.clone()].into())
            }
            Subject::Connect(name) => {
                (state.mesh_index(name), state.mesh_topics(name), state.mesh_instance_service_names(name))
            }
        };
        let instances = |name: ServiceName| state.instances(&name).cloned().map(|table| (name, table));
        let instances: BTreeMap<_, _> = names.into_iter().filter_map(instances).collect();
        let has_shared_index = matches!(subject, Subject::Connect(_)) || instances.is_empty();
        Version { index, topics, has_shared_index, instances }
    }

    pub(super) fn instances<'a>(&'a self, subject: &'a Subject) -> impl Iterator<Item = &'a HealthInstance> {
        let all = self.instances.values().flat_map(|table| table.values());
        all.map(|one| &**one).filter(|one| subject.includes(&one.service))
    }
}

/// The recent versions of one subject.
#[derive(Debug)]
struct History {
    latest: Arc<Version>,
    /// The values that the catalog and config entry indexes had when `latest` was last compared with the state.
    checked: [Index; 4],
    /// The replaced versions, oldest first, each with the time when it was replaced.
    earlier: VecDeque<(Instant, Arc<Version>)>,
    polled: Instant,
}

impl History {
    fn prune(&mut self, now: Instant) {
        let expired = self.earlier.partition_point(|(replaced, _)| *replaced + VERSION_RETENTION <= now);
        self.earlier.drain(..expired.max(self.earlier.len().saturating_sub(VERSIONS_MAX)));
    }

    fn find(&self, index: Index) -> Option<Arc<Version>> {
        let earlier = self.earlier.iter().rev().map(|(_, version)| version);
        std::iter::once(&self.latest).chain(earlier).find(|version| version.index == index).cloned()
    }
}

/// The recent versions of all subscribed subjects on one server.
#[derive(Debug)]
pub struct Publisher {
    id: u64,
    subjects: BTreeMap<Subject, History>,
}

impl Publisher {
    /// Creates a publisher. `id` must be random.
    pub fn new(id: u64) -> Publisher {
        Publisher { id, subjects: BTreeMap::new() }
    }

    /// Returns the version of a subject in `state`. `state` must not be older than the state passed to an earlier call.
    pub fn latest_subject_version(&mut self, now: Instant, state: &State, subject: &Subject) -> Arc<Version> {
        let entries = state.documents_change_index(Collection::ConfigEntry);
        let checked = [state.indexes.nodes, state.indexes.services, state.indexes.checks, entries];
        let Some(history) = self.subjects.get_mut(subject) else {
            self.evict_subjects_if_full();
            let latest = Arc::new(Version::of(state, subject));
            let history = History { latest: Arc::clone(&latest), checked, earlier: VecDeque::new(), polled: now };
            self.subjects.insert(subject.clone(), history);
            return latest;
        };
        history.polled = now;
        if std::mem::replace(&mut history.checked, checked) != checked {
            let version = Version::of(state, subject);
            if version.index != history.latest.index {
                history.earlier.push_back((now, std::mem::replace(&mut history.latest, Arc::new(version))));
                history.prune(now);
            }
        }
        Arc::clone(&history.latest)
    }

    fn evict_subjects_if_full(&mut self) {
        if self.subjects.len() >= SUBJECTS_MAX {
            let oldest = self.subjects.iter().min_by_key(|(_, history)| history.polled).map(|(key, _)| key.clone());
            oldest.and_then(|subject| self.subjects.remove(&subject));
        }
    }

    /// Whether a poll continues a subscription at this server with the same permissions. If it does not, the server
    /// must respond without blocking.
    pub fn is_continued_subscription(&self, poll: &Poll, token: Option<&ResolvedToken>) -> bool {
        let permissions = token.map(|token| token.mark);
        poll.cursor.as_ref().is_some_and(|cursor| cursor.publisher == self.id && cursor.permissions == permissions)
    }

    /// Collects the inputs of an update, so that the update can be computed without access to the publisher.
    pub fn plan_update(
        &mut self,
        now: Instant,
        state: Arc<State>,
        poll: Poll,
        token: Option<Arc<ResolvedToken>>,
    ) -> Plan {
        let latest = self.latest_subject_version(now, &state, &poll.subject);
        let continued = poll.cursor.as_ref().filter(|_| self.is_continued_subscription(&poll, token.as_deref()));
        let known = continued.and_then(|cursor| self.subjects.get(&poll.subject)?.find(cursor.version));
        let permissions = token.as_ref().map(|token| token.mark);
        let is_usable = |cursor: &Cursor| cursor.permissions == permissions && cursor.state_index <= state.index;
        let cursor = poll.cursor.filter(is_usable);
        Plan { publisher: self.id, subject: poll.subject, cursor, known, latest, state, token }
    }

    /// Evicts old versions and unused subjects.
    pub fn expire(&mut self, now: Instant) {
        self.subjects.retain(|_, history| {
            history.prune(now);
            now < history.polled + SUBJECT_RETENTION
        });
    }

    /// Evicts all versions. Subscribers then resume as if they had switched to another server.
    pub fn clear(&mut self) {
        self.subjects.clear();
    }

    /// The number of subscribed subjects.
    pub fn subject_count(&self) -> usize {
        self.subjects.len()
    }
}

/// The inputs of one update.
pub struct Plan {
    publisher: u64,
    subject: Subject,
    cursor: Option<Cursor>,
    /// The version that the subscriber's cursor refers to, if the publisher still has it.
    known: Option<Arc<Version>>,
    latest: Arc<Version>,
    state: Arc<State>,
    token: Option<Arc<ResolvedToken>>,
}

/// The contents of an update, without its cursor.
struct Changes {
    base: Base,
    instances: Vec<InstanceRecords>,
    is_filtered: bool,
}

impl Plan {
    /// Whether the update is a delta, whose cost depends only on the size of the change. Other updates read every
    /// instance.
    pub fn is_delta(&self) -> bool {
        self.known.is_some() && self.cursor.is_some()
    }

    /// Computes the update.
    pub fn compute_update(&self, pretty: bool) -> Update {
        let Changes { base, instances, is_filtered } = match (&self.cursor, &self.known) {
            (Some(cursor), Some(known)) => self.delta(cursor, known),
            (Some(cursor), None) => self.changes_by_node_index(cursor),
            (None, _) => self.snapshot(),
        };
        let (version, token) = (self.latest.index, self.token.as_deref());
        let cursor = Cursor {
            publisher: self.publisher,
            version,
            state_index: self.state.index,
            permissions: token.map(|token| token.mark),
            is_filtered,
        };
        Update { cursor, index: version.max(token.map_or(0, |token| token.modify_index)), pretty, base, instances }
    }

    fn may_read(&self, resource: Resource<'_>) -> bool {
        self.token.as_ref().is_none_or(|token| token.rights.allows(Access::Read, resource))
    }

    /// Whether ACLs hide the whole subject. Proxies are listed only to a token that may read their destination service.
    fn hides_subject(&self) -> bool {
        matches!(&self.subject, Subject::Connect(name) if !self.may_read(Resource::Service(name)))
    }

    fn is_instance_visible(&self, instance: &HealthInstance) -> bool {
        !self.hides_subject()
            && self.may_read(Resource::Service(&instance.service.name))
            && self.may_read(Resource::Node(&instance.node.name))
    }

    fn visible_instances(&self) -> impl Iterator<Item = &HealthInstance> {
        self.latest.instances(&self.subject).filter(|one| self.is_instance_visible(one))
    }

    fn hides_any_instance(&self) -> bool {
        self.hides_subject() || self.latest.instances(&self.subject).any(|one| !self.is_instance_visible(one))
    }

    fn snapshot(&self) -> Changes {
        let instances = self.visible_instances().map(InstanceRecords::from).collect();
        Changes { base: Base::Empty, instances, is_filtered: self.hides_any_instance() }
    }

    fn delta(&self, cursor: &Cursor, known: &Version) -> Changes {
        let (mut removed, mut instances) = (Vec::new(), Vec::new());
        let (mut hid_one, mut lost_hidden) = (false, false);
        let (old, new, empty) = (&known.instances, &self.latest.instances, NodeTable::default());
        for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(*name))) {
            for (before, after) in old.get(name).unwrap_or(&empty).diff(new.get(name).unwrap_or(&empty)) {
                let [before, after] = [before, after].map(|one| one.filter(|one| self.subject.includes(&one.service)));
                match after.filter(|one| self.is_instance_visible(one)) {
                    Some(after) => instances.push(InstanceRecords::from(&**after)),
                    // Do not reveal the key of a hidden instance, even as a removal.
                    None => removed
                        .extend(before.filter(|one| self.is_instance_visible(one)).map(|one| key_of(&one.service))),
                }
                hid_one |= after.is_some_and(|one| !self.is_instance_visible(one));
                lost_hidden |= before.is_some_and(|one| !self.is_instance_visible(one));
            }
        }
        let is_filtered = hid_one || if lost_hidden { self.hides_any_instance() } else { cursor.is_filtered };
        Changes { base: Base::Delta { removed }, instances, is_filtered }
    }

    /// Computes the changes since a cursor by comparing node indexes. This is the fallback when the publisher does not
    /// have the cursor's version. Every change to an instance or its checks, including a removal, advances the index of
    /// its node.
    fn changes_by_node_index(&self, cursor: &Cursor) -> Changes {
        let (unchanged, instances) = if self.latest.index == cursor.version {
            (None, Vec::new())
        } else {
            let has_changed = |one: &&HealthInstance| self.state.node(&one.node.name).index > cursor.state_index;
            let (changed, unchanged): (Vec<_>, Vec<_>) = self.visible_instances().partition(has_changed);
            let unchanged = unchanged.into_iter().map(|one| key_of(&one.service)).collect();
            (Some(unchanged), changed.into_iter().map(InstanceRecords::from).collect())
        };
        let base = Base::Resume { unchanged, digest: digest(self.visible_instances()) };
        Changes { base, instances, is_filtered: self.hides_any_instance() }
    }
}
