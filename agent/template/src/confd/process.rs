//! Renders confd resources: once, at an interval, or whenever their keys change.

use std::collections::BTreeMap;
use std::fs;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::{clean_path, format_io_error, quote};
use agent_compat::text;
use agent_render::language::{Record, Text};
use agent_render::secrecy::is_secret_name;
use agent_render::{Delimiters, Dependency, Dialect, Keys, RenderOptions, Template, Value, render_confd_template};
use agent_runtime::file_watch::{Depth, FileWatch};
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use agent_runtime::telemetry::Level;
use tokio::sync::mpsc;

use super::keys::{from_environment, from_files};
use super::resource::{Resource, read_resources};
use super::settings::{Backend, Settings};
use crate::check::{last_lines, run_with_output};
use crate::consul::RetryPolicy;
use crate::data_source::DataSource;
use crate::failed_command::FailureMark;
use crate::files::{Target, stage};
use crate::host::SystemHost;
use crate::input_file::read_input_file;
use crate::program::{expand_command, run_line};
use crate::runner::LogCallback;
use crate::watcher::{DependencyUpdate, QueryOptions, build_dependency_request, watch_dependency};

/// The wait time of blocking queries.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(60);

/// The context for rendering confd resources.
pub struct Confd {
    /// The global settings.
    pub settings: Settings,
    /// The data source for keys.
    pub data: Arc<dyn DataSource>,
    /// Gives template functions access to this machine's environment, clock, DNS and files.
    pub host: SystemHost,
    /// The log callback.
    pub report: LogCallback,
}

/// Renders until the future is dropped, or once in one-time mode. Returns whether all resources succeeded.
pub async fn run(confd: &Confd) -> bool {
    let settings = &confd.settings;
    loop {
        let (resources, wrong) = read_resources(&settings.folder, &settings.prefix);
        for reason in &wrong {
            (confd.report)(Level::Error, reason);
        }
        for resource in &resources {
            for key in &resource.ignored {
                let dest = resource.dest.display();
                (confd.report)(Level::Warn, &format!("the resource for {dest} has the unknown key {key}; ignoring it"));
            }
        }
        if resources.is_empty() {
            (confd.report)(Level::Warn, &format!("Found no templates in {}", settings.folder.join("conf.d").display()));
        }
        if settings.watches && !settings.one_time {
            confd.watch_resources(&resources).await;
            return true;
        }
        let went_well = confd.render_all_resources(&resources).await && wrong.is_empty();
        if settings.one_time {
            return went_well;
        }
        tokio::time::sleep(settings.interval).await;
    }
}

/// The latest KV results, by dependency.
type DependencyValues = BTreeMap<Arc<Dependency>, Value>;

impl Confd {
    /// Renders each resource now, and again when its keys change.
    async fn watch_resources(&self, resources: &[Resource]) {
        match &self.settings.backend {
            Backend::Consul => self.watch_kv_store(resources).await,
            // Render only once, because the environment of a process does not change.
            Backend::Env => {
                self.render_all_resources(resources).await;
                pending().await
            }
            Backend::File { paths, .. } => loop {
                // Start watching before reading, so that no change is missed.
                let watch = FileWatch::of_paths(paths.clone(), Depth::Tree).await;
                self.render_all_resources(resources).await;
                match watch {
                    Ok(watch) => watch.changed().await,
                    Err(error) => {
                        let reason = format_io_error(&error);
                        (self.report)(Level::Warn, &format!("cannot watch the files, so they are polled: {reason}"));
                        tokio::time::sleep(self.settings.interval).await;
                    }
                }
            },
        }
    }

