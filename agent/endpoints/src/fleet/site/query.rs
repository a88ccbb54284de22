//! Fleet queries: `/v1/sites`, `/v1/site/NAME` and `/v1/sites/summary`. They read the hub's memory and contact no site.
//!
//! Site connections and site reports are not stored in Raft, so each server keeps its own index for blocking queries.
//! If `?index` equals this server's current index, the query waits until its result changes. Otherwise it returns
//! immediately.

use std::cmp::Reverse;
use std::time::Duration;

use agent_api::site::{CauseView, FleetSummary, FleetSummaryView, Labels, SiteStatus, timestamp};
use agent_compat::sort::CompactSort;
use agent_core::filter::{Filter, RecordKind};
use agent_core::state::tables::{Collection, Index};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::registry::SiteChangeError;
use agent_fleet_records::report::{ProblemCause, SiteQuery, SitesWithSameCause, SitesWithSameLimits, group_by_cause};
use agent_fleet_rules::report::{SiteGroup, SiteIndex};
use agent_http::message::authorize::{Access, Resource};
use agent_http::message::{ApiError, Request, Response};
use tokio::time::{Instant, sleep_until};

use crate::ServerApi;
use crate::read::{ReadOptions, ReadResult, barrier, read};

/// The minimum time between two evaluations of a blocking query. In a large fleet, some site is always changing.
const QUERY_RERUN_INTERVAL_MIN: Duration = Duration::from_millis(500);

const PROBLEM_CAUSES_MAX: usize = 50;
const SITES_PER_PROBLEM_CAUSE_MAX: usize = 10;
const LISTED_AGENT_VERSIONS_MAX: usize = 20;

/// Runs a query. A blocking query first waits for its result to change.
async fn run_blocking_query<T: PartialEq>(
    api: &ServerApi,
    options: &ReadOptions,
    query: impl Fn() -> T,
) -> Result<ReadResult<T>, ApiError> {
    let deadline = Instant::now() + options.wait;
    let mut sites = api.fleet.connections.site_changes();
    let mut records = api.store.watch(&[Topic::documents(Collection::Site), Topic::documents(Collection::Rollout)]);
    let evaluate = || -> (Index, T) { (api.fleet.blocking_query_index(options.index), query()) };
    if options.index > 0 {
        barrier(api, options.consistency).await?;
        let (index, first) = evaluate();
        let _waiting = api.metrics.track_blocking_query();
        while index == options.index && Instant::now() < deadline {
            let earliest = Instant::now() + QUERY_RERUN_INTERVAL_MIN;
            tokio::select! {
                biased;
                () = sleep_until(deadline) => break,
                _ = sites.changed() => {}
                () = &mut records => {}
            }
            sleep_until(earliest.min(deadline)).await;
            sites.mark_unchanged();
            if query() != first {
                break;
            }
        }
    }
    let options = ReadOptions { index: 0, index_min: 0, ..options.clone() };
    let answer = |_: &State| {
        let (index, value) = evaluate();
        QueryResult { index, value }
    };
    read(api, &options, Vec::new, answer).await
}

fn parse_bool_parameter(request: &Request, name: &str) -> Result<bool, ApiError> {
    match request.parameter(name) {
        None | Some("false") => Ok(false),
        Some("" | "true") => Ok(true),
        Some(_) => Err(ApiError::bad_request(format!("the ?{name}= parameter must be true or false"))),
    }
}

