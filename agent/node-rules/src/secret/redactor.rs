//! Finds the secrets in a definition, and removes them from output.
//!
//! A check's target or a plugin may echo any part of a request in its output, so the redactor searches the output for
//! the secret values themselves. A value from a `secret` block is always secret. For any other value, the redactor
//! guesses from the value's name and shape whether it is secret.

use std::cmp::Reverse;

use agent_compat::go::unescape_path;
use agent_compat::sort::CompactSort;
use agent_compat::url::UrlParts;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::escapes::escaped_forms;
use super::{HIDDEN, Secret};
use crate::health::spec::CheckKind;

/// The minimum length, in bytes, for a secret to be redacted wherever it occurs. A shorter value could be ordinary
/// text, so it is redacted only next to its name, as in `name=value`. The value of a `secret` block is redacted
/// whatever its length.
const SECRET_BYTES_MIN: usize = 4;

/// The maximum number of strings that one redactor searches for.
const REDACTED_STRINGS_MAX: usize = 512;

/// Substrings that mark a name as the name of a credential.
const CREDENTIAL_NAME_PARTS: [&str; 7] =
    ["passw", "passphrase", "secret", "token", "credential", "authorization", "cookie"];

/// Suffixes that mark a name as the name of a credential.
const CREDENTIAL_NAME_SUFFIXES: [&str; 8] = ["key", "pass", "pwd", "pw", "auth", "community", "signature", "sig"];

/// The headers that are never secret, even if their value looks like a generated key.
const PUBLIC_HEADERS: [&str; 5] = ["accept", "content-type", "host", "origin", "user-agent"];

/// Whether the name of a field, header, parameter or variable indicates that its value is a credential.
pub fn is_credential_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_location = ["_env", "_file", "_path"].iter().any(|ending| name.ends_with(ending));
    !is_location
        && (CREDENTIAL_NAME_PARTS.iter().any(|part| name.contains(part))
            || CREDENTIAL_NAME_SUFFIXES.iter().any(|end| name.ends_with(end)))
}

/// Whether a value looks like a randomly generated credential, such as an API key.
fn looks_like_generated_key(value: &str) -> bool {
    let has_digit = value.contains(|one: char| one.is_ascii_digit());
    let has_letter = value.contains(|one: char| one.is_ascii_alphabetic());
    !value.contains(' ') && (value.len() >= 16 || value.len() >= 8 && has_digit && has_letter)
}

/// A URL that is split into parts, so that the redactor can find the parts that may be secret. The parser also accepts
/// invalid URLs, because error messages quote such URLs and must be redacted too.
struct Url<'a> {
    scheme: &'a str,
    user: Option<&'a str>,
    host: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> Url<'a> {
    fn parse(text: &'a str) -> Url<'a> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("", text.trim()));
        let authority = |text: &'a str| UrlParts::after_scheme(text).authority;
        // If a password contains a slash, the text before the slash looks like a host with an invalid port. In that
        // case, look for the `@` beyond the slash.
        let has_bad_port = authority(rest).rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
        // A password such as `123/abc` or `p@ss/word` leaves a valid address, but hardly one with a dot in its host.
        let host = UrlParts::after_scheme(rest).host();
        let is_doubtful = authority(rest).contains(':') && !host.contains(['.', '[']) && !host.starts_with("localhost");
        let has_second_address =
            |text: &&str| text.rsplit_once('@').is_some_and(|(_, end)| end.contains(['.', ':', '/']));
        let before_query =
            rest.split('?').next().filter(|text| is_doubtful && has_second_address(text)).unwrap_or(authority(rest));
        let user_end = before_query.rfind('@').or_else(|| rest.rfind('@').filter(|_| has_bad_port));
        let (user, rest) = user_end.map_or((None, rest), |at| (Some(&rest[..at]), &rest[at + 1..]));
        let host = authority(rest);
        let (path, query) = rest[host.len()..].split_once('?').unwrap_or((&rest[host.len()..], ""));
        Url { scheme, user, host, path, query }
    }

    fn parameters(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.query.split(['&', ';', '#']).map(|pair| pair.split_once('=').unwrap_or(("", pair)))
    }
}

/// Returns the scheme and host of a URL, which are safe to log.
pub fn url_origin(url: &str) -> String {
    let Url { scheme, host, .. } = Url::parse(url);
    if scheme.is_empty() { host.to_owned() } else { format!("{scheme}://{host}") }
}

