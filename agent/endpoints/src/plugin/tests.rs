//! In-process tests of the plugin API: pushing, signing, watching, rolling back and fetching.

use std::sync::Arc;
use std::time::Duration;

use agent_core::signature::SigningKey;
use agent_local::plugin::trust::{key_text, signature_text};
use hyper::Method;
use hyper::header::HeaderMap;
use serde_json::{Value, json};

use super::*;
use crate::in_process_api::InProcessApi;
use crate::plugin::fetch::{FetchError, PluginFetcher};
use crate::tests::api_with_catalog_sync;
use crate::{Api, respond_by_value};

async fn send(api: &Api, what: &str, body: impl Into<Bytes>) -> Response {
    let (method, uri) = what.split_once(' ').expect("a method and a path");
    let method = Method::from_bytes(method.as_bytes()).unwrap();
    respond_by_value(api, Request::new(method, &uri.parse().unwrap(), &HeaderMap::new(), body.into(), None).unwrap())
        .await
}

/// Sends a request, and returns the status and body.
async fn status_and_body(api: &Api, what: &str, body: impl Into<Bytes>) -> (u16, String) {
    let response = send(api, what, body).await;
    (response.status.as_u16(), String::from_utf8_lossy(response.body_bytes()).into_owned())
}

async fn json_of(api: &Api, path: &str) -> Value {
    let (status, body) = status_and_body(api, &format!("GET {path}"), "").await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

async fn upload(api: &Api, bytes: &[u8]) -> Digest {
    let digest = Digest::of(bytes);
    for (at, piece) in bytes.chunks(CHUNK_BYTES as usize).enumerate() {
        let offset = at as u64 * CHUNK_BYTES;
        let put = format!("PUT /v1/plugin/chunk/{digest}?offset={offset}&size={}", bytes.len());
        assert_eq!(status_and_body(api, &put, piece.to_vec()).await, (200, "true".to_owned()));
    }
    digest
}

async fn upload_and_publish(api: &Api, name: &str, bytes: &[u8]) -> Digest {
    let digest = upload(api, bytes).await;
    let body = json!({"Digest": digest.to_string(), "Version": "1.0.0", "Summary": "Asks"}).to_string();
    assert_eq!(status_and_body(api, &format!("PUT /v1/plugin/name/{name}"), body).await, (200, "true".to_owned()));
    digest
}

/// Returns an API that trusts these keys.
async fn api_trusting_keys(keys: &[&SigningKey]) -> Arc<Api> {
    let mut api = api_with_catalog_sync().await;
    let Some(Api::Server(server)) = Arc::get_mut(&mut api) else { unreachable!("nobody else has it yet") };
    let server = Arc::get_mut(server).expect("nobody else has it yet");
    server.agent.limits.plugin_trust = keys.iter().map(|key| key.public()).collect();
    api
}

#[tokio::test]
async fn a_plugin_can_be_read_and_rolled_back_and_removed_after_it_is_published() {
    let api = api_with_catalog_sync().await;
    let big = [&b"one"[..], &vec![7; CHUNK_BYTES as usize]].concat();
    let one = upload_and_publish(&api, "redis", &big).await;
    let two = upload_and_publish(&api, "redis", b"two").await;

    let shown = json_of(&api, "/v1/plugin/name/redis").await;
    assert_eq!(
        (&shown["Digest"], &shown["Version"], &shown["Size"]),
        (&two.to_string().into(), &"1.0.0".into(), &3.into())
    );
    assert_eq!(shown["Versions"].as_array().map(Vec::len), Some(2));
    assert_eq!(json_of(&api, "/v1/plugins").await, json!([shown]));

    let key = format!("{one}\n");
    assert_eq!(status_and_body(&api, "PUT /v1/kv/lictor/plugins/redis", key).await, (200, "true".to_owned()));
    assert_eq!(json_of(&api, "/v1/plugin/name/redis").await["Digest"], one.to_string());
    let tail = send(&api, &format!("GET /v1/plugin/chunk/{one}?offset={CHUNK_BYTES}"), "").await;
    assert_eq!((tail.body_bytes(), tail.headers[SIZE_HEADER].to_str().unwrap()), (&[7, 7, 7][..], "262147"));

    assert_eq!(status_and_body(&api, "DELETE /v1/plugin/name/redis", "").await, (200, "true".to_owned()));
    assert_eq!(status_and_body(&api, "GET /v1/plugin/name/redis", "").await.0, 404);
    assert_eq!(status_and_body(&api, &format!("GET /v1/plugin/chunk/{one}"), "").await.0, 404);
    assert_eq!(json_of(&api, "/v1/plugins").await, json!([]));
}

#[tokio::test]
async fn invalid_upload_and_publish_requests_are_rejected_with_the_reason() {
    let api = api_with_catalog_sync().await;
    let digest = upload(&api, b"there").await;
    let other = Digest::of(b"other");
    let digest_only = format!("{{\"Digest\": \"{other}\"}}");
    let put = |rest: &str| format!("PUT /v1/plugin/chunk/{other}{rest}");
    let long = vec![0; CHUNK_BYTES as usize + 1];
    let cases: [(String, &[u8], u16, &str); 10] = [
        (
            "PUT /v1/plugin/chunk/x?offset=0&size=1".to_owned(),
            b"x",
            400,
            "\"x\" is not a digest: expected \"sha256:\" followed by",
        ),
        (put("?offset=0"), b"x", 400, "the parameter size is missing"),
        (put("?offset=a&size=1"), b"x", 400, "the parameter offset is not a number: strconv.ParseUint: parsing \"a\""),
        (
            put("?offset=262144&size=300000"),
            b"x",
            409,
            "the plugin upload is not complete: resume the upload at byte offset 0",
        ),
        (put("?offset=0&size=50331649"), b"x", 400, "the file has 50331649 bytes; the limit for a plugin is 16777216"),
        (put("?offset=0&size=262145"), &long, 413, "the chunk has 262145 bytes, but the limit is 262144"),
        (put("?offset=0&size=5"), b"bogus", 400, "the uploaded file has digest sha256:"),
        ("PUT /v1/plugin/name/Redis".to_owned(), b"{}", 400, "\"Redis\" is not a plugin name: use 1 to 64 characters"),
        ("PUT /v1/plugin/name/redis".to_owned(), digest_only.as_bytes(), 409, "the plugin upload is not complete"),
        (
            "PUT /v1/plugin/name/redis".to_owned(),
            br#"{"Digst": ""}"#,
            400,
            "Request decode failed: unknown field `Digst`",
        ),
    ];
    for (what, body, status, reason) in cases {
        let (got, text) = status_and_body(&api, &what, body.to_vec()).await;
        assert!(got == status && text.starts_with(reason), "{what}: {got} {text}");
    }
    let have = json_of(&api, &format!("/v1/plugin/chunk/{digest}?have")).await;
    assert_eq!(have, json!({"Digest": digest.to_string(), "Have": 5, "Complete": true}));
}

#[tokio::test]
async fn publishing_requires_a_trusted_signature() {
    let ours = SigningKey::from_seed(&[1; 32]).0;
    let theirs = SigningKey::from_seed(&[2; 32]).0;
    let api = api_trusting_keys(&[&ours]).await;
    let digest = upload(&api, b"plugin").await;
    let body = |signature: Option<agent_core::signature::Signature>| {
        let key = signature.map(|signature| key_text(&signature.key)).unwrap_or_default();
        let bytes = signature.map(|signature| signature_text(&signature)).unwrap_or_default();
        json!({"Digest": digest.to_string(), "Key": key, "Signature": bytes}).to_string()
    };
    let unknown = format!("the plugin is signed by {}, which is not one of the keys", key_text(&theirs.public()));
    for (signature, status, reason) in [
        (None, 403, "the plugin is not signed, and plugin_trust is set"),
        (Some(theirs.sign(&digest)), 403, unknown.as_str()),
        (Some(ours.sign(&Digest::of(b"other"))), 403, "the plugin's signature does not match its content"),
        (Some(ours.sign(&digest)), 200, "true"),
    ] {
        let (got, text) = status_and_body(&api, "PUT /v1/plugin/name/redis", body(signature)).await;
        assert!(got == status && text.starts_with(reason), "{got} {text}");
    }
    assert_eq!(json_of(&api, "/v1/plugin/name/redis").await["Key"], key_text(&ours.public()));
}

#[tokio::test(start_paused = true)]
async fn a_blocking_plugin_query_wakes_when_another_version_is_selected() {
    let api = api_with_catalog_sync().await;
    let one = upload_and_publish(&api, "redis", b"one").await;
    upload_and_publish(&api, "redis", b"two").await;
    let fetcher = PluginFetcher::new(Arc::clone(&api), None, Vec::new());
    let mut query = fetcher.published_plugin_request("redis").watch();
    let index = query.next().await.unwrap().index;
    let started = tokio::time::Instant::now();

    let (news, ()) = tokio::join!(query.next_response(), async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        upload_and_publish(&api, "other", b"three").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        send(&api, "PUT /v1/kv/lictor/plugins/redis", one.to_string()).await;
    });

    assert_eq!(started.elapsed().as_secs(), 2);
    let agent_api::Response { index: next, value: published } = news.unwrap();
    assert!(next > index);
    assert_eq!(published.unwrap().wanted.unwrap().digest, one);
}

