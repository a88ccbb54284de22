//! `site`: manages the sites of a hub and their policies.

use std::collections::BTreeMap;

use agent_api::site::{DeviceView, InvitationView, Labels, SiteDetails, SitePolicy, SiteStatus};
use agent_compat::goflag::FlagSpec;
use serde_json::json;

use super::confirmation::{YES, ask_to_continue};
use crate::acl::load_argument_text;
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::fleet::site_clients::{self, NODE};
use crate::resource::{
    add_flag_to_query, build_call_with_name, format_labels, only_positional_argument, parse_label_flag,
    print_in_selected_format, request_json,
};

const FINGERPRINT: FlagSpec = FlagSpec::value(
    "fingerprint",
    "string",
    "The key fingerprint of a device that is waiting for approval, or a prefix of that fingerprint. `site read` lists \
    the fingerprints. A rejected device needs its whole fingerprint.",
);

pub(crate) const COMMAND_WITH_NAME_ARGUMENT: Command = Command { arguments: "[options] name", ..COMMAND_DEFAULTS };

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "site",
        synopsis: "Manage the sites (remote datacenters) of this hub",
        about: "A site is a remote datacenter that connects to a central datacenter, the hub. By default,\n\
            a site has no permissions in the hub.\n\
            Add sites with `lictor invite -site`.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "site approve",
        synopsis: "Approve a site or a client agent that is waiting to join",
        about: "Approves a device (machine) that is waiting to join as a new site. Before you\n\
            approve it, check that the fingerprint shown by `site read` matches the\n\
            fingerprint in the device's log.\n\n\
            With -node, approves a client agent of the site, in place of any device that has its name.",
        examples: &["site approve shop-17", "site approve -node=till-2 shop-17"],
        flags: &[
            FINGERPRINT,
            NODE,
            FlagSpec::pair("label", "A label for the site of a rejected device. May be repeated.").repeated(),
        ],
        run: Some(|run| {
            if run.flags.is_set("node") {
                site_clients::approve(run)
            } else {
                approve_or_replace_device(run, "approve")
            }
        }),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site replace",
        synopsis: "Replace the device (machine) that runs a site",
        about: "Moves a site to a new device (machine) that is waiting for approval, and revokes the old\n\
                device's access. The site keeps its labels and its client agents.\n\
                If the site is online, prints a warning, and asks first on a terminal.",
        examples: &["site replace shop-17"],
        flags: &[FINGERPRINT, YES],
        run: Some(|run| approve_or_replace_device(run, "replace")),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site remove",
        synopsis: "Remove a site, or a client agent of a site",
        about: "Disconnects a site, and rejects its future connections.\n\
                If the site is online, prints a warning, and asks first on a terminal.\n\
            With -fingerprint, rejects one device that is waiting for approval instead.\n\
            With -node, removes one client agent of the site, and revokes its certificate.\n\
            To make a site leave its hub, run this command on the site and pass the hub's name.\n\
            For a federated datacenter, see `operator datacenter remove`.",
        examples: &["site remove shop-17", "site remove -node=till-2 shop-17"],
        flags: &[FINGERPRINT, NODE, YES],
        run: Some(|run| if run.flags.is_set("node") { site_clients::remove(run) } else { remove(run) }),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site rejected",
        synopsis: "List the devices that the hub has rejected",
        about: "Lists the devices that were removed or have no usable invitation, and that have tried to\n\
                connect in the last hour. `site approve` and `site replace` admit one by its whole fingerprint.",
        examples: &["site rejected"],
        flags: &[FORMAT],
        run: Some(super::site_rejected::list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site label",
        synopsis: "Change the labels of a site",
        arguments: "[options] name key=value...",
        about: "Sets a site's labels. Site policies select sites by label. An empty value deletes the label.",
        examples: &["site label shop-17 ring=2 trial="],
        flags: &[FlagSpec::bool("emergency", "Change the site even while its maintenance window is closed.")],
        run: Some(update_site_labels),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site convert",
        synopsis: "Turn a federated datacenter into a site",
        about: "Converts a WAN-federated datacenter into a site of this hub. The datacenter must be online.\n\
            It loses access to other datacenters, unless a site policy grants access.",
        examples: &["site convert shop-17"],
        run: Some(convert_datacenter_to_site),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site policy",
        synopsis: "Manage what sites may access",
        about: "Site policies grant sites access to the hub or to other sites. They apply with or without ACLs.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "site policy write",
        synopsis: "Create or replace a site policy",
        about: "Creates or replaces a policy that grants sites access to services and keys.\n\
            In -rules, ${site} is replaced with the name of the requesting site.\n\n\
            The -from and -to flags select sites by label (key=value) or by name (name=PATTERN).\n\
            Values and patterns may contain the wildcard *.",
        examples: &["site policy write -service=orders orders", "site policy write -from=ring=2 -rules=@keys.hcl keys"],
        flags: &[
            FlagSpec::pair("from", "Grant access only to sites with this label. May be repeated.").repeated(),
            FlagSpec::pair(
                "to",
                "Grant access to the services and keys of sites with this label. Without this flag, the policy \
                grants access to the hub's services and keys. May be repeated.",
            )
            .repeated(),
            FlagSpec::value("service", "name", "A service that sites may discover and connect to. May be repeated.")
                .repeated(),
            FlagSpec::value("rules", "string", "ACL rules for keys, nodes and services: text, @FILE, or - for stdin."),
        ],
        run: Some(write_policy),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
    Command {
        name: "site policy list",
        synopsis: "List the site policies",
        about: "Prints every site policy with its rules.",
        examples: &["site policy list"],
        flags: &[FORMAT],
        run: Some(list_policies),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "site policy delete",
        synopsis: "Delete a site policy",
        about: "Deletes a site policy. The change also applies to open blocking queries and mesh connections.",
        examples: &["site policy delete orders"],
        run: Some(delete_policy),
        ..COMMAND_WITH_NAME_ARGUMENT
    },
];

