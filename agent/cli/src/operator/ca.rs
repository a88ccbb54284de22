//! `operator ca`: lists, rotates and removes the built-in CAs of the agents.

use agent_api::ca::{CaList, CaView};
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;

use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::resource::{only_positional_argument, print_in_selected_format, request_json};
use crate::table::format_columns;

/// The maximum number of names in one line of output.
const NAMES_PER_LINE_MAX: usize = 10;

/// The instructions for replacing the secrets that remain at risk after a server's disk was exposed.
const SECRET_ROTATION_INSTRUCTIONS: &str = "\
The servers' data also contains the following secrets. Replace them now:
  ACL tokens    lictor acl token list, create and delete; the node tokens and the DNS token are replaced
  Mesh CA       lictor connect ca set-config, with a new PrivateKey
  Invitations   lictor invite list; a new host trusts the CA that its invitation names, so cancel and replace them
  Stored data   the passwords and keys in the KV store, in config entries and in revisions";

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator ca",
        synopsis: "Manage the built-in CA of the agents",
        about: "Lists, rotates and removes the certificate authorities (CAs) that sign the agents'\n\
            certificates. For the CA of the service mesh, see `connect ca`.",
        examples: &["operator ca list"],
        arguments: "<subcommand> [options]",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "operator ca list",
        synopsis: "List the CAs and the progress of a rotation",
        about: "Lists the current CA and the former CAs, with the nodes, offline sites and invitations\n\
            that still depend on each.",
        examples: &["operator ca list"],
        flags: &[FORMAT],
        run: Some(list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator ca rotate",
        synopsis: "Replace the CA",
        about: "Replaces the CA. Agents, sites, peers and federated datacenters move to the new CA by themselves,\n\
            at once or when they return. The former CA is withdrawn after certificate_lifetime.\n\
            Requires acl = \"write\".",
        examples: &["operator ca rotate", "operator ca rotate -compromised"],
        flags: &[FlagSpec::bool(
            "compromised",
            "Withdraw all former CAs at once, for example because a snapshot has leaked.",
        )],
        run: Some(rotate),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "operator ca remove",
        synopsis: "Delete a former CA",
        arguments: "[options] fingerprint",
        about: "Deletes a former CA that no node, site or invitation needs. A datacenter keeps at most\n\
            10 former CAs. Requires acl = \"write\".",
        examples: &["operator ca remove 5d1e7a443f2a9c0b7e61"],
        run: Some(remove),
        ..COMMAND_DEFAULTS
    },
];

fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let list: CaList = request_json(run, "listing the CAs", Call::get("/v1/operator/ca"))?;
    print_in_selected_format(run, &list, format_list)
}

fn rotate(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let call = Call::new("POST", "/v1/operator/ca/rotate");
    let is_compromised = run.flags.bool("compromised");
    let call = if is_compromised { call.with("compromised", "1") } else { call };
    let list: CaList = request_json(run, "rotating the CA", call)?;
    report_rotation(run, &list, is_compromised);
    Ok(())
}

fn remove(run: &mut Invocation) -> Result<(), Failure> {
    let fingerprint = only_positional_argument(run, "fingerprint")?;
    let call = Call::new("DELETE", format!("/v1/operator/ca/former/{}", escape_path(&fingerprint)));
    request_json::<bool>(run, "removing the CA", call)?;
    run.print_line(&format!("Removed CA {fingerprint}"));
    Ok(())
}

/// Prints the outcome of a rotation, and the operator's next steps.
pub(crate) fn report_rotation(run: &mut Invocation, list: &CaList, is_compromised: bool) {
    let fingerprint = list.cas.first().map_or("", |ca| &ca.fingerprint);
    run.print_line(&format!("The new CA is {fingerprint}. Follow the progress with `lictor operator ca list`."));
    run.print_line("Run `lictor snapshot save` now: an older snapshot cannot replace lost servers.");
    if !is_compromised {
        return;
    }
    if !list.unrecorded_nodes.is_empty() {
        let nodes = format_names(&list.unrecorded_nodes);
        run.print_line(&format!("Unless they use auto_encrypt, these nodes need a new invitation: {nodes}"));
    }
    run.print_line(&format!("\n{SECRET_ROTATION_INSTRUCTIONS}"));
}

fn format_list(list: &CaList) -> String {
    if list.cas.is_empty() {
        return "This datacenter has no built-in CA.".to_owned();
    }
    let header = ["Fingerprint", "Status", "Nodes", "Offline sites", "Invitations"].map(String::from).to_vec();
    let row = |ca: &CaView| {
        let until = if ca.trusted_until.is_empty() { String::new() } else { format!(" until {}", ca.trusted_until) };
        let counts = [&ca.nodes, &ca.sites, &ca.invitations].map(|names| names.len().to_string());
        [ca.fingerprint.clone(), format!("{}{until}", ca.status)].into_iter().chain(counts).collect()
    };
    let mut lines = vec![format_columns(&[header].into_iter().chain(list.cas.iter().map(row)).collect::<Vec<_>>())];
    let mut add = |label: String, names: &[String]| {
        lines.extend((!names.is_empty()).then(|| format!("{label}: {}", format_names(names))));
    };
    for ca in &list.cas[1..] {
        for (kind, names) in [("Nodes", &ca.nodes), ("Offline sites", &ca.sites), ("Invitations", &ca.invitations)] {
            add(format!("{kind} that need {}", ca.fingerprint), names);
        }
    }
    add("Nodes without a recorded key".to_owned(), &list.unrecorded_nodes);
    lines.join("\n")
}

fn format_names(names: &[String]) -> String {
    match names.split_at_checked(NAMES_PER_LINE_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
