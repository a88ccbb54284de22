//! Formats the status of a rollout.

use agent_api::rollout::{Activity, DeliveryStatus, FailedSite, Phase, RolloutDetails, StageDetails};

use crate::fleet::window::describe_waiting_sites;
use crate::table::{format_columns, format_pairs};

/// The maximum number of failed sites that are listed. `-format=json` lists more.
const FAILED_SITES_SHOWN_MAX: usize = 10;

/// Summarizes the rollout in one sentence, and adds a line if sites wait for their maintenance windows.
pub(super) fn format_headline(status: &DeliveryStatus) -> String {
    let Some(rollout) = &status.rollout else { return "No revision has been rolled out".to_owned() };
    if status.hold.is_some() {
        return "Delivery is on hold, because the hub was restored: run `lictor rollout status`".to_owned();
    }
    let RolloutDetails { from, to, .. } = rollout;
    let stage = rollout.stages.get(rollout.stage).map_or("", |stage| &stage.name);
    let position = format!("stage {} of {} ({stage})", rollout.stage + 1, rollout.stages.len());
    let headline = match rollout.phase {
        Phase::Running => format!("Revision {to}, {position}: {}", describe_activity(rollout)),
        Phase::Paused => format!("Revision {to} is paused in {position}"),
        Phase::Halted => format!("Revision {to} halted in {position}"),
        Phase::Complete => format!("Revision {to} is the stable revision. Offline sites get it when they reconnect."),
        Phase::Undone if *from == 0 => format!("Revision {to} was undone. The sites return to an empty desired state."),
        Phase::Undone => format!("Revision {to} was undone. The sites return to revision {from}."),
    };
    [headline]
        .into_iter()
        .chain(rollout.window_wait.as_ref().map(describe_waiting_sites))
        .collect::<Vec<_>>()
        .join("\n")
}

fn describe_activity(rollout: &RolloutDetails) -> String {
    match (rollout.activity, &rollout.wait_until) {
        (None, _) => "starting".to_owned(),
        (Some(Activity::Sites), _) => match &rollout.waiting_for {
            Some(awaited) => format!("waiting for {awaited}"),
            None => format!("waiting for sites of this stage to be online with revision {}", rollout.from),
        },
        (Some(Activity::Updates), _) => "updating the sites".to_owned(),
        (Some(Activity::Wait), Some(until)) => format!("monitoring the sites until {until}"),
        (Some(Activity::Wait | Activity::Gate), _) => "confirming the health of the updated sites".to_owned(),
    }
}

/// Formats the table of stages. Its lines are kept short, because the live progress display disables line wrapping to
/// redraw them.
pub(super) fn format_stage_table(rollout: &RolloutDetails) -> String {
    let header = ["Stage", "Status", "Sites", "Updating", "Healthy", "Unhealthy", "Silent", "Failed", "Untested"];
    let row = |(position, StageDetails { name, sites, counts }): (usize, &StageDetails)| {
        let status = match (position.cmp(&rollout.stage), rollout.phase) {
            (std::cmp::Ordering::Greater, _) => "not started",
            (std::cmp::Ordering::Less, _) | (_, Phase::Complete) if *sites == 0 => "skipped",
            (std::cmp::Ordering::Less, _) | (_, Phase::Complete) => "passed",
            (_, phase) => phase.name(),
        };
        let numbers =
            [*sites, counts.updating, counts.healthy, counts.unhealthy, counts.silent, counts.failed, counts.untested];
        [name.clone(), status.to_owned()].into_iter().chain(numbers.map(|number| number.to_string())).collect()
    };
    let rows = rollout.stages.iter().enumerate().map(row);
    format_columns(&[header.map(String::from).to_vec()].into_iter().chain(rows).collect::<Vec<Vec<String>>>())
}

