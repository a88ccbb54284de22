//! `fleet plan` and `fleet apply`.
//!
//! The hub stores a revision and starts its rollout only if the stable revision has not changed since the plan was
//! computed. If two applies run concurrently, one of them therefore fails.

use std::collections::BTreeSet;

use agent_api::hold::{ConfirmEffect, HeldSite};
use agent_api::revision::{RevisionRequest, SelectableTargets};
use agent_api::rollout::{DeliveryStatus, StartRollout};
use agent_cli::command::{Failure, Invocation};
use agent_cli::fleet::{hold, rollout};
use agent_core::labels::{Labels, datacenter_labels};
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::RevisionId;
use agent_fleet_records::desired::Assignment;
use agent_fleet_records::desired::check::LabelsBySite;
use agent_fleet_records::desired::placeholder::PlaceholderValues;
use agent_fleet_records::desired::plan::Plan;
use agent_fleet_rules::rollout::operations::RolloutError;

use super::directory::Directory;
use super::encoding::collect_encoding_warnings;
use super::hub::HubClient;
use super::plan::{JsonPlan, PlanPrinter};
use super::rejections::rejection_warnings;
use super::{format_site_list, invalid_directory_failure, load_directory, releases, warn};

/// The exit code when `-detailed-exitcode` is set and the plan has changes.
const EXIT_CODE_HAS_CHANGES: u8 = 2;

/// The maximum number of warnings of one kind.
const WARNINGS_MAX: usize = 20;

/// `fleet plan`.
pub fn plan(run: &mut Invocation) -> Result<(), Failure> {
    let directory = load_directory(run)?;
    let hub = HubClient::new(run)?;
    let status = fetch_rollout_status(run, &hub)?;
    if let Some(text) = active_rollout_message(&status) {
        warn(run, text);
    }
    let is_on_hold = warn_if_on_hold(run, &hub, &directory)?;
    let has_changes = validate_and_print_plan(run, &hub, &directory, status.stable)? || is_on_hold;
    match has_changes && run.flags.bool("detailed-exitcode") {
        true => Err(Failure { message: String::new(), code: EXIT_CODE_HAS_CHANGES }),
        false => Ok(()),
    }
}

/// `fleet apply`.
pub fn apply(run: &mut Invocation) -> Result<(), Failure> {
    let options = rollout::rollout_request_from_flags(run)?;
    let store_only = run.flags.bool("store-only");
    if store_only && options != StartRollout::default() {
        return Err(Failure::new("-store-only starts no rollout: pass the rollout's flags to `lictor rollout start`"));
    }
    let directory = load_directory(run)?;
    let hub = HubClient::new(run)?;
    let status = fetch_rollout_status(run, &hub)?;
    let manifest = directory.revision.manifest();
    let request = RevisionRequest {
        manifest: BlobRef::of(&manifest),
        base: status.stable,
        author: run.flags.last("author").map(str::to_owned).or_else(|| (run.variable)("USER")).unwrap_or_default(),
        message: run.flags.last("message").unwrap_or_default().trim().to_owned(),
        allow_empty: run.flags.bool("allow-empty"),
    };
    request.check().map_err(|reason| Failure::new(format!("Invalid options: {reason}")))?;
    if let Some(text) = active_rollout_message(&status).filter(|_| !store_only) {
        // A rollout is active, so the directory cannot be applied. However, that rollout may be waiting for release
        // files that the hub has lost. If it has the same assignments as the directory, upload those files before
        // returning the error.
        if let Some(rollout) = status.rollout.as_ref().filter(|_| !directory.release_files().is_empty())
            && hub.revision(rollout.to)?.assignments == directory.revision.assignments
        {
            releases::upload_files(run, &hub, &directory)?;
        }
        return Err(Failure::new(format!("Cannot apply the directory: {text}")));
    }
    let ends_hold = warn_if_on_hold(run, &hub, &directory)? && !store_only;
    if ends_hold && !options.stages.is_empty() {
        return Err(Failure::new(format!("Cannot apply the directory in stages: {}", RolloutError::OnHold)));
    }
    let has_changes = validate_and_print_plan(run, &hub, &directory, request.base)?;
    // Upload the release files even if the plan has no changes. Snapshots do not contain these files, so a hub lacks
    // them after a restore.
    releases::upload_files(run, &hub, &directory)?;
    if !has_changes {
        if ends_hold {
            hold::end_delivery_hold(run, request.base)?;
        }
        return rollout::wait_if_requested(run, request.base);
    }
    let content =
        |blob: &BlobRef| if *blob == request.manifest { Some(&manifest[..]) } else { directory.content(blob) };
    let revision = hub.upload_and_store_revision(run, &request, content)?.id;
    let base = request.base;
    if store_only {
        run.print_line(&format!(
            "Stored revision {revision}. Roll it out with `lictor rollout start -base={base} {revision}`."
        ));
        return Ok(());
    }
    run.print_line(&format!("Stored revision {revision}."));
    rollout::start(run, &StartRollout { revision, base, ..options })
}

