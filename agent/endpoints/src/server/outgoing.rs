//! Prepares large responses for the network: compresses them, and writes them in slices so that other tasks can run.

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_http::message::Response;
use agent_http::message::response::{Chunks, Content};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, VARY};
use hyper::http::request::Parts;
use hyper::{StatusCode, Version};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::yield_now;

/// The minimum size of a body that is worth compressing, in bytes.
const COMPRESSION_THRESHOLD_BYTES: usize = 8 << 10;

/// The number of input bytes to compress between two yields to the runtime.
const COMPRESSION_SLICE_BYTES: usize = 64 << 10;

/// The memory of a gzip encoder, in bytes.
const ENCODER_BYTES: usize = 352 << 10;

/// The number of bytes to write between two yields to the runtime.
const WRITE_SLICE_BYTES: usize = 512 << 10;

/// The maximum number of concurrent compressions of bodies larger than `COMPRESSION_SLICE_BYTES`.
const CONCURRENT_COMPRESSIONS_MAX: usize = 2;

/// The maximum number of bodies whose compressed form is cached, so that responses with the same body can reuse it.
const CACHED_BODIES_MAX: usize = 64;

/// The size limit of the compression cache, in bytes. It counts the uncompressed size of each body. The limit is
/// enforced before a body is added, so the newest body can exceed it.
const CACHED_BYTES_MAX: usize = 4 << 20;

/// The content coding that a request allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ContentCoding {
    /// The coding is not negotiated: the response is never compressed, regardless of `Accept-Encoding`.
    Fixed,
    /// The client does not accept gzip.
    Identity,
    /// The client accepts gzip.
    Gzip,
    /// The client accepts gzip, but uses HTTP/1.0. Without a length, it would take a truncated body for complete.
    GzipUnlessStreamed,
}

impl ContentCoding {
    /// Chooses the coding for a request. Responses to a client on the same host are not compressed, because that would
    /// only cost time. ACL responses are not compressed either. They contain secrets next to text that other users
    /// wrote, so their compressed size could reveal the secrets.
    pub(super) fn for_request(head: &Parts, peer: Option<SocketAddr>) -> ContentCoding {
        if peer.is_none_or(|peer| peer.ip().to_canonical().is_loopback()) || head.uri.path().starts_with("/v1/acl/") {
            return ContentCoding::Fixed;
        }
        let weight = |name: &str| {
            let values = head.headers.get_all(ACCEPT_ENCODING).into_iter().filter_map(|value| value.to_str().ok());
            values.flat_map(|value| value.split(',')).find_map(|entry| parse_coding_weight(name, entry))
        };
        match weight("gzip").or_else(|| weight("*")) {
            Some(weight) if weight > 0.0 && head.version < Version::HTTP_11 => ContentCoding::GzipUnlessStreamed,
            Some(weight) if weight > 0.0 => ContentCoding::Gzip,
            _ => ContentCoding::Identity,
        }
    }
}

/// Returns the weight of an `Accept-Encoding` entry, or `None` if the entry does not name `coding` (RFC 9110, section
/// 12.5.3).
fn parse_coding_weight(coding: &str, entry: &str) -> Option<f32> {
    let (name, parameter) = entry.split_once(';').unwrap_or((entry, "q=1"));
    let weight = || parameter.trim().strip_prefix(['q', 'Q'])?.strip_prefix('=')?.parse().ok();
    name.trim().eq_ignore_ascii_case(coding).then(|| weight().unwrap_or(0.0))
}

/// Compresses the responses of one listener. A body that several responses share is compressed once.
pub(super) struct Compressor {
    running: Semaphore,
    /// The compression cache, oldest entry first. Each entry holds a body and its compressed form.
    ///
    /// A body is looked up by its memory address. Holding the body ensures that no other body gets the same address.
    cache: Mutex<VecDeque<(Bytes, Arc<OnceCell<Bytes>>)>>,
}

impl Compressor {
    pub(super) fn new() -> Self {
        Compressor { running: Semaphore::new(CONCURRENT_COMPRESSIONS_MAX), cache: Mutex::default() }
    }

