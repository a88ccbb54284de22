//! Finds the credentials in a command line, for logs and for the process list.
//!
//! A value counts as a credential because of its flag's name or its own form. Paths and other arguments stay visible.

use agent_core::ca::invitation::looks_like_invitation;

use super::{HIDDEN, has_credentials};

/// The suffixes of the flags, variables and headers whose value is a credential.
const SECRET_NAME_SUFFIXES: [&str; 9] =
    ["token", "secret", "password", "auth", "encrypt", "apikey", "api-key", "api_key", "cookie"];

/// The words that show that an `-hcl` fragment may contain a credential.
const SECRET_SETTING_PARTS: [&str; 7] = ["token", "secret", "passw", "encrypt", "auth", "key", "header"];

/// For each argument, returns the offset from which it is secret, or `None` if it has no secret.
pub fn find_secret_arguments<S: AsRef<str>>(arguments: &[S]) -> Vec<Option<usize>> {
    let mut previous = "";
    let find = |argument| secret_offset(std::mem::replace(&mut previous, argument), argument);
    arguments.iter().map(AsRef::as_ref).map(find).collect()
}

/// Returns a command line without its credentials.
pub fn command_without_credentials(line: &str) -> String {
    hide_secret_words(&Vec::from_iter(line.split(' '))).join(" ")
}

/// Returns the arguments of a command without their credentials. An argument may itself be a command line.
pub fn arguments_without_credentials(arguments: &[String]) -> Vec<String> {
    let words = Vec::from_iter(arguments.iter().flat_map(|argument| argument.split(' ')));
    let mut shown = hide_secret_words(&words).into_iter();
    let rejoin = |argument: &String| Vec::from_iter(shown.by_ref().take(argument.split(' ').count())).join(" ");
    arguments.iter().map(rejoin).collect()
}

fn hide_secret_words(words: &[&str]) -> Vec<String> {
    let hide = |(word, offset): (&&str, Option<usize>)| match offset {
        Some(offset) => format!("{}{HIDDEN}", &word[..offset]),
        None => (*word).to_owned(),
    };
    words.iter().zip(find_secret_arguments(words)).map(hide).collect()
}

fn secret_offset(previous: &str, argument: &str) -> Option<usize> {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let inline = argument.split_once('=').filter(|(name, _)| is_name(name));
    if !argument.starts_with('-') && expects_value(previous) && is_secret_value(previous, argument) {
        return Some(0);
    }
    let (name, value) = inline.unwrap_or(("", argument));
    is_secret_value(name, value).then_some(argument.len() - value.len())
}

/// Whether a word is a flag, a header's name or an authentication scheme.
fn expects_value(word: &str) -> bool {
    word.starts_with('-') && !word.contains('=') || word.ends_with(':') || matches!(word, "Bearer" | "Basic")
}

fn is_secret_value(name: &str, value: &str) -> bool {
    let name = name.trim_matches(['-', ':', '"', '\'']).to_ascii_lowercase();
    let is_secret = match name.as_str() {
        "bearer" | "basic" => true,
        "u" | "user" => value.contains(':'),
        "hcl" => SECRET_SETTING_PARTS.iter().any(|part| value.to_ascii_lowercase().contains(part)),
        _ => SECRET_NAME_SUFFIXES.iter().any(|suffix| name.ends_with(suffix)),
    };
    !value.is_empty() && (is_secret || looks_like_invitation(value) || has_credentials(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_credentials_are_hidden_in_a_command_line() {
        for line in [
            "agent -encrypt=$ --encrypt $ -config-dir=/etc/lictor.d -node a",
            "template -vault-renew-token -once -consul-token $ -consul-token-file=/run/token -key=a/b",
            "curl -u $ -H X-Consul-Token: $ -H Authorization: Bearer $ http://example.com/?full=1",
            "VAULT_TOKEN=$ systemctl reload -u nginx",
        ] {
            assert_eq!(command_without_credentials(&line.replace('$', "a:b=")), line.replace('$', HIDDEN));
        }
        let arguments = [
            ("-join=lictor-invitation:abc", Some(6)),
            ("-retry-join", None),
            ("provider=aws secret_access_key=abc", Some(0)),
            ("-hcl=acl { tokens { agent = \"abc\" } }", Some(5)),
            ("-hcl=ports { dns = 53 }", None),
            ("-http-addr=https://user:abc@host", Some(11)),
        ];
        assert_eq!(find_secret_arguments(&arguments.map(|(word, _)| word)), arguments.map(|(_, offset)| offset));
    }
}
