//! Splits a list into batches of a few records, and recognizes the batches that a change did not affect.

use std::cmp::Ordering;
use std::sync::{Arc, Weak};

use agent_core::split_mix::mix_bits;
use agent_core::state::catalog::{HealthInstance, NodeScopedRecord, ServiceTags};
use agent_core::state::tables::{Check, KvEntry};

/// The average number of records in a batch.
const RECORDS_PER_BATCH_AVERAGE: usize = 16;

/// The maximum number of records in a batch.
const RECORDS_PER_BATCH_MAX: usize = 64;

/// If a KV entry's value is larger than this many bytes, the entry becomes the last one in its batch. This bounds the
/// size of a batch.
const LARGE_VALUE_THRESHOLD_BYTES: usize = 4 << 10;

/// The estimated memory that a [`BatchId`] uses per record, in bytes. This includes a margin, because a weak reference
/// keeps a record's memory allocated even after the record is replaced.
const ESTIMATED_BYTES_PER_RECORD: usize = 48;

/// A state record that can appear in a list. A change to the record replaces its `Arc`.
pub trait ListRecord: Send + Sync + 'static {
    /// Whether a batch ends after this record. The result depends only on the record, so that adding or removing a
    /// record does not move the boundaries of the other batches.
    fn ends_batch(&self) -> bool;
}

impl ListRecord for HealthInstance {
    fn ends_batch(&self) -> bool {
        is_batch_boundary(self.key())
    }
}

impl ListRecord for Check {
    fn ends_batch(&self) -> bool {
        is_batch_boundary(self.key())
    }
}

impl ListRecord for ServiceTags {
    fn ends_batch(&self) -> bool {
        is_batch_boundary((&self.name, ""))
    }
}

impl ListRecord for KvEntry {
    fn ends_batch(&self) -> bool {
        self.value.len() > LARGE_VALUE_THRESHOLD_BYTES || is_batch_boundary((&self.key, ""))
    }
}

/// Whether a batch ends at this key. On average, true for one out of every [`RECORDS_PER_BATCH_AVERAGE`] keys.
fn is_batch_boundary((first, second): (&str, &str)) -> bool {
    let hash =
        |hash, text: &str| text.bytes().fold(hash, |hash: u64, byte| hash.wrapping_mul(257).wrapping_add(byte.into()));
    mix_bits(hash(hash(1, first), second)).is_multiple_of(RECORDS_PER_BATCH_AVERAGE as u64)
}

/// The identity of a batch: the memory addresses of its records. Two batches with the same identity have the same
/// records.
///
/// The identity holds weak references. They keep no record alive, but they prevent a new record from being allocated at
/// the same address.
#[derive(Debug)]
pub(super) struct BatchId(Vec<Weak<dyn Send + Sync>>);

impl BatchId {
    fn of<T: ListRecord>(records: &[&Arc<T>]) -> BatchId {
        let weak = |record: &&Arc<T>| -> Weak<dyn Send + Sync> { Arc::<T>::downgrade(record) };
        BatchId(records.iter().map(weak).collect())
    }

    fn record_pointers(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|record| record.as_ptr().addr())
    }

    pub fn size_bytes(&self) -> usize {
        self.0.len() * ESTIMATED_BYTES_PER_RECORD
    }
}

impl Ord for BatchId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.record_pointers().cmp(other.record_pointers())
    }
}

impl PartialOrd for BatchId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for BatchId {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for BatchId {}

/// A few consecutive records of a list.
pub(super) struct Batch<'a> {
    /// The batch's identity; `None` if the batch cannot be reused.
    pub id: Option<BatchId>,
    pub records: usize,
    /// Filters the records and encodes them as a complete array or object.
    pub encode: Box<dyn FnOnce() -> Vec<u8> + Send + 'a>,
}

/// The batches of a list, in order.
pub struct Batches<'a> {
    pub(super) brackets: [u8; 2],
    pub(super) batches: Box<dyn Iterator<Item = Batch<'a>> + Send + 'a>,
}

impl<'a> Batches<'a> {
    /// Creates batches that are reused while their records are unchanged. `encode` must return an array that depends
    /// only on the records and the request.
    pub fn of_cacheable_records<T: ListRecord>(
        records: impl Iterator<Item = &'a Arc<T>> + Send + 'a,
        encode: impl Fn(&[&'a Arc<T>]) -> Vec<u8> + Copy + Send + 'a,
    ) -> Self {
        let mut records = records.fuse();
        Batches::from_fn(move || {
            let mut batch = Vec::with_capacity(RECORDS_PER_BATCH_MAX);
            for record in records.by_ref().take(RECORDS_PER_BATCH_MAX) {
                batch.push(record);
                if record.ends_batch() {
                    break;
                }
            }
            Batch { id: Some(BatchId::of(&batch)), records: batch.len(), encode: Box::new(move || encode(&batch)) }
        })
    }

    /// Splits `records` into batches. Unlike the batches of `of_cacheable_records`, these are encoded again every
    /// time. `encode` must return a JSON array.
    pub fn of_records<T: Send + 'a>(
        records: impl IntoIterator<Item = T, IntoIter: Send + 'a>,
        encode: impl Fn(&[T]) -> Vec<u8> + Copy + Send + 'a,
    ) -> Self {
        let mut records = records.into_iter().fuse();
        Batches::from_fn(move || {
            let batch: Vec<T> = records.by_ref().take(RECORDS_PER_BATCH_AVERAGE).collect();
            Batch { id: None, records: batch.len(), encode: Box::new(move || encode(&batch)) }
        })
    }

    /// Marks the batches as JSON objects instead of arrays.
    pub(crate) fn into_json_object(self) -> Self {
        Batches { brackets: *b"{}", ..self }
    }

    /// Builds the batches by calling `next` until it returns an empty batch.
    fn from_fn(next: impl FnMut() -> Batch<'a> + Send + 'a) -> Self {
        Batches {
            brackets: *b"[]",
            batches: Box::new(std::iter::repeat_with(next).take_while(|batch| batch.records > 0)),
        }
    }
}