fn approve_or_replace_device(run: &mut Invocation, action: &str) -> Result<(), Failure> {
    let name = only_positional_argument(run, "site name")?;
    let call =
        add_flag_to_query(run, build_call_with_name("PUT", &format!("/v1/sites/{action}"), &name), "fingerprint");
    let call = if action == "replace" {
        warn_before_eviction(run, &name)?;
        call
    } else {
        parse_label_flag(run, "label")?
            .iter()
            .fold(call, |call, (key, value)| call.with("label", format!("{key}={value}")))
    };
    let site: SiteDetails = request_json(run, "approving the device", call)?;
    let fingerprint = site.device.map(|device| device.fingerprint).unwrap_or_default();
    run.print_line(&format!("Approved device {fingerprint} for site {name}"));
    Ok(())
}

/// Warns if the site's device is online, and returns that device. A script without a terminal is not asked.
fn warn_before_eviction(run: &mut Invocation, name: &str) -> Result<Option<DeviceView>, Failure> {
    let site: SiteDetails =
        request_json(run, "reading the site", build_call_with_name("GET", "/v1/site", name)).unwrap_or_default();
    if let (SiteStatus::Online, Some(DeviceView { fingerprint, address, .. })) = (site.status, &site.device) {
        run.eprint_line(&format!(
            "Warning: site {name} is online. This disconnects its device {fingerprint} at {address}."
        ));
        ask_to_continue(run)?;
    }
    Ok(site.device)
}

