//! `acl policy`: manages named sets of ACL rules.

use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::api_field_names;
use agent_core::acl::rules::unknown_resource_warning;
use agent_core::state::tables::Collection;
use serde_json::{Value, json};

use super::show::{LabeledTextBuilder, RecordKind, Verbosity, join_with_commas};
use super::{
    DESCRIPTION, FORMAT, ID, META, NO_MERGE, copy_flags_to_body, flag_value_or_empty, load_flag_value,
    missing_flag_error,
};
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_array_items, json_field_text};
use crate::options::RequestScope;

pub(super) const POLICY_KIND: RecordKind = RecordKind {
    name: "policy",
    short_name: "policy",
    one: "/v1/acl/policy",
    all: "/v1/acl/policies",
    id: "ID",
    order: api_field_names(Collection::AclPolicy),
    lines: format_policy,
    add_missing_fields: |policy, _| {
        if policy["Datacenters"].is_null() {
            policy["Datacenters"] = Value::Null;
        }
    },
    has_space: false,
};

const NAME: FlagSpec = FlagSpec::value("name", "string", "The name of the policy.");
const RULES: FlagSpec =
    FlagSpec::value("rules", "string", "The policy's rules. Pass the text itself, @FILE, or - for standard input.");
const VALID_DATACENTER_FLAG: FlagSpec = FlagSpec::value(
    "valid-datacenter",
    "value",
    "A datacenter in which the policy applies. The default is all datacenters.",
)
.repeated();

const POLICY_COMMAND_DEFAULTS: Command = Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl policy create",
        synopsis: "Create a policy",
        about: "Creates a policy.",
        examples: &["acl policy create -name=web -rules='service \"web\" { policy = \"write\" }'"],
        flags: &[
            DESCRIPTION,
            FORMAT,
            FlagSpec::value(
                "from-token",
                "string",
                "ID of a legacy token (Consul before 1.4) whose rules are \
                copied into the policy.",
            ),
            META,
            NAME,
            RULES,
            FlagSpec::bool("token-secret", "Treat the value of -from-token as a secret ID instead of an accessor ID."),
            VALID_DATACENTER_FLAG,
        ],
        run: Some(create),
        ..POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl policy update",
        synopsis: "Update a policy",
        about: "Updates the specified fields of a policy and keeps the others.",
        examples: &["acl policy update -name=web -rules=@web.hcl"],
        flags: &[DESCRIPTION, FORMAT, ID, META, NAME, NO_MERGE, RULES, VALID_DATACENTER_FLAG],
        run: Some(update),
        ..POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl policy read",
        synopsis: "Show a policy",
        about: "Shows a policy with its rules.",
        flags: &[FORMAT, ID, META, NAME],
        run: Some(read),
        ..POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl policy list",
        synopsis: "List the policies",
        about: "Lists all policies, without their rules.",
        flags: &[FORMAT, META],
        run: Some(|run| POLICY_KIND.list(run, Call::new("GET", POLICY_KIND.all))),
        ..POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl policy delete",
        synopsis: "Delete a policy",
        about: "Deletes a policy. Tokens and roles that use the policy lose its permissions immediately.",
        flags: &[ID, NAME],
        run: Some(delete),
        ..POLICY_COMMAND_DEFAULTS
    },
];

fn format_policy(policy: &Value, shown: Verbosity) -> String {
    let mut lines = LabeledTextBuilder::new(if shown.listed { "   " } else { "" }, 14);
    if shown.listed {
        lines.text = format!("{}:\n", json_field_text(policy, "Name"));
    }
    lines.append_row("ID", &json_field_text(policy, "ID"));
    if !shown.listed {
        lines.append_row("Name", &json_field_text(policy, "Name"));
    }
    lines.append_row("Description", &json_field_text(policy, "Description"));
    lines.append_row("Datacenters", &join_with_commas(json_array_items(&policy["Datacenters"])));
    if shown.meta {
        lines.append_hash_and_indexes(policy);
    }
    if !shown.listed {
        lines.text.push_str(&format!("Rules:\n{}\n", json_field_text(policy, "Rules")));
    }
    lines.text
}

/// Copies the policy's name, description, rules and datacenters from the flags to the request body.
fn copy_policy_flags_to_body(run: &Invocation, body: &mut Value) -> Result<(), Failure> {
    copy_flags_to_body(run, body, &[("name", "Name"), ("description", "Description")]);
    if run.flags.is_set("rules") {
        body["Rules"] = load_flag_value(run, "rules")?.into();
    }
    if run.flags.is_set("valid-datacenter") {
        body["Datacenters"] = run.flags.all("valid-datacenter").into();
    }
    Ok(())
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "name").is_empty() {
        return Err(Failure::new(format!("Missing require '-name' flag\n{}", run.help)));
    }
    let client = run.client()?;
    let mut body = json!({});
    copy_policy_flags_to_body(run, &mut body)?;
    if run.flags.is_set("from-token") {
        if run.flags.is_set("rules") {
            return Err(Failure::new("Cannot specify both -rules and -from-token"));
        }
        let token = load_flag_value(run, "from-token")?.trim().to_owned();
        let accessor = match run.flags.bool("token-secret") {
            true => super::token::look_up_accessor_id(&client, &token)?,
            false => token,
        };
        let rules = client.send_expecting_200(Call::new("GET", format!("/v1/acl/rules/translate/{accessor}")));
        let rules = rules.map_err(|error| Failure::new(format!("Error reading the rules of the token: {error}")))?;
        body["Rules"] = String::from_utf8_lossy(&rules.body).into();
    }
    POLICY_KIND.write(run, &client, "", &body)?;
    warn_about_unknown_resources(run, &body);
    Ok(())
}

fn update(run: &mut Invocation) -> Result<(), Failure> {
    require_id_or_name(run)?;
    let client = run.client()?;
    let id = POLICY_KIND.selected_id(run, &client)?;
    let mut body = match run.flags.bool("no-merge") {
        true if flag_value_or_empty(run, "name").is_empty() => return Err(missing_flag_error(run, "name")),
        true => json!({}),
        false => POLICY_KIND.read(&client, &id)?,
    };
    copy_policy_flags_to_body(run, &mut body)?;
    POLICY_KIND.write(run, &client, &id, &body)?;
    warn_about_unknown_resources(run, &body);
    Ok(())
}

fn warn_about_unknown_resources(run: &mut Invocation, policy: &Value) {
    if let Some(warning) = unknown_resource_warning(&json_field_text(policy, "Rules")) {
        run.eprint_line(&format!("Warning: {warning}"));
    }
}

fn require_id_or_name(run: &Invocation) -> Result<(), Failure> {
    match (flag_value_or_empty(run, "id"), flag_value_or_empty(run, "name")) {
        ("", "") => Err(Failure::new("Must specify either the -id or -name parameters")),
        _ => Ok(()),
    }
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    require_id_or_name(run)?;
    let client = run.client()?;
    let id = POLICY_KIND.selected_id(run, &client)?;
    let policy = POLICY_KIND.read(&client, &id)?;
    POLICY_KIND.print(run, &policy)
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    require_id_or_name(run)?;
    let client = run.client()?;
    let id = POLICY_KIND.selected_id(run, &client)?;
    POLICY_KIND.delete(run, &client, &id)
}
