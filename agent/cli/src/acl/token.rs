//! `acl token`: who may do something.

use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::{ANONYMOUS_ID, members};
use agent_core::state::tables::Collection;
use serde_json::{Value, json};

use super::show::{Kind, Lines, Shown};
use super::{
    DESCRIPTION, FORMAT, ID, LINKS, META, NODE_IDENTITY, POLICY_ID, POLICY_NAME, SERVICE_IDENTITY, TEMPLATED_POLICY,
    VAR, add_links, flag, links, take,
};
use crate::client::{Call, Client};
use crate::command::{BASE, Command, Failure, Invocation, text};
use crate::options::Http;

pub(super) const TOKEN: Kind = Kind {
    name: "token",
    short: "token",
    one: "/v1/acl/token",
    all: "/v1/acl/tokens",
    id: "AccessorID",
    order: members(Collection::AclToken),
    lines,
    complete: |token, listed| {
        if listed && token["Legacy"].is_null() {
            token["Legacy"] = false.into();
        }
    },
    has_space: true,
};

const ROLE_ID: FlagSpec = FlagSpec::value("role-id", "value", "The id of a role, or its beginning.").repeated();
const ROLE_NAME: FlagSpec = FlagSpec::value("role-name", "value", "The name of a role.").repeated();
const TOKEN_COMMAND: Command = Command { http: Http::Servers, namespaced: true, ..BASE };

pub(super) const COMMANDS: &[Command] = &[
    Command {
        name: "acl token create",
        synopsis: "Create a token",
        about: "Creates a token, and shows its secret.",
        examples: &["acl token create -description='the shop' -policy-name=web -service-identity=db"],
        flags: &[
            FlagSpec::value("accessor", "string", "The accessor id. The default is a new one."),
            DESCRIPTION,
            FlagSpec::value("expires-ttl", "duration", "How long it is good for: one minute to 24 hours."),
            FORMAT,
            FlagSpec::bool("local", "The token is for this data centre alone."),
            META,
            NODE_IDENTITY,
            POLICY_ID,
            POLICY_NAME,
            ROLE_ID,
            ROLE_NAME,
            FlagSpec::value("secret", "string", "The secret, a UUID. The default is a new one."),
            SERVICE_IDENTITY,
            TEMPLATED_POLICY,
            VAR,
        ],
        run: Some(create),
        ..TOKEN_COMMAND
    },
    Command {
        name: "acl token update",
        synopsis: "Change a token",
        about: "Changes a token. What it links to is replaced by what is given, unless that is to be merged.",
        examples: &["acl token update -id=986193 -merge-policies -policy-name=db"],
        flags: &[
            DESCRIPTION,
            FORMAT,
            ID,
            FlagSpec::bool("merge-node-identities", "Keep the node identities that it has."),
            FlagSpec::bool("merge-policies", "Keep the policies that it has."),
            FlagSpec::bool("merge-roles", "Keep the roles that it has."),
            FlagSpec::bool("merge-service-identities", "Keep the service identities that it has."),
            FlagSpec::bool("merge-templated-policies", "Keep the templated policies that it has."),
            META,
            NODE_IDENTITY,
            POLICY_ID,
            POLICY_NAME,
            ROLE_ID,
            ROLE_NAME,
            SERVICE_IDENTITY,
            TEMPLATED_POLICY,
            VAR,
            FlagSpec::bool("upgrade-legacy", "Replace the rules of a token of the first ACL system by policies."),
        ],
        run: Some(update),
        ..TOKEN_COMMAND
    },
    Command {
        name: "acl token clone",
        synopsis: "Copy a token",
        about: "Creates a token that may do the same as another one.",
        flags: &[DESCRIPTION, FORMAT, ID, META],
        run: Some(clone),
        ..TOKEN_COMMAND
    },
    Command {
        name: "acl token read",
        synopsis: "Show a token",
        about: "Shows a token, by its accessor id or the one of the request.",
        flags: &[FORMAT, ID, META, FlagSpec::bool("self", "Show the token that the request is made with.")],
        run: Some(read),
        ..TOKEN_COMMAND
    },
    Command {
        name: "acl token list",
        synopsis: "List the tokens",
        about: "Lists all tokens, without their secrets.",
        flags: &[FORMAT, META],
        run: Some(|run| TOKEN.list(run, Call::new("GET", TOKEN.all))),
        ..TOKEN_COMMAND
    },
    Command {
        name: "acl token delete",
        synopsis: "Delete a token",
        about: "Deletes a token. Whoever has its secret may do nothing more at once.",
        flags: &[ID],
        run: Some(delete),
        ..TOKEN_COMMAND
    },
];

/// A time of the API as Go prints one.
fn time(record: &Value, member: &str) -> String {
    let written = text(record, member);
    match written.strip_suffix('Z') {
        Some(time) => format!("{} +0000 UTC", time.replace('T', " ")),
        None => written,
    }
}

