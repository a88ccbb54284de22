//! Fuzzes connection frames, requests, responses and Raft messages. Each input must be parsed, or rejected with an
//! error message. A parsed frame or reassembled message is never larger than the input.
#![no_main]

use agent_cluster::rpc::frame::{self, FrameError, ReplyHead, RequestHead};
use agent_cluster::rpc::wire::{self, FrameKind, PartialMessage};
use agent_core::acl::{Access, Resource};
use agent_core::sites::caller::AclRuleSet;
use agent_fleet_records::wire::{Hello, SiteRequest};
use agent_raft::{Rpc, wire as raft};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use serde::Deserialize;

const RAFT_RPC_KINDS: [Rpc; 9] = [
    Rpc::Append,
    Rpc::Heartbeat,
    Rpc::Vote,
    Rpc::PreVote,
    Rpc::Snapshot,
    Rpc::TransferLeader,
    Rpc::Forward,
    Rpc::ReadIndex,
    Rpc::Change,
];

/// The size limit for a frame body.
const BODY_BYTES_MAX: usize = 64;
const MESSAGE_BYTES_MAX: usize = wire::BODY_BYTES_MAX + 256;

fn assert_has_message(error: &FrameError) {
    assert!(!error.to_string().is_empty());
}

/// Parses the frames of a connection in order, and reassembles one long message.
fn fuzz_connection_frames(bytes: &[u8]) {
    match wire::check_preamble(bytes) {
        Ok(_) => {}
        Err(error) => assert_has_message(&error),
    }
    let mut rest = bytes;
    let mut partial = None::<PartialMessage>;
    loop {
        match wire::parse(rest, BODY_BYTES_MAX) {
            Ok(Some((frame, size))) => {
                assert!(frame.body.len() <= BODY_BYTES_MAX && size <= rest.len());
                assert_eq!(wire::parse(&rest[..size - 1], BODY_BYTES_MAX), Ok(None));
                let added = match (frame.kind, &mut partial) {
                    (FrameKind::Begin, _) => {
                        PartialMessage::begin(frame.body, MESSAGE_BYTES_MAX).map(|begun| partial = Some(begun))
                    }
                    (FrameKind::More, Some(partial)) => partial.add(frame.body),
                    _ => Ok(()),
                };
                if let Err(error) = added {
                    return assert_has_message(&error);
                }
                rest = &rest[size..];
            }
            Ok(None) => break,
            Err(error) => return assert_has_message(&error),
        }
    }
    if let Some(partial) = partial {
        assert!(partial.into_bytes().len() <= MESSAGE_BYTES_MAX.min(bytes.len()));
    }
}

fn decode_frame_and_check_error<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match frame::split_head_and_payload(bytes) {
        Ok((head, payload)) => {
            assert!(bytes.ends_with(payload));
            Some(head)
        }
        Err(error) => {
            assert_has_message(&error);
            None
        }
    }
}

/// Processes a message from a site, up to the permission check.
fn fuzz_site_message(bytes: &[u8]) {
    if let Some(hello) = decode_frame_and_check_error::<Hello>(bytes) {
        hello.server.is_valid();
    }
    if let Some(SiteRequest::Call(mut call)) = decode_frame_and_check_error(bytes) {
        call.caller.limits.push(AclRuleSet::deny_by_default(Vec::new()));
        assert!(!call.caller.into_resolved_token(0).rights.allows(Access::Read, Resource::Service(&call.to)));
    }
}

fuzz_target!(|bytes: &[u8]| {
    let [kind, bytes @ ..] = bytes else { return };
    match usize::from(*kind) {
        0 => {
            // A head that parses may still fail to convert into a request, which is acceptable.
            if let Some(RequestHead::Http(head)) = decode_frame_and_check_error(bytes) {
                drop(head.into_http_request(Bytes::new()));
            }
        }
        1 => drop(decode_frame_and_check_error::<ReplyHead<'_>>(bytes)),
        2 => fuzz_connection_frames(bytes),
        255 => fuzz_site_message(bytes),
        kind => {
            if let Err(refused) = raft::check_decodable(RAFT_RPC_KINDS[kind % RAFT_RPC_KINDS.len()], bytes) {
                assert!(!refused.to_string().is_empty());
            }
        }
    }
});
