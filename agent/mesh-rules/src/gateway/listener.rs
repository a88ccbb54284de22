//! The compiled listeners of an ingress or API gateway, and how they route a request.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::ValidationError;
use crate::proxy_policy::TlsParameters;
use crate::routing::{
    PrefixMapping, RequestHead, RequestMatch, Rewrite, RoutePolicy, TextMatch, UpstreamSettings, host_name,
};

/// One port of a gateway.
pub struct Listener {
    /// The TCP port.
    pub port: u16,
    /// How TLS is terminated; `None` for plaintext.
    pub tls: Option<ListenerTls>,
    /// The routes from the listener to services.
    pub routes: Routes,
}

/// Why a listener stays closed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum ListenerError {
    /// A listener of an ingress gateway cannot be served.
    #[error("Listeners[{index}] stays closed: {cause}")]
    Ingress { index: usize, cause: ValidationError },
    /// A listener of an API gateway cannot be served.
    #[error("listener {name:?} stays closed: {cause}")]
    Api { name: String, cause: ValidationError },
}

/// The TLS settings of a listener.
#[derive(Clone, PartialEq, Eq)]
pub struct ListenerTls {
    /// The allowed versions and cipher suites.
    pub parameters: TlsParameters,
    /// The certificates. A client gets the first certificate that is valid for the requested server name, or else the
    /// first in the list.
    pub certificates: Vec<Certificate>,
}

/// The source of a listener's certificate.
#[derive(Clone, PartialEq, Eq)]
pub enum Certificate {
    /// The gateway's leaf certificate from the mesh CA.
    Mesh,
    /// An `inline-certificate` entry.
    Inline {
        /// The certificate and its intermediates, as PEM.
        chain: String,
        /// The private key, as PEM.
        key: String,
    },
    /// A `file-system-certificate` entry.
    Files {
        /// The path of the certificate and its intermediates.
        chain: String,
        /// The path of the private key.
        key: String,
    },
}

/// The routes of a listener.
pub enum Routes {
    /// Every connection goes to one service.
    Tcp(Box<Backend>),
    /// Each request is routed by its host name and then by the rules for that host.
    Http(VirtualHosts),
}

/// A service to which a gateway forwards traffic.
#[derive(Clone, Debug, Default)]
pub struct Backend {
    /// The service name.
    pub service: String,
    /// The connection limits, request limits and passive health check for the service.
    pub settings: UpstreamSettings,
    /// The rewrite, header changes, timeouts and retries.
    pub policy: RoutePolicy,
    /// Whether the gateway's entry selects this service through the wildcard `*`, rather than by name. Most such
    /// services never receive a request, so the gateway does not start their upstream clients in advance.
    pub from_wildcard: bool,
    pub(super) weight: u32,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Rule {
    pub conditions: RequestMatch,
    pub backends: Vec<Backend>,
}

/// The rules of an HTTP listener by host pattern: `a.b`, `*.b`, `a.*` or `*`.
#[derive(Default)]
pub struct VirtualHosts(BTreeMap<String, Vec<Rule>>);

impl Routes {
    /// Every backend. A service can appear more than once.
    #[must_use]
    pub fn backends(&self) -> Vec<&Backend> {
        match self {
            Routes::Tcp(backend) => vec![backend],
            Routes::Http(hosts) => hosts.0.values().flatten().flat_map(|rule| &rule.backends).collect(),
        }
    }
}

impl VirtualHosts {
    /// Adds a rule for a host pattern. A host's rules are sorted with the most specific first. Equally specific rules
    /// stay in the order in which they were added.
    pub(super) fn add(&mut self, pattern: &str, rule: Rule) {
        let rules = self.0.entry(host_name(pattern)).or_default();
        rules.insert(rules.partition_point(|earlier| earlier.precedence_rank() <= rule.precedence_rank()), rule);
    }

    /// Selects the backend of a request, and returns it with the new path if the route rewrites the path. `random`
    /// selects among weighted backends.
    #[must_use]
    pub fn route(&self, request: &dyn RequestHead, random: u64) -> Option<(&Backend, Option<Rewrite>)> {
        let rules = self.rules_for_host(&host_name(&request.header("host").unwrap_or_default()))?;
        let rule = rules.iter().find(|rule| rule.conditions.matches(request))?;
        let backend = rule.pick_backend_by_weight(random)?;
        match &backend.policy.prefix_rewrite {
            Some(replacement) => Some((backend, Some(rule.rewrite(request.path(), replacement)?))),
            None => Some((backend, None)),
        }
    }

    /// Returns the rules of the most specific pattern that matches `host`. A request never falls through to the rules
    /// of another pattern.
    fn rules_for_host(&self, host: &str) -> Option<&Vec<Rule>> {
        let suffixes = host.match_indices('.').map(|(dot, _)| format!("*{}", &host[dot..]));
        let prefixes = host.rmatch_indices('.').map(|(dot, _)| format!("{}*", &host[..=dot]));
        let by_wildcard = || suffixes.chain(prefixes).find_map(|pattern| self.0.get(&pattern));
        self.0.get(host).or_else(|| (host.len() <= HOST_BYTES_MAX).then(by_wildcard)?).or_else(|| self.0.get("*"))
    }
}

/// The maximum length of a DNS name, in bytes.
const HOST_BYTES_MAX: usize = 253;

impl Rule {
    /// Returns the rule's rank by the precedence rules of the Kubernetes Gateway API. The lowest rank wins.
    fn precedence_rank(&self) -> Reverse<(u8, usize, bool, usize, usize)> {
        let RequestMatch { path, methods, headers, query, .. } = &self.conditions;
        let (kind, length) = match path {
            Some(TextMatch::Exact(path)) => (3, path.len()),
            Some(TextMatch::Prefix(path)) if path != "/" => (2, path.len()),
            Some(TextMatch::Regex(_)) => (1, 0),
            _ => (0, 0),
        };
        Reverse((kind, length, !methods.is_empty(), headers.len(), query.len()))
    }

    fn pick_backend_by_weight(&self, random: u64) -> Option<&Backend> {
        let weight = |backend: &Backend| u64::from(backend.weight.max(1));
        let mut remaining = random.checked_rem(self.backends.iter().map(weight).sum())?;
        self.backends.iter().find(|backend| {
            let is_selected = remaining < weight(backend);
            remaining = remaining.saturating_sub(weight(backend));
            is_selected
        })
    }

    /// Replaces the matched prefix of a path. The result can contain a `.` or `..` segment, for example if the prefix
    /// `/api` of `/api../x` is replaced with `/`. The proxy rejects such a result.
    fn rewrite(&self, path: &str, replacement: &str) -> Option<Rewrite> {
        let prefix = match &self.conditions.path {
            Some(TextMatch::Exact(_) | TextMatch::Regex(_)) => {
                return Some(Rewrite { path: replacement.to_owned(), prefixes: None });
            }
            Some(TextMatch::Prefix(prefix)) => prefix.trim_end_matches('/'),
            _ => "",
        };
        let rest = path.get(prefix.len()..)?;
        let start = if rest.starts_with('/') { replacement.trim_end_matches('/') } else { replacement };
        Some(Rewrite { path: format!("{start}{rest}"), prefixes: Some(PrefixMapping::new(prefix, replacement)) })
    }
}
