//! Tests for uploading, publishing and evicting plugin files.

use super::*;
use crate::state::test_harness::StateHarness;
use crate::state::{Command, Reply, snapshot};

/// Returns a file of `size` bytes that starts with `letter`.
fn plugin_file_bytes(letter: u8, size: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(size).unwrap()];
    bytes[0] = letter;
    bytes
}

fn chunk_command(digest: Digest, size: u64, offset: u64, bytes: &[u8]) -> Command {
    Command::PluginChunk { digest, size, offset, bytes: bytes.into() }
}

fn version(digest: Digest) -> PluginVersion {
    let version = "1.0.0".to_string();
    let summary = "Does something".to_string();
    PluginVersion { digest, version, summary, size: 0, signature: None, publish_index: 0 }
}

impl StateHarness {
    /// Uploads chunks, starting at chunk `from`, until a chunk is rejected. Returns the last reply.
    fn upload_starting_at_chunk(&mut self, bytes: &[u8], from: usize) -> Reply {
        let digest = Digest::of(bytes);
        let size = bytes.len() as u64;
        let chunk_bytes = usize::try_from(CHUNK_BYTES).unwrap();
        for (at, piece) in bytes.chunks(chunk_bytes).enumerate().skip(from) {
            let reply = self.apply(chunk_command(digest, size, at as u64 * CHUNK_BYTES, piece));
            if reply != Reply::Done {
                return reply;
            }
        }
        Reply::Done
    }

    fn upload(&mut self, bytes: &[u8]) -> Reply {
        self.upload_starting_at_chunk(bytes, 0)
    }

    fn publish_plugin(&mut self, name: &str, digest: Digest) -> Reply {
        self.apply(Command::PluginSet { name: name.to_string(), version: Box::new(version(digest)), cas: None })
    }

    /// Uploads and publishes a file, asserting success.
    fn push(&mut self, name: &str, bytes: &[u8]) -> Digest {
        assert_eq!(self.upload(bytes), Reply::Done);
        assert_eq!(self.publish_plugin(name, Digest::of(bytes)), Reply::Done);
        Digest::of(bytes)
    }

    fn has_plugin_file(&self, digest: Digest) -> bool {
        self.state.plugin_files.contains_key(&digest)
    }

    fn retained_version_digests(&self, name: &str) -> Vec<Digest> {
        self.state.plugins[name].versions.iter().map(|version| version.digest).collect()
    }

    /// Returns the selected version's digest.
    fn selected_digest(&self, name: &str) -> Option<Digest> {
        self.state.plugin(name).value.unwrap().version().map(|version| version.digest)
    }
}

fn refusal_message(reply: Reply) -> String {
    match reply {
        Reply::Refused(refusal) => refusal.to_string(),
        other => panic!("{other:?} is no refusal"),
    }
}

#[test]
fn chunks_must_arrive_in_order_and_duplicates_are_ignored() {
    let mut trial = StateHarness::new();
    let bytes = plugin_file_bytes(b'a', 2 * CHUNK_BYTES + 5);
    let digest = Digest::of(&bytes);
    let size = bytes.len() as u64;
    let piece = |at: usize| &bytes[at..bytes.len().min(at + CHUNK_BYTES as usize)];
    let second = CHUNK_BYTES as usize;

    let early = trial.apply(chunk_command(digest, size, CHUNK_BYTES, piece(second)));
    assert_eq!(early, Reply::Refused(Refusal::PluginIncomplete { have: 0 }));
    assert_eq!(trial.apply(chunk_command(digest, size, 0, piece(0))), Reply::Done);
    assert_eq!(trial.apply(chunk_command(digest, size, 0, piece(0))), Reply::Done);
    let late = trial.apply(chunk_command(digest, size, 2 * CHUNK_BYTES, piece(2 * second)));
    assert_eq!(late, Reply::Refused(Refusal::PluginIncomplete { have: CHUNK_BYTES }));
    let short = refusal_message(trial.apply(chunk_command(digest, size, CHUNK_BYTES, b"short")));
    assert_eq!(short, "the chunk at offset 262144 of a 524293-byte file must have 262144 bytes, not 5");
    assert_eq!(trial.publish_plugin("p", digest), Reply::Refused(Refusal::PluginIncomplete { have: CHUNK_BYTES }));
    assert_eq!(trial.upload_starting_at_chunk(&bytes, 1), Reply::Done);

    let kept = &trial.state.plugin_files[&digest];
    assert_eq!((kept.chunks.len(), kept.is_complete()), (3, true));
    assert_eq!(trial.publish_plugin("p", digest), Reply::Done);
    assert_eq!(trial.state.plugins["p"].versions[0].size, size);
}