fn remove(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "site name")?;
    let device = if run.flags.is_set("fingerprint") { None } else { warn_before_eviction(run, &name)? };
    request_json::<bool>(
        run,
        "removing the site",
        add_flag_to_query(run, build_call_with_name("DELETE", "/v1/site", &name), "fingerprint"),
    )?;
    if run.flags.is_set("fingerprint") {
        run.print_line(&format!("Rejected the pending device for site {name}"));
        return Ok(());
    }
    run.print_line(&format!("Removed {name}"));
    if let Some(DeviceView { fingerprint, .. }) = &device {
        run.eprint_line(&format!("To undo this, run `lictor site approve -fingerprint={fingerprint} {name}`."));
    }

    let invitations =
        request_json::<Vec<InvitationView>>(run, "listing invitations", Call::get("/v1/operator/invitations"));
    if let Some(id) = device.and_then(|device| device.invitation)
        && invitations
            .is_ok_and(|all| all.iter().any(|invitation| invitation.id == id && invitation.used < invitation.uses))
    {
        run.eprint_line(&format!(
            "The invitation used by the removed site is still valid, so new sites can join with it. To cancel the \
            invitation, run `lictor invite cancel {id}`."
        ));
    }
    Ok(())
}

fn update_site_labels(run: &mut Invocation) -> Result<(), Failure> {
    let usage = || Failure::new(format!("Specify a site name and at least one key=value.\n\n{}", run.help));
    let (name, changes) = run.args().split_first().filter(|(_, changes)| !changes.is_empty()).ok_or_else(usage)?;
    let changes: BTreeMap<_, _> =
        changes.iter().map(|pair| pair.split_once('=')).collect::<Option<_>>().ok_or_else(usage)?;
    let call = build_call_with_name("PUT", "/v1/sites/labels", name).json(&json!(changes));
    let site: SiteDetails = request_json(run, "changing the labels", add_flag_to_query(run, call, "emergency"))?;
    run.print_line(&format!("Labels of {}: {}", site.name, format_labels(&site.labels)));
    Ok(())
}

fn convert_datacenter_to_site(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "datacenter name")?;
    request_json::<SiteDetails>(
        run,
        "converting the datacenter",
        build_call_with_name("PUT", "/v1/sites/convert", &name),
    )?;
    run.print_line(&format!("Converted {name} to a site"));
    run.eprint_line(&format!(
        "If ACLs are enabled, {name} may still have the secrets of some ACL tokens. Replace every token that was \
        replicated to it or used in a request to it, including the token used for this command."
    ));
    Ok(())
}

fn write_policy(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "policy name")?;
    let policy = SitePolicy {
        from: parse_label_flag(run, "from")?,
        to: parse_label_flag(run, "to")?,
        services: run.flags.all("service").to_vec(),
        rules: load_argument_text(run.flags.last("rules").unwrap_or_default(), "-rules")?,
    };
    request_json::<bool>(
        run,
        "writing the site policy",
        build_call_with_name("PUT", "/v1/sites/policy", &name).json(&json!(policy)),
    )?;
    run.print_line(&format!("Wrote site policy {name}"));
    Ok(())
}

fn list_policies(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let policies: BTreeMap<String, SitePolicy> =
        request_json(run, "listing site policies", Call::get("/v1/sites/policies"))?;
    let selector =
        |labels: &Labels, empty: &str| if labels.is_empty() { empty.to_owned() } else { format_labels(labels) };
    let show = |(name, policy): (&String, &SitePolicy)| {
        let from = selector(&policy.from, "all sites");
        let to = selector(&policy.to, "the hub");
        let services = policy.services.iter().map(|service| format!("  service: {service}\n"));
        let lines: String = services.chain(policy.rules.lines().map(|line| format!("  {line}\n"))).collect();
        format!("{name}: from {from} to {to}\n{lines}")
    };
    print_in_selected_format(run, &policies, |all| {
        if all.is_empty() { "No site policies".to_owned() } else { all.iter().map(show).collect() }
    })
}

fn delete_policy(run: &mut Invocation) -> Result<(), Failure> {
    let name = only_positional_argument(run, "policy name")?;
    request_json::<bool>(run, "deleting the site policy", build_call_with_name("DELETE", "/v1/sites/policy", &name))?;
    run.print_line(&format!("Deleted site policy {name}"));
    Ok(())
}
