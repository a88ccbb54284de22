//! Examines a broken server's data directory, and carries out an order. Every step can be repeated after a power cut,
//! and none deletes data: replaced files move to `DATA_DIR/damaged-ID`, or to `raft/damaged.*` in a salvage.

use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use agent_api::site::timestamp;
use agent_cluster::ca::certificate_file::CertificateFile;
use agent_core::acl::enforcement::SALVAGED_MARKER_FILE;
use agent_endpoints::Api;
use agent_fleet_rules::repair::{
    ClusterOrigin, LogCondition, RepairAction, RepairOrder, RepairPermission, ServerCondition, SiteIdentity,
    deregister_lost_server, format_cluster_id,
};
use agent_local::persist::RecordStore;
use agent_raft::Server;
use agent_raft::disk::Disk;
use agent_raft::disk::file::FileDisk;
use agent_raft::disk::open::has_log;
use agent_raft::disk::verify::{DirectoryInspector, Finding, SalvageReport};
use agent_raft::recover::{RecoverError, SurvivingServer};
use agent_runtime::{durable_file, mirrored};

use super::files::PendingWork;
use super::small_files::{damaged_files, replace_damaged_file};
use super::{Fault, Repair, blocking};

const NODE_ID_FILE: &str = "node-id";

impl Repair {
    /// Describes this server. Without the permission to repair it, the hub learns nothing about its data.
    pub(super) async fn examine(&self, fault: &Fault) -> ServerCondition {
        let mut condition = ServerCondition {
            node: self.config().identity.node_name.clone(),
            cluster: format_cluster_id(self.files.load::<SiteIdentity>().await.map_or(0, |it| it.cluster)),
            permission: self.permission(),
            is_retired: self.files.load::<PendingWork>().await.is_some(),
            ..ServerCondition::default()
        };
        if condition.permission == RepairPermission::Nobody || !fault.concerns_data {
            return condition;
        }
        let data_dir = self.files.data_dir.clone();
        let damaged = blocking(move || Ok(damaged_files(&data_dir))).await.unwrap_or_default();
        condition.damaged_files = damaged.iter().map(|path| path.display().to_string()).collect();
        let data_dir = self.files.data_dir.clone();
        let has_other_id = match fault.api.upgrade().as_deref() {
            Some(Api::Server(server)) => {
                let (last_entry, is_damaged) = server.consensus.log_end();
                let servers = server.consensus.servers();
                let has_other_voters =
                    is_damaged || servers.iter().any(|other| other.voter && other.node != condition.node);
                let log = LogCondition {
                    last_entry,
                    last_write: None,
                    lost_entries: is_damaged.then_some(0),
                    has_other_voters,
                };
                condition.log = (!server.consensus.has_leader()).then_some(log);
                servers.iter().any(|own| own.node == condition.node && own.id != server.identity.node_id)
            }
            _ => {
                let examined = blocking(move || examine_log(&data_dir, false)).await;
                condition.log =
                    examined.inspect_err(|error| tracing::warn!(%error, "could not examine the Raft log")).ok();
                false
            }
        };
        condition.damaged_files.extend(has_other_id.then(|| NODE_ID_FILE.to_owned()));
        condition
    }

    pub(super) async fn carry_out(&self, order: &RepairOrder, starts_cluster: bool) -> io::Result<()> {
        let mut identity: SiteIdentity =
            self.files.load().await.ok_or_else(|| io::Error::other("the site's identity is lost"))?;
        let data_dir = self.files.data_dir.clone();
        let action = order.action;
        let certificate =
            if action == RepairAction::Rejoin { self.issue_certificate(&identity.to_state())? } else { None };
        let aside = data_dir.join(format!("damaged-{:x}", order.id));
        blocking(move || {
            damaged_files(&data_dir).iter().try_for_each(|path| replace_damaged_file(path, &aside))?;
            if starts_cluster {
                durable_file::replace_secret(&data_dir.join(SALVAGED_MARKER_FILE), b"")?;
            }
            certificate
                .map(|issued| CertificateFile::for_agent(&data_dir).store(&issued))
                .transpose()
                .map_err(io::Error::other)?;
            match action {
                RepairAction::Reset | RepairAction::Rejoin => set_log_aside(&data_dir, &aside),
                RepairAction::Salvage | RepairAction::Recover => examine_log(&data_dir, starts_cluster).map(drop),
            }
        })
        .await?;
        if action == RepairAction::Rejoin {
            (identity.origin, identity.cluster) = (ClusterOrigin::Rejoining, 0);
        } else if starts_cluster {
            let disk = FileDisk::open(&self.files.data_dir).await?;
            let started = self.start_cluster(disk.clone(), order, &identity).await;
            disk.close().await;
            identity = started?;
        } else if let Ok(disk) = FileDisk::open(&self.files.data_dir).await {
            // A log that cannot be opened is refilled by the other servers.
            let restored = self.load_member(disk.clone()).await.map(drop);
            disk.close().await;
            restored?;
        }
        self.files.store(&identity).await?;
        self.files.remove::<PendingWork>().await
    }