fn lines(token: &Value, shown: Shown) -> String {
    let mut lines = Lines::new("", 18);
    lines.row("AccessorID", &text(token, "AccessorID"));
    if !shown.listed {
        lines.row("SecretID", &text(token, "SecretID"));
    }
    lines.row("Description", &text(token, "Description"));
    lines.row("Local", &text(token, "Local"));
    lines.optional("Auth Method", &text(token, "AuthMethod"));
    lines.row("Create Time", &time(token, "CreateTime"));
    lines.optional("Expiration Time", &time(token, "ExpirationTime"));
    if shown.listed {
        lines.row("Legacy", &text(token, "Legacy"));
    }
    if shown.meta {
        lines.meta(token);
    }
    lines.links(token);
    let rules = text(token, "Rules");
    if !rules.is_empty() {
        lines.text.push_str(&format!("Rules:\n{rules}\n"));
    }
    if shown.listed {
        lines.text.push('\n');
    }
    lines.text
}

/// The accessor of the token with a secret.
pub(super) fn accessor_of(client: &Client, secret: &str) -> Result<String, Failure> {
    let found = client.json(Call::new("GET", "/v1/acl/token/self").with("token", secret));
    let found = found.map_err(|error| Failure::new(format!("Error reading the token with that secret: {error}")))?;
    Ok(text(&found, "AccessorID"))
}

/// The id that `-id` says, which may be a word for the anonymous token.
fn chosen(run: &Invocation, client: &Client) -> Result<String, Failure> {
    match flag(run, "id") {
        "anonymous" => Ok(ANONYMOUS_ID.to_owned()),
        _ => TOKEN.chosen(run, client),
    }
}

fn create(run: &mut Invocation) -> Result<(), Failure> {
    let client = run.client()?;
    let links = links(run, &client)?;
    if links.is_empty() {
        return Err(Failure::new(
            "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id, -service-identity, or -node-identity at least once",
        ));
    }
    let mut body = Value::Object(links);
    body["Local"] = run.flags.bool("local").into();
    let flags = [
        ("accessor", "AccessorID"),
        ("secret", "SecretID"),
        ("description", "Description"),
        ("expires-ttl", "ExpirationTTL"),
    ];
    take(run, &mut body, &flags);
    TOKEN.write(run, &client, "", &body)
}

fn update(run: &mut Invocation) -> Result<(), Failure> {
    if flag(run, "id").is_empty() {
        return Err(Failure::new("Cannot update a token without specifying the -id parameter"));
    }
    let client = run.client()?;
    let id = chosen(run, &client)?;
    let links = links(run, &client)?;
    let known = TOKEN.read(&client, &id)?;
    if !text(&known, "Rules").is_empty() && !run.flags.bool("upgrade-legacy") {
        return Err(Failure::new("This token has rules of the first ACL system: replace them with -upgrade-legacy"));
    }
    let mut body = json!({});
    for member in ["AccessorID", "SecretID", "Description", "Local", "AuthMethod", "ExpirationTime"] {
        if !known[member].is_null() {
            body[member] = known[member].clone();
        }
    }
    take(run, &mut body, &[("description", "Description")]);
    let merges = [
        "merge-policies",
        "merge-roles",
        "merge-service-identities",
        "merge-node-identities",
        "merge-templated-policies",
    ];
    for (member, merge) in LINKS.into_iter().zip(merges) {
        if run.flags.bool(merge) {
            body[member] = known[member].clone();
        }
        add_links(&mut body, member, links.get(member));
    }
    TOKEN.write(run, &client, &id, &body)
}

fn clone(run: &mut Invocation) -> Result<(), Failure> {
    if flag(run, "id").is_empty() {
        return Err(Failure::new("Cannot update a token without specifying the -id parameter"));
    }
    let client = run.client()?;
    let id = chosen(run, &client)?;
    let mut body = json!({});
    take(run, &mut body, &[("description", "Description")]);
    let call = Call::new("PUT", format!("{}/{id}/clone", TOKEN.one)).body(body.to_string().into_bytes());
    let cloned = client.json(call).map_err(|error| Failure::new(format!("Error cloning token: {error}")))?;
    TOKEN.print(run, &cloned)
}

fn read(run: &mut Invocation) -> Result<(), Failure> {
    let is_own = run.flags.bool("self");
    if !is_own && flag(run, "id").is_empty() {
        return Err(Failure::new("Must specify the -id parameter"));
    }
    let client = run.client()?;
    let id = if is_own { "self".to_owned() } else { chosen(run, &client)? };
    let token = TOKEN.read(&client, &id)?;
    TOKEN.print(run, &token)
}

fn delete(run: &mut Invocation) -> Result<(), Failure> {
    if flag(run, "id").is_empty() {
        return Err(Failure::new("Must specify the -id parameter"));
    }
    let client = run.client()?;
    let id = chosen(run, &client)?;
    TOKEN.delete(run, &client, &id)
}
