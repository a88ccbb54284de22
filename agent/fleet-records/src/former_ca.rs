//! The sites and their clients that still depend on a former CA of the hub.

use agent_core::ca::rotation::{CaDependents, FormerCa};
use agent_core::state::State;
use agent_core::state::tables::UnixMs;

use crate::clients::registry::SiteClientRecords;
use crate::registry::Site;

/// Reads the dependents of a former CA from the [`State`].
pub trait FormerCaDependents {
    /// Returns the nodes, sites and invitations that still depend on a former CA. `is_connected` returns whether a site
    /// is currently connected.
    fn dependents_of_former_ca(
        &self,
        former: &FormerCa,
        now_ms: UnixMs,
        is_connected: &dyn Fn(&str) -> bool,
    ) -> CaDependents;
}

impl FormerCaDependents for State {
    fn dependents_of_former_ca(
        &self,
        former: &FormerCa,
        now_ms: UnixMs,
        is_connected: &dyn Fn(&str) -> bool,
    ) -> CaDependents {
        // A site has missed the rotation if it went offline before the CA was replaced. But the hub sets
        // `offline_since_ms` only after a site has been offline for some minutes. If an offline site lacks that time,
        // assume that the site may have missed the rotation.
        let may_have_missed_rotation = |site: Site| {
            site.device.is_some() && site.offline_since_ms.is_none_or(|since_ms| since_ms <= former.replaced_ms)
        };
        let offline = self.site_documents().filter(|(name, _)| !is_connected(name));
        let sites = offline.filter(|(_, site)| Site::decode(site).is_some_and(may_have_missed_rotation));
        let mut dependents = self.local_dependents_of_former_ca(former, now_ms);
        dependents.nodes.extend(self.site_clients_with_pinned_ca(&former.ca().fingerprint()));
        dependents.sites.extend(sites.map(|(name, _)| name.to_owned()));
        dependents
    }
}
