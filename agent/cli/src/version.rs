//! `version`: prints the compatible Consul version and the lictor version.

use agent_compat::goflag::FlagSpec;
use agent_core::API_VERSION;

use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::options::RequestScope;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "version",
    synopsis: "Print the version",
    about: "Prints the lictor version and the Consul version that lictor is compatible with.",
    http: RequestScope::NoRequests,
    flags: &[FlagSpec::value("format", "string", "Output format, pretty or json. (default \"pretty\")")],
    run: Some(version),
    ..COMMAND_DEFAULTS
}];

fn version(run: &mut Invocation) -> Result<(), Failure> {
    match run.flags.last("format").unwrap_or("pretty") {
        "pretty" => run.print_line(&version_text()),
        "json" => run.print_line(&format!(
            "{{\n   \"Version\": \"{API_VERSION}\",\n   \"Revision\": \"\",\n   \"Prerelease\": \"\",\n   \
             \"RPC\": {{\n      \"Default\": 2,\n      \"Min\": 2,\n      \"Max\": 3\n   }},\n   \
             \"LictorVersion\": \"{}\"\n}}",
            env!("CARGO_PKG_VERSION")
        )),
        other => return Err(Failure::new(format!("Unknown format: {other}"))),
    }
    Ok(())
}

/// The output of `version` and `--version`. The Consul version comes first, because clients parse that line.
pub fn version_text() -> String {
    format!("Consul v{API_VERSION}\nlictor v{}\n", env!("CARGO_PKG_VERSION"))
}
