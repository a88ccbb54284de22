//! The entries of the key/value store, and the operations that write them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::state::tables::{Index, SessionId};

/// A key with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// The full key, exactly as written.
    pub key: String,
    /// The value, at most [`super::VALUE_BYTES_MAX`] unless configured otherwise.
    #[serde(with = "crate::state::stored::shared_bytes")]
    pub value: Arc<[u8]>,
    /// Opaque client flags. The lock helpers use them.
    pub flags: u64,
    /// The session that holds the lock; empty if the key is not locked.
    pub session: SessionId,
    /// The number of times that the lock has been acquired. As in Consul, a write that is not a lock operation resets
    /// this number.
    pub lock_index: u64,
    /// The Raft index at which the key was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// A KV write operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvOp {
    /// Write the value and flags. If the entry stays the same, its modify index does not advance.
    Set(KvWrite),
    /// Write if the key's modify index is `index`; zero means the key must not exist.
    Cas {
        /// The key, value and flags to write.
        write: KvWrite,
        /// The expected modify index.
        index: Index,
    },
    /// Write and acquire the lock for a session.
    Lock {
        /// The key, value and flags to write.
        write: KvWrite,
        /// The session that acquires the lock.
        session: SessionId,
    },
    /// Write and release the lock.
    Unlock {
        /// The key, value and flags to write.
        write: KvWrite,
        /// The session that holds the lock.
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
        /// The expected modify index.
        index: Index,
    },
    /// Remove every key that starts with a prefix; an empty prefix removes all keys.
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
