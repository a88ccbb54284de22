//! The overrides in a discovery chain request, and the `CustomizationHash` that identifies them.

use agent_compat::duration;

/// The overrides that changed a discovery chain. A field is empty if its override had no effect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainOverrides {
    /// The mesh gateway mode.
    pub mesh_gateway: String,
    /// The protocol that replaces the service's own, such as `grpc`.
    pub protocol: String,
    /// The connect timeout.
    pub connect_timeout: String,
}

impl ChainOverrides {
    /// Returns the first 8 hex digits of the hash that Go's `hashstructure` package computes for the overrides.
    #[must_use]
    pub fn hash(&self) -> String {
        let timeout_ns = duration::parse(&self.connect_timeout).unwrap_or(0);
        let gateway = hash_struct("MeshGatewayConfig", &[("Mode", fnv(self.mesh_gateway.as_bytes()))]);
        let members = [
            ("OverrideMeshGateway", gateway),
            ("OverrideProtocol", fnv(self.protocol.as_bytes())),
            ("OverrideConnectTimeout", fnv(&timeout_ns.to_le_bytes())),
        ];
        let digits = format!("{:x}", hash_struct("", &members));
        digits.chars().take(8).collect()
    }
}

/// Returns the 64-bit FNV-1 hash of `bytes`.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| hash.wrapping_mul(0x0100_0000_01b3) ^ u64::from(*byte))
}

/// Hashes a struct. The result does not depend on field order.
fn hash_struct(name: &str, members: &[(&str, u64)]) -> u64 {
    let member = |(name, value): &(&str, u64)| fnv(&[fnv(name.as_bytes()).to_le_bytes(), value.to_le_bytes()].concat());
    members.iter().map(member).fold(fnv(name.as_bytes()), |hash, member| hash ^ member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_customization_hash_is_the_same_as_in_consul() {
        for (mesh_gateway, protocol, connect_timeout, expected) in [
            ("local", "grpc", "22s", "98809527"),
            ("", "grpc", "", "ef15b5b5"),
            ("remote", "", "", "dd412229"),
            ("", "", "22s", "b5b0fc8e"),
        ] {
            let [mesh_gateway, protocol, connect_timeout] =
                [mesh_gateway, protocol, connect_timeout].map(str::to_owned);
            assert_eq!(ChainOverrides { mesh_gateway, protocol, connect_timeout }.hash(), expected);
        }
    }
}
