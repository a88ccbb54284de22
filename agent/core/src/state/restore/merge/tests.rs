//! Tests of which records survive a restore, in the same cluster and in a replacement cluster.

use super::*;
use crate::acl::enforcement::{BOOTSTRAP_SETTING_ID, bootstrap_disabled_at_index};
use crate::ca::enrollment::{lift_revocation_op, revoke_node_op, store_initial_ca_op, trust_datacenter_ca_op};
use crate::ca::rotation::{remove_former_ca, rotate};
use crate::level::raise_level_command;
use crate::state::tables::DocumentOp;
use crate::state::test_harness::{StateHarness, ca, cluster_with_documents, restore, write};

#[test]
fn a_replacement_cluster_adopts_the_ca_of_the_backup_and_keeps_all_revocations() {
    let lost = cluster_with_documents(vec![store_initial_ca_op(ca("lost")), revoke_node_op("a"), trust_site_op("dc2")]);
    let mut new =
        cluster_with_documents(vec![store_initial_ca_op(ca("new")), revoke_node_op("b"), trust_site_op("dc3")]);
    for _ in 0..2 {
        restore(&mut new, &lost.state);
        assert!(new.state.agent_ca() == Some(ca("lost")) && new.state.former_cas() == [ca("new")]);
        assert!(new.state.is_revoked("a") && new.state.is_revoked("b"));
        assert_eq!(site_names(&new), ["dc2", "dc3"]);
    }
}

#[test]
fn a_cluster_keeps_its_current_sites_and_revocations_when_it_restores_its_own_backup() {
    for authority in [vec![store_initial_ca_op(ca("own"))], Vec::new()] {
        let mut own = cluster_with_documents([authority, vec![revoke_node_op("a"), trust_site_op("dc2")]].concat());
        let backup = own.state.clone();
        write(&mut own, vec![lift_revocation_op("a"), revoke_node_op("b"), remove_site_op("dc2")]);
        restore(&mut own, &backup);
        assert!(!own.state.is_revoked("a") && own.state.is_revoked("b") && site_names(&own).is_empty());
    }
}

#[test]
fn the_most_recently_taken_backup_decides_which_sites_are_trusted() {
    let mut lost = cluster_with_documents(vec![store_initial_ca_op(ca("lost")), trust_site_op("dc2")]);
    let older = lost.state.clone();
    write(&mut lost, vec![revoke_node_op("a"), remove_site_op("dc2"), trust_site_op("dc3")]);
    for backups in [[&older, &lost.state], [&lost.state, &older]] {
        let mut new = cluster_with_documents(vec![store_initial_ca_op(ca("new")), revoke_node_op("b")]);
        backups.into_iter().for_each(|backup| restore(&mut new, backup));
        assert!(new.state.is_revoked("a") && new.state.is_revoked("b"));
        assert_eq!(site_names(&new), ["dc3"]);

        let own_backup = new.state.clone();
        write(&mut new, vec![remove_site_op("dc3")]);
        restore(&mut new, &own_backup);
        assert!(site_names(&new).is_empty() && new.state.former_cas() == [ca("new")]);
    }
}

#[test]
fn a_replaced_ca_is_not_reactivated_by_restoring_a_backup_from_before_the_rotation() {
    let mut own = cluster_with_documents(vec![store_initial_ca_op(ca("stolen"))]);
    let backup = own.state.clone();
    let rotation = rotate(&own.state, ca("next"), 1, 0).unwrap();
    write(&mut own, rotation);
    restore(&mut own, &backup);
    assert!(own.state.agent_ca() == Some(ca("next")) && !own.state.former_ca_records()[0].is_trusted(1));

    let removal = remove_former_ca(&own.state, &ca("stolen").fingerprint(), &|former| {
        own.state.local_dependents_of_former_ca(former, 1)
    })
    .unwrap();
    write(&mut own, removal);
    restore(&mut own, &backup);
    assert!(own.state.agent_ca() == Some(ca("next")) && own.state.former_cas().is_empty());
}

#[test]
fn a_withdrawn_ca_stays_untrusted_regardless_of_the_order_in_which_backups_are_restored() {
    let mut lost = cluster_with_documents(vec![store_initial_ca_op(ca("stolen"))]);
    let older = lost.state.clone();
    let rotation = rotate(&lost.state, ca("next"), 1, 0).unwrap();
    write(&mut lost, rotation);
    for backups in [[&older, &lost.state], [&lost.state, &older]] {
        let mut new = cluster_with_documents(vec![store_initial_ca_op(ca("new"))]);
        new.apply(raise_level_command(&new.state, SAFE_ROLLOUTS_LEVEL));
        backups.into_iter().for_each(|backup| restore(&mut new, backup));
        let trusted = new.state.former_ca_records().into_iter().filter(|former| former.is_trusted(1));
        assert!(new.state.agent_ca() == Some(ca("next")) && trusted.map(|former| former.ca()).eq([ca("new")]));
    }
}

#[test]
fn existing_tokens_survive_a_restore_only_if_the_backup_predates_the_acl_bootstrap() {
    let bootstrap = || put_op(Collection::Setting, BOOTSTRAP_SETTING_ID, "{}");
    let token = |id| put_op(Collection::AclToken, id, "{}");
    let cases = [
        (vec![], vec!["live"]),
        (vec![bootstrap()], vec!["live"]),
        (vec![token(ANONYMOUS_ACCESSOR_ID), token("saved")], vec!["live", "saved"]),
        (vec![bootstrap(), token("saved")], vec!["saved"]),
    ];
    for (saved, expected) in cases {
        let mut live = cluster_with_documents(vec![bootstrap(), token("live")]);
        restore(&mut live, &cluster_with_documents(saved).state);
        let tokens = documents_in_collections(&live.state, &[Collection::AclToken]);
        assert_eq!(tokens.iter().map(|token| token.id.as_str()).collect::<Vec<_>>(), expected);
        assert!(is_bootstrapped(&live.state));
        assert_eq!(live.state.last_permission_change_index(), live.index, "cached permissions are invalidated");
    }
}

#[test]
fn restoring_a_backup_of_an_open_datacenter_does_not_open_the_bootstrap() {
    let open = cluster_with_documents(vec![
        put_op(Collection::Setting, PRE_UPGRADE_SETTING_ID, r#"{"Open":true}"#),
        put_op(Collection::AclToken, "t", "{}"),
    ]);
    let mut new = cluster_with_documents(Vec::new());
    restore(&mut new, &open.state);
    assert!(bootstrap_disabled_at_index(&open.state).is_none() && bootstrap_disabled_at_index(&new.state).is_some());
}

fn put_op(collection: Collection, id: &str, text: &str) -> DocumentOp {
    DocumentOp::Put { document: Box::new(Document::new(collection, id, text.into())), cas: None }
}

fn trust_site_op(name: &str) -> DocumentOp {
    trust_datacenter_ca_op(name, String::new())
}

fn remove_site_op(name: &str) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Authority, id: format!("site/{name}"), cas: None }
}

fn site_names(trial: &StateHarness) -> Vec<String> {
    trial.state.datacenter_cas().into_keys().collect()
}
