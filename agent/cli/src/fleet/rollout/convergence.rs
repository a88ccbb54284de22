//! Shows how the sites and datacenters take up a revision that has no stages.

use std::time::Duration;

use agent_api::site::{Health, SiteStatus, SiteWithHealth};
use agent_compat::duration;
use agent_compat::sort::CompactSort;
use agent_core::state::bundle::RevisionId;
use tokio::time::Instant;

use super::watch::{EXIT_ROLLOUT_FAILED, ProgressDisplay};
use crate::client::Call;
use crate::command::{Failure, Invocation};
use crate::fleet::site_status::{describe_problem, format_health};
use crate::resource::request_json;
use crate::table::format_columns;

/// How long a terminal shows the progress without `-wait`.
const TERMINAL_WAIT: Duration = Duration::from_secs(15);

/// How long an offline target is awaited without `-wait`. A datacenter that is selected for the first time is offline
/// until the hub has reached it.
const OFFLINE_WAIT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Each target lengthens the interval by this much, because each poll lists them all.
const POLL_INTERVAL_PER_TARGET: Duration = Duration::from_millis(2);

/// The most targets that get a line. Those that are not passing come first.
const LINES_MAX: usize = 20;

/// How far a target is with the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Rejected,
    Failing,
    Offline,
    Pending,
    /// It gets the revision in its maintenance window.
    Deferred,
    Passing,
}

/// Returns `-wait`, unless it is for stages.
pub(super) fn wait_flag(run: &Invocation) -> Result<Option<Duration>, Failure> {
    let Some(text) = run.flags.last("wait").filter(|_| run.flags.all("stages").is_empty()) else { return Ok(None) };
    let wait = duration::parse_ms(text)
        .map_err(|_| Failure::new(format!("Invalid -wait {text:?}: use a duration such as 2m")))?;
    Ok(Some(Duration::from_millis(wait)))
}

/// With `-wait`, waits until every target runs `revision` and passes, and fails otherwise. Without it, only a terminal
/// shows the progress.
pub(super) fn show(run: &mut Invocation, revision: RevisionId) -> Result<(), Failure> {
    let mut screen = ProgressDisplay::new();
    let wait = wait_flag(run)?;
    if wait.is_none() && (!screen.is_terminal() || run.flags.bool("detach")) {
        return Ok(());
    }
    let client = run.client()?;
    let started = Instant::now();
    loop {
        let listed: Result<Vec<SiteWithHealth>, Failure> =
            request_json(run, "listing the sites", Call::get("/v1/sites"));
        let is_over = started.elapsed() >= wait.unwrap_or(TERMINAL_WAIT);
        let mut interval = POLL_INTERVAL;
        match listed {
            Ok(listed) => {
                let targets =
                    listed.iter().filter(|view| matches!(view.site.status, SiteStatus::Online | SiteStatus::Offline));
                let rows: Vec<Row> = targets.map(|view| Row::of(view, revision)).collect();
                let awaits_offline = wait.is_some() || started.elapsed() < OFFLINE_WAIT;
                let is_awaited = |row: &Row| match row.progress {
                    Progress::Pending | Progress::Failing => true,
                    Progress::Offline => awaits_offline,
                    Progress::Rejected | Progress::Deferred | Progress::Passing => false,
                };
                let has_ended = is_over || !rows.iter().any(is_awaited);
                let has_failed = wait.is_some() && rows.iter().any(|row| row.progress < Progress::Deferred);
                interval += POLL_INTERVAL_PER_TARGET * u32::try_from(rows.len()).unwrap_or(u32::MAX);
                if has_ended || screen.is_terminal() {
                    screen.show(run, format_rows(rows));
                }
                if has_ended {
                    return if has_failed {
                        Err(Failure { message: String::new(), code: EXIT_ROLLOUT_FAILED })
                    } else {
                        Ok(())
                    };
                }
            }
            Err(failure) if is_over => return if wait.is_some() { Err(failure) } else { Ok(()) },
            // The hub may be electing a leader.
            Err(_) => {}
        }
        client.block_on(async { tokio::time::sleep(interval).await });
    }
}

struct Row {
    name: String,
    progress: Progress,
    text: String,
}

impl Row {
    fn of(view @ SiteWithHealth { site, .. }: &SiteWithHealth, revision: RevisionId) -> Row {
        let report = site.report.as_ref();
        let rejected = report.and_then(|report| report.rejected.as_ref()).filter(|it| it.revision == revision);
        let running = report.filter(|report| report.applied_revision == revision && !site.behind);
        let (progress, text) = match (site.status, rejected, running) {
            (SiteStatus::Offline, ..) => {
                let reason = if view.offline_reason.is_empty() { "it is offline" } else { &view.offline_reason };
                (Progress::Offline, format!("gets revision {revision} later, because {reason}"))
            }
            (_, Some(rejected), _) => (Progress::Rejected, format!("rejected revision {revision}: {}", rejected.error)),
            (.., None) if site.window.as_ref().is_some_and(|window| window.opens.is_some()) => {
                (Progress::Deferred, format!("gets revision {revision} in its maintenance window"))
            }
            (.., None) => (Progress::Pending, format!("fetching revision {revision}")),
            (.., Some(report)) => match (report.problems.first(), site.health) {
                (Some(problem), _) => (Progress::Failing, format!("failing: {}", describe_problem(problem))),
                _ if !report.converged => (Progress::Pending, "starting on some nodes".to_owned()),
                (None, Health::Failing | Health::Unknown) => (Progress::Failing, format_health(view)),
                (None, _) => (Progress::Passing, format_health(view)),
            },
        };
        Row { name: site.name.clone(), progress, text }
    }
}

fn format_rows(mut rows: Vec<Row>) -> String {
    let omitted = rows.len().saturating_sub(LINES_MAX);
    if omitted > 0 {
        rows.compact_sort_by_key(|row| row.progress);
    }
    let lines: Vec<Vec<String>> = rows.into_iter().take(LINES_MAX).map(|row| vec![row.name, row.text]).collect();
    let table = format_columns(&lines).trim_end().to_owned();
    if omitted == 0 { table } else { format!("{table}\n{omitted} more: run `lictor site list`") }
}
