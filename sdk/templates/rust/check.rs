//! A health check that requests a URL, and passes if the status is 200.

use lictor_plugin::{Outcome, Result, http};

/// The check's `config` block. Keep it in sync with config.schema.json, which the agent uses for validation.
#[derive(serde::Deserialize)]
struct Config {
    url: String,
}

lictor_plugin::check! {
    summary: "Requests a URL, and passes if the status is 200.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the URL to check"] },
    run: run,
}

fn run(config: Config) -> Result<Outcome> {
    // An error makes the check critical, with the error message as its output.
    let response = http::get(&config.url)?;
    let url = http::display_url(&config.url);
    let text = format!("{url} answered with status {}", response.status);
    let outcome = match response.status {
        200 => Outcome::passing(text),
        _ => Outcome::critical(text),
    };
    Ok(outcome.gauge("response_bytes", response.body.len() as f64))
}