    async fn watch_kv_store(&self, resources: &[Resource]) {
        let (tx, mut updates) = mpsc::channel(1_024);
        let mut tasks = tokio::task::JoinSet::new();
        let mut all: Vec<Arc<Dependency>> =
            resources.iter().flat_map(|resource| kv_prefix_dependencies(&resource.prefixed_keys())).collect();
        all.sort();
        all.dedup();
        let retry = RetryPolicy { attempts: 0, ..RetryPolicy::default() };
        let options = QueryOptions::new(BLOCKING_QUERY_WAIT, Duration::ZERO, retry);
        for dependency in all {
            tasks.spawn_boxed(watch_dependency(self.data.clone(), dependency, Arc::clone(&options), tx.clone()));
        }
        let mut known = DependencyValues::new();
        while let Some(first) = updates.recv().await {
            let mut changed = Vec::new();
            let mut next = Some(first);
            while let Some(told) = next {
                match told {
                    DependencyUpdate::Known(dependency, value) => {
                        known.insert(dependency.clone(), value);
                        changed.push(dependency);
                    }
                    DependencyUpdate::Recovered(_) => {}
                    DependencyUpdate::Failed(dependency, reason, _)
                    | DependencyUpdate::RetriesExhausted(dependency, reason) => {
                        (self.report)(Level::Error, &format!("{dependency}: {reason}"));
                    }
                }
                next = updates.try_recv().ok();
            }
            for resource in resources {
                let needed = kv_prefix_dependencies(&resource.prefixed_keys());
                let is_ready = needed.iter().all(|dependency| known.contains_key(dependency));
                if is_ready && needed.iter().any(|dependency| changed.contains(dependency)) {
                    self.render_and_log_error(resource, Some(&known)).await;
                }
            }
        }
    }

    /// Renders all resources with the current data. Returns whether all succeeded.
    async fn render_all_resources(&self, resources: &[Resource]) -> bool {
        let mut went_well = true;
        for resource in resources {
            went_well &= self.render_and_log_error(resource, None).await;
        }
        went_well
    }

    /// Renders a resource and logs any error. Returns whether it succeeded.
    async fn render_and_log_error(&self, resource: &Resource, known: Option<&DependencyValues>) -> bool {
        match self.render(resource, known).await {
            Ok(()) => true,
            Err(reason) => {
                (self.report)(Level::Error, &reason);
                false
            }
        }
    }

    async fn render(&self, resource: &Resource, known: Option<&DependencyValues>) -> Result<(), String> {
        let keys = self.load_resource_keys(resource, known).await?;
        let host = self.host.clone();
        let given = resource.clone();
        let staged = spawn_blocking(move || {
            let text = render_resource_template(&given, &keys, &host)?;
            let target = Target {
                path: given.dest,
                mode: given.mode,
                uses_secrets: contains_secret_value(&text, &keys),
                user: given.user,
                group: given.group,
                create_dirs: false,
                backup: false,
            };
            stage(&target, &text)
        });
        let dest = resource.dest.display();
        let Some(staged) = staged.await.map_err(|error| error.to_string())?? else {
            (self.report)(Level::Debug, &format!("Target config {dest} in sync"));
            let is_owed = resource.reload.is_some() && FailureMark::of_file(&resource.dest).exists().await;
            return if is_owed && !self.settings.noop { self.reload(resource).await } else { Ok(()) };
        };
        if self.settings.noop {
            (self.report)(Level::Warn, &format!("Noop mode enabled. {dest} will not be modified"));
            return Ok(());
        }
        (self.report)(Level::Info, &format!("Target config {dest} out of sync"));
        if let Some(check) = resource.check.as_ref().filter(|_| !self.settings.sync_only) {
            let command = expand_command(check, &[("src", staged.staged_path()), ("dest", &resource.dest)])?;
            let (result, printed) = run_with_output(&command, resource.check_timeout).await;
            result.map_err(|error| format!("Config check failed: {dest}: {}{}", error.reason, last_lines(&printed)))?;
        }
        if self.settings.keeps_staged {
            let kept = staged.staged_path().with_extension("staged");
            fs::copy(staged.staged_path(), &kept)
                .map_err(|error| format!("{}: {}", kept.display(), format_io_error(&error)))?;
            (self.report)(Level::Info, &format!("Keeping staged file: {}", kept.display()));
        }
        let placed = spawn_blocking(move || staged.install());
        placed.await.map_err(|error| error.to_string())??;
        (self.report)(Level::Info, &format!("Target config {dest} has been updated"));
        self.reload(resource).await
    }

    /// Runs `reload_cmd`. After a failure, it runs again the next time that the resource is rendered.
    async fn reload(&self, resource: &Resource) -> Result<(), String> {
        let Some(reload) = resource.reload.as_ref().filter(|_| !self.settings.sync_only) else { return Ok(()) };
        let command = expand_command(reload, &[("src", &resource.dest), ("dest", &resource.dest)])?;
        let result = run_line(&command, resource.reload_timeout).await;
        FailureMark::of_file(&resource.dest).update(&result, &self.report).await;
        let dest = resource.dest.display();
        result.map_err(|error| format!("reload_cmd {} failed for {dest}: {}", quote(reload), error.reason))
    }

