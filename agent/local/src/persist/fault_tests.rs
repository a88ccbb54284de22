//! Tests that inject seeded damage into the files outside `raft/`. `SEED` is the first seed and `SEEDS` the number of
//! seeds; see `just disk-faults`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use agent_core::state::tables::{Service, Status};
use agent_node_rules::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use agent_node_rules::local::{PersistedRecord, PersistedState, TtlCheckUpdate};
use agent_raft::disk::verify::Finding;
use agent_runtime::mirrored::{self, COPY_EXTENSIONS};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::{RecordStore, file_name, list_files};

const MIRRORED_FILE_NAMES: [&str; 9] = [
    "node-id",
    "acl-tokens.json",
    "serf/local.keyring",
    "serf/local.snapshot",
    "tls/agent.pem",
    "tls/server.pem",
    "tls/https.pem",
    "tls/links.key",
    "plugins/names/disk.json",
];

/// The path, content and modification time of every file.
type DirectoryImage = Vec<(PathBuf, Vec<u8>, SystemTime)>;

#[test]
fn reading_a_damaged_file_never_returns_wrong_content() {
    let variable = |name, default| std::env::var(name).map_or(default, |value| value.parse::<u64>().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let persist = RecordStore::new(directory.path());
    write_sample_files(&persist);
    let intact = capture_directory_image(&persist);
    let records = persist.load(0);
    assert_eq!(
        persist.verify().iter().filter(|(_, finding)| *finding == Finding::Intact).count(),
        MIRRORED_FILE_NAMES.len() + 6
    );
    let mut outcomes = BTreeMap::<&str, usize>::new();
    for seed in (variable("SEED", 0)..).take(variable("SEEDS", 60) as usize) {
        let damaged = write_with_random_damage(&intact, &mut SmallRng::seed_from_u64(seed));
        let before = capture_directory_image(&persist);
        let findings = BTreeMap::from_iter(persist.verify());
        assert!(capture_directory_image(&persist) == before, "seed {seed}: verification wrote to a file");
        for name in MIRRORED_FILE_NAMES {
            let path = persist.data_dir.join(name);
            *outcomes.entry(verify_read_of_mirrored_file(seed, &path, &damaged, &findings[&path])).or_default() += 1;
        }
        let is_intact = |directory: PathBuf, id: &str| {
            let path = directory.join(file_name(id));
            assert_eq!(findings[&path] != Finding::Intact, damaged.contains(&path), "seed {seed}: {path:?}");
            !damaged.contains(&path)
        };
        let PersistedState { mut services, mut checks, mut ttl, .. } = records.clone();
        services.retain(|spec| is_intact(persist.services_directory(), &spec.service.id));
        checks.retain(|spec| is_intact(persist.checks_directory(), &spec.id));
        ttl.retain(|id, _| is_intact(persist.ttl_states_directory(), id));
        let loaded = persist.load(0);
        assert_eq!(loaded.damaged_checks.len(), records.checks.len() - checks.len(), "seed {seed}");
        assert_eq!((loaded.services, loaded.checks, loaded.ttl), (services, checks, ttl), "seed {seed}");
    }
    println!("{outcomes:?}");
}

#[test]
fn a_ttl_state_file_is_not_loaded_as_a_check_even_if_it_is_in_the_checks_directory() {
    let directory = tempfile::tempdir().unwrap();
    let persist = RecordStore::new(directory.path());
    write_sample_files(&persist);
    fs::copy(persist.ttl_states_directory().join(file_name("a")), persist.checks_directory().join(file_name("a")))
        .unwrap();

    assert_eq!(persist.load(0).checks.len(), 1);
}

fn verify_read_of_mirrored_file(
    seed: u64,
    path: &Path,
    damaged: &BTreeSet<PathBuf>,
    finding: &Finding,
) -> &'static str {
    let copies = COPY_EXTENSIONS.map(|extension| damaged.contains(&path.with_added_extension(extension)));
    let context = format!("seed {seed}: {path:?}: {finding:?}");
    let result = mirrored::read(path);
    assert_eq!([result.is_err(), matches!(finding, Finding::Damaged(_))], [copies == [true; 2]; 2], "{context}");
    let Ok(bytes) = result else { return "error" };
    assert!(bytes == expected_content(path) && fs::read(path).unwrap() == bytes, "{context}");
    assert_eq!(mirrored::inspect(path).unwrap().0, mirrored::FileIntegrity::Intact, "{context}");
    let was_intact = !damaged.contains(path) && copies == [false; 2];
    assert_eq!(*finding == Finding::Intact, was_intact, "{context}");
    if was_intact { "not damaged" } else { "repaired" }
}

