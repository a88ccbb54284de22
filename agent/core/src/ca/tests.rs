//! Tests of CA rotation and revocation against the replicated state.

use super::enrollment::{AgentCa, StoredInvitation, revoke_node_op, store_initial_ca_op, store_invitation_op};
use super::node_keys::CertificateRejection::{Revoked, WithdrawnCa};
use super::node_keys::IssuerTrust::{Trusted, Withdrawn};
use super::node_keys::*;
use super::rotation::*;
use crate::digest::Digest;
use crate::state::document::Content;
use crate::state::tables::DocumentOp;
use crate::state::{Command, Proposal, Reply, State, apply};

fn ca(number: usize) -> AgentCa {
    AgentCa { certificate: format!("{number:04}"), private_key: format!("key {number}") }
}

fn client(key: u8) -> NodeKey<'static> {
    NodeKey { node: "Web", is_server: false, key: Digest::of(&[key]) }
}

fn server(key: u8) -> NodeKey<'static> {
    NodeKey { is_server: true, ..client(key) }
}

fn renewal_grant(key: u8) -> Grant {
    Grant::Renewal(EarlierCertificate { key: client(key).key, issuer: Digest::of(&ca(0).der()) })
}

fn try_write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let (index, command) = (state.index + 1, Command::Documents(ops));
    apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply == Reply::Bool(true)
}

fn write(state: &mut State, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
    let ops = ops(state);
    assert!(try_write(state, ops));
}

fn state_with_admitted_node(node: NodeKey<'_>) -> State {
    let mut state = State::default();
    write(&mut state, |_| vec![store_initial_ca_op(ca(0))]);
    write(&mut state, |state| admit_invited_node(state, node, &ca(0)));
    state
}

#[test]
fn a_revoked_key_stays_rejected_after_the_node_is_invited_again() {
    let state = &mut state_with_admitted_node(client(1));
    write(state, |state| expel_node(state, "WEB", false));
    assert_eq!(state.check_node_key(client(1), Trusted), Err(Revoked));
    assert_eq!(state.expelled_nodes(), ["web".to_owned()].into());

    write(state, |state| admit_invited_node(state, client(2), &ca(0)));
    assert_eq!([1, 2].map(|key| state.check_node_key(client(key), Trusted)), [Err(Revoked), Ok(())]);
    for (node, grant) in [(client(3), renewal_grant(1)), (client(1), Grant::Invitation)] {
        assert_eq!(certificate_issuance_ops(state, node, &ca(0), grant, 10), Err(Revoked));
    }
    assert!(state.expelled_nodes().is_empty());
}

#[test]
fn a_revoked_server_cannot_redeem_its_invitation_again_after_its_name_is_reused() {
    let state = &mut state_with_admitted_node(server(1));
    write(state, |state| expel_node(state, "web", true));
    assert_eq!(record_own_key(state, "web", server(1).key), None);
    write(state, |state| admit_invited_node(state, server(2), &ca(0)));
    assert_eq!(certificate_issuance_ops(state, server(1), &ca(0), Grant::Invitation, 10), Err(Revoked));
}

#[test]
fn a_certificate_from_a_withdrawn_ca_is_accepted_only_if_it_matches_the_node_record() {
    let state = state_with_admitted_node(client(1));
    assert_eq!(state.check_node_key(client(1), Withdrawn), Ok(()));
    for forged in [client(2), server(1), NodeKey { node: "db", ..client(1) }] {
        assert_eq!(state.check_node_key(forged, Withdrawn), Err(WithdrawnCa));
        assert_eq!(state.check_node_key(forged, Trusted), Ok(()));
    }
}

#[test]
fn a_renewal_can_be_retried_after_a_lost_response_and_writes_nothing_for_an_unchanged_key_and_ca() {
    let (state, renewal) = (&mut state_with_admitted_node(client(1)), renewal_grant(1));
    assert_eq!(certificate_issuance_ops(state, client(1), &ca(0), renewal, 10), Ok(Vec::new()));
    for key in [2, 3] {
        write(state, |state| certificate_issuance_ops(state, client(key), &ca(0), renewal, 10).unwrap());
    }
    assert_eq!([1, 2, 3].map(|key| state.check_node_key(client(key), Withdrawn).is_ok()), [true, false, true]);
}

#[test]
fn a_key_is_not_recorded_if_the_ca_was_replaced_after_the_request_was_authorized() {
    let state = &mut state_with_admitted_node(client(1));
    let ops = certificate_issuance_ops(state, client(2), &ca(0), renewal_grant(2), 10).unwrap();
    write(state, |state| rotate(state, ca(1), 10, 0).unwrap());
    assert!(!try_write(state, ops));
    assert_eq!(certificate_issuance_ops(state, client(2), &ca(1), renewal_grant(2), 10), Err(WithdrawnCa));
}

#[test]
fn a_revocation_from_version_0_7_applies_to_a_client_but_not_to_a_server() {
    let state = &mut State::default();
    write(state, |_| vec![store_initial_ca_op(ca(0)), revoke_node_op("web")]);
    assert_eq!([client(1), server(1)].map(|node| state.check_node_key(node, Trusted)), [Err(Revoked), Ok(())]);
    write(state, |state| vec![record_own_key(state, "web", server(1).key).unwrap()]);
    assert!(!state.is_expelled("web"));
}

#[test]
fn a_rotation_can_shorten_a_grace_period_but_never_extends_it() {
    let state = &mut state_with_admitted_node(client(1));
    let ends = |state: &State| Vec::from_iter(state.former_ca_records().iter().filter_map(|ca| ca.trusted_until_ms));
    write(state, |state| rotate(state, ca(1), 10, 100).unwrap());
    write(state, |state| rotate(state, ca(2), 20, 200).unwrap());
    assert_eq!(ends(state), [200, 100]);
    write(state, |state| rotate(state, ca(3), 30, 0).unwrap());
    assert_eq!(ends(state), [0, 0, 0]);
    assert_eq!(state.advertised_ca_fingerprint(), Some(ca(3).fingerprint()));
}

#[test]
fn a_former_ca_cannot_be_removed_while_nodes_or_invitations_depend_on_it() {
    let state = &mut state_with_admitted_node(client(1));
    let secret = Digest::of(b"secret");
    let stored = StoredInvitation { secret, server: false, site: false, until_ms: 500, used_by: None, used_for: None };
    write(state, |_| vec![store_invitation_op(7, &Content::new(stored), 0)]);
    (1..=FORMER_CAS_MAX).for_each(|number| write(state, |state| rotate(state, ca(number), 10, 0).unwrap()));
    assert_eq!(check_rotation(state), Err(RotationError::TooMany));

    let remove = |state: &State, number, now_ms| remove_former_ca(state, &ca(number).fingerprint(), now_ms, &|_| true);
    write(state, |state| remove(state, 1, 20).unwrap());
    assert_eq!((check_rotation(state), remove(state, 0, 600)), (Ok(()), Err(RotationError::InUse)));
    write(state, |state| expel_node(state, "web", false));
    assert_eq!(remove(state, 0, 20), Err(RotationError::InUse));
    write(state, |state| remove(state, 0, 600).unwrap());
    assert!(state.is_current_or_past_ca(&ca(0).certificate));
}

#[test]
fn a_server_is_removed_only_if_a_majority_of_the_other_voters_is_healthy() {
    assert_eq!(check_quorum(&[]), Err(QuorumError::OnlyServer));
    assert_eq!(check_quorum(&[true, false]), Err(QuorumError::NoQuorum));
    assert_eq!([check_quorum(&[true]), check_quorum(&[true, true, true, false])], [Ok(()), Ok(())]);
}