/// Fetches the rollout status. Fails if `-base` is set and differs from the stable revision.
fn fetch_rollout_status(run: &Invocation, hub: &HubClient) -> Result<DeliveryStatus, Failure> {
    let status: DeliveryStatus = hub.get("reading the stable revision", "/v1/fleet/rollout")?;
    match run.flags.uint("base") {
        base if run.flags.is_set("base") && base != status.stable => Err(Failure::new(format!(
            "The stable revision is {}, not {base}. Run `lictor fleet plan` and review the changes again.",
            status.stable
        ))),
        _ => Ok(status),
    }
}

/// Prints warnings if delivery is on hold after a restore. Returns whether delivery is on hold.
fn warn_if_on_hold(run: &mut Invocation, hub: &HubClient, directory: &Directory) -> Result<bool, Failure> {
    let Some(hold) = hold::fetch_delivery_hold(run)? else { return Ok(false) };
    warn(
        run,
        "the hub was restored, so sites may not run the revision that this plan starts from: see `lictor rollout status`",
    );
    let sites = hub.sites()?;
    let warnings: Vec<String> =
        hold.sites.iter().filter_map(|site| warning_for_labels_lost_in_restore(site, directory, &sites)).collect();
    print_limited_warnings(run, &warnings, "sites in total get other items because of restored labels");
    let is_unchecked = |site: &&HeldSite| site.effect == ConfirmEffect::Unknown && sites.contains_key(&site.name);
    let unchecked: BTreeSet<&str> = hold.sites.iter().filter(is_unchecked).map(|site| site.name.as_str()).collect();
    if !unchecked.is_empty() {
        let names = format_site_list(&unchecked);
        warn(run, format!("the hub has no current report of {names}: check their labels with `lictor site list`"));
    }
    Ok(true)
}

/// Restoring the hub from a backup loses later changes to a site's labels. Returns a warning if this loss changes the
/// bundle that `site` would get from `directory`.
fn warning_for_labels_lost_in_restore(site: &HeldSite, directory: &Directory, sites: &LabelsBySite) -> Option<String> {
    let name = &site.name;
    let restored = sites.get(name).filter(|_| !site.lost_label_changes.is_empty())?;
    let mut before = restored.clone();
    before.extend(site.lost_label_changes.clone());
    before.retain(|_, value| !value.is_empty());
    let bundle = |labels: &Labels| Some(directory.revision.expanded_bundle(PlaceholderValues { name, labels }).ok()?.0);
    (bundle(&before) != bundle(restored)).then(|| {
        format!(
            "{name} had other labels than the restored hub has, so its items change in ways that this plan does not \
             show. If the restore lost those labels, run `{}`",
            hold::command_to_restore_labels(site)
        )
    })
}

fn active_rollout_message(status: &DeliveryStatus) -> Option<String> {
    let rollout = status.rollout.as_ref().filter(|rollout| rollout.phase.is_active())?;
    Some(format!(
        "the rollout of revision {} is {}: let it complete, or run `lictor rollout undo`",
        rollout.to,
        rollout.phase.name()
    ))
}

