//! Fuzzes the HTTP bodies of registrations and transactions. Each input must be decoded or rejected with a message.
#![no_main]

use agent_api::definition::{Defaults, decode_check, decode_service};
use agent_endpoints::catalog::body::{decode_deregister, decode_register};
use agent_endpoints::txn::body::decode_ops;
use agent_http::message::ApiError;
use agent_http::message::decode::parse_json_body;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|body: &[u8]| {
    let body = match parse_json_body(body) {
        Ok(body) => body,
        Err(refused) => return assert!(!refused.to_string().is_empty()),
    };
    let defaults = Defaults::http();
    let refusals = [
        decode_service(&body, &defaults).err().map(|refused| refused.to_string()),
        decode_check(&body, &defaults).err().map(|refused| refused.to_string()),
        decode_register(&body).err().map(|refused| ApiError::from(refused).to_string()),
        decode_deregister(&body).err().map(|refused| ApiError::from(refused).to_string()),
        decode_ops(&body, "dc1").err().map(|refused| refused.to_string()),
    ];
    assert!(refusals.into_iter().flatten().all(|refusal| !refusal.is_empty()));
});
