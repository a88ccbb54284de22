//! Shortages of the host's resources. The agent survives a shortage by failing or delaying only the work that needs the
//! resource.

use serde::Serialize;

/// A resource that can run short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// The file system of the data directory is full or does not accept writes.
    Disk,
    /// The agent is near its memory limit.
    Memory,
    /// Plugin runs are waiting for their share of `plugin_memory_max`, or for the operating system to provide memory.
    PluginMemory,
    /// The agent or the host has reached its limit on open files.
    OpenFiles,
    /// Host name lookups are waiting for a free thread, because earlier lookups have not received a response.
    Resolver,
    /// The agent or the host has reached its limit on threads and processes.
    Threads,
}

/// The name prefix of the pseudo-checks that represent shortages. A report has no problem kind for shortages.
/// A site therefore reports each shortage to its hub as if it were a check with a problem.
pub const CHECK_PREFIX: &str = "shortage:";

impl Resource {
    /// All resources.
    pub const ALL: [Resource; 6] = [
        Resource::Disk,
        Resource::Memory,
        Resource::PluginMemory,
        Resource::OpenFiles,
        Resource::Resolver,
        Resource::Threads,
    ];

    /// Returns the resource's name in the API, metrics and reports.
    pub fn name(self) -> &'static str {
        match self {
            Resource::Disk => "disk",
            Resource::Memory => "memory",
            Resource::PluginMemory => "plugin-memory",
            Resource::OpenFiles => "open-files",
            Resource::Resolver => "resolver",
            Resource::Threads => "threads",
        }
    }

    /// Returns advice on how the operator can end the shortage.
    pub fn remedy(self) -> &'static str {
        match self {
            Resource::Disk => {
                "Delete KV keys or other files on that file system, or make it writable. Writes resume without a restart."
            }
            Resource::Memory => "Delete KV keys, reduce the number of clients, or give the agent more memory.",
            Resource::PluginMemory => "Shorten the timeouts of plugin checks, or raise plugin_memory_max.",
            Resource::OpenFiles => "Raise the hard limit on open files (LimitNOFILE), or reduce the number of clients.",
            Resource::Resolver => "Check the name servers in /etc/resolv.conf, or use IP addresses.",
            Resource::Threads => "Raise the limit on tasks (TasksMax or ulimit -u), or run fewer scripts.",
        }
    }
}

/// A current shortage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct ResourceShortage {
    /// The resource.
    pub resource: Resource,
    /// A description of the shortage's cause and effect.
    pub detail: String,
}
