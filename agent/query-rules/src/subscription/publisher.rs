//! Computes the updates that a server sends to subscribers.
//!
//! A subject is a service that agents subscribe to, and a version is its set of instances at one Raft index. The
//! publisher remembers the recent versions of each subject. Versions share their structure with the state, so
//! remembering a version copies nothing, and the cost of comparing two versions depends only on their difference.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::acl::{Access, ResolvedToken, Resource};
use agent_core::state::State;
use agent_core::state::catalog::{HealthInstance, NodeTable};
use agent_core::state::tables::{Collection, Index, ServiceName};
use agent_core::watch::Topic;
use agent_mesh_rules::instances::MeshInstances;

use super::{Cursor, InstanceRecords, PollRequest, Subject, Update, UpdateBase, digest_of_instances, key_of};

/// The maximum number of subscribed services whose recent instance sets are remembered.
pub(super) const SUBJECTS_MAX: usize = 4096;

/// The maximum number of earlier instance sets that are remembered for one subscribed service.
pub(super) const VERSIONS_MAX: usize = 128;

/// How long a service's instance set is remembered after a newer one has replaced it.
const VERSION_RETENTION: Duration = Duration::from_secs(30);

/// How long a subscribed service is remembered after its last poll. This is longer than any poll can block.
const IDLE_SUBSCRIPTION_RETENTION: Duration = Duration::from_secs(11 * 60);

/// The instances of a subscribed service at one Raft index.
#[derive(Debug)]
pub struct InstanceSetVersion {
    /// The Raft index of the last change to the instances.
    pub index: Index,
    /// The topics to watch in order to be woken by the next change to the instances.
    pub topics: Vec<Topic>,
    /// Whether `index` can also advance when an unrelated service changes. Such a change does not notify `topics`, so
    /// `index` can advance without waking a waiting poll.
    pub has_shared_index: bool,
    /// The instances, grouped by the service name under which they are registered. A mesh subscription can have several
    /// groups, because the proxies of one service can be registered under different names.
    instances: BTreeMap<ServiceName, NodeTable<HealthInstance>>,
}

impl InstanceSetVersion {
    pub(super) fn from_state(state: &State, subject: &Subject) -> InstanceSetVersion {
        let (index, topics, names) = match subject {
            Subject::Service(name) => {
                (state.service_index(name), vec![Topic::Service(name.clone())], [name.clone()].into())
            }
            Subject::Connect(name) => {
                (state.mesh_index(name), state.mesh_topics(name), state.service_names_of_mesh_instances(name))
            }
        };
        let instances = |name: ServiceName| state.instances(&name).cloned().map(|table| (name, table));
        let instances: BTreeMap<_, _> = names.into_iter().filter_map(instances).collect();
        let has_shared_index = matches!(subject, Subject::Connect(_)) || instances.is_empty();
        InstanceSetVersion { index, topics, has_shared_index, instances }
    }

    pub(super) fn instances<'a>(&'a self, subject: &'a Subject) -> impl Iterator<Item = &'a HealthInstance> {
        let all = self.instances.values().flat_map(|table| table.values());
        all.map(|one| &**one).filter(|one| subject.includes(&one.service))
    }
}

/// The current and recent instance sets of one subscribed service.
#[derive(Debug)]
struct InstanceSetHistory {
    latest: Arc<InstanceSetVersion>,
    /// The Raft indexes of the node, service, check and config entry tables at the last comparison. As long as they do
    /// not change, `latest` is still current.
    checked: [Index; 4],
    /// The replaced versions, oldest first, each with the time when it was replaced.
    earlier: VecDeque<(Instant, Arc<InstanceSetVersion>)>,
    polled: Instant,
}

impl InstanceSetHistory {
    fn prune(&mut self, now: Instant) {
        let expired = self.earlier.partition_point(|(replaced, _)| *replaced + VERSION_RETENTION <= now);
        self.earlier.drain(..expired.max(self.earlier.len().saturating_sub(VERSIONS_MAX)));
    }

    fn find_version(&self, index: Index) -> Option<Arc<InstanceSetVersion>> {
        let earlier = self.earlier.iter().rev().map(|(_, version)| version);
        std::iter::once(&self.latest).chain(earlier).find(|version| version.index == index).cloned()
    }
}

/// Remembers the recent instance sets of all services that are subscribed to at this server.
#[derive(Debug)]
pub struct Publisher {
    id: u64,
    subjects: BTreeMap<Subject, InstanceSetHistory>,
}

