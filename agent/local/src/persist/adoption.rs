//! Takes over the data directory of a Consul agent, without changing Consul's files.
//!
//! lictor keeps its own data in a subdirectory, which Consul ignores. At its first start, the agent copies Consul's
//! local state there. It writes a marker file last, so an interrupted copy is repeated. All functions block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use agent_core::digest::Digest;
use agent_raft::disk::open::has_log;
use agent_runtime::durable_file::{add_file_name_to_error, read_bounded};
use agent_runtime::mirrored;
use serde::{Deserialize, Serialize};

use super::{RecordStore, consul, list_files};

const SUBDIRECTORY: &str = "lictor-data";

/// The file that holds the [`Adoption`].
const MARKER_FILE: &str = "consul.json";

/// Consul's log of gossip events. It changes whenever Consul runs.
const MEMBER_LOG: &str = "serf/local.snapshot";

/// The files that have the same format in both programs.
const COPIED_FILES: [&str; 3] = ["node-id", "acl-tokens.json", "serf/local.keyring"];

const RECORD_DIRECTORIES: [(&str, consul::ConsulFileParser); 3] = [
    ("services", consul::parse_service_file),
    ("checks", consul::parse_check_file),
    ("checks/state", consul::parse_ttl_state_file),
];

/// What the agent found in Consul's directory.
#[derive(Debug, Serialize, Deserialize)]
pub struct Adoption {
    /// Whether the directory has Raft data, which only `import-consul` can bring over.
    pub was_server: bool,
    /// Whether this agent has yet to see servers that do not wait for an import.
    #[serde(default)]
    pub expects_import: bool,
    /// The digest of the [`MEMBER_LOG`], if there was one.
    member_log: Option<String>,
}

/// Returns the directory of lictor's data, given the `data_dir` setting.
pub fn own_directory(data_dir: PathBuf) -> PathBuf {
    let nested = data_dir.join(SUBDIRECTORY);
    if nested.join(MARKER_FILE).exists() || belongs_to_consul(&data_dir) { nested } else { data_dir }
}

/// Whether Consul was the last program to keep data here. Up to version 0.8, lictor wrote its files among Consul's.
fn belongs_to_consul(directory: &Path) -> bool {
    let has_any = |names: &[&str]| names.iter().any(|name| directory.join(name).exists());
    if has_log(directory).unwrap_or(false) || has_any(&["tls/agent.pem.copy"]) {
        return false;
    }
    let mut is_consul_record = RECORD_DIRECTORIES.into_iter().flat_map(|(name, parse)| {
        record_files(&directory.join(name)).filter_map(move |path| match read_bounded(&path).ok()? {
            bytes if bytes.starts_with(b"{\"version\"") => Some(false),
            bytes => parse(&bytes).map(|_| true),
        })
    });
    if let Some(first) = is_consul_record.next() {
        return first && is_consul_record.all(|is_consuls| is_consuls);
    }
    let member_log = read_bounded(&directory.join(MEMBER_LOG)).unwrap_or_default();
    !has_any(&["node-id.copy", "serf/local.snapshot.copy"])
        && (has_consul_raft_data(directory) || String::from_utf8_lossy(&member_log).contains("clock: "))
}

fn has_consul_raft_data(directory: &Path) -> bool {
    ["raft/raft.db", "raft/wal"].iter().any(|name| directory.join(name).exists())
}

fn record_files(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    list_files(directory).into_iter().filter(|path| path.extension().is_none())
}

fn optional<T>(path: &Path, read: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<Option<T>> {
    match read(path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(add_file_name_to_error(path, &error)),
    }
}

/// A data directory of Consul, with lictor's data inside it.
pub struct ConsulDirectory<'a> {
    consul: &'a Path,
    own: &'a Path,
}

impl<'a> ConsulDirectory<'a> {
    /// Returns the directory of Consul that contains `own`, the result of [`own_directory`], if there is one.
    pub fn around(own: &'a Path) -> Option<Self> {
        let consul =
            own.parent().filter(|consul| own.ends_with(SUBDIRECTORY) && own_directory(consul.into()) == own)?;
        Some(ConsulDirectory { consul, own })
    }

