//! Agent state outside Raft: registered services and checks, TTL states, and the node ID.
//!
//! Each record is a small JSON file with a checksum, named by a hash of its ID, in `services/`, `checks/` or
//! `checks/state/` of the data directory. Files are replaced atomically, so a crash leaves the old or the new
//! content. An unreadable file is set aside with a warning and does not affect the others. All functions block.

pub mod adoption;
mod checks;
mod consul;
#[cfg(test)]
mod fault_tests;
mod verify;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_core::state::tables::{CheckId, UnixMs};
use agent_node_rules::health::spec::{CheckSpec, ServiceSpec};
use agent_node_rules::local::damaged_checks::{damaged_file_of, file_name};
use agent_node_rules::local::{PersistedRecord, PersistedState, SyncToken, TtlCheckUpdate};
use agent_raft::disk::open::has_log;
use agent_runtime::durable_file::{
    Durability, add_file_name_to_error, checksum, read_bounded, remove, remove_durably, replace,
};
use agent_runtime::mirrored;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tracing::warn;

/// The file format version. A file with a newer version is renamed and skipped.
const FORMAT_VERSION: u32 = 1;

/// The earliest plausible wall clock time: 1 January 2020. An earlier time means that the clock is not set. Devices
/// without a battery boot in 1970 or at their build time.
const EARLIEST_PLAUSIBLE_TIME_MS: UnixMs = 1_577_836_800_000;

/// The prefix of a record's last field. That field holds the CRC-32 of all the bytes before it.
const CHECKSUM_FIELD: &str = ",\"crc32\":";

/// The field of a stored definition for the fallback of a [`SyncToken::Default`]. Its `token` is then empty.
const FALLBACK_TOKEN_FIELD: &str = "fallback_token";

/// The agent's records in its data directory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RecordStore {
    /// The agent's `data_dir`.
    pub data_dir: PathBuf,
}

#[derive(Serialize, Deserialize)]
// Reject unknown fields. If corruption changed the field name `crc32`, the field would otherwise be ignored. The file
// would then be accepted unchecked, like a file from before checksums existed.
#[serde(deny_unknown_fields)]
struct StoredRecord<T> {
    version: u32,
    record: T,
    /// The record's checksum; absent in files of 0.6 and earlier.
    #[serde(skip_serializing)]
    crc32: Option<u32>,
}

#[derive(Serialize, Deserialize)]
struct StoredTtlCheckState {
    id: CheckId,
    state: TtlCheckUpdate,
    expires_ms: UnixMs,
}

/// A record whose file is named after its ID.
trait KeyedRecord: DeserializeOwned {
    /// The name of a field that only this record type has. A successful parse does not prove that a file holds this
    /// type, because missing fields get default values.
    const DISTINCTIVE_FIELD: &str;

    fn id(&self) -> &str;
}

impl KeyedRecord for ServiceSpec {
    const DISTINCTIVE_FIELD: &str = "service";

    fn id(&self) -> &str {
        &self.service.id
    }
}

impl KeyedRecord for CheckSpec {
    const DISTINCTIVE_FIELD: &str = "kind";

    fn id(&self) -> &str {
        &self.id
    }
}

impl KeyedRecord for StoredTtlCheckState {
    const DISTINCTIVE_FIELD: &str = "state";

    fn id(&self) -> &str {
        &self.id
    }
}

