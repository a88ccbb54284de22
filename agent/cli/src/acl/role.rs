//! `acl role`: manages sets of policies and identities that tokens share.

use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::api_field_names;
use agent_core::state::tables::Collection;
use serde_json::{Value, json};

use super::show::{LabeledTextBuilder, RecordKind, Verbosity};
use super::{
    DESCRIPTION, FORMAT, ID, LINK_FIELDS, META, NO_MERGE, NODE_IDENTITY, POLICY_ID, POLICY_NAME, SERVICE_IDENTITY,
    TEMPLATED_POLICY, VAR, append_unique_links, copy_flags_to_body, flag_value_or_empty, parse_permission_flags,
};
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;

pub(super) const ROLE_KIND: RecordKind = RecordKind {
    name: "role",
    short_name: "role",
    one: "/v1/acl/role",
    all: "/v1/acl/roles",
    id: "ID",
    order: api_field_names(Collection::AclRole),
    lines: format_role,
    add_missing_fields: |_, _| {},
    has_space: true,
};

const NAME: FlagSpec = FlagSpec::value("name", "string", "The name of the role.");
const ROLE_COMMAND_DEFAULTS: Command = Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl role create",
        synopsis: "Create a role",
        about: "Creates a role.",
        examples: &["acl role create -name=shop -policy-name=web -service-identity=db"],
        flags: &[
            DESCRIPTION,
            FORMAT,
            META,
            NAME,
            NODE_IDENTITY,
            POLICY_ID,
            POLICY_NAME,
            SERVICE_IDENTITY,
            TEMPLATED_POLICY,
            VAR,
        ],
        run: Some(create),
        ..ROLE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl role update",
        synopsis: "Update a role",
        about: "Updates the specified fields of a role and keeps the others.",
        flags: &[
            DESCRIPTION,
            FORMAT,
            ID,
            META,
            NAME,
            NO_MERGE,
            NODE_IDENTITY,
            POLICY_ID,
            POLICY_NAME,
            SERVICE_IDENTITY,
            TEMPLATED_POLICY,
            VAR,
        ],
        run: Some(update),
        ..ROLE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl role read",
        synopsis: "Show a role",
        about: "Shows a role.",
        flags: &[FORMAT, ID, META, NAME],
        run: Some(read),
        ..ROLE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl role list",
        synopsis: "List the roles",
        about: "Lists all roles.",
        flags: &[FORMAT, META],
        run: Some(|run| ROLE_KIND.list(run, Call::new("GET", ROLE_KIND.all))),
        ..ROLE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl role delete",
        synopsis: "Delete a role",
        about: "Deletes a role. Tokens that use the role lose its permissions immediately.",
        flags: &[ID, NAME],
        run: Some(delete),
        ..ROLE_COMMAND_DEFAULTS
    },
];

fn format_role(role: &Value, shown: Verbosity) -> String {
    let mut lines = LabeledTextBuilder::new(if shown.listed { "   " } else { "" }, 14);
    if shown.listed {
        lines.text = format!("{}:\n", json_field_text(role, "Name"));
    }
    lines.append_row("ID", &json_field_text(role, "ID"));
    if !shown.listed {
        lines.append_row("Name", &json_field_text(role, "Name"));
    }
    lines.append_row("Description", &json_field_text(role, "Description"));
    if shown.meta {
        lines.append_hash_and_indexes(role);
    }
    lines.append_policies_roles_and_identities(role);
    lines.text
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "name").is_empty() {
        return Err(Failure::new(format!("Missing require '-name' flag\n{}", run.help)));
    }
    let client = run.client()?;
    let links = parse_permission_flags(run, &client)?;
    if links.is_empty() {
        return Err(Failure::new(
            "Cannot create a role without specifying -policy-name, -policy-id, -service-identity, or -node-identity at least once",
        ));
    }
    let mut body = Value::Object(links);
    copy_flags_to_body(run, &mut body, &[("name", "Name"), ("description", "Description")]);
    ROLE_KIND.write(run, &client, "", &body)
}

fn update(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "id").is_empty() {
        return Err(Failure::new("Cannot update a role without specifying the -id parameter"));
    }
    let client = run.client()?;
    let id = ROLE_KIND.selected_id(run, &client)?;
    let links = parse_permission_flags(run, &client)?;
    let known = ROLE_KIND.read(&client, &id)?;
    let mut body = match run.flags.bool("no-merge") {
        true => json!({"Name": known["Name"]}),
        false => known,
    };
    copy_flags_to_body(run, &mut body, &[("name", "Name"), ("description", "Description")]);
    for member in LINK_FIELDS.into_iter().filter(|member| *member != "Roles") {
        append_unique_links(&mut body, member, links.get(member));
    }
    ROLE_KIND.write(run, &client, &id, &body)
}

fn require_id_or_name(run: &Invocation) -> Result<(), Failure> {
    match (flag_value_or_empty(run, "id"), flag_value_or_empty(run, "name")) {
        ("", "") => Err(Failure::new("Must specify the -id or -name parameters")),
        _ => Ok(()),
    }
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    require_id_or_name(run)?;
    let client = run.client()?;
    let (path, by, given) = match flag_value_or_empty(run, "id") {
        "" => {
            let name = flag_value_or_empty(run, "name").to_owned();
            (format!("{}/name/{}", ROLE_KIND.one, agent_compat::go::escape_path(&name)), "name", name)
        }
        _ => {
            let id = ROLE_KIND.selected_id(run, &client)?;
            (format!("{}/{id}", ROLE_KIND.one), "ID", id)
        }
    };
    let failed = |error| Failure::new(format!("Error reading role {given:?}: {error}"));
    let answer = client.send(Call::new("GET", path)).map_err(failed)?;
    if answer.status == 404 {
        return Err(Failure::new(format!("Role not found with {by} {given:?}")));
    }
    let role = answer.json::<Value>().map_err(String::from).map_err(failed)?;
    ROLE_KIND.print(run, &role)
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    require_id_or_name(run)?;
    let client = run.client()?;
    let id = ROLE_KIND.selected_id(run, &client)?;
    ROLE_KIND.delete(run, &client, &id)
}
