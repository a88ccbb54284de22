//! A discoverer: requests a JSON list of devices from a gateway, and returns a service for each device.

use lictor_plugin::discover::Service;
use lictor_plugin::{Context, Result, ensure, http};

/// The plugin's config. Keep it consistent with config.schema.json, which the agent uses for validation.
#[derive(serde::Deserialize)]
struct Config {
    url: String,
}

/// One device in the JSON list that the configured `url` returns.
#[derive(serde::Deserialize)]
struct Device {
    id: String,
    address: String,
    port: u16,
}

lictor_plugin::discoverer! {
    summary: "Reads the list of devices from a gateway.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the URL of the list"] },
    discover: discover,
}

fn discover(config: Config) -> Result<Vec<Service>> {
    // Return an error if the discovery request fails. The agent then keeps the services that earlier runs discovered.
    let response = http::get(&config.url)?;
    ensure!(
        response.status == 200,
        "the gateway answered with status {}",
        response.status
    );
    let devices: Vec<Device> = serde_json::from_str(&response.decode(None)?)
        .context("could not parse the list of devices")?;
    let services = devices.into_iter().map(|device| Service {
        // The ID must be the same in every run.
        id: device.id,
        name: "{{name}}".into(),
        address: device.address,
        port: device.port,
        tags: Vec::new(),
        meta: Vec::new(),
    });
    Ok(services.collect())
}
