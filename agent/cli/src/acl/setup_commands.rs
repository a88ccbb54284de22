//! `acl bootstrap`, `acl set-agent-token` and `acl translate-rules`.

use agent_compat::goflag::FlagSpec;
use serde_json::json;

use super::token::{TOKEN_KIND, look_up_accessor_id};
use super::{FORMAT, load_argument_text};
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl bootstrap",
        synopsis: "Create the bootstrap token",
        about: "Creates the bootstrap token, which has all permissions, and prints its secret.\n\n\
            Bootstrapping works only once. If all management tokens are lost, run this command to\n\
            get the reset index from its error message. Write that number to the file\n\
            acl-bootstrap-reset in the leader's data directory, then run the command again.\n\n\
            To choose the secret, a UUID, pass a FILE that contains it, or - for standard input.",
        arguments: "[options] [FILE]",
        http: RequestScope::Servers,
        flags: &[FORMAT],
        run: Some(bootstrap),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "acl set-agent-token",
        synopsis: "Set one of the agent's ACL tokens",
        about: "Sets a token that the agent itself uses. TYPE is one of:\n\n\
            \x20 default      for requests without a token, and when another token type is not set\n\
            \x20 agent        for registering the agent's node and for its internal reads\n\
            \x20 recovery     for the agent's own endpoints while no server is reachable (alias: master)\n\
            \x20 replication  for replicating keys and tokens from other datacenters\n\
            \x20 dns          for DNS queries\n\
            \x20 config_file_service_registration\n\
            \x20              for services and checks in configuration files that have no token\n\n\
            The token overrides the configured one until the configuration gets a new token of that type.\n\
            It survives a restart, unless acl.enable_token_persistence is false.",
        arguments: "[options] TYPE TOKEN",
        examples: &["acl set-agent-token default c4d0f8df-3aba-4ab6-a7a0-35b760dc29a1"],
        run: Some(set_agent_token),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "acl translate-rules",
        synopsis: "Translate legacy ACL rules",
        about: "Converts legacy ACL rules (Consul before 1.4) to the current syntax. Pass the rules\n\
            inline, as @FILE, or as - for standard input.",
        arguments: "[options] TRANSLATE",
        examples: &["acl translate-rules @rules.hcl"],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::bool(
                "token-accessor",
                "Treat the argument as the accessor ID of a legacy token, and translate that token's rules.",
            ),
            FlagSpec::bool(
                "token-secret",
                "Treat the argument as the secret ID of a legacy token, and translate that token's rules.",
            ),
        ],
        run: Some(translate_rules),
        ..COMMAND_DEFAULTS
    },
];

fn bootstrap(run: &mut Invocation) -> Result<(), Failure> {
    let mut call = Call::new("PUT", "/v1/acl/bootstrap");
    match run.args() {
        [] => {}
        [file] => {
            let secret = load_argument_text(&if file == "-" { file.clone() } else { format!("@{file}") }, "FILE")?;
            if secret.trim().is_empty() {
                return Err(Failure::new(format!("{file} is empty: it must contain the secret, a UUID")));
            }
            call = call.json(&json!({"BootstrapSecret": secret.trim()}));
        }
        more => return Err(crate::command::too_many_arguments_error(1, more.len())),
    }
    let made = run.client()?.fetch_json(call);
    let made = made.map_err(|error| Failure::new(format!("Failed ACL bootstrapping: {error}")))?;
    TOKEN_KIND.print(run, &made)
}

fn set_agent_token(run: &mut Invocation) -> Result<(), Failure> {
    let (kind, token) = match run.args() {
        [] => return Err(Failure::new("Error! Missing TYPE and TOKEN arguments")),
        [_] => return Err(Failure::new("Error! Missing TOKEN argument")),
        [kind, token] => (kind.clone(), token.clone()),
        more => return Err(Failure::new(format!("Error! Too many arguments (expected 2, got {})", more.len()))),
    };
    let path = match kind.as_str() {
        "master" | "recovery" => "agent_recovery",
        known @ ("default" | "agent" | "replication" | "dns" | "config_file_service_registration") => known,
        _ => return Err(Failure::new("Unknown token type")),
    };
    let body = json!({"Token": token}).to_string().into_bytes();
    let call = Call::new("PUT", format!("/v1/agent/token/{path}")).body(body);
    let failed = |error| Failure::new(format!("Failed to set ACL token {kind:?}: {error}"));
    run.client()?.send_expecting_200(call).map_err(failed)?;
    run.print_line(&format!("ACL token {kind:?} set successfully"));
    Ok(())
}

fn translate_rules(run: &mut Invocation) -> Result<(), Failure> {
    let [given] = run.args() else {
        return Err(Failure::new(match run.args().len() {
            0 => "Error! Missing TRANSLATE argument".to_owned(),
            more => format!("Error! Too many arguments (expected 1, got {more})"),
        }));
    };
    let said = load_argument_text(given, "TRANSLATE")?;
    let client = run.client()?;
    let call = if run.flags.bool("token-accessor") || run.flags.bool("token-secret") {
        let given = said.trim().to_owned();
        let id = match run.flags.bool("token-secret") {
            true => look_up_accessor_id(&client, &given)?,
            false => TOKEN_KIND.resolve_id_prefix(&client, &given).map_err(Failure::new)?,
        };
        let token = TOKEN_KIND.read(&client, &id)?;
        if json_field_text(&token, "Rules").is_empty() {
            return Err(Failure::new("Token is not a legacy token with rules"));
        }
        Call::new("GET", format!("/v1/acl/rules/translate/{id}"))
    } else {
        Call::new("POST", "/v1/acl/rules/translate").body(said.into_bytes())
    };
    let answer = client.send(call);
    let failed = |error| Failure::new(format!("Error translating rules: {error}"));
    let answer = answer.map_err(failed)?;
    if answer.status == 400 {
        let said = String::from_utf8_lossy(&answer.body).trim_end().to_owned();
        return Err(failed(said.strip_prefix("Bad request: ").map_or(said.clone(), str::to_owned)));
    }
    let translated = answer.ok().map_err(String::from).map_err(failed)?;
    run.print_line(&String::from_utf8_lossy(&translated.body));
    Ok(())
}
