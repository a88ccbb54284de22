//! `connect` and `connect ca`: the authority of the service mesh.

use agent_compat::goflag::FlagSpec;
use agent_http::message::json;
use serde_json::Value;

use super::text_of_file;
use crate::client::{Answer, Call};
use crate::command::{BASE, Command, Failure, GROUP, Invocation};
use crate::options::Http;
use crate::ordered::Ordered;

const PATH: &str = "/v1/connect/ca/configuration";

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "connect",
        synopsis: "Connect services through the mesh",
        about: "Services of the mesh prove to each other who they are.",
        examples: &["connect ca get-config"],
        ..GROUP
    },
    Command {
        name: "connect ca",
        synopsis: "Manage the authority of the mesh",
        about: "The authority signs the certificates of services.",
        examples: &["connect ca get-config", "connect ca set-config -config-file=ca.json"],
        ..GROUP
    },
    Command {
        name: "connect ca get-config",
        synopsis: "Show the settings of the authority",
        about: "Shows how the authority signs.",
        http: Http::Servers,
        run: Some(get),
        ..BASE
    },
    Command {
        name: "connect ca set-config",
        synopsis: "Change the settings of the authority, or its root",
        about: "Takes the settings from a file. With PrivateKey, and RootCert if there is one, the authority\nsigns with that root from then on; the one before stays trusted until its last certificate\nhas ended.",
        examples: &["connect ca set-config -config-file=ca.json"],
        http: Http::Servers,
        flags: &[
            FlagSpec::value("config-file", "value", "The file with the settings, as JSON."),
            FlagSpec::bool(
                "force-without-cross-signing",
                "Kept for compatibility: a root always vouches for the next.",
            ),
        ],
        run: Some(set),
        ..BASE
    },
];

fn get(run: &mut Invocation) -> Result<(), Failure> {
    let found = run.client()?.json(Call::new("GET", PATH));
    let mut found = found.map_err(|error| Failure::new(format!("Error querying CA configuration: {error}")))?;
    if let Value::Object(members) = &mut found {
        members.retain(|_, value| *value != false);
    }
    let order = ["Provider", "Config", "State", "CreateIndex", "ModifyIndex"];
    let text = String::from_utf8_lossy(&json::encode(&Ordered(&found, &order), true)).into_owned();
    for line in text.lines() {
        let rest = line.trim_start_matches("    ");
        run.line(&format!("{}{rest}", "\t".repeat((line.len() - rest.len()) / 4)));
    }
    Ok(())
}

fn set(run: &mut Invocation) -> Result<(), Failure> {
    let file = run.flags.last("config-file").unwrap_or_default().to_owned();
    if file.is_empty() {
        return Err(Failure::new("The -config-file flag is required"));
    }
    let text =
        text_of_file(&file).map_err(|error| Failure::new(format!("Error reading config file: {}", error.message)))?;
    let settings: Value =
        serde_json::from_str(&text).map_err(|error| Failure::new(format!("Error parsing config file: {error}")))?;
    let done = run.client()?.send(Call::new("PUT", PATH).body(settings.to_string().into_bytes())).and_then(Answer::ok);
    done.map_err(|error| Failure::new(format!("Error setting CA configuration: {error}")))?;
    run.line("Configuration updated!");
    Ok(())
}
