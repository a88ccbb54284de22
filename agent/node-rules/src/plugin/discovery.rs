//! The output of a discoverer plugin.

/// A service instance as a discoverer reported it. The fields are untrusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscoveredService {
    /// Identifies the instance across runs.
    pub id: String,
    /// The service's name.
    pub name: String,
    /// The device's IP address or host name.
    pub address: String,
    /// The service's port.
    pub port: u16,
    /// The service's tags.
    pub tags: Vec<String>,
    /// The service's metadata.
    pub meta: Vec<(String, String)>,
}
