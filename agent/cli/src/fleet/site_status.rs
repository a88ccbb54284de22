//! The `site` commands that show what sites report: `list`, `read`, `summary`, and the commands that query one site
//! through the hub, such as `site metrics`.

use agent_api::site::{
    DeviceView, FleetSummary, FleetSummaryView, Health, Problem, RejectedDeviceView, RejectedRevision, ReportDetails,
    SiteClientView, SiteDetails, SiteStatus, SiteWithHealth, format_megabytes,
};
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use serde::Serialize;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::fleet::site::COMMAND_WITH_NAME_ARGUMENT;
use crate::fleet::site_clients;
use crate::fleet::window::{describe_site_window, site_window_note};
use crate::monitor;
use crate::resource::{
    add_flag_to_query, build_call_with_name, format_labels, only_positional_argument, parse_label_flag,
    print_in_selected_format, request_json,
};
use crate::table::{format_columns, format_pairs};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "site list",
        synopsis: "List the sites with their status and health",
        about: "Lists online, offline and pending sites. Removed sites are listed only with -status=removed.\n\
            The health of an offline site is unknown. The command contacts no site.",
        examples: &["site list", "site list -status=offline -label=ring=2", "site list -failing -service=till"],
        flags: &[
            FlagSpec::bool("behind", "List only sites that have not applied their desired revision."),
            FlagSpec::value("cause", "string", "List only sites with this cause, as `site summary` prints it."),
            FlagSpec::bool("failing", "List only sites that are failing. With -service, that service must be failing."),
            FlagSpec::value("filter", "string", "List only sites that match this filter expression."),
            FlagSpec::pair("label", "List only sites with this label. May be repeated.").repeated(),
            FlagSpec::value("search", "string", "List only sites whose name or labels contain each of these words."),
            FlagSpec::value("service", "name", "List only sites that have this service."),
            FlagSpec::value(
                "status",
                "string",
                "List only sites with this status: online, offline, pending or removed.",
            ),
            FORMAT,
        ],
        run: Some(list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site read",
        synopsis: "Show one site",
        about: "Shows a site's device (the machine that runs the site), its connection to the hub, its last\n\
            report, the client agents that joined through the hub, and any devices that are waiting for approval.",
        examples: &["site read shop-17"],
        flags: &[FORMAT],
        run: Some(read),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site summary",
        synopsis: "Count the sites and group their problems by cause",
        about: "Counts the sites by status, revision and version, and groups the problems of the online sites by\n\
            cause. `site list -cause` lists the sites of one cause.",
        examples: &["site summary"],
        flags: &[FORMAT],
        run: Some(print_fleet_summary),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site traffic",
        synopsis: "List the traffic of each site in this month",
        about: "Lists each site's transport, keepalive interval and traffic with the hub in this calendar month (UTC).\n\
            The site with the most traffic comes first. The command contacts no site.",
        examples: &["site traffic"],
        flags: &[FORMAT],
        run: Some(super::site_traffic::list_traffic),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site metrics",
        synopsis: "Print the metrics of a site's leader",
        about: "Prints the metrics of a site's leader in the Prometheus text format. The site must be online.",
        examples: &["site metrics shop-17"],
        flags: &[FORMAT],
        run: Some(|run| print_site_response(run, "metrics", ("format", "prometheus"))),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site monitor",
        synopsis: "Stream the log of a site's leader",
        about: "Prints the log of a site's leader as it is written. The hub ends the stream after 1 hour or 16 MiB.",
        examples: &["site monitor -log-level=debug shop-17"],
        flags: monitor::FLAGS,
        run: Some(|run| monitor::monitor(run, &site_agent_path(run, "monitor")?)),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site plugins",
        synopsis: "Print the plugin status of a site's leader",
        about: "Prints the status of the plugins on a site's leader as JSON. The site must be online.",
        examples: &["site plugins shop-17"],
        flags: &[FORMAT],
        run: Some(|run| print_site_response(run, "plugins", ("pretty", ""))),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site templates",
        synopsis: "Print the template status of a site's leader",
        about: "Prints the status of the templates on a site's leader as JSON. The site must be online.",
        examples: &["site templates shop-17"],
        flags: &[FORMAT],
        run: Some(|run| print_site_response(run, "templates", ("pretty", ""))),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
];

fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let mut call = Call::get("/v1/sites");
    for flag in ["status", "cause", "filter", "search", "service"] {
        call = add_flag_to_query(run, call, flag);
    }
    for flag in ["failing", "behind"].into_iter().filter(|flag| run.flags.bool(flag)) {
        call = call.with(flag, "true");
    }
    for (key, value) in parse_label_flag(run, "label")? {
        call = call.with("label", format!("{key}={value}"));
    }
    let sites: Vec<SiteWithHealth> = request_json(run, "listing sites", call)?;
    let header = ["Site", "Status", "Since", "Health", "Revision", "Reported", "Address", "Version", "Labels", "Notes"];
    let header = header.map(String::from).to_vec();
    print_in_selected_format(run, &sites, |sites| {
        format_columns(&[header].into_iter().chain(sites.iter().map(site_table_row)).collect::<Vec<_>>())
    })
}

/// The age of a report in its largest unit, such as `5m ago`.
fn format_report_age(report: &ReportDetails) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (size, unit) = units.into_iter().find(|(size, _)| report.age_seconds >= *size).unwrap_or((1, 's'));
    format!("{}{unit} ago", report.age_seconds / size)
}

/// Formats the applied revision, and also the desired revision if the two differ.
fn format_site_revision(site: &SiteDetails) -> String {
    let applied = site.report.as_ref().map(|report| report.applied_revision).filter(|applied| *applied > 0);
    let applied = applied.map_or_else(|| "none".to_owned(), |applied| applied.to_string());
    match site.desired_revision {
        Some(desired) if site.behind => format!("{applied} (desired: {desired})"),
        _ => applied,
    }
}

pub(super) fn describe_problem(Problem { kind, node, service, name, .. }: &Problem) -> String {
    let service = if service.is_empty() { String::new() } else { format!(" of service {service}") };
    match name.as_str() {
        "" => format!("node {node}"),
        _ => format!("{} {name}{service} on {node}", kind.name()),
    }
}

/// Returns the revision that the site has rejected without applying it.
///
/// A revision that the site applied and then reverted can also appear in `report.rejected`. Returns `None` for such a
/// revision.
fn rejection(report: &ReportDetails) -> Option<&RejectedRevision> {
    let reverted = report.reverted.as_ref().map(|reverted| reverted.revision);
    report.rejected.as_ref().filter(|rejected| Some(rejected.revision) != reverted)
}

/// Describes the revision that the site has reverted automatically.
///
/// The report may list the same revision in `report.rejected`. That entry's message is preferred, because it also says
/// whether the site will retry the revision.
fn describe_revert(report: &ReportDetails) -> Option<String> {
    let reverted = report.reverted.as_ref()?;
    let held = report.rejected.as_ref().filter(|rejected| rejected.revision == reverted.revision);
    Some(format!("revision {}: {}", reverted.revision, held.map_or(&reverted.reason, |held| &held.error)))
}

/// The current health, and what an offline site reported last.
pub(super) fn format_health(SiteWithHealth { site, current_health, .. }: &SiteWithHealth) -> String {
    let is_starting = site.report.as_ref().is_some_and(|report| report.applied_revision > 0 && !report.converged);
    match (site.status, site.health, current_health.as_str()) {
        (SiteStatus::Online, Health::Passing, "" | "passing") if is_starting => "starting".to_owned(),
        (SiteStatus::Offline, Health::Warning | Health::Failing, "" | "unknown") => {
            format!("unknown (was {})", site.health.name())
        }
        (SiteStatus::Online, health, "") => health.name().to_owned(),
        (_, _, "") => Health::Unknown.name().to_owned(),
        (.., current) => current.to_owned(),
    }
}

