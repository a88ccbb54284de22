//! Shows the delivery hold, and implements `rollout confirm`, which ends it.
//!
//! After a hub is restored from a backup, it delivers no revisions to its sites until an operator acts. This state is
//! the delivery hold. During the hold, `rollout status` shows which sites would change if the operator ran
//! `rollout confirm`.

use std::collections::BTreeMap;

use agent_api::hold::{ConfirmEffect, HeldSite, HoldView};
use agent_api::rollout::RevisionId;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use crate::resource::{only_positional_argument, request_json};
use crate::table::format_columns;

/// The maximum number of site names in one row of the table from `format_effects_table`.
const NAMES_PER_ROW_MAX: usize = 5;

/// The maximum number of sites that `format_commands_to_restore_labels` lists.
const RELABELED_SITES_SHOWN_MAX: usize = 20;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "rollout confirm",
    synopsis: "Send the sites the revision of a restored hub",
    arguments: "[options] revision",
    about: "After a restore, a hub changes no site until you confirm the backup's stable revision or apply a\n\
        directory. Run `lictor rollout status` first: it shows the revision, and the sites that would change.",
    examples: &["rollout confirm 41"],
    run: Some(run_confirm_command),
    ..COMMAND_DEFAULTS
}];

/// Fetches the delivery hold, which a hub starts when it is restored. Returns `None` if delivery is not on hold.
///
/// # Errors
/// The request failed.
pub fn fetch_delivery_hold(run: &Invocation) -> Result<Option<HoldView>, Failure> {
    request_json(run, "reading the hold on delivery", Call::get("/v1/fleet/rollout/hold"))
}

/// Resumes delivery after a restore of the hub, and makes `revision` the target of all sites.
///
/// # Errors
/// Delivery is not on hold, or `revision` is not the stable revision.
pub fn end_delivery_hold(run: &mut Invocation, revision: RevisionId) -> Result<(), Failure> {
    let call = Call::new("PUT", "/v1/fleet/rollout/confirm").with("revision", revision.to_string());
    request_json::<bool>(run, "confirming the revision", call)?;
    run.print_line(&format!("Delivery continues. All sites get revision {revision}."));
    Ok(())
}

fn run_confirm_command(run: &mut Invocation) -> Result<(), Failure> {
    let text = only_positional_argument(run, "revision")?;
    let invalid =
        |_| Failure::new(format!("Invalid revision {text:?}: use the one that `lictor rollout status` shows"));
    end_delivery_hold(run, text.parse().map_err(invalid)?)
}

/// Formats a delivery hold: its cause, how `rollout confirm` would affect the sites, and the commands that end the
/// hold.
pub(super) fn format_hold(hold: &HoldView) -> String {
    let HoldView { since, stable, canceled, sites } = hold;
    let canceled = canceled.map(|revision| format!(" The restore canceled the rollout of revision {revision}."));
    format!(
        "Delivery is on hold, because the hub was restored at {since}. The sites keep what they run.\n\
         The backup's stable revision is {stable}.{} Confirming it has this effect:\n\n\
         {}\n\n{}\
         Apply the current directory with `lictor fleet apply`, or run `lictor rollout confirm {stable}`.",
        canceled.unwrap_or_default(),
        format_effects_table(sites).trim_end(),
        format_commands_to_restore_labels(sites).unwrap_or_default()
    )
}

/// Lists the `site label` commands that give the sites their lost labels back. A hub can lose label changes when it is
/// restored. Returns `None` if no site is affected.
fn format_commands_to_restore_labels(sites: &[HeldSite]) -> Option<String> {
    let relabeled: Vec<&HeldSite> = sites.iter().filter(|site| !site.lost_label_changes.is_empty()).collect();
    let mut lines =
        vec!["These sites had other labels than the hub has. If the restore lost them, first run:".to_owned()];
    lines.extend(
        relabeled.iter().take(RELABELED_SITES_SHOWN_MAX).map(|site| format!("  {}", command_to_restore_labels(site))),
    );
    let more = relabeled.len().saturating_sub(RELABELED_SITES_SHOWN_MAX);
    lines.extend((more > 0).then(|| format!("  and {more} more, which `GET /v1/fleet/rollout/hold` lists")));
    (!relabeled.is_empty()).then(|| lines.join("\n") + "\n\n")
}

/// The shell command that gives a site the labels that it had before the restore.
pub fn command_to_restore_labels(site: &HeldSite) -> String {
    let argument = |(key, value): (&String, &String)| {
        let is_plain = value.chars().all(|character| character.is_alphanumeric() || "-_./:".contains(character));
        if is_plain { format!(" {key}={value}") } else { format!(" {key}='{}'", value.replace('\'', r"'\''")) }
    };
    format!("lictor site label {}{}", site.name, site.lost_label_changes.iter().map(argument).collect::<String>())
}

/// Formats a table of how `rollout confirm` would affect the sites. Sites with the same effect, status and revision
/// share a row.
fn format_effects_table(sites: &[HeldSite]) -> String {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for site in sites {
        groups.entry((site.effect, site.status.name(), site.applied_revision)).or_default().push(&site.name);
    }
    let mut rows = vec![["Effect", "Status", "Reported revision", "Count", "Sites"].map(String::from).to_vec()];
    for ((effect, status, revision), names) in groups {
        let effect = match effect {
            ConfirmEffect::Changes => "changes",
            ConfirmEffect::Unknown => "may change",
            ConfirmEffect::Unchanged => "unchanged",
        };
        let revision = revision.map_or_else(|| "none".to_owned(), |revision| revision.to_string());
        let more = (names.len() > NAMES_PER_ROW_MAX).then_some("...");
        let listed: Vec<&str> = names.iter().copied().take(NAMES_PER_ROW_MAX).chain(more).collect();
        rows.push(vec![effect.to_owned(), status.to_owned(), revision, names.len().to_string(), listed.join(", ")]);
    }
    format_columns(&rows)
}
