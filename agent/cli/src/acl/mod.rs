//! `acl`, `login` and `logout`: manage tokens, policies, roles, auth methods and binding rules.
//!
//! A [`RecordKind`] describes how records of one type are named, looked up and printed. Each record type is implemented
//! in its own source file. Flags, output and exit codes match Consul's.

mod binding_rule;
mod expanded_token;
mod login;
mod method;
mod policy;
mod role;
mod setup_commands;
mod show;
mod templated_policy;
mod token;

use agent_compat::goflag::FlagSpec;
use agent_core::acl::record::{READ_ONLY_POLICY_ID, built_in_policy_id};
use serde_json::{Map, Value, json};

use super::client::{Call, Client};
use super::command::{COMMAND_GROUP_DEFAULTS, Command, Failure, Invocation, json_array_items, json_field_text};
use super::kv::load_argument_data;
use crate::input;
use show::RecordKind;

/// This module's entries in the command table.
pub const COMMANDS: &[&[Command]] = &[
    GROUP_COMMANDS,
    setup_commands::COMMANDS,
    token::COMMANDS,
    policy::COMMANDS,
    role::COMMANDS,
    method::COMMANDS,
    binding_rule::COMMANDS,
    templated_policy::COMMANDS,
    login::COMMANDS,
];

const GROUP_COMMANDS: &[Command] = &[
    Command {
        name: "acl",
        synopsis: "Manage ACLs",
        about: "Manages ACL tokens, policies, roles, auth methods and binding rules.",
        examples: &[
            "acl bootstrap",
            "acl policy create -name=web -rules=@web.hcl",
            "acl token create -policy-name=web",
        ],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl token",
        synopsis: "Manage tokens",
        about: "Manages ACL tokens. A token grants the permissions of its policies, roles and identities.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl policy",
        synopsis: "Manage policies",
        about: "Manages ACL policies. A policy is a named set of rules.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl role",
        synopsis: "Manage roles",
        about: "Manages ACL roles. A role is a set of policies and identities that tokens can share.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl auth-method",
        synopsis: "Manage auth methods",
        about: "Manages auth methods, which exchange external credentials for ACL tokens.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl binding-rule",
        synopsis: "Manage binding rules",
        about: "Manages binding rules, which determine the permissions that a login receives.",
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "acl templated-policy",
        synopsis: "Show templated policies",
        about: "Shows templated policies: built-in rules for common use cases.",
        ..COMMAND_GROUP_DEFAULTS
    },
];

const FORMAT: FlagSpec = FlagSpec::value("format", "string", "Output format: pretty or json.");
const META: FlagSpec = FlagSpec::bool("meta", "Also show each record's content hash, create index and modify index.");
const ID: FlagSpec = FlagSpec::value("id", "string", "The ID, or a unique prefix of it.");
const DESCRIPTION: FlagSpec = FlagSpec::value("description", "string", "A human-readable description.");
const NO_MERGE: FlagSpec = FlagSpec::bool(
    "no-merge",
    "Clear every field that you do not specify. By default, those fields keep their values.",
);
const POLICY_ID: FlagSpec =
    FlagSpec::value("policy-id", "value", "The ID of a policy, or a unique prefix of it.").repeated();
const POLICY_NAME: FlagSpec = FlagSpec::value("policy-name", "value", "The name of a policy.").repeated();
const SERVICE_IDENTITY: FlagSpec = FlagSpec::value(
    "service-identity",
    "value",
    "Service identity to grant, as NAME. Use NAME:DC1,DC2 to limit it to those datacenters.",
)
.repeated();
const NODE_IDENTITY: FlagSpec =
    FlagSpec::value("node-identity", "value", "Node identity to grant, as NAME:DATACENTER.").repeated();

const TEMPLATED_POLICY: FlagSpec =
    FlagSpec::value("templated-policy", "string", "Name of a templated policy; see `acl templated-policy list`.");
const VAR: FlagSpec =
    FlagSpec::value("var", "value", "A variable for -templated-policy as NAME:VALUE, such as name:web.").repeated();

/// Parses the `-var` flags.
fn parse_var_flags(run: &Invocation) -> Result<Value, Failure> {
    let mut variables = Map::new();
    for given in run.flags.all("var") {
        let pair = given.split_once([':', '=']).filter(|(name, _)| name.eq_ignore_ascii_case("name"));
        let (_, value) = pair.ok_or_else(|| Failure::new(format!("Malformed -var {given:?}: expected name:VALUE")))?;
        variables.insert("Name".to_owned(), value.into());
    }
    Ok(variables.into())
}

