//! Decides which repairs apply to a broken server, and says what each would lose. The server repeats every check that
//! does not need the other servers, because it does not trust the hub.

use agent_core::acl::rules::Rule;
use agent_core::acl::{Access, Resource};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::DocumentOp;
use agent_fleet_records::applied::limits::HubPermissions;
use agent_fleet_records::desired::RevisionRecords;
use agent_fleet_records::registry::{SiteRecords, save_site_op};
use agent_fleet_records::rollout::RolloutRecords;
use serde::{Deserialize, Serialize};

use super::{RepairOrder, format_cluster_id, printable};

const RETIRED_CLUSTERS_MAX: usize = 64;
const LISTED_FILES_MAX: usize = 10;

/// A repair. Every action also replaces damaged files outside the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RepairAction {
    /// Keeps the intact part of the only server's log.
    Salvage,
    /// Makes this server the site's only one, with its data.
    Recover,
    /// Makes this server the site's only one, without data.
    Reset,
    /// Makes this server get the data from the site's leader.
    Rejoin,
}

impl RepairAction {
    /// All actions.
    pub const ALL: [RepairAction; 4] = [Self::Salvage, Self::Recover, Self::Reset, Self::Rejoin];

    /// The name in `-action`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Salvage => "salvage",
            Self::Recover => "recover",
            Self::Reset => "reset",
            Self::Rejoin => "rejoin",
        }
    }
}

/// Whose orders a server's configuration accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepairPermission {
    /// Nobody's.
    #[default]
    Nobody,
    /// Those of an administrator whom the hub has authenticated.
    Administrators,
    /// Also those of a hub without ACLs.
    Hub,
}

impl RepairPermission {
    /// Combines `fleet.allow_repair` and `wan.hub_policy`.
    pub fn of(allow_repair: bool, hub_policy: Option<&[Rule]>) -> RepairPermission {
        match hub_policy {
            _ if !allow_repair
                || HubPermissions::new(hub_policy).require(Access::Write, Resource::Operator, "").is_err() =>
            {
                RepairPermission::Nobody
            }
            Some(_) => RepairPermission::Hub,
            None => RepairPermission::Administrators,
        }
    }
}

/// Why a repair does not apply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum RepairRefusal {
    #[error(
        "the server does not permit repairs: it needs a valid configuration with fleet.allow_repair, and any \
         wan.hub_policy must grant operator = \"write\""
    )]
    NotPermitted,
    #[error("the hub has no ACLs: enable them, or grant operator = \"write\" in the site's wan.hub_policy")]
    Unauthenticated,
    #[error("the server's data is not the cause, or cannot be examined: see `lictor site logs`")]
    OtherCause,
    #[error("no file is damaged that this server could salvage alone")]
    NothingToSalvage,
    #[error("no part of this server's Raft log can be read")]
    NoData,
    #[error("this is the site's only server, so it needs no quorum")]
    OnlyServer,
    #[error("the site has a leader")]
    HasLeader,
    #[error("the site has no leader to get the data from")]
    NoLeader,
    #[error("server {0} has newer data")]
    NewerElsewhere(String),
    #[error("the server's condition has changed since the plan was shown: run the command again")]
    PlanChanged,
}

/// What a broken server knows about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServerCondition {
    /// The node name.
    pub node: String,
    /// The server's cluster ID.
    pub cluster: String,
    /// Whose orders the server accepts.
    pub permission: RepairPermission,
    /// Whether a repair has replaced the server's cluster.
    pub is_retired: bool,
    /// The damaged files outside the Raft log.
    pub damaged_files: Vec<String>,
    /// The Raft log; `None` if changing it would not help.
    pub log: Option<LogCondition>,
}

/// The condition of a Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct LogCondition {
    /// The term and index of the last intact entry.
    pub last_entry: Option<(u64, u64)>,
    /// When the last intact write was made, by the site's clock.
    pub last_write: Option<String>,
    /// If the log is damaged: the number of entries that are known to be lost.
    pub lost_entries: Option<u64>,
    /// Whether the cluster has other voters.
    pub has_other_voters: bool,
}

/// What an action would do to one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairPlan {
    /// Whether the server becomes the only one of a new cluster.
    pub starts_cluster: bool,
    /// What is kept and what is lost, in sentences.
    pub consequences: Vec<String>,
    /// Identifies the plan, so that an order cannot lose more than the administrator was told.
    pub confirmation: String,
}

