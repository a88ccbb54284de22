//! Tests of the wire format of event streams.

use std::sync::Arc;

use hyper::Method;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use super::Api;
use super::tests::{ApiFixture, connect, fixture_without_catalog_sync, put, send};

/// A client connection that reads an event stream.
struct StreamSubscriber {
    stream: TcpStream,
    read: String,
    server: JoinHandle<()>,
}

impl StreamSubscriber {
    async fn new(api: &Arc<Api>, path: &str, headers: &str) -> StreamSubscriber {
        let (mut stream, server) = connect(api).await;
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.expect("the agent reads");
        StreamSubscriber { stream, read: String::new(), server }
    }

    /// Reads until `text` appears, and returns everything received since the last call, up to and including `text`.
    async fn read_until(&mut self, text: &str) -> String {
        while !self.read.contains(text) {
            let mut room = [0; 4096];
            let count = self.stream.read(&mut room).await.expect("the agent answers");
            assert!(count > 0, "it ended after {:?}, before {text:?}", self.read);
            self.read.push_str(std::str::from_utf8(&room[..count]).expect("it is text"));
        }
        let end = self.read.find(text).expect("it is there") + text.len();
        self.read.drain(..end).collect()
    }
}

impl Drop for StreamSubscriber {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[tokio::test]
async fn every_new_result_is_sent_as_an_event() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let mut follower = StreamSubscriber::new(&api, "/v1/kv/a?raw", "Accept: text/event-stream\r\n").await;
    let head = follower.read_until("data: null\n").await;
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("text/event-stream"), "{head}");
    let index = put(&api, "a", "one\ntwo").await;
    let event = follower.read_until("two\n").await;
    assert!(event.contains(&format!("id: {index}\ndata: one\ndata: two\n")), "{event}");

    let mut late = StreamSubscriber::new(&api, "/v1/kv/a?raw&stream", &format!("Last-Event-ID: {index}\r\n")).await;
    put(&api, "a", "three").await;
    assert!(!late.read_until("data: three\n").await.contains("two"), "it has had that");

    // All line endings are recognized, and a trailing newline is part of the value.
    put(&api, "a", "1\r\n2\r3\n").await;
    late.read_until("data: 1\ndata: 2\ndata: 3\ndata: \n\n").await;
    let bytes = send(&api, Method::PUT, "/v1/kv/a", &[], b"\xff").await;
    assert_eq!(bytes.body_bytes(), b"true");
    late.read_until("event: error\ndata: this response cannot be streamed: it is not UTF-8 text\n\n").await;
}

#[tokio::test]
async fn a_stream_of_a_kv_prefix_sends_only_the_changed_keys() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    put(&api, "app/a", "1").await;
    put(&api, "app/b", "1").await;
    let mut follower = StreamSubscriber::new(&api, "/v1/kv/app/?recurse&stream", "").await;
    let all = follower.read_until("]}\n").await;
    assert!(
        all.contains(r#"{"Reset":true,"Deleted":[],"Changed":[{"#) && all.contains("app/a") && all.contains("app/b")
    );
    put(&api, "app/b", "2").await;
    let changed = follower.read_until("]}\n").await;
    assert!(changed.contains(r#"{"Reset":false,"Deleted":[],"#) && !changed.contains("app/a"), "{changed}");
    send(&api, Method::DELETE, "/v1/kv/app/a", &[], b"").await;
    let gone = follower.read_until("]}\n").await;
    assert!(gone.contains(r#"{"Reset":false,"Deleted":["app/a"],"Changed":[]}"#), "{gone}");
}

#[tokio::test]
async fn several_queries_share_a_connection() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    let mut follower = StreamSubscriber::new(&api, "/v1/stream?q=/v1/kv/a%3Fraw&q=/v1/catalog/nodes", "").await;
    follower.read_until("event: /v1/kv/a?raw\ndata: null\n").await;
    follower.read_until("event: /v1/catalog/nodes\ndata: [").await;
    let index = put(&api, "a", "1").await;
    let event = follower.read_until("data: 1\n").await;
    assert!(event.contains(&format!("id: {index},")), "{event}");
}

#[tokio::test]
async fn requests_that_cannot_be_streamed_are_rejected() {
    let ApiFixture { api, .. } = fixture_without_catalog_sync().await;
    for (path, reason) in [
        ("/v1/agent/self?stream", "this endpoint cannot be streamed"),
        ("/v1/stream", "paths to stream"),
        ("/v1/stream?q=/v1/stream", "cannot be streamed"),
        ("/v1/stream?q=http://x/", "cannot be streamed"),
        ("/v1/kv/a?stream&consistent&stale", "conflicting"),
    ] {
        let answer = StreamSubscriber::new(&api, path, "").await.read_until(reason).await;
        assert!(answer.starts_with("HTTP/1.1 400"), "{answer}");
    }
}