/// Returns a URL or a relative reference without its user information and query.
pub fn url_without_credentials(url: &str) -> String {
    let Url { user, query, path, .. } = Url::parse(url);
    if user.is_none() && query.is_empty() { url.to_owned() } else { url_origin(url) + path }
}

/// Whether a value is a URL or connection string with user information, a password or a key.
pub fn has_credentials(value: &str) -> bool {
    let mut pairs = value.split([' ', ';', '&', '?']).filter_map(|pair| pair.split_once('='));
    Url::parse(value).user.is_some_and(|user| value.contains("://") || user.contains(':'))
        || pairs.any(|(name, _)| is_credential_name(name))
}

/// Replaces known secrets in text.
#[derive(Clone, Debug, Default)]
pub struct Redactor {
    /// Pairs of a secret and its replacement. The longest secret comes first, because one secret may contain another.
    replacements: Vec<(Secret, String)>,
}

impl Redactor {
    /// Whether any secret is known.
    pub fn has_secrets(&self) -> bool {
        !self.replacements.is_empty()
    }

    /// Replaces every known secret.
    pub fn apply(&self, text: String) -> String {
        if self.replacements.len() >= REDACTED_STRINGS_MAX {
            return "the output is hidden because the definition contains too many possible credentials".to_owned();
        }
        let replace = |text: String, (secret, shown): &(Secret, String)| match text.contains(&secret.0) {
            true => text.replace(&secret.0, shown),
            false => text,
        };
        self.replacements.iter().fold(text, replace)
    }

    /// Hides partial secrets in text that was truncated to `bytes_max`. Truncation may leave part of a secret at either
    /// end of the text.
    pub fn hide_partial_secrets(&self, mut text: String, bytes_max: usize) -> String {
        if text.len() + SECRET_BYTES_MIN < bytes_max {
            return text;
        }
        for (Secret(secret), _) in &self.replacements {
            let cuts = || secret.char_indices().skip(1).take(bytes_max).map(|(at, _)| secret.split_at(at));
            if let Some((_, end)) = cuts().find(|(_, end)| end.len() >= SECRET_BYTES_MIN && text.starts_with(end)) {
                text.replace_range(..end.len(), HIDDEN);
            }
            if let Some((start, _)) =
                cuts().filter(|(start, _)| start.len() >= SECRET_BYTES_MIN && text.ends_with(start)).last()
            {
                text.replace_range(text.len() - start.len().., HIDDEN);
            }
        }
        text
    }

    /// Adds a secret that is to be replaced by `shown`. The secret is matched literally and in its URL-, JSON- and
    /// HTML-escaped forms.
    fn add_replacement(&mut self, secret: &str, shown: &str) {
        if self.replacements.len() >= REDACTED_STRINGS_MAX {
            return;
        }
        for form in escaped_forms(secret) {
            if !form.is_empty() && self.replacements.iter().all(|(known, _)| known.0 != form) {
                self.replacements.push((Secret(form), shown.to_owned()));
            }
        }
        self.replacements.compact_sort_by_key(|(secret, _)| Reverse(secret.0.len()));
    }

    /// Adds a value that is known to be secret.
    pub fn add_secret(&mut self, value: &str) {
        if value.len() >= SECRET_BYTES_MIN {
            self.add_replacement(value, HIDDEN);
        }
    }

    /// Marks the value of a `secret` block for redaction, even if it is shorter than `SECRET_BYTES_MIN`. The value may
    /// be a whole URL or header.
    pub fn add_configured_secret(&mut self, Secret(value): &Secret) {
        self.add_replacement(value, HIDDEN);
        self.add_secret(&STANDARD.encode(value));
        self.add_named_value("secret", value);
    }

    /// Marks parts of a URL for redaction: its user information, and the query parameters that may be credentials.
    pub fn add_url(&mut self, url: &str) {
        let url = Url::parse(url);
        if let Some(user) = url.user.filter(|user| !user.is_empty()) {
            self.add_replacement(&format!("{user}@"), &format!("{HIDDEN}@"));
            // If there is no password, treat the user name as a secret token.
            let password = user.split_once(':').map_or(user, |(_, password)| password);
            password.split(['/', '?', '#']).chain([password]).for_each(|part| self.add_secret(part));
            self.add_secret(&STANDARD.encode(unescape_path(user).as_deref().unwrap_or(user)));
        }
        self.add_parameters(url.parameters());
    }

