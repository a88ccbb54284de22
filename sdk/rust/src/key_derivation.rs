//! Derives keys from passwords. The agent does the hashing, because hashing inside a plugin can exceed the default CPU
//! limit.

use std::io;

use crate::bindings::capabilities::lictor::plugin::key_derivation;
pub use crate::bindings::capabilities::lictor::plugin::key_derivation::Algorithm;
use crate::device::io_error;

/// Repeats `password` to fill `length` bytes and returns the hash of those bytes, as SNMPv3 requires.
///
/// # Errors
/// The password is empty or exceeds 64 KiB.
pub fn hash_repeated(algorithm: Algorithm, password: &[u8], length: u32) -> io::Result<Vec<u8>> {
    key_derivation::hash_repeated(algorithm, password, length).map_err(io_error)
}

/// Returns 32 bytes of PBKDF2 with HMAC-SHA-256, as SCRAM-SHA-256 requires.
///
/// # Errors
/// `iterations` is 0, or the password or the salt exceeds 64 KiB.
pub fn pbkdf2_sha256(password: &[u8], salt: &[u8], iterations: u32) -> io::Result<Vec<u8>> {
    key_derivation::pbkdf2_sha256(password, salt, iterations).map_err(io_error)
}
