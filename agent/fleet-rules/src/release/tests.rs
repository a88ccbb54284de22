//! Tests of release acceptance, manifests, the rule that servers restart one at a time, and the stored formats. The
//! updater and the supervisor are tested in the simulator.

use std::time::Duration;

use agent_core::Instant;
use agent_core::signature::SigningKey;
use agent_core::state::blob::BlobRef;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, Reply, State, apply};
use agent_fleet_records::release::{
    AssignedReleases, FILE_BYTES_MAX, Manifest, ManifestError, PerReleasePart, PlatformBuild, ReleaseFile, ReleaseKey,
    ReleasePart, SIGNED_RELEASE_BYTES_MAX, SignedRelease,
};
use agent_fleet_records::window::RestartPermission;
use serde_json::{Value, json};

use super::{
    AgentExit, ConnectionTestResponse, LaunchMode, LaunchParameters, NodeProperties, Rejection, ReleaseAssignment,
    ReleaseRecord, ReleaseUpdateStatus, RestartCoordinator, RestartDecision, RestartLockResult, Supervisor,
    SupportedDataFormats, UpdateAction, Updater, ops_to_free_restart_lock, shortest_rolling_restart_timeout,
};

#[test]
fn a_node_rejects_a_release_that_is_invalid_outdated_or_meant_for_other_nodes() {
    let record = run_updater_until_idle(ReleaseRecord::default(), &agent_and_config_releases(&manifest(5), &[1]));
    let changed = |change: fn(&mut Manifest)| {
        let mut manifest = manifest(6);
        change(&mut manifest);
        sign(&manifest, &[1])
    };
    let name = || "r6".to_owned();
    for (text, expected) in [
        (sign(&manifest(6), &[]), Rejection::Unsigned { name: name() }),
        (sign(&manifest(6), &[2]), Rejection::UnknownKey { name: name(), expected: key(1) }),
        (sign(&manifest(7), &[1]).replace("r7", "r6"), Rejection::Altered { name: name() }),
        (
            changed(|it| it.sites = vec!["depot-*".into()]),
            Rejection::OtherSites { name: name(), site: "shop-1".into() },
        ),
        (changed(|it| it.builds.clear()), Rejection::MissingPart { name: name(), part: ReleasePart::Agent }),
        (changed(|it| it.sequence = 5), Rejection::Replayed { name: name(), confirmed: 5 }),
        (changed(|it| it.version = "0.0.9".into()), Rejection::Superseded { name: name(), installed: "0.1.0".into() }),
        (
            changed(|it| it.builds = [("other".into(), sample_build())].into()),
            Rejection::MissingPlatform { name: name(), platform: "arm-edge".into() },
        ),
    ] {
        assert_eq!(record.verify_assigned_releases(&only_agent_release(text), &node_facts()), Err(expected));
    }
    let valid = only_agent_release(changed(|it| it.sites = vec!["shop-*".into()]));
    assert_eq!(verify_and_describe_releases(&record, &valid, &node_facts()), "r6+r5");
    assert_eq!(
        record.verify_assigned_releases(&valid, &NodeProperties { configured_keys: Vec::new(), ..node_facts() }),
        Err(Rejection::Disabled)
    );
    assert!(matches!(
        record.verify_assigned_releases(&only_agent_release(String::new()), &node_facts()),
        Err(Rejection::Invalid(_))
    ));
}

#[test]
fn agent_and_config_releases_have_independent_sequence_numbers() {
    let record = run_updater_until_idle(ReleaseRecord::default(), &only_config_release(sign(&manifest(9), &[1])));
    assert_eq!(
        verify_and_describe_releases(&record, &only_agent_release(sign(&manifest(3), &[1])), &node_facts()),
        "r3+r9"
    );
    assert_eq!(verify_and_describe_releases(&record, &AssignedReleases::default(), &node_facts()), "r9");
    let replayed = record.verify_assigned_releases(&agent_and_config_releases(&manifest(3), &[1]), &node_facts());
    assert_eq!(replayed, Err(Rejection::Replayed { name: "r3".into(), confirmed: 9 }));
}

