//! `connect` and `connect ca`: manage the mesh CA.

use agent_compat::goflag::FlagSpec;
use agent_http::message::json;
use serde_json::Value;

use super::read_text_file;
use crate::client::Call;
use crate::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use crate::options::RequestScope;
use crate::ordered_json::OrderedJson;

const CA_CONFIGURATION_PATH: &str = "/v1/connect/ca/configuration";

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "connect",
        synopsis: "Manage the service mesh",
        about: "Manages the service mesh, in which services authenticate each other with mTLS.",
        examples: &["connect ca get-config"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "connect ca",
        synopsis: "Manage the mesh certificate authority (CA)",
        about: "Manages the CA that signs the leaf certificates of services.",
        examples: &["connect ca get-config", "connect ca set-config -config-file=ca.json"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "connect ca get-config",
        synopsis: "Show the CA configuration",
        about: "Shows the configuration of the mesh CA as JSON.",
        http: RequestScope::Servers,
        flags: &[FORMAT],
        run: Some(get_ca_config),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "connect ca set-config",
        synopsis: "Update the CA configuration or rotate the root",
        about: "Updates the CA configuration from a file. To rotate the root CA, set a new PrivateKey\n\
            and, optionally, a RootCert. The previous root stays trusted until all leaf\n\
            certificates that it signed have expired.",
        examples: &["connect ca set-config -config-file=ca.json"],
        http: RequestScope::Servers,
        flags: &[
            FlagSpec::value("config-file", "value", "JSON file with the CA configuration."),
            FlagSpec::bool(
                "force-without-cross-signing",
                "Ignored: lictor always cross-signs the new root CA with the old one.",
            ),
        ],
        run: Some(set_ca_config),
        ..COMMAND_DEFAULTS
    },
];

fn get_ca_config(run: &mut Invocation) -> Result<(), Failure> {
    // Both formats are JSON.
    run.wants_json()?;
    let found = run.client()?.fetch_json(Call::new("GET", CA_CONFIGURATION_PATH));
    let mut found = found.map_err(|error| Failure::new(format!("Error querying CA configuration: {error}")))?;
    if let Value::Object(members) = &mut found {
        members.retain(|_, value| *value != false);
    }
    let order = ["Provider", "Config", "State", "CreateIndex", "ModifyIndex"];
    let text = String::from_utf8_lossy(&json::encode(&OrderedJson(&found, &order), true)).into_owned();
    for line in text.lines() {
        let rest = line.trim_start_matches("    ");
        run.print_line(&format!("{}{rest}", "\t".repeat((line.len() - rest.len()) / 4)));
    }
    Ok(())
}

fn set_ca_config(run: &mut Invocation) -> Result<(), Failure> {
    let file = run.flags.last("config-file").unwrap_or_default().to_owned();
    if file.is_empty() {
        return Err(Failure::new("The -config-file flag is required"));
    }
    let text =
        read_text_file(&file).map_err(|error| Failure::new(format!("Error reading config file: {}", error.message)))?;
    let settings: Value =
        serde_json::from_str(&text).map_err(|error| Failure::new(format!("Error parsing config file: {error}")))?;
    let done = run
        .client()?
        .send_expecting_200(Call::new("PUT", CA_CONFIGURATION_PATH).body(settings.to_string().into_bytes()));
    done.map_err(|error| Failure::new(format!("Error setting CA configuration: {error}")))?;
    run.print_line("Configuration updated!");
    Ok(())
}
