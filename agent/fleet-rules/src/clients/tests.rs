//! Tests of a client agent's lifecycle against the replicated state.

use std::time::Duration;

use agent_core::Instant;
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_fleet_records::clients::application::{Base64, ClientRevocationReason, JoinApplication};
use agent_fleet_records::clients::registry::{
    ClientChangeError, DeviceSelector, SiteClientRecords, approve_client_op, confirm_revocations_op,
    remove_all_clients_op, remove_client_op,
};
use agent_fleet_records::history::EventKind;
use agent_fleet_records::invitation::{SiteInvitation, cancel_invitation_op};
use agent_fleet_records::registry;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};

use super::admission::{Decision, PENDING_DEVICES_MAX, Rejection, decide};
use super::relay_limit::RelayRateLimiter;
use crate::history::{self, ChangeOrigin, Filter};
use crate::tests::{apply_document_ops, connect, hub_state_with_invitation, invitation};

const SECRET: [u8; 16] = [7; 16];

/// The ID of the invitation that admits two client agents.
const CLIENT_INVITATION_ID: u64 = 2;

fn new_key() -> EcdsaKeyPair {
    let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
    let random = SystemRandom::new();
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap()
}

fn application(node: &str, key: &EcdsaKeyPair, invitation: Option<u64>) -> JoinApplication {
    let mut application = JoinApplication {
        hub: "hub".into(),
        site: "shop1".into(),
        node: node.into(),
        key: Base64(key.public_key().as_ref().to_vec()),
        server: Base64(vec![1; 32]),
        nonce: Base64(vec![2; 16]),
        invitation: None,
        signature: Base64::default(),
    };
    application.signature.0 = key.sign(&SystemRandom::new(), &application.bytes_to_sign()).unwrap().as_ref().to_vec();
    if let Some(id) = invitation {
        application.add_invitation(id, &SECRET);
    }
    application
}

fn hub_with_two_sites() -> State {
    let mut state = hub_state_with_invitation(2);
    connect(&mut state, "shop1", 1, Some(1)).unwrap();
    connect(&mut state, "shop2", 2, Some(1)).unwrap();
    apply_document_ops(&mut state, |_| {
        vec![SiteInvitation { clients: 2, ..invitation(1) }.into_put_op(CLIENT_INVITATION_ID)]
    });
    state
}

fn write_with_history(state: &mut State, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
    apply_document_ops(state, |state| history::add_history_events(state, ops(state), &ChangeOrigin::hub(500)));
}

fn submit_application(
    state: &mut State,
    node: &str,
    key: &EcdsaKeyPair,
    invitation: Option<u64>,
) -> Result<Decision, Rejection> {
    let application = application(node, key, invitation);
    if let Decision::Write(ops) = decide(state, "shop1", &application, 500)? {
        write_with_history(state, |_| ops);
    }
    decide(state, "shop1", &application, 500)
}

fn node_selector(node: &str) -> DeviceSelector<'_> {
    DeviceSelector { site: "shop1", node, fingerprint: "" }
}

fn expect_and_clear_revocation(state: &mut State, expected: ClientRevocationReason) {
    let revocations = state.site_clients("shop1").revocations;
    assert_eq!(revocations, [("till".to_owned(), expected)].into());
    write_with_history(state, |state| vec![confirm_revocations_op(state, "shop1", &revocations)]);
}

