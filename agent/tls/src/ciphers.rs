//! Orders the cipher suites by their speed on this CPU.
//!
//! Without AES instructions, as on a Raspberry Pi 4, ChaCha20 is several times faster than AES-GCM.

use agent_compat::sort::CompactSort;
use rustls::crypto::{CryptoProvider, ring};
use rustls::{CipherSuite, ServerConfig};

use crate::signature_length::KeyLoader;

/// Returns ring's crypto provider.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but the alternative, aws-lc, is much larger")]
pub fn ring_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Returns ring's crypto provider, with the fastest cipher suites first.
pub(super) fn provider() -> CryptoProvider {
    provider_for_cpu(has_aes_instructions())
}

/// If this CPU has no AES instructions, makes the server use its own cipher suite order instead of the client's, so
/// that the faster ChaCha20 is preferred.
pub(super) fn apply_cipher_suite_preference(mut config: ServerConfig) -> ServerConfig {
    config.ignore_client_order = !has_aes_instructions();
    config
}

fn provider_for_cpu(has_aes_instructions: bool) -> CryptoProvider {
    let mut provider = CryptoProvider { key_provider: &KeyLoader, ..ring_provider() };
    if !has_aes_instructions {
        provider.cipher_suites.compact_sort_by_key(|suite| !is_chacha(suite.suite()));
    }
    provider
}

fn is_chacha(suite: CipherSuite) -> bool {
    suite.as_str().is_some_and(|name| name.contains("CHACHA20"))
}

fn has_aes_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chacha_is_the_preferred_cipher_only_if_the_cpu_lacks_aes_instructions() {
        let [slow, fast] = [false, true].map(|has_aes| provider_for_cpu(has_aes).cipher_suites);
        assert_eq!(slow[0].suite(), CipherSuite::TLS13_CHACHA20_POLY1305_SHA256);
        assert!(!is_chacha(fast[0].suite()) && slow.len() == fast.len());
    }
}