    /// Loads a resource's keys and their values. The resource's prefix is stripped from each key.
    async fn load_resource_keys(&self, resource: &Resource, known: Option<&DependencyValues>) -> Result<Keys, String> {
        let wanted = resource.prefixed_keys();
        let found = match &self.settings.backend {
            Backend::Env => from_environment(&wanted),
            Backend::File { paths, filter } => {
                let paths = paths.clone();
                let filter = filter.clone();
                let wanted = wanted.clone();
                let read = spawn_blocking(move || from_files(&paths, &filter, &wanted));
                read.await.map_err(|error| error.to_string())??
            }
            Backend::Consul => {
                let mut keys = Keys::new();
                for dependency in kv_prefix_dependencies(&wanted) {
                    let value = match known.and_then(|known| known.get(&dependency)) {
                        Some(value) => value.clone(),
                        None => self.fetch(&dependency).await?,
                    };
                    keys.extend(extract_kv_pairs(&value));
                }
                keys
            }
        };
        let without_prefix = |key: String| {
            let rest = key.strip_prefix(&resource.prefix).unwrap_or(&key);
            clean_path(&format!("/{rest}"))
        };
        Ok(found.into_iter().map(|(key, value)| (without_prefix(key), value)).collect())
    }

    async fn fetch(&self, dependency: &Arc<Dependency>) -> Result<Value, String> {
        let failed = |error| format!("{dependency}: {error}");
        let fetched =
            build_dependency_request(&*self.data, dependency, true).await.map_err(failed)?.await.map_err(failed)?;
        Ok(fetched.value)
    }
}

/// Returns a KV prefix query for each key.
fn kv_prefix_dependencies(keys: &[String]) -> Vec<Arc<Dependency>> {
    let prefix = |key: &String| key.trim_start_matches('/').to_owned();
    let dependency = |key: &String| Dependency::Keys { prefix: prefix(key), datacenter: String::new() };
    keys.iter().map(dependency).map(Arc::new).collect()
}

/// Extracts the key-value pairs from a KV query result.
fn extract_kv_pairs(value: &Value) -> Vec<(String, Text)> {
    let Value::List(items) = value else { return Vec::new() };
    let pair = |record: &Record| match (record.get("Path"), record.get("Value")) {
        (Some(Value::Text(path)), Some(Value::Text(value))) => {
            Some((clean_path(&format!("/{}", path.chars())), value.clone()))
        }
        _ => None,
    };
    items.iter().filter_map(|item| if let Value::Record(record) = item { pair(record) } else { None }).collect()
}

/// Renders a resource's template with its keys.
fn render_resource_template(resource: &Resource, keys: &Keys, host: &SystemHost) -> Result<Vec<u8>, String> {
    let src = resource.src.display();
    let bytes = read_input_file(&resource.src)
        .map_err(|error| format!("Missing template: {src}: {}", format_io_error(&error)))?;
    let text = text::decode(&bytes).map_err(|error| format!("{src}: {error}"))?;
    let name = resource.src.file_name().unwrap_or_default().to_string_lossy();
    let template = Template::parse(&name, text.into_owned(), &Delimiters::default(), &Dialect::Confd);
    let template = template.map_err(|error| format!("Unable to process template {src}, {error}"))?;
    let options = RenderOptions { error_on_missing_key: resource.error_on_missing_key, ..RenderOptions::default() };
    render_confd_template(&template, keys, host, &options).map_err(|error| error.to_string())
}

/// Whether `text` contains the value of a key or an environment variable that has the name of a secret. A resource
/// loads whole prefixes, of which its template may use little.
fn contains_secret_value(text: &[u8], keys: &Keys) -> bool {
    let text = String::from_utf8_lossy(text);
    let is_shown_secret = |name: &str, value: &str| is_secret_name(name) && !value.is_empty() && text.contains(value);
    keys.iter().any(|(name, value)| is_shown_secret(name, &value.chars()))
        || std::env::vars_os().any(|(name, value)| is_shown_secret(&name.to_string_lossy(), &value.to_string_lossy()))
}
