//! Servers on simulated file systems, and a record of what was written to them.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, State};
use agent_core::store::Store;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use super::file_system::FileSystem;
use crate::disk::file::PendingCommit;
use crate::disk::open::OnDamage;
use crate::disk::snapshot_file::SnapshotFile;
use crate::disk::storage::Storage;
use crate::disk::verify::DirectoryInspector;
use crate::disk::writer::Writer;
use crate::disk::{
    BoxFuture, Bytes, Disk, DiskHealth, DiskState, LogIntegrity, Op, SnapshotSpool, StoredSnapshot, WriteCompletion,
    disk_closed_error,
};
use crate::{Config, Consensus, RaftTiming, ReadMode, ResponseFuture, Rpc, Server, Transport, TransportError, runtime};

/// The production writer, driven by timers instead of a thread.
struct TimerDrivenDisk {
    writer: Arc<Mutex<Option<Writer>>>,
    committed: PendingCommit,
    health: Arc<DiskHealth>,
    files: FileSystem,
}

impl TimerDrivenDisk {
    fn query<T>(&self, read: impl Fn(&mut Storage) -> io::Result<T>) -> io::Result<T> {
        self.writer.lock().unwrap().as_mut().ok_or_else(disk_closed_error)?.read_storage(read)
    }
}

impl Disk for TimerDrivenDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        Box::pin(async { self.query(Storage::load) })
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        if let (Some((committed, op)), Some(writer)) =
            (self.committed.ops_to_write_now(op), &mut *self.writer.lock().unwrap())
        {
            writer.push(committed, op, done);
        }
        let writer = self.writer.clone();
        let delay = Duration::from_millis(runtime::random() % 5);
        tokio::spawn(async move {
            sleep(delay).await;
            writer.lock().unwrap().as_mut().map(Writer::flush)
        });
        Box::pin(async {})
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        Box::pin(async move { self.query(|storage| storage.read(from, to, bytes_max)) })
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        Box::pin(async { self.query(Storage::read_snapshot) })
    }

    fn spool(&self) -> io::Result<Box<dyn SnapshotSpool>> {
        Ok(Box::new(SnapshotFile::create_spool(&self.files.dir())?))
    }

    fn health(&self) -> Arc<DiskHealth> {
        self.health.clone()
    }

    fn refresh(&self) -> BoxFuture<'_, ()> {
        self.writer.lock().unwrap().as_mut().map(Writer::refresh);
        Box::pin(async {})
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.submit(Op::Sync, WriteCompletion::ignore_result()).await;
            if let Some(writer) = self.writer.lock().unwrap().take() {
                writer.close();
            }
        })
    }
}

/// The running servers by node ID.
#[derive(Default)]
struct Network(Mutex<BTreeMap<String, Consensus>>);

impl Transport for Network {
    fn call<'a>(&'a self, target: &'a Server, rpc: Rpc, body: Vec<u8>) -> ResponseFuture<'a> {
        Box::pin(async move {
            sleep(Duration::from_millis(1)).await;
            let server = self.0.lock().unwrap().get(&target.id).cloned();
            let server = server.ok_or_else(|| TransportError::Unreachable(target.id.clone()))?;
            Ok(server.handle(rpc, &body).await?)
        })
    }
}

pub(super) struct SimulatedCluster {
    pub random: SmallRng,
    pub files: Vec<FileSystem>,
    /// For each write, its size and, if it was acknowledged, its log index.
    pub writes: Vec<(usize, Option<u64>)>,
    /// Whether servers start with `bootstrap`.
    pub bootstrap: bool,
    network: Arc<Network>,
}

pub(super) fn server_identity(id: usize) -> Server {
    Server { id: id.to_string(), node: id.to_string(), address: ([10, 0, 0, id as u8], 8300).into(), voter: true }
}

fn value_for_write(number: usize, size: usize) -> Vec<u8> {
    [format!("value-{number}.").into_bytes(), vec![number as u8 | 1; size]].concat()
}

impl SimulatedCluster {
    /// Starts a cluster of `servers` servers.
    pub async fn new(seed: u64, servers: usize) -> SimulatedCluster {
        runtime::set_random_seed(seed << 32);
        let files = (0..servers).map(|_| FileSystem::default()).collect();
        let random = SmallRng::seed_from_u64(seed);
        let world =
            SimulatedCluster { random, files, writes: Vec::new(), bootstrap: servers == 1, network: Arc::default() };
        world.start_all().await;
        for id in 0..servers {
            world.server(id).bootstrap(&Vec::from_iter((0..servers).map(server_identity)), &[]).await.unwrap();
        }
        world.converge().await;
        world
    }

    pub fn running_server_ids(&self) -> Vec<usize> {
        self.network.0.lock().unwrap().keys().map(|id| id.parse().unwrap()).collect()
    }