impl RecordStore {
    /// Creates a store under `data_dir`. The directory is created on first use.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        RecordStore { data_dir: data_dir.into() }
    }

    /// Loads all records, and removes TTL states that have expired by `now_ms`. A TTL state that was stored before the
    /// system clock was set has an unknown age, so its TTL starts again.
    pub fn load(&self, now_ms: UnixMs) -> PersistedState {
        let services = read_all::<ServiceSpec>(&self.services_directory()).into_iter().map(|(_, spec)| spec).collect();
        let (checks, damaged_checks) = self.load_checks();
        let mut ttl = BTreeMap::new();
        for (path, stored) in read_all::<StoredTtlCheckState>(&self.ttl_states_directory()) {
            let has_no_age = stored.expires_ms < EARLIEST_PLAUSIBLE_TIME_MS && now_ms >= EARLIEST_PLAUSIBLE_TIME_MS;
            if stored.expires_ms > now_ms || has_no_age {
                ttl.insert(stored.id, stored.state);
            } else if let Err(error) = remove(&path) {
                warn!("could not remove {}: {error}", path.display());
            }
        }
        PersistedState { services, checks, damaged_checks, ttl }
    }

    /// Stores a record. TTL states are not synced to disk: they change often, and losing the latest state only makes a
    /// check critical.
    ///
    /// # Errors
    /// An I/O error, with the file name. The previous record with the same ID remains.
    pub fn store(&self, record: &PersistedRecord, now_ms: UnixMs) -> io::Result<()> {
        match record {
            PersistedRecord::Service(spec) => write_definition(&self.services_directory(), &**spec, &spec.token),
            PersistedRecord::Check(spec) => write_definition(&self.checks_directory(), &**spec, &spec.token),
            PersistedRecord::Ttl { id, state, ttl_ms } => {
                let stored = StoredTtlCheckState {
                    id: id.clone(),
                    state: state.clone(),
                    expires_ms: now_ms.saturating_add(*ttl_ms),
                };
                write(&self.ttl_states_directory(), id, &stored, Durability::Lazy)
            }
        }
    }

    /// Removes a service, if it exists.
    ///
    /// # Errors
    /// An I/O error, with the file name.
    pub(crate) fn remove_service_record(&self, id: &str) -> io::Result<()> {
        remove_durably(&self.services_directory().join(file_name(id)))
    }

    /// Removes the TTL state of a check, if there is one.
    ///
    /// # Errors
    /// An I/O error, with the file name.
    pub(crate) fn remove_ttl_record(&self, id: &str) -> io::Result<()> {
        remove(&self.ttl_states_directory().join(file_name(id)))
    }

    /// Removes a check and its TTL state, if they exist.
    ///
    /// # Errors
    /// An I/O error, with the file name.
    pub(crate) fn remove_check_record(&self, id: &str) -> io::Result<()> {
        self.remove_ttl_record(id)?;
        let name = damaged_file_of(id);
        remove_durably(&self.checks_directory().join(name.map_or_else(|| file_name(id), str::to_owned)))
    }

    /// Returns a server's node ID as [`RecordStore::load_or_create_node_id`] does, but generates a new ID if the Raft
    /// log is missing.
    ///
    /// A server that lost its log has also lost its vote, so it must not vote again under the old ID.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written, or does not contain a UUID.
    pub fn load_or_create_server_id(&self, fresh: impl FnOnce() -> String) -> io::Result<String> {
        if !has_log(&self.data_dir).map_err(|error| add_file_name_to_error(&self.data_dir, &error))? {
            mirrored::remove(&self.data_dir.join("node-id"))?;
        }
        self.load_or_create_node_id(fresh)
    }

    /// Reads the node ID from the file `node-id`. If the file is missing, generates the ID with `fresh` and writes it.
    ///
    /// # Errors
    /// The file cannot be read or written, or does not contain a UUID.
    pub fn load_or_create_node_id(&self, fresh: impl FnOnce() -> String) -> io::Result<String> {
        let path = self.data_dir.join("node-id");
        match mirrored::read_validated(&path, |bytes| uuid::Uuid::try_parse_ascii(bytes.trim_ascii()).is_ok()) {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                let id = text.trim();
                let invalid = |_| {
                    let why = format!(
                        "{} does not contain a UUID ({id:?}): restore the file, or remove it to get a new node ID",
                        path.display()
                    );
                    io::Error::new(io::ErrorKind::InvalidData, why)
                };
                uuid::Uuid::parse_str(id).map_err(invalid)?;
                Ok(id.to_lowercase())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let id = fresh();
                mirrored::write(&path, id.as_bytes()).map_err(|error| add_file_name_to_error(&path, &error))?;
                Ok(id)
            }
            Err(error) => Err(add_file_name_to_error(&path, &error)),
        }
    }

    fn services_directory(&self) -> PathBuf {
        self.data_dir.join("services")
    }

    fn checks_directory(&self) -> PathBuf {
        self.data_dir.join("checks")
    }

    /// Exists only until [`RecordStore::migrate_tls_checks`] has run.
    fn tls_checks_directory(&self) -> PathBuf {
        self.data_dir.join("checks/tls")
    }

    fn ttl_states_directory(&self) -> PathBuf {
        self.data_dir.join("checks/state")
    }
}

