//! Golden tests for the encoding of every command and of snapshots.
//!
//! Logs and snapshots outlive the version that wrote them. A failure here means that old data would be misread. Append
//! to the format instead of changing it, or raise the format version and keep a reader for the old format. Only then
//! regenerate the files with `BLESS=1 cargo nextest run -p agent-core --test golden`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use agent_core::digest::Digest;
use agent_core::signature::{PublicKey, Signature};
use agent_core::state::blob::BlobRef;
use agent_core::state::bundle::BundleOp;
use agent_core::state::command::{CatalogVerb, KvOp, KvWrite, Register, TxnOp};
use agent_core::state::tables::{
    AutopilotConfig, Check, CheckDefinition, Collection, Document, DocumentOp, Node, PartialSnapshotUpload,
    PluginVersion, RestoreChunk, Service, ServiceAddress, Session, SessionBehavior, Status, Weights,
};
use agent_core::state::{Command, Proposal, State, apply, snapshot};

#[test]
fn command_encodings_match_the_golden_file() {
    let commands = commands();
    let lines = commands.iter().map(|(name, command)| (*name, proposal(command.clone()).encode()));
    assert_matches_golden_file("commands.hex", &format_hex_lines(lines));
}

#[test]
fn the_commands_in_the_golden_file_can_be_decoded() {
    let pinned = read(&golden_file_path("commands.hex"));
    for (line, (name, command)) in pinned.lines().zip(commands()) {
        let bytes = decode_hex(line.strip_prefix(name).expect("the file has the commands in order"));
        assert_eq!(Proposal::decode(&bytes), Ok(proposal(command)), "{name}");
    }
}

/// Each golden file with its state. Snapshots written before a table existed must still decode.
const SNAPSHOTS: [(&str, fn() -> State); 4] = [
    ("snapshot.hex", state),
    ("snapshot-documents.hex", state_with_documents),
    ("snapshot-access-control.hex", state_with_access_control),
    ("snapshot-restoring.hex", state_that_is_being_restored),
];

#[test]
fn snapshot_encodings_match_the_golden_files() {
    for (name, state) in SNAPSHOTS {
        let bytes = snapshot::encode(&state());
        assert_matches_golden_file(name, &format_hex_lines(bytes.chunks(32).map(|chunk| ("", chunk.to_vec()))));
    }
}

#[test]
fn the_snapshots_in_the_golden_files_can_be_decoded() {
    for (name, state) in SNAPSHOTS {
        let pinned: Vec<u8> = read(&golden_file_path(name)).lines().flat_map(decode_hex).collect();
        assert_eq!(snapshot::decode(&pinned), Ok(state()), "{name}");
    }
}

fn proposal(command: Command) -> Proposal {
    Proposal { id: 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10, now_ms: 1_700_000_000_123, command }
}

/// Returns every command and operation, with every field set.
fn commands() -> Vec<(&'static str, Command)> {
    let mut all = vec![
        ("register", Command::Register(Box::new(sample_registration()))),
        ("deregister-node", deregister_command(None, None)),
        ("deregister-service", deregister_command(Some("web-1"), None)),
        ("deregister-check", deregister_command(None, Some("c1"))),
        ("session-create", Command::SessionCreate(Box::new(session("s1", SessionBehavior::Delete)))),
        ("session-destroy", Command::SessionDestroy { id: "s1".to_string() }),
        ("tombstone-reap", Command::TombstoneReap { up_to: 300 }),
        ("txn", Command::Txn(all_txn_ops())),
    ];
    all.extend(kv_ops().into_iter().map(|(name, op)| (name, Command::Kv(op))));
    all.push(("autopilot", autopilot_command(None)));
    all.push(("autopilot-cas", autopilot_command(Some(7))));
    all.push(("plugin-chunk", plugin_chunk_command(b"plugin")));
    all.push(("plugin-set", plugin_set_command(b"plugin", None, Some(7))));
    all.push(("plugin-set-signed", plugin_set_command(b"plugin", Some(signature()), None)));
    all.push(("plugin-remove", Command::PluginRemove { name: "redis".to_string() }));
    all.push(("documents", documents_command()));
    all.push(("documents-of-access-control", acl_documents_command()));
    all.push((
        "restore",
        Command::Restore(RestoreChunk { id: 7, size: 5, offset: 0, bytes: b"piece".as_slice().into() }),
    ));
    all.push(("prepared query", Command::Documents(vec![put_op(Collection::Query, "q1", None)])));
    let of_mesh = [(Collection::ConfigEntry, "service-defaults/web"), (Collection::MeshAuthority, "current")];
    all.push(("mesh", Command::Documents(of_mesh.map(|(collection, id)| put_op(collection, id, None)).to_vec())));
    all.push((
        "recover",
        Command::Recover(RestoreChunk { id: 7, size: 5, offset: 0, bytes: b"chunk".as_slice().into() }),
    ));
    all.push(("apply-bundle", sample_apply_bundle_command()));
    all
}

