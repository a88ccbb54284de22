//! Remembers across a restart that a file's command has failed. Otherwise the next process would find the file up to
//! date, and the service that reads it would never be reloaded.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_runtime::isolated;
use agent_runtime::telemetry::Level;

use super::files::{follow_links, parent_directory};
use super::program::CommandError;
use super::runner::LogCallback;
use super::settings::TemplateSettings;
use super::staging::{sanitize_file_name, split_base_directory};

/// An empty hidden file, in the directory of the rendered files.
#[derive(Clone)]
pub(crate) struct FailureMark {
    /// The rendered file, or the directory of the rendered files.
    output: PathBuf,
    /// Tells the templates of one directory apart.
    name: String,
}

impl FailureMark {
    pub fn of_file(path: &Path) -> FailureMark {
        FailureMark { output: path.to_owned(), name: path.file_name().unwrap_or_default().display().to_string() }
    }

    /// `None` if the template has no command or no destination, or if a ledger records its command.
    pub fn of_template(template: &TemplateSettings) -> Option<FailureMark> {
        if template.exec.is_none() || template.destination.is_empty() || template.ledger.is_some() {
            return None;
        }
        Some(match split_base_directory(&template.destination).filter(|_| !template.for_each.is_empty()) {
            Some((directory, rest)) => FailureMark { output: directory.into(), name: rest.to_owned() },
            None => FailureMark::of_file(template.destination.as_ref()),
        })
    }

    pub async fn exists(&self) -> bool {
        self.with_path(|path| path.try_exists()).await.unwrap_or(false)
    }

    /// Records the result of the command.
    ///
    /// An interrupted command leaves no mark. It may be one that restarts this process or the host, and would then run
    /// after every start.
    pub async fn update(&self, result: &Result<(), CommandError>, report: &LogCallback) {
        let has_failed = result.as_ref().is_err_and(|error| !error.was_interrupted);
        let updated = self.with_path(move |path| match (has_failed, path.exists()) {
            (true, false) => File::create_new(path).and_then(|_| File::open(parent_directory(path))?.sync_all()),
            (false, true) => fs::remove_file(path),
            (true, true) | (false, false) => Ok(()),
        });
        if let Err(error) = updated.await {
            let output = self.output.display();
            let reason = format_io_error(&error);
            report(Level::Warn, &format!("could not record the result of the command for {output}: {reason}"));
        }
    }

    async fn with_path<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let FailureMark { output, name } = self.clone();
        let located = move || {
            let output = follow_links(&output);
            let directory = if output.is_dir() { &output } else { parent_directory(&output) };
            work(&directory.join(format!(".{}.command-failed", sanitize_file_name(&name))))
        };
        isolated::run(&self.output, located).await?
    }
}