/// Formats the reason why the rollout stopped, and the list of failed sites. Returns no lines if nothing has failed.
pub(super) fn format_failure_lines(rollout: &RolloutDetails) -> Vec<String> {
    let sites = rollout
        .failed_sites
        .iter()
        .take(FAILED_SITES_SHOWN_MAX)
        .map(|site| format!("  {}: {}", site.site, site.reason));
    let failed: u32 = rollout.stages.iter().map(|stage| stage.counts.failed).sum();
    let more = (failed as usize).checked_sub(FAILED_SITES_SHOWN_MAX).filter(|more| *more > 0);
    let mut lines: Vec<String> = rollout.failure.iter().map(|failure| format!("Reason: {failure}")).collect();
    lines.extend((!rollout.failed_sites.is_empty()).then(|| "Failed sites:".to_owned()));
    lines.extend(sites.chain(more.map(|more| format!("  and {more} more"))));
    if rollout.phase == Phase::Halted {
        lines.push("Run `lictor rollout undo` to go back, or `lictor rollout resume` to continue anyway.".to_owned());
    }
    lines
}

/// Formats a heading, up to `FAILED_SITES_SHOWN_MAX` failed sites, and a remedy. `count` is the total number of failed
/// sites. Returns `None` if `count` is zero.
fn format_failed_sites(heading: &str, sites: &[FailedSite], count: usize, remedy: &str) -> Option<String> {
    let mut lines = vec![heading.to_owned()];
    lines.extend(sites.iter().take(FAILED_SITES_SHOWN_MAX).map(|site| format!("  {}: {}", site.site, site.reason)));
    let more = count.saturating_sub(FAILED_SITES_SHOWN_MAX);
    lines.extend((more > 0).then(|| format!("  and {more} more")));
    lines.push(remedy.to_owned());
    (count > 0).then(|| lines.join("\n"))
}

/// Lists the sites that have failed since the rollout was completed, if there are any.
fn format_late_failures(rollout: &RolloutDetails) -> Option<String> {
    format_failed_sites(
        "Sites that failed after the rollout was complete:",
        &rollout.late_failures,
        rollout.late_failure_count,
        "Run `lictor rollout undo` to return all sites to the previous revision.",
    )
}

/// Lists the sites that still run the new revision after an undo. Returns `None` if there are no such sites.
pub(super) fn format_undo_failures(rollout: &RolloutDetails) -> Option<String> {
    format_failed_sites(
        &format!("Sites that cannot return to revision {}, and still run revision {}:", rollout.from, rollout.to),
        &rollout.undo_failures,
        rollout.undo_failure_count,
        "Each site returns as soon as you remove the cause. Otherwise, apply a corrected directory.",
    )
}

/// The output of `rollout status`.
pub(super) fn format_status_details(status: &DeliveryStatus) -> String {
    let Some(rollout) = &status.rollout else { return format_headline(status) };
    let mut rows = vec![
        ("Stable revision:", status.stable.to_string()),
        ("Rollout:", format!("{} (revision {} to {})", rollout.id, rollout.from, rollout.to)),
        ("Phase:", format!("{} since {}", rollout.phase.name(), rollout.changed)),
        ("Started:", rollout.started.clone()),
        ("Affected sites:", rollout.affected.to_string()),
    ];
    rows.extend(rollout.emergency.then(|| ("Emergency:", "maintenance windows are ignored".to_owned())));
    let mut sections = Vec::new();
    if !rollout.stages.is_empty() {
        let RolloutDetails { wait, timeout, failures, on_failure, .. } = rollout;
        rows.push((
            "Options:",
            format!("-wait={wait} -timeout={timeout} -failures={failures} -on-failure={on_failure}"),
        ));
        sections.extend([format_stage_table(rollout), self::format_failure_lines(rollout).join("\n")]);
    }
    sections.extend(format_late_failures(rollout));
    sections.extend(format_undo_failures(rollout));
    let summary = format_pairs(&rows.into_iter().map(|(key, value)| (key.to_owned(), value)).collect::<Vec<_>>());
    let sections = [format_headline(status), summary].into_iter().chain(sections);
    sections.map(|section| section.trim_end().to_owned()).collect::<Vec<_>>().join("\n\n")
}