    /// Like [`Redactor::add_url`], but for a URL whose path is also secret, such as the URL of a webhook.
    pub fn add_url_with_secret_path(&mut self, url: &str) {
        self.add_url(url);
        self.add_secret(Url::parse(url).path.trim_start_matches('/'));
    }

    fn add_parameters<'a>(&mut self, parameters: impl Iterator<Item = (&'a str, &'a str)>) {
        for (name, value) in parameters.filter(|(_, value)| !value.is_empty()) {
            let is_secret = is_credential_name(name) || looks_like_generated_key(value);
            let is_word = value.bytes().all(|byte| byte.is_ascii_lowercase() || b"_-,".contains(&byte));
            if !name.is_empty() && (is_secret || value.len() >= 8 && !is_word) {
                self.add_replacement(&format!("{name}={value}"), &format!("{name}={HIDDEN}"));
            }
            // For parameters such as `auth=true` and `key=default`, do not redact every occurrence of the value,
            // because such words are common in ordinary text.
            let is_common = is_word && ["auth", "key"].contains(&name) && !looks_like_generated_key(value);
            if is_secret && !is_common {
                self.add_secret(value);
            }
        }
    }

    /// Adds the value of a header or an environment variable, if it may be a credential.
    pub fn add_named_value(&mut self, name: &str, value: &str) {
        if value.contains("://") {
            self.add_url_with_secret_path(value);
        } else if is_credential_name(name) {
            // Also add parts of the value, because the secret may follow a scheme such as `Bearer`, or be one of
            // several cookies.
            let last_word = value.rsplit(' ').next().unwrap_or_default();
            let cookies = value.split(';').filter_map(|pair| Some(pair.split_once('=')?.1));
            cookies.chain([value, last_word]).for_each(|part| self.add_secret(part));
        } else if looks_like_generated_key(value) && !PUBLIC_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            self.add_secret(value);
        }
    }

    /// Adds the credentials in a JSON document or form, such as a plugin's config or the body of a request.
    pub fn add_document(&mut self, text: &str) {
        match serde_json::from_str(text) {
            Ok(document) => self.add_field("", &document, false),
            Err(_) => self.add_parameters(text.split('&').filter_map(|pair| pair.split_once('='))),
        }
    }

    fn add_field(&mut self, name: &str, value: &Value, is_header: bool) {
        match value {
            Value::String(text) if name == "body" => self.add_document(text),
            // Skip a field named `key`, because in a config it usually identifies a record and is not a credential.
            Value::String(text) if is_header || name != "key" && is_credential_name(name) => {
                self.add_named_value(name, text)
            }
            Value::String(text) if text.contains("://") || has_credentials(text) => {
                self.add_url(text);
                let pairs = text.split([' ', ';']).filter_map(|pair| pair.split_once('='));
                pairs.filter(|(name, _)| is_credential_name(name)).for_each(|(_, value)| self.add_secret(value));
            }
            Value::Number(number) if is_credential_name(name) => self.add_secret(&number.to_string()),
            Value::Array(items) => items.iter().for_each(|item| self.add_field(name, item, is_header)),
            Value::Object(fields) => {
                let is_header = name.to_ascii_lowercase().starts_with("header");
                fields.iter().for_each(|(name, field)| self.add_field(name, field, is_header));
            }
            Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Adds the credentials in the definition of a check.
    pub fn add_check_credentials(&mut self, kind: &CheckKind) {
        match kind {
            CheckKind::Http { url, header, body, .. } => {
                self.add_url(url);
                header
                    .iter()
                    .for_each(|(name, values)| values.iter().for_each(|value| self.add_named_value(name, value)));
                self.add_document(body);
            }
            CheckKind::Plugin { config, .. } => self.add_document(config),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_credentials_are_removed_from_urls() {
        for (url, shown) in [
            ("http://h/health?full=1&check=readiness", "http://h/health?full=1&check=readiness"),
            ("http://h:80/a@b", "http://h:80/a@b"),
            ("http://u:p@h/", "http://<hidden>@h/"),
            ("http://admin:pa/ss#1@h/", "http://<hidden>@h/"),
            ("http://admin:123/abc@h/", "http://<hidden>@h/"),
            ("http://admin:p@ss/word@h/", "http://<hidden>@h/"),
            ("admin:hunter@h:80/", "<hidden>@h:80/"),
            ("http://h/?key=1&appid=QUERYSECRET&x=y", "http://h/?key=<hidden>&appid=<hidden>&x=y"),
            ("http://h/?0123abcd", "http://h/?<hidden>"),
        ] {
            let mut redactor = Redactor::default();
            redactor.add_url(url);
            assert_eq!(redactor.apply(url.to_owned()), shown);
        }
        assert_eq!(url_origin("https://u:p@hooks.example:443/T1/x?y"), "https://hooks.example:443");
    }

    #[test]
    fn request_credentials_echoed_in_output_are_hidden_in_every_encoding() {
        let mut redactor = Redactor::default();
        redactor.add_document(
            r#"{"url": "http://u:p%40ss@h/", "password": "a\"b c", "password_env": "PGPASSWORD", "key": "queue",
            "headers": {"Authorization": "Bearer abcd", "X-Code": "12345678z", "Accept": "application/openmetrics"},
            "body": "user=till&pwd=wxyz"}"#,
        );
        let output = r#"p@ss dTpwQHNz a"b c a\"b c a%22b+c abcd 12345678z wxyz"#;
        assert_eq!(redactor.apply(output.to_owned()), [HIDDEN; 8].join(" "));
        let harmless = "PGPASSWORD queue application/openmetrics user=till Bearer";
        assert_eq!(redactor.apply(harmless.to_owned()), harmless);
        assert!(!format!("{redactor:?}").contains("abcd"));
    }

    #[test]
    fn a_secret_is_hidden_in_the_escaped_forms_that_common_libraries_produce() {
        let mut redactor = Redactor::default();
        redactor.add_configured_secret(&Secret("ä/\"<'&x".into()));
        for form in [
            r#"\u00e4/\"<'&x"#,
            r#"\u00e4\/\"<'&x"#,
            r#"ä/\"\u003c'\u0026x"#,
            "ä/&quot;&lt;&#x27;&amp;x",
            "ä/&#34;&lt;&#39;&amp;x",
            "%C3%A4/%22%3C%27%26x",
            "w6QvIjwnJng=",
        ] {
            assert_eq!(redactor.apply(form.to_owned()), HIDDEN, "{form}");
        }
    }

    #[test]
    fn a_common_word_from_a_url_query_is_redacted_only_after_its_parameter_name() {
        let mut redactor = Redactor::default();
        redactor.add_url("http://h/?auth=true&key=default");
        assert_eq!(redactor.apply("key=default: default pool true".into()), "key=<hidden>: default pool true");
    }

    #[test]
    fn a_secret_that_is_cut_off_at_either_end_of_truncated_text_is_hidden() {
        let mut redactor = Redactor::default();
        redactor.add_secret("hunter22hunter");
        assert_eq!(redactor.hide_partial_secrets("r22hunter, hunter2".into(), 18), "<hidden>, <hidden>");
        assert_eq!(redactor.hide_partial_secrets("hunt".into(), 4096), "hunt");
    }

    #[test]
    fn all_text_is_hidden_if_the_redactor_has_too_many_secrets_to_search_for() {
        let mut redactor = Redactor::default();
        redactor.add_url(&(0..100_000).fold("http://h/?".to_owned(), |url, number| url + &format!("key={number:08}&")));
        assert!(redactor.apply("00099999".into()).starts_with("the output is hidden"));
    }

    #[test]
    fn connection_strings_with_passwords_are_recognized() {
        let secret = ["postgres://u:p@db/x", "u:p@tcp(db)/x", "host=db password=x", "https://h/?token=x"];
        assert!(secret.into_iter().all(has_credentials));
        let mut redactor = Redactor::default();
        redactor.add_document(r#"{"a": "host=db password=abcd", "b": "u:efgh@tcp(db)/x", "password": 1234}"#);
        assert_eq!(redactor.apply("db abcd efgh 1234".into()), "db <hidden> <hidden> <hidden>");
        assert!(!["eu", "team@example.com", "https://h/docs?page=2"].into_iter().any(has_credentials));
    }
}
