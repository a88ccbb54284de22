//! Auto-join: `retry_join` entries such as `provider=k8s label_selector="app=lictor"`, in the syntax of go-discover.
//!
//! Errors never include the value of an unknown argument, because entries for unsupported providers contain
//! credentials.

pub mod pods;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::{duration, go};

const MDNS_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
const MDNS_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A source of join addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Provider {
    /// `provider=mdns`.
    Mdns(MdnsQuery),
    /// `provider=k8s`.
    Kubernetes(PodQuery),
}

/// A DNS-SD service to browse with multicast DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MdnsQuery {
    /// The service and the domain, such as `_lictor._tcp.local.`.
    pub name: String,
    /// How long to collect responses.
    pub timeout: Duration,
    /// Whether to use IPv4.
    pub v4: bool,
    /// Whether to use IPv6.
    pub v6: bool,
}

/// A query for the Kubernetes pods to join. An empty string means that a field is unset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodQuery {
    /// The path of the kubeconfig file.
    pub kubeconfig: String,
    /// The namespace; never empty.
    pub namespace: String,
    /// The label selector.
    pub label_selector: String,
    /// The field selector.
    pub field_selector: String,
    /// Whether to join the host's address and port instead of the pod's.
    pub host_network: bool,
}

/// The provider that a join entry names; `None` for an address or a host name.
pub fn provider_name(entry: &str) -> Option<&str> {
    let after = |(at, _): (usize, &str)| {
        let is_word = entry[..at].chars().next_back().is_none_or(char::is_whitespace);
        entry[at + "provider".len()..].trim_start().strip_prefix('=').filter(|_| is_word)
    };
    let value = entry.match_indices("provider").find_map(after)?.trim_start().trim_start_matches('"');
    value.split(|c: char| !c.is_ascii_alphanumeric()).next()
}

/// Why an auto-join entry is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ProviderError {
    /// The provider is not supported.
    #[error("provider={provider} is not supported: use provider=k8s, provider=mdns, host names or IP addresses")]
    Unsupported { provider: String },
    /// The arguments of a supported provider are invalid.
    #[error("provider={provider}: {cause}")]
    Arguments { provider: String, cause: ArgumentError },
}

/// Why a provider's arguments are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ArgumentError {
    /// The `retry_join` entry is not a list of `key=value` pairs.
    #[error("expected key=value pairs; put a value that contains spaces in double quotes")]
    Syntax,
    /// A value is not quoted correctly.
    #[error("the value of {key} is not quoted correctly")]
    Quoting { key: String },
    /// An argument is repeated.
    #[error("{key} is given twice")]
    Duplicate { key: String },
    /// The provider has no such argument.
    #[error("unknown argument {key:?}")]
    Unknown { key: String },
    /// A value is not a Boolean.
    #[error("{key} must be true or false")]
    NotABoolean { key: String },
    /// The `timeout` argument is not a duration.
    #[error("timeout: {0}")]
    Timeout(duration::DurationError),
    /// An argument violates a rule of the provider.
    #[error("{rule}")]
    Invalid { rule: &'static str },
}

impl Provider {
    /// Parses a join entry. `None` for an address or a host name.
    pub fn parse(entry: &str) -> Option<Result<Provider, ProviderError>> {
        let name = provider_name(entry)?;
        let parse = match name {
            "mdns" => parse_mdns_provider,
            "k8s" => parse_kubernetes_provider,
            _ => return Some(Err(ProviderError::Unsupported { provider: name.to_owned() })),
        };
        let provider = Arguments::parse(entry).and_then(|mut arguments| {
            arguments.take("provider");
            let provider = parse(&mut arguments)?;
            match arguments.0.keys().next() {
                Some(unknown) => Err(ArgumentError::Unknown { key: unknown.clone() }),
                None => Ok(provider),
            }
        });
        Some(provider.map_err(|cause| ProviderError::Arguments { provider: name.to_owned(), cause }))
    }
}

fn parse_mdns_provider(arguments: &mut Arguments) -> Result<Provider, ArgumentError> {
    let service = arguments.take("service");
    let domain = arguments.take_or("domain", "local");
    if service.is_empty() {
        return Err(ArgumentError::Invalid { rule: "service is required, such as service=_lictor._tcp" });
    }
    let name = format!("{}.{}", service.trim_matches('.'), domain.trim_matches('.'));
    if name.len() > 253 || !name.split('.').all(|label| is_dns_label(label, "-_")) {
        return Err(ArgumentError::Invalid {
            rule: "service and domain must form a DNS name of letters, digits, dashes and underscores",
        });
    }
    let timeout = match arguments.take("timeout").as_str() {
        "" => MDNS_TIMEOUT_DEFAULT,
        text => Duration::from_millis(duration::parse_ms(text).map_err(ArgumentError::Timeout)?),
    };
    if timeout.is_zero() || timeout > MDNS_TIMEOUT_MAX {
        return Err(ArgumentError::Invalid { rule: "timeout must be from 1ms to 1m" });
    }
    let v4 = arguments.take_bool("v4", true)?;
    let v6 = arguments.take_bool("v6", true)?;
    if !v4 && !v6 {
        return Err(ArgumentError::Invalid { rule: "v4 and v6 are both false: enable one of them" });
    }
    Ok(Provider::Mdns(MdnsQuery { name: name + ".", timeout, v4, v6 }))
}