impl Publisher {
    /// Creates a publisher. `id` must be random.
    pub fn new(id: u64) -> Publisher {
        Publisher { id, subjects: BTreeMap::new() }
    }

    /// Returns the current instances of the subscribed service (`subject`), as found in `state`. Remembers them, so
    /// that later updates can be sent as deltas. `state` must not be older than the state passed to an earlier call.
    pub fn latest_version(&mut self, now: Instant, state: &State, subject: &Subject) -> Arc<InstanceSetVersion> {
        let entries = state.last_document_change_index(Collection::ConfigEntry);
        let checked = [state.indexes.nodes, state.indexes.services, state.indexes.checks, entries];
        let Some(history) = self.subjects.get_mut(subject) else {
            self.evict_subjects_if_full();
            let latest = Arc::new(InstanceSetVersion::from_state(state, subject));
            let history =
                InstanceSetHistory { latest: Arc::clone(&latest), checked, earlier: VecDeque::new(), polled: now };
            self.subjects.insert(subject.clone(), history);
            return latest;
        };
        history.polled = now;
        if std::mem::replace(&mut history.checked, checked) != checked {
            let version = InstanceSetVersion::from_state(state, subject);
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

    /// Whether the cursor in `poll` was issued by this publisher, for the permissions that `token` has now. If not, the
    /// server must respond without blocking.
    pub fn can_continue_from_cursor(&self, poll: &PollRequest, token: Option<&ResolvedToken>) -> bool {
        let permissions = token.map(|token| token.mark);
        poll.cursor.as_ref().is_some_and(|cursor| cursor.publisher == self.id && cursor.permissions == permissions)
    }

    /// Collects the inputs of an update, so that the update can be computed without access to the publisher.
    pub fn plan_update(
        &mut self,
        now: Instant,
        state: Arc<State>,
        poll: PollRequest,
        token: Option<Arc<ResolvedToken>>,
    ) -> UpdatePlan {
        let latest = self.latest_version(now, &state, &poll.subject);
        let continued = poll.cursor.as_ref().filter(|_| self.can_continue_from_cursor(&poll, token.as_deref()));
        let known = continued.and_then(|cursor| self.subjects.get(&poll.subject)?.find_version(cursor.version));
        let permissions = token.as_ref().map(|token| token.mark);
        let is_usable = |cursor: &Cursor| cursor.permissions == permissions && cursor.state_index <= state.index;
        let cursor = poll.cursor.filter(is_usable);
        UpdatePlan { publisher: self.id, subject: poll.subject, cursor, known, latest, state, token }
    }

    /// Evicts data that subscribers are unlikely to need again:
    ///
    /// - an old instance set, `VERSION_RETENTION` after a newer one replaced it
    /// - all instance sets of a service that has not been polled for `IDLE_SUBSCRIPTION_RETENTION`
    pub fn evict_expired(&mut self, now: Instant) {
        self.subjects.retain(|_, history| {
            history.prune(now);
            now < history.polled + IDLE_SUBSCRIPTION_RETENTION
        });
    }

    /// Evicts everything that the publisher remembers. Subscriptions keep working, but each subscriber's next update
    /// may be an `UpdateBase::Resume` instead of a delta, as after a switch to another server.
    pub fn clear(&mut self) {
        self.subjects.clear();
    }

    /// The number of subscribed services that the publisher remembers.
    pub fn subject_count(&self) -> usize {
        self.subjects.len()
    }
}

/// The inputs from which the response to one subscriber's poll is computed.
pub struct UpdatePlan {
    publisher: u64,
    subject: Subject,
    cursor: Option<Cursor>,
    /// The version that the subscriber's cursor refers to, if the publisher still has it.
    known: Option<Arc<InstanceSetVersion>>,
    latest: Arc<InstanceSetVersion>,
    state: Arc<State>,
    token: Option<Arc<ResolvedToken>>,
}

/// The part of an `Update` that describes the instances. The subscriber's new `Cursor` is built separately.
struct InstanceChanges {
    base: UpdateBase,
    instances: Vec<InstanceRecords>,
    is_filtered: bool,
}

impl UpdatePlan {
    /// Whether the update is a delta, whose cost depends only on the size of the change. Other updates read every
    /// instance.
    pub fn is_delta(&self) -> bool {
        self.known.is_some() && self.cursor.is_some()
    }

    /// Computes the update to send to the subscriber.
    pub fn compute_update(&self, pretty: bool) -> Update {
        let InstanceChanges { base, instances, is_filtered } = match (&self.cursor, &self.known) {
            (Some(cursor), Some(known)) => self.compute_delta(cursor, known),
            (Some(cursor), None) => self.compute_changes_without_history(cursor),
            (None, _) => self.compute_snapshot(),
        };
        let version = self.latest.index;
        let token = self.token.as_deref();
        let cursor = Cursor {
            publisher: self.publisher,
            version,
            state_index: self.state.index,
            permissions: token.map(|token| token.mark),
            is_filtered,
        };
        Update { cursor, index: version.max(token.map_or(0, |token| token.modify_index)), pretty, base, instances }
    }

    fn token_can_read(&self, resource: Resource<'_>) -> bool {
        self.token.as_ref().is_none_or(|token| token.rights.allows(Access::Read, resource))
    }

    /// A subscription can ask for the mesh proxies of a service. Returns `true` if this one does, and the token lacks
    /// read access to that service. For example, a token that may not read `web` sees none of the proxies of `web`.
    fn is_mesh_service_hidden(&self) -> bool {
        matches!(&self.subject, Subject::Connect(name) if !self.token_can_read(Resource::Service(name)))
    }

    fn is_instance_visible(&self, instance: &HealthInstance) -> bool {
        !self.is_mesh_service_hidden()
            && self.token_can_read(Resource::Service(&instance.service.name))
            && self.token_can_read(Resource::Node(&instance.node.name))
    }

    fn visible_instances(&self) -> impl Iterator<Item = &HealthInstance> {
        self.latest.instances(&self.subject).filter(|one| self.is_instance_visible(one))
    }

    fn acls_hide_any_instance(&self) -> bool {
        self.is_mesh_service_hidden() || self.latest.instances(&self.subject).any(|one| !self.is_instance_visible(one))
    }

    fn compute_snapshot(&self) -> InstanceChanges {
        let instances = self.visible_instances().map(InstanceRecords::from).collect();
        InstanceChanges { base: UpdateBase::Empty, instances, is_filtered: self.acls_hide_any_instance() }
    }

    fn compute_delta(&self, cursor: &Cursor, known: &InstanceSetVersion) -> InstanceChanges {
        let mut removed = Vec::new();
        let mut instances = Vec::new();
        let mut hid_one = false;
        let mut lost_hidden = false;
        let old = &known.instances;
        let new = &self.latest.instances;
        let empty = NodeTable::default();
        for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(*name))) {
            for (before, after) in old.get(name).unwrap_or(&empty).diff(new.get(name).unwrap_or(&empty)) {
                let [before, after] = [before, after].map(|one| one.filter(|one| self.subject.includes(&one.service)));
                match after.filter(|one| self.is_instance_visible(one)) {
                    Some(after) => instances.push(InstanceRecords::from(&**after)),
                    // Do not reveal the node name and ID of an instance that the token may not read, even as a removal.
                    None => removed
                        .extend(before.filter(|one| self.is_instance_visible(one)).map(|one| key_of(&one.service))),
                }
                hid_one |= after.is_some_and(|one| !self.is_instance_visible(one));
                lost_hidden |= before.is_some_and(|one| !self.is_instance_visible(one));
            }
        }
        let is_filtered = hid_one || if lost_hidden { self.acls_hide_any_instance() } else { cursor.is_filtered };
        InstanceChanges { base: UpdateBase::Delta { removed }, instances, is_filtered }
    }

    /// Computes the changes since `cursor` when the publisher does not have the instance set that `cursor` refers to.
    ///
    /// An instance counts as changed if its node's index is greater than `cursor.state_index`. This works because every
    /// change to an instance or its checks, including a removal, advances the index of its node.
    fn compute_changes_without_history(&self, cursor: &Cursor) -> InstanceChanges {
        let (unchanged, instances) = if self.latest.index == cursor.version {
            (None, Vec::new())
        } else {
            let has_changed = |one: &&HealthInstance| self.state.node(&one.node.name).index > cursor.state_index;
            let (changed, unchanged): (Vec<_>, Vec<_>) = self.visible_instances().partition(has_changed);
            let unchanged = unchanged.into_iter().map(|one| key_of(&one.service)).collect();
            (Some(unchanged), changed.into_iter().map(InstanceRecords::from).collect())
        };
        let base = UpdateBase::Resume { unchanged, digest: digest_of_instances(self.visible_instances()) };
        InstanceChanges { base, instances, is_filtered: self.acls_hide_any_instance() }
    }
}
