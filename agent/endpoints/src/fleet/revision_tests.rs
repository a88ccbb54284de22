//! Tests of blob uploads and revisions, sent by a client that does not validate anything.

use std::sync::Arc;

use agent_api::revision::{BLOBS_MISSING, MissingBlob};
use agent_core::level::BASE_LEVEL;
use agent_core::state::blob::{BlobRef, CHUNK_BYTES};
use agent_fleet_records::desired::store::REVISIONS_MAX;
use agent_fleet_records::desired::{Assignment, Item, ItemKind, Revision};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::{Value, json};

use crate::Api;
use crate::tests::{api_with_catalog_sync, send};

/// Returns a server whose feature level supports revisions. The level is raised here, because no leader task runs.
async fn start_hub() -> Arc<Api> {
    let api = api_with_catalog_sync().await;
    let Api::Server(server) = &*api else { panic!("the API is a server's") };
    server.consensus.write(agent_core::level::raise_level_command(&server.store.snapshot(), BASE_LEVEL)).await.unwrap();
    api
}

async fn send_fleet_request(api: &Api, method: Method, path: &str, body: &[u8]) -> (u16, String) {
    let response = send(api, method, &format!("/v1/fleet/{path}"), &[], body).await;
    (response.status.as_u16(), String::from_utf8_lossy(response.body_bytes()).into_owned())
}

/// Uploads the manifest and each item whose content fits in one chunk, and then asks to store the revision.
async fn submit(api: &Api, items: &[(ItemKind, &str, &[u8])]) -> (u16, String) {
    let listed = items.iter().map(|(kind, name, content)| Item {
        kind: *kind,
        name: (*name).to_owned(),
        content: BlobRef::of(content),
    });
    let all = Assignment { name: "all".into(), items: listed.collect(), ..Assignment::default() };
    let manifest = Revision::new(0, vec![all]).manifest();
    let contents = items.iter().map(|(_, _, content)| *content).chain([&manifest[..]]);
    let small: Value =
        contents.filter(|content| content.len() <= CHUNK_BYTES).map(|one| STANDARD.encode(one)).collect();
    assert_eq!(send_fleet_request(api, Method::PUT, "blobs", small.to_string().as_bytes()).await.0, 200);
    let request = json!({"Manifest": BlobRef::of(&manifest), "Base": 0});
    send_fleet_request(api, Method::PUT, "revision", request.to_string().as_bytes()).await
}

async fn submit_value(api: &Api, value: &[u8]) -> (u16, String) {
    submit(api, &[(ItemKind::Prefix, "c/", b""), (ItemKind::Key, "c/a", value)]).await
}

#[tokio::test]
async fn the_server_validates_every_item_of_a_revision() {
    let api = start_hub().await;
    let script = br#"{"Body": {"id": "c", "args": ["sh", "-c", "true"], "interval": "1s"}}"#;
    let template = br#"{"Body": {"source": "/etc/hosts", "destination": "/tmp/t"}}"#;
    for (item, expected) in [
        ((ItemKind::Prefix, "lictor/plugins/", &b""[..]), "reserved"),
        ((ItemKind::Check, "c", script), "args must be the name of a command"),
        ((ItemKind::Service, "s", br#"{"Body": {"name": "other"}}"#), "must be named \"other\""),
        ((ItemKind::Service, "s", b"\"hunter2\""), "not the JSON of such an item"),
        ((ItemKind::Template, "/tmp/t", template), "source is not allowed"),
        ((ItemKind::Policy, "p", br#"{"Rules": "key {"}"#), "policy \"p\": "),
        ((ItemKind::PluginFile, "p", b"\0asm\x0d\0\x01\0"), "no such plugin"),
        ((ItemKind::Plugin, "p", br#"{"Body": {"path": "/tmp/p"}}"#), "path is not allowed"),
    ] {
        let (status, text) = submit(&api, &[item]).await;
        assert!(status == 400 && text.contains(expected) && !text.contains("hunter2"), "{expected}: {status} {text}");
    }
    assert!(submit(&api, &[]).await.1.contains("AllowEmpty"));
    assert_eq!(send_fleet_request(&api, Method::GET, "revisions", b"").await, (200, "[]".to_owned()));
}

#[tokio::test]
async fn an_upload_is_resumed_after_an_interruption_and_restarted_if_its_data_is_corrupt() {
    let api = start_hub().await;
    let value: Vec<u8> = (0..3 * CHUNK_BYTES + 5).map(|at| (at % 251) as u8).collect();
    let blob = BlobRef::of(&value);
    let upload = async |offset: usize, data: &[u8]| {
        send_fleet_request(&api, Method::PUT, &format!("blob/{}?size={}&offset={offset}", blob.digest, blob.size), data)
            .await
            .0
    };
    let offset = async || {
        let (status, text) = submit_value(&api, &value).await;
        assert_eq!(status, BLOBS_MISSING, "{text}");
        serde_json::from_str::<[MissingBlob; 1]>(&text).unwrap()[0].offset as usize
    };
    assert_eq!([upload(1, &value[..CHUNK_BYTES]).await, upload(0, &value[..7]).await], [400, 400]);
    assert_eq!(upload(0, &[0; CHUNK_BYTES]).await, 200);
    assert_eq!(upload(offset().await, &value[CHUNK_BYTES..]).await, 409);
    assert_eq!(offset().await, 0);

    assert_eq!(upload(0, &value[..2 * CHUNK_BYTES]).await, 200);
    assert_eq!(offset().await, 2 * CHUNK_BYTES);
    assert_eq!(upload(2 * CHUNK_BYTES, &value[2 * CHUNK_BYTES..]).await, 200);
    let stored = submit_value(&api, &value).await;
    assert_eq!(stored.0, 200);
    assert_eq!(submit_value(&api, &value).await, stored, "a repeated request stores nothing");
    assert_eq!(send(&api, Method::GET, &format!("/v1/fleet/blob/{}", blob.digest), &[], b"").await.body_bytes(), value);
}

#[tokio::test]
async fn the_oldest_revision_and_its_blobs_are_deleted_when_the_revision_limit_is_exceeded() {
    let api = start_hub().await;
    for number in 1..=REVISIONS_MAX + 1 {
        assert_eq!(submit_value(&api, number.to_string().as_bytes()).await.0, 200);
    }
    for (number, status) in [("1", 404), ("2", 200)] {
        let digest = BlobRef::of(number.as_bytes()).digest;
        for path in [format!("revision/{number}"), format!("blob/{digest}")] {
            assert_eq!(send_fleet_request(&api, Method::GET, &path, b"").await.0, status, "{path}");
        }
    }
}