    /// Returns the result of an earlier [`ConsulDirectory::adopt`].
    ///
    /// # Errors
    /// The marker file is unreadable, or Consul has run since, so that it is unknown whose data is current.
    pub fn earlier_adoption(&self) -> io::Result<Option<Adoption>> {
        let read = |path: &Path| Ok(serde_json::from_slice::<Adoption>(&mirrored::read(path)?)?);
        let Some(adoption) = optional(&self.own.join(MARKER_FILE), read)? else { return Ok(None) };
        let log = self.consul.join(MEMBER_LOG);
        if read_bounded(&log).is_ok_and(|bytes| Some(Digest::of(&bytes).hex()) != adoption.member_log) {
            return Err(io::Error::other(format!(
                "Consul has run since lictor took over. To migrate again, move {} away. To continue with lictor's \
                 data instead, delete {}",
                self.own.display(),
                log.display()
            )));
        }
        Ok(Some(adoption))
    }

    /// Copies the node ID, tokens, gossip keys, known members, services and checks.
    ///
    /// # Errors
    /// A file cannot be read or written, or defines a service that lictor rejects.
    pub fn adopt(&self) -> io::Result<Adoption> {
        let write = |name: &str, bytes: &[u8]| {
            let path = self.own.join(name);
            mirrored::write(&path, bytes).map_err(|error| add_file_name_to_error(&path, &error))
        };
        for name in COPIED_FILES {
            optional(&self.consul.join(name), read_bounded)?.map_or(Ok(()), |bytes| write(name, &bytes))?;
        }
        let log = optional(&self.consul.join(MEMBER_LOG), read_bounded)?;
        let text = String::from_utf8_lossy(log.as_deref().unwrap_or_default());
        let members: BTreeSet<&str> = text.lines().filter(|line| line.starts_with("alive: ")).collect();
        if members.len() > 1 {
            write(MEMBER_LOG, Vec::from_iter(members).join("\n").as_bytes())?;
        }
        self.convert_records()?;
        let member_log = log.map(|bytes| Digest::of(&bytes).hex());
        let adoption = Adoption { was_server: has_consul_raft_data(self.consul), expects_import: true, member_log };
        write(MARKER_FILE, &serde_json::to_vec(&adoption)?)?;
        // A power cut must neither lose the subdirectory nor change the log whose digest is stored.
        for path in [self.consul, &self.consul.join(MEMBER_LOG)] {
            optional(path, |path| fs::File::open(path)?.sync_all())?;
        }
        Ok(adoption)
    }

    /// Clears [`Adoption::expects_import`], so that this agent does not hold up a later new cluster.
    ///
    /// # Errors
    /// The marker file cannot be read or written.
    pub fn record_finished_import(&self) -> io::Result<()> {
        let Some(adoption) = self.earlier_adoption()? else { return Ok(()) };
        mirrored::write(
            &self.own.join(MARKER_FILE),
            &serde_json::to_vec(&Adoption { expects_import: false, ..adoption })?,
        )
    }

    fn convert_records(&self) -> io::Result<()> {
        for (name, parse) in RECORD_DIRECTORIES {
            optional(&self.own.join(name), |interrupted| fs::remove_dir_all(interrupted))?;
            let directory = self.consul.join(name);
            // A directory that this user may not read must not look empty.
            optional(&directory, |directory| fs::read_dir(directory))?;
            for path in record_files(&directory) {
                match optional(&path, read_bounded)?.and_then(|bytes| parse(&bytes)) {
                    // The time is zero, because Consul's TTL states hold their time of expiry.
                    Some(Ok(records)) => {
                        records.iter().try_for_each(|record| RecordStore::new(self.own).store(record, 0))?
                    }
                    Some(Err(reason)) => {
                        let path = path.display();
                        return Err(io::Error::other(format!("{path}: {reason}. Correct the file, or move it away")));
                    }
                    None => tracing::warn!("skipping {}, which is not a valid Consul registration", path.display()),
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
