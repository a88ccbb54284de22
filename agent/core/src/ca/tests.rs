//! Tests of CA rotation and revocation against the replicated state.

use super::enrollment::{AgentCa, StoredInvitation, revoke_node_op, store_initial_ca_op, store_invitation_op};
use super::node_keys::CaTrustStatus::{Trusted, Withdrawn};
use super::node_keys::CertificateRejection::{Revoked, WithdrawnCa};
use super::node_keys::*;
use super::rotation::*;
use crate::digest::Digest;
use crate::state::document::DocumentBody;
use crate::state::tables::DocumentOp;
use crate::state::{Command, Proposal, Reply, State, apply};

fn ca(number: usize) -> AgentCa {
    AgentCa { certificate: format!("{number:04}"), private_key: format!("key {number}") }
}

fn client_node_key(key: u8) -> NodeKey<'static> {
    NodeKey { node: "Web", is_server: false, key: Digest::of(&[key]) }
}

fn server_node_key(key: u8) -> NodeKey<'static> {
    NodeKey { is_server: true, ..client_node_key(key) }
}

fn renewal_credential(key: u8) -> RequestCredential {
    RequestCredential::Renewal(CertificateToRenew { key: client_node_key(key).key, issuer: Digest::of(&ca(0).der()) })
}

fn try_write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let index = state.index + 1;
    let command = Command::Documents(ops);
    apply(state, index, &Proposal { id: index.into(), now_ms: 1, command }).reply == Reply::Bool(true)
}

fn write(state: &mut State, ops: impl FnOnce(&State) -> Vec<DocumentOp>) {
    let ops = ops(state);
    assert!(try_write(state, ops));
}

fn state_with_admitted_node(node: NodeKey<'_>) -> State {
    let mut state = State::default();
    write(&mut state, |_| vec![store_initial_ca_op(ca(0))]);
    write(&mut state, |state| admit_node_ops(state, node, &ca(0)));
    state
}

#[test]
fn a_revoked_key_stays_rejected_after_the_node_is_invited_again() {
    let state = &mut state_with_admitted_node(client_node_key(1));
    write(state, |state| expel_node_ops(state, "WEB", false));
    assert_eq!(state.check_node_key(client_node_key(1), Trusted), Err(Revoked));
    assert_eq!(state.expelled_nodes(), ["web".to_owned()].into());

    write(state, |state| admit_node_ops(state, client_node_key(2), &ca(0)));
    assert_eq!([1, 2].map(|key| state.check_node_key(client_node_key(key), Trusted)), [Err(Revoked), Ok(())]);
    for (node, grant) in
        [(client_node_key(3), renewal_credential(1)), (client_node_key(1), RequestCredential::Invitation)]
    {
        assert_eq!(certificate_issuance_ops(state, node, &ca(0), grant, 10), Err(Revoked));
    }
    assert!(state.expelled_nodes().is_empty());
}

#[test]
fn a_revoked_server_cannot_reuse_its_invitation_after_a_new_server_takes_its_name() {
    let state = &mut state_with_admitted_node(server_node_key(1));
    write(state, |state| expel_node_ops(state, "web", true));
    assert_eq!(record_server_key_op(state, "web", server_node_key(1).key), None);
    write(state, |state| admit_node_ops(state, server_node_key(2), &ca(0)));
    assert_eq!(
        certificate_issuance_ops(state, server_node_key(1), &ca(0), RequestCredential::Invitation, 10),
        Err(Revoked)
    );
}

#[test]
fn a_withdrawn_ca_cannot_be_used_to_forge_node_certificates() {
    let state = state_with_admitted_node(client_node_key(1));
    assert_eq!(state.check_node_key(client_node_key(1), Withdrawn), Ok(()));
    for forged in [client_node_key(2), server_node_key(1), NodeKey { node: "db", ..client_node_key(1) }] {
        assert_eq!(state.check_node_key(forged, Withdrawn), Err(WithdrawnCa));
        assert_eq!(state.check_node_key(forged, Trusted), Ok(()));
    }
}

