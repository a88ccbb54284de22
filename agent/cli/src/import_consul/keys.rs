//! Imports keys, sessions and locks.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::go::escape_path;
use agent_core::consul_snapshot::{ConsulState, KvEntry};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::writer::{Writer, put_json_call};
use crate::client::Call;
use crate::command::{json_array_items, json_field_text};

/// The maximum number of keys in one transaction.
const BATCH_KEYS_MAX: usize = 64;

/// The maximum size of the keys and values in one transaction, in bytes before base64 encoding.
const BATCH_BYTES_MAX: usize = 128 << 10;

impl Writer<'_> {
    pub fn import_keys_and_sessions(&mut self, saved: &ConsulState) -> Result<(), String> {
        let mut free = Vec::new();
        let mut locked = Vec::new();
        self.progress.start("Comparing keys", saved.keys.len() as u64);
        for entry in &saved.keys {
            self.progress.advance(1);
            if !self.plan.deleted_keys.contains(&entry.key)
                && !self.is_newer(Call::get(format!("/v1/kv/{}", escape_path(&entry.key))))?
            {
                if entry.session.is_empty() { free.push(entry) } else { locked.push(entry) }
            }
        }
        self.import_keys(&free)?;
        self.import_sessions(&saved.sessions, &locked)
    }

    fn import_keys(&mut self, mut keys: &[&KvEntry]) -> Result<(), String> {
        self.progress.start("Importing keys", keys.len() as u64);
        while !keys.is_empty() {
            let mut bytes = 0;
            let fits = |key: &&KvEntry| {
                bytes += key.key.len() + key.value.len();
                bytes <= BATCH_BYTES_MAX
            };
            let batch;
            (batch, keys) = keys.split_at(keys.iter().copied().take(BATCH_KEYS_MAX).take_while(fits).count().max(1));
            if batch.len() > 1
                && self.send(put_json_call("/v1/txn", &batch.iter().copied().map(kv_set_operation).collect()))?.status
                    == 200
            {
                self.progress.advance(batch.len());
                continue;
            }
            // Write the keys one by one, without a transaction. This happens in two cases. Either the batch has only
            // one key, which may be too large for a transaction. Or the transaction has failed, possibly because of
            // just one bad key.
            for entry in batch {
                self.write(put_key_call(entry), &format!("key {:?}", entry.key))?;
            }
        }
        Ok(())
    }

    /// Imports sessions with their IDs, and the `locked` keys that they hold. A holder that is still running keeps its
    /// locks. Any other session ends as usual, which releases or deletes its keys.
    fn import_sessions(&mut self, sessions: &[Value], locked: &[&KvEntry]) -> Result<(), String> {
        self.progress.start("Importing sessions", (sessions.len() + locked.len()) as u64);
        let existing = self.get("/v1/session/list")?;
        let existing: BTreeSet<String> =
            json_array_items(&existing).iter().map(|session| json_field_text(session, "ID")).collect();
        let mut locks: BTreeMap<&str, Vec<&KvEntry>> = BTreeMap::new();
        locked.iter().for_each(|entry| locks.entry(&entry.session).or_default().push(entry));
        for session in sessions {
            let id = json_field_text(session, "ID");
            let create = put_json_call("/v1/session/create", session).with("import-id", &id);
            let exists = existing.contains(&id) || self.write(create, &format!("session {id}"))?.is_some();
            for entry in locks.remove(id.as_str()).unwrap_or_default() {
                let call = match exists {
                    true => put_key_call(entry).with("acquire", &id),
                    false if session["Behavior"] == "delete" => continue,
                    false => put_key_call(entry).with("cas", "0"),
                };
                let label = format!("key {:?}", entry.key);
                if self.write(call, &label)?.is_some_and(|response| response.body.starts_with(b"false")) {
                    self.report.remarks.push(format!("Skipped {label}: its lock has changed since the snapshot"));
                }
            }
        }
        // A key can name a session that no longer exists.
        self.import_keys(&Vec::from_iter(locks.into_values().flatten()))
    }
}

fn put_key_call(KvEntry { key, value, flags, .. }: &KvEntry) -> Call {
    Call::new("PUT", format!("/v1/kv/{}", escape_path(key))).with("flags", flags.to_string()).body(value.clone())
}

fn kv_set_operation(KvEntry { key, value, flags, .. }: &KvEntry) -> Value {
    json!({"KV": {"Verb": "set", "Key": key, "Value": STANDARD.encode(value), "Flags": flags}})
}
