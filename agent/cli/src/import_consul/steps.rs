//! Records the progress of an import at the servers. The rules are in [`agent_core::migration::progress`].

use agent_api::RawResponse;
use agent_core::acl::record::ANONYMOUS_ACCESSOR_ID;
use agent_core::migration::progress::{ImportPart, ImportPlan, ImportStep};
use serde_json::{Value, json};

use super::writer::{Writer, put_json_call};
use crate::client::Call;

impl Writer<'_> {
    /// Starts or resumes the import, and returns what is left to do.
    pub fn start(&self, snapshot_id: &str, force: bool) -> Result<ImportPlan, String> {
        let response = self.send_step(&ImportStep::Start { snapshot: snapshot_id.to_owned(), force })?;
        match response.status {
            409 => Err(format!("Error starting the import: {}", String::from_utf8_lossy(&response.body))),
            _ => Ok(response.json()?),
        }
    }

    pub fn record_sent_part(&self, part: ImportPart, is_complete: bool) -> Result<(), String> {
        self.send_step(&ImportStep::Sent { part, is_complete })?.ok()?;
        Ok(())
    }

    fn send_step(&self, step: &ImportStep) -> Result<RawResponse, String> {
        self.send(put_json_call("/v1/operator/import/progress", &json!(step)))
    }

    /// Whether a resumed import must leave the record alone that `read` returns.
    pub fn is_newer(&self, read: Call) -> Result<bool, String> {
        let Some(start_index) = self.plan.keep_after else { return Ok(false) };
        let response = self.send(read)?;
        if response.status == 404 {
            return Ok(false);
        }
        let found: Value = response.json()?;
        let record = found.get(0).unwrap_or(&found);
        let indexes = record.get("RaftIndex").unwrap_or(record);
        // The servers create this token themselves, possibly after the first run.
        let is_default =
            record["AccessorID"] == ANONYMOUS_ACCESSOR_ID && indexes["CreateIndex"] == indexes["ModifyIndex"];
        Ok(!is_default && indexes["ModifyIndex"].as_u64() > Some(start_index))
    }
}
