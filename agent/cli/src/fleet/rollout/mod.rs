//! `rollout`: starts and controls the rollout of a fleet revision.

mod convergence;
mod display;
mod undo;
mod watch;

use agent_api::revision::SelectableTargets;
use agent_api::rollout::{DeliveryStatus, PolicyText, RevisionId, StartRollout};
use agent_api::site::SiteDetails;
use agent_compat::goflag::FlagSpec;
use agent_core::labels::{Labels, NAME_LABEL, matches_selector};
use agent_fleet_records::rollout::StageScope;
use agent_fleet_rules::rollout::operations::RolloutError;
use serde_json::json;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::fleet::hold::{fetch_delivery_hold, format_hold};
use crate::resource::{only_positional_argument, print_in_selected_format, request_json};

const ROLLOUT_PATH: &str = "/v1/fleet/rollout";

/// The `-stages` flag.
pub const STAGES: FlagSpec = FlagSpec::value(
    "stages",
    "list",
    "The stages, separated by commas. A stage is a label (ring=0, or ring=0+region=eu), a number of sites (5) or a \
    percentage (10%). Numbers and percentages include the earlier stages. The last stage is always 100%. Without this \
    flag, all sites get the revision at once, and their health is not checked.",
);

/// The `-wait` flag.
pub const STAGE_WAIT_FLAG: FlagSpec = FlagSpec::value(
    "wait",
    "duration",
    "How long the sites of a stage must run the revision before the next stage starts. The default is 5m. \
    Without -stages: how long the command waits for all sites and datacenters to run the revision and pass.",
);

/// The `-timeout` flag.
pub const TIMEOUT: FlagSpec = FlagSpec::value(
    "timeout",
    "duration",
    "How long a site may take to download and start the revision before it counts as failed. A site \
    that the revision cuts off reverts it after this time. The default is 10m.",
);

/// The `-failures` flag.
pub const TOLERATED_FAILURES_FLAG: FlagSpec = FlagSpec::value(
    "failures",
    "amount",
    "How many of the updated sites may fail, as a number or a percentage. The default is 0.",
);

/// The `-on-failure` flag.
pub const ON_FAILURE: FlagSpec = FlagSpec::value(
    "on-failure",
    "action",
    "What to do when too many sites fail: undo (the default) returns the updated sites to the previous revision, and \
    halt leaves them as they are.",
);

/// The `-emergency` flag.
pub const EMERGENCY: FlagSpec =
    FlagSpec::bool("emergency", "Change the sites even while their maintenance windows are closed.");