fn site_table_row(view @ SiteWithHealth { site, .. }: &SiteWithHealth) -> Vec<String> {
    let device = site.device.as_ref().or(site.pending.first());
    let others = site.pending.iter().filter(|pending| Some(*pending) != device);
    let mut notes: Vec<String> =
        others.map(|pending| format!("new device at {} awaits approval", pending.address)).collect();
    notes.extend(Some(view.offline_reason.clone()).filter(|reason| !reason.is_empty()));
    notes.extend(site.duplicate.map(|address| format!("duplicate device at {address} uses this site's key")));
    notes.extend(site.window.as_ref().and_then(site_window_note));
    if let Some(report) = &site.report {
        notes.extend(report.reverted.iter().map(|reverted| format!("reverted revision {}", reverted.revision)));
        notes.extend(rejection(report).map(|rejected| format!("rejected revision {}", rejected.revision)));
        notes.extend(report.problems.first().map(describe_problem));
        let unlisted = report.problem_count.saturating_sub(report.problems.len().min(1) as u32);
        notes.extend((unlisted > 0).then(|| format!("{unlisted} more")));
    }
    notes.extend(view.warnings.first().map(|warning| format!("warning: {}", describe_problem(warning))));
    notes.extend(view.findings.first().map(|finding| format!("finding: {} on {}", finding.name, finding.node)));
    if let Some((node, since)) = view.missing_nodes.iter().max_by_key(|(_, since)| *since) {
        notes.push(match view.missing_nodes.len() {
            1 => format!("{node} missing since {since}"),
            count => format!("{count} nodes missing since {since}"),
        });
    }
    vec![
        site.name.clone(),
        site.status.name().to_owned(),
        site.since.clone().or(device.map(|device| device.since.clone())).unwrap_or_default(),
        format_health(view),
        format_site_revision(site),
        site.report.as_ref().map_or_else(|| "never".to_owned(), format_report_age),
        device.map(|device| device.address.to_string()).unwrap_or_default(),
        device.map(|device| device.version.clone()).unwrap_or_default(),
        format_labels(&site.labels),
        notes.join(", "),
    ]
}

/// The output of `site read`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SiteWithClients {
    #[serde(flatten)]
    site: SiteWithHealth,
    clients: Vec<SiteClientView>,
    rejected_devices: Vec<RejectedDeviceView>,
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    let site: SiteWithHealth = request_json(
        run,
        "reading the site",
        build_call_with_name("GET", "/v1/site", &only_positional_argument(run, "site name")?),
    )?;
    let clients = site_clients::list(run, &site.site.name)?;
    let rejected_devices = super::site_rejected::of_site(run, &site.site.name)?;
    print_in_selected_format(
        run,
        &SiteWithClients { site, clients, rejected_devices },
        |SiteWithClients { site, clients, rejected_devices }| {
            let sections = [format_site_details(site)].into_iter().chain(site_clients::format_table(clients));
            let sections = sections.chain(super::site_rejected::format_table(rejected_devices));
            let sections =
                sections.chain(site.site.report.iter().flat_map(report_sections)).chain(health_sections(site));
            sections.map(|section| section.trim_end().to_owned()).collect::<Vec<_>>().join("\n\n")
        },
    )
}

fn format_site_details(view @ SiteWithHealth { site, .. }: &SiteWithHealth) -> String {
    let describe = |DeviceView { fingerprint, node, version, address, since, .. }: &DeviceView| {
        let server = format!("node {node}, version {version}, at {address}, since {since}");
        if fingerprint.is_empty() { server } else { format!("{fingerprint} ({server})") }
    };
    let report = site.report.as_ref();
    let starting = if report.is_some_and(|report| !report.converged) { ", still starting on some nodes" } else { "" };
    let rows = [
        ("Name", Some(site.name.clone())),
        ("Status", Some(site.status.name().to_owned())),
        ("Since", site.since.clone()),
        ("Reason", Some(view.offline_reason.clone()).filter(|reason| !reason.is_empty())),
        ("Labels", Some(format_labels(&site.labels))),
        ("Device", site.device.as_ref().map(describe)),
        ("Invitation", site.device.as_ref().and_then(|device| device.invitation.clone())),
        ("Hub server", site.hub_server.clone()),
        ("Transport", site.transport.clone()),
        ("Keepalive", site.keep_alive_seconds.map(|seconds| format!("{seconds}s"))),
        ("Traffic", site.bytes_this_month.map(|bytes| format!("{} this month", format_megabytes(bytes)))),
        ("Clock skew", site.clock_skew_ms.map(|ms| format!("{:+.1}s", ms as f64 / 1000.0))),
        ("Duplicate at", site.duplicate.map(|address| address.to_string())),
        ("Reported", report.map(|report| format!("{} ({})", report.received, format_report_age(report)))),
        ("Health", site.device.as_ref().map(|_| format_health(view))),
        ("Revision", site.desired_revision.map(|_| format!("{}{starting}", format_site_revision(site)))),
        ("Window", site.window.as_ref().map(describe_site_window)),
        ("Rejected", report.and_then(rejection).map(|it| format!("revision {}: {}", it.revision, it.error))),
        ("Reverted", report.and_then(describe_revert)),
    ];
    let rows = rows.into_iter().chain(site.pending.iter().map(|device| ("Pending device", Some(describe(device)))));
    format_pairs(&rows.filter_map(|(key, value)| Some((format!("{key}:"), value?))).collect::<Vec<_>>())
}