fn sample_apply_bundle_command() -> Command {
    let Command::PluginSet { name, version, .. } = plugin_set_command(b"plugin", Some(signature()), None) else {
        unreachable!()
    };
    Command::ApplyBundle(vec![
        BundleOp::Document(put_op(Collection::Applied, "head", Some(3))),
        BundleOp::PutKey("a/b".to_string(), BlobRef::of(b"value")),
        BundleOp::DeleteKey("a/c".to_string()),
        BundleOp::PrunePrefix("a/".to_string()),
        BundleOp::PutPlugin(name.clone(), version),
        BundleOp::RemovePlugin(name),
    ])
}

fn put_op(collection: Collection, id: &str, cas: Option<u64>) -> DocumentOp {
    let document = Document {
        names: vec!["secret".to_string()],
        expires_ms: 1_800_000_000_000,
        create_index: 3,
        modify_index: 4,
        ..Document::new(collection, id, r#"{"level":1}"#.into())
    };
    DocumentOp::Put { document: Box::new(document), cas }
}

/// Returns a command that writes to the ACL collections, which require feature level 2.
fn acl_documents_command() -> Command {
    Command::Documents(vec![
        put_op(Collection::AclPolicy, "p1", None),
        put_op(Collection::AclRole, "r1", None),
        put_op(Collection::AclToken, "t1", None),
        put_op(Collection::AuthMethod, "m1", None),
        put_op(Collection::BindingRule, "b1", None),
    ])
}

fn documents_command() -> Command {
    let id = || "i2".to_string();
    Command::Documents(vec![
        put_op(Collection::Setting, "s1", None),
        put_op(Collection::Authority, "a1", Some(0)),
        put_op(Collection::Invitation, "i1", None),
        DocumentOp::Delete { collection: Collection::Invitation, id: id(), cas: Some(0) },
        DocumentOp::Expect { collection: Collection::Invitation, id: id(), index: 0 },
    ])
}

fn plugin_chunk_command(bytes: &[u8]) -> Command {
    Command::PluginChunk { digest: Digest::of(bytes), size: bytes.len() as u64, offset: 0, bytes: bytes.into() }
}

fn plugin_set_command(bytes: &[u8], signature: Option<Signature>, cas: Option<u64>) -> Command {
    let version = PluginVersion {
        digest: Digest::of(bytes),
        version: "1.2.3".to_string(),
        summary: "Asks a server".to_string(),
        size: bytes.len() as u64,
        signature,
        publish_index: 3,
    };
    Command::PluginSet { name: "redis".to_string(), version: Box::new(version), cas }
}

fn signature() -> Signature {
    Signature { key: PublicKey([1; 32]), halves: [[2; 32], [3; 32]] }
}

fn autopilot_command(cas: Option<u64>) -> Command {
    let config = AutopilotConfig {
        cleanup_dead_servers: true,
        last_contact_threshold_ns: -5,
        max_trailing_logs: 300,
        min_quorum: 3,
        server_stabilization_time_ns: 10_000_000_000,
        redundancy_zone_tag: "zone".to_string(),
        disable_upgrade_migration: true,
        upgrade_version_tag: "version".to_string(),
        create_index: 3,
        modify_index: 4,
    };
    Command::Autopilot { config: Box::new(config), cas }
}

fn deregister_command(service_id: Option<&str>, check_id: Option<&str>) -> Command {
    Command::Deregister {
        node: "n1".to_string(),
        service_id: service_id.map(str::to_string),
        check_id: check_id.map(str::to_string),
    }
}

fn kv_ops() -> Vec<(&'static str, KvOp)> {
    let write = || KvWrite { key: "a/b".to_string(), value: b"value".as_slice().into(), flags: 42 };
    let session = || "s1".to_string();
    let key = || "a/b".to_string();
    vec![
        ("kv-set", KvOp::Set(write())),
        ("kv-cas", KvOp::Cas { write: write(), index: 7 }),
        ("kv-lock", KvOp::Lock { write: write(), session: session() }),
        ("kv-unlock", KvOp::Unlock { write: write(), session: session() }),
        ("kv-delete", KvOp::Delete { key: key() }),
        ("kv-delete-cas", KvOp::DeleteCas { key: key(), index: 7 }),
        ("kv-delete-tree", KvOp::DeleteTree { prefix: "a/".to_string() }),
    ]
}

fn all_txn_ops() -> Vec<TxnOp> {
    let key = || "a/b".to_string();
    let Register { node, service, mut checks, .. } = sample_registration();
    let service = service.expect("the registration has a service");
    let check = checks.remove(0);
    vec![
        TxnOp::Kv(KvOp::Delete { key: key() }),
        TxnOp::KvGet { key: key() },
        TxnOp::KvGetOrEmpty { key: key() },
        TxnOp::KvGetTree { prefix: "a/".to_string() },
        TxnOp::KvCheckIndex { key: key(), index: 7 },
        TxnOp::KvCheckSession { key: key(), session: "s1".to_string() },
        TxnOp::KvCheckNotExists { key: key() },
        TxnOp::Node { verb: CatalogVerb::Get, node: node.clone() },
        TxnOp::Node { verb: CatalogVerb::Set, node },
        TxnOp::Service { verb: CatalogVerb::Cas, service },
        TxnOp::Check { verb: CatalogVerb::Delete, check: check.clone() },
        TxnOp::Check { verb: CatalogVerb::DeleteCas, check },
        TxnOp::SessionDelete { id: "s1".to_string() },
    ]
}

fn single_entry_map(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.to_string(), value.to_string())])
}

