//! What whoever asks for a discovery chain wants otherwise than entries say, and the hash by which Consul's clients tell such chains apart.

use agent_compat::duration;

/// What has made a difference; empty where nothing has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// How other data centres are reached.
    pub mesh_gateway: String,
    /// What proxies speak.
    pub protocol: String,
    /// How long a connection may take to begin.
    pub connect_timeout: String,
}

impl Changed {
    /// The first digits of what Go's package `hashstructure` makes of it.
    #[must_use]
    pub fn hash(&self) -> String {
        let timeout_ns = duration::parse(&self.connect_timeout).unwrap_or(0);
        let gateway = structure("MeshGatewayConfig", &[("Mode", fnv(self.mesh_gateway.as_bytes()))]);
        let members = [
            ("OverrideMeshGateway", gateway),
            ("OverrideProtocol", fnv(self.protocol.as_bytes())),
            ("OverrideConnectTimeout", fnv(&timeout_ns.to_le_bytes())),
        ];
        let digits = format!("{:x}", structure("", &members));
        digits.chars().take(8).collect()
    }
}

/// FNV-1 of 64 bits.
fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| hash.wrapping_mul(0x0100_0000_01b3) ^ u64::from(*byte))
}

/// The hash of a structure does not depend on the order of its members.
fn structure(name: &str, members: &[(&str, u64)]) -> u64 {
    let member = |(name, value): &(&str, u64)| fnv(&[fnv(name.as_bytes()).to_le_bytes(), value.to_le_bytes()].concat());
    members.iter().map(member).fold(fnv(name.as_bytes()), |hash, member| hash ^ member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_consul() {
        for (mesh_gateway, protocol, connect_timeout, expected) in [
            ("local", "grpc", "22s", "98809527"),
            ("", "grpc", "", "ef15b5b5"),
            ("remote", "", "", "dd412229"),
            ("", "", "22s", "b5b0fc8e"),
        ] {
            let [mesh_gateway, protocol, connect_timeout] =
                [mesh_gateway, protocol, connect_timeout].map(str::to_owned);
            assert_eq!(Changed { mesh_gateway, protocol, connect_timeout }.hash(), expected);
        }
    }
}
