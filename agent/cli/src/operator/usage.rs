//! `operator usage`: counts the nodes and services in the catalog.

use crate::client::Call;
use crate::command::{BASE, Command, Failure, GROUP, Invocation, text};
use crate::options::Http;
use crate::table;

/// The rows of the table of commands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "operator usage",
        synopsis: "Show catalog usage",
        about: "Counts nodes, services and instances.",
        examples: &["operator usage instances"],
        arguments: "<subcommand> [options]",
        ..GROUP
    },
    Command {
        name: "operator usage instances",
        synopsis: "Count nodes, services and instances",
        about: "Counts the nodes, services and instances in a datacenter, including mesh instances.",
        examples: &["operator usage instances"],
        http: Http::Servers,
        run: Some(instances),
        ..BASE
    },
];

/// `operator usage instances`.
fn instances(run: &mut Invocation) -> Result<(), Failure> {
    run.no_args()?;
    let answer = run.client()?.json(Call::new("GET", "/v1/operator/usage"));
    let answer = answer.map_err(|error| Failure::new(format!("Error getting usage: {error}")))?;
    let mut rows = vec![["Datacenter", "Nodes", "Services", "Instances", "Mesh instances"].map(str::to_owned).to_vec()];
    for (datacenter, usage) in answer["Usage"].as_object().into_iter().flatten() {
        let mesh = usage["ConnectServiceInstances"].as_object().into_iter().flatten();
        let mesh: u64 = mesh.filter_map(|(_, count)| count.as_u64()).sum();
        let of = |name| text(usage, name);
        rows.push(vec![datacenter.clone(), of("Nodes"), of("Services"), of("ServiceInstances"), mesh.to_string()]);
    }
    run.line(&table::columns(&rows));
    Ok(())
}
