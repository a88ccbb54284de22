//! Group alerts: one alert covers many sites, so that an outage cannot fill the queue.
//!
//! A group has a separate alert subject for each size range: 1-9 sites, 10-99 sites, and so on. Another message is
//! therefore sent when the group's size moves into a different range, such as from 99 to 100.

use super::{AlertObservation, AlertScan};

/// The maximum number of sites that one message lists.
pub(super) const SITES_LISTED_MAX: usize = 20;

/// Lists the first `count_max` names, followed by the number of remaining names.
pub(super) fn format_name_list(names: &[&str], count_max: usize) -> String {
    let listed = names[..names.len().min(count_max)].join(", ");
    if names.len() > count_max { format!("{listed} and {} more", names.len() - count_max) } else { listed }
}

/// Describes a group, such as `3 sites are offline`.
pub(super) fn describe_sites(count: usize, condition: &str) -> String {
    if count == 1 { format!("1 site is {condition}") } else { format!("{count} sites are {condition}") }
}

impl AlertScan<'_> {
    /// Records a group alert, which reports `count` failing sites at once. `name` identifies the group.
    ///
    /// Each order of magnitude has a separate alert: 1-9 sites, 10-99 sites, and so on. For example, when the group
    /// grows from 9 to 10 sites, a second alert opens, which sends a new message. The alert for 1-9 sites stays open.
    pub(super) fn record_failing_site_group(&mut self, name: &str, count: usize, mut failure: AlertObservation) {
        let Some(exponent) = count.checked_ilog10() else { return };
        let smallest = 10_u64.pow(exponent);
        failure.labels.insert("group_size".to_owned(), format!("{smallest}-{}", smallest * 10 - 1));
        (1..=exponent).for_each(|digits| self.leave_alert_unchanged(&format!("{name}/{digits}")));
        self.found.insert(format!("{name}/{}", exponent + 1), failure);
    }

    /// Ends the group alerts that are no longer needed, because fewer sites are failing. For example, the alert for
    /// 10-99 offline sites ends when only 5 are still offline.
    ///
    /// This ends every open alert whose key starts with `prefix`, unless this scan has already recorded that alert. So
    /// first call [`AlertScan::record_failing_site_group`] for the sites that are still failing.
    ///
    /// `remark` goes into the recovery message of a group that has no sites left.
    pub(super) fn resolve_stale_group_alerts(&mut self, prefix: &'static str, remark: Option<&'static str>) {
        let keys: Vec<&str> = self.keys_of_open_alerts(prefix).collect();
        let has_sites = |key: &str| {
            let name = key.rsplit_once('/').map_or(key, |(name, _)| name);
            self.found.contains_key(&format!("{name}/1"))
        };
        let remarks: Vec<_> =
            keys.iter().map(|key| if has_sites(key) { Some("fewer sites are affected now") } else { remark }).collect();
        for (key, remark) in keys.into_iter().zip(remarks) {
            if self.sites_may_be_reconnecting {
                self.leave_alert_unchanged(key)
            } else {
                self.resolve_alert(key, remark)
            }
        }
    }
}