fn sample_registration() -> Register {
    Register {
        node: Node {
            id: "11111111-2222-3333-4444-555555555555".to_string(),
            name: "N1".to_string(),
            address: "10.0.0.1".to_string(),
            tagged_addresses: single_entry_map("wan", "192.0.2.1"),
            meta: single_entry_map("rack", "7"),
            create_index: 3,
            modify_index: 4,
        },
        skip_node_update: true,
        service: Some(service()),
        checks: vec![check("c1", "web-1"), check("serfHealth", "")],
    }
}

fn service() -> Service {
    let wan = ServiceAddress { address: "192.0.2.2".to_string(), port: 8080 };
    Service {
        node: "N1".to_string(),
        id: "web-1".to_string(),
        name: "Web".to_string(),
        kind: "connect-proxy".to_string(),
        tags: vec!["b".to_string(), "a".to_string()].into(),
        address: "10.0.0.2".to_string(),
        port: 80,
        tagged_addresses: BTreeMap::from([("wan".to_string(), wan)]),
        meta: single_entry_map("version", "1").into(),
        weights: Weights { passing: 5, warning: 2 },
        enable_tag_override: true,
        connect_native: true,
        proxy_json: "{}".to_string(),
        create_index: 3,
        modify_index: 4,
    }
}

fn check(id: &str, service_id: &str) -> Check {
    Check {
        node: "N1".to_string(),
        id: id.to_string(),
        name: "check".to_string(),
        status: Status::Warning,
        notes: "notes".to_string(),
        output: "output".to_string(),
        service_id: service_id.to_string(),
        service_name: "Web".to_string(),
        service_tags: vec!["a".to_string()].into(),
        kind: "http".to_string(),
        definition: CheckDefinition {
            http: "http://localhost/".to_string(),
            tls_server_name: "name".to_string(),
            tls_skip_verify: true,
            header: BTreeMap::from([("X".to_string(), vec!["1".to_string()])]),
            method: "GET".to_string(),
            body: "body".to_string(),
            tcp: "localhost:80".to_string(),
            interval_ms: 10_000,
            timeout_ms: 1_000,
            deregister_critical_service_after_ms: 60_000,
        }
        .into(),
        create_index: 3,
        modify_index: 4,
    }
}

