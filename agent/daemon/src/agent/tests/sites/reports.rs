//! Tests how the hub handles reports and agent API responses from a compromised site. Such a site skips the checks that
//! an honest site makes.

use agent_fleet::RefreshError;
use agent_fleet_records::report::Report;
use agent_fleet_rules::report::{ReportDelta, ReportUpdate};
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_runtime::env::Stream;

use super::*;

fn report_with_failing_check(detail: &str) -> Report {
    let node = "box".to_owned();
    let service = String::new();
    let name = "disk".to_owned();
    let problem = Problem { kind: ProblemKind::Check, node, service, name, detail: detail.to_owned() };
    Report { problems: vec![problem], ..Report::default() }
}

async fn open_report_stream(site: &CompromisedSite) -> Box<dyn Stream> {
    let mut stream = site.uplink.open_stream().await.unwrap();
    write_message(&mut stream, &SiteRequest::Reports, &[]).await.unwrap();
    stream
}

async fn send_report_delta(stream: &mut Box<dyn Stream>, request: u64, old: &Report, new: &Report) {
    write_message(stream, &ReportUpdate { request, delta: ReportDelta::between(old, new) }, &[]).await.unwrap();
}

#[tokio::test]
async fn a_hub_sanitizes_site_reports_and_limits_their_rate_and_size() {
    let (hub, invitation) = start_hub(false).await;
    let empty = Report::default();
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let fleet = &hub.api().fleet;
    let mut stream = open_report_stream(&site).await;
    let mut changes = fleet.connections.site_changes();
    let started = tokio::time::Instant::now();
    for applied in 1..=31 {
        send_report_delta(&mut stream, applied, &empty, &Report { applied, ..report_with_failing_check("a\x1b[2J") })
            .await;
    }
    changes.wait_for(|_| fleet.reports.report("shop").is_some_and(|stored| stored.report.applied == 31)).await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(4), "a burst of 30, then one in 5 seconds");
    let expected = Report { applied: 31, problem_count: 1, ..report_with_failing_check("a [2J") };
    assert_eq!(*fleet.reports.report("shop").unwrap().report, expected);

    let respond = async {
        let request = split_message(&read_message(&mut stream).await.unwrap()).unwrap().0;
        send_report_delta(&mut stream, request, &expected, &empty).await;
    };
    assert_eq!(tokio::join!(fleet.reports.refresh_report("shop"), respond).0, Ok(Arc::new(empty.clone())));
    assert_eq!(fleet.reports.refresh_report("nowhere").await, Err(RefreshError::Offline));

    for (name, old, new) in [
        ("a", &empty, &report_with_failing_check(&"x".repeat(5_000))),
        ("b", &empty, &report_with_failing_check(&"x".repeat(50_000))),
        ("c", &report_with_failing_check(""), &report_with_failing_check("")),
    ] {
        let site = CompromisedSite::join(&hub, &invitation, name).await;
        let mut stream = open_report_stream(&site).await;
        send_report_delta(&mut stream, 0, old, new).await;
        assert!(site.uplink.closed().await.contains("the site's report"), "{name}");
        assert_eq!(fleet.reports.report(name), None);
    }
}

#[tokio::test]
async fn a_log_streamed_from_a_site_is_served_as_plain_text_and_cut_off_at_16_mib() {
    let (hub, invitation) = start_hub(false).await;
    let site = CompromisedSite::join(&hub, &invitation, "shop").await;
    let endless = async {
        let mut stream = site.uplink.accept_stream().await.unwrap();
        let headers = vec![("content-type".to_owned(), "text/html".to_owned())];
        write_message::<HttpReplyHead>(&mut stream, &(0, 200, headers, None), &[]).await.unwrap();
        while stream.write_all(&[0x1b; 1 << 16]).await.is_ok() {}
    };
    let reading = async {
        let uri = "/v1/site/shop/agent/monitor".parse().unwrap();
        let request = Request::new(Method::GET, &uri, &HeaderMap::new(), Default::default(), None).unwrap();
        let response = agent_endpoints::respond_to_forwarded_request(Arc::clone(hub.api()), request).await;
        assert_eq!(response.headers["content-type"], "text/plain; charset=utf-8");
        let agent_http::Content::Stream(mut chunks) = response.body else { panic!("the log is not streamed") };
        let mut length = 0;
        while let Some(chunk) = chunks.recv().await.unwrap() {
            assert!(!chunk.contains(&0x1b));
            length += chunk.len();
        }
        length
    };
    assert_eq!(tokio::join!(reading, endless).0, 16 << 20);
}
