//! `acl binding-rule`: manages the rules that grant permissions at login.

use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::api_field_names;
use agent_core::state::tables::Collection;
use serde_json::{Value, json};

use super::show::{LabeledTextBuilder, RecordKind, Verbosity};
use super::{DESCRIPTION, FORMAT, ID, META, NO_MERGE, copy_flags_to_body, flag_value_or_empty, missing_flag_error};
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;

const BINDING_RULE_KIND: RecordKind = RecordKind {
    name: "binding rule",
    short_name: "rule",
    one: "/v1/acl/binding-rule",
    all: "/v1/acl/binding-rules",
    id: "ID",
    order: api_field_names(Collection::BindingRule),
    lines: format_binding_rule,
    add_missing_fields: |_, _| {},
    has_space: true,
};

const BIND_NAME: FlagSpec = FlagSpec::value(
    "bind-name",
    "string",
    "Name of the identity, role or policy to grant. May contain ${value.NAME} or ${serviceaccount.name}.",
);
const BIND_TYPE: FlagSpec =
    FlagSpec::value("bind-type", "string", "What to grant: service (default), node, role, policy or templated-policy.");
const SELECTOR: FlagSpec = FlagSpec::value(
    "selector",
    "string",
    "Apply the rule only to logins that match this expression. The default is all logins.",
);
const RULE_COMMAND_DEFAULTS: Command = Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl binding-rule create",
        synopsis: "Create a binding rule",
        about: "Creates a binding rule.",
        examples: &[
            "acl binding-rule create -method=ci -bind-type=service -bind-name='${value.app}' -selector='value.branch == main'",
        ],
        flags: &[
            BIND_NAME,
            BIND_TYPE,
            DESCRIPTION,
            FORMAT,
            META,
            FlagSpec::value("method", "string", "The name of the auth method."),
            SELECTOR,
        ],
        run: Some(create),
        ..RULE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl binding-rule update",
        synopsis: "Update a binding rule",
        about: "Updates the specified fields of a binding rule and keeps the others.",
        flags: &[BIND_NAME, BIND_TYPE, DESCRIPTION, FORMAT, ID, META, NO_MERGE, SELECTOR],
        run: Some(update),
        ..RULE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl binding-rule read",
        synopsis: "Show a binding rule",
        about: "Shows a binding rule.",
        flags: &[FORMAT, ID, META],
        run: Some(read),
        ..RULE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl binding-rule list",
        synopsis: "List the binding rules",
        about: "Lists all binding rules, or those of one auth method.",
        flags: &[FORMAT, META, FlagSpec::value("method", "string", "List only the rules of this auth method.")],
        run: Some(list_all),
        ..RULE_COMMAND_DEFAULTS
    },
    Command {
        name: "acl binding-rule delete",
        synopsis: "Delete a binding rule",
        about: "Deletes a binding rule. Tokens from earlier logins remain valid.",
        flags: &[ID],
        run: Some(delete),
        ..RULE_COMMAND_DEFAULTS
    },
];

const FIELD_NAMES_BY_FLAG: [(&str, &str); 5] = [
    ("method", "AuthMethod"),
    ("description", "Description"),
    ("bind-type", "BindType"),
    ("bind-name", "BindName"),
    ("selector", "Selector"),
];

fn format_binding_rule(rule: &Value, shown: Verbosity) -> String {
    let mut lines = LabeledTextBuilder::new(if shown.listed { "   " } else { "" }, 14);
    match shown.listed {
        true => lines.text = format!("{}:\n", json_field_text(rule, "ID")),
        false => lines.append_row("ID", &json_field_text(rule, "ID")),
    }
    for member in ["AuthMethod", "Description", "BindType", "BindName", "Selector"] {
        lines.append_row(member, &json_field_text(rule, member));
    }
    if shown.meta {
        lines.append_hash_and_indexes(rule);
    }
    lines.text
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    if let Some(name) = ["method", "bind-name"].into_iter().find(|name| flag_value_or_empty(run, name).is_empty()) {
        return Err(missing_flag_error(run, name));
    }
    let client = run.client()?;
    let mut body = json!({"BindType": "service"});
    copy_flags_to_body(run, &mut body, &FIELD_NAMES_BY_FLAG);
    BINDING_RULE_KIND.write(run, &client, "", &body)
}

fn update(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "id").is_empty() {
        return Err(Failure::new("Cannot update a binding rule without specifying the -id parameter"));
    }
    let client = run.client()?;
    let id = BINDING_RULE_KIND.selected_id(run, &client)?;
    let known = BINDING_RULE_KIND.read(&client, &id)?;
    let mut body = match run.flags.bool("no-merge") {
        true => json!({"AuthMethod": known["AuthMethod"]}),
        false => known,
    };
    copy_flags_to_body(run, &mut body, &FIELD_NAMES_BY_FLAG);
    BINDING_RULE_KIND.write(run, &client, &id, &body)
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "id").is_empty() {
        return Err(Failure::new("Must specify the -id parameter."));
    }
    let client = run.client()?;
    let id = BINDING_RULE_KIND.selected_id(run, &client)?;
    let rule = BINDING_RULE_KIND.read(&client, &id)?;
    BINDING_RULE_KIND.print(run, &rule)
}

fn list_all(run: &mut Invocation) -> Result<(), Failure> {
    let call = match flag_value_or_empty(run, "method") {
        "" => Call::new("GET", BINDING_RULE_KIND.all),
        method => Call::new("GET", BINDING_RULE_KIND.all).with("authmethod", method),
    };
    BINDING_RULE_KIND.list(run, call)
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    if flag_value_or_empty(run, "id").is_empty() {
        return Err(Failure::new("Must specify the -id parameter"));
    }
    let client = run.client()?;
    let id = BINDING_RULE_KIND.selected_id(run, &client)?;
    BINDING_RULE_KIND.delete(run, &client, &id)
}
