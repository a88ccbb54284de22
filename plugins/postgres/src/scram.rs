//! A SCRAM-SHA-256 client (RFC 5802, RFC 7677) without channel binding. The SCRAM messages leave the user name empty,
//! because PostgreSQL takes the user name from the startup message.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use lictor_plugin::{Context, Result, bail, key_derivation};
use sha2::{Digest, Sha256};

/// The maximum iteration count. The server chooses the count, and each iteration costs CPU time. PostgreSQL's default
/// is 4,096.
const ITERATION_COUNT_MAX: u32 = 100_000;

/// The state of one SCRAM exchange.
pub struct Exchange {
    nonce: String,
}

impl Exchange {
    /// Starts an exchange with a fresh nonce, derived from the WASI randomness that seeds std's hashers.
    pub fn begin() -> Exchange {
        use std::hash::{BuildHasher, RandomState};
        let bytes: Vec<u8> = (0..3).flat_map(|part: u8| RandomState::new().hash_one(part).to_be_bytes()).collect();
        Exchange { nonce: STANDARD.encode(bytes) }
    }

    /// Returns the client-first message.
    pub fn client_first_message(&self) -> String {
        format!("n,,n=,r={}", self.nonce)
    }

    /// Returns the client-final message and the expected server signature.
    pub fn client_final_message(&self, password: &str, challenge: &str) -> Result<(String, String)> {
        let field = |name: &str| challenge.split(',').find_map(|part| part.strip_prefix(name));
        let nonce = field("r=")
            .filter(|nonce| nonce.starts_with(&self.nonce))
            .context("the server sent an invalid SCRAM login challenge (wrong nonce)")?;
        let salt = STANDARD
            .decode(field("s=").context("the server sent an invalid SCRAM login challenge (no salt)")?)
            .context("the server's SCRAM salt is not valid base64")?;
        let rounds: u32 = field("i=")
            .and_then(|rounds| rounds.parse().ok())
            .context("the server sent an invalid SCRAM login challenge (no iteration count)")?;
        if !(1..=ITERATION_COUNT_MAX).contains(&rounds) {
            bail!("the server's SCRAM iteration count of {rounds} is not supported");
        }
        let salted = key_derivation::pbkdf2_sha256(password.as_bytes(), &salt, rounds)?;
        let client_key = hmac(&salted, b"Client Key");
        let last = format!("c=biws,r={nonce}");
        let signed = format!("n=,r={},{challenge},{last}", self.nonce);
        let signature = hmac(&Sha256::digest(client_key), signed.as_bytes());
        let proof: Vec<u8> = client_key.iter().zip(signature).map(|(key, sign)| key ^ sign).collect();
        let server = hmac(&hmac(&salted, b"Server Key"), signed.as_bytes());
        Ok((format!("{last},p={}", STANDARD.encode(proof)), STANDARD.encode(server)))
    }
}

fn hmac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.chain_update(message).finalize().into_bytes().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_or_too_expensive_challenges_are_rejected() {
        let exchange = Exchange { nonce: "a".into() };
        assert!(exchange.client_final_message("x", "r=ab,s=AAAA,i=1000000000").is_err());
        assert!(exchange.client_final_message("x", "r=zb,s=AAAA,i=4096").is_err());
        assert!(exchange.client_final_message("x", "").is_err());
    }
}
