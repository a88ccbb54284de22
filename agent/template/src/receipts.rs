//! Records which templates have run their commands successfully, with which definition and content.
//!
//! Ordinarily a command runs only when its template's file changes. A template with receipts also runs the command
//! whenever no receipt matches: after the template's definition has changed, or after the command failed or was
//! interrupted.

use std::collections::BTreeMap;

use agent_core::digest::Digest;
use tokio::sync::watch;

use super::settings::TemplateSettings;
use super::staging::RenderedOutput;

/// The digest of each template's last successful run, by destination. Clones share their content.
#[derive(Clone, Debug, Default)]
pub struct CommandReceipts(pub watch::Sender<BTreeMap<String, Digest>>);

impl PartialEq for CommandReceipts {
    fn eq(&self, other: &CommandReceipts) -> bool {
        self.0.same_channel(&other.0)
    }
}

/// Removes the template's previous receipt and returns the receipt for `product`. The caller records the new receipt
/// once the commands succeed. Returns `None` if the template uses no receipts or already has this receipt.
pub(crate) fn pending_receipt(template: &TemplateSettings, product: &RenderedOutput) -> Option<Digest> {
    let TemplateSettings { renderer, config, contents, perms, check, exec, destination, .. } = template;
    let receipts = template.receipts.as_ref()?;
    let command = exec.as_ref().map(|exec| (&exec.command, exec.timeout));
    let run = serde_json::json!([renderer, config, contents, perms, check, command, product.digest().hex()]);
    let receipt = Digest::of(run.to_string().as_bytes());
    if receipts.0.borrow().get(destination) == Some(&receipt) {
        return None;
    }
    receipts.0.send_if_modified(|all| all.remove(destination).is_some());
    Some(receipt)
}

/// Records that a template's commands have succeeded.
pub(crate) fn record_receipt(template: &TemplateSettings, receipt: Digest) {
    if let Some(receipts) = &template.receipts {
        receipts.0.send_modify(|all| _ = all.insert(template.destination.clone(), receipt));
    }
}
