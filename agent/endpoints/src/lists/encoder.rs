//! Joins batches of records into one JSON body, and reuses the batches of the previous body.
//!
//! Each batch is encoded as a complete array or object. Without its brackets, a batch is a run of elements that is
//! valid at any position, so the joined body equals the encoding of the whole list.

use std::collections::BTreeMap;
use std::ops::Range;

use agent_core::state::tables::Index;
use agent_core::state::{QueryResult, State};
use agent_http::message::ApiError;
use agent_http::message::authorize::Authorizer;
use bytes::Bytes;
use hyper::StatusCode;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::ListQuery;
use super::batch::{Batch, BatchId, Batches};

/// The amount of work between two yields to the runtime, in bytes of JSON. Encoding this much takes about 0.5 ms.
const YIELD_INTERVAL_BYTES: usize = 96 << 10;

/// The cost of filtering one record. Costs are measured in bytes of JSON: filtering a record takes as long as encoding
/// this many bytes.
const FILTER_COST_BYTES_PER_RECORD: usize = 64;

/// The number of bytes that can be copied in the time that it takes to encode one byte.
const COPY_SPEEDUP_OVER_ENCODING: usize = 8;

/// The size in bytes below which a single-batch body is not cached, because encoding it is as fast as looking it up.
const CACHED_BODY_BYTES_MIN: usize = 512;

/// The memory of a [`BatchSpan`] and its map entry, in bytes.
const BATCH_SPAN_OVERHEAD_BYTES: usize = 64;

/// The complete JSON body of a list.
#[derive(Debug)]
pub(super) struct EncodedList {
    pub index: Index,
    body: Bytes,
    /// Whether ACLs removed a record.
    is_filtered: bool,
    batches: usize,
    spans: BTreeMap<BatchId, BatchSpan>,
}

/// The location of one batch's JSON elements in an encoded body. The range excludes the comma before the first element.
#[derive(Debug)]
struct BatchSpan {
    bytes: Range<usize>,
    is_filtered: bool,
}

impl EncodedList {
    /// Wraps a body that was encoded in one piece. Such a body has no batches that a later encoding could reuse.
    pub fn from_whole_body(QueryResult { index, mut value }: QueryResult<Vec<u8>>, is_filtered: bool) -> Self {
        value.shrink_to_fit();
        EncodedList { index, body: value.into(), is_filtered, batches: 1, spans: BTreeMap::new() }
    }

    /// Returns the body with its index. If ACLs filtered the list, records that in `authorizer`, so that the response
    /// gets the header for filtered results.
    pub fn to_query_result(&self, authorizer: &Authorizer) -> QueryResult<Bytes> {
        if self.is_filtered {
            authorizer.set_access_denied_flag();
        }
        QueryResult { index: self.index, value: self.body.clone() }
    }

    /// Whether the body is so small that caching it would save no time.
    pub fn is_too_small_to_cache(&self) -> bool {
        self.batches <= 1 && self.body.len() < CACHED_BODY_BYTES_MIN
    }

    pub fn size_bytes(&self) -> usize {
        self.body.len() + self.spans.keys().map(|id| BATCH_SPAN_OVERHEAD_BYTES + id.size_bytes()).sum::<usize>()
    }
}

/// Encodes one list.
pub(super) struct Encoder<'a> {
    authorizer: &'a Authorizer,
    pretty: bool,
    previous: Option<&'a EncodedList>,
    large_lists: &'a Semaphore,
    permit: Option<SemaphorePermit<'a>>,
    /// The work done since the last yield, in bytes of JSON.
    work: usize,
}

impl<'a> Encoder<'a> {
    /// Creates an encoder. `previous` must be a result of the same query with the same permissions.
    pub fn new(
        authorizer: &'a Authorizer,
        pretty: bool,
        previous: Option<&'a EncodedList>,
        large_lists: &'a Semaphore,
    ) -> Self {
        Encoder { authorizer, pretty, previous, large_lists, permit: None, work: 0 }
    }

    /// Waits until a large list may be encoded.
    pub async fn wait_for_turn(&mut self) {
        self.permit = self.large_lists.acquire().await.ok();
    }

    /// Whether the list is still small after more `work`, or is one of the few large lists that may be in progress.
    fn may_continue(&mut self, work: usize) -> bool {
        if self.work + work >= YIELD_INTERVAL_BYTES && self.permit.is_none() {
            self.permit = self.large_lists.try_acquire().ok();
            return self.permit.is_some();
        }
        true
    }

