//! Gossip counters. The agent reads them when metrics are requested.

/// Monotonic event counts since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Datagrams received.
    pub datagrams_in: u64,
    /// Datagrams sent.
    pub datagrams_out: u64,
    /// Bytes of datagrams received.
    pub bytes_in: u64,
    /// Bytes of datagrams sent.
    pub bytes_out: u64,
    /// Inbound streams.
    pub streams_in: u64,
    /// Outbound streams.
    pub streams_out: u64,
    /// Outbound streams that got no response.
    pub streams_failed: u64,
    /// Packets rejected for having another pool's label.
    pub refused_label: u64,
    /// Packets rejected for using another protocol version.
    pub refused_version: u64,
    /// Packets rejected because no key decrypts them.
    pub refused_key: u64,
    /// Unencrypted packets rejected while encryption is on.
    pub refused_plain: u64,
    /// Packets and members rejected for being outside the allowed networks.
    pub refused_network: u64,
    /// Packets rejected as truncated or malformed.
    pub malformed: u64,
    /// Messages skipped because this version does not support their kind or size.
    pub messages_skipped: u64,
    /// Members rejected because the name is taken.
    pub name_conflicts: u64,
    /// Members rejected because the node ID is taken.
    pub id_conflicts: u64,
    /// Members rejected because the pool is full.
    pub pool_full: u64,
    /// Probes started.
    pub probes: u64,
    /// Probes of this member that have arrived as datagrams.
    pub pings_received: u64,
    /// Probes that got no ack.
    pub probes_failed: u64,
    /// Probes acknowledged only over a stream.
    pub probes_by_stream: u64,
    /// Suspicions, whether raised locally or received.
    pub suspicions: u64,
    /// Members that failed.
    pub failures: u64,
    /// Suspicions that the local member refuted.
    pub refutations: u64,
    /// Full state syncs initiated locally.
    pub exchanges: u64,
    /// User events received.
    pub events: u64,
    /// Broadcasts dropped because the queue was full.
    pub rumours_dropped: u64,
}
