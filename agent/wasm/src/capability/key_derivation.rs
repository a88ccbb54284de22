//! Host functions that derive keys from passwords. This hashing is deliberately slow, and too slow to run inside the
//! sandbox. On a slow CPU, a plugin that did the hashing itself would exceed the default CPU limit, even if compiled to
//! native code. Portable bytecode would take 50 times as long as native code.
//!
//! The hashing time counts toward the run's `limits.cpu`. Each function yields regularly, so that the limit is enforced
//! and other tasks keep running.

use md5::Md5;
use md5::digest::Digest;
use ring::{digest, hmac};
use sha2::Sha224;
use tokio::task::yield_now;

use super::Reply;
use crate::bindings::device::Failure;
use crate::bindings::key_derivation::{self, Algorithm};
use crate::state::RunState;

/// The maximum size of a password or salt, in bytes.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// The number of bytes that are hashed between yields.
const BYTES_BETWEEN_YIELDS: usize = 64 << 10;

/// The number of PBKDF2 iterations between yields.
const ITERATIONS_BETWEEN_YIELDS: u32 = 512;

impl key_derivation::Host for RunState {
    async fn hash_repeated(&mut self, algorithm: Algorithm, password: Vec<u8>, length: u32) -> Reply<Vec<u8>> {
        if !(1..=INPUT_BYTES_MAX).contains(&password.len()) {
            return Ok(Err(Failure::Failed(format!("a password must have 1 to {INPUT_BYTES_MAX} bytes"))));
        }
        Ok(Ok(hash_repeated_password(algorithm, &password, length as usize).await))
    }

    async fn pbkdf2_sha256(&mut self, password: Vec<u8>, salt: Vec<u8>, iterations: u32) -> Reply<Vec<u8>> {
        if iterations == 0 || password.len().max(salt.len()) > INPUT_BYTES_MAX {
            let limits = format!("at least 1 iteration, and a password and salt of at most {INPUT_BYTES_MAX} bytes");
            return Ok(Err(Failure::Failed(format!("PBKDF2 needs {limits}"))));
        }
        Ok(Ok(pbkdf2_sha256(&password, &salt, iterations).await))
    }
}

async fn hash_repeated_password(algorithm: Algorithm, password: &[u8], length: usize) -> Vec<u8> {
    let slice = password.repeat(BYTES_BETWEEN_YIELDS.div_ceil(password.len()));
    let mut hasher = Hasher::new(algorithm);
    for start in (0..length).step_by(slice.len()) {
        hasher.update(&slice[..slice.len().min(length - start)]);
        yield_now().await;
    }
    hasher.finish()
}

/// Computes the first block of PBKDF2 (RFC 8018). `ring::pbkdf2` is not used, because it cannot yield.
async fn pbkdf2_sha256(password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, password);
    let mut last = hmac::sign(&key, &[salt, &1_u32.to_be_bytes()].concat());
    let mut sum = last.as_ref().to_vec();
    for iteration in 1..iterations {
        last = hmac::sign(&key, last.as_ref());
        sum.iter_mut().zip(last.as_ref()).for_each(|(sum, last)| *sum ^= last);
        if iteration.is_multiple_of(ITERATIONS_BETWEEN_YIELDS) {
            yield_now().await;
        }
    }
    yield_now().await;
    sum
}

/// A hash function. The ring crate is the fastest, so other crates are used only for the algorithms that ring lacks.
enum Hasher {
    Ring(Box<digest::Context>),
    Md5(Md5),
    Sha224(Sha224),
}

impl Hasher {
    fn new(algorithm: Algorithm) -> Hasher {
        let ring = |algorithm| Hasher::Ring(Box::new(digest::Context::new(algorithm)));
        match algorithm {
            Algorithm::Md5 => Hasher::Md5(Md5::new()),
            Algorithm::Sha1 => ring(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Algorithm::Sha224 => Hasher::Sha224(Sha224::new()),
            Algorithm::Sha256 => ring(&digest::SHA256),
            Algorithm::Sha384 => ring(&digest::SHA384),
            Algorithm::Sha512 => ring(&digest::SHA512),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Hasher::Ring(hasher) => hasher.update(bytes),
            Hasher::Md5(hasher) => hasher.update(bytes),
            Hasher::Sha224(hasher) => hasher.update(bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Hasher::Ring(hasher) => hasher.finish().as_ref().to_vec(),
            Hasher::Md5(hasher) => hasher.finalize().to_vec(),
            Hasher::Sha224(hasher) => hasher.finalize().to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;

    fn to_hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[tokio::test]
    async fn password_hashes_match_the_rfc_3414_examples() {
        let hash = async |algorithm| to_hex(&hash_repeated_password(algorithm, b"maplesyrup", 1 << 20).await);
        assert_eq!(hash(Algorithm::Md5).await, "9faf3283884e92834ebc9847d8edd963");
        assert_eq!(hash(Algorithm::Sha1).await, "9fb5cc0381497b3793528939ff788d5d79145211");
    }

    #[tokio::test]
    async fn pbkdf2_gives_the_same_key_as_ring() {
        for iterations in [1, 2, 4096] {
            let mut expected = [0; 32];
            let count = NonZeroU32::new(iterations).unwrap();
            ring::pbkdf2::derive(ring::pbkdf2::PBKDF2_HMAC_SHA256, count, b"salt", b"pencil", &mut expected);
            assert_eq!(pbkdf2_sha256(b"pencil", b"salt", iterations).await, expected);
        }
    }
}
