//! Writes the files of a template that is not in a group. Also runs the template's check and updates its ledger entry.

use std::sync::Arc;

use agent_runtime::task::spawn_blocking;

use super::retries::is_temporary_write_error;
use super::settings::TemplateSettings;
use super::staging::{
    RenderedOutput, check_staged_file, run_check_command, stage_destination_files, write_additional_files,
    write_all_files,
};

/// The result of a successful write.
pub(crate) struct WriteOutcome {
    /// Whether the template's command must run.
    pub needs_command: bool,
    /// Whether the write replaced a local edit. Only known for a hub's template.
    pub was_edited: bool,
}

/// Why a template's files are not up to date.
pub(crate) struct WriteError {
    pub reason: String,
    /// Whether the same write must be attempted again.
    pub must_retry: bool,
}

/// Writes a template's output.
pub(crate) async fn write_template(
    mut template: TemplateSettings,
    product: Arc<RenderedOutput>,
) -> Result<WriteOutcome, WriteError> {
    let Some(ledger) = template.ledger.clone() else {
        return Ok(WriteOutcome { needs_command: write_files(template, product, false).await?, was_edited: false });
    };
    let retried = |reason| WriteError { reason, must_retry: true };
    let claim = ledger.record_planned_write(template.clone(), Arc::clone(&product)).await.map_err(retried)?;
    let written = WriteOutcome { needs_command: claim.is_command_owed, was_edited: claim.was_edited };
    template.perms = template.perms.or(claim.deleted_destination_mode());
    write_files(template.clone(), product, claim.is_command_owed).await?;
    ledger.record_completed_write(template, claim).await.map_err(retried)?;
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
    // Retry a hub's template after any file error, because the site may have no operator to trigger another attempt.
    let is_from_hub = template.ledger.is_some();
    let failed =
        move |reason: String| WriteError { must_retry: is_from_hub || is_temporary_write_error(&reason), reason };
    let rejected = |reason: String| WriteError { must_retry: is_temporary_write_error(&reason), reason };
    let Some(check) = template.check.clone() else {
        return run_blocking(move || write_all_files(&template, &product)).await.map_err(failed);
    };
    let destination = template.destination.clone();
    let staged = run_blocking(move || {
        Ok((write_additional_files(&template, &product)?, stage_destination_files(&template, &product)?))
    });
    let (mut changed, staged) = staged.await.map_err(failed)?;
    if is_owed && staged.is_empty() {
        run_check_command(&check, &destination, &destination).await.map_err(rejected)?;
    }
    for file in staged {
        check_staged_file(&check, &file).await.map_err(rejected)?;
        run_blocking(move || file.install()).await.map_err(failed)?;
        changed = true;
    }
    Ok(changed)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    spawn_blocking(work).await.map_err(|error| error.to_string())?
}
