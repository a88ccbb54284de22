//! Determines what a check or proxy would make the agent do, such as run a command or connect to a port. Authorizes
//! those actions with the node's [`crate::origin::OriginPolicy`].

use std::net::IpAddr;
use std::sync::Arc;

use agent_compat::host_port::split_host_port;
use agent_core::state::tables::Service;
use agent_mesh_rules::routing::ExposedPath;
use serde::Deserialize;
use serde_json::Value;

use super::sidecar::PROXY_SERVICE_KIND;
use super::view::{LocalCheck, LocalView};
use crate::health::spec::{CheckKind, CheckSpec};
use crate::origin::{ApiAccessLevel, CheckRunPermissions, DefinitionAuthor, Denial, Origin, PrivilegedAction};
use crate::secret::{reference, url_origin};

/// An address that a proxy forwards to or listens on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct ProxyAddress {
    #[serde(rename = "LocalServiceAddress", alias = "LocalBindAddress")]
    host: String,
    #[serde(rename = "LocalServicePort", alias = "LocalBindPort")]
    port: i64,
}

impl ProxyAddress {
    fn port(&self) -> Option<u16> {
        u16::try_from(self.port).ok().filter(|port| *port > 0)
    }

    /// Returns the IP address in `host`. Returns `None` for a loopback or unspecified address. Also returns `None` for
    /// a host name, because the name may resolve to a loopback address.
    fn non_loopback_ip(&self) -> Option<IpAddr> {
        let address = self.host.parse::<IpAddr>().ok()?.to_canonical();
        (!address.is_loopback() && !address.is_unspecified()).then_some(address)
    }

    /// Whether connections to `self` and to `other` may reach the same socket.
    fn may_reach_same_socket(&self, other: &ProxyAddress) -> bool {
        let is_name = |address: &ProxyAddress| !address.host.is_empty() && address.host.parse::<IpAddr>().is_err();
        self.port == other.port
            && (is_name(self) || is_name(other) || self.non_loopback_ip() == other.non_loopback_ip())
    }
}

/// The address of the service behind a proxy, and the addresses of the proxy's upstream listeners. A direct connection
/// to any of them bypasses intentions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct ProxyAddresses {
    #[serde(rename = "DestinationServiceName")]
    service: String,
    #[serde(flatten)]
    target: ProxyAddress,
    #[serde(rename = "Upstreams")]
    upstreams: Vec<ProxyAddress>,
    #[serde(skip)]
    origin: Origin,
}

impl ProxyAddresses {
    /// Returns the addresses of a proxy service; `None` if the service is not a proxy.
    pub(super) fn from_service(service: &Service, origin: Origin) -> Option<ProxyAddresses> {
        let read = (service.kind == PROXY_SERVICE_KIND)
            .then(|| serde_json::from_str(&service.proxy_json).unwrap_or_default())?;
        Some(ProxyAddresses { origin, ..read })
    }

    fn all(&self) -> impl Iterator<Item = &ProxyAddress> {
        self.upstreams.iter().chain([&self.target])
    }

    /// Whether this proxy forwards to an address of the proxy `other`, and the two proxies belong to different
    /// services.
    fn targets_other_proxy(&self, other: &ProxyAddresses) -> bool {
        !self.service.eq_ignore_ascii_case(&other.service)
            && other.all().any(|address| address.may_reach_same_socket(&self.target))
    }
}

