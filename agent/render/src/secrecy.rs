//! Decides whether a rendered file may contain a secret, so that only its owner may read it by default.

use crate::language::Template;

/// The functions that return a Vault secret, a private key or a token.
const SECRET_FUNCTIONS: [&str; 8] = [
    "caLeaf",
    "pkiCert",
    "policyToken",
    "secret",
    "sprig_genCA",
    "sprig_genPrivateKey",
    "sprig_genSelfSignedCert",
    "sprig_genSignedCert",
];

const SECRET_NAME_SUFFIXES: [&str; 10] = [
    "token",
    "secret",
    "secretid",
    "secretkey",
    "secretaccesskey",
    "secretkeybase",
    "password",
    "passwd",
    "privatekey",
    "apikey",
];

/// Whether the name of a key, a file or an environment variable says that its value is a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    let backward = name.bytes().rev().filter(|byte| !b"_-".contains(byte)).map(|byte| byte.to_ascii_lowercase());
    SECRET_NAME_SUFFIXES.iter().any(|suffix| backward.clone().take(suffix.len()).eq(suffix.bytes().rev()))
}

/// Whether `content` must be private. `uses_secrets` says whether its template reads a secret.
#[must_use]
pub fn is_secret_content(content: &[u8], uses_secrets: bool) -> bool {
    let text = String::from_utf8_lossy(content);
    text.contains("PRIVATE KEY-----") || uses_secrets && !has_only_certificates(&text)
}

/// Whether any branch of `template` calls a function that returns a secret, or reads a field with the name of one. A
/// branch that has not run counts, because a file keeps the mode of its first render.
pub(crate) fn may_print_secret(template: &Template) -> bool {
    SECRET_FUNCTIONS.iter().any(|function| template.calls(function)) || template.field_names().any(is_secret_name)
}

fn has_only_certificates(text: &str) -> bool {
    let mut blocks = text.split("-----BEGIN CERTIFICATE-----");
    let is_blank = |text: &str| text.trim().is_empty();
    let is_certificate = |block: &str| block.split_once("-----END CERTIFICATE-----").is_some_and(|it| is_blank(it.1));
    !is_blank(text) && blocks.next().is_some_and(is_blank) && blocks.all(is_certificate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_public_unless_anything_else_is_beside_them() {
        let certificate = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert!(!is_secret_content(certificate.repeat(2).as_bytes(), true));
        for text in [String::new(), format!("{certificate}AAAA"), format!("AAAA{certificate}")] {
            assert!(is_secret_content(text.as_bytes(), true), "{text}");
            assert!(!is_secret_content(text.as_bytes(), false), "{text}");
        }
    }

    #[test]
    fn only_the_end_of_a_name_marks_a_secret() {
        assert!(["VAULT_TOKEN", "db/password", "app/api-key", "/run/secret_id"].into_iter().all(is_secret_name));
        assert!(["AWS_SECRET_ACCESS_KEY", "SECRET_KEY_BASE"].into_iter().all(is_secret_name));
        assert!(!["app/token_ttl", "secret/color", "ssh/public_key"].into_iter().any(is_secret_name));
    }

    #[test]
    fn a_field_with_the_name_of_a_secret_counts_as_one() {
        let parse =
            |source| Template::parse("t", source, &Default::default(), &crate::Dialect::ConsulTemplate).unwrap();
        assert!(may_print_secret(&parse(r#"{{ (key "db" | parseJSON).password }}"#)));
        assert!(!may_print_secret(&parse(r#"{{ (key "db" | parseJSON).host }}"#)));
    }
}
