//! A discoverer: sends a UDP probe to each address, and returns the devices that reply.

use std::time::Duration;

use lictor_plugin::discover::Service;
use lictor_plugin::{Result, udp};

/// The plugin's config. Keep it consistent with config.schema.json, which the agent uses for validation.
#[derive(serde::Deserialize)]
struct Config {
    addresses: Vec<String>,
}

lictor_plugin::discoverer! {
    summary: "Finds the devices that reply to a UDP probe.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the addresses to probe"] },
    discover: discover,
}

fn discover(config: Config) -> Result<Vec<Service>> {
    let mut services = Vec::new();
    for address in config.addresses {
        // Return an error if the search itself fails. The agent then keeps the services of earlier runs.
        let socket = udp::Socket::connect(&address)?;
        socket.send(b"hello")?;
        // A device that is off does not reply, and a closed port causes an error.
        if let Ok(Some((_reply, sender))) = socket.receive(Duration::from_secs(1)) {
            services.push(Service {
                // The ID must be the same in every run.
                id: address,
                name: "{{name}}".into(),
                address: sender.ip().to_string(),
                port: sender.port(),
                tags: Vec::new(),
                meta: Vec::new(),
            });
        }
    }
    Ok(services)
}
