//! Tests of release acceptance, manifests, the servers' restart turn and the stored formats. The updater and the
//! supervisor are tested in the simulator.

use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::Instant;
use crate::fleet::blob::BlobRef;
use crate::fleet::window::RestartPermission;
use crate::plugin::signature::SigningKey;
use crate::state::tables::DocumentOp;
use crate::state::{Command, Proposal, Reply, State, apply};

#[test]
fn a_node_rejects_an_invalid_or_inapplicable_release() {
    let record = run_updater_until_idle(Record::default(), &agent_and_config_releases(&manifest(5), &[1]));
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
        (changed(|it| it.builds.clear()), Rejection::MissingPart { name: name(), part: Part::Agent }),
        (changed(|it| it.sequence = 5), Rejection::Replayed { name: name(), confirmed: 5 }),
        (changed(|it| it.version = "0.0.9".into()), Rejection::Superseded { name: name(), installed: "0.1.0".into() }),
        (
            changed(|it| it.builds = [("other".into(), build())].into()),
            Rejection::MissingPlatform { name: name(), platform: "arm-edge".into() },
        ),
    ] {
        assert_eq!(record.accept(&agent(text), &node()), Err(expected));
    }
    let valid = agent(changed(|it| it.sites = vec!["shop-*".into()]));
    assert_eq!(accepted_selection_name(&record, &valid, &node()), "r6+r5");
    assert_eq!(record.accept(&valid, &NodeFacts { configured_keys: Vec::new(), ..node() }), Err(Rejection::Disabled));
    assert!(matches!(record.accept(&agent(String::new()), &node()), Err(Rejection::Invalid(_))));
}

#[test]
fn each_release_part_has_its_own_sequence_number_and_a_withdrawn_release_is_kept() {
    let record = run_updater_until_idle(Record::default(), &config(sign(&manifest(9), &[1])));
    assert_eq!(accepted_selection_name(&record, &agent(sign(&manifest(3), &[1])), &node()), "r3+r9");
    assert_eq!(accepted_selection_name(&record, &AssignedReleases::default(), &node()), "r9");
    let replayed = record.accept(&agent_and_config_releases(&manifest(3), &[1]), &node());
    assert_eq!(replayed, Err(Rejection::Replayed { name: "r3".into(), confirmed: 9 }));
}

#[test]
fn keys_from_a_confirmed_release_apply_until_the_configured_keys_change() {
    let rotation = config(sign(&Manifest { trusted_keys: vec![key(2)], ..manifest(5) }, &[1]));
    let record = run_updater_until_idle(Record::default(), &rotation);
    assert_eq!(accepted_selection_name(&record, &rotation, &node()), "r5");
    assert_eq!(accepted_selection_name(&record, &agent_and_config_releases(&manifest(6), &[1, 2]), &node()), "r6");
    let with_old_key = record.accept(&agent_and_config_releases(&manifest(6), &[1]), &node());
    assert_eq!(with_old_key, Err(Rejection::UnknownKey { name: "r6".into(), expected: key(2) }));
    assert_eq!(record.trusted_keys(&[key(3)]), [key(3)]);

    // An agent release with a lower sequence number than the config release cannot restore the old key.
    let record =
        run_updater_until_idle(record, &agent(sign(&Manifest { trusted_keys: vec![key(1)], ..manifest(4) }, &[2])));
    assert_eq!(record.trusted_keys(&[key(1)]), [key(2)]);
}

#[test]
fn a_newer_installed_package_replaces_the_release_binary_but_not_the_config_fragment() {
    let release = agent_and_config_releases(&Manifest { trusted_keys: vec![key(2)], ..manifest(5) }, &[1]);
    let mut record = run_updater_until_idle(Record::default(), &release);
    let launch = Supervisor::new("0.7.0").next_launch(&mut record);
    assert!(launch.selection.agent.is_none() && launch.selection.config.is_some());
    let node = NodeFacts { installed_version: "0.7.0".into(), ..node() };
    for assigned in [release, agent(sign(&manifest(6), &[2]))] {
        assert_eq!(record.accept(&assigned, &node).unwrap().selection, launch.selection);
    }
    assert_eq!(accepted_selection_name(&record, &agent(sign(&manifest(7), &[2])), &node), "r7+r5");
    assert_eq!(record.accept(&agent(sign(&manifest(6), &[])), &node), Err(Rejection::Unsigned { name: "r6".into() }));
}

