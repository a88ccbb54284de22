//! Compares the index with a scan of all sites.

use agent_core::ca::pinned::PinnedCa;
use agent_fleet_records::registry::{Device, PendingDevice, Site};

use super::*;

fn site(name: &str, [is_admitted, is_online, is_pending, is_failing, is_behind, is_broken]: [bool; 6]) -> SiteOverview {
    let connection = Arc::new(connection_held_by(""));
    let ca = PinnedCa::new(b"");
    let server = connection.server.clone();
    let address = connection.address;
    let device = Device { ca, external_ca: false, invitation: None, server, address, since_ms: 0 };
    let pending = is_pending.then(|| PendingDevice { device: device.clone(), labels: [].into(), needs_labels: false });
    let report = converged_report(2 - u64::from(is_behind), if is_failing { &["till"] } else { &[] });
    SiteOverview {
        name: name.to_owned(),
        record: Arc::new(Site {
            device: is_admitted.then_some(device),
            pending: Vec::from_iter(pending),
            ..Site::default()
        }),
        broken_servers: Vec::from_iter(is_broken.then(|| Arc::clone(&connection))),
        connection: is_online.then_some(connection),
        desired: Some(2),
        report: store_reports_in_order(&[(0, report)]),
        has_outdated_items: false,
    }
}

fn queries() -> impl Iterator<Item = SiteQuery> {
    SiteStatus::ALL.map(Some).into_iter().chain([None]).flat_map(|status| {
        let base = move || SiteQuery { status, ..SiteQuery::default() };
        [
            base(),
            SiteQuery { failing: true, ..base() },
            SiteQuery { behind: true, ..base() },
            SiteQuery { service: Some("till".into()), ..base() },
            SiteQuery { service: Some("till".into()), failing: true, ..base() },
            SiteQuery { cause: ProblemCause::parse("service:till"), ..base() },
            SiteQuery { search: vec!["c".into()], ..base() },
            SiteQuery { labels: [("zone".into(), "north".into())].into(), ..base() },
        ]
    })
}

proptest! {
    #[test]
    fn pages_and_counts_follow_every_change(
        changes in prop::collection::vec(("[a-f]", any::<Option<[bool; 6]>>(), any::<bool>()), 1..24),
    ) {
        let mut index = SiteIndex::default();
        let mut sites = BTreeMap::new();
        for (name, flags, replaces_all) in changes {
            sites.remove(&name);
            sites.extend(flags.map(|flags| (name.clone(), site(&name, flags))));
            match replaces_all {
                true => index.replace_all(sites.values().cloned().collect()),
                false => index.set(&name, sites.get(&name).cloned()),
            }
        }

        for query in queries() {
            let matches = || sites.values().filter(|site| query.matches(site));
            let page = matches().filter(|site| site.name.as_str() > "b").take(2).cloned().map(Arc::new).collect();
            prop_assert_eq!(index.page(&query, "b", 2), (matches().count(), page), "{:?}", query);
        }
        let mut counts = SiteCounts::default();
        for site in sites.values() {
            counts.pending_devices += site.record.pending.len();
            counts.failing += usize::from(site.status() == SiteStatus::Online && site.health() == Health::Failing);
            *counts.revisions.entry(site.last_report().unwrap().applied).or_default() += 1;
            if let Some(server) = site.server() {
                *counts.versions.entry(server.version.clone()).or_default() += 1;
            }
        }
        prop_assert_eq!(index.counts(), &counts);
    }
}
