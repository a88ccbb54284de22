//! Asks before a change that can take a site down.

use std::io::{self, IsTerminal};

use agent_compat::goflag::FlagSpec;

use crate::command::{Failure, Invocation};

pub(super) const YES: FlagSpec = FlagSpec::bool("yes", "Do not ask for confirmation.");

/// Asks the operator, unless `-yes` is set. Returns false if there is no terminal to ask on, and fails if the operator
/// declines.
pub(super) fn ask_to_continue(run: &mut Invocation) -> Result<bool, Failure> {
    if run.flags.bool("yes") || !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Ok(run.flags.bool("yes"));
    }
    run.eprint_line("Continue? Only \"yes\" does.");
    let mut answer = String::new();
    match io::stdin().read_line(&mut answer) {
        Ok(_) if answer.trim().eq_ignore_ascii_case("yes") => Ok(true),
        _ => Err(Failure::new("Nothing was changed.")),
    }
}
