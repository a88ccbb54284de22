//! Tests the code cache: authentic, intact entries are reused, and all others are recompiled.

use crate::fixture::Fixture;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

fn fixture_with_cache(folder: &Path) -> Fixture {
    Fixture::with_settings(Some(folder.to_owned()), 64 << 20, rustls::RootCertStore::empty())
}

fn cache_entry_paths(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let mut entries: Vec<PathBuf> = files.filter(|path| path.extension().is_some_and(|e| e == "cwasm")).collect();
    entries.sort();
    entries
}

#[tokio::test]
async fn compiled_code_is_reused_from_the_cache() {
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path().join("plugins");
    fixture_with_cache(&cache).load("trivial").await;
    let [entry] = &cache_entry_paths(&cache)[..] else { panic!("one entry") };
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&cache), mode(entry), mode(&cache.join("key"))), (0o700, 0o600, 0o600));
    let made = fs::metadata(entry).unwrap().modified().unwrap();
    let second = fixture_with_cache(&cache);
    second.assert_host_unharmed().await;
    assert_eq!(fs::metadata(entry).unwrap().modified().unwrap(), made);
    assert_eq!(second.log.messages(), Vec::<String>::new());
}

#[tokio::test]
async fn a_plugin_is_recompiled_if_its_cache_entry_is_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path();
    fixture_with_cache(cache).load("trivial").await;
    let entry = cache_entry_paths(cache).remove(0);
    let good = fs::read(&entry).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let tampering: [(&str, Vec<u8>); 4] = [
        ("a bit", flipped),
        ("its end", good[..good.len() - 1].to_vec()),
        ("all but a few bytes", good[..10].to_vec()),
        ("everything", b"not code at all, and longer than a code".to_vec()),
    ];
    for (what, bytes) in tampering {
        fs::write(&entry, bytes).unwrap();
        let fixture = fixture_with_cache(cache);
        fixture.assert_host_unharmed().await;
        let log = fixture.log.messages();
        assert!(log[0].contains("cannot be used, compiling again: the file is damaged"), "{what}: {log:?}");
        assert_eq!(fs::read(&entry).unwrap().len(), good.len(), "{what}");
    }
}

#[tokio::test]
async fn a_cache_entry_is_not_trusted_if_its_file_name_or_the_mac_key_changes() {
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path();
    let fixture = fixture_with_cache(cache);
    fixture.load("trivial").await;
    fixture.load("hostile").await;
    let [one, other] = &cache_entry_paths(cache)[..] else { panic!("two entries") };
    let swapped = fs::read(one).unwrap();
    fs::copy(other, one).unwrap();
    fs::write(other, swapped).unwrap();
    let fixture = fixture_with_cache(cache);
    fixture.assert_host_unharmed().await;
    assert!(fixture.log.messages()[0].contains("compiling again"));

    fs::write(cache.join("key"), [7; 32]).unwrap();
    let fixture = fixture_with_cache(cache);
    fixture.assert_host_unharmed().await;
    assert!(fixture.log.messages()[0].contains("compiling again"));
}

#[tokio::test]
async fn an_unwritable_cache_logs_a_warning_and_plugins_still_load() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let fixture = fixture_with_cache(&file.join("plugins"));
    fixture.assert_host_unharmed().await;
    let log = fixture.log.messages();
    assert!(log.iter().any(|line| line.contains("could not cache compiled code")), "{log:?}");
}

#[tokio::test]
async fn unused_cache_entries_over_the_limit_are_evicted() {
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path();
    let fixture = fixture_with_cache(cache);
    let kept = fixture.load("trivial").await;
    for i in 0..70 {
        fs::write(cache.join(format!("{i:064}-0011223344556677.cwasm")), "old").unwrap();
    }
    fs::write(cache.join("left.1.new"), "by a writer that died").unwrap();
    fixture.load("hostile").await;
    assert_eq!(cache_entry_paths(cache).len(), 64 + 2);
    assert!(!cache.join("left.1.new").exists());
    assert!(cache_entry_paths(cache).iter().any(|path| path.display().to_string().contains(&kept.digest().hex())));
}