/// The `-detach` flag.
pub const DETACH: FlagSpec = FlagSpec::bool("detach", "Return at once instead of showing the progress until the end.");

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "rollout",
        synopsis: "Roll out a fleet revision in stages",
        about: "A rollout gives a revision of the desired state to a hub's sites in stages, and checks the health of\n\
            the sites after each stage. `lictor fleet apply` stores a revision and starts its rollout.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "rollout start",
        synopsis: "Roll out a stored revision",
        arguments: "[options] revision",
        about: "Rolls out a revision that `lictor fleet revisions` lists, and shows the progress. The hub runs the\n\
            rollout, so interrupting this command does not stop it.\n\n\
            The exit code is 0 if the rollout completes, and 2 if it halts or is undone.",
        examples: &["rollout start -stages=ring=0,10%,100% -wait=1h -failures=2% 42"],
        flags: &[
            STAGES,
            STAGE_WAIT_FLAG,
            TIMEOUT,
            TOLERATED_FAILURES_FLAG,
            ON_FAILURE,
            EMERGENCY,
            DETACH,
            FlagSpec::uint("base", "Start only if this revision is the stable one."),
        ],
        run: Some(start_rollout_of_revision),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "rollout status",
        synopsis: "Show the latest rollout",
        about: "Shows the stable revision, the progress of each stage, and the sites that failed.",
        examples: &["rollout status", "rollout status -watch"],
        flags: &[
            FlagSpec::bool(
                "watch",
                "Show the progress until the rollout ends. The exit code is 2 if it halts or is undone.",
            ),
            FORMAT,
        ],
        run: Some(status),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "rollout pause",
        synopsis: "Pause the running rollout",
        about: "Stops the rollout from updating more sites. The updated sites keep the new revision.",
        examples: &["rollout pause"],
        run: Some(|run| send_rollout_action(run, "pause", "pausing the rollout")),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "rollout resume",
        synopsis: "Continue a paused or halted rollout",
        about: "Continues the rollout, and starts the wait time of the current stage again. The sites that halted the\n\
            rollout no longer count against -failures.",
        examples: &["rollout resume"],
        run: Some(|run| send_rollout_action(run, "resume", "resuming the rollout")),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "rollout expedite",
        synopsis: "Stop the latest rollout from waiting for maintenance windows",
        about: "Makes the latest rollout an emergency: sites get its revision even while their maintenance windows\n\
            are closed. Stages and health gates still apply.",
        examples: &["rollout expedite"],
        run: Some(|run| send_rollout_action(run, "expedite", "expediting the rollout")),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "rollout undo",
        synopsis: "Return all sites to the previous revision",
        about: "Returns all sites at once to the revision that was stable before the latest rollout, even if that\n\
            rollout is complete. After an automatic undo, this command only resolves the rollout's alert.\n\
            A second undo changes nothing: use `lictor rollout start` to return to an older revision.",
        examples: &["rollout undo"],
        run: Some(undo::undo),
        ..COMMAND_DEFAULTS
    },
];

/// Builds a rollout request from the flags, and validates them. The caller must set the request's `revision` and `base`
/// fields before passing it to [`start`].
///
/// # Errors
/// A flag is invalid, or a stage matches no site.
pub fn rollout_request_from_flags(run: &Invocation) -> Result<StartRollout, Failure> {
    let text = |flag: &str| run.flags.last(flag).unwrap_or_default().to_owned();
    let mut options = StartRollout {
        stages: run.flags.all("stages").iter().flat_map(|list| list.split(',')).map(str::to_owned).collect(),
        wait: text("wait"),
        timeout: text("timeout"),
        failures: text("failures"),
        on_failure: text("on-failure"),
        emergency: run.flags.bool("emergency"),
        ..StartRollout::default()
    };
    let invalid = |error: String| Failure::new(format!("Invalid rollout options: {error}"));
    if convergence::wait_flag(run)?.is_some() {
        options.wait.clear();
    }
    for scope in PolicyText::from(&options).parse().map_err(invalid)?.0 {
        let StageScope::Labels(selector) = &scope else { continue };
        let label = |call: Call, (key, value)| call.with("label", format!("{key}={value}"));
        let call = selector.iter().fold(Call::get("/v1/sites").with("limit", "1"), label);
        // A name can be that of a datacenter which only the new revision selects. The hub checks those.
        let may_name_datacenter =
            selector.keys().all(|key| key == NAME_LABEL) && has_matching_datacenter(run, selector);
        if !may_name_datacenter && request_json::<Vec<SiteDetails>>(run, "listing sites", call)?.is_empty() {
            return Err(invalid(RolloutError::EmptyStage(scope).to_string()));
        }
    }
    Ok(options)
}

fn has_matching_datacenter(run: &Invocation, selector: &Labels) -> bool {
    let targets = request_json::<SelectableTargets>(run, "listing datacenters", Call::get("/v1/fleet/targets"));
    targets.is_ok_and(|targets| targets.datacenters.iter().any(|name| matches_selector(selector, name, &Labels::new())))
}

/// Fetches the stable revision and the latest rollout.
///
/// # Errors
/// The request failed.
pub fn fetch_rollout_status(run: &Invocation) -> Result<DeliveryStatus, Failure> {
    request_json(run, "reading the rollout", Call::get(ROLLOUT_PATH))
}