/// Parses an optional query parameter. `expected` is a description of the valid values, for use in the error message.
fn parse_optional_parameter<T>(
    request: &Request,
    name: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, ApiError> {
    let invalid = || ApiError::bad_request(format!("the ?{name}= parameter must be {expected}"));
    request.parameter(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
}

pub(super) fn parse_label_selector(request: &Request) -> Result<Labels, ApiError> {
    let pairs =
        request.parameters("label").map(|pair| pair.split_once('=').map(|(key, value)| (key.into(), value.into())));
    pairs.collect::<Option<_>>().ok_or_else(|| ApiError::bad_request("the ?label= parameter must be KEY=VALUE"))
}

fn parse_query(request: &Request, options: &ReadOptions) -> Result<SiteQuery, ApiError> {
    let status = |name: &str| SiteStatus::ALL.into_iter().find(|status| status.name() == name);
    let words = |text: &str| {
        let words: Vec<String> = text.split_whitespace().map(str::to_lowercase).collect();
        (words.len() <= 10).then_some(words)
    };
    let filter = Filter::compile(RecordKind::Sites, &options.filter);
    Ok(SiteQuery {
        status: parse_optional_parameter(request, "status", "online, offline, pending or removed", status)?,
        labels: parse_label_selector(request)?,
        search: parse_optional_parameter(request, "search", "at most 10 words", words)?.unwrap_or_default(),
        failing: parse_bool_parameter(request, "failing")?,
        behind: parse_bool_parameter(request, "behind")?,
        service: parse_optional_parameter(request, "service", "a service name", |name| {
            (!name.is_empty()).then(|| name.to_owned())
        })?,
        cause: parse_optional_parameter(request, "cause", "KIND:NAME, such as service:web", ProblemCause::parse)?,
        filter: Some(filter.map_err(ApiError::bad_request)?),
    })
}

pub(super) async fn list(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let options = ReadOptions::parse(api, request)?;
    let query = parse_query(request, &options)?;
    let limit = parse_optional_parameter(request, "limit", "a positive number", |text| {
        text.parse().ok().filter(|limit| *limit > 0)
    })?;
    let after = request.parameter("after").unwrap_or_default();
    let page = || api.fleet.reports.site_index().page(&query, after, limit.unwrap_or(usize::MAX));
    let found = run_blocking_query(api, &options, page).await?;
    let (total, sites) = &found.value;
    let views: Vec<_> =
        sites.iter().map(|site| api.fleet.build_site_details(site, |name| query.selects_service(name))).collect();
    let mut response = found.json(api, request, &views);
    response.set_header("x-lictor-total", &total.to_string());
    Ok(response)
}

pub(super) async fn show(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    request.require(Access::Read, Resource::Operator)?;
    let found = run_blocking_query(api, &ReadOptions::parse(api, request)?, || {
        api.fleet.reports.site_overview(request.path_after_route())
    })
    .await?;
    let site = found
        .value
        .as_ref()
        .ok_or_else(|| super::api_error(SiteChangeError::Unknown(request.path_after_route().into())))?;
    Ok(found.json(api, request, &api.fleet.build_site_details(site, |_| true)))
}

pub(super) async fn show_fleet_summary(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let is_hub = |state: &State| state.is_hub() || state.selected_datacenters_index() > 0;
    let current = || summarize(&api.fleet.reports.site_index(), api.store.read(is_hub));
    let found = run_blocking_query(api, &ReadOptions::parse(api, request)?, current).await?;
    Ok(found.json(api, request, &found.value))
}

pub(super) async fn list_site_limits(api: &ServerApi, request: &Request) -> Result<Response, ApiError> {
    let current = || SitesWithSameLimits::group_sites(&api.fleet.reports.site_overviews());
    let found = run_blocking_query(api, &ReadOptions::parse(api, request)?, current).await?;
    Ok(found.json(api, request, &found.value))
}

fn summarize(index: &SiteIndex, is_hub: bool) -> FleetSummaryView {
    let counts = index.counts();
    let groups = group_by_cause(index.sites(SiteGroup::Troubled));
    let mut versions: Vec<_> = counts.versions.iter().collect();
    versions.compact_sort_by_key(|(_, count)| Reverse(**count));
    versions.truncate(LISTED_AGENT_VERSIONS_MAX);
    let mut view = FleetSummaryView::default();
    view.incomplete = counts.incomplete;
    view.summary = FleetSummary {
        is_hub,
        online: index.sites(SiteGroup::Online).len(),
        offline: index.sites(SiteGroup::Offline).len(),
        pending: counts.pending_devices,
        failing: counts.failing,
        warning: counts.warning,
        behind: index.sites(SiteGroup::Behind).len(),
        revisions: counts.revisions.clone(),
        versions: versions.into_iter().map(|(name, count)| (name.clone(), *count)).collect(),
        cause_count: groups.len(),
        causes: groups.iter().take(PROBLEM_CAUSES_MAX).map(problem_cause_view).collect(),
    };
    view
}

fn problem_cause_view(group: &SitesWithSameCause<'_>) -> CauseView {
    let listed = || group.sites.iter().take(SITES_PER_PROBLEM_CAUSE_MAX);
    CauseView {
        id: group.cause.to_string(),
        kind: group.cause.kind,
        name: group.cause.name.clone(),
        text: group.text(),
        site_count: group.sites.len(),
        sites: listed().map(|site| site.name.clone()).collect(),
        since: timestamp(group.since_ms),
        since_revision: group.most_suspected_revision().map(|(revision, _)| revision),
        detail: listed().find_map(|site| group.cause.detail(site.last_report()?)).unwrap_or_default().to_owned(),
    }
}
