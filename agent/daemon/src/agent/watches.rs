//! Runs the configured watches against the agent's own API.
//!
//! A handler's output may repeat the watched data, so it reaches neither the log nor a finding.

use std::sync::Arc;

use agent_api::Response;
use agent_api::watch::{Handler, Watch, WatchState};
use agent_core::state::tables::Status;
use agent_endpoints::Api;
use agent_endpoints::in_process_api::InProcessApi;
use agent_local::checks::Prober;
use agent_node_rules::secret::{Redactor, command_without_credentials};
use agent_runtime::faults::{FaultKind, Faults};
use agent_runtime::task::SpawnBoxed;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// The running watches. Dropping this value kills their handlers.
#[derive(Default)]
pub(super) struct RunningWatches {
    /// A watch stops when its sender is dropped.
    configured: Vec<(Watch, oneshot::Sender<()>)>,
    tasks: JoinSet<()>,
}

impl RunningWatches {
    /// Starts the new watches, and leaves the unchanged ones alone unless their handler has failed. Any other stops once
    /// its handler has finished.
    pub(super) fn replace(&mut self, watches: Vec<Watch>, agent: &Arc<Api>, prober: &Arc<dyn Prober>) {
        while self.tasks.try_join_next().is_some() {}
        let mut previous = std::mem::take(&mut self.configured);
        let faults = agent.env.faults.lasting();
        previous.retain(|(watch, _)| {
            let name = command_without_credentials(&watch.handler.name());
            !faults.iter().any(|fault| fault.kind == FaultKind::WatchHandler && name.starts_with(&fault.subject))
        });
        for watch in watches {
            if let Some(unchanged) = previous.iter().position(|(running, _)| *running == watch) {
                self.configured.push(previous.swap_remove(unchanged));
                continue;
            }
            let (stop, stopped) = oneshot::channel();
            self.tasks.spawn_boxed(run_watch(Arc::clone(agent), Arc::clone(prober), watch.clone(), stopped));
            self.configured.push((watch, stop));
        }
    }
}

/// Reports the last result of a handler, for as long as its watch runs.
struct HandlerStatus<'a> {
    faults: &'a Faults,
    name: String,
}

impl HandlerStatus<'_> {
    fn set(&self, result: Result<(), String>) {
        match result {
            Ok(()) => self.faults.clear(FaultKind::WatchHandler, &self.name),
            Err(cause) => _ = self.faults.record(FaultKind::WatchHandler, &self.name, &cause),
        }
    }
}

impl Drop for HandlerStatus<'_> {
    fn drop(&mut self) {
        self.set(Ok(()));
    }
}

async fn run_watch(agent: Arc<Api>, prober: Arc<dyn Prober>, watch: Watch, mut stopped: oneshot::Receiver<()>) {
    let Watch { plan, handler } = watch;
    let status = HandlerStatus { faults: &agent.env.faults, name: command_without_credentials(&handler.name()) };
    let api = InProcessApi::new(Arc::clone(&agent));
    let client = api.with_token(&plan.token).client();
    let mut query = plan.query(&client);
    let mut progress = WatchState::default();
    let mut token_changed = api.wait_for_default_token_change();
    loop {
        let answered = tokio::select! {
            biased;
            _ = &mut stopped => return,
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
                    status.set(invoke_watch_handler(&*prober, &handler, &status.name, index, news).await);
                }
            }
            Err(error) => {
                let retry = progress.failed();
                tracing::error!(watch = ?plan.kind, %error, ?retry, "Watch errored");
            }
        }
    }
}

/// Invokes the handler with a new result. A failure is logged, and the handler is not run again.
async fn invoke_watch_handler(
    prober: &dyn Prober,
    handler: &Handler,
    name: &str,
    index: u64,
    news: &Value,
) -> Result<(), String> {
    let body = news.to_string();
    match handler {
        Handler::Script(script) => {
            let result = match script.run(Some(index), format!("{body}\n").as_bytes()).await {
                Ok(ran) => {
                    tracing::debug!(watch_handler = %name, code = ran.code, "watch handler finished");
                    ran.result()
                }
                Err(error) => Err(error.to_string()),
            };
            result.inspect_err(|error| tracing::error!(watch_handler = %name, %error, "Failed to run watch handler"))
        }
        Handler::Http(target) => {
            let outcome = prober.probe(&target.request(index, body)).await;
            match outcome.status {
                Status::Passing => {
                    tracing::debug!(watch = %name, "http watch handler finished");
                    Ok(())
                }
                Status::Warning | Status::Critical => {
                    let mut redactor = Redactor::default();
                    redactor.add_url_with_secret_path(&target.url);
                    let error =
                        redactor.apply(outcome.loggable_cause.unwrap_or_else(|| "the request failed".to_owned()));
                    tracing::error!(watch = %name, %error, "Failed to invoke http watch handler");
                    Err(error)
                }
            }
        }
    }
}