/// Starts a rollout, and shows its progress unless `-detach` is set.
///
/// # Errors
/// Fails if the hub rejects the rollout. Also fails, with exit code 2, if the rollout starts and then fails.
pub fn start(run: &mut Invocation, options: &StartRollout) -> Result<(), Failure> {
    if options.emergency {
        warn_about_undelivered_changes(run, !options.stages.is_empty());
    }
    let status: DeliveryStatus =
        request_json(run, "starting the rollout", Call::new("PUT", ROLLOUT_PATH).json(&json!(options)))?;
    if run.flags.bool("detach") && !options.stages.is_empty() {
        run.print_line(&format!(
            "Started the rollout of revision {}. Watch it with `lictor rollout status -watch`.",
            options.revision
        ));
        return Ok(());
    }
    watch::watch_until_end(run, status)?;
    if options.stages.is_empty() { convergence::show(run, options.revision) } else { Ok(()) }
}

/// With `-wait` and without stages, waits until all sites and datacenters run the stable `revision` and pass.
///
/// # Errors
/// One of them does not.
pub fn wait_if_requested(run: &mut Invocation, revision: RevisionId) -> Result<(), Failure> {
    if convergence::wait_flag(run)?.is_some() { convergence::show(run, revision) } else { Ok(()) }
}

/// Warns that an emergency rollout also delivers earlier changes that are still waiting for a maintenance window. The
/// rollout's plan does not show those changes.
fn warn_about_undelivered_changes(run: &mut Invocation, is_staged: bool) {
    let Ok(DeliveryStatus { stable, rollout: Some(rollout), .. }) = fetch_rollout_status(run) else { return };
    if let Some(wait) = rollout.window_wait.filter(|_| !rollout.phase.is_active()) {
        run.eprint_line(&format!(
            "Warning: earlier changes still wait for a maintenance window at {}. The emergency delivers them too, \
             and an undo does not take them back: it returns to revision {stable}. Nodes still wait to restart for \
             an earlier release.",
            format_site_count(wait.sites as usize)
        ));
        if is_staged {
            run.eprint_line("A site with such nodes cannot pass a gate. To change it at once, omit -stages.");
        }
    }
}

fn format_site_count(count: usize) -> String {
    format!("{count} {}", if count == 1 { "site" } else { "sites" })
}

fn start_rollout_of_revision(run: &mut Invocation) -> Result<(), Failure> {
    let text = only_positional_argument(run, "revision")?;
    let revision: RevisionId = text.parse().map_err(|_| {
        Failure::new(format!(
            "Invalid revision {text:?}: use a number that `lictor fleet revisions` lists. To roll out a directory, run \
            `lictor fleet apply`."
        ))
    })?;
    let options = rollout_request_from_flags(run)?;
    let base = if run.flags.is_set("base") { run.flags.uint("base") } else { fetch_rollout_status(run)?.stable };
    start(run, &StartRollout { revision, base, ..options })
}

fn status(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let status = fetch_rollout_status(run)?;
    match (fetch_delivery_hold(run)?, run.flags.last("format")) {
        (Some(hold), _) if run.flags.bool("watch") => return Err(Failure::new(format_hold(&hold))),
        (Some(hold), None | Some("pretty")) => return print_in_selected_format(run, &hold, format_hold),
        (Some(hold), Some(_)) => run.eprint_line(&format_hold(&hold)),
        (None, _) => {}
    }
    match (run.flags.bool("watch"), run.flags.last("format")) {
        (true, None | Some("pretty")) => watch::watch_until_end(run, status),
        (true, Some(_)) => Err(Failure::new("-watch cannot be combined with -format")),
        (false, _) => print_in_selected_format(run, &status, display::format_status_details),
    }
}

fn send_rollout_action(run: &mut Invocation, action: &str, description: &str) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let status: DeliveryStatus = request_json(run, description, Call::new("PUT", format!("{ROLLOUT_PATH}/{action}")))?;
    run.print_line(&display::format_headline(&status));
    Ok(())
}