fn expected_content(path: &Path) -> Vec<u8> {
    path.file_name().unwrap().as_encoded_bytes().repeat(5)
}

fn write_sample_files(persist: &RecordStore) {
    for path in MIRRORED_FILE_NAMES.map(|name| persist.data_dir.join(name)) {
        mirrored::write(&path, &expected_content(&path)).unwrap();
    }
    for id in ["a", "b"] {
        let service = Service { id: id.into(), name: "web".into(), port: 8080, ..Service::default() };
        let state = TtlCheckUpdate { status: Status::Passing, output: "ok".into() };
        for record in [
            PersistedRecord::Service(Box::new(ServiceSpec {
                service,
                checks: Vec::new(),
                token: "secret".into(),
                origin: Default::default(),
            })),
            PersistedRecord::Check(Box::new(CheckSpec::new(id, CheckKind::Ttl { ttl_ms: 1_000 }))),
            PersistedRecord::Ttl { id: id.into(), state, ttl_ms: 1_000 },
        ] {
            persist.store(&record, 0).unwrap();
        }
    }
}

fn capture_directory_image(persist: &RecordStore) -> DirectoryImage {
    let directories = ["", "serf", "tls", "plugins/names", "services", "checks", "checks/state"];
    let paths = directories.iter().flat_map(|name| list_files(&persist.data_dir.join(name)));
    paths.map(|path| (path.clone(), fs::read(&path).unwrap(), path.metadata().unwrap().modified().unwrap())).collect()
}

/// Writes the files of `intact` to disk, and damages a random share of them: a few, many or all. Returns the paths of
/// the damaged files.
fn write_with_random_damage(intact: &DirectoryImage, random: &mut SmallRng) -> BTreeSet<PathBuf> {
    let rate = *[0.05, 0.05, 0.1, 0.3, 1.0].choose(random).unwrap();
    let mut damaged = BTreeSet::new();
    for (path, original, modified) in intact {
        let mut bytes = original.clone();
        let at = random.random_range(0..original.len());
        match random.random_bool(rate).then(|| random.random_range(0..6)) {
            None => {}
            Some(0) => bytes[at] ^= 1 << random.random_range(0..8),
            Some(1) => bytes.fill(0),
            Some(2) => bytes.truncate(at),
            Some(3) => bytes.clear(),
            // A torn write.
            Some(4) => bytes[at..].fill_with(|| random.random()),
            // A block that belongs to another file.
            Some(_) => bytes.clone_from(&intact.choose(random).unwrap().1),
        }
        if bytes != *original {
            damaged.insert(path.clone());
        }
        if fs::read(path).ok().as_ref() != Some(&bytes) {
            fs::write(path, bytes).unwrap();
        }
        fs::File::open(path).unwrap().set_modified(*modified).unwrap();
    }
    damaged
}

#[test]
fn an_id_with_the_same_file_name_does_not_replace_a_record() {
    let directory = tempfile::tempdir().unwrap();
    let persist = RecordStore::new(directory.path().to_owned());
    let stored = ["iJjR7AVN2uI3StUV1ON4rw6S0C4U8C3wLr", "oGs71A96PsR06W2Z8ZC02tpL0AlJ6A5k1p"].map(|id| {
        let service = Service { id: id.into(), name: "web".into(), ..Service::default() };
        let spec = ServiceSpec { service, checks: Vec::new(), token: String::new(), origin: Default::default() };
        let check = CheckSpec::new(id, CheckKind::Ttl { ttl_ms: 1_000 });
        [PersistedRecord::Service(Box::new(spec)), PersistedRecord::Check(Box::new(check))]
            .map(|record| persist.store(&record, 0).is_ok())
    });
    assert_eq!(stored, [[true; 2], [false; 2]]);
}