    async fn start_cluster(
        &self,
        disk: Arc<dyn Disk>,
        order: &RepairOrder,
        identity: &SiteIdentity,
    ) -> io::Result<SiteIdentity> {
        let mut survivor = match self.load_member(disk.clone()).await? {
            Some(survivor) => survivor,
            None if order.action != RepairAction::Reset => {
                return Err(io::Error::other("the Raft log does not list this server"));
            }
            None => {
                let config = self.config();
                let address = SocketAddr::new(config.network.advertise, config.network.ports.server.unwrap_or(0));
                let server =
                    Server { id: self.node_id().await?, node: config.identity.node_name.clone(), address, voter: true };
                SurvivingServer::without_data(disk, server).await?
            }
        };
        identity.restore_into(&mut survivor.state);
        survivor.others.iter().for_each(|lost| deregister_lost_server(&mut survivor.state, &lost.node));
        let identity = identity.start_cluster(&mut survivor.state, order.id.into());
        survivor.recover(order.id.into()).await.map(|()| identity)
    }

    async fn node_id(&self) -> io::Result<String> {
        let configured = self.config().identity.node_id.clone();
        let store = RecordStore::new(&self.files.data_dir);
        let env = self.env.clone();
        blocking(move || configured.map_or_else(|| store.load_or_create_node_id(|| env.uuid()), Ok)).await
    }

    /// Loads the log, if it lists this server. Restores a lost node ID from it.
    async fn load_member(&self, disk: Arc<dyn Disk>) -> io::Result<Option<SurvivingServer>> {
        let members = match SurvivingServer::examine(disk.clone(), &self.node_id().await?).await {
            Ok(survivor) => return Ok(Some(survivor)),
            Err(RecoverError::Disk(error)) => return Err(error),
            Err(RecoverError::Empty | RecoverError::UnderRepair) => return Ok(None),
            Err(RecoverError::NotMember { members, .. }) => members,
        };
        let Some(own) = members.into_iter().find(|member| member.node == self.config().identity.node_name) else {
            return Ok(None);
        };
        let path = self.files.data_dir.join(NODE_ID_FILE);
        let id = own.id.clone();
        blocking(move || mirrored::write(&path, id.as_bytes())).await?;
        SurvivingServer::examine(disk, &own.id).await.map(Some).map_err(io::Error::other)
    }
}

/// Describes the log of a stopped server. If it is damaged and `salvages` is set, keeps only its intact part.
fn examine_log(data_dir: &Path, salvages: bool) -> io::Result<LogCondition> {
    if !has_log(data_dir)? {
        return Ok(LogCondition::default());
    }
    let inspector = DirectoryInspector::open(data_dir)?;
    let is_damaged = inspector.verify()?.iter().any(|(_, finding)| matches!(finding, Finding::Damaged(_)));
    let SalvageReport { kept, kept_until_ms, lost, has_other_voters } = inspector.salvage(salvages && is_damaged)?;
    let lost_entries = is_damaged.then(|| lost.map_or(0, |(first, last)| last - first + 1));
    Ok(LogCondition { last_entry: kept, last_write: kept_until_ms.map(timestamp), lost_entries, has_other_voters })
}

fn set_log_aside(data_dir: &Path, aside: &Path) -> io::Result<()> {
    let log = data_dir.join("raft");
    let kept = aside.join("raft");
    // If both exist, an interrupted attempt has already moved the old log and begun the new one.
    if log.try_exists()? && !kept.try_exists()? {
        fs::create_dir_all(aside)?;
        fs::rename(log, kept)?;
        [aside, data_dir].into_iter().try_for_each(|directory| File::open(directory)?.sync_all())?;
    }
    Ok(())
}