/// The value of a flag; empty when it is not given.
fn flag_value_or_empty<'a>(run: &'a Invocation, name: &str) -> &'a str {
    run.flags.last(name).unwrap_or_default()
}

/// Returns a flag's value, reading it from a file for `@FILE` or from standard input for `-`.
fn load_flag_value(run: &Invocation, name: &str) -> Result<String, Failure> {
    load_argument_text(flag_value_or_empty(run, name), &format!("-{name}"))
}

/// Returns an argument's value as text. Reads the value from a file for `@FILE`, or from standard input for `-`. `what`
/// is the argument's name in error messages.
pub(crate) fn load_argument_text(argument: &str, what: &str) -> Result<String, Failure> {
    let data = load_argument_data(argument, input::TEXT_BYTES_MAX)?;
    let text = agent_compat::text::decode(&data).map_err(|error| Failure::new(format!("{what}: {error}")))?;
    Ok(text.into_owned())
}

fn missing_flag_error(run: &Invocation, name: &str) -> Failure {
    Failure::new(format!("Missing required '-{name}' flag\n{}", run.help))
}

/// Copies the values of the flags that are set into the fields of a request body.
fn copy_flags_to_body(run: &Invocation, body: &mut Value, flags: &[(&str, &str)]) {
    for (name, member) in flags {
        if run.flags.is_set(name) {
            body[*member] = flag_value_or_empty(run, name).into();
        }
    }
}

impl RecordKind {
    /// Resolves an ID prefix to the full ID.
    fn resolve_id_prefix(&self, client: &Client, prefix: &str) -> Result<String, String> {
        if prefix.is_empty() {
            return Err(format!("the {} ID is empty", self.name));
        }
        if prefix.len() == 36 {
            return Ok(prefix.to_owned());
        }
        if let Some(id) = built_in_policy_id(prefix).filter(|_| self.name == "policy") {
            return Ok(id.to_owned());
        }
        let all = client.fetch_json(Call::new("GET", self.all))?;
        // The IDs of both built-in policies start with zeros. Skip the read-only policy, so that a prefix of zeros
        // unambiguously selects the `global-management` policy.
        let is_candidate = |id: &String| id.starts_with(prefix) && (self.name != "policy" || id != READ_ONLY_POLICY_ID);
        let mut found = json_array_items(&all).iter().map(|one| json_field_text(one, self.id)).filter(is_candidate);
        match (found.next(), found.next()) {
            (Some(id), None) => Ok(id),
            (Some(_), Some(_)) => Err(format!("Partial {} ID is not unique: use a longer prefix", self.name)),
            (None, _) => Err(format!("No such {} ID with prefix: {prefix}", self.short_name)),
        }
    }

    /// Returns the ID of the record selected by `-id` or `-name`.
    fn selected_id(&self, run: &Invocation, client: &Client) -> Result<String, Failure> {
        let found = match (flag_value_or_empty(run, "id"), flag_value_or_empty(run, "name")) {
            ("", name) => {
                let all = client.fetch_json(Call::new("GET", self.all));
                all.and_then(|all| {
                    let one = json_array_items(&all).iter().find(|one| json_field_text(one, "Name") == name);
                    one.map(|one| json_field_text(one, "ID"))
                        .ok_or_else(|| format!("No such {} with name {name}", self.name))
                })
            }
            (id, _) => self.resolve_id_prefix(client, id),
        };
        found.map_err(|error| Failure::new(format!("Error determining {} ID: {error}", self.name)))
    }

    /// Reads a record by ID.
    fn read(&self, client: &Client, id: &str) -> Result<Value, Failure> {
        let read = client.fetch_json(Call::new("GET", format!("{}/{id}", self.one)));
        read.map_err(|error| Failure::new(format!("Error reading {} {id:?}: {error}", self.name)))
    }

