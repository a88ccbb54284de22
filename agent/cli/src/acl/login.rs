//! `login` and `logout`: a token for whom an auth method vouches, and its end.

use std::path::Path;

use agent_compat::go::io_error;
use agent_compat::goflag::FlagSpec;
use agent_runtime::durable_file::replace_secret;
use serde_json::{Map, Value, json};

use super::flag;
use crate::client::{Answer, Call};
use crate::command::{BASE, Command, Failure, Invocation, text};
use crate::options::Http;

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "login",
        synopsis: "Get a token for a proof of identity",
        about: "Shows a proof of identity to an auth method, and writes the secret of the token that it gives\ninto a file. End it with the command logout.",
        examples: &["login -method=ci -bearer-token-file=jwt -token-sink-file=consul.token"],
        http: Http::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::value("bearer-token-file", "string", "The file with the proof."),
            FlagSpec::pair("meta", "Something to say about the token.").repeated(),
            FlagSpec::value("method", "string", "The name of the auth method."),
            FlagSpec::value("token-sink-file", "string", "The file for the secret."),
            FlagSpec::value("type", "string", "The type of the auth method; it needs not be said."),
        ],
        run: Some(login),
        ..BASE
    },
    Command {
        name: "logout",
        synopsis: "End a token that login gave",
        about: "Deletes the token of the request, if the command login gave it.",
        examples: &["logout -token-file=consul.token"],
        http: Http::Servers,
        run: Some(logout),
        ..BASE
    },
];

fn login(run: &mut Invocation) -> Result<(), Failure> {
    let needed = ["method", "token-sink-file", "bearer-token-file"];
    if let Some(name) = needed.into_iter().find(|name| flag(run, name).is_empty()) {
        return Err(Failure::new(format!("Missing required '-{name}' flag")));
    }
    let file = flag(run, "bearer-token-file");
    let proof = std::fs::read(file).map_err(|error| Failure::new(format!("open {file}: {}", io_error(&error))))?;
    let proof = agent_compat::text::decode(&proof).map_err(|error| Failure::new(format!("{file}: {error}")))?;
    if proof.trim().is_empty() {
        return Err(Failure::new(format!("No bearer token found in {file}")));
    }
    let pairs = run.flags.all("meta").iter().filter_map(|pair| pair.split_once('='));
    let meta: Map<String, Value> = pairs.map(|(key, value)| (key.to_owned(), value.into())).collect();
    let body = json!({"AuthMethod": flag(run, "method"), "BearerToken": proof.trim(), "Meta": meta});
    let token = run.client()?.json(Call::new("POST", "/v1/acl/login").body(body.to_string().into_bytes()));
    let token = token.map_err(|error| Failure::new(format!("Error logging in: {error}")))?;
    let sink = flag(run, "token-sink-file");
    let written = replace_secret(&Path::new(".").join(sink), text(&token, "SecretID").as_bytes());
    written.map_err(|error| Failure::new(format!("Error writing token to file sink: {sink}: {}", io_error(&error))))
}

fn logout(run: &mut Invocation) -> Result<(), Failure> {
    run.no_args()?;
    let ended = run.client()?.send(Call::new("POST", "/v1/acl/logout")).and_then(Answer::ok);
    ended.map_err(|error| Failure::new(format!("Error destroying token: {error}"))).map(drop)
}
