//! Group alerts: one alert covers many sites, so that an outage cannot fill the queue.
//!
//! A group has a separate alert subject for each size range: 1-9 sites, 10-99 sites, and so on. Another message is
//! therefore sent when the group's size moves into a different range, such as from 99 to 100.

use super::{Observation, SiteScan};

/// The maximum number of sites that one message lists.
pub(super) const SITES_LISTED_MAX: usize = 20;

/// Lists the first `count_max` names, followed by the number of remaining names.
pub(super) fn list_names(names: &[&str], count_max: usize) -> String {
    let listed = names[..names.len().min(count_max)].join(", ");
    if names.len() > count_max { format!("{listed} and {} more", names.len() - count_max) } else { listed }
}

/// Describes a group, such as `3 sites are offline`.
pub(super) fn describe_sites(count: usize, condition: &str) -> String {
    if count == 1 { format!("1 site is {condition}") } else { format!("{count} sites are {condition}") }
}

impl SiteScan<'_> {
    /// Reports the group `name`, which has `count` sites. Any alerts that were opened while the group was smaller stay
    /// open.
    pub(super) fn report_group(&mut self, name: &str, count: usize, mut failure: Observation) {
        let Some(exponent) = count.checked_ilog10() else { return };
        let smallest = 10_u64.pow(exponent);
        failure.labels.insert("group_size".to_owned(), format!("{smallest}-{}", smallest * 10 - 1));
        (1..=exponent).for_each(|digits| self.silence(&format!("{name}/{digits}")));
        self.found.insert(format!("{name}/{}", exponent + 1), failure);
    }

    /// Ends each open alert whose key starts with `prefix`, unless [`SiteScan::report_group`] has reported that alert.
    /// If the alert's group has no sites left, the alert ends with `remark`.
    pub(super) fn resolve_other_groups(&mut self, prefix: &'static str, remark: Option<&'static str>) {
        let keys: Vec<&str> = self.open_alert_keys(prefix).collect();
        let has_sites = |key: &str| {
            let name = key.rsplit_once('/').map_or(key, |(name, _)| name);
            self.found.contains_key(&format!("{name}/1"))
        };
        let remarks: Vec<_> =
            keys.iter().map(|key| if has_sites(key) { Some("fewer sites are affected now") } else { remark }).collect();
        for (key, remark) in keys.into_iter().zip(remarks) {
            if self.is_starting { self.silence(key) } else { self.resolve(key, remark) }
        }
    }
}
