//! An entry of the key/value store, and the operations that write one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::state::tables::{Index, SessionId};

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// The whole key, exactly as written.
    pub key: String,
    /// The value, at most [`super::VALUE_BYTES_MAX`] unless configured otherwise.
    #[serde(with = "crate::state::stored::shared_bytes")]
    pub value: Arc<[u8]>,
    /// Opaque to us, meaningful to clients (the lock helpers use it).
    pub flags: u64,
    /// The session that holds the lock; empty when free.
    pub session: SessionId,
    /// Times the lock was acquired since the key was last written without it (Consul counts so).
    pub lock_index: u64,
    /// When the key appeared.
    pub create_index: Index,
    /// When anything of it last changed.
    pub modify_index: Index,
}

/// A key/value operation that writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvOp {
    /// Write value and flags. An unchanged value keeps its index.
    Set(KvWrite),
    /// Write if the key's modify index is `index`; zero means the key must not exist.
    Cas {
        /// What to write.
        write: KvWrite,
        /// The index the client saw.
        index: Index,
    },
    /// Write and take the lock for a session.
    Lock {
        /// What to write.
        write: KvWrite,
        /// The session that wants it.
        session: SessionId,
    },
    /// Write and give the lock back.
    Unlock {
        /// What to write.
        write: KvWrite,
        /// The session that holds it.
        session: SessionId,
    },
    /// Remove a key.
    Delete {
        /// The key.
        key: String,
    },
    /// Remove a key if its modify index is `index`.
    DeleteCas {
        /// The key.
        key: String,
        /// The index the client saw.
        index: Index,
    },
    /// Remove every key that starts with a prefix; an empty prefix means all.
    DeleteTree {
        /// The prefix.
        prefix: String,
    },
}

/// A key with the value and flags to store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvWrite {
    /// The key.
    pub key: String,
    /// The value.
    #[serde(with = "crate::state::stored::shared_bytes")]
    pub value: Arc<[u8]>,
    /// The client's flags.
    pub flags: u64,
}
