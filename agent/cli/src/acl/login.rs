//! `login` and `logout`: obtain an ACL token from an auth method, and delete it.

use std::path::Path;

use agent_compat::go::format_io_error;
use agent_compat::goflag::FlagSpec;
use agent_runtime::durable_file::replace_secret;
use serde_json::{Map, Value, json};

use super::flag_value_or_empty;
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::input;
use crate::options::RequestScope;

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "login",
        synopsis: "Log in with an auth method",
        about: "Exchanges a bearer token for an ACL token through an auth method, and writes the ACL\n\
            token's secret to a file. Use the logout command to delete the token.",
        examples: &["login -method=ci -bearer-token-file=jwt -token-sink-file=consul.token"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("bearer-token-file", "string", "File that contains the bearer token."),
            FlagSpec::pair("meta", "Metadata for the new token, as key=value.").repeated(),
            FlagSpec::value("method", "string", "The name of the auth method."),
            FlagSpec::value("token-sink-file", "string", "File to write the new token's secret to."),
            FlagSpec::value("type", "string", "Type of the auth method. Optional."),
        ],
        run: Some(login),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "logout",
        synopsis: "Delete a token created by login",
        about: "Deletes the ACL token that you run this command with. Works only for tokens created by login.",
        examples: &["logout -token-file=consul.token"],
        http: RequestScope::Servers,
        run: Some(logout),
        ..COMMAND_DEFAULTS
    },
];

fn login(run: &mut Invocation) -> Result<(), Failure> {
    let needed = ["method", "token-sink-file", "bearer-token-file"];
    if let Some(name) = needed.into_iter().find(|name| flag_value_or_empty(run, name).is_empty()) {
        return Err(Failure::new(format!("Missing required '-{name}' flag")));
    }
    let file = flag_value_or_empty(run, "bearer-token-file");
    let proof = input::read_file(file, input::TEXT_BYTES_MAX)
        .map_err(|error| Failure::new(format!("open {file}: {}", format_io_error(&error))))?;
    let proof = agent_compat::text::decode(&proof).map_err(|error| Failure::new(format!("{file}: {error}")))?;
    if proof.trim().is_empty() {
        return Err(Failure::new(format!("No bearer token found in {file}")));
    }
    let pairs = run.flags.all("meta").iter().filter_map(|pair| pair.split_once('='));
    let meta: Map<String, Value> = pairs.map(|(key, value)| (key.to_owned(), value.into())).collect();
    let body = json!({"AuthMethod": flag_value_or_empty(run, "method"), "BearerToken": proof.trim(), "Meta": meta});
    let token = run.client()?.fetch_json(Call::new("POST", "/v1/acl/login").body(body.to_string().into_bytes()));
    let token = token.map_err(|error| Failure::new(format!("Error logging in: {error}")))?;
    let sink = flag_value_or_empty(run, "token-sink-file");
    let written = replace_secret(&Path::new(".").join(sink), json_field_text(&token, "SecretID").as_bytes());
    written
        .map_err(|error| Failure::new(format!("Error writing token to file sink: {sink}: {}", format_io_error(&error))))
}

fn logout(run: &mut Invocation) -> Result<(), Failure> {
    run.reject_positional_args()?;
    let ended = run.client()?.send_expecting_200(Call::new("POST", "/v1/acl/logout"));
    ended.map_err(|error| Failure::new(format!("Error destroying token: {error}"))).map(drop)
}
