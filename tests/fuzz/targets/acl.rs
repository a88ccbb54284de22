//! Fuzzes ACL rules, the `${...}` templates in binding rules' bind names, and login credentials. Each input must be
//! parsed or rejected with a message.
#![no_main]

use agent_core::acl::jwt::verify;
use agent_core::acl::key_set::{KeySet, OidcDiscoveryDocument};
use agent_core::acl::kubernetes::ServiceAccount;
use agent_core::acl::login::{Identity, interpolate_bind_name};
use agent_core::acl::rules::{Rule, RuleSyntax, parse, translate_legacy_rules};
use libfuzzer_sys::fuzz_target;

/// A public key whose private key is not available to the fuzzer.
const PUBLIC_KEY_PEM: &str = "-----BEGIN PUBLIC KEY-----\nMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE6BJJOwZ90yR1y/Aaxxcmjv8aXIW9\nafQtp8Rp853UIesVg15iwIRMy5x+Jwn2MI/3IdrCOEsz3k3q7XZLBk4yTw==\n-----END PUBLIC KEY-----\n";

/// The parser returns rules in the order of their keywords, which a translation respells. The order has no effect on
/// access.
fn sorted(mut rules: Vec<Rule>) -> Vec<Rule> {
    rules.sort_by_key(|rule| (rule.kind, rule.name.clone(), rule.is_prefix, rule.grant));
    rules
}

fuzz_target!(|text: &str| {
    if let Err(refused) = parse(text, RuleSyntax::Current) {
        assert!(!refused.to_string().is_empty());
    }
    if let Ok(translated) = translate_legacy_rules(text) {
        let current = parse(&translated, RuleSyntax::Current).map(sorted);
        assert_eq!(current, parse(text, RuleSyntax::Legacy).map(sorted));
    }
    let identity = Identity { values: [("name".to_owned(), "x".to_owned())].into(), ..Identity::default() };
    if let Ok(filled) = interpolate_bind_name(text, &identity) {
        assert!(!filled.contains("${"));
    }
    if let Ok(keys) = KeySet::parse(text.as_bytes()) {
        for algorithm in ["RS256", "PS512", "ES256", "EdDSA", "none"] {
            assert!(!keys.verifies(algorithm, None, b"message", b""));
        }
    }
    if let Ok(discovery) = OidcDiscoveryDocument::parse(text.as_bytes(), "https://issuer.example") {
        assert!(discovery.issuer.starts_with("https://issuer.example"));
    }
    if let Ok(account) = ServiceAccount::from_review(text.as_bytes()) {
        assert_eq!(account.path().matches('/').count(), 6);
        drop(account.with_annotations(text.as_bytes()));
    }
    let settings = [("JWTValidationPubKeys".to_owned(), vec![PUBLIC_KEY_PEM].into())].into_iter().collect();
    if let Err(refused) = verify(text, &settings, 0) {
        assert!(!refused.to_string().is_empty());
    }
});