/// Formats a table, followed by the number of entries that are not listed. Returns `None` if there are no entries.
fn format_truncated_table(header: &[&str], rows: Vec<Vec<String>>, total: usize) -> Option<String> {
    let unlisted = total.saturating_sub(rows.len());
    let rows: Vec<_> = [header.iter().map(|cell| (*cell).to_owned()).collect()].into_iter().chain(rows).collect();
    let more = if unlisted > 0 { format!("\n({unlisted} more are not listed)") } else { String::new() };
    (total > 0).then(|| format!("{}{more}", format_columns(&rows).trim_end()))
}

fn report_sections(report: &ReportDetails) -> impl Iterator<Item = String> {
    let problems = report.problems.iter().map(|problem| vec![describe_problem(problem), problem.detail.clone()]);
    let services = report.services.iter().map(|service| {
        let counts = [service.passing, service.warning, service.critical].map(|count| count.to_string());
        [service.name.clone()].into_iter().chain(counts).collect()
    });
    let problems = format_truncated_table(&["Problem", "Detail"], problems.collect(), report.problem_count as usize);
    let header = ["Service", "Passing", "Warning", "Critical"];
    problems.into_iter().chain(format_truncated_table(&header, services.collect(), report.service_count as usize))
}

fn health_sections(view: &SiteWithHealth) -> impl Iterator<Item = String> {
    let warnings = view.warnings.iter().map(|warning| vec![describe_problem(warning), warning.detail.clone()]);
    let missing = view.missing_nodes.iter().map(|(node, since)| vec![node.clone(), since.clone()]);
    let warnings = format_truncated_table(&["Warning", "Detail"], warnings.collect(), view.warning_count as usize);
    let findings = view.findings.iter().map(|it| vec![format!("{} on {}", it.name, it.node), it.detail.clone()]);
    let findings = format_truncated_table(&["Finding", "Detail"], findings.collect(), view.finding_count as usize);
    warnings.into_iter().chain(findings).chain(format_truncated_table(
        &["Missing node", "Since"],
        missing.collect(),
        view.missing_nodes.len(),
    ))
}

fn print_fleet_summary(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let view: FleetSummaryView = request_json(run, "summarizing the sites", Call::get("/v1/sites/summary"))?;
    print_in_selected_format(run, &view, |FleetSummaryView { summary, incomplete, .. }| {
        let incomplete = if *incomplete > 0 { format!(", {incomplete} incomplete") } else { String::new() };
        let FleetSummary { online, offline, pending, failing, warning, behind, .. } = summary;
        let revisions = summary.revisions.iter().map(|(revision, count)| format!("{revision} ({count})"));
        let versions = summary.versions.iter().map(|(version, count)| format!("{version} ({count})"));
        let counts = [
            ("Online:", format!("{online} ({failing} failing, {warning} with warnings{incomplete})")),
            ("Offline:", offline.to_string()),
            ("Pending devices:", pending.to_string()),
            ("Behind:", behind.to_string()),
            ("Revisions:", revisions.collect::<Vec<_>>().join(", ")),
            ("Versions:", versions.collect::<Vec<_>>().join(", ")),
        ];
        let causes =
            summary.causes.iter().map(|cause| vec![cause.id.clone(), cause.text.clone(), cause.detail.clone()]);
        let causes = format_truncated_table(&["Cause", "Summary", "Example"], causes.collect(), summary.cause_count);
        let counts = format_pairs(&counts.map(|(key, value)| (key.to_owned(), value)));
        format!("{}\n\n{}", counts.trim_end(), causes.unwrap_or_default())
    })
}

fn site_agent_path(run: &Invocation, endpoint: &str) -> Result<String, Failure> {
    Ok(format!("/v1/site/{}/agent/{endpoint}", escape_path(&only_positional_argument(run, "site name")?)))
}

/// Prints a site's response, from which the hub has already removed control characters.
fn print_site_response(run: &mut Invocation, endpoint: &str, parameter: (&str, &str)) -> Result<(), Failure> {
    let (name, value) = if run.wants_json()? { ("pretty", "") } else { parameter };
    let response = run.client()?.send_expecting_200(Call::get(site_agent_path(run, endpoint)?).with(name, value));
    let response = response.map_err(|error| Failure::new(format!("Error reading the site's {endpoint}: {error}")))?;
    run.print_line(String::from_utf8_lossy(&response.body).trim_end());
    Ok(())
}
