//! Tests that a golden data directory of every disk format can be opened. Also tests a power cut at every step of
//! creating or migrating a data directory.

use std::fs;
use std::process::Command;

use agent_core::state::{State, snapshot as encoding};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::file_system::FileSystem;
use crate::disk::database::{self, META, open_redb, read_meta};
use crate::disk::directory::OpenMode;
use crate::disk::open::{self, BASE_FORMAT_VERSION, FORMAT_VERSION, OnDamage, OpenError};
use crate::disk::verify::DirectoryInspector;
use crate::disk::{Bytes, DiskState, Op, checksum, journal, legacy, manifest};

fn golden_directory(name: &str) -> FileSystem {
    let unpacked = tempfile::tempdir().unwrap();
    let archive = format!("{}/../../tests/cases/data/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    assert!(Command::new("tar").arg("-C").arg(unpacked.path()).args(["-xzf", &archive]).status().unwrap().success());
    let entries = fs::read_dir(unpacked.path().join("raft")).unwrap().map(Result::unwrap);
    let files = entries.map(|entry| (entry.file_name().into_string().unwrap(), fs::read(entry.path()).unwrap()));
    FileSystem::from_files(files.collect())
}

/// Returns the metadata, the log entries and the first chunk of the snapshot.
fn read_stored_contents(files: &FileSystem) -> Result<(DiskState, Vec<Bytes>, Option<Vec<u8>>), OpenError> {
    let mut storage = open::open(&files.dir(), 1 << 20, OnDamage::Fail)?;
    let snapshot = storage.read_snapshot().unwrap().map(|snapshot| snapshot.data.chunk_at(0).unwrap());
    Ok((storage.load().unwrap(), storage.read(0, u64::MAX, usize::MAX).unwrap(), snapshot))
}

fn legacy_database(files: &FileSystem) -> redb::Database {
    open_redb(files.dir().open(legacy::LEGACY_DATABASE_FILE_NAME, OpenMode::Write).unwrap(), 1 << 20).unwrap()
}

fn manifest_formats(files: &FileSystem) -> [Option<u8>; 2] {
    manifest::read_copies(&files.dir()).unwrap().map(|copy| copy.map(|copy| copy.format))
}

fn assert_survives_every_power_cut(original: &FileSystem) {
    let before = original.files();
    let expected = read_stored_contents(original).unwrap();
    for cut in 0.. {
        let files = FileSystem::from_files(before.clone());
        files.cut_power_after(cut);
        if open::open(&files.dir(), 1 << 20, OnDamage::Fail).is_ok() {
            return assert!(cut > 50);
        }
        let files = files.after_power_cut(&mut SmallRng::seed_from_u64(cut));
        // If the previous lictor version is started after the power cut, it must find either its own files unchanged or
        // a format version that it rejects.
        let after = files.files();
        if !before.iter().all(|(name, bytes)| after.get(name) == Some(bytes)) {
            assert_eq!(
                *read_meta(&legacy_database(&files), legacy::FORMAT_KEY).unwrap().unwrap(),
                [BASE_FORMAT_VERSION]
            );
        }
        assert!(read_stored_contents(&files).unwrap() == expected, "cut after {cut} operations");
        assert!(files.files().keys().eq(original.files().keys()), "cut after {cut} operations");
    }
}

#[test]
fn the_first_start_survives_a_power_cut_at_any_point() {
    assert_survives_every_power_cut(&FileSystem::default());
}

#[test]
fn migration_from_format_2_survives_a_power_cut_at_any_point() {
    assert_survives_every_power_cut(&golden_directory("format-2"));
}

#[test]
fn migration_from_format_3_survives_a_power_cut_at_any_point() {
    assert_survives_every_power_cut(&golden_directory("format-3-snapshot"));
}

#[test]
fn migration_from_format_1_keeps_the_snapshot() {
    let files = golden_directory("format-2");
    let state = encoding::encode(&State::default());
    let redb = legacy_database(&files);
    let transaction = redb.begin_write().unwrap();
    let id = 3u64.to_le_bytes();
    for (key, value) in
        [(legacy::FORMAT_KEY, &[1][..]), (database::SNAPSHOT_KEY, b"head"), (database::SNAPSHOT_ID_KEY, &id)]
    {
        transaction.open_table(META).unwrap().insert(key, value).unwrap();
    }
    for (number, chunk) in (0..).zip(state.chunks(4)) {
        transaction.open_table(legacy::SNAPSHOT_CHUNKS_TABLE).unwrap().insert((3, number), chunk).unwrap();
    }
    transaction.commit().unwrap();
    drop(redb);

    assert_eq!(read_stored_contents(&files).unwrap().2, Some(state));
}

#[test]
fn migration_fails_without_writing_anything_if_the_old_files_are_damaged() {
    for (name, file) in [("format-2", legacy::LEGACY_DATABASE_FILE_NAME), ("format-3", journal::JOURNAL_FILE_NAME)] {
        let files = golden_directory(name);
        files.flip_bits_in(file, "value 110");

        let error = read_stored_contents(&files).map(drop).unwrap_err().to_string();

        assert!(error.starts_with(&format!("raft/{file} is damaged")), "{error}");
        assert_eq!(files.written_bytes(), 0);
    }
}

#[test]
fn a_log_in_disk_format_3_can_be_salvaged_after_journal_damage() {
    let files = golden_directory("format-3");
    files.flip_bits_in(journal::JOURNAL_FILE_NAME, "value 110");

    let (first, last) = DirectoryInspector { dir: files.dir() }.salvage(true).unwrap().lost.unwrap();

    assert!(last - first + 1 >= 90);
    assert_eq!(
        read_stored_contents(&files).unwrap().1,
        read_stored_contents(&golden_directory("format-3")).unwrap().1[..first as usize]
    );
}

#[test]
fn a_newer_format_is_rejected_and_not_repaired() {
    let files = FileSystem::default();
    read_stored_contents(&files).unwrap();
    files.edit(manifest::MANIFEST_FILE_NAMES[1], |block| {
        block[0] = FORMAT_VERSION + 1;
        checksum::write_checksum(block);
    });
    let before = files.files();

    let opened = open::open(&files.dir(), 1 << 20, OnDamage::Repair { expects_other_voters: true });

    let error = opened.map(drop).unwrap_err().to_string();
    assert!(error.contains("has format version 7, but this agent reads versions up to 6"), "{error}");
    assert!(files.files() == before);
}

#[test]
fn opening_a_data_dir_does_not_change_its_format_version() {
    for (name, format) in [("format-4", 4), ("format-5", 5), ("format-6", 6)] {
        let files = golden_directory(name);
        read_stored_contents(&files).unwrap();
        assert_eq!(manifest_formats(&files), [Some(format); 2], "{name}");
    }
}

#[test]
fn a_format_upgrade_survives_a_power_cut_at_any_point() {
    let original = golden_directory("format-4");
    let expected = read_stored_contents(&original).unwrap();
    for cut in 0.. {
        let files = FileSystem::from_files(original.files());
        let mut storage = open::open(&files.dir(), 1 << 20, OnDamage::Fail).unwrap();
        files.cut_power_after(cut);
        let is_raised = storage.write([Op::Format(5)]).is_ok();
        let files = files.after_power_cut(&mut SmallRng::seed_from_u64(cut));

        assert!(read_stored_contents(&files).unwrap() == expected, "cut after {cut} operations");
        let [a, b] = manifest_formats(&files);
        assert_eq!(a, b, "cut after {cut} operations");
        if is_raised {
            return assert_eq!(a, Some(5));
        }
    }
}

#[test]
fn a_repair_does_not_change_the_format_version() {
    let files = golden_directory("format-4");
    open::open(&files.dir(), 1 << 20, OnDamage::Fail).unwrap().write([Op::Format(5)]).unwrap();

    let old = manifest::read(&files.dir()).unwrap();
    crate::disk::repair::reset_log(&files.dir(), old.as_ref()).unwrap();

    assert_eq!(manifest_formats(&files), [Some(5); 2]);
}