    pub fn server(&self, id: usize) -> Consensus {
        self.network.0.lock().unwrap()[&id.to_string()].clone()
    }

    pub fn inspect(&self, id: usize) -> DirectoryInspector {
        DirectoryInspector { dir: self.files[id].dir() }
    }

    pub fn open_disk(&self, id: usize) -> Result<Arc<dyn Disk>, String> {
        let files = self.files[id].clone();
        let on_damage = OnDamage::Repair { expects_other_voters: !self.bootstrap };
        let writer = Writer::open(files.dir(), 256 << 10, on_damage).map_err(|error| error.to_string())?;
        let health = writer.health();
        let writer = Arc::new(Mutex::new(Some(writer)));
        Ok(Arc::new(TimerDrivenDisk { writer, committed: PendingCommit::default(), health, files }))
    }

    pub async fn start(&self, id: usize) -> Result<(), String> {
        let config = Config {
            server: server_identity(id),
            bootstrap: self.bootstrap,
            timing: RaftTiming::default(),
            hold_time: Duration::from_secs(3),
            disk: self.open_disk(id)?,
            transport: self.network.clone(),
            store: Arc::new(Store::new(State::default())),
            stamp: Arc::new(|| (runtime::random().into(), 1_000)),
        };
        let consensus = Consensus::start(config).await.map_err(|error| error.to_string())?;
        self.network.0.lock().unwrap().insert(id.to_string(), consensus);
        Ok(())
    }

    pub async fn start_all(&self) {
        for id in (0..self.files.len()).filter(|id| !self.running_server_ids().contains(id)) {
            self.start(id).await.unwrap();
        }
    }

    pub async fn stop(&self, id: usize) {
        let server = self.network.0.lock().unwrap().remove(&id.to_string());
        if let Some(server) = server {
            server.shutdown().await;
        }
    }

    pub async fn cut_power(&mut self, ids: &[usize]) {
        ids.iter().for_each(|id| self.files[*id].cut_power_after(0));
        for id in ids {
            self.stop(*id).await;
            self.files[*id] = self.files[*id].after_power_cut(&mut self.random);
        }
    }

    /// Makes concurrent writes of these sizes. Returns whether all were acknowledged.
    pub async fn write(&mut self, through: usize, sizes: &[usize]) -> bool {
        let server = self.server(through);
        let writes = sizes.iter().zip(self.writes.len()..).map(|(size, number)| {
            let write = KvWrite { key: number.to_string(), value: value_for_write(number, *size).into(), flags: 0 };
            server.write(Command::Kv(KvOp::Set(write)))
        });
        let results = futures_util::future::join_all(writes).await;
        let indexes = results.iter().map(|result| result.as_ref().ok().map(|applied| applied.index));
        self.writes.extend(sizes.iter().copied().zip(indexes));
        results.iter().all(Result::is_ok)
    }

    /// Checks every value on a server, and returns the log indexes of the acknowledged writes that the server lacks.
    pub fn missing_writes(&self, id: usize) -> Vec<u64> {
        let state = self.server(id).inner.store.snapshot();
        for (key, entry) in state.kv.iter() {
            let number: usize = key.parse().unwrap();
            assert!(
                *entry.value == *value_for_write(number, self.writes[number].0),
                "server {id} has a wrong value for {key}"
            );
        }
        let absent = self.writes.iter().enumerate().filter(|(number, _)| !state.kv.contains_key(&number.to_string()));
        absent.filter_map(|(_, (_, index))| *index).collect()
    }

    pub fn integrity(&self, id: usize) -> LogIntegrity {
        self.server(id).inner.voting_restrictions().recovery_state.integrity
    }

    /// Waits until every running server serves consistent reads and has an intact log. Then checks that each has every
    /// acknowledged write.
    pub async fn converge(&self) {
        for id in self.running_server_ids() {
            let ready = async {
                while self.server(id).barrier(ReadMode::Quorum).await.is_err()
                    || self.integrity(id) != LogIntegrity::Intact
                {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            let ready = tokio::time::timeout(Duration::from_secs(60), ready).await;
            assert!(ready.is_ok(), "server {id} is stuck: {:?}", *self.server(id).inner.voting_restrictions());
            assert!(
                self.missing_writes(id).is_empty(),
                "server {id} lost acknowledged writes {:?}",
                self.missing_writes(id)
            );
            assert!(self.server(id).inner.store.is_ready_for_stale_reads());
        }
    }
}

impl Drop for SimulatedCluster {
    /// Breaks the reference cycle between the servers and the network.
    fn drop(&mut self) {
        if let Ok(mut servers) = self.network.0.lock() {
            servers.clear();
        }
    }
}