fn is_record_file_name(name: &str) -> bool {
    name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Writes a service or check that has this `token`.
fn write_definition<T: KeyedRecord + Serialize>(folder: &Path, spec: &T, token: &str) -> io::Result<()> {
    let SyncToken::Default { fallback: Some(fallback) } = SyncToken::parse(token) else {
        return write(folder, spec.id(), spec, Durability::Synced);
    };
    let mut record = serde_json::to_value(spec)?;
    record["token"] = "".into();
    record[FALLBACK_TOKEN_FIELD] = fallback.into();
    write(folder, spec.id(), &record, Durability::Synced)
}

fn write<T: Serialize>(folder: &Path, id: &str, record: &T, durability: Durability) -> io::Result<()> {
    let path = folder.join(file_name(id));
    let mut bytes =
        serde_json::to_vec(&StoredRecord { version: FORMAT_VERSION, record, crc32: None }).map_err(io::Error::other)?;
    bytes.pop();
    bytes.extend_from_slice(checksum_suffix(checksum(&bytes)).as_bytes());
    // Clients re-register often, so skip identical writes to limit disk wear.
    let known = fs::read(&path).unwrap_or_default();
    if known == bytes {
        return Ok(());
    }
    // The file name is no cryptographic hash, so a caller could craft an ID that replaces another owner's record.
    let known: serde_json::Value = serde_json::from_slice(&known).unwrap_or_default();
    let owner = known.pointer("/record/service/id").or(known.pointer("/record/id")).and_then(|id| id.as_str());
    if owner.is_some_and(|owner| owner != id && file_name(owner) == file_name(id)) {
        return Err(io::Error::other(format!("another record has the file name of {id:?}: choose another ID")));
    }
    replace(&path, &bytes, durability).map_err(|error| add_file_name_to_error(&path, &error))
}

/// Lists the files in a directory, sorted by name.
fn list_files(folder: &Path) -> Vec<PathBuf> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            warn!("could not read {}: {error}", folder.display());
            return Vec::new();
        }
    };
    let mut paths: Vec<_> =
        entries.flatten().filter(|e| e.file_type().is_ok_and(|t| t.is_file())).map(|e| e.path()).collect();
    paths.sort();
    paths
}

/// Reads the records in a directory, sorted by file name. Removes temporary files left by interrupted writes.
fn read_all<T: KeyedRecord>(folder: &Path) -> Vec<(PathBuf, T)> {
    read_all_with(folder, quarantine_file)
}

fn read_all_with<T: KeyedRecord>(folder: &Path, mut on_damage: impl FnMut(&Path, &io::Error)) -> Vec<(PathBuf, T)> {
    let mut records = Vec::new();
    for path in list_files(folder) {
        match path.extension().and_then(|e| e.to_str()) {
            // Version 0.8 kept the files that it had imported as `*.consul`.
            Some("corrupt" | "consul") => {}
            Some("tmp") => {
                // The temporary file can be removed, because an interrupted write was never acknowledged.
                let _ = fs::remove_file(&path);
            }
            _ => match read_record(&path) {
                Ok(StoredRecord { record, .. }) => records.push((path, record)),
                Err(error) => on_damage(&path, &error),
            },
        }
    }
    records
}

