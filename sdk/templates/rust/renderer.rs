//! A renderer: writes the addresses of a service's healthy instances, one per line.
//!
//! A renderer reads the catalog and KV keys. It has no network access, so it cannot send HTTP requests.

use lictor_plugin::{File, Rendering, Result, catalog, host_and_port};

/// The plugin's config. Keep it consistent with config.schema.json, which the agent uses for validation.
#[derive(serde::Deserialize)]
struct Config {
    service: String,
}

lictor_plugin::renderer! {
    summary: "Lists the addresses of a service's healthy instances.",
    schema: include_str!("../config.schema.json"),
    render: render,
}

fn render(config: Config, _: Rendering) -> Result<Vec<File>> {
    let mut text = String::new();
    // The agent renders again whenever the result of this query changes.
    for instance in catalog::passing(&config.service, "")? {
        // `host_and_port` replaces characters that could inject text into the file.
        text += &host_and_port(&instance.address, instance.port);
        text += "\n";
    }
    Ok(vec![File::destination(text)])
}
