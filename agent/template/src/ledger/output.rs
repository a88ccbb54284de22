//! Reads back what a template has written.

use agent_core::state::blob::BlobRef;
use agent_runtime::durable_file;

use super::record::PathState;
use super::store::Store;
use super::{Ledger, disk};
use crate::files::{backup_path, resolve_in_sandbox};
use crate::settings::TemplateSettings;

impl Ledger {
    /// Returns the content of a template's destination file. Returns `None` if the file's current content did not come
    /// from the template, if the template also wrote other files, or if the content exceeds `bytes_max` bytes.
    pub async fn read_rendered_file(&self, template: TemplateSettings, bytes_max: u64) -> Option<Vec<u8>> {
        self.with_store(move |store| read_output(store, &template, bytes_max)).await
    }
}

fn read_output(store: &Store, template: &TemplateSettings, bytes_max: u64) -> Option<Vec<u8>> {
    let path = resolve_in_sandbox(&template.destination, &template.options.sandbox).ok()?;
    let mut files = store.get(&template.destination).files;
    files.remove(&backup_path(&path));
    let file = files.remove(&path).filter(|_| files.is_empty())?;
    let is_small = file.contents.iter().any(|content| content.size <= bytes_max);
    if !is_small || !matches!(disk::inspect_path(&path, &[]), Ok(PathState::File(found, _)) if found.size <= bytes_max)
    {
        return None;
    }
    durable_file::read_bounded(&path).ok().filter(|bytes| file.contents.contains(&BlobRef::of(bytes)))
}
