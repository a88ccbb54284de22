//! The KV store: `/v1/kv`.

use serde::Deserialize;

use super::{build_call_with_name, wire};
use crate::{Call, Client, Request};

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KvEntry {
    /// The full key.
    pub key: String,
    /// The value, already decoded from base64.
    #[serde(deserialize_with = "wire::bytes")]
    pub value: Vec<u8>,
    /// A number for the application's own use.
    pub flags: u64,
    /// The ID of the session that holds the lock.
    #[serde(deserialize_with = "wire::deserialize_empty_as_none")]
    pub session: Option<String>,
    /// The number of times that the lock has been acquired.
    pub lock_index: u64,
    /// The index at which the key was created.
    pub create_index: u64,
    /// The index of the last write, for [`Condition::Cas`].
    pub modify_index: u64,
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition<'a> {
    /// Writes unconditionally.
    Always,
    /// Writes if the key has this modify index. With index 0, writes only if the key does not exist.
    Cas(u64),
    /// Writes if this session can acquire the lock, and acquires it.
    Acquire(&'a str),
    /// Writes if this session holds the lock, and releases it.
    Release(&'a str),
}

/// The KV endpoints. Created by [`Client::kv`]. Keys have no leading slash. Writes return whether they were applied.
pub struct Kv<'a>(pub(super) &'a Client);

impl Kv<'_> {
    /// Reads a key.
    pub fn get(&self, key: &str) -> Request<Option<KvEntry>> {
        self.0.single_record_request(build_kv_call("GET", key))
    }

    /// Reads all keys with a prefix.
    pub fn list(&self, prefix: &str) -> Request<Vec<KvEntry>> {
        self.0.request(build_kv_call("GET", prefix).with("recurse", ""), |raw| {
            raw.optional().map(Option::unwrap_or_default)
        })
    }

    /// Lists the names of keys with a prefix. Unless `separator` is empty, each name is cut off after the first
    /// `separator` that follows the prefix.
    pub fn keys(&self, prefix: &str, separator: &str) -> Request<Vec<String>> {
        let call = build_kv_call("GET", prefix).with("keys", "").with("separator", separator);
        self.0.request(call, |raw| raw.optional().map(Option::unwrap_or_default))
    }

    /// Writes a key.
    pub fn put(&self, key: &str, value: impl Into<Vec<u8>>) -> Request<bool> {
        self.put_with(key, value, 0, Condition::Always)
    }

    /// Writes a key with flags, if a condition is met.
    pub fn put_with(
        &self,
        key: &str,
        value: impl Into<Vec<u8>>,
        flags: u64,
        condition: Condition<'_>,
    ) -> Request<bool> {
        let mut call = build_kv_call("PUT", key).body(value.into());
        if flags != 0 {
            call = call.with("flags", flags.to_string());
        }
        self.0.json(match condition {
            Condition::Always => call,
            Condition::Cas(index) => call.with("cas", index.to_string()),
            Condition::Acquire(session) => call.with("acquire", session),
            Condition::Release(session) => call.with("release", session),
        })
    }

    /// Deletes a key. A missing key is not an error.
    pub fn delete(&self, key: &str) -> Request<bool> {
        self.0.json(build_kv_call("DELETE", key))
    }

    /// Deletes a key if it has this modify index.
    pub fn delete_cas(&self, key: &str, modify_index: u64) -> Request<bool> {
        self.delete(key).with("cas", modify_index.to_string())
    }

    /// Deletes all keys with a prefix. An empty prefix deletes every key.
    pub fn delete_tree(&self, prefix: &str) -> Request<bool> {
        self.delete(prefix).with("recurse", "")
    }
}

fn build_kv_call(method: &'static str, key: &str) -> Call {
    build_call_with_name(method, "/v1/kv", key)
}