/// Reads a record. Rejects a damaged record, and also an intact record that the disk wrote to the wrong file.
fn read_record<T: KeyedRecord>(path: &Path) -> io::Result<StoredRecord<T>> {
    let StoredRecord { version, mut record, crc32 } = read::<serde_json::Value>(path)?;
    if crc32.is_some() && record.get(T::DISTINCTIVE_FIELD).is_none() {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the file contains the wrong type of record for its directory, such as a check in the services directory",
        ));
    }
    if let Some(fallback) = record[FALLBACK_TOKEN_FIELD].as_str() {
        record["token"] = SyncToken::Default { fallback: Some(fallback) }.encode().into();
    }
    let stored = StoredRecord { version, record: serde_json::from_value::<T>(record)?, crc32 };
    if stored.crc32.is_some() && !path.ends_with(file_name(stored.record.id())) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the ID in the file does not match the file name"));
    }
    Ok(stored)
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<StoredRecord<T>> {
    let bytes = read_bounded(path)?;
    let stored: StoredRecord<T> = serde_json::from_slice(&bytes)?;
    if stored.version > FORMAT_VERSION {
        return Err(io::Error::other(format!(
            "format version {} is newer than the supported version {FORMAT_VERSION}",
            stored.version
        )));
    }
    if let Some(expected) = stored.crc32
        && bytes.trim_ascii_end().strip_suffix(checksum_suffix(expected).as_bytes()).map(checksum) != Some(expected)
    {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
    }
    Ok(stored)
}

/// Returns the end of a record's JSON: the checksum field and the closing brace.
fn checksum_suffix(checksum: u32) -> String {
    format!("{CHECKSUM_FIELD}{checksum}}}")
}

