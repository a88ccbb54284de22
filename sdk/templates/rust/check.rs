//! A health check that connects to an address and warns if the connection is slow.

use std::time::{Duration, Instant};

use lictor_plugin::{Outcome, Result, tcp};

/// The check's `config` block. Keep it in sync with config.schema.json, which the agent uses.
#[derive(serde::Deserialize)]
struct Config {
    address: String,
    #[serde(default)]
    warning_above_ms: Option<u64>,
}

lictor_plugin::check! {
    summary: "Connects to an address and warns if the connection is slow.",
    schema: include_str!("../config.schema.json"),
    wants: { network: ["the address to check"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    let began = Instant::now();
    // An error makes the check critical, with the error message as its output.
    tcp::connect(&config.address, Duration::from_secs(5))?;
    let took = began.elapsed().as_millis() as u64;
    let text = format!("connected to {} in {took} ms", config.address);
    let slow = config.warning_above_ms.is_some_and(|most| took > most);
    let outcome = if slow {
        Outcome::warning(text)
    } else {
        Outcome::passing(text)
    };
    Ok(outcome.gauge("connect_ms", took as f64))
}
