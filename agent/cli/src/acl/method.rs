//! `acl auth-method`: manages the methods that authenticate logins.

use agent_compat::go::escape_path;
use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::api_field_names;
use agent_core::state::tables::Collection;
use serde_json::{Value, json};

use super::show::{LabeledTextBuilder, RecordKind, Verbosity};
use super::{
    DESCRIPTION, FORMAT, META, NO_MERGE, copy_flags_to_body, flag_value_or_empty, load_flag_value, missing_flag_error,
};
use crate::client::{Call, Client};
use crate::command::{COMMAND_DEFAULTS, Command, Failure, Invocation, json_field_text};
use crate::options::RequestScope;

const AUTH_METHOD_KIND: RecordKind = RecordKind {
    name: "auth method",
    short_name: "auth method",
    one: "/v1/acl/auth-method",
    all: "/v1/acl/auth-methods",
    id: "Name",
    order: api_field_names(Collection::AuthMethod),
    lines: format_auth_method,
    add_missing_fields: |_, _| {},
    has_space: false,
};

const NAME: FlagSpec = FlagSpec::value("name", "string", "The name of the auth method.");
const CONFIG: FlagSpec = FlagSpec::value(
    "config",
    "string",
    "JSON configuration of the auth method. Pass the JSON itself, @FILE, or - for standard input.",
);
const DISPLAY_NAME: FlagSpec = FlagSpec::value("display-name", "string", "Display name of the auth method.");
const MAX_TOKEN_TTL: FlagSpec =
    FlagSpec::value("max-token-ttl", "duration", "Lifetime of the tokens that the method issues, from 1m to 24h.");
const TOKEN_LOCALITY: FlagSpec =
    FlagSpec::value("token-locality", "string", "Scope of the issued tokens: local (default) or global.");
const KUBERNETES_HOST: FlagSpec = FlagSpec::value("kubernetes-host", "string", "Address of the Kubernetes API server.");
const KUBERNETES_CA_CERT: FlagSpec = FlagSpec::value(
    "kubernetes-ca-cert",
    "string",
    "CA certificate of the Kubernetes API server, in PEM format. Pass the certificate itself or @FILE.",
);
const KUBERNETES_JWT: FlagSpec = FlagSpec::value(
    "kubernetes-service-account-jwt",
    "string",
    "Service account token with which the servers call the Kubernetes API. Pass the token itself or @FILE.",
);
const AUTH_METHOD_COMMAND_DEFAULTS: Command =
    Command { http: RequestScope::Servers, namespaced: true, ..COMMAND_DEFAULTS };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl auth-method create",
        synopsis: "Create an auth method",
        about: "Creates an auth method that lets clients log in with a JSON Web Token (JWT) or a Kubernetes\n\
            service account token.",
        examples: &["acl auth-method create -name=ci -type=jwt -config=@ci.json"],
        flags: &[
            CONFIG,
            DESCRIPTION,
            DISPLAY_NAME,
            FORMAT,
            KUBERNETES_CA_CERT,
            KUBERNETES_HOST,
            KUBERNETES_JWT,
            MAX_TOKEN_TTL,
            META,
            NAME,
            TOKEN_LOCALITY,
            FlagSpec::value("type", "string", "Type of the auth method: jwt or kubernetes."),
        ],
        run: Some(create),
        ..AUTH_METHOD_COMMAND_DEFAULTS
    },
    Command {
        name: "acl auth-method update",
        synopsis: "Update an auth method",
        about: "Updates the specified fields of an auth method and keeps the others.",
        flags: &[
            CONFIG,
            DESCRIPTION,
            DISPLAY_NAME,
            FORMAT,
            KUBERNETES_CA_CERT,
            KUBERNETES_HOST,
            KUBERNETES_JWT,
            MAX_TOKEN_TTL,
            META,
            NAME,
            NO_MERGE,
            TOKEN_LOCALITY,
        ],
        run: Some(update),
        ..AUTH_METHOD_COMMAND_DEFAULTS
    },
    Command {
        name: "acl auth-method read",
        synopsis: "Show an auth method",
        about: "Shows an auth method with its settings.",
        flags: &[FORMAT, META, NAME],
        run: Some(read),
        ..AUTH_METHOD_COMMAND_DEFAULTS
    },
    Command {
        name: "acl auth-method list",
        synopsis: "List the auth methods",
        about: "Lists all auth methods, without their settings.",
        flags: &[FORMAT, META],
        run: Some(|run| AUTH_METHOD_KIND.list(run, Call::new("GET", AUTH_METHOD_KIND.all))),
        ..AUTH_METHOD_COMMAND_DEFAULTS
    },
    Command {
        name: "acl auth-method delete",
        synopsis: "Delete an auth method",
        about: "Deletes an auth method, its binding rules and the tokens that it issued.",
        flags: &[NAME],
        run: Some(delete),
        ..AUTH_METHOD_COMMAND_DEFAULTS
    },
];