fn quarantine_file(path: &Path, error: &io::Error) {
    let aside = path.with_extension("corrupt");
    warn!("could not read {}: {error}; the file was moved to {}", path.display(), aside.display());
    if let Err(error) = fs::rename(path, &aside) {
        warn!("could not rename the unreadable file {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::tables::{Service, Status};
    use agent_node_rules::health::spec::CheckKind;

    use super::*;

    fn service(id: &str) -> ServiceSpec {
        let service = Service { id: id.into(), name: "web".into(), ..Service::default() };
        ServiceSpec::new(service, Vec::new())
    }

    fn ttl_record(id: &str) -> PersistedRecord {
        let state = TtlCheckUpdate { status: Status::Passing, output: "fine".into() };
        PersistedRecord::Ttl { id: id.into(), state, ttl_ms: 1_000 }
    }

    #[test]
    fn stored_records_are_loaded_unless_they_were_removed() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path());
        let check = CheckSpec::new("disk/../é", CheckKind::Ttl { ttl_ms: 1_000 });
        for id in ["web-1", "web-2"] {
            persist.store(&PersistedRecord::Service(Box::new(service(id))), 0).unwrap();
        }
        persist.store(&PersistedRecord::Check(Box::new(check.clone())), 0).unwrap();
        persist.store(&ttl_record("disk/../é"), 5_000).unwrap();
        persist.remove_service_record("web-2").unwrap();
        persist.remove_service_record("never there").unwrap();

        let loaded = RecordStore::new(folder.path()).load(5_500);

        assert_eq!(loaded.services, vec![service("web-1")]);
        assert_eq!(loaded.checks, vec![check]);
        assert_eq!(loaded.ttl["disk/../é"].output, "fine");
    }

    #[test]
    fn a_fallback_token_is_stored_in_its_own_field() {
        let directory = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(directory.path());
        let token = SyncToken::Default { fallback: Some("secret") }.encode();
        let check = CheckSpec {
            token: token.clone(),
            ..CheckSpec::new("web", agent_node_rules::health::spec::CheckKind::Fixed)
        };
        let service = ServiceSpec { token, ..service("web") };

        persist.store(&PersistedRecord::Service(Box::new(service.clone())), 0).unwrap();
        persist.store(&PersistedRecord::Check(Box::new(check.clone())), 0).unwrap();

        let loaded = persist.load(0);
        assert_eq!((loaded.services, loaded.checks), (vec![service], vec![check]));
        let file = |folder: PathBuf| folder.join(file_name("web"));
        assert_eq!(read::<ServiceSpec>(&file(persist.services_directory())).unwrap().record.token, "");
        assert_eq!(read::<CheckSpec>(&file(persist.checks_directory())).unwrap().record.token, "");
    }

    #[test]
    fn an_expired_ttl_state_is_not_loaded() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path());
        persist.store(&ttl_record("c"), 5_000).unwrap();
        assert_eq!(persist.load(6_000).ttl, BTreeMap::new());
        assert_eq!(fs::read_dir(persist.ttl_states_directory()).unwrap().count(), 0);
    }

    #[test]
    fn a_ttl_state_is_loaded_even_if_it_was_saved_while_the_clock_was_unset() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path());
        persist.store(&ttl_record("c"), 5_000).unwrap();
        assert_eq!(persist.load(EARLIEST_PLAUSIBLE_TIME_MS + 1).ttl["c"].status, Status::Passing);
    }

    #[test]
    fn a_torn_file_is_quarantined_and_other_records_still_load() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path());
        for id in ["a", "b"] {
            persist.store(&PersistedRecord::Service(Box::new(service(id))), 0).unwrap();
        }
        let torn = persist.services_directory().join(file_name("a"));
        let bytes = fs::read(&torn).unwrap();
        fs::write(&torn, &bytes[..bytes.len() / 2]).unwrap();
        fs::write(persist.services_directory().join("interrupted.tmp"), "half").unwrap();

        assert_eq!(persist.load(0).services, vec![service("b")]);
        assert!(torn.with_extension("corrupt").exists());
        assert!(!persist.services_directory().join("interrupted.tmp").exists());
        persist.store(&PersistedRecord::Service(Box::new(service("a"))), 0).unwrap();
        assert_eq!(persist.load(0).services.len(), 2, "it can be registered again");
    }

    #[test]
    fn every_bit_flip_in_a_record_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(file_name("a"));
        write(directory.path(), "a", &("web", 8080), Durability::Lazy).unwrap();
        let intact = fs::read(&path).unwrap();
        for bit in 0..8 * intact.len() {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bytes).unwrap();
            assert!(read::<(String, u16)>(&path).is_err(), "bit {bit}");
        }
        fs::write(&path, r#"{"version":1,"record":7}"#).unwrap();
        assert_eq!(read::<u16>(&path).unwrap().record, 7, "earlier versions wrote no checksum");
    }

    #[test]
    fn a_server_gets_a_new_id_if_its_raft_log_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path());
        let ids = ["adf4238a-882b-9ddc-4a9d-5b6758e4159e", "40e4a748-2192-161a-0510-9bf59fe950b9"].map(str::to_owned);
        assert_eq!(persist.load_or_create_server_id(|| ids[0].clone()).unwrap(), ids[0]);
        let log = folder.path().join("raft/raft.redb");
        fs::create_dir(log.parent().unwrap()).unwrap();
        fs::write(&log, "").unwrap();
        assert_eq!(persist.load_or_create_server_id(|| unreachable!()).unwrap(), ids[0]);

        fs::remove_file(&log).unwrap();

        assert_eq!(persist.load_or_create_server_id(|| ids[1].clone()).unwrap(), ids[1]);
    }

    #[test]
    fn the_node_id_is_generated_once() {
        let folder = tempfile::tempdir().unwrap();
        let persist = RecordStore::new(folder.path().join("deep/data"));
        let id = "0B6B2F4C-0000-4000-8000-000000000001";
        assert_eq!(persist.load_or_create_node_id(|| id.to_lowercase()).unwrap(), id.to_lowercase());
        assert_eq!(persist.load_or_create_node_id(|| unreachable!()).unwrap(), id.to_lowercase());
        fs::write(persist.data_dir.join("node-id"), "nonsense").unwrap();
        assert!(
            persist
                .load_or_create_node_id(|| unreachable!())
                .unwrap_err()
                .to_string()
                .contains("does not contain a UUID")
        );
    }
}