#[test]
fn a_new_client_is_admitted_only_with_a_valid_invitation_that_has_capacity_left() {
    let state = &mut hub_with_two_sites();
    let keys = [(); 3].map(|()| new_key());
    let image = SiteInvitation { clients: 2, ..invitation(1) };
    let expired = SiteInvitation { until_ms: 499, ..image.clone() };
    let other_sites = SiteInvitation { names: "depot*".into(), ..image.clone() };
    let other_secret = SiteInvitation { secret: agent_core::digest::Digest::of(b"other"), ..image };
    write_with_history(state, |_| {
        vec![expired.into_put_op(3), other_sites.into_put_op(4), other_secret.into_put_op(5)]
    });
    for (invitation, rejection) in [
        (None, Rejection::NotInvited),
        (Some(1), Rejection::NoClients),
        (Some(3), Rejection::Expired),
        (Some(4), Rejection::SiteNotAllowed),
        (Some(5), Rejection::UnknownInvitation),
    ] {
        assert_eq!(submit_application(state, "a", &keys[0], invitation), Err(rejection));
    }
    assert_eq!(submit_application(state, "a", &keys[0], Some(CLIENT_INVITATION_ID)), Ok(Decision::Accept));
    assert_eq!(submit_application(state, "b", &keys[0], Some(CLIENT_INVITATION_ID)), Err(Rejection::KeyInUse));
    assert_eq!(submit_application(state, "b", &keys[1], Some(CLIENT_INVITATION_ID)), Ok(Decision::Accept));
    assert_eq!(submit_application(state, "c", &keys[2], Some(CLIENT_INVITATION_ID)), Err(Rejection::Exhausted));
    write_with_history(state, |state| vec![cancel_invitation_op(state, CLIENT_INVITATION_ID).unwrap()]);
    assert_eq!(submit_application(state, "a", &keys[0], None), Ok(Decision::Accept));
    assert_eq!(submit_application(state, "c", &keys[2], Some(CLIENT_INVITATION_ID)), Err(Rejection::UnknownInvitation));
}

#[test]
fn a_join_request_is_rejected_if_it_is_altered_or_sent_to_another_site() {
    let state = &hub_with_two_sites();
    let genuine = application("till", &new_key(), Some(CLIENT_INVITATION_ID));
    assert_eq!(decide(state, "shop2", &genuine, 500), Err(Rejection::Malformed));
    for changed in [
        JoinApplication { site: "shop2".into(), ..genuine.clone() },
        JoinApplication { node: "other".into(), ..genuine.clone() },
        JoinApplication { server: Base64(vec![9; 32]), ..genuine.clone() },
        JoinApplication { nonce: Base64(vec![9; 16]), ..genuine.clone() },
    ] {
        assert_eq!(decide(state, &changed.site, &changed, 500), Err(Rejection::Malformed));
        assert_ne!(changed.decision_bytes_to_sign(true), genuine.decision_bytes_to_sign(true));
    }
    assert_ne!(genuine.decision_bytes_to_sign(false), genuine.decision_bytes_to_sign(true));
    let copied_proof = JoinApplication { invitation: genuine.invitation, ..application("till", &new_key(), None) };
    assert_eq!(decide(state, "shop1", &copied_proof, 500), Err(Rejection::UnknownInvitation));
}

#[test]
fn a_client_stays_pending_if_its_invitation_requires_approval() {
    let state = &mut hub_with_two_sites();
    let key = new_key();
    write_with_history(state, |_| vec![SiteInvitation { clients: 1, approve: true, ..invitation(1) }.into_put_op(3)]);
    assert_eq!(submit_application(state, "till", &key, Some(3)), Ok(Decision::Wait));
    assert!(matches!(approve_client_op(state, node_selector("other"), 0), Err(ClientChangeError::NotPending { .. })));
    write_with_history(state, |state| vec![approve_client_op(state, node_selector("TILL"), 0).unwrap()]);
    assert_eq!(submit_application(state, "till", &key, None), Ok(Decision::Accept));
}

#[test]
fn approving_a_device_with_an_existing_node_name_removes_the_previous_device() {
    let state = &mut hub_with_two_sites();
    let old = new_key();
    let new = [(); PENDING_DEVICES_MAX].map(|()| new_key());
    submit_application(state, "till", &old, Some(CLIENT_INVITATION_ID)).unwrap();
    submit_application(state, "other", &new_key(), Some(CLIENT_INVITATION_ID)).unwrap();
    new.iter().for_each(|key| {
        assert_eq!(submit_application(state, "Till", key, Some(CLIENT_INVITATION_ID)), Ok(Decision::Wait))
    });
    assert_eq!(
        submit_application(state, "till", &new_key(), Some(CLIENT_INVITATION_ID)),
        Err(Rejection::TooManyPending)
    );
    assert!(matches!(approve_client_op(state, node_selector("till"), 0), Err(ClientChangeError::Ambiguous { .. })));

    let device = application("till", &new[0], None).device();
    write_with_history(state, |state| {
        vec![
            approve_client_op(state, DeviceSelector { fingerprint: device.fingerprint(), ..node_selector("till") }, 0)
                .unwrap(),
        ]
    });
    assert_eq!(submit_application(state, "till", &old, Some(CLIENT_INVITATION_ID)), Err(Rejection::Removed));
    assert_eq!(submit_application(state, "till", &new[0], None), Ok(Decision::Wait));
    expect_and_clear_revocation(state, ClientRevocationReason::Replaced);
    assert_eq!(submit_application(state, "till", &new[0], None), Ok(Decision::Accept));
}