#[test]
fn a_certificate_renewal_can_be_retried_with_the_old_key_after_a_lost_response() {
    let state = &mut state_with_admitted_node(client_node_key(1));
    let renewal = renewal_credential(1);
    assert_eq!(certificate_issuance_ops(state, client_node_key(1), &ca(0), renewal, 10), Ok(Vec::new()));
    for key in [2, 3] {
        write(state, |state| certificate_issuance_ops(state, client_node_key(key), &ca(0), renewal, 10).unwrap());
    }
    assert_eq!([1, 2, 3].map(|key| state.check_node_key(client_node_key(key), Withdrawn).is_ok()), [true, false, true]);
}

#[test]
fn a_certificate_renewal_fails_if_the_ca_is_rotated_before_the_new_key_is_stored() {
    let state = &mut state_with_admitted_node(client_node_key(1));
    let ops = certificate_issuance_ops(state, client_node_key(2), &ca(0), renewal_credential(2), 10).unwrap();
    write(state, |state| rotate(state, ca(1), 10, 0).unwrap());
    assert!(!try_write(state, ops));
    assert_eq!(
        certificate_issuance_ops(state, client_node_key(2), &ca(1), renewal_credential(2), 10),
        Err(WithdrawnCa)
    );
}

#[test]
fn a_revocation_stored_by_version_0_7_rejects_clients_but_not_servers() {
    let state = &mut State::default();
    write(state, |_| vec![store_initial_ca_op(ca(0)), revoke_node_op("web")]);
    assert_eq!(
        [client_node_key(1), server_node_key(1)].map(|node| state.check_node_key(node, Trusted)),
        [Err(Revoked), Ok(())]
    );
    write(state, |state| vec![record_server_key_op(state, "web", server_node_key(1).key).unwrap()]);
    assert!(!state.is_expelled("web"));
}

#[test]
fn a_rotation_can_shorten_but_not_extend_the_grace_period_of_a_former_ca() {
    let state = &mut state_with_admitted_node(client_node_key(1));
    let ends = |state: &State| Vec::from_iter(state.former_ca_records().iter().filter_map(|ca| ca.trusted_until_ms));
    write(state, |state| rotate(state, ca(1), 10, 100).unwrap());
    write(state, |state| rotate(state, ca(2), 20, 200).unwrap());
    assert_eq!(ends(state), [200, 100]);
    write(state, |state| rotate(state, ca(3), 30, 0).unwrap());
    assert_eq!(ends(state), [0, 0, 0]);
    assert_eq!(state.ca_gossip_tag(), Some(ca(3).fingerprint()));
}

#[test]
fn a_former_ca_cannot_be_removed_while_nodes_or_invitations_depend_on_it() {
    let state = &mut state_with_admitted_node(client_node_key(1));
    let secret = Digest::of(b"secret");
    let stored = StoredInvitation {
        secret,
        server: false,
        site: false,
        replicates: false,
        until_ms: 500,
        used_by: None,
        used_for: None,
    };
    write(state, |_| vec![store_invitation_op(7, &DocumentBody::new(stored), 0)]);
    (1..=FORMER_CAS_MAX).for_each(|number| write(state, |state| rotate(state, ca(number), 10, 0).unwrap()));
    assert_eq!(check_can_rotate(state), Err(RotationError::TooMany));

    let remove = |state: &State, number, now_ms| {
        remove_former_ca(state, &ca(number).fingerprint(), &|former| {
            state.local_dependents_of_former_ca(former, now_ms)
        })
    };
    write(state, |state| remove(state, 1, 20).unwrap());
    assert_eq!((check_can_rotate(state), remove(state, 0, 600)), (Ok(()), Err(RotationError::InUse)));
    write(state, |state| expel_node_ops(state, "web", false));
    assert_eq!(remove(state, 0, 20), Err(RotationError::InUse));
    write(state, |state| remove(state, 0, 600).unwrap());
    assert!(state.is_current_or_past_ca(&ca(0).certificate));
}

#[test]
fn a_server_is_removed_only_if_a_majority_of_the_other_voters_is_healthy() {
    assert_eq!(check_quorum_after_removal(&[]), Err(ServerRemovalError::OnlyServer));
    assert_eq!(check_quorum_after_removal(&[true, false]), Err(ServerRemovalError::NoQuorum));
    assert_eq!(
        [check_quorum_after_removal(&[true]), check_quorum_after_removal(&[true, true, true, false])],
        [Ok(()), Ok(())]
    );
}
