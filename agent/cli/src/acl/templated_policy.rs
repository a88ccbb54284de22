//! `acl templated-policy`: shows the built-in policies for common use cases.

use agent_compat::goflag::FlagSpec;
use agent_compat::hcl;
use agent_http::message::json::encode;
use serde_json::{Value, json};

use super::show::is_json_format;
use super::{FORMAT, VAR, flag_value_or_empty, load_argument_text, missing_flag_error, parse_var_flags};
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;

const NAME: FlagSpec = FlagSpec::value("name", "string", "The name of the templated policy.");
const TEMPLATED_POLICY_COMMAND_DEFAULTS: Command =
    Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl templated-policy list",
        synopsis: "List the templated policies",
        about: "Lists the names of all templated policies.",
        flags: &[FORMAT],
        run: Some(list),
        ..TEMPLATED_POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl templated-policy read",
        synopsis: "Show a templated policy",
        about: "Shows a templated policy, with its rules.",
        flags: &[FORMAT, NAME],
        run: Some(read),
        ..TEMPLATED_POLICY_COMMAND_DEFAULTS
    },
    Command {
        name: "acl templated-policy preview",
        synopsis: "Preview the rules of a templated policy",
        about: "Shows the rules that a templated policy produces for the given variables.",
        examples: &["acl templated-policy preview -name=builtin/service -var=name:web"],
        flags: &[
            FlagSpec::value(
                "file",
                "string",
                "HCL or JSON file with one TemplatedPolicy block, instead of -name and -var.",
            ),
            FORMAT,
            NAME,
            VAR,
        ],
        run: Some(preview),
        ..TEMPLATED_POLICY_COMMAND_DEFAULTS
    },
];

fn templated_policy_error(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("Error reading templated policies: {error}"))
}

fn list(run: &mut Invocation) -> Result<(), Failure> {
    let all =
        run.client()?.fetch_json(Call::new("GET", "/v1/acl/templated-policies")).map_err(templated_policy_error)?;
    if is_json_format(run)? {
        run.print_escaped(&encode(&all, true));
        return Ok(());
    }
    all.as_object().into_iter().flatten().for_each(|(name, _)| run.print_line(name));
    Ok(())
}

fn required_name(run: &Invocation) -> Result<String, Failure> {
    Some(flag_value_or_empty(run, "name").to_owned())
        .filter(|name| !name.is_empty())
        .ok_or_else(|| missing_flag_error(run, "name"))
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    let name = required_name(run)?;
    print_templated_policy(run, &name, Call::get(format!("/v1/acl/templated-policy/name/{name}")), "Template")
}

fn preview(run: &mut Invocation) -> Result<(), Failure> {
    let (name, variables) = match flag_value_or_empty(run, "file") {
        "" => (required_name(run)?, parse_var_flags(run)?),
        _ if run.flags.is_set("name") => return Err(Failure::new("Specify either -file or -name, not both")),
        file => read_templated_policy_file(file)?,
    };
    let call = Call::new("POST", format!("/v1/acl/templated-policy/preview/{name}")).json(&variables);
    print_templated_policy(run, &name, call, "Rules")
}

/// The name and the variables of the only `TemplatedPolicy` block in a file.
fn read_templated_policy_file(file: &str) -> Result<(String, Value), Failure> {
    let document = hcl::parse(&load_argument_text(&format!("@{file}"), "-file")?);
    let document = document.map_err(|error| Failure::new(format!("could not parse {file}: {error}")))?;
    let block = single_object_field(&document).filter(|(key, _)| key.eq_ignore_ascii_case("TemplatedPolicy"));
    let (name, variables) = block.and_then(|(_, block)| single_object_field(block)).ok_or_else(|| {
        Failure::new(format!("{file} must contain exactly one block: TemplatedPolicy \"NAME\" {{ Name = \"VALUE\" }}"))
    })?;
    Ok((name.clone(), single_object_field(variables).map_or_else(|| json!({}), |(key, value)| json!({key: value}))))
}

/// The only field of an object. HCL may wrap an object in a list.
fn single_object_field(value: &Value) -> Option<(&String, &Value)> {
    match value {
        Value::Array(items) if items.len() == 1 => single_object_field(&items[0]),
        Value::Object(fields) if fields.len() == 1 => fields.iter().next(),
        _ => None,
    }
}

/// Prints the templated policy that `call` returns. `rules` names the response field that contains the policy's rules.
fn print_templated_policy(run: &mut Invocation, name: &str, call: Call, rules: &str) -> Result<(), Failure> {
    let policy: Value = run.client()?.fetch_json(call).map_err(templated_policy_error)?;
    if is_json_format(run)? {
        run.print_escaped(&encode(&policy, true));
        return Ok(());
    }
    run.print_line(&format!("Name:        {name}\nDescription: {}", json_field_text(&policy, "Description")));
    run.print_line(&format!("Rules:\n{}", json_field_text(&policy, rules)));
    Ok(())
}
