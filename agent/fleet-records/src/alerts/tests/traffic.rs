//! Alerts about the traffic budget.

use super::*;

const BUDGET_BYTES: u64 = 50_000_000;

/// Returns a hub with one site for each entry in `used`. Each entry is that site's traffic this month, in bytes.
fn harness_with_site_traffic(used: &[u64]) -> NotifierHarness {
    let mut world = NotifierHarness::for_hub_with_sites(used.len());
    world.settings.sources.traffic_budget_bytes = Some(BUDGET_BYTES);
    world.notifier.configure(&world.settings);
    let mut sites = site_states(used.len(), |_| SiteCondition::Healthy);
    for (site, bytes) in sites.iter_mut().zip(used) {
        site.report.as_mut().unwrap().traffic.add_bytes(*bytes, world.wall_ms);
    }
    world.notifier.source_mut().set_sites(sites);
    world.run_until_idle();
    world.wait(ALERT_DELAY_S);
    world
}

#[test]
fn a_traffic_budget_alert_stays_open_until_the_month_ends() {
    let mut world = harness_with_site_traffic(&[BUDGET_BYTES, BUDGET_BYTES + 1]);
    assert_eq!(world.take_message_titles(), ["CRITICAL: site s1 is over its monthly traffic budget of 50.0 MB"]);
    world.wait(24 * 3600);
    assert_eq!(world.take_message_titles(), [""; 0]);
    world.wait(31 * 24 * 3600);
    assert_eq!(world.take_message_titles(), ["RESOLVED: site s1 is over its monthly traffic budget of 50.0 MB"]);
}

#[test]
fn traffic_budget_alerts_are_merged_if_many_sites_exceed_the_budget() {
    let titles = harness_with_site_traffic(&[2 * BUDGET_BYTES; 500]).take_message_titles();
    assert_eq!(titles.len(), 21);
    assert!(titles.contains(&"CRITICAL: more than 20 sites are over their monthly traffic budget of 50.0 MB".into()));
}