#[tokio::test]
async fn a_plugin_file_is_downloaded_once_and_verified_on_every_read() {
    let folder = tempfile::tempdir().unwrap();
    let api = api_with_catalog_sync().await;
    let bytes = vec![9; CHUNK_BYTES as usize * 2 + 1];
    let digest = upload_and_publish(&api, "redis", &bytes).await;
    let fetcher = PluginFetcher::new(Arc::clone(&api), Some(folder.path()), Vec::new());
    let mut query = fetcher.published_plugin_request("redis").watch();
    let published = fetcher.wait_for_published_plugin("redis", &mut query).await.unwrap();
    let version = published.clone().unwrap().wanted.unwrap();
    assert_eq!(fetcher.fetch(&version).await.unwrap(), bytes);
    let copy = folder.path().join(format!("plugins/files/{}.wasm", digest.hex()));
    std::fs::write(&copy, b"tampered with").unwrap();
    assert_eq!(fetcher.fetch(&version).await.unwrap(), bytes, "from the servers again");

    send(&api, "DELETE /v1/plugin/name/redis", "").await;

    assert_eq!(fetcher.fetch(&version).await.unwrap(), bytes, "from the disk");
    assert_eq!(fetcher.cached_plugin_record("redis").await, published);
    assert_eq!(fetcher.wait_for_published_plugin("redis", &mut query).await.unwrap(), None);
    assert_eq!(fetcher.cached_plugin_record("redis").await, None);
    std::fs::remove_file(&copy).unwrap();
    assert_eq!(fetcher.fetch(&version).await, Err(FetchError::Missing(digest)));
    let strict = PluginFetcher::new(api, None, vec![SigningKey::from_seed(&[1; 32]).0.public()]);
    let refused = strict.fetch(&version).await.unwrap_err().to_string();
    assert!(refused.starts_with("the plugin is not signed, and plugin_trust is set"), "{refused}");
}

#[tokio::test]
async fn a_download_returns_exactly_the_requested_byte_range() {
    let api = api_with_catalog_sync().await;
    let bytes: Vec<u8> = (0..2 * CHUNK_BYTES + 10).map(|position| (position % 251) as u8).collect();
    let digest = upload_and_publish(&api, "redis", &bytes).await;
    let size = bytes.len() as u64;
    let client = InProcessApi::new(Arc::clone(&api)).agent_client();
    for range in [0..4, 0..size, 7..CHUNK_BYTES, CHUNK_BYTES - 1..2 * CHUNK_BYTES + 1, size - 10..size] {
        let expected = &bytes[range.start as usize..range.end as usize];
        assert!(fetch::download(&client, digest, range.clone()).await.unwrap() == expected, "{range:?}");
    }
    assert!(fetch::download(&client, digest, size - 1..size + 1).await.is_err());
    let part = send(&api, &format!("GET /v1/plugin/chunk/{digest}?start=5&length=2"), "").await;
    assert_eq!(part.body_bytes(), [5, 6]);
}
