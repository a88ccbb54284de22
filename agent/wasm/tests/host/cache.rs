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
async fn simultaneous_loads_share_one_compilation() {
    let folder = tempfile::tempdir().unwrap();
    let hosts = [(); 3].map(|()| fixture_with_cache(folder.path()));
    let _plugins = tokio::join!(hosts[0].load("trivial"), hosts[1].load("trivial"), hosts[2].load("trivial"));

    // A second compilation would have replaced the file that an earlier host has mapped.
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let mapped = Vec::from_iter(maps.lines().filter(|line| line.contains(folder.path().to_str().unwrap())));
    assert!(mapped.len() >= 3 && mapped.iter().all(|line| line.ends_with(".cwasm")), "{mapped:#?}");
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2, "only the entry and the key remain");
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
    // No process has such a high ID.
    let left = format!("left.{}.new", i32::MAX);
    let in_use = format!("open.{}.new", std::os::unix::process::parent_id());
    fs::write(cache.join(&left), "by a writer that died").unwrap();
    fs::write(cache.join(&in_use), "by another process that is still writing").unwrap();
    fixture.load("hostile").await;
    assert_eq!(cache_entry_paths(cache).len(), 64 + 2);
    assert_eq!((cache.join(left).exists(), cache.join(in_use).exists()), (false, true));
    assert!(cache_entry_paths(cache).iter().any(|path| path.display().to_string().contains(&kept.digest().hex())));
}

#[tokio::test]
async fn large_precompiled_code_is_mapped_from_a_private_copy() {
    // A module with an empty `_start`, and a data segment of 4 MiB.
    let head = b"\0asm\x01\0\0\0\x01\x04\x01\x60\0\0\x03\x02\x01\0\x07\x0a\x01\x06_start\0\0\x0a\x04\x01\x02\0\x0b";
    let module = [&head[..], b"\x0b\x86\x80\x80\x02\x01\x01\x80\x80\x80\x02", &vec![7; 4 << 20]].concat();
    let target = agent_wasm::CompileTarget::parse(std::env::consts::ARCH).unwrap();
    let compiled = agent_wasm::Host::compile(&module, target).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let start =
        |cache: &std::path::Path| Fixture::with_settings(Some(cache.into()), 64 << 20, rustls::RootCertStore::empty());
    let is_mapped = || std::fs::read_to_string("/proc/self/maps").unwrap().contains(folder.path().to_str().unwrap());
    let run = async |fixture: &Fixture| {
        let plugin = fixture.host.load_trusted_file(compiled.clone()).await.unwrap();
        let ran = plugin.check(&Default::default(), &Default::default(), "", "{}").await;
        assert_eq!(ran.result.unwrap().status, agent_wasm::Status::Passing);
        is_mapped()
    };
    assert!(run(&start(folder.path())).await);

    let mut entries = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
    let copy = entries.find(|path| agent_wasm::Host::has_cwasm_extension(path)).unwrap();
    std::fs::write(&copy, [&compiled[..], b"changed"].concat()).unwrap();
    assert!(run(&start(folder.path())).await);
    assert!(!std::fs::read(&copy).unwrap().ends_with(b"changed"));

    let without_cache = start(&copy.join("not a directory"));
    assert!(!run(&without_cache).await);
    assert!(without_cache.log.messages()[0].contains("stay in memory"));

    let mut damaged = compiled.clone();
    damaged[1 << 20] ^= 1;
    let error = start(folder.path()).host.load_trusted_file(damaged).await.unwrap_err();
    assert_eq!(error, agent_wasm::LoadError::DamagedPrecompiled);
}