    /// Compresses a response if `coding` allows it, and returns whether it did. Small responses and streams of unknown
    /// length are unchanged.
    pub(super) async fn compress_response(&self, response: &mut Response, coding: ContentCoding) -> bool {
        let length = response.body.length().unwrap_or(0);
        if length < COMPRESSION_THRESHOLD_BYTES || coding == ContentCoding::Fixed || !is_compressible(response) {
            return false;
        }
        response.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
        match &mut response.body {
            _ if coding == ContentCoding::Identity => return false,
            Content::Stream(_) if coding == ContentCoding::GzipUnlessStreamed => return false,
            // Boxed, so that the futures of other requests reserve no space for the compression.
            Content::Whole(body) => *body = Box::pin(self.compress(body)).await,
            Content::Stream(chunks) => *chunks = gzip_chunks(std::mem::take(chunks), length),
        }
        response.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        response.headers.remove(CONTENT_LENGTH);
        true
    }

    async fn compress(&self, body: &Bytes) -> Bytes {
        let compressed = self.compressed_body_cell(body).get_or_init(|| self.gzip(body)).await.clone();
        if body.len() > CACHED_BYTES_MAX {
            self.lock().retain(|(other, _)| !is_same_buffer(other, body));
        }
        compressed
    }

    fn compressed_body_cell(&self, body: &Bytes) -> Arc<OnceCell<Bytes>> {
        if body.is_unique() {
            return Arc::default();
        }
        let mut cache = self.lock();
        if let Some((_, cell)) = cache.iter().find(|(other, _)| is_same_buffer(other, body)) {
            return Arc::clone(cell);
        }
        // Evict the bodies that only this cache still references. No later response can use them.
        cache.retain(|(other, _)| !other.is_unique());
        while cache.len() >= CACHED_BODIES_MAX
            || cache.iter().map(|(other, _)| other.len()).sum::<usize>() > CACHED_BYTES_MAX
        {
            cache.pop_front();
        }
        let cell = Arc::default();
        cache.push_back((body.clone(), Arc::clone(&cell)));
        cell
    }

    async fn gzip(&self, body: &[u8]) -> Bytes {
        let _permit = if body.len() > COMPRESSION_SLICE_BYTES { self.running.acquire().await.ok() } else { None };
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        for (number, slice) in body.chunks(COMPRESSION_SLICE_BYTES).enumerate() {
            if number > 0 {
                yield_now().await;
            }
            encoder.write_all(slice).expect("writing to a Vec cannot fail");
        }
        encoder.finish().expect("writing to a Vec cannot fail").into()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<(Bytes, Arc<OnceCell<Bytes>>)>> {
        self.cache.lock()
    }
}

/// Whether a response may be compressed. Only JSON and text qualify, which excludes snapshots and plugin files.
fn is_compressible(Response { status, headers, .. }: &Response) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_text = kind.starts_with(b"application/json") || kind.starts_with(b"text/plain");
    *status == StatusCode::OK && is_text && !headers.contains_key(CONTENT_ENCODING)
}

fn is_same_buffer(a: &Bytes, b: &Bytes) -> bool {
    std::ptr::eq::<[u8]>(&**a, &**b)
}

/// Compresses a stream of `remaining` bytes. Each chunk is flushed, because the next may be slow to arrive.
fn gzip_chunks(chunks: Chunks, mut remaining: usize) -> Chunks {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let buffer_bytes = chunks.buffer_bytes;
    let compressed = chunks.map(move |chunk| {
        if remaining > 0 {
            remaining = remaining.saturating_sub(chunk.len());
            encoder.write_all(&chunk).expect("writing to a Vec cannot fail");
            if remaining > 0 { encoder.flush() } else { encoder.try_finish() }.expect("writing to a Vec cannot fail");
        }
        std::mem::take(encoder.get_mut()).into()
    });
    compressed.with_sizes(None, buffer_bytes + ENCODER_BYTES)
}

/// Turns a large body into a stream of slices.
pub(super) fn slice_large_body(response: &mut Response) {
    if let Content::Whole(body) = &mut response.body
        && body.len() > WRITE_SLICE_BYTES
    {
        response.headers.insert(CONTENT_LENGTH, body.len().into());
        response.body = Content::Stream(stream_in_slices(std::mem::take(body)));
    }
}

