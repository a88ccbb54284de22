//! Redacts a plugin's results and log lines, to hide the secrets that the plugin has received.

use std::collections::BTreeSet;
use std::sync::Arc;

use agent_node_rules::secret::Redactor;
use agent_node_rules::secret::free_text::hide_values_in_error;
use agent_wasm::{Grants, RenderRequest};
use serde_json::Value;

use super::catalog::HttpApiCatalog;

tokio::task_local! {
    /// The secrets of the plugin that is running on this task. A task-local value suffices, because a plugin writes its
    /// log lines on the task that runs it.
    static CURRENT_REDACTOR: Arc<Redactor>;

    /// The catalog of the renderer that is running on this task.
    pub(super) static CURRENT_CATALOG: Arc<HttpApiCatalog>;
}

/// The secrets of one run.
pub(super) struct SecretRedactor(Arc<Redactor>);

impl SecretRedactor {
    /// Collects a run's secrets: those that `redactor` already knows, plus the credentials in the run's config and
    /// environment.
    pub(super) fn new(mut redactor: Redactor, grants: &Grants, config: &str) -> SecretRedactor {
        redactor.add_document(config);
        for name in &grants.environment {
            let Ok(value) = std::env::var(name) else { continue };
            // The value is a secret if the config names the variable in a field such as `password_env`.
            if config.contains(&format!("_env\":\"{name}\"")) {
                redactor.add_secret(&value);
            }
            redactor.add_named_value(name, &value);
        }
        SecretRedactor(Arc::new(redactor))
    }

    /// Runs a plugin, and redacts the lines that it logs.
    pub(super) async fn run_with_redaction<T>(&self, run: impl Future<Output = T>) -> T {
        CURRENT_REDACTOR.scope(Arc::clone(&self.0), run).await
    }

    /// Removes partial secrets from a check's output. The host has truncated the output to `bytes_max`, which may have
    /// cut a secret in two. Ordinary redaction would miss the remaining part.
    pub(super) fn redact_partial_secrets(&self, output: String, bytes_max: u64) -> String {
        self.0.hide_partial_secrets(output, usize::try_from(bytes_max).unwrap_or(usize::MAX))
    }

    pub(super) fn redact(&self, text: impl ToString) -> String {
        self.0.apply(text.to_string())
    }
}

/// Returns a log line with the secrets of the current run removed.
pub(super) fn redact_log_line(message: &str) -> String {
    let line = CURRENT_REDACTOR.try_with(|it| it.apply(message.to_owned())).unwrap_or_else(|_| message.to_owned());
    CURRENT_CATALOG.try_with(|catalog| catalog.hide_values(line.clone())).unwrap_or(line)
}

/// Returns a renderer's error for readers who may see neither its config nor the `values` of the keys that it has read.
pub(super) fn hide_values_in_render_error(
    message: &str,
    request: &RenderRequest,
    grants: &Grants,
    mut values: BTreeSet<String>,
) -> String {
    let is_line = |text: &str| text.strip_prefix("line ").is_some_and(|number| number.parse::<u32>().is_ok());
    let located = message.split_once(": ").filter(|(line, _)| is_line(line));
    let (line, cause) = located.map_or((String::new(), message), |(line, cause)| (format!("{line}: "), cause));
    // The agent does not know what a renderer has read through its grants.
    if grants.first_setting_beyond_limit(&Grants::default()).is_some() {
        return line + "the renderer reported an error, which is hidden because it may contain a secret";
    }
    let mut config: Value = serde_json::from_str(&request.config).unwrap_or_default();
    // The author has chosen the names of the queries for the program, so its errors may use them.
    let queries = config.as_object_mut().and_then(|config| config.remove("queries")).unwrap_or_default();
    let mut parameters = BTreeSet::new();
    collect_scalars(queries.clone(), &mut parameters);
    let words = parameters.iter().flat_map(|text| text.split(|it: char| !it.is_alphanumeric()));
    values.extend(words.filter(|word| queries.get(word).is_none()).map(str::to_owned));
    collect_scalars(config, &mut values);
    line + &hide_values_in_error(cause, &request.template, values.iter().map(String::as_str))
}

fn collect_scalars(value: Value, scalars: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => fields.into_iter().for_each(|(_, field)| collect_scalars(field, scalars)),
        Value::Array(items) => items.into_iter().for_each(|item| collect_scalars(item, scalars)),
        Value::String(text) => _ = scalars.insert(text),
        other => _ = scalars.insert(other.to_string()),
    }
}