fn session(id: &str, behavior: SessionBehavior) -> Session {
    Session {
        id: id.to_string(),
        name: "lock".to_string(),
        node: "N1".to_string(),
        node_checks: vec!["serfHealth".to_string()],
        service_checks: vec!["c1".to_string()],
        lock_delay_ms: 15_000,
        behavior,
        ttl: "30s".to_string(),
        ttl_ms: 30_000,
        create_index: 3,
        modify_index: 4,
    }
}

/// Returns the base state plus documents.
fn state_with_documents() -> State {
    let mut state = state();
    let index = state.index + 1;
    apply(&mut state, index, &proposal(documents_command()));
    state
}

fn state_with_access_control() -> State {
    let mut state = state_with_documents();
    let index = state.index + 1;
    apply(&mut state, index, &proposal(acl_documents_command()));
    state
}

/// Returns a state with a restore in progress.
fn state_that_is_being_restored() -> State {
    let pieces = vec![b"piece".as_slice().into()];
    let draft = PartialSnapshotUpload { id: 7, size: 300_000, until_ms: 1_800_000_000_000, pieces };
    State { restoring: Some(draft.into()), ..state_with_access_control() }
}

/// Returns a state with a record in every table except documents.
fn state() -> State {
    let write = |key: &str| KvWrite { key: key.to_string(), value: b"value".as_slice().into(), flags: 42 };
    let lock = |key: &str, session: &str| Command::Kv(KvOp::Lock { write: write(key), session: session.to_string() });
    let commands = [
        Command::Register(Box::new(Register { skip_node_update: false, ..sample_registration() })),
        Command::SessionCreate(Box::new(session("s1", SessionBehavior::Release))),
        Command::SessionCreate(Box::new(session("s2", SessionBehavior::Delete))),
        lock("released", "s1"),
        lock("held", "s2"),
        Command::Kv(KvOp::Set(write("gone"))),
        Command::Kv(KvOp::Delete { key: "gone".to_string() }),
        Command::SessionDestroy { id: "s1".to_string() },
        autopilot_command(None),
        plugin_chunk_command(b"plugin"),
        plugin_set_command(b"plugin", Some(signature()), None),
        plugin_chunk_command(b"upload"),
    ];
    let mut state = State::default();
    for (index, command) in (1..).zip(commands) {
        apply(&mut state, index, &proposal(command));
    }
    state
}

fn format_hex_lines(lines: impl Iterator<Item = (&'static str, Vec<u8>)>) -> String {
    let mut text = String::new();
    for (name, bytes) in lines {
        text.push_str(name);
        if !name.is_empty() {
            text.push(' ');
        }
        for byte in bytes {
            write!(text, "{byte:02x}").expect("a String takes every byte");
        }
        text.push('\n');
    }
    text
}

fn decode_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.trim().chars().map(|digit| digit.to_digit(16).expect("hex")).collect();
    digits.chunks(2).map(|pair| u8::try_from(pair[0] * 16 + pair[1]).expect("two digits make a byte")).collect()
}

fn golden_file_path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name)
}

fn read(path: &PathBuf) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("could not read {}: {error}", path.display()))
}

fn assert_matches_golden_file(name: &str, actual: &str) {
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(golden_file_path(name), actual).expect("the golden file can be written");
    }
    assert_eq!(actual, read(&golden_file_path(name)), "stored bytes changed: see the top of tests/golden.rs");
}
