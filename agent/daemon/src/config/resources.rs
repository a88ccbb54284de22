//! The resource limits of each `profile`.
//!
//! If a limit has its own configuration key, the value here is only the default of that key.

use std::time::Duration;

use agent_raft::disk::file::DiskTuning;

/// An agent's limits on threads, sockets and memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceLimits {
    /// The maximum number of worker threads, further capped by the CPU count. More threads would only cost memory,
    /// because a server's throughput is bound by its Raft log.
    pub worker_threads_max: usize,
    /// The maximum number of threads for blocking file I/O and name resolution.
    pub blocking_threads_max: usize,
    /// The maximum number of sockets per DNS address, further capped by the CPU count.
    pub dns_sockets_max: usize,
    /// The size limit of a client agent's response cache, in bytes. The cache is used while the servers are
    /// unreachable.
    pub seen_bytes_max: usize,
    /// The size limit of the cache of encoded lists, in bytes.
    pub list_bytes_max: usize,
    /// The size limit for all views, in bytes.
    pub view_bytes_max: usize,
    /// The size limit of the token permissions cache, in bytes.
    pub rights_bytes_max: usize,
    /// The default of `limits.http_max_conns_per_client`.
    pub http_conns_per_client_max: usize,
    /// The default of `plugin_memory_max`, in bytes.
    pub plugin_memory_bytes_max: u64,
    /// The maximum buffer size of an HTTP connection, in bytes. It bounds the request line and headers.
    pub http_buffer_bytes_max: usize,
    /// Disk tuning for a server's Raft log.
    pub log: DiskTuning,
    /// Whether the data directory is assumed to be on a card, which few writes wear out.
    pub has_flash_card: bool,
}

impl Default for ResourceLimits {
    /// The `default` profile, tuned for speed.
    fn default() -> Self {
        ResourceLimits {
            worker_threads_max: 4,
            blocking_threads_max: 16,
            dns_sockets_max: 4,
            seen_bytes_max: 4 << 20,
            list_bytes_max: 32 << 20,
            view_bytes_max: 64 << 20,
            rights_bytes_max: 1 << 20,
            http_conns_per_client_max: 200,
            plugin_memory_bytes_max: 64 << 20,
            http_buffer_bytes_max: 16 << 10,
            log: DiskTuning::default(),
            has_flash_card: false,
        }
    }
}

impl ResourceLimits {
    /// Returns the limits of a profile: `default`, or `edge` for hosts with little memory, one slow CPU and flash
    /// storage that wears out.
    ///
    /// # Errors
    /// There is no profile of that name.
    pub fn for_profile(profile: &str) -> Result<ResourceLimits, String> {
        match profile {
            "" | "default" => Ok(ResourceLimits::default()),
            "edge" => Ok(ResourceLimits {
                worker_threads_max: 1,
                blocking_threads_max: 2,
                dns_sockets_max: 1,
                seen_bytes_max: 512 << 10,
                list_bytes_max: 2 << 20,
                view_bytes_max: 16 << 20,
                rights_bytes_max: 512 << 10,
                http_conns_per_client_max: 32,
                plugin_memory_bytes_max: 20 << 20,
                http_buffer_bytes_max: 8 << 10,
                log: DiskTuning { commit_pause: Duration::from_millis(10), cache_bytes: 512 << 10 },
                has_flash_card: true,
            }),
            _ => Err(format!("profile: {profile:?} is not a valid profile; use default or edge")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edge_limits_are_lower_than_the_default_limits() {
        let default = ResourceLimits::default();
        let edge = ResourceLimits::for_profile("edge").unwrap();
        assert!(edge.worker_threads_max < default.worker_threads_max);
        assert!(edge.blocking_threads_max < default.blocking_threads_max);
        assert!(edge.dns_sockets_max < default.dns_sockets_max);
        assert!(edge.seen_bytes_max < default.seen_bytes_max);
        assert!(edge.http_conns_per_client_max < default.http_conns_per_client_max);
        assert!(edge.plugin_memory_bytes_max < default.plugin_memory_bytes_max);
        assert!(edge.http_buffer_bytes_max < default.http_buffer_bytes_max);
        assert!(edge.log.cache_bytes < default.log.cache_bytes);
    }

    #[test]
    fn the_unknown_profile_error_lists_the_valid_profiles() {
        let error = ResourceLimits::for_profile("tiny").unwrap_err();
        assert_eq!(error, r#"profile: "tiny" is not a valid profile; use default or edge"#);
    }
}
