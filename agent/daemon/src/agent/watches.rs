//! Runs one configured watch against the agent's own API. Dropping the future stops the watch.

use std::sync::Arc;

use agent_api::Response;
use agent_api::watch::{Handler, Watch, WatchState};
use agent_core::secret::Redactor;
use agent_core::state::tables::Status;
use agent_endpoints::in_process_api::InProcessApi;
use agent_local::checks::Prober;
use serde_json::Value;

/// Runs a watch until the future is dropped.
pub async fn run_watch(api: InProcessApi, prober: Arc<dyn Prober>, watch: Watch) {
    let Watch { plan, handler } = watch;
    let client = api.with_token(&plan.token).client();
    let mut query = plan.query(&client);
    let mut progress = WatchState::default();
    let mut token_changed = api.wait_for_default_token_change();
    loop {
        let answered = tokio::select! {
            biased;
            // Restart the watch, because a new default token may see different records at the same index.
            () = &mut token_changed, if plan.token.is_empty() => {
                (progress, token_changed) = (WatchState::default(), api.wait_for_default_token_change());
                query = plan.query(&client);
                continue;
            }
            answered = query.next() => answered,
        };
        match answered {
            Ok(Response { index, value }) => {
                let value = plan.handler_input(progress.index(), value);
                if let Some(news) = progress.record(index, value) {
                    invoke_watch_handler(&*prober, &handler, index, news).await;
                }
            }
            Err(error) => {
                let retry = progress.failed();
                tracing::error!(watch = ?plan.kind, %error, ?retry, "Watch errored");
            }
        }
    }
}

/// Invokes the handler with a new result. Handler failures are only logged.
async fn invoke_watch_handler(prober: &dyn Prober, handler: &Handler, index: u64, news: &Value) {
    let name = handler.name();
    let body = news.to_string();
    match handler {
        Handler::Script(script) => match script.run(Some(index), format!("{body}\n").as_bytes()).await {
            Ok(ran) => {
                if let Err(error) = ran.result() {
                    tracing::error!(watch_handler = %name, %error, "Failed to run watch handler");
                }
                tracing::debug!(watch_handler = %name, output = %ran.output, "watch handler output");
            }
            Err(error) => tracing::error!(watch_handler = %name, %error, "Failed to run watch handler"),
        },
        Handler::Http(target) => {
            let mut outcome = prober.probe(&target.request(index, body)).await;
            let mut redactor = Redactor::default();
            redactor.add_url_with_secret_path(&target.url);
            outcome.output = redactor.apply(outcome.output);
            match outcome.status {
                Status::Passing => {
                    agent_core::trace!(watch = %name, output = %outcome.output, "http watch handler output")
                }
                Status::Warning | Status::Critical => {
                    tracing::error!(watch = %name, error = %outcome.output, "Failed to invoke http watch handler");
                }
            }
        }
    }
}