    /// Returns `None` if the list must [wait for its turn](Encoder::wait_for_turn). It holds no memory meanwhile.
    pub async fn encode(&mut self, query: &dyn ListQuery, state: &State) -> Result<Option<EncodedList>, ApiError> {
        // The authorizer has a flag that it sets whenever it denies access. The loop below reads that flag to learn
        // whether ACLs hid any records. This request may have set the flag earlier, so clear it now and restore it
        // afterwards. Otherwise the list would be marked as filtered for all requests that share it.
        let had_refused = self.authorizer.take_access_denied_flag();
        let Batches { brackets, batches } = query.batches(state, self.pretty);
        let mut list = EncodedList {
            index: query.index(state),
            body: Bytes::new(),
            is_filtered: false,
            batches: 0,
            spans: BTreeMap::new(),
        };
        let mut runs = Vec::new();
        let mut length = 0;
        let mut is_cut_short = false;
        for Batch { id, records, encode } in batches {
            list.is_filtered |= self.authorizer.take_access_denied_flag();
            let (run, is_filtered) =
                self.find_previous_encoding(id.as_ref()).unwrap_or_else(|| self.encode_batch(records, encode));
            let start = length + usize::from(!run.is_empty());
            length = start + run.len();
            list.spans.extend(id.map(|id| (id, BatchSpan { bytes: start..length, is_filtered })));
            list.is_filtered |= is_filtered;
            list.batches += 1;
            runs.extend(Some(run).filter(|run| !run.is_empty()));
            let work = records * FILTER_COST_BYTES_PER_RECORD / COPY_SPEEDUP_OVER_ENCODING;
            if !self.may_continue(work) {
                is_cut_short = true;
                break;
            }
            self.yield_if_due(work).await;
        }
        list.is_filtered |= self.authorizer.was_access_denied();
        if had_refused {
            self.authorizer.set_access_denied_flag();
        }
        if is_cut_short || !self.may_continue(length / COPY_SPEEDUP_OVER_ENCODING) {
            return Ok(None);
        }
        list.body = self.concatenate_batches(brackets, runs, length).await?;
        Ok(Some(list))
    }

    fn find_previous_encoding(&self, id: Option<&BatchId>) -> Option<(Bytes, bool)> {
        let previous = self.previous?;
        let BatchSpan { bytes, is_filtered } = previous.spans.get(id?)?;
        Some((previous.body.slice(bytes.clone()), *is_filtered))
    }

    /// Encodes a batch as a JSON array or object, and strips the outer `[]` or `{}`. Also returns whether ACLs removed
    /// a record.
    fn encode_batch(&mut self, records: usize, encode: impl FnOnce() -> Vec<u8>) -> (Bytes, bool) {
        let json = Bytes::from(encode());
        self.work += json.len() + records * FILTER_COST_BYTES_PER_RECORD;
        let end = json.trim_ascii_end().len() - 1;
        (json.slice(1..json[..end].trim_ascii_end().len()), self.authorizer.take_access_denied_flag())
    }

    /// Joins `runs`, the encoded elements of each batch, into one body. `length` is their total size plus one separator
    /// per batch.
    async fn concatenate_batches(
        &mut self,
        [open, close]: [u8; 2],
        runs: Vec<Bytes>,
        length: usize,
    ) -> Result<Bytes, ApiError> {
        let mut body = Vec::new();
        // Under strict overcommit, a full server may have no room for this second copy.
        body.try_reserve_exact(length + 3).map_err(|_| {
            let text = format!("not enough memory for a list of {length} bytes: use a longer prefix or a filter");
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
        })?;
        body.push(open);
        for run in runs {
            if body.len() > 1 {
                body.push(b',');
            }
            body.extend_from_slice(&run);
            self.yield_if_due(run.len() / COPY_SPEEDUP_OVER_ENCODING).await;
        }
        body.extend((self.pretty && length > 0).then_some(b'\n'));
        body.push(close);
        body.extend(self.pretty.then_some(b'\n'));
        Ok(body.into())
    }

    /// Adds `work`, in bytes of JSON, to the work done so far. Yields to other tasks each time the total reaches
    /// `YIELD_INTERVAL_BYTES`.
    async fn yield_if_due(&mut self, work: usize) {
        self.work += work;
        if self.work < YIELD_INTERVAL_BYTES {
            return;
        }
        self.work = 0;
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_list_that_does_not_fit_in_memory_fails_only_its_request() {
        let authorizer = super::super::tests::request("/v1/kv/", None).authorizer;
        let large_lists = Semaphore::new(1);
        let mut encoder = Encoder::new(&authorizer, false, None, &large_lists);
        let error = encoder.concatenate_batches(*b"[]", Vec::new(), usize::MAX / 4).await.unwrap_err();
        assert_eq!(error.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}
