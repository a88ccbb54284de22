//! The cryptography of the handshake: ring, except for the key exchanges with P-384, and with P-521, which it lacks.
//!
//! As portable code, ring's P-384 needs 75% more CPU time than the `p384` crate. That exceeds `limits.cpu` on slow
//! hosts.

use p384::elliptic_curve::Generate;
use rustls::crypto::{ActiveKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup, ring};
use rustls::{Error, NamedGroup, PeerMisbehaved};

/// Returns a provider that offers the key exchange groups from the fastest to the slowest.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, which reading a certificate does not need")]
pub fn provider() -> CryptoProvider {
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1, &P384Group, &P521Group];
    CryptoProvider { kx_groups, ..ring::default_provider() }
}

/// Defines the key exchange with the curve of the crate `$curve`.
macro_rules! key_exchange {
    ($group:ident, $exchange:ident, $curve:ident, $name:ident) => {
        #[derive(Debug)]
        struct $group;

        impl SupportedKxGroup for $group {
            fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
                let secret = $curve::ecdh::EphemeralSecret::try_generate();
                let secret = secret.map_err(|_| Error::FailedToGetRandomBytes)?;
                Ok(Box::new($exchange { public_key: secret.public_key().into(), secret }))
            }

            fn name(&self) -> NamedGroup {
                NamedGroup::$name
            }
        }

        struct $exchange {
            secret: $curve::ecdh::EphemeralSecret,
            public_key: $curve::Sec1Point,
        }

        impl ActiveKeyExchange for $exchange {
            fn complete(self: Box<Self>, server_key: &[u8]) -> Result<SharedSecret, Error> {
                let server_key = $curve::PublicKey::from_sec1_bytes(server_key);
                let server_key = server_key.map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
                Ok(self.secret.diffie_hellman(&server_key).raw_secret_bytes()[..].into())
            }

            fn pub_key(&self) -> &[u8] {
                self.public_key.as_bytes()
            }

            fn group(&self) -> NamedGroup {
                NamedGroup::$name
            }
        }
    };
}

key_exchange!(P384Group, P384KeyExchange, p384, secp384r1);
key_exchange!(P521Group, P521KeyExchange, p521, secp521r1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_p384_key_exchange_agrees_with_ring() -> Result<(), Error> {
        let client = P384Group.start()?;
        let server = ring::kx_group::SECP384R1.start()?;
        let client_key = client.pub_key().to_vec();
        let server_key = server.pub_key().to_vec();
        assert_eq!(client.complete(&server_key)?.secret_bytes(), server.complete(&client_key)?.secret_bytes());
        Ok(())
    }

    #[test]
    fn an_invalid_p384_key_is_rejected() -> Result<(), Error> {
        for server_key in [&[][..], &[0], &[4; 96], &[4; 97]] {
            assert_eq!(P384Group.start()?.complete(server_key).err(), Some(PeerMisbehaved::InvalidKeyShare.into()));
        }
        Ok(())
    }
}