fn parse_kubernetes_provider(arguments: &mut Arguments) -> Result<Provider, ArgumentError> {
    let namespace = arguments.take_or("namespace", "default");
    if !is_dns_label(&namespace, "-") {
        return Err(ArgumentError::Invalid { rule: "namespace must have at most 63 letters, digits and dashes" });
    }
    Ok(Provider::Kubernetes(PodQuery {
        kubeconfig: arguments.take("kubeconfig"),
        namespace,
        label_selector: arguments.take("label_selector"),
        field_selector: arguments.take("field_selector"),
        host_network: arguments.take_bool("host_network", false)?,
    }))
}

fn is_dns_label(text: &str, punctuation: &str) -> bool {
    (1..=63).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// The `key=value` pairs that have not been read yet. A value in double quotes may contain spaces and Go's escapes.
struct Arguments(BTreeMap<String, String>);

impl Arguments {
    fn parse(entry: &str) -> Result<Arguments, ArgumentError> {
        let mut pairs = BTreeMap::new();
        let mut rest = entry.trim();
        while !rest.is_empty() {
            let pair = rest.split_once('=').map(|(key, after)| (key.trim_end(), after.trim_start()));
            let (key, after) = pair.filter(|(key, _)| is_dns_label(key, "-_")).ok_or(ArgumentError::Syntax)?;
            let (value, after) =
                split_leading_value(after).ok_or_else(|| ArgumentError::Quoting { key: key.to_owned() })?;
            if pairs.insert(key.to_owned(), value).is_some() {
                return Err(ArgumentError::Duplicate { key: key.to_owned() });
            }
            rest = after.trim_start();
        }
        Ok(Arguments(pairs))
    }

    fn take(&mut self, key: &str) -> String {
        self.0.remove(key).unwrap_or_default()
    }

    fn take_or(&mut self, key: &str, default: &str) -> String {
        self.0.remove(key).filter(|value| !value.is_empty()).unwrap_or_else(|| default.to_owned())
    }

    fn take_bool(&mut self, key: &str, default: bool) -> Result<bool, ArgumentError> {
        match self.take(key).as_str() {
            "" => Ok(default),
            text => go::parse_bool(text).ok_or_else(|| ArgumentError::NotABoolean { key: key.to_owned() }),
        }
    }
}

/// The value at the start of `text`, and the text after it.
fn split_leading_value(text: &str) -> Option<(String, &str)> {
    if !text.starts_with('"') {
        let (value, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        return Some((value.to_owned(), rest));
    }
    let mut is_escaped = false;
    let (end, _) = text.char_indices().skip(1).find(|(_, c)| {
        let is_end = *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        is_end
    })?;
    Some((go::unquote(&text[..=end])?, &text[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_host_names_are_not_parsed_as_auto_join_providers() {
        for entry in ["10.0.0.1", "provider.example.com:8301", "myprovider=x", ""] {
            assert_eq!(Provider::parse(entry), None, "{entry}");
        }
    }

    #[test]
    fn provider_arguments_have_defaults_and_may_be_quoted() {
        let mdns = MdnsQuery { name: "_a._tcp.local.".to_owned(), timeout: MDNS_TIMEOUT_DEFAULT, v4: true, v6: false };
        assert_eq!(Provider::parse("service=_a._tcp provider = \"mdns\" v6=false"), Some(Ok(Provider::Mdns(mdns))));
        let pods = PodQuery {
            kubeconfig: "a\"b".to_owned(),
            namespace: "default".to_owned(),
            label_selector: "app=a, tier in (b)".to_owned(),
            field_selector: String::new(),
            host_network: false,
        };
        let entry = r#"provider=k8s kubeconfig="a\"b" label_selector="app=a, tier in (b)""#;
        assert_eq!(Provider::parse(entry), Some(Ok(Provider::Kubernetes(pods))));
    }

    #[test]
    fn an_error_contains_the_name_of_the_argument_but_not_its_value() {
        for (entry, expected) in [
            ("provider=aws secret_access_key=hunter2", "provider=aws is not supported"),
            ("provider=k8s token=hunter2", "unknown argument \"token\""),
            ("provider=k8s hunter2", "expected key=value"),
            ("provider=k8s namespace=../hunter2", "namespace must"),
            ("provider=k8s label_selector=\"hunter2", "label_selector is not quoted"),
            ("provider=k8s host_network=hunter2", "host_network must be true or false"),
            ("provider=mdns", "service is required"),
            ("provider=mdns service=a service=b", "service is given twice"),
            ("provider=mdns service=a timeout=2h", "timeout must be"),
            ("provider=mdns service=a v4=false v6=false", "both false"),
        ] {
            let error = Provider::parse(entry).unwrap().unwrap_err();
            assert!(error.to_string().contains(expected) && !error.to_string().contains("hunter2"), "{entry}: {error}");
        }
    }
}