#[test]
fn an_upload_with_the_wrong_digest_is_discarded() {
    let mut trial = StateHarness::new();
    let digest = Digest::of(b"good");
    let reply = trial.apply(chunk_command(digest, 3, 0, b"bad"));
    let expected = format!(
        "the uploaded file has digest {} instead of {digest} and was discarded: upload it again",
        Digest::of(b"bad")
    );
    assert_eq!(refusal_message(reply), expected);
    assert!(!trial.has_plugin_file(digest));
    assert_eq!(trial.apply(chunk_command(digest, 4, 0, b"good")), Reply::Done);
}

#[test]
fn empty_and_oversized_plugin_files_are_rejected() {
    let mut trial = StateHarness::new();
    let first = plugin_file_bytes(b'a', CHUNK_BYTES);
    for (size, expected) in [
        (0, "the plugin file is empty"),
        (FILE_BYTES_MAX + 1, "the file has 16777217 bytes; the limit for a plugin is 16777216"),
        (u64::MAX, "the file has 18446744073709551615 bytes; the limit for a plugin is 16777216"),
    ] {
        assert_eq!(refusal_message(trial.apply(chunk_command(Digest::of(b"x"), size, 0, &first))), expected);
    }
    assert_eq!(trial.upload(&plugin_file_bytes(b'a', FILE_BYTES_MAX)), Reply::Done);
}

#[test]
fn a_fifth_unpublished_upload_evicts_the_oldest_upload() {
    let mut trial = StateHarness::new();
    let published = trial.push("p", b"published");
    for letter in b'a'..=b'e' {
        trial.upload(&[letter]);
    }
    let there: Vec<bool> = (b'a'..=b'e').map(|letter| trial.has_plugin_file(Digest::of(&[letter]))).collect();
    assert_eq!(there, [false, true, true, true, true]);
    assert!(trial.has_plugin_file(published));
}

#[test]
fn a_full_store_evicts_unpublished_uploads_first_and_never_evicts_files_in_use() {
    let mut trial = StateHarness::new();
    let big = |letter: u8| plugin_file_bytes(letter, FILE_BYTES_MAX);
    let old = trial.push("p", &big(b'a'));
    let new = trial.push("p", &big(b'b'));
    let other = trial.push("q", &big(b'c'));
    trial.upload(&big(b'd'));

    assert_eq!(trial.upload(&big(b'e')), Reply::Done);
    assert!(trial.has_plugin_file(old) && !trial.has_plugin_file(Digest::of(&big(b'd'))), "the upload goes first");
    let third = trial.push("r", &big(b'e'));
    assert_eq!(trial.upload(&big(b'f')), Reply::Done);
    assert!(!trial.has_plugin_file(old), "then the file that is not in use");
    assert_eq!(trial.retained_version_digests("p"), [new]);
    let fourth = trial.push("s", &big(b'f'));

    let reason = refusal_message(trial.upload(b"x"));
    assert_eq!(
        reason,
        "the plugin store is full (67108864 of 67108864 bytes in use) and has no space for this 1-byte file: \
         remove a plugin first"
    );
    assert!([new, other, third, fourth].into_iter().all(|digest| trial.has_plugin_file(digest)));
    trial.apply(Command::PluginRemove { name: "q".to_string() });
    assert_eq!(trial.upload(b"x"), Reply::Done);
}

#[test]
fn the_selected_version_of_a_plugin_is_stored_in_a_kv_key() {
    let mut trial = StateHarness::new();
    let one = trial.push("p", b"one");
    let two = trial.push("p", b"two");
    assert_eq!(*trial.state.kv.get("lictor/plugins/p").unwrap().value, *two.to_string().as_bytes());
    assert_eq!((trial.retained_version_digests("p"), trial.selected_digest("p")), (vec![two, one], Some(two)));

    trial.set("lictor/plugins/p", &format!("{one}\n"));
    assert_eq!(trial.selected_digest("p"), Some(one));
    trial.set("lictor/plugins/p", "latest");
    assert_eq!(trial.state.plugin("p").value.unwrap().wanted, VersionSelector::Unknown("latest".to_string()));
    trial.apply_kv_op(KvOp::Delete { key: "lictor/plugins/p".to_string() });
    assert_eq!(trial.selected_digest("p"), Some(two));
}