#[test]
fn a_confirmed_release_can_rotate_the_trusted_signing_keys() {
    let rotation = only_config_release(sign(&Manifest { trusted_keys: vec![key(2)], ..manifest(5) }, &[1]));
    let record = run_updater_until_idle(ReleaseRecord::default(), &rotation);
    assert_eq!(verify_and_describe_releases(&record, &rotation, &node_facts()), "r5");
    assert_eq!(
        verify_and_describe_releases(&record, &agent_and_config_releases(&manifest(6), &[1, 2]), &node_facts()),
        "r6"
    );
    let with_old_key = record.verify_assigned_releases(&agent_and_config_releases(&manifest(6), &[1]), &node_facts());
    assert_eq!(with_old_key, Err(Rejection::UnknownKey { name: "r6".into(), expected: key(2) }));
    assert_eq!(record.trusted_keys(&[key(3)]), [key(3)]);

    // An older release cannot undo the key rotation. Above, release 5 replaced key 1 with key 2. Now the hub assigns
    // release 4 for the agent binary. The node accepts that release, but ignores its request to trust key 1 again.
    let record = run_updater_until_idle(
        record,
        &only_agent_release(sign(&Manifest { trusted_keys: vec![key(1)], ..manifest(4) }, &[2])),
    );
    assert_eq!(record.trusted_keys(&[key(1)]), [key(2)]);
}

#[test]
fn a_node_runs_its_installed_binary_if_that_is_newer_than_the_release() {
    let release = agent_and_config_releases(&Manifest { trusted_keys: vec![key(2)], ..manifest(5) }, &[1]);
    let mut record = run_updater_until_idle(ReleaseRecord::default(), &release);
    let launch = Supervisor::new("0.7.0").next_launch(&mut record);
    assert!(launch.selection.agent.is_none() && launch.selection.config.is_some());
    let node = NodeProperties { installed_version: "0.7.0".into(), ..node_facts() };
    for assigned in [release, only_agent_release(sign(&manifest(6), &[2]))] {
        assert_eq!(record.verify_assigned_releases(&assigned, &node).unwrap().selection, launch.selection);
    }
    assert_eq!(verify_and_describe_releases(&record, &only_agent_release(sign(&manifest(7), &[2])), &node), "r7+r5");
    assert_eq!(
        record.verify_assigned_releases(&only_agent_release(sign(&manifest(6), &[])), &node),
        Err(Rejection::Unsigned { name: "r6".into() })
    );
}

