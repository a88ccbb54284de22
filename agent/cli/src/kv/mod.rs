//! `kv get`, `put`, `delete`, `export` and `import`: their entries in the command table, and their shared request and
//! input handling.

mod delete;
mod get;
mod put;
mod tree;

use agent_api::Request;
use agent_api::kv::Kv;
use agent_compat::go;
use agent_compat::goflag::FlagSpec;

use super::command::{COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation};
use super::options::RequestScope;
use crate::input;
use delete::delete;
use get::get;
use put::put;
use tree::{export, import};

const CAS: FlagSpec = FlagSpec::bool(
    "cas",
    "Check-and-set: apply the change only if the key's index equals -modify-index. The default is false.",
);
const MODIFY_INDEX: FlagSpec = FlagSpec::uint("modify-index", "The ModifyIndex that -cas expects the key to have.");

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kv",
        synopsis: "Read and write keys",
        about: "Reads and writes keys.",
        examples: &["kv put app/color blue", "kv get app/color", "kv get -keys app/"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "kv delete",
        synopsis: "Delete keys",
        arguments: "[options] KEY_OR_PREFIX",
        about: "Deletes a key, or with -recurse every key with the given prefix. Deleting a key that does\n\
            not exist succeeds. To delete all keys, use -recurse with the prefix /.",
        examples: &["kv delete app/color", "kv delete -recurse app/"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            CAS,
            MODIFY_INDEX,
            FlagSpec::bool("recurse", "Delete every key with the given prefix. The default is false."),
        ],
        flag_error_code: 1,
        run: Some(delete),
    },
    Command {
        name: "kv export",
        synopsis: "Print keys as JSON",
        arguments: "[KEY_OR_PREFIX]",
        about: "Prints every key with the given prefix as JSON, in the format that `kv import` reads.\n\
            Fails if ACLs hide any of these keys.",
        examples: &["kv export app/ > app.json"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[FORMAT],
        run: Some(export),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "kv get",
        synopsis: "Print values or key names",
        arguments: "[options] [KEY_OR_PREFIX]",
        about: "Prints the value of a key. With -recurse or -keys, prints all keys with the given prefix,\n\
            and succeeds even if there are none.",
        examples: &["kv get app/color", "kv get -recurse -detailed app/"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::bool("base64", "Show values in base64. The default is false."),
            FlagSpec::bool("detailed", "Also show indexes, flags and session. The default is false."),
            FlagSpec::bool(
                "keys",
                "List key names instead of values. Each name is truncated at the first -separator after the prefix. \
                 The default is false.",
            ),
            FlagSpec::bool("recurse", "Show every key with the given prefix. The default is false."),
            FlagSpec::value(
                "separator",
                "string",
                "With -keys, the separator at which key names are truncated. (default \"/\", or none with -recurse)",
            ),
            FORMAT,
        ],
        flag_error_code: 1,
        run: Some(get),
    },
    Command {
        name: "kv import",
        synopsis: "Write keys from JSON",
        arguments: "[options] [DATA]",
        about: "Imports keys from the JSON output of `kv export`. DATA is the JSON itself, @file, or - for\n\
            standard input.",
        examples: &["kv import @app.json"],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[FlagSpec::value("prefix", "string", "Import the keys below this prefix.")],
        run: Some(import),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "kv put",
        synopsis: "Write a key",
        arguments: "[options] KEY [DATA]",
        about: "Writes a value to a key. DATA is the value itself, @file, or - for standard input.\n\
            Without DATA, it creates an empty key, and fails if the key has a value. To empty a key,\n\
            pass \"\" as DATA.\n\n\
            With -cas, the write fails if the key has changed. Use -acquire or -release with -session\n\
            to lock or unlock the key. Without DATA, these keep the value.",
        examples: &[
            "kv put app/color blue",
            "kv put app/config @config.json",
            "kv put -cas -modify-index=42 app/color green",
        ],
        http: RequestScope::Servers,
        namespaced: true,
        flags: &[
            FlagSpec::bool("acquire", "Lock the key with the session given in -session. The default is false."),
            FlagSpec::bool("base64", "DATA is base64-encoded. The default is false."),
            CAS,
            FlagSpec::uint("flags", "An application-defined number to store with the value. The default is 0."),
            MODIFY_INDEX,
            FlagSpec::bool("release", "Release the lock held by the session given in -session. The default is false."),
            FlagSpec::value("session", "string", "ID of the session to use with -acquire or -release."),
        ],
        flag_error_code: 1,
        run: Some(put),
    },
];

/// Sends a read.
fn read<T: Send + 'static>(run: &Invocation, request: impl FnOnce(Kv) -> Request<T>) -> Result<T, Failure> {
    let client = run.client()?;
    let response = client.block_on(request(client.api().kv()));
    response.map_err(|error| Failure::new(format!("Error querying Consul agent: {error}")))
}

/// Sends a write. Returns whether it was applied.
fn write(run: &Invocation, request: impl FnOnce(Kv) -> Request<bool>) -> Result<bool, String> {
    let client = run.client().map_err(|failure| failure.message)?;
    Ok(client.block_on(request(client.api().kv()))?)
}

/// Returns an argument's data: a file's contents for `@file`, standard input for `-`, or else the argument itself.
pub(super) fn load_argument_data(argument: &str, bytes_max: u64) -> Result<Vec<u8>, Failure> {
    match argument.strip_prefix('@') {
        Some(path) => {
            let failed = |error| format!("Error! Failed to read file: open {path}: {}", go::format_io_error(&error));
            input::read_file(path, bytes_max).map_err(|error| Failure::new(failed(error)))
        }
        _ if argument == "-" => {
            input::read_stdin(bytes_max).map_err(|error| Failure::new(format!("Error! Failed to read stdin: {error}")))
        }
        _ => Ok(argument.as_bytes().to_vec()),
    }
}
