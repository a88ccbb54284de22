//! `acl templated-policy`: shows the built-in policies for common use cases.

use agent_compat::goflag::FlagSpec;
use agent_http::message::json::encode;
use serde_json::Value;

use super::show::as_json;
use super::{FORMAT, VAR, flag, missing, variables};
use crate::client::Call;
use crate::command::{BASE, Command, Failure, Invocation, text};
use crate::options::Http;

const NAME: FlagSpec = FlagSpec::value("name", "string", "The name of the templated policy.");
const TEMPLATED: Command = Command { http: Http::Servers, ..BASE };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl templated-policy list",
        synopsis: "List the templated policies",
        about: "Lists the names of all templated policies.",
        flags: &[FORMAT],
        run: Some(list),
        ..TEMPLATED
    },
    Command {
        name: "acl templated-policy read",
        synopsis: "Show a templated policy",
        about: "Shows a templated policy, with its rules.",
        flags: &[FORMAT, NAME],
        run: Some(|run| show(run, "GET", "/v1/acl/templated-policy/name/", "Template")),
        ..TEMPLATED
    },
    Command {
        name: "acl templated-policy preview",
        synopsis: "Preview the rules of a templated policy",
        about: "Shows the rules that a templated policy produces for the given variables.",
        examples: &["acl templated-policy preview -name=builtin/service -var=name:web"],
        flags: &[FORMAT, NAME, VAR],
        run: Some(|run| show(run, "POST", "/v1/acl/templated-policy/preview/", "Rules")),
        ..TEMPLATED
    },
];

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(format!("Error reading templated policies: {error}"))
}

fn list(run: &mut Invocation) -> Result<(), Failure> {
    let all = run.client()?.json(Call::new("GET", "/v1/acl/templated-policies")).map_err(failed)?;
    if as_json(run)? {
        run.bytes(&encode(&all, true));
        return Ok(());
    }
    all.as_object().into_iter().flatten().for_each(|(name, _)| run.line(name));
    Ok(())
}

/// Prints what the API says about the policy that `-name` chooses; `rules` is the member with its rules.
fn show(run: &mut Invocation, method: &'static str, path: &str, rules: &str) -> Result<(), Failure> {
    let name = flag(run, "name").to_owned();
    if name.is_empty() {
        return Err(missing(run, "name"));
    }
    let mut call = Call::new(method, format!("{path}{name}"));
    if method == "POST" {
        call = call.body(variables(run)?.to_string().into_bytes());
    }
    let policy: Value = run.client()?.json(call).map_err(failed)?;
    if as_json(run)? {
        run.bytes(&encode(&policy, true));
        return Ok(());
    }
    run.line(&format!("Name:        {name}\nDescription: {}", text(&policy, "Description")));
    run.line(&format!("Rules:\n{}", text(&policy, rules)));
    Ok(())
}
