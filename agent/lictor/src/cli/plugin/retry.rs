//! `plugin retry`: makes an agent retest a plugin version that the agent has rejected.

use agent_cli::client::Call;
use agent_cli::command::{Failure, Invocation};
use agent_compat::goflag::FlagSpec;

/// The flags of `plugin retry`.
pub const FLAGS: &[FlagSpec] = &[FlagSpec::bool(
    "force",
    "Activate the version without comparing it with the active one. The signature is still verified.",
)];

/// `plugin retry`.
pub fn retry(run: &mut Invocation) -> Result<(), Failure> {
    let name = super::show::plugin_name_argument(run)?;
    let call = Call::new("PUT", format!("/v1/agent/plugin/retry/{name}"));
    let call = call.with("force", run.flags.bool("force").to_string());
    run.client()?
        .send_expecting_200(call)
        .map_err(|error| Failure::new(format!("Error retrying plugin {name}: {error}")))?;
    run.print_line(&format!("The agent is loading the rejected version of plugin {name} again"));
    Ok(())
}