#[test]
fn a_removed_client_is_rejected_even_under_another_node_name() {
    let state = &mut hub_with_two_sites();
    let key = new_key();
    submit_application(state, "till", &key, Some(CLIENT_INVITATION_ID)).unwrap();
    submit_application(state, "other", &new_key(), Some(CLIENT_INVITATION_ID)).unwrap();
    write_with_history(state, |state| vec![remove_client_op(state, node_selector("till"), 0).unwrap()]);
    expect_and_clear_revocation(state, ClientRevocationReason::Removed);
    assert!(matches!(remove_client_op(state, node_selector("till"), 0), Err(ClientChangeError::Unknown { .. })));
    assert_eq!(submit_application(state, "renamed", &key, Some(CLIENT_INVITATION_ID)), Err(Rejection::Removed));
    assert_eq!(submit_application(state, "till", &new_key(), Some(CLIENT_INVITATION_ID)), Ok(Decision::Wait));
    let events = history::events(state, Filter { site: Some("shop1"), revision: None });
    assert_eq!(events.map(|event| event.kind).collect::<Vec<_>>(), [EventKind::ClientRemoved, EventKind::ClientJoined]);
}

#[test]
fn clients_are_kept_when_their_site_is_replaced_but_not_when_it_is_removed() {
    let state = &mut hub_with_two_sites();
    let key = new_key();
    submit_application(state, "till", &key, Some(CLIENT_INVITATION_ID)).unwrap();
    connect(state, "shop1", 3, Some(1)).unwrap();
    write_with_history(state, |state| vec![registry::approve_device_op(state, "shop1", "", true, 0).unwrap()]);
    assert_eq!(submit_application(state, "till", &key, None), Ok(Decision::Accept));

    write_with_history(state, |state| {
        [
            registry::remove_datacenter_ops(state, "shop1", false).unwrap(),
            vec![remove_all_clients_op(state, "shop1", 0)],
        ]
        .concat()
    });
    connect(state, "shop1", 4, Some(1)).unwrap();
    write_with_history(state, |state| vec![registry::approve_device_op(state, "shop1", "", false, 0).unwrap()]);
    assert_eq!(submit_application(state, "till", &key, Some(CLIENT_INVITATION_ID)), Err(Rejection::Removed));
}

#[test]
fn unknown_devices_share_one_rate_limit_and_each_known_device_has_a_separate_limit() {
    let mut limit = RelayRateLimiter::default();
    let template = application("till", &new_key(), None);
    let device =
        |node: String, key: u32| JoinApplication { node, key: Base64(key.to_be_bytes().into()), ..template.clone() };
    let at = |seconds| Instant::from_start(Duration::from_secs(seconds));
    for number in 0..200 {
        let member = device(format!("till-{number}"), number);
        assert!(limit.try_acquire(&member, at(0)));
        limit.mark_device_recognized_by_hub(member.device());
    }
    assert_eq!((1_000..1_100).filter(|key| limit.try_acquire(&device("same".into(), *key), at(0))).count(), 6);
    assert_eq!((1_000..1_100).filter(|key| limit.try_acquire(&device(key.to_string(), *key), at(0))).count(), 24);
    assert_eq!((0..100).filter(|_| limit.try_acquire(&device("till-0".into(), 0), at(0))).count(), 12);
    let in_a_day =
        (1..86_400).filter(|second| limit.try_acquire(&device(second.to_string(), 1_000), at(*second))).count();
    assert!((280..=288).contains(&in_a_day), "{in_a_day}");
}
