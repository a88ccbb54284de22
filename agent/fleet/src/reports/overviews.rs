//! Combines each site's record, connection, report and target revision.

use std::sync::Arc;

use agent_core::state::State;
use agent_fleet_records::registry::Site;
use agent_fleet_records::report::SiteOverview;
use agent_fleet_rules::report::{SiteGroup, SiteIndex};

use super::Reports;
use crate::changed_sites::SitesToVisit;

/// If more sites than this have changed, and more than a quarter of the fleet, one pass over all tables replaces the
/// lookups by name.
const SITE_LOOKUPS_MAX: usize = 100;

fn site_overview_from_record(name: String, record: Arc<Site>) -> SiteOverview {
    SiteOverview {
        name,
        record,
        connection: None,
        desired: None,
        report: None,
        has_outdated_items: false,
        broken_servers: Vec::new(),
    }
}

impl Reports {
    /// Returns an overview of each site in `visit`, sorted by name. Skips sites that are not in the registry.
    pub(crate) fn overviews_of_selected_sites(&self, visit: &SitesToVisit) -> Vec<SiteOverview> {
        match visit {
            SitesToVisit::All => self.site_overviews(),
            SitesToVisit::Only(names) => names.iter().filter_map(|name| self.site_overview(name)).collect(),
        }
    }

    /// Returns an overview of every site in the registry, sorted by name. Omits the data that depends on a site's
    /// desired revision.
    pub(crate) fn basic_site_overviews(&self, state: &State) -> Vec<SiteOverview> {
        let records = self.registry.all_sites(state).into_iter();
        let mut sites: Vec<SiteOverview> =
            records.map(|(name, record)| site_overview_from_record(name, record)).collect();
        self.connections.fill_in_connections(&mut sites);
        self.fill_in_reports(state, &mut sites);
        sites
    }

    fn fill_in_desired_revisions(&self, state: &State, sites: &mut [SiteOverview]) {
        let targets = self.registry.current_target_revisions(state);
        let mut relabeled = self.relabeled.lock();
        for site in &mut *sites {
            let targets = targets.as_ref().filter(|_| site.record.is_target());
            site.desired = targets.map(|targets| targets.revision(&site.name));
            site.has_outdated_items = relabeled.has_outdated_bundle(state, site);
        }
        drop(relabeled);
        self.bundles.add_expansion_errors_to_reports(state, sites);
    }

    /// Returns an overview of every site in the registry, sorted by name.
    pub fn site_overviews(&self) -> Vec<SiteOverview> {
        self.site_index().sites(SiteGroup::All).cloned().collect()
    }

    /// Returns all sites as they are now. Reads only those that have changed since the last call.
    pub fn site_index(&self) -> SiteIndex {
        let (index, changed) = &mut *self.index.lock();
        let state = self.context.store.snapshot();
        match changed.take_changes(&state) {
            SitesToVisit::Only(names) if names.len() <= SITE_LOOKUPS_MAX.max(index.sites(SiteGroup::All).len() / 4) => {
                names.iter().for_each(|name| index.set(name, self.site_overview(name)));
            }
            _ => {
                let mut sites = self.basic_site_overviews(&state);
                self.fill_in_desired_revisions(&state, &mut sites);
                index.replace_all(sites);
            }
        }
        index.clone()
    }

    /// Returns the state of one site in the registry.
    pub fn site_overview(&self, name: &str) -> Option<SiteOverview> {
        let state = self.context.store.snapshot();
        let record = self.registry.target(name).or_else(|| self.registry.registry_record(name))?;
        let mut site = SiteOverview {
            connection: self.connections.target_connection(name).filter(|_| record.is_target()),
            report: self.current_report(&state, name, &record),
            broken_servers: self.connections.broken_servers(name),
            ..site_overview_from_record(name.to_owned(), record)
        };
        self.fill_in_desired_revisions(&state, std::slice::from_mut(&mut site));
        Some(site)
    }
}
