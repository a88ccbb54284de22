//! Tests of how a restore affects a hub's delivery of revisions, and its revision and rollout IDs.

use agent_core::ca::enrollment::store_initial_ca_op;
use agent_core::level::{Level, SAFE_ROLLOUTS_LEVEL, raise_level_command};
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::restore::issued_ids::{next_revision_id, next_rollout_id};
use agent_core::state::tables::DocumentOp;
use agent_core::state::test_harness::{StateHarness, ca, cluster_with_documents, restore, write};
use agent_fleet_records::desired::Revision;
use agent_fleet_records::invitation::become_hub_op;
use agent_fleet_records::rollout::{HoldRecord, Phase, PolicyText, RolloutRecords, TargetRevisions};

use super::Sites;
use super::operations::{Action, RolloutError, StartRequest, change_latest_rollout, confirm_restored_revision, start};

const NOW_SECONDS: u64 = 1_800_000_000;

fn cluster(name: &str, level: Level) -> StateHarness {
    let mut cluster = cluster_with_documents(vec![store_initial_ca_op(ca(name))]);
    cluster.apply(raise_level_command(&cluster.state, level));
    cluster.now_ms = NOW_SECONDS * 1000;
    cluster
}

/// Returns a hub whose stable revision is 1.
fn hub(level: Level) -> StateHarness {
    let mut hub = cluster("hub", level);
    write(&mut hub, vec![become_hub_op(&State::default(), [1; 4]).unwrap()]);
    roll_out_new_revision(&mut hub, &[]).unwrap();
    hub
}

fn roll_out_new_revision(hub: &mut StateHarness, stages: &[String]) -> Result<RevisionId, RolloutError> {
    let revision = next_revision_id(&hub.state);
    let put = |document| DocumentOp::Put { document: Box::new(document), cas: None };
    write(hub, Revision::new(revision, Vec::new()).documents().into_iter().map(put).collect());
    let (stages, policy) = PolicyText { stages, ..PolicyText::default() }.parse().unwrap();
    let base = hub.state.rollout_head().unwrap_or_default().stable;
    let ops =
        start(&hub.state, &StartRequest { revision, base, stages, policy, is_emergency: false }, &Sites::new(), 0)?;
    write(hub, ops);
    Ok(revision)
}

fn shop_target_revision(hub: &StateHarness) -> Option<RevisionId> {
    TargetRevisions::load(&hub.state).map(|targets| targets.revision("shop"))
}

#[test]
fn a_restored_hub_pauses_revision_delivery_until_an_operator_confirms() {
    let mut original = hub(SAFE_ROLLOUTS_LEVEL);
    roll_out_new_revision(&mut original, &["1".into()]).unwrap();
    for mut hub in [original.clone(), cluster("new", SAFE_ROLLOUTS_LEVEL)] {
        restore(&mut hub, &original.state);
        assert_eq!((shop_target_revision(&hub), TargetRevisions::last_change_index(&hub.state)), (None, hub.index));
        assert_eq!(hub.state.delivery_hold().unwrap().canceled, Some(2));
        assert_eq!(hub.state.rollout_head().unwrap().rollout.phase, Phase::Undone);
        assert_eq!(confirm_restored_revision(&hub.state, 2), Err(RolloutError::OtherRevisionOnHold(1)));
        let ops = confirm_restored_revision(&hub.state, 1).unwrap();
        write(&mut hub, ops);
        assert_eq!((shop_target_revision(&hub), TargetRevisions::last_change_index(&hub.state)), (Some(1), hub.index));
        assert_eq!(confirm_restored_revision(&hub.state, 1), Err(RolloutError::NotOnHold));
    }
}

#[test]
fn resuming_revision_delivery_after_a_second_restore_is_reported_as_a_change() {
    let mut backup = hub(SAFE_ROLLOUTS_LEVEL).state;
    for _ in 0..2 {
        let mut new = cluster("new", SAFE_ROLLOUTS_LEVEL);
        restore(&mut new, &backup);
        let ops = confirm_restored_revision(&new.state, 1).unwrap();
        write(&mut new, ops);
        assert_eq!(TargetRevisions::last_change_index(&new.state), new.index);
        backup = new.state;
    }
}

#[test]
fn a_restored_hub_rejects_staged_rollouts_while_revision_delivery_is_on_hold() {
    let mut hub = hub(SAFE_ROLLOUTS_LEVEL);
    let backup = hub.state.clone();
    restore(&mut hub, &backup);
    for action in [Action::Pause, Action::Resume, Action::Undo] {
        assert_eq!(change_latest_rollout(&hub.state, action, None, 0), Err(RolloutError::OnHold));
    }
    assert_eq!(roll_out_new_revision(&mut hub, &["1".into()]), Err(RolloutError::OnHold));
    assert_eq!((roll_out_new_revision(&mut hub, &[]), shop_target_revision(&hub)), (Ok(3), Some(3)));
}

#[test]
fn the_first_rollout_after_a_hub_restore_cannot_be_undone() {
    let mut hub = hub(SAFE_ROLLOUTS_LEVEL);
    let backup = hub.state.clone();
    restore(&mut hub, &backup);
    let undo_errors = [(); 2].map(|()| {
        roll_out_new_revision(&mut hub, &[]).unwrap();
        change_latest_rollout(&hub.state, Action::Undo, None, 0).err()
    });
    assert_eq!(undo_errors, [Some(RolloutError::UndoAfterRestore(1)), None]);
}

#[test]
fn a_hub_with_an_old_feature_level_keeps_delivering_revisions_after_a_restore() {
    let mut hub = hub(SAFE_ROLLOUTS_LEVEL - 1);
    let backup = hub.state.clone();
    roll_out_new_revision(&mut hub, &[]).unwrap();
    restore(&mut hub, &backup);
    assert_eq!((shop_target_revision(&hub), next_revision_id(&hub.state)), (Some(1), 2));
}

#[test]
fn a_hub_does_not_reuse_revision_or_rollout_ids_after_restoring_its_own_backup() {
    let mut hub = hub(SAFE_ROLLOUTS_LEVEL);
    let backup = hub.state.clone();
    roll_out_new_revision(&mut hub, &[]).unwrap();
    for _ in 0..2 {
        restore(&mut hub, &backup);
        assert_eq!((next_revision_id(&hub.state), next_rollout_id(&hub.state)), (3, 3));
    }
}

#[test]
fn a_replacement_hub_derives_its_next_revision_id_from_the_clock() {
    let backup = hub(SAFE_ROLLOUTS_LEVEL).state;
    for seconds in [NOW_SECONDS, NOW_SECONDS + 600] {
        let mut new = cluster("new", SAFE_ROLLOUTS_LEVEL);
        new.now_ms = seconds * 1000;
        restore(&mut new, &backup);
        assert_eq!((next_revision_id(&new.state), next_rollout_id(&new.state)), (seconds + 1, seconds + 1));
    }
}

#[test]
fn a_replacement_hub_skips_many_revision_ids_if_its_clock_is_not_set() {
    let mut new = cluster("new", SAFE_ROLLOUTS_LEVEL);
    new.now_ms = 60_000;
    restore(&mut new, &hub(SAFE_ROLLOUTS_LEVEL).state);
    assert!(next_revision_id(&new.state) > 100_000);
}

#[test]
fn restoring_an_ordinary_cluster_creates_no_delivery_hold() {
    let mut new = cluster("new", SAFE_ROLLOUTS_LEVEL);
    restore(&mut new, &cluster("lost", SAFE_ROLLOUTS_LEVEL).state);
    assert_eq!((new.state.delivery_hold(), next_revision_id(&new.state)), (None, 1));
}