/// Warns about each block that selects nothing, and fails if that is true of all blocks.
fn report_unmatched_blocks(
    run: &mut Invocation,
    directory: &Directory,
    sites: &LabelsBySite,
    selectable: &SelectableTargets,
) -> Result<(), Failure> {
    let assignments = &directory.revision.assignments;
    if selectable.datacenters.is_empty() && directory.revision.datacenter_patterns().next().is_some() {
        return Err(Failure::new(
            "Only a primary datacenter can select datacenters. This agent and all servers need lictor 0.12.",
        ));
    }
    // This is no hub, which the upload's error explains.
    if selectable.datacenters.is_empty() && !selectable.has_invited_sites && sites.is_empty() {
        return Ok(());
    }
    // A new hub gets its directory first, so that its sites start with it.
    if sites.is_empty() && selectable.has_invited_sites && assignments.iter().any(Assignment::can_select_sites) {
        warn(run, "this hub has no sites yet");
        return Ok(());
    }
    let unmatched = directory.unmatched_block_warnings(sites);
    print_limited_warnings(run, &unmatched, "blocks in total match no site");
    if assignments.is_empty() || unmatched.len() < assignments.len() || run.flags.bool("allow-empty") {
        return Ok(());
    }
    let remedy = match selectable.datacenters.is_empty() {
        true => "Check the selectors with `lictor site list`.".to_owned(),
        false => format!(
            "An assignment selects only sites, unless it has a line such as datacenters = {{ name = \"*\" }}. That \
             can select {}.",
            Vec::from_iter(selectable.datacenters.iter().map(String::as_str)).join(", ")
        ),
    };
    Err(Failure::new(format!(
        "The directory selects nothing. {remedy} To store it for later targets, pass -allow-empty."
    )))
}

/// Prints at most `WARNINGS_MAX` warnings. If there are more, adds a line with their count, such as "12 blocks in total
/// match no site". `total` is the text after the number.
fn print_limited_warnings(run: &mut Invocation, warnings: &[impl ToString], total: &str) {
    warnings.iter().take(WARNINGS_MAX).for_each(|warning| warn(run, warning.to_string()));
    if warnings.len() > WARNINGS_MAX {
        warn(run, format!("{} {total}", warnings.len()));
    }
}

/// Validates the directory against the hub's sites and prints the plan. Returns whether there are changes.
fn validate_and_print_plan(
    run: &mut Invocation,
    hub: &HubClient,
    directory: &Directory,
    stable: RevisionId,
) -> Result<bool, Failure> {
    let mut old = hub.revision(stable)?;
    let mut sites = hub.sites()?;
    let selectable = hub.selectable_targets()?;
    let labels = datacenter_labels();
    let is_selected = |name: &&String| directory.revision.assignments.iter().any(|one| one.selects(name, &labels));
    sites.extend(selectable.datacenters.iter().filter(is_selected).map(|name| (name.clone(), labels.clone())));
    let errors = directory.check(&sites);
    if !errors.is_empty() {
        return Err(invalid_directory_failure(&errors));
    }
    report_unmatched_blocks(run, directory, &sites, &selectable)?;
    releases::plugin_engine_warnings(directory, &sites).into_iter().for_each(|warning| warn(run, warning));
    let rejections = rejection_warnings(directory, &sites, &hub.site_limits()?);
    let warn_about_rejections =
        |run: &mut Invocation| print_limited_warnings(run, &rejections, "reasons in total would cause a rejection");
    if old.assignments == directory.revision.assignments {
        warn_about_rejections(run);
        match run.wants_json()? {
            true => run.print_json(&JsonPlan { base_revision: stable, ..JsonPlan::default() })?,
            false => run.print_line(&format!("No changes. The directory matches revision {stable}.")),
        }
        return Ok(false);
    }
    hub.load_placeholder_patterns(&mut old, |blob| directory.content(blob))?;
    let plan = Plan::new(&old, &directory.revision, &sites);
    PlanPrinter::new(hub, &old, directory, &sites).print(run, &plan)?;
    collect_encoding_warnings(hub, directory, &plan)?.iter().for_each(|warning| warn(run, warning));
    warn_about_rejections(run);
    if let Some(warning) = releases::rollout_timeout_warning(&plan, run.flags.last("timeout").unwrap_or_default()) {
        warn(run, warning);
    }
    if plan.removes_everything && !run.flags.bool("allow-empty") {
        return Err(Failure::new("This plan removes every item from all sites. To accept it, pass -allow-empty."));
    }
    Ok(true)
}