#[test]
fn an_invalid_manifest_is_rejected() {
    let huge = ReleaseFile { content: BlobRef { size: FILE_BYTES_MAX + 1, ..file().content }, ..file() };
    let escaping = Build { plugins: [("../x".into(), file())].into(), ..build() };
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
fn a_server_keeps_the_turn_to_restart_until_it_releases_the_turn_or_stays_down() {
    let (mut state, mut queue) = (State::default(), TurnQueue::default());
    let [first, second] = ["a", "b"].map(|node| queue.decide(&state, node, &voters("abcde", ""), Instant::START));
    let (TurnDecision::Take(first), TurnDecision::Take(second)) = (first, second) else { panic!("the turn is free") };
    assert!(write(&mut state, first) && !write(&mut state, second));
    assert!(end_turn_ops(&state, "b").is_empty());

    let mut may_take = |state: &State, down, minutes: u64| {
        let now = Instant::from_start(Duration::from_secs(60 * minutes));
        queue.decide(state, "b", &voters("abcde", down), now) != TurnDecision::Wait
    };
    let history = [("", 60), ("a", 61), ("", 70), ("a", 71), ("a", 85), ("a", 86)];
    assert_eq!(
        history.map(|(down, minutes)| may_take(&state, down, minutes)),
        [false, false, false, false, false, true]
    );
    let end = end_turn_ops(&state, "a");
    assert!(write(&mut state, end) && may_take(&state, "", 87));
}

#[test]
fn a_server_does_not_restart_if_the_quorum_needs_it() {
    for (all, down, is_safe) in [
        ("a", "", true),
        ("ab", "", true),
        ("abc", "c", false),
        ("abcd", "d", false),
        ("abcde", "e", true),
        ("abcde", "de", false),
    ] {
        let decision = TurnQueue::default().decide(&State::default(), "a", &voters(all, down), Instant::START);
        let is_unsafe = decision == TurnDecision::Unsafe(down.chars().map(String::from).collect());
        assert_eq!(is_unsafe, !is_safe, "{all} without {down}");
    }
}

#[test]
fn a_server_holds_no_restart_turn_and_opens_no_connections_while_it_awaits_the_maintenance_window() {
    let mut updater = staged_updater(NodeFacts { is_server: true, ..node() });
    let test = |opens_connection| Action::Test { revision: 1, opens_connection };
    assert_eq!(updater.step(at(0)), test(true));
    updater.record_test(contact(RestartPermission::Nobody), at(0));
    assert_eq!(updater.step(at(0)), Action::Wait(Some(at(60))));
    assert_eq!(updater.step(at(60)), test(false));
    updater.record_test(contact(RestartPermission::UndoOnly), at(60));
    assert_eq!(updater.step(at(60)), Action::Wait(Some(at(120))));
    assert_eq!(updater.status(at(60)), UpdateStatus { revision: 1, is_settled: false, problem: None });

    updater.record_test(contact(RestartPermission::All), at(120));
    assert_eq!(updater.step(at(120)), test(true));
    updater.record_test(contact(RestartPermission::All), at(120));
    assert_eq!(updater.step(at(120)), Action::TakeTurn);

    // The maintenance window closes while another server has the turn to restart.
    updater.record_turn(TurnResult::Busy, at(179));
    assert_eq!(updater.step(at(180)), test(true));
    updater.record_test(contact(RestartPermission::Nobody), at(180));
    assert_eq!(updater.step(at(180)), Action::EndTurn);
}

#[test]
fn a_client_agent_ignores_the_maintenance_window_only_right_after_startup() {
    for (seconds, restarts) in [(10, true), (300, false)] {
        let mut updater = staged_updater(node());
        updater.record_test(contact(RestartPermission::Nobody), at(seconds));
        assert_eq!(matches!(updater.step(at(seconds)), Action::Store(_)), restarts, "after {seconds} seconds");
    }
}

#[test]
fn the_timeout_grows_with_the_number_of_servers() {
    assert_eq!([1, 3, 5].map(|servers| rolling_restart_timeout_min(servers).as_secs() / 60), [1, 2, 7]);
}

/// The supervisors of all earlier versions read and write these formats. Add a field only if it is safe for those
/// supervisors to drop it.
#[test]
fn the_record_and_launch_types_have_stable_json_formats() {
    let keys = json!(["AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="]);
    let id = format!("sha256:{}", "ab".repeat(32));
    let release = json!({ "ID": id, "Name": "r", "Sequence": 2, "Version": "0.8.0", "TrustedKeys": keys });
    let selection = json!({ "Agent": release, "Config": null });
    assert_round_trip::<Record>(json!({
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
        assert_round_trip::<Launch>(json!({ "Selection": selection, "Mode": mode }));
    }
    assert_eq!(serde_json::from_str::<Record>(r#"{"Later": 1}"#).unwrap(), Record::default());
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

fn node() -> NodeFacts {
    NodeFacts {
        site: "shop-1".into(),
        is_server: false,
        platform: "arm-edge".into(),
        configured_keys: vec![key(1)],
        installed_version: "0.1.0".into(),
        compatibility: Compatibility { level: 1, disk_format: 1 },
    }
}

fn file() -> ReleaseFile {
    ReleaseFile { content: BlobRef::of(b"content"), packages: Vec::new() }
}

fn build() -> Build {
    Build { binary: file(), plugins: [].into() }
}

/// A release with both parts. Its name and its version contain the sequence number.
fn manifest(sequence: u64) -> Manifest {
    let (name, version, builds) = (format!("r{sequence}"), format!("0.{sequence}.0"), [(node().platform, build())]);
    Manifest { name, sequence, version, builds: builds.into(), config: Some(file()), ..Manifest::default() }
}

fn sign(manifest: &Manifest, keys: &[u8]) -> String {
    SignedRelease::sign(manifest, &Vec::from_iter(keys.iter().copied().map(signing_key))).expect("a valid manifest")
}

fn agent(text: String) -> AssignedReleases {
    PerPart { agent: Some(text), config: None }
}

fn config(text: String) -> AssignedReleases {
    PerPart { agent: None, config: Some(text) }
}

fn agent_and_config_releases(manifest: &Manifest, keys: &[u8]) -> AssignedReleases {
    PerPart { agent: Some(sign(manifest, keys)), config: Some(sign(manifest, keys)) }
}

fn accepted_selection_name(record: &Record, assigned: &AssignedReleases, node: &NodeFacts) -> String {
    record.accept(assigned, node).expect("valid releases").selection.name().unwrap_or_default()
}

/// Simulates successive agent processes in which every action succeeds. Returns the stored record once a process has
/// nothing left to do.
fn run_updater_until_idle(mut record: Record, releases: &AssignedReleases) -> Record {
    let mut now = Instant::START;
    loop {
        let launch = Supervisor::new("0.1.0").next_launch(&mut record);
        let mut updater = Updater::new(node(), launch, record, now);
        updater.assign(Assignment { revision: 1, timeout: Duration::from_secs(60), releases: releases.clone() }, now);
        record = loop {
            match updater.step(now) {
                Action::Wait(None) => return updater.stored_record().clone(),
                Action::Wait(Some(until)) => now = until,
                Action::Stage(_) => updater.record_staging(Ok(()), now),
                Action::Test { .. } => {
                    updater.record_test(Some(HubContact { is_stable: true, ..Default::default() }), now)
                }
                Action::Store(_) => updater.record_storing(Ok(()), now),
                Action::Restart => break updater.stored_record().clone(),
                Action::TakeTurn | Action::EndTurn => unreachable!("only servers take turns"),
            }
        };
    }
}

/// Returns one voter for each letter of `all`. A voter is up unless its letter is in `down`.
fn voters(all: &str, down: &str) -> Vec<(String, bool)> {
    all.chars().map(|name| (name.into(), !down.contains(name))).collect()
}

fn write(state: &mut State, ops: Vec<DocumentOp>) -> bool {
    let index = state.index + 1;
    let proposal = Proposal { id: index.into(), now_ms: 0, command: Command::Documents(ops) };
    apply(state, index, &proposal).reply != Reply::Bool(false)
}

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn contact(restarts: RestartPermission) -> Option<HubContact> {
    Some(HubContact { restarts, ..HubContact::default() })
}

/// The updater of an agent that has just started and staged a release, with a timeout of 10 minutes.
fn staged_updater(node: NodeFacts) -> Updater {
    let mut updater = Updater::new(node, Launch::default(), Record::default(), at(0));
    let releases = agent_and_config_releases(&manifest(5), &[1]);
    updater.assign(Assignment { revision: 1, timeout: Duration::from_secs(600), releases }, at(0));
    updater.record_end_of_turn(true, at(0));
    updater.record_staging(Ok(()), at(0));
    updater
}
