//! `keygen`: generates a gossip key locally.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rand::Rng;

use super::command::{COMMAND_DEFAULTS, Command, Failure, Invocation};
use super::options::RequestScope;

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[Command {
    name: "keygen",
    synopsis: "Generate a gossip encryption key",
    arguments: "",
    about: "Prints a random 32-byte gossip key in base64, for the `encrypt` setting.",
    http: RequestScope::NoRequests,
    run: Some(keygen),
    ..COMMAND_DEFAULTS
}];

fn keygen(run: &mut Invocation) -> Result<(), Failure> {
    let mut key = [0; 32];
    rand::rng().fill_bytes(&mut key);
    run.print_line(&STANDARD.encode(key));
    Ok(())
}