/// Splits a body into slices, and yields to the runtime between them. A fast client never fills the socket's buffer, so
/// the write would otherwise never yield.
fn stream_in_slices(body: Bytes) -> Chunks {
    Chunks::new(stream::unfold(body, |mut rest| async move {
        if rest.is_empty() {
            return None;
        }
        yield_now().await;
        Some((rest.split_to(rest.len().min(WRITE_SLICE_BYTES)), rest))
    }))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::tests::{ApiFixture, fixture_without_catalog_sync, get, put};

    fn choose_coding(path: &str, peer: Option<&str>, accepted: &str) -> ContentCoding {
        let request = hyper::Request::get(path).header(ACCEPT_ENCODING, accepted).body(()).unwrap();
        ContentCoding::for_request(&request.into_parts().0, peer.map(|peer| peer.parse().unwrap()))
    }

    fn json_of_size(bytes: usize) -> Bytes {
        (0..).flat_map(|number: u32| format!("{number},").into_bytes()).take(bytes).collect()
    }

    async fn prepare_response(compressor: &Compressor, mut response: Response, coding: ContentCoding) -> Response {
        compressor.compress_response(&mut response, coding).await;
        slice_large_body(&mut response);
        response
    }

    #[tokio::test]
    async fn a_stream_of_known_length_is_compressed() {
        let json = json_of_size(1_200_000);
        let mut decoded = Vec::new();
        let body = Content::Stream(stream_in_slices(json.clone()).with_sizes(Some(json.len()), 0));
        let response = Response { body, ..Response::from_encoded_json("") };
        let response = prepare_response(&Compressor::new(), response, ContentCoding::Gzip).await;
        let compressed = response.body.collect_limited(json.len()).await.unwrap();
        GzDecoder::new(&compressed[..]).read_to_end(&mut decoded).unwrap();
        assert!(decoded == json);
    }

    #[tokio::test]
    async fn a_stream_keeps_its_length_for_http_1_0() {
        let request = hyper::Request::get("/v1/kv/").version(Version::HTTP_10).header(ACCEPT_ENCODING, "gzip");
        let coding = ContentCoding::for_request(&request.body(()).unwrap().into_parts().0, "192.0.2.1:1".parse().ok());
        let body = Content::Stream(Chunks::from_whole(json_of_size(100_000)));
        let length = body.length();
        let response = Response { body, ..Response::from_encoded_json("") };
        assert_eq!(prepare_response(&Compressor::new(), response, coding).await.body.length(), length);
    }

    #[test]
    fn gzip_is_used_only_for_a_remote_client_that_accepts_it() {
        let remote = Some("192.0.2.1:1");
        for accepted in ["gzip", "br, GZIP", "gzip ; q=0.5", "*", "identity;q=0,gzip;Q=1"] {
            assert_eq!(choose_coding("/v1/kv/", remote, accepted), ContentCoding::Gzip, "{accepted}");
        }
        for accepted in ["", "br", "gzip;q=0", "*, gzip;q=0.000", "*;q=0", "gzip;q=x", "gzip;q=NaN", "gzipped"] {
            assert_eq!(choose_coding("/v1/kv/", remote, accepted), ContentCoding::Identity, "{accepted}");
        }
        for peer in [None, Some("127.0.0.9:1"), Some("[::1]:1"), Some("[::ffff:127.0.0.1]:1")] {
            assert_eq!(choose_coding("/v1/kv/", peer, "gzip"), ContentCoding::Fixed, "{peer:?}");
        }
        assert_eq!(choose_coding("/v1/acl/tokens", remote, "gzip"), ContentCoding::Fixed);
    }

    #[tokio::test]
    async fn a_body_shared_by_several_responses_is_compressed_once() {
        let compressor = Compressor::new();
        let body = json_of_size(300_000);
        let respond = |body: &Bytes| {
            prepare_response(&compressor, Response::from_encoded_json(body.clone()), ContentCoding::Gzip)
        };
        assert!(respond(&body).now_or_never().is_none(), "it yields, and a canceled request blocks no other");
        let (first, second) = tokio::join!(respond(&body), respond(&body));
        assert_eq!(first.body_bytes().as_ptr(), second.body_bytes().as_ptr());
        assert!(first.headers[CONTENT_ENCODING] == "gzip" && first.headers[VARY] == "Accept-Encoding");
        let mut decoded = Vec::new();
        GzDecoder::new(first.body_bytes()).read_to_end(&mut decoded).unwrap();
        assert!(decoded == body && first.body_bytes().len() < body.len() / 2);

        drop(body);
        respond(&json_of_size(10_000)).await;
        assert_eq!(compressor.lock().iter().map(|(body, _)| body.len()).collect::<Vec<_>>(), [10_000]);
    }

    #[tokio::test]
    async fn responses_that_do_not_qualify_for_gzip_are_left_unchanged() {
        let compressor = Compressor::new();
        let with = |name, value| {
            let mut response = Response::from_encoded_json(json_of_size(10_000));
            response.set_header(name, value);
            response
        };
        let cases = [
            (Response::from_encoded_json(json_of_size(10_000)), ContentCoding::Identity, true),
            (Response::from_encoded_json(json_of_size(10_000)), ContentCoding::Fixed, false),
            (Response::from_encoded_json(json_of_size(1_000)), ContentCoding::Gzip, false),
            (with("content-type", "application/x-gzip"), ContentCoding::Gzip, false),
            (with("content-encoding", "br"), ContentCoding::Gzip, false),
            (Response::stream(Chunks::new(stream::iter([json_of_size(10_000)]))), ContentCoding::Gzip, false),
        ];
        for (response, coding, varies) in cases {
            let body = response.body_bytes().to_vec();
            let encoding = response.headers.get(CONTENT_ENCODING).cloned();
            let response = prepare_response(&compressor, response, coding).await;
            assert!(response.body_bytes() == body && response.headers.get(CONTENT_ENCODING) == encoding.as_ref());
            assert_eq!(response.headers.contains_key(VARY), varies);
        }
    }

    #[tokio::test]
    async fn a_remote_client_receives_the_same_list_with_and_without_gzip() {
        let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
        for key in ["a", "b"] {
            put(&api, key, &"x".repeat(WRITE_SLICE_BYTES / 2)).await;
        }
        let expected = get(Arc::clone(&api), "/v1/kv/?recurse".to_owned()).await;
        for accepted in ["gzip", "identity"] {
            let (mut client, stream) = tokio::io::duplex(1 << 16);
            let peer = "192.0.2.1:1".parse().ok();
            let compressor = Arc::new(Compressor::new());
            tokio::spawn(crate::server::serve_connection(
                Box::new(stream),
                peer,
                false,
                Arc::clone(&api),
                compressor,
                super::super::Admission::WithinLimit(None),
            ));
            let request =
                format!("GET /v1/kv/?recurse HTTP/1.1\r\nAccept-Encoding: {accepted}\r\nConnection: close\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            let mut body = received.split_off(received.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4);
            let head = String::from_utf8(received).unwrap();
            assert!(head.contains(&format!("Content-Length: {}\r", body.len())), "{head}");
            assert!(head.contains("Vary: Accept-Encoding") && !head.contains("chunked"), "{head}");
            assert_eq!(head.contains("Content-Encoding: gzip"), accepted == "gzip");
            if accepted == "gzip" {
                GzDecoder::new(&std::mem::take(&mut body)[..]).read_to_end(&mut body).unwrap();
            }
            assert!(body == expected.body_bytes());
        }
    }

    #[tokio::test]
    async fn a_large_body_is_streamed_with_a_content_length_header() {
        let body = json_of_size(2 * WRITE_SLICE_BYTES + 1);
        let response =
            prepare_response(&Compressor::new(), Response::from_encoded_json(body.clone()), ContentCoding::Fixed).await;
        assert!(matches!(response.body, Content::Stream(_)));
        assert_eq!(response.headers[CONTENT_LENGTH], body.len().to_string());
        assert!(response.body.collect_limited(usize::MAX).await.unwrap() == body);
    }
}
