//! A KV client that performs writes, check-and-set operations, deletes and reads on its own keys. It tracks the
//! possible values of each key.
//!
//! After a write with an unknown outcome, the client switches to a new prefix. The old keys are never written again, so
//! their possible values stay known.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::SharedClientState;
use crate::client::{Client, Response};

/// The number of keys under one prefix.
const KEYS_PER_PREFIX: u64 = 5;

/// Runs a KV client until `writes_end`.
pub async fn run(scene: SharedClientState, number: u64) {
    let mut user = KvClient { client: scene.client(&format!("kv{number}")), scene, number, generation: 0, values: 0 };
    while tokio::time::Instant::now() < user.scene.writes_end {
        let known = match user.scene.random.below(10) {
            0..=3 => user.put().await,
            4 => user.cas().await,
            5 => user.delete().await,
            6 => user.delete_all().await,
            7 => user.list().await,
            _ => user.get().await,
        };
        if known.is_none() {
            user.generation += 1;
        }
        user.scene.pause(5, 250).await;
    }
}

struct KvClient {
    client: Client,
    scene: SharedClientState,
    number: u64,
    generation: u64,
    values: u64,
}

impl KvClient {
    fn prefix(&self) -> String {
        format!("kv/{}/{}/", self.number, self.generation)
    }

    fn random_key(&self) -> String {
        format!("{}{}", self.prefix(), self.scene.random.below(KEYS_PER_PREFIX))
    }

    fn next_value(&mut self) -> String {
        self.values += 1;
        format!("{}-{}", self.number, self.values)
    }

    /// Writes a key. Returns `None` if the outcome is unknown.
    async fn write(&mut self, key: &str, parameters: &str, value: &str) -> Option<bool> {
        self.scene.oracle.checkers().durability.record_write_started(key, Some(value));
        let answer = self.scene.write(&mut self.client, &format!("/v1/kv/{key}{parameters}"), value).await?;
        let written = answer.trim() == "true";
        let mut checks = self.scene.oracle.checkers();
        match written {
            true => checks.durability.record_acknowledged(key, Some(value)),
            false => checks.durability.record_rejected(key),
        }
        Some(written)
    }

    async fn put(&mut self) -> Option<()> {
        let key = self.random_key();
        let value = self.next_value();
        let written = self.write(&key, "", &value).await?;
        self.scene.oracle.record_violation(ensure_true(written, || format!("kv: a put of {key} was refused")));
        Some(())
    }

    /// Performs a check-and-set with either the current index or a deliberately wrong index.
    async fn cas(&mut self) -> Option<()> {
        let key = self.random_key();
        let value = self.next_value();
        let Some(index) = self.read_modify_index(&key).await else { return Some(()) };
        let right = self.scene.random.chance_per_mille(600);
        let index = if right { index } else { index + 1_000_000 };
        let written = self.write(&key, &format!("?cas={index}"), &value).await?;
        self.scene
            .oracle
            .record_violation(ensure_true(written == right, || format!("kv: cas={index} of {key} answered {written}")));
        Some(())
    }

    async fn read_modify_index(&mut self, key: &str) -> Option<u64> {
        let response = self.read(&format!("/v1/kv/{key}"), "").await?;
        Some(response.json()[0]["ModifyIndex"].as_u64().unwrap_or(0))
    }

    async fn delete(&mut self) -> Option<()> {
        let key = self.random_key();
        self.scene.oracle.checkers().durability.record_write_started(&key, None);
        let response = self.client.request("DELETE", &format!("/v1/kv/{key}"), "").await.ok()?;
        if response.status != 200 {
            return None;
        }
        self.scene.oracle.checkers().durability.record_acknowledged(&key, None);
        Some(())
    }

    async fn delete_all(&mut self) -> Option<()> {
        let prefix = self.prefix();
        let keys = self.scene.oracle.checkers().durability.records_with_prefix(&prefix);
        keys.iter().for_each(|key| self.scene.oracle.checkers().durability.record_write_started(key, None));
        let response = self.client.request("DELETE", &format!("/v1/kv/{prefix}?recurse"), "").await.ok()?;
        if response.status != 200 {
            return None;
        }
        keys.iter().for_each(|key| self.scene.oracle.checkers().durability.record_acknowledged(key, None));
        Some(())
    }

    async fn get(&mut self) -> Option<()> {
        let key = self.random_key();
        let mode = ["", "?consistent", "?stale"][usize::try_from(self.scene.random.below(3)).expect("below three")];
        if let Some(response) = self.read(&format!("/v1/kv/{key}"), mode).await {
            let found = decode_entry_value(&response.json()[0]);
            let verdict = self.scene.oracle.checkers().durability.check_read(&key, found.as_deref());
            self.scene.oracle.record_violation(verdict);
        }
        Some(())
    }

    /// Lists the current prefix and checks the value of every tracked key.
    async fn list(&mut self) -> Option<()> {
        let prefix = self.prefix();
        if let Some(response) = self.read(&format!("/v1/kv/{prefix}"), "?recurse").await {
            let json = response.json();
            let listed = json.as_array().cloned().unwrap_or_default();
            let keys = self.scene.oracle.checkers().durability.records_with_prefix(&prefix);
            for key in keys {
                let entry = listed.iter().find(|entry| entry["Key"] == *key);
                let verdict = self
                    .scene
                    .oracle
                    .checkers()
                    .durability
                    .check_read(&key, entry.and_then(decode_entry_value).as_deref());
                self.scene.oracle.record_violation(verdict);
            }
        }
        Some(())
    }

    async fn read(&mut self, query: &str, parameters: &str) -> Option<Response> {
        let response = self.scene.read(&mut self.client, query, parameters).await.ok()?;
        matches!(response.status, 200 | 404).then_some(response)
    }
}

/// Returns the decoded value of an entry, or `None` if there is no entry.
pub(crate) fn decode_entry_value(entry: &Value) -> Option<String> {
    let decoded = STANDARD.decode(entry["Value"].as_str()?).ok()?;
    String::from_utf8(decoded).ok()
}

fn ensure_true(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}
