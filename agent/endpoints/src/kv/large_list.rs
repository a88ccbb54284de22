//! Encodes a large list of KV entries as its reader takes it, so that a full server can still export its keys.

use std::sync::Arc;

use agent_core::state::tables::KvEntry;
use agent_http::message::json::{self, ArrayEncoder};
use agent_http::message::request::Delivery;
use agent_http::message::{ApiError, Request, Response};
use agent_http::{BodyError, Chunks, Content};
use agent_node_rules::pressure::Level;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::task::yield_now;

use super::{KvView, encode, estimated_json_bytes};
use crate::{AgentApi, response_memory};

/// A list up to this size is always encoded whole, so that it can be cached and shared.
const WHOLE_LIST_BYTES_MIN: usize = 1 << 20;

/// The size at which a chunk ends.
const CHUNK_BYTES: usize = 32 << 10;

/// The number of entries that are measured between two yields to the runtime.
const ENTRIES_PER_YIELD: usize = 1024;

/// Whether a list of these entries would take more than an eighth of the budget for responses.
pub(super) fn is_large<'a>(
    api: &AgentApi,
    request: &Request,
    mut entries: impl Iterator<Item = &'a Arc<KvEntry>>,
) -> bool {
    let capacity = api.shedding.responses.capacity().filter(|_| request.delivery != Delivery::InProcess);
    capacity.is_some_and(|capacity| {
        let bytes_max = (capacity / 8).max(WHOLE_LIST_BYTES_MIN);
        entries.try_fold(bytes_max, |left, entry| left.checked_sub(estimated_json_bytes(entry))).is_none()
    })
}

/// A JSON body that contains an array of entries.
#[derive(Default)]
pub(super) struct LargeList {
    pub before: Bytes,
    pub entries: Vec<Arc<KvEntry>>,
    pub after: Bytes,
    pub pretty: bool,
}

impl LargeList {
    pub async fn into_response(self, api: &AgentApi, request: &Request) -> Result<Response, ApiError> {
        let budget = &api.shedding.responses;
        let largest = self.entries.iter().map(|entry| estimated_json_bytes(entry)).max().unwrap_or(0);
        let buffer_bytes = size_of_val(&self.entries[..]) + self.before.len() + 2 * (CHUNK_BYTES + largest);
        let length = self.measure().await;
        // The list keeps deleted and replaced entries in memory, which only the memory monitor sees.
        let level = api.shedding.subscribe_to_level();
        let pieces = stream::iter(self.into_pieces()).then(move |piece| {
            let is_memory_low = level.as_ref().is_some_and(|level| *level.borrow() >= Level::Requests);
            async move {
                yield_now().await;
                if is_memory_low { Err(BodyError("the agent is near its memory limit".to_owned())) } else { Ok(piece) }
            }
        });
        let mut body = Content::Stream(Chunks::from_results(pieces).with_sizes(Some(length), buffer_bytes));
        if request.delivery != Delivery::Streamed {
            let _charge = response_memory::reserve(budget, request, length).await?;
            body = Content::Whole(body.collect_limited(length).await.map_err(ApiError::busy)?);
        }
        Ok(Response { body, ..Response::from_encoded_json("") })
    }

    /// Returns the exact size of the body, without encoding the values.
    async fn measure(&self) -> usize {
        let mut array = ArrayEncoder::new(self.pretty);
        let mut length = self.before.len() + self.after.len();
        for batch in self.entries.chunks(ENTRIES_PER_YIELD) {
            let views = batch.iter().map(|entry| KvView::new(entry));
            let views = views.map(|view| KvView { value: view.value.map(|value| &value[..0]), ..view });
            array.append(&json::encode(&Vec::from_iter(views), self.pretty));
            length += array.take().len() + batch.iter().map(|entry| entry.value.len().div_ceil(3) * 4).sum::<usize>();
            yield_now().await;
        }
        length + array.finish().len()
    }

    fn into_pieces(self) -> impl Iterator<Item = Bytes> + Send + Sync {
        let LargeList { before, entries, after, pretty } = self;
        let mut entries = entries.into_iter();
        let mut array = Some(ArrayEncoder::new(pretty));
        let elements = std::iter::from_fn(move || {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < CHUNK_BYTES
                && let Some(entry) = entries.next()
            {
                bytes += estimated_json_bytes(&entry);
                batch.push(entry);
            }
            if batch.is_empty() {
                return array.take().map(ArrayEncoder::finish);
            }
            let array = array.as_mut()?;
            array.append(&encode(&batch, pretty));
            Some(array.take())
        });
        [before].into_iter().chain(elements.map(Bytes::from)).chain([after]).filter(|piece| !piece.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_chunks_and_their_length_match_the_list_encoded_whole() {
        for (count, pretty) in [0, 1, 2500].into_iter().flat_map(|count| [(count, false), (count, true)]) {
            let entry =
                |n: usize| KvEntry { key: format!("<ä>/{n}"), value: vec![7; n % 50].into(), ..KvEntry::default() };
            let entries = Vec::from_iter((0..count).map(entry).map(Arc::new));
            let expected = [b"(", &encode(&entries, pretty)[..], b")"].concat();
            let list = LargeList { before: "(".into(), entries, after: ")".into(), pretty };
            assert_eq!(list.measure().await, expected.len());
            assert!(Vec::from_iter(list.into_pieces()).concat() == expected, "{count} {pretty}");
        }
    }
}