impl LocalView {
    /// Authorizes a check of `service`, and returns the restrictions that apply when the check runs.
    ///
    /// # Errors
    /// The check would cause a privileged action that the policy does not permit for the check's origin. The error
    /// names the first such action.
    pub fn authorize_check(&self, spec: &CheckSpec, service: Option<&Service>) -> Result<CheckRunPermissions, Denial> {
        let policy = &self.policy;
        let name = service.map_or("", |service| &service.name);
        let author = DefinitionAuthor { origin: spec.origin, service: name };
        let withholds_certificate = !policy.allows(author, PrivilegedAction::PresentCertificate);
        let mut permit = CheckRunPermissions { withholds_certificate, ..CheckRunPermissions::default() };
        match &spec.kind {
            CheckKind::Http { url: _, method: _, header: _, body: _, disable_redirects: _, tls: _ } => {
                permit.api = match [PrivilegedAction::UseDefaultToken, PrivilegedAction::CallApi].map(|effect| policy.allows(author, effect)) {
                    [true, _] => ApiAccessLevel::Full,
                    [false, true] => ApiAccessLevel::OwnToken,
                    [false, false] => ApiAccessLevel::StatusOnly,
                };
                // The hub's checks may connect to the ports of any proxy, because a hub also monitors the services that
                // the site has defined.
                if spec.origin != Origin::Hub {
                    let proxied = service.and_then(|service| self.proxies.get(&service.id));
                    let service = proxied.map_or(name, |target| &target.service);
                    permit.closed_ports = self.forbidden_proxy_ports(DefinitionAuthor { service, ..author }).collect();
                }
            }
            CheckKind::Plugin { plugin, config: _ } => {
                policy.authorize(author, PrivilegedAction::UsePlugin(plugin))?;
                policy.authorize_tls_files(author, plugin, spec.plugin_tls.as_deref())?;
                permit.closed_ports = self.forbidden_api_ports(author).collect();
            }
            CheckKind::Script { args: _ } | CheckKind::Docker { container: _, args: _ } => {
                policy.authorize(author, PrivilegedAction::RunCommand)?;
            }
            // These network checks need no permission: they send no data chosen by the definition's author, and reveal
            // only whether the address responds.
            CheckKind::Tcp { address: _, use_tls: _, tls: _ }
            | CheckKind::Udp { address: _ }
            | CheckKind::Grpc { target: _, use_tls: _, tls: _ }
            | CheckKind::H2ping { address: _, use_tls: _, tls: _ }
            // Alias checks need no permission here. The `alias_checks` module decides whether an alias check may copy
            // the output of its target.
            | CheckKind::Alias { node: _, service: _ }
            | CheckKind::Ttl { ttl_ms: _ }
            | CheckKind::Fixed => {}
        }
        let names = reference::referenced_secret_names(&spec.kind);
        if names.len() > reference::REFERENCES_MAX {
            return Err(Denial::TooManyReferences);
        }
        for name in names {
            policy.authorize(author, PrivilegedAction::ReadSecret(&name))?;
            permit.secrets.extend(policy.secrets.get(&name).map(|secret| (name, secret.path.clone())));
        }
        Ok(permit)
    }

    /// Returns the definition of a registered check, with the restrictions that apply to its next run.
    ///
    /// # Errors
    /// The policy does not permit the check to run.
    pub fn authorized_check_spec(&self, LocalCheck { spec, .. }: &LocalCheck) -> Result<Arc<CheckSpec>, Denial> {
        let permit = self.authorize_check(spec, self.services.get(&spec.service_id).map(|local| &local.service))?;
        Ok(if permit == spec.permit {
            Arc::clone(spec)
        } else {
            Arc::new(CheckSpec { permit, ..CheckSpec::clone(spec) })
        })
    }

    /// Authorizes the registration of a check of `service`.
    ///
    /// # Errors
    /// Fails if [`LocalView::authorize_check`] fails. Also fails if the policy forbids the port in the check's URL,
    /// because every run of the check would then fail.
    pub(super) fn authorize_new_check(&self, spec: &CheckSpec, service: Option<&Service>) -> Result<(), Denial> {
        let closed = self.authorize_check(spec, service)?.closed_ports;
        self.local_port_of_http_check(spec)
            .filter(|port| closed.contains(port))
            .map_or(Ok(()), |port| Err(Denial::ProxiedPort(port)))
    }