    /// Creates or updates a record, and prints the result.
    fn write(&self, run: &mut Invocation, client: &Client, id: &str, body: &Value) -> Result<(), Failure> {
        let (path, failed) = match id {
            "" => (self.one.to_owned(), format!("Failed to create new {}", self.name)),
            id => (format!("{}/{id}", self.one), format!("Error updating {} {id:?}", self.name)),
        };
        let written = client.fetch_json(Call::new("PUT", path).body(body.to_string().into_bytes()));
        let written = written.map_err(|error| Failure::new(format!("{failed}: {error}")))?;
        self.print(run, &written)
    }

    fn delete(&self, run: &mut Invocation, client: &Client, id: &str) -> Result<(), Failure> {
        let deleted = client.send_expecting_200(Call::new("DELETE", format!("{}/{id}", self.one)));
        deleted.map_err(|error| Failure::new(format!("Error deleting {} {id:?}: {error}", self.name)))?;
        let mut title = self.name.to_owned();
        title[..1].make_ascii_uppercase();
        run.print_line(&format!("{title} {id:?} deleted successfully"));
        Ok(())
    }

    /// Prints the records that `call` returns.
    fn list(&self, run: &mut Invocation, call: Call) -> Result<(), Failure> {
        let all = run.client()?.fetch_json(call);
        let all = all.map_err(|error| Failure::new(format!("Failed to retrieve the {} list: {error}", self.name)))?;
        self.print_all(run, &all)
    }
}

/// Returns the policies, roles and identities named by flags, as request body fields. Omits empty fields.
fn parse_permission_flags(run: &Invocation, client: &Client) -> Result<Map<String, Value>, Failure> {
    parse_permission_flags_with_prefix(run, client, "")
}

/// Like [`parse_permission_flags`], but reads the flags whose names start with the prefix `family`. For example,
/// `append-` selects `-append-policy-name` instead of `-policy-name`.
fn parse_permission_flags_with_prefix(
    run: &Invocation,
    client: &Client,
    family: &str,
) -> Result<Map<String, Value>, Failure> {
    let mut found = Map::new();
    let mut add = |member: &str, link: Value| match found.entry(member).or_insert_with(|| json!([])) {
        Value::Array(links) if !links.contains(&link) => links.push(link),
        _ => {}
    };
    for (kind, member) in [(&policy::POLICY_KIND, "Policies"), (&role::ROLE_KIND, "Roles")] {
        for name in run.flags.all(&format!("{family}{}-name", kind.name)) {
            add(member, json!({"Name": name}));
        }
        for prefix in run.flags.all(&format!("{family}{}-id", kind.name)) {
            let id = kind
                .resolve_id_prefix(client, prefix)
                .map_err(|error| Failure::new(format!("Error resolving {} ID {prefix}: {error}", kind.name)))?;
            add(member, json!({"ID": id}));
        }
    }
    for given in run.flags.all(&format!("{family}service-identity")) {
        add(
            "ServiceIdentities",
            match given.split_once(':') {
                None => json!({"ServiceName": given}),
                Some((name, datacenters)) => {
                    json!({"ServiceName": name, "Datacenters": datacenters.split(',').collect::<Vec<_>>()})
                }
            },
        );
    }
    if let Some(template) = run.flags.last(&format!("{family}templated-policy")) {
        add("TemplatedPolicies", json!({"TemplateName": template, "TemplateVariables": parse_var_flags(run)?}));
    }
    for given in run.flags.all(&format!("{family}node-identity")) {
        let malformed = || Failure::new(format!("Malformed -node-identity argument: {given:?}"));
        let (name, datacenter) = given.split_once(':').ok_or_else(malformed)?;
        add("NodeIdentities", json!({"NodeName": name, "Datacenter": datacenter}));
    }
    Ok(found)
}

/// Appends references to policies, roles or identities to the field `member` of a request body, skipping duplicates.
fn append_unique_links(body: &mut Value, member: &str, links: Option<&Value>) {
    let mut all = json_array_items(&body[member]).to_vec();
    for link in links.into_iter().flat_map(json_array_items) {
        let is_known = |known: &&Value| {
            ["ID", "Name"].iter().any(|by| !json_field_text(link, by).is_empty() && known[by] == link[by])
        };
        if !all.iter().any(|known| known == link || is_known(&known)) {
            all.push(link.clone());
        }
    }
    body[member] = all.into();
}

/// The fields of a token or role that refer to policies, roles and identities.
const LINK_FIELDS: [&str; 5] = ["Policies", "Roles", "ServiceIdentities", "NodeIdentities", "TemplatedPolicies"];