impl ServerCondition {
    /// Plans `action` for the administrator with the token `accessor`.
    ///
    /// # Errors
    /// See [`RepairRefusal`].
    pub fn plan(&self, action: RepairAction, accessor: &str) -> Result<RepairPlan, RepairRefusal> {
        let log = match (self.permission, accessor) {
            (RepairPermission::Nobody, _) => return Err(RepairRefusal::NotPermitted),
            (RepairPermission::Administrators, "") => return Err(RepairRefusal::Unauthenticated),
            _ => self.log.as_ref().ok_or(RepairRefusal::OtherCause)?,
        };
        let starts_cluster = match action {
            RepairAction::Salvage if log.lost_entries.is_some() && !log.has_other_voters => true,
            RepairAction::Salvage if self.damaged_files.is_empty() || self.is_retired => {
                return Err(RepairRefusal::NothingToSalvage);
            }
            RepairAction::Recover if log.last_entry.is_some() && !log.has_other_voters && !self.is_retired => {
                return Err(RepairRefusal::OnlyServer);
            }
            RepairAction::Salvage | RepairAction::Rejoin => false,
            RepairAction::Recover | RepairAction::Reset => true,
        };
        let mut consequences = match action {
            RepairAction::Reset => vec![
                "Loses the site's own keys, sessions, ACL tokens, config entries and catalog entries.".to_owned(),
                "Keeps its CA and revocations. The hub's desired state and the agents' services return.".to_owned(),
            ],
            RepairAction::Rejoin => vec!["Loses any write that only this server has.".to_owned()],
            RepairAction::Salvage | RepairAction::Recover if starts_cluster => log.describe_losses()?,
            RepairAction::Salvage | RepairAction::Recover => vec!["Keeps all Raft data.".to_owned()],
        };
        consequences.extend(
            (starts_cluster && self.is_retired).then(|| "Loses all writes since the site's last repair.".to_owned()),
        );
        consequences.extend((starts_cluster && log.has_other_voters).then(|| {
            "Loses any write that only other servers have. They stop once they reach this server or the hub, \
             and need -action=rejoin."
                .to_owned()
        }));
        let files = self.damaged_files.iter().take(LISTED_FILES_MAX);
        consequences
            .extend(files.map(|file| format!("Restores {} from a copy, or else goes on without it.", printable(file))));
        let summary = format!("{} {} {} {}", action.name(), self.node, self.cluster, consequences.concat());
        Ok(RepairPlan {
            starts_cluster,
            consequences,
            confirmation: Digest::of(summary.as_bytes()).hex()[..16].to_owned(),
        })
    }

    /// Checks an order at the server.
    ///
    /// # Errors
    /// See [`RepairRefusal`].
    pub fn accept(&self, order: &RepairOrder) -> Result<RepairPlan, RepairRefusal> {
        let plan = self.plan(order.action, &order.accessor)?;
        let is_new_cluster = order.id != 0 && format_cluster_id(order.id.into()) != self.cluster;
        if plan.confirmation == order.confirmation && is_new_cluster {
            Ok(plan)
        } else {
            Err(RepairRefusal::PlanChanged)
        }
    }

    /// Orders servers by how new their data is.
    fn freshness(&self) -> Option<(bool, (u64, u64))> {
        Some((!self.is_retired, self.log.as_ref()?.last_entry?))
    }
}

impl LogCondition {
    fn describe_losses(&self) -> Result<Vec<String>, RepairRefusal> {
        if self.last_entry.is_none() && self.lost_entries.is_some() && self.has_other_voters {
            // The server has set its damaged files aside, and cannot read them while it waits for a leader.
            return Ok(vec!["Keeps only the intact part of the damaged log, which may be nothing.".to_owned()]);
        }
        let (_, index) = self.last_entry.ok_or(RepairRefusal::NoData)?;
        let time =
            self.last_write.as_deref().map(|time| format!(", written at {}", printable(time))).unwrap_or_default();
        let lost = self.lost_entries.map(|count| {
            let count = if count == 0 { "an unknown number".to_owned() } else { format!("at least {count}") };
            format!("Loses all later writes ({count}). ACL tokens that were deleted since then work again.")
        });
        Ok([format!("Keeps the data up to index {index}{time}.")].into_iter().chain(lost).collect())
    }
}

/// Plans an action at the hub, which also knows `all` broken servers of the site, and whether the site has a leader.
///
/// # Errors
/// See [`RepairRefusal`].
pub fn plan_site_repair(
    server: &ServerCondition,
    all: &[ServerCondition],
    has_leader: bool,
    action: RepairAction,
    accessor: &str,
) -> Result<RepairPlan, RepairRefusal> {
    let plan = server.plan(action, accessor)?;
    let newer = all.iter().filter(|other| other.freshness() > server.freshness()).max_by_key(|other| other.freshness());
    match (action, newer) {
        _ if plan.starts_cluster && has_leader => Err(RepairRefusal::HasLeader),
        (RepairAction::Rejoin, _) if !has_leader => Err(RepairRefusal::NoLeader),
        (RepairAction::Recover, Some(newer)) => Err(RepairRefusal::NewerElsewhere(newer.node.clone())),
        _ => Ok(plan),
    }
}

/// Returns the write that must precede an order which starts a cluster. It retires every known cluster of the site.
/// `state` must be from before `servers` were examined: the write then fails if another repair has begun since.
/// `reported` is the revision in the site's last report.
pub fn retire_clusters_op(
    state: &State,
    (name, node): (&str, &str),
    servers: &[ServerCondition],
    order: &RepairOrder,
    reported: RevisionId,
) -> Option<DocumentOp> {
    let mut record = state.site(name)?;
    let site = &mut record.content.known;
    site.revision_before_repair = state
        .rollout_head()
        .filter(|_| reported != 0)
        .map(|head| (head.rollout.id, if state.revision_header(reported).is_some() { reported } else { head.stable }));
    node.clone_into(&mut site.repaired_node);
    let earlier = site.repaired_cluster.replace(format_cluster_id(order.id.into()));
    let known = servers
        .iter()
        .map(|server| server.cluster.clone())
        .chain([site.device.as_ref()?.server.cluster.clone()])
        .chain(earlier);
    for cluster in known.filter(|cluster| *cluster != format_cluster_id(0)) {
        site.retired_clusters.retain(|retired| *retired != cluster);
        site.retired_clusters.push(cluster);
    }
    site.retired_clusters.drain(..site.retired_clusters.len().saturating_sub(RETIRED_CLUSTERS_MAX));
    Some(save_site_op(name, &record))
}
