//! A notifier: posts each alert to a URL as plain text.

use lictor_plugin::notify::{Event, Notification};
use lictor_plugin::{Result, ensure, http};

/// The plugin's config. Keep it consistent with config.schema.json, which the agent uses for validation.
#[derive(serde::Deserialize)]
struct Config {
    url: String,
}

lictor_plugin::notifier! {
    summary: "Posts alerts to a URL as plain text.",
    schema: include_str!("../config.schema.json"),
    wants: { urls: ["the URL to post to"] },
    notify: notify,
}

fn notify(config: Config, notification: Notification) -> Result<()> {
    let event = match notification.event {
        Event::Failure => "FAILURE",
        Event::Recovery => "RECOVERY",
        Event::Test => "TEST",
    };
    // Titles and check output are untrusted. Escape them if you send JSON, HTML or Markdown.
    let mut text = format!("{event}: {}\n", notification.title);
    for check in &notification.checks {
        text += &format!("{}: {}\n", check.name, check.output);
    }
    let response = http::Request::new("POST", &config.url)
        .header("content-type", "text/plain; charset=utf-8")
        // A notification can be delivered twice. The ID lets the receiver drop the duplicate.
        .header("idempotency-key", &notification.id)
        .body(text)
        .status_only()
        .send()?;
    // After an error, the agent tries again later.
    ensure!(
        (200..300).contains(&response.status),
        "the receiver returned HTTP status {}",
        response.status
    );
    Ok(())
}
