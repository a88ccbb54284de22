//! `rollout undo`.

use std::collections::BTreeSet;

use agent_api::rollout::{DeliveryStatus, Phase, RolloutDetails};
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::Revision;
use agent_fleet_records::release::transfer::release_part_for_bundle_item;

use super::{ROLLOUT_PATH, display, fetch_rollout_status, format_site_count};
use crate::client::Call;
use crate::command::{Failure, Invocation};
use crate::resource::request_json;

pub(super) fn undo(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    // Read the status before the undo. This status is used only to improve the message, so a failure to read it must
    // not prevent the undo.
    let before = fetch_rollout_status(run).ok().and_then(|status| status.rollout);
    let call = Call::new("PUT", format!("{ROLLOUT_PATH}/undo"));
    let status: DeliveryStatus = request_json(run, "undoing the rollout", call)?;
    let after = status.rollout.as_ref();
    let mut lines = match before.filter(|before| after.is_some_and(|after| after.id == before.id)) {
        Some(before) if before.phase == Phase::Undone => vec![already_undone_message(&before)],
        Some(before) => {
            let effects = describe_side_effects(&before).into_iter().chain(warning_if_release_remains(run, &before));
            [display::format_headline(&status)].into_iter().chain(effects).collect()
        }
        None => vec![display::format_headline(&status)],
    };
    lines.extend(after.and_then(display::format_undo_failures));
    run.print_line(&lines.join("\n"));
    Ok(())
}

fn already_undone_message(RolloutDetails { from, to, failure, .. }: &RolloutDetails) -> String {
    let effect = if failure.is_some() { "Resolved the rollout's alert. No site changes" } else { "Nothing changed" };
    let stable =
        if *from == 0 { "the desired state is empty".to_owned() } else { format!("revision {from} is stable") };
    format!(
        "{effect}: revision {to} was already undone, and {stable}.\n\
         To return to an older revision, find it with `lictor fleet revisions` and run `lictor rollout start REVISION`."
    )
}

/// Describes the effects of undoing `rollout` that an operator may not expect.
fn describe_side_effects(rollout: &RolloutDetails) -> Vec<String> {
    let RolloutDetails { from, to, phase, updated_outside_window, .. } = rollout;
    let mut effects = Vec::new();
    if *from == 0 && *phase == Phase::Complete {
        effects.push(format!(
            "Nothing was assigned before revision {to}, so the undo removes every item from all sites. To get the \
             items back, run `lictor rollout start {to}`."
        ));
    }
    if *updated_outside_window > 0 {
        effects.push(format!(
            "The undo does not wait for the closed maintenance window at {}. Any change that was waiting there \
             arrives too: the site gets revision {from} with its current labels, even if it has never run that.",
            format_site_count(*updated_outside_window)
        ));
    }
    effects
}

/// Returns a warning that the undo does not remove a release: nodes keep running it. This applies if the undone rollout
/// was complete and included a new release. Returns `None` if the token is not authorized to read the revisions.
fn warning_if_release_remains(
    run: &Invocation,
    RolloutDetails { from, to, phase, .. }: &RolloutDetails,
) -> Option<String> {
    let releases = |id: RevisionId| {
        let call = Call::get(format!("/v1/fleet/revision/{id}"));
        let revision: Revision = request_json(run, "reading a revision", call).ok()?;
        let items = revision.items().filter(|item| release_part_for_bundle_item(item.kind, &item.name).is_some());
        Some(items.map(|item| item.content).collect::<BTreeSet<BlobRef>>())
    };
    (*phase == Phase::Complete && !releases(*to)?.is_subset(&releases(*from)?)).then(|| {
        format!(
            "Revision {to} has a new release. Nodes that have confirmed it keep running it, and report a problem. To \
             go back, create a new release from the old files, and apply that."
        )
    })
}