#[test]
fn an_invalid_manifest_is_rejected() {
    let huge = ReleaseFile { content: BlobRef { size: FILE_BYTES_MAX + 1, ..file().content }, ..file() };
    let escaping = PlatformBuild { plugins: [("../x".into(), file())].into(), ..sample_build() };
    for (manifest, expected) in [
        (Manifest { name: "a b".into(), ..manifest(1) }, ManifestError::Name),
        (Manifest { name: "a".repeat(41), ..manifest(1) }, ManifestError::Name),
        (manifest(0), ManifestError::Sequence),
        (Manifest { builds: [].into(), config: None, ..manifest(1) }, ManifestError::Empty),
        (Manifest { version: "1".into(), ..manifest(1) }, ManifestError::Version("1".into())),
        (Manifest { builds: [("a".into(), escaping)].into(), ..manifest(1) }, ManifestError::FileName("../x".into())),
        (Manifest { config: Some(huge), ..manifest(1) }, ManifestError::FileSize),
        (Manifest { sites: vec!["a".repeat(SIGNED_RELEASE_BYTES_MAX)], ..manifest(1) }, ManifestError::TooLarge),
    ] {
        assert_eq!(SignedRelease::sign(&manifest, &[]), Err(expected));
    }
    let with_restriction = sign(&manifest(1), &[1]).replace(r#"{\"Name"#, r#"{\"Expires\":1,\"Name"#);
    assert!(matches!(SignedRelease::parse(&with_restriction), Err(ManifestError::Malformed(_))));
}

#[test]
fn a_server_loses_the_restart_lock_after_being_down_for_15_minutes() {
    let mut state = State::default();
    let mut queue = RestartCoordinator::default();
    let [first, second] =
        ["a", "b"].map(|node| queue.decide_restart(&state, node, &voters("abcde", ""), Instant::START));
    let (RestartDecision::Take(first), RestartDecision::Take(second)) = (first, second) else {
        panic!("the turn is free")
    };
    assert!(try_apply_ops(&mut state, first) && !try_apply_ops(&mut state, second));
    assert!(ops_to_free_restart_lock(&state, "b").is_empty());

    let mut may_take = |state: &State, down, minutes: u64| {
        let now = Instant::from_start(Duration::from_secs(60 * minutes));
        queue.decide_restart(state, "b", &voters("abcde", down), now) != RestartDecision::Wait
    };
    let history = [("", 60), ("a", 61), ("", 70), ("a", 71), ("a", 85), ("a", 86)];
    assert_eq!(
        history.map(|(down, minutes)| may_take(&state, down, minutes)),
        [false, false, false, false, false, true]
    );
    let end = ops_to_free_restart_lock(&state, "a");
    assert!(try_apply_ops(&mut state, end) && may_take(&state, "", 87));
}

#[test]
fn a_server_does_not_restart_if_too_many_other_voters_are_down() {
    for (all, down, is_safe) in [
        ("a", "", true),
        ("ab", "", true),
        ("abc", "c", false),
        ("abcd", "d", false),
        ("abcde", "e", true),
        ("abcde", "de", false),
    ] {
        let decision =
            RestartCoordinator::default().decide_restart(&State::default(), "a", &voters(all, down), Instant::START);
        let is_unsafe = decision == RestartDecision::Unsafe(down.chars().map(String::from).collect());
        assert_eq!(is_unsafe, !is_safe, "{all} without {down}");
    }
}

#[test]
fn a_server_that_waits_for_the_maintenance_window_does_not_block_other_restarts() {
    let mut updater = updater_with_staged_release(NodeProperties { is_server: true, ..node_facts() });
    let test = |opens_connection| UpdateAction::TestConnection { revision: 1, opens_connection };
    assert_eq!(updater.step(at_second(0)), test(true));
    updater.record_connection_test(hub_response(RestartPermission::Nobody), at_second(0));
    assert_eq!(updater.step(at_second(0)), UpdateAction::Wait(Some(at_second(60))));
    assert_eq!(updater.step(at_second(60)), test(false));
    updater.record_connection_test(hub_response(RestartPermission::UndoOnly), at_second(60));
    assert_eq!(updater.step(at_second(60)), UpdateAction::Wait(Some(at_second(120))));
    assert_eq!(updater.status(at_second(60)), ReleaseUpdateStatus { revision: 1, is_settled: false, problem: None });

    updater.record_connection_test(hub_response(RestartPermission::All), at_second(120));
    assert_eq!(updater.step(at_second(120)), test(true));
    updater.record_connection_test(hub_response(RestartPermission::All), at_second(120));
    assert_eq!(updater.step(at_second(120)), UpdateAction::AcquireRestartLock);

    // Another server holds the restart lock, so this server must try again. At its next connection test, the hub
    // reports that the maintenance window has closed.
    updater.record_lock_result(RestartLockResult::Busy, at_second(179));
    assert_eq!(updater.step(at_second(180)), test(true));
    updater.record_connection_test(hub_response(RestartPermission::Nobody), at_second(180));
    assert_eq!(updater.step(at_second(180)), UpdateAction::FreeRestartLock);
}

#[test]
fn a_client_agent_that_has_just_started_may_update_outside_the_maintenance_window() {
    for (seconds, restarts) in [(10, true), (300, false)] {
        let mut updater = updater_with_staged_release(node_facts());
        updater.record_connection_test(hub_response(RestartPermission::Nobody), at_second(seconds));
        assert_eq!(
            matches!(updater.step(at_second(seconds)), UpdateAction::Store(_)),
            restarts,
            "after {seconds} seconds"
        );
    }
}

#[test]
fn the_minimum_rolling_restart_timeout_grows_with_the_number_of_servers() {
    assert_eq!([1, 3, 5].map(|servers| shortest_rolling_restart_timeout(servers).as_secs() / 60), [1, 2, 7]);
}

/// Supervisors are never updated, so every earlier version must be able to use the JSON of `ReleaseRecord` and
/// `LaunchParameters`. An old supervisor drops the fields that it does not know. Add a field only if losing it is
/// harmless.
#[test]
fn the_json_formats_shared_by_the_agent_and_the_supervisor_are_stable() {
    let keys = json!(["AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="]);
    let id = format!("sha256:{}", "ab".repeat(32));
    let release = json!({ "ID": id, "Name": "r", "Sequence": 2, "Version": "0.8.0", "TrustedKeys": keys });
    let selection = json!({ "Agent": release, "Config": null });
    assert_round_trip::<ReleaseRecord>(json!({
        "Confirmed": selection,
        "Trial": {
            "Selection": selection,
            "Compatibility": { "Level": 10, "DiskFormat": 2 },
            "TimeoutSeconds": 600,
            "NeedsOwnConnection": true,
            "IsProven": false,
            "Starts": 1,
        },
        "Failure": { "Selection": selection, "Reason": "hung", "Attempts": 2, "Faults": 1, "Revision": 7 },
        "Sequences": { "Agent": 2, "Config": 0 },
        "Rotation": { "Replaced": keys, "Keys": keys, "Sequence": 2 },
    }));
    for mode in [json!("Confirmed"), json!("Trial"), json!({ "LastResort": "hung" })] {
        assert_round_trip::<LaunchParameters>(json!({ "Selection": selection, "Mode": mode }));
    }
    assert_eq!(serde_json::from_str::<ReleaseRecord>(r#"{"Later": 1}"#).unwrap(), ReleaseRecord::default());
}

#[test]
fn an_outage_of_the_hub_reverts_a_release_only_if_it_begins_before_the_start() {
    for (outage_from, is_kept) in [(0, false), (300, true)] {
        let mut first = updater_with_staged_release(node_facts());
        first.record_connection_test(hub_response(RestartPermission::All), at_second(0));
        let UpdateAction::Store(mut record) = first.step(at_second(0)) else { panic!("no trial") };
        record.trial.as_mut().unwrap().is_proven = true;
        let launch = Supervisor::new("0.1.0").next_launch(&mut record);
        let mut now = at_second(0);
        let mut updater = Updater::new(node_facts(), launch, *record, now);
        let timeout = Duration::from_secs(600);
        let releases = agent_and_config_releases(&manifest(5), &[1]);
        updater.set_assignment(ReleaseAssignment { revision: 1, timeout, releases, ..Default::default() }, now);
        let response = hub_response(RestartPermission::All).map(|it| ConnectionTestResponse { is_stable: false, ..it });
        while now < at_second(36_000) {
            match updater.step(now) {
                UpdateAction::Wait(Some(until)) => now = until,
                UpdateAction::TestConnection { .. } => {
                    updater.record_connection_test(response.filter(|_| now < at_second(outage_from)), now)
                }
                UpdateAction::Store(_) => updater.record_disk_write_result(Ok(()), now),
                UpdateAction::FreeRestartLock => updater.record_unlock_result(true, now),
                _ => break,
            }
        }
        assert_eq!(updater.stored_record().trial.is_some(), is_kept);
    }
}

#[test]
fn the_supervisor_retries_a_confirmed_release_for_minutes_before_it_falls_back() {
    let mut record = run_updater_until_idle(ReleaseRecord::default(), &agent_and_config_releases(&manifest(5), &[1]));
    let mut supervisor = Supervisor::new("0.1.0");
    let mut waited = Duration::ZERO;
    while let launch @ LaunchParameters { mode: LaunchMode::Confirmed, .. } = supervisor.next_launch(&mut record) {
        assert!(supervisor.record_exit(&mut record, &launch, &AgentExit::Failed("exited".into()), Duration::ZERO));
        waited += supervisor.restart_delay();
    }
    assert!((180..240).contains(&waited.as_secs()), "{waited:?}");
}

#[test]
fn files_that_are_damaged_again_and_again_are_not_fetched_at_once() {
    let mut record = run_updater_until_idle(ReleaseRecord::default(), &agent_and_config_releases(&manifest(5), &[1]));
    let mut supervisor = Supervisor::new("0.1.0");
    for is_prompt in [true, true, true, false] {
        let damaged = supervisor.next_launch(&mut record);
        supervisor.record_damage(&mut record, &damaged, ReleasePart::Agent);
        let launch = supervisor.next_launch(&mut record);
        assert_eq!((&launch.selection.agent, launch.has_damaged_files), (&None, is_prompt));
        supervisor.record_exit(&mut record, &launch, &AgentExit::Restart, Duration::ZERO);
    }
}

fn assert_round_trip<T: serde::Serialize + serde::de::DeserializeOwned>(golden: Value) {
    let value: T = serde_json::from_str(&golden.to_string()).expect("the format is readable");
    assert_eq!(json!(value), golden);
}

fn signing_key(number: u8) -> SigningKey {
    SigningKey::from_seed(&[number; 32]).0
}

fn key(number: u8) -> ReleaseKey {
    ReleaseKey(signing_key(number).public())
}

fn node_facts() -> NodeProperties {
    NodeProperties {
        site: "shop-1".into(),
        is_server: false,
        platform: "arm-edge".into(),
        configured_keys: vec![key(1)],
        installed_version: "0.1.0".into(),
        compatibility: SupportedDataFormats { level: 1, disk_format: 1 },
    }
}

fn file() -> ReleaseFile {
    ReleaseFile { content: BlobRef::of(b"content"), packages: Vec::new() }
}

fn sample_build() -> PlatformBuild {
    PlatformBuild { engine: None, binary: file(), plugins: [].into() }
}

/// A release with an agent binary and a configuration fragment. Its name and its version contain the sequence number.
fn manifest(sequence: u64) -> Manifest {
    let name = format!("r{sequence}");
    let version = format!("0.{sequence}.0");
    let builds = [(node_facts().platform, sample_build())];
    Manifest { name, sequence, version, builds: builds.into(), config: Some(file()), ..Manifest::default() }
}

fn sign(manifest: &Manifest, keys: &[u8]) -> String {
    SignedRelease::sign(manifest, &Vec::from_iter(keys.iter().copied().map(signing_key))).expect("a valid manifest")
}

fn only_agent_release(text: String) -> AssignedReleases {
    PerReleasePart { agent: Some(text), config: None }
}

fn only_config_release(text: String) -> AssignedReleases {
    PerReleasePart { agent: None, config: Some(text) }
}

fn agent_and_config_releases(manifest: &Manifest, keys: &[u8]) -> AssignedReleases {
    PerReleasePart { agent: Some(sign(manifest, keys)), config: Some(sign(manifest, keys)) }
}

fn verify_and_describe_releases(record: &ReleaseRecord, assigned: &AssignedReleases, node: &NodeProperties) -> String {
    record.verify_assigned_releases(assigned, node).expect("valid releases").selection.name().unwrap_or_default()
}

/// Simulates successive agent processes in which every action succeeds. Returns the stored record once a process has
/// nothing left to do.
fn run_updater_until_idle(mut record: ReleaseRecord, releases: &AssignedReleases) -> ReleaseRecord {
    let mut now = Instant::START;
    loop {
        let launch = Supervisor::new("0.1.0").next_launch(&mut record);
        let mut updater = Updater::new(node_facts(), launch, record, now);
        updater.set_assignment(
            ReleaseAssignment {
                revision: 1,
                timeout: Duration::from_secs(60),
                releases: releases.clone(),
                ..Default::default()
            },
            now,
        );
        record = loop {
            match updater.step(now) {
                UpdateAction::Wait(None) => return updater.stored_record().clone(),
                UpdateAction::Wait(Some(until)) => now = until,
                UpdateAction::Stage(_) => updater.record_staging_result(Ok(()), now),
                UpdateAction::TestConnection { .. } => updater.record_connection_test(
                    Some(ConnectionTestResponse { is_stable: true, ..Default::default() }),
                    now,
                ),
                UpdateAction::Store(_) => updater.record_disk_write_result(Ok(()), now),
                UpdateAction::Restart => break updater.stored_record().clone(),
                UpdateAction::AcquireRestartLock | UpdateAction::FreeRestartLock => {
                    unreachable!("only servers take turns")
                }
            }
        };
    }
}

/// Returns one voter for each letter of `all`. A voter is up unless its letter is in `down`.
fn voters(all: &str, down: &str) -> Vec<(String, bool)> {
    all.chars().map(|name| (name.into(), !down.contains(name))).collect()
}

fn try_apply_ops(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let index = state.index + 1;
    let proposal = Proposal { id: index.into(), now_ms: 0, command: Command::Documents(ops) };
    apply(state, index, &proposal).reply != Reply::Bool(false)
}

fn at_second(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn hub_response(restarts: RestartPermission) -> Option<ConnectionTestResponse> {
    Some(ConnectionTestResponse { restarts, ..ConnectionTestResponse::default() })
}

/// The updater of an agent that has just started and staged a release, with a timeout of 10 minutes.
fn updater_with_staged_release(node: NodeProperties) -> Updater {
    let mut updater = Updater::new(node, LaunchParameters::default(), ReleaseRecord::default(), at_second(0));
    let releases = agent_and_config_releases(&manifest(5), &[1]);
    updater.set_assignment(
        ReleaseAssignment { revision: 1, timeout: Duration::from_secs(600), releases, ..Default::default() },
        at_second(0),
    );
    updater.record_unlock_result(true, at_second(0));
    updater.record_staging_result(Ok(()), at_second(0));
    updater
}
