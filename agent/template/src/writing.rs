//! Writes the files of a template that is not in a group. Also runs the template's check and updates its ledger entry.

use std::sync::Arc;

use agent_runtime::task::spawn_blocking;

use super::check::check_file;
use super::retries::WriteError;
use super::settings::TemplateSettings;
use super::staging::{RenderedOutput, stage_destination_files, write_additional_files, write_all_files};

/// The result of a successful write.
pub(crate) struct WriteOutcome {
    /// Whether the template's command must run.
    pub needs_command: bool,
    /// Whether the write replaced a local edit. Only known for a hub's template.
    pub was_edited: bool,
}

/// Writes a template's output.
pub(crate) async fn write_template(
    mut template: TemplateSettings,
    product: Arc<RenderedOutput>,
) -> Result<WriteOutcome, WriteError> {
    let Some(ledger) = template.ledger.clone() else {
        return Ok(WriteOutcome { needs_command: write_files(template, product, false).await?, was_edited: false });
    };
    let claim =
        ledger.record_planned_write(template.clone(), Arc::clone(&product)).await.map_err(WriteError::retried)?;
    let written = WriteOutcome { needs_command: claim.is_command_owed, was_edited: claim.was_edited };
    template.perms = template.perms.or(claim.deleted_destination_mode());
    write_files(template.clone(), product, claim.is_command_owed).await?;
    ledger.record_completed_write(template, claim).await.map_err(WriteError::retried)?;
    Ok(written)
}

/// Replaces a template's files once its `check` command, if any, passes. Returns whether any file changed.
///
/// Normally `check` runs only on changed files. `is_owed` means that the template's `exec` command is going to run even
/// without a change. `check` then runs on the unchanged file too.
async fn write_files(
    template: TemplateSettings,
    product: Arc<RenderedOutput>,
    is_owed: bool,
) -> Result<bool, WriteError> {
    if template.check.is_none() {
        return run_blocking(move || write_all_files(&template, &product)).await;
    }
    let written = template.clone();
    let staged = run_blocking(move || {
        Ok((write_additional_files(&written, &product)?, stage_destination_files(&written, &product)?))
    });
    let (mut changed, staged) = staged.await?;
    if is_owed && staged.is_empty() {
        check_file(&template, template.destination.as_ref(), template.destination.as_ref()).await?;
    }
    for file in staged {
        check_file(&template, file.staged_path(), file.path()).await?;
        run_blocking(move || file.install()).await?;
        changed = true;
    }
    Ok(changed)
}

/// Runs a step that works on files.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, WriteError> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(error.to_string())).map_err(WriteError::retried)
}
