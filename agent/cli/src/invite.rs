//! `invite`: enrolls a node, a datacenter or sites.

use agent_api::site::{InvitationDetails, InvitationRequest, InvitationView};
use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_core::ca::invitation::{INVITATION_PREFIX, Invitation, ServerEndpoint};

use super::client::Call;
use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use super::table::format_columns;
use crate::command::FORMAT;
use crate::resource::{
    format_labels, only_positional_argument, parse_label_flag, print_in_selected_format, request_json,
};

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "invite",
        synopsis: "Create an invitation for a new agent, datacenter or site",
        about: "Prints a single-use invitation. A new agent uses it to join the cluster and to obtain\n\
            its TLS certificate and the gossip key. On the new machine, run:\n\n\
            \x20 lictor agent -data-dir=/var/lib/lictor -join=INVITATION\n\n\
            The first invitation creates the CA that signs the agent certificates.\n\n\
            With -site or -wan, pass the invitation to `lictor init -join`, or to the new datacenter's\n\
            servers as -retry-join-wan.\n\
            Use `invite list` and `invite cancel` to manage the invitations.",
        examples: &["invite", "invite -server -ttl=10m", "invite -site -uses=300 -ttl=8760h -names='shop-*'"],
        flags: &[
            FlagSpec::bool("server", "Invite a server. Requires acl = \"write\"."),
            FlagSpec::bool(
                "wan",
                "Invite another datacenter. With `lictor init`, it becomes a secondary that gets all ACL tokens. \
                 Requires acl = \"write\".",
            ),
            FlagSpec::bool(
                "no-replication",
                "With -wan: give the datacenter no tokens. It joins with -retry-join-wan.",
            ),
            FlagSpec::value("ttl", "duration", "How long the invitation is valid. The default is 1h."),
            FlagSpec::bool(
                "site",
                "Invite a site: a remote datacenter that connects to this datacenter (the hub). By default, the site \
                 cannot access the hub's data. \
                 Requires acl = \"write\".",
            ),
            FlagSpec::value(
                "address",
                "host[:port]",
                "Public address that the invited servers use to reach this datacenter. Applies \
                 to -site and -wan. May be repeated.",
            )
            .repeated(),
            FlagSpec::uint("uses", "With -site: the number of sites that may use the invitation. The default is 1."),
            FlagSpec::uint(
                "clients",
                "With -site: the number of client agents that may also use the invitation at each site. The default is 0.",
            ),
            FlagSpec::value(
                "names",
                "pattern",
                "With -site: a pattern that the names of new sites must match, such as shop-*.",
            ),
            FlagSpec::pair("label", "With -site: a label for the new sites. May be repeated.").repeated(),
            FlagSpec::bool(
                "approve",
                "With -site: require approval with `lictor site approve` before each site or client agent can join.",
            ),
        ],
        run: Some(invite),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "invite list",
        synopsis: "List the invitations",
        about: "Lists the invitations that have not expired, without their secrets.",
        examples: &["invite list"],
        flags: &[FORMAT],
        run: Some(list),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "invite cancel",
        synopsis: "Cancel an invitation",
        arguments: "[options] id",
        about: "Cancels an invitation, given its ID or its full text. Agents and sites that have\n\
            already joined with the invitation are not affected.",
        examples: &["invite cancel 3f2a9c0b5d1e7a44"],
        run: Some(cancel),
        ..COMMAND_DEFAULTS
    },
];

fn invite(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let body = InvitationRequest {
        server: run.flags.bool("server"),
        wan: run.flags.bool("wan"),
        site: run.flags.bool("site"),
        ttl: run.flags.last("ttl").unwrap_or_default().to_owned(),
        addresses: run.flags.all("address").to_vec(),
        uses: run.flags.is_set("uses").then(|| u32::try_from(run.flags.uint("uses")).unwrap_or(u32::MAX)),
        names: run.flags.last("names").map(str::to_owned),
        labels: parse_label_flag(run, "label")?,
        approve: run.flags.bool("approve"),
    };
    let mut body = serde_json::json!(body);
    body["Clients"] = u32::try_from(run.flags.uint("clients")).unwrap_or(u32::MAX).into();
    if run.flags.bool("no-replication") {
        body["NoReplication"] = true.into();
    }
    let call = Call::new("PUT", "/v1/operator/invitation".to_owned()).json(&body);
    let made = run.client()?.fetch_json(call).map_err(|error| Failure::new(format!("Error inviting: {error}")))?;
    let line = json_field_text(&made, "Invitation");
    run.print_line(&line);
    let is_local = |server: &ServerEndpoint| server.address.is_loopback();
    if Invitation::parse(&line)
        .is_ok_and(|invitation| invitation.addresses.is_empty() && invitation.servers.iter().all(is_local))
    {
        run.eprint_line(
            "The servers listen only on loopback, so only agents on this host can use the invitation. \
             Restart the servers with -bind set to a LAN address.",
        );
    }
    Ok(())
}

fn list(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let invitations: Vec<InvitationDetails> =
        request_json(run, "listing invitations", Call::get("/v1/operator/invitations"))?;
    let header = ["ID", "Kind", "Used", "Expires", "Approval", "Names", "Labels", "Clients"].map(String::from).to_vec();
    let row = |InvitationDetails { invitation, clients, .. }| {
        let InvitationView { id, kind, expires, uses, used, names, labels, approve } = invitation;
        let clients = if clients > 0 { format!("{clients} per site") } else { String::new() };
        let approval = if approve { "manual" } else { "automatic" }.to_owned();
        vec![id, kind, format!("{used}/{uses}"), expires, approval, names, format_labels(&labels), clients]
    };
    print_in_selected_format(run, &invitations, |all| {
        format_columns(&[header].into_iter().chain(all.iter().cloned().map(row)).collect::<Vec<_>>())
    })
}

fn cancel(run: &mut Invocation) -> Result<(), Failure> {
    let mut id = only_positional_argument(run, "invitation ID")?;
    if id.starts_with(INVITATION_PREFIX) {
        id = format!("{:016x}", Invitation::parse(&id).map_err(Failure::new)?.id);
    }
    let call = Call::new("DELETE", format!("/v1/operator/invitation/{}", escape_path(&id)));
    request_json::<bool>(run, "canceling the invitation", call)?;
    run.print_line(&format!("Canceled invitation {id}"));
    Ok(())
}
