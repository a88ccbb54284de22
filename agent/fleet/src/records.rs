//! Caches decoded site records and policies, which every request and listing needs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use agent_core::sites::caller::AclRuleSet;
use agent_core::sites::policy::{self, CompiledPolicies};
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Document, Index};
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::registry::{self, Site};
use agent_fleet_records::rollout::TargetRevisions;
use parking_lot::Mutex;

use crate::context::Context;
use crate::sorted_lookup::SortedCursor;
use crate::targets_cache::TargetRevisionsCache;

/// The hub's sites, policies and target revisions. Each is cached with the index of the document that it came from.
pub struct Registry {
    context: Arc<Context>,
    targets: TargetRevisionsCache,
    sites: Mutex<BTreeMap<String, (Index, Arc<Site>)>>,
    policies: Mutex<(Index, Arc<CompiledPolicies>)>,
    datacenters: Mutex<(Index, Arc<BTreeSet<String>>)>,
    /// The record that all of those datacenters share.
    datacenter_record: Arc<Site>,
}

impl Registry {
    pub(crate) fn new(context: &Arc<Context>) -> Arc<Self> {
        Arc::new(Registry {
            context: Arc::clone(context),
            targets: TargetRevisionsCache::default(),
            sites: Mutex::default(),
            policies: Mutex::default(),
            datacenters: Mutex::default(),
            datacenter_record: Arc::new(Site::of_datacenter()),
        })
    }

    fn decode_site(&self, name: &str, document: &Document) -> Option<Arc<Site>> {
        let mut sites = self.sites.lock();
        if let Some((_, site)) = sites.get(name).filter(|(index, _)| *index == document.modify_index) {
            return Some(Arc::clone(site));
        }
        let site = Arc::new(Site::decode(document)?);
        sites.insert(name.to_owned(), (document.modify_index, Arc::clone(&site)));
        Some(site)
    }

    /// The datacenters that are targets of this hub. Only a primary that is no site has any.
    pub fn datacenters(&self, state: &State) -> Arc<BTreeSet<String>> {
        let own = &self.context.identity.datacenter;
        let index = state.selected_datacenters_index();
        if index == 0 || self.context.primary() != own || state.has_hub() {
            return Arc::default();
        }
        let mut cached = self.datacenters.lock();
        if cached.0 != index {
            *cached = (index, Arc::new(state.selected_datacenters(own)));
        }
        Arc::clone(&cached.1)
    }

    fn selected_datacenter(&self, name: &str) -> Option<Arc<Site>> {
        let is_selected = self.context.store.read(|state| self.datacenters(state).contains(name));
        is_selected.then(|| Arc::clone(&self.datacenter_record))
    }

    /// The record of an admitted site or of a selected datacenter.
    pub fn target(&self, name: &str) -> Option<Arc<Site>> {
        self.site(name).or_else(|| self.selected_datacenter(name))
    }

    /// The records of all sites and of the selected datacenters, sorted by name.
    pub(crate) fn all_sites(&self, state: &State) -> Vec<(String, Arc<Site>)> {
        let mut all = self.stored_sites(state);
        for name in self.datacenters(state).iter() {
            let record = Arc::clone(&self.datacenter_record);
            match all.binary_search_by(|(other, _)| other.cmp(name)) {
                Ok(position) if all[position].1.is_target() => {}
                Ok(position) => all[position].1 = record,
                Err(position) => all.insert(position, (name.clone(), record)),
            }
        }
        all
    }

    fn stored_sites(&self, state: &State) -> Vec<(String, Arc<Site>)> {
        let cached: Vec<(&str, &Arc<Document>, Option<Arc<Site>>)> = {
            let sites = self.sites.lock();
            let mut sites = SortedCursor::new(sites.iter());
            let with_cached = state.site_documents().map(|(name, document)| {
                let current = sites.advance_to(name).filter(|(index, _)| *index == document.modify_index);
                (name, document, current.map(|(_, site)| Arc::clone(site)))
            });
            with_cached.collect()
        };
        let records = cached.into_iter();
        records
            .filter_map(|(name, document, site)| {
                Some((name.to_owned(), site.or_else(|| self.decode_site(name, document))?))
            })
            .collect()
    }

    fn site_policies(&self, state: &State) -> Arc<CompiledPolicies> {
        let mut cached = self.policies.lock();
        let index = policy::last_change_index(state);
        if cached.0 != index {
            *cached = (index, Arc::new(CompiledPolicies::compile(state)));
        }
        Arc::clone(&cached.1)
    }

    /// The registry record for a site name. The site may be pending or removed.
    pub(super) fn registry_record(&self, name: &str) -> Option<Arc<Site>> {
        self.decode_site(name, &*self.context.store.read(|state| state.site_document(name))?)
    }

    /// The record of an admitted site.
    pub fn site(&self, name: &str) -> Option<Arc<Site>> {
        self.registry_record(name).filter(|site| site.device.is_some())
    }

    /// All records, sorted by name.
    pub(super) fn all_site_records(&self) -> Vec<(String, Arc<Site>)> {
        self.all_sites(&self.context.store.snapshot())
    }

    /// Returns the permissions of the site `from` in the datacenter `to`, or `None` if `to` must stay hidden from that
    /// site.
    pub(super) fn site_permissions_in_datacenter(&self, from: &str, to: &str) -> Option<AclRuleSet> {
        let policies = self.site_policies(&self.context.store.snapshot());
        let site = self.site(from)?;
        match to == self.context.identity.datacenter {
            true => Some(policies.site_to_hub_permissions((from, &site.labels))),
            false => policies.site_to_site_permissions((from, &site.labels), (to, &self.site(to)?.labels)),
        }
    }

    /// The last index at which a site's permissions at the hub may have changed.
    pub(super) fn site_permissions_index(&self, site: &str) -> Index {
        let state = self.context.store.snapshot();
        policy::last_change_index(&state).max(state.site_document(site).map_or(0, |document| document.modify_index))
    }

    /// Resolves when [`Self::site_permissions_in_datacenter`] differs from `before`.
    pub(super) async fn wait_for_site_permissions_change(&self, from: &str, to: &str, before: &AclRuleSet) {
        let mut changed = self.context.store.watch(&[
            policy::policies_topic(),
            registry::site_record_topic(from),
            registry::site_record_topic(to),
        ]);
        while self.site_permissions_in_datacenter(from, to).as_ref() == Some(before) {
            (&mut changed).await;
        }
    }

    /// Resolves when the named site has no record, or its record no longer satisfies `condition`.
    pub(super) async fn wait_while_record_matches(&self, name: &str, condition: impl Fn(&Site) -> bool) {
        let mut changed = self.context.store.watch(&[registry::site_record_topic(name)]);
        while self.registry_record(name).is_some_and(|site| condition(&site)) {
            (&mut changed).await;
        }
    }

    pub(crate) fn current_target_revisions(&self, state: &State) -> Option<Arc<TargetRevisions>> {
        self.targets.get(state)
    }

    /// The names of the admitted sites.
    pub fn sites(&self) -> Vec<String> {
        self.all_site_records().into_iter().filter(|(_, site)| site.device.is_some()).map(|(name, _)| name).collect()
    }

    /// The number of devices that wait for approval.
    pub fn pending_device_count(&self) -> usize {
        self.all_site_records().iter().map(|(_, site)| site.pending.len()).sum()
    }

    /// The revision that a site should run. `None` if the hub has no desired state.
    pub(crate) fn target_revision(&self, state: &State, name: &str) -> Option<RevisionId> {
        Some(self.current_target_revisions(state)?.revision(name))
    }
}