    /// Returns the port of an HTTP check whose URL points to this host.
    fn local_port_of_http_check(&self, spec: &CheckSpec) -> Option<u16> {
        let CheckKind::Http { url, .. } = &spec.kind else { return None };
        let origin = url_origin(url).to_ascii_lowercase();
        let (scheme, authority) = origin.split_once("://")?;
        let (host, port) = match split_host_port(authority) {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, if scheme == "https" { 443 } else { 80 }),
        };
        let is_own = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified() || self.policy.own_address == Some(ip);
        (host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(is_own)).then_some(port)
    }

    /// Authorizes the registration of a service. The service's checks are authorized separately.
    ///
    /// # Errors
    /// Fails if the service is a proxy that does one of the following without permission:
    ///
    /// - It forwards to the agent's API.
    /// - It exposes a port.
    /// - It uses a port of another service. A port belongs to the first service that registers a proxy or HTTP check
    ///   for it.
    pub fn authorize_service(&self, service: &Service, origin: Origin) -> Result<(), Denial> {
        let Some(proxy) = ProxyAddresses::from_service(service, origin).filter(|_| self.policy.runs_proxies) else {
            return Ok(());
        };
        let is_new = self
            .proxies
            .get(&service.id)
            .is_none_or(|known| (&known.service, &known.target) != (&proxy.service, &proxy.target));
        self.authorize_proxy_forwarding(&service.id, &proxy, is_new)?;
        let author = DefinitionAuthor { origin, service: &proxy.service };
        let document: Value = serde_json::from_str(&service.proxy_json).unwrap_or_default();
        let exposed = ExposedPath::read_all(&document["Expose"]).into_iter().map(|path| path.local_port);
        for port in exposed.filter(|port| proxy.target.port() != Some(*port)) {
            self.policy.authorize(author, PrivilegedAction::ExposePort(port))?;
        }
        self.find_port_used_by_http_check(&service.id, &proxy).map_or(Ok(()), |port| Err(Denial::CheckedPort(port)))
    }

    /// Checks whether registering `proxy` would break an existing HTTP check, and returns the port of that check if so.
    ///
    /// A check must not connect to the proxy ports of another service. So if the new proxy uses a port that a check
    /// already connects to, the check would no longer be allowed to run. No conflict is reported if the operator
    /// defined the proxy, or if the port is in `shared_ports`.
    fn find_port_used_by_http_check(&self, id: &str, proxy: &ProxyAddresses) -> Option<u16> {
        let author = DefinitionAuthor { origin: proxy.origin, service: &proxy.service };
        let mut after = self.clone();
        after.proxies.insert(id.to_owned(), proxy.clone());
        let is_taken = |spec: &CheckSpec, port: u16| {
            proxy.all().any(|address| address.port() == Some(port))
                && !self.policy.allows(author, PrivilegedAction::BypassProxy(port))
                && after.is_port_forbidden_for_check(spec, port)
                && !self.is_port_forbidden_for_check(spec, port)
        };
        self.checks
            .values()
            .find_map(|check| self.local_port_of_http_check(&check.spec).filter(|port| is_taken(&check.spec, *port)))
    }

    fn is_port_forbidden_for_check(&self, spec: &CheckSpec, port: u16) -> bool {
        let service = self.services.get(&spec.service_id).map(|local| &local.service);
        self.authorize_check(spec, service).is_ok_and(|permit| permit.closed_ports.contains(&port))
    }

    /// Authorizes the registered proxy `id` to forward connections to its target address.
    ///
    /// # Errors
    /// Fails if the target is the agent's API, or if an operator-defined proxy of another service uses the same
    /// address. The policy can permit either case.
    pub fn authorize_proxy_target(&self, id: &str) -> Result<(), Denial> {
        self.proxies.get(id).map_or(Ok(()), |proxy| self.authorize_proxy_forwarding(id, proxy, false))
    }

    fn authorize_proxy_forwarding(&self, id: &str, proxy: &ProxyAddresses, is_new: bool) -> Result<(), Denial> {
        let Some(port) = proxy.target.port() else { return Ok(()) };
        let author = DefinitionAuthor { origin: proxy.origin, service: &proxy.service };
        if self.policy.api_ports.contains(&port) {
            self.policy.authorize(author, PrivilegedAction::ConnectToApi(port))?;
        }
        let Err(denial) = self.policy.authorize(author, PrivilegedAction::BypassProxy(port)) else { return Ok(()) };
        let has_precedence =
            |other: &ProxyAddresses| is_new || matches!(other.origin, Origin::File | Origin::Administrator);
        match self
            .proxies
            .iter()
            .any(|(known, other)| known != id && has_precedence(other) && proxy.targets_other_proxy(other))
        {
            true => Err(denial),
            false => Ok(()),
        }
    }

    /// Whether `port` on this host is forbidden to a gateway or tunnel that wants to reach `service`.
    ///
    /// Gateways and tunnels look up a service's address in the catalog, which does not record who registered it. The
    /// address could point at the agent's API or at the proxy of another service, so it must be checked.
    pub fn is_forbidden_gateway_target(&self, service: &str, port: u16) -> bool {
        // There is no `Origin` for an address from the catalog. Use `Origin::Container`, which is just as untrusted.
        let author = DefinitionAuthor { origin: Origin::Container, service };
        self.forbidden_api_ports(author).chain(self.forbidden_proxy_ports(author)).any(|closed| closed == port)
    }

    fn forbidden_api_ports(&self, author: DefinitionAuthor<'_>) -> impl Iterator<Item = u16> {
        self.policy
            .api_ports
            .iter()
            .copied()
            .filter(move |port| !self.policy.allows(author, PrivilegedAction::ConnectToApi(*port)))
    }

    /// Returns the loopback ports that `author` must not connect to because they belong to the proxies of other
    /// services.
    fn forbidden_proxy_ports(&self, author: DefinitionAuthor<'_>) -> impl Iterator<Item = u16> {
        let local_port = |address: &ProxyAddress| address.port().filter(|_| address.non_loopback_ip().is_none());
        let is_own = move |proxy: &ProxyAddresses| proxy.service.eq_ignore_ascii_case(author.service);
        let own = self.proxies.iter().filter(|(id, proxy)| is_own(proxy) && self.authorize_proxy_target(id).is_ok());
        let own: Vec<u16> = own.filter_map(|(_, proxy)| local_port(&proxy.target)).collect();
        let others = self.proxies.values().filter(move |proxy| !is_own(proxy)).flat_map(ProxyAddresses::all);
        others.filter_map(local_port).filter(move |port| {
            !own.contains(port) && !self.policy.allows(author, PrivilegedAction::BypassProxy(*port))
        })
    }
}