fn format_auth_method(method: &Value, shown: Verbosity) -> String {
    let mut lines = if shown.listed { LabeledTextBuilder::new("   ", 14) } else { LabeledTextBuilder::new("", 15) };
    match shown.listed {
        true => lines.text = format!("{}:\n", json_field_text(method, "Name")),
        false => lines.append_row("Name", &json_field_text(method, "Name")),
    }
    lines.append_row("Type", &json_field_text(method, "Type"));
    lines.append_row_if_nonempty("DisplayName", &json_field_text(method, "DisplayName"));
    lines.append_row("Description", &json_field_text(method, "Description"));
    lines.append_row_if_nonempty("MaxTokenTTL", &json_field_text(method, "MaxTokenTTL"));
    lines.append_row_if_nonempty("TokenLocality", &json_field_text(method, "TokenLocality"));
    if shown.meta {
        lines.append_hash_and_indexes(method);
    }
    if !shown.listed {
        let config = serde_json::to_string_pretty(&method["Config"]).unwrap_or_default();
        lines.text.push_str(&format!("Config:\n{config}\n"));
    }
    lines.text
}

fn copy_method_flags_to_body(run: &Invocation, body: &mut Value) -> Result<(), Failure> {
    let flags = [
        ("name", "Name"),
        ("type", "Type"),
        ("description", "Description"),
        ("display-name", "DisplayName"),
        ("max-token-ttl", "MaxTokenTTL"),
        ("token-locality", "TokenLocality"),
    ];
    copy_flags_to_body(run, body, &flags);
    if run.flags.is_set("config") {
        let read = serde_json::from_str(&load_flag_value(run, "config")?);
        body["Config"] =
            read.map_err(|error| Failure::new(format!("Error parsing JSON for auth method config: {error}")))?;
    }
    copy_kubernetes_flags_to_body(run, body)
}

fn copy_kubernetes_flags_to_body(run: &Invocation, body: &mut Value) -> Result<(), Failure> {
    let flags = [
        ("kubernetes-host", "Host"),
        ("kubernetes-ca-cert", "CACert"),
        ("kubernetes-service-account-jwt", "ServiceAccountJWT"),
    ];
    for (name, setting) in flags.into_iter().filter(|(name, _)| run.flags.is_set(name)) {
        if run.flags.is_set("config") {
            return Err(Failure::new(format!(
                "Cannot use '-{name}' with '-config': set {setting} in the JSON instead"
            )));
        }
        if body["Type"] != "kubernetes" {
            return Err(Failure::new(format!("The '-{name}' flag requires an auth method of type kubernetes")));
        }
        body["Config"][setting] = load_flag_value(run, name)?.into();
    }
    Ok(())
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    if let Some(name) = ["name", "type"].into_iter().find(|name| flag_value_or_empty(run, name).is_empty()) {
        return Err(missing_flag_error(run, name));
    }
    let client = run.client()?;
    let mut body = json!({});
    copy_method_flags_to_body(run, &mut body)?;
    AUTH_METHOD_KIND.write(run, &client, "", &body)
}

/// Reads the auth method that `-name` selects.
fn read_selected_method(run: &Invocation, client: &Client) -> Result<(String, Value), Failure> {
    let name = flag_value_or_empty(run, "name");
    if name.is_empty() {
        return Err(Failure::new("Must specify the -name parameter"));
    }
    let failed = |error| Failure::new(format!("Error reading auth method {name:?}: {error}"));
    let path = escape_path(name);
    let answer = client.send(Call::new("GET", format!("{}/{path}", AUTH_METHOD_KIND.one))).map_err(failed)?;
    if answer.status == 404 {
        return Err(Failure::new(format!("Auth method not found with name {name:?}")));
    }
    Ok((path, answer.json::<Value>().map_err(String::from).map_err(failed)?))
}

fn update(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let (path, known) = read_selected_method(run, &client)?;
    let mut body = match run.flags.bool("no-merge") {
        true => json!({"Type": known["Type"]}),
        false => known,
    };
    copy_method_flags_to_body(run, &mut body)?;
    AUTH_METHOD_KIND.write(run, &client, &path, &body)
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let (_, method) = read_selected_method(run, &client)?;
    AUTH_METHOD_KIND.print(run, &method)
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    let name = flag_value_or_empty(run, "name").to_owned();
    if name.is_empty() {
        return Err(Failure::new("Must specify the -name parameter"));
    }
    let client = run.client()?;
    AUTH_METHOD_KIND.delete(run, &client, &name)
}
