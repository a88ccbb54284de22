//! `plugin rollback`: selects an earlier version of a published plugin.

use agent_cli::client::Call;
use agent_cli::command::{Failure, Invocation};
use agent_compat::goflag::FlagSpec;
use agent_core::state::plugin::plugin_version_key;
use agent_endpoints::plugin::view::{PluginView, VersionView};

use super::activation::{self, TIMEOUT_FLAG, WAIT_FLAG};
use super::show::{get_json_if_exists, plugin_name_argument, plugin_read_error};

/// The flags of `plugin rollback`.
pub const FLAGS: &[FlagSpec] = &[
    TIMEOUT_FLAG,
    FlagSpec::value(
        "to",
        "digest",
        "The start of the version's digest. The default is the version before the selected one.",
    ),
    WAIT_FLAG,
];

/// `plugin rollback`.
pub fn rollback(run: &mut Invocation) -> Result<(), Failure> {
    let name = plugin_name_argument(run)?;
    let wait = activation::requested_wait(run)?;
    let client = run.client()?;
    let plugin: Option<PluginView> = get_json_if_exists(&client, &format!("/v1/plugin/name/{name}"))
        .map_err(|error| plugin_read_error(&name, error))?;
    let plugin = plugin.ok_or_else(|| Failure::new(format!("There is no plugin {name}")))?;
    let version = choose_version(&plugin, run.flags.last("to"))
        .map_err(|reason| Failure::new(format!("{reason}: `lictor plugin show {name}` lists the stored versions")))?;
    let digest = &version.digest;
    let select = Call::new("PUT", format!("/v1/kv/{}", plugin_version_key(&name))).body(digest.clone().into_bytes());
    client
        .send_expecting_200(select)
        .map_err(|error| Failure::new(format!("Error rolling back plugin {name}: {error}")))?;
    run.print_line(&format!("Rolled back plugin {name} to {digest}"));
    wait.map_or(Ok(()), |limit| activation::wait(run, &client, &name, digest, limit))
}

fn choose_version<'a>(plugin: &'a PluginView, start: Option<&str>) -> Result<&'a VersionView, String> {
    let Some(start) = start else {
        let older = plugin.versions.iter().skip_while(|version| version.digest != plugin.digest).nth(1);
        return older.ok_or_else(|| "No stored version is older than the selected one".to_owned());
    };
    let prefix = format!("sha256:{}", start.trim_start_matches("sha256:"));
    match Vec::from_iter(plugin.versions.iter().filter(|version| version.digest.starts_with(&prefix)))[..] {
        [version] => Ok(version),
        [] => Err(format!("No stored version has a digest that starts with {start:?}")),
        _ => Err(format!("Several versions have a digest that starts with {start:?}")),
    }
}