#[test]
fn publishing_a_fourth_plugin_version_does_not_evict_the_running_one() {
    let mut trial = StateHarness::new();
    let good = trial.push("p", b"good");
    let bad = trial.push("p", b"bad");
    let worse = trial.push("p", b"worse");
    trial.set("lictor/plugins/p", &good.to_string());

    let next = trial.push("p", b"next");

    assert_eq!(trial.retained_version_digests("p"), [next, good, worse]);
    assert!(!trial.has_plugin_file(bad));
}

#[test]
fn republishing_a_plugin_version_activates_it_without_adding_a_duplicate() {
    let mut trial = StateHarness::new();
    let one = trial.push("p", b"one");
    let before = trial.state.plugin("p");
    assert_eq!(trial.push("p", b"one"), one);
    assert_eq!(trial.state.plugin("p"), before);
    trial.set("lictor/plugins/p", "other");
    trial.push("p", b"one");
    assert_eq!((trial.selected_digest("p"), trial.retained_version_digests("p")), (Some(one), vec![one]));
}

#[test]
fn publishing_with_cas_succeeds_only_if_the_modify_index_matches() {
    let mut trial = StateHarness::new();
    let digest = trial.push("p", b"one");
    let index = trial.state.plugins["p"].modify_index;
    let mut set = |name: &str, cas| {
        let version = Box::new(PluginVersion { summary: "new".to_string(), ..version(digest) });
        trial.apply(Command::PluginSet { name: name.to_string(), version, cas: Some(cas) })
    };
    assert_eq!(set("p", 0), Reply::Bool(false));
    assert_eq!(set("p", index), Reply::Bool(true));
    assert_eq!(set("q", 0), Reply::Bool(true));
}

#[test]
fn removing_a_plugin_deletes_only_unshared_files() {
    let mut trial = StateHarness::new();
    let alone = trial.push("p", b"alone");
    let shared = trial.push("p", b"shared");
    assert_eq!(trial.publish_plugin("q", shared), Reply::Done);

    trial.apply(Command::PluginRemove { name: "p".to_string() });

    assert!(trial.last_command_wakes(&Topic::plugin("p")) && !trial.last_command_wakes(&Topic::plugin("q")));
    assert!(!trial.has_plugin_file(alone) && trial.has_plugin_file(shared));
    assert!(!trial.state.kv.contains_key("lictor/plugins/p"));
    assert_eq!(trial.state.plugin("p"), QueryResult { index: trial.index, value: None });
}

#[test]
fn the_error_for_an_invalid_plugin_name_or_summary_explains_the_allowed_format() {
    let mut trial = StateHarness::new();
    let digest = trial.push("a-1", b"one");
    for name in ["", "A", "a/b", "a b", "..", &"a".repeat(65)] {
        let reason = refusal_message(trial.publish_plugin(name, digest));
        assert!(reason.ends_with("is not a plugin name: use 1 to 64 characters of a-z, 0-9 and -"), "{reason}");
    }
    for summary in ["a\nb", &"x".repeat(1025)] {
        let version = Box::new(PluginVersion { summary: summary.to_string(), ..version(digest) });
        let reason = refusal_message(trial.apply(Command::PluginSet { name: "p".to_string(), version, cas: None }));
        assert_eq!(reason, "the plugin's summary must be one line of at most 1024 bytes");
    }
}

#[test]
fn the_number_of_plugins_is_limited() {
    let mut trial = StateHarness::new();
    trial.upload(b"one");
    for number in 0..PLUGINS_MAX {
        assert_eq!(trial.publish_plugin(&format!("p{number}"), Digest::of(b"one")), Reply::Done);
    }
    let reason = refusal_message(trial.publish_plugin("more", Digest::of(b"one")));
    assert_eq!(reason, "the limit of 256 plugins is reached: remove one first");
    assert_eq!(trial.publish_plugin("p0", Digest::of(b"one")), Reply::Done);
}

#[test]
fn files_and_partial_uploads_survive_a_snapshot_round_trip() {
    let mut trial = StateHarness::new();
    trial.push("p", &plugin_file_bytes(b'a', CHUNK_BYTES + 1));
    let upload = plugin_file_bytes(b'b', 3 * CHUNK_BYTES);
    trial.apply(chunk_command(Digest::of(&upload), upload.len() as u64, 0, &upload[..CHUNK_BYTES as usize]));
    trial.push("q", b"small");
    trial.apply(Command::PluginRemove { name: "q".to_string() });

    assert_eq!(snapshot::decode(&snapshot::encode(&trial.state)), Ok(trial.state));
}
