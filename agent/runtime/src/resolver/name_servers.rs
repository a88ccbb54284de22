//! Queries the name servers of `/etc/resolv.conf`, with its search domains and options.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use hickory_resolver::system_conf::parse_resolv_conf;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::interfaces::{self, Interface};
use crate::isolated;
use crate::task::SpawnBoxed;

const PATH: &str = "/etc/resolv.conf";

/// As in the C libraries, further name servers are ignored.
const SERVERS_MAX: usize = 3;

/// How long a name server is asked alone. The first one often knows private names that the others deny.
const NEXT_SERVER_DELAY: Duration = Duration::from_secs(1);

/// An SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRecord {
    /// The host name, with its final dot.
    pub target: String,
    /// The port.
    pub port: u16,
    /// Lower values are preferred.
    pub priority: u16,
    /// The share among records of the same priority.
    pub weight: u16,
}

pub(super) fn timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the name server did not respond")
}

pub(super) async fn addresses(name: &str) -> io::Result<Vec<IpAddr>> {
    Configuration::read().await?.addresses(name).await
}

pub(super) async fn service_records(name: &str) -> io::Result<Vec<ServiceRecord>> {
    let query = |resolver: TokioResolver, name| async move { resolver.srv_lookup(name).await };
    let found = Configuration::read().await?.search(name, query).await?;
    let records = found.answers().iter().filter_map(|record| match &record.data {
        RData::SRV(it) => Some(ServiceRecord {
            target: it.target.to_ascii(),
            port: it.port,
            priority: it.priority,
            weight: it.weight,
        }),
        _ => None,
    });
    Ok(records.collect())
}

/// The content of `resolv.conf`.
struct Configuration {
    servers: Vec<NameServerConfig>,
    search_domains: Vec<Name>,
    options: ResolverOpts,
}

impl Configuration {
    async fn read() -> io::Result<Configuration> {
        isolated::run(Path::new(PATH), || Configuration::parse(&std::fs::read(PATH).unwrap_or_default())).await?
    }

    fn parse(bytes: &[u8]) -> io::Result<Configuration> {
        let text = String::from_utf8_lossy(bytes);
        // A file without a name server stands for the one on this host.
        let parsed =
            parse_resolv_conf(&*text).or_else(|_| parse_resolv_conf(format!("{text}\nnameserver 127.0.0.1\n")));
        let (config, mut options) =
            parsed.map_err(|error| io::Error::other(format!("could not read {PATH}: {error}")))?;
        options.cache_size = 0;
        options.use_hosts_file = ResolveHosts::Never;
        options.ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        let mut servers: Vec<NameServerConfig> = config.name_servers().iter().take(SERVERS_MAX).cloned().collect();
        for server in &mut servers {
            let source = source_for_scoped_address(&text, server.ip);
            server.connections.iter_mut().for_each(|connection| connection.bind_addr = source);
        }
        let search_domains = match config.search() {
            [] => config.domain().into_iter().cloned().collect(),
            listed => listed.to_vec(),
        };
        Ok(Configuration { servers, search_domains, options })
    }

    async fn addresses(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let query = |resolver: TokioResolver, name: Name| async move {
            // Some servers never respond to an AAAA query, whose timeout would outlast a check's.
            let only_ipv4 = async {
                sleep(NEXT_SERVER_DELAY).await;
                resolver.lookup(name.clone(), RecordType::A).await
            };
            tokio::select! {
                biased;
                both = resolver.lookup_ip(name.clone()) => Ok(both?.iter().collect()),
                Ok(found) = only_ipv4 => Ok(found.answers().iter().filter_map(|record| record.data.ip_addr()).collect()),
            }
        };
        self.search(name, query).await
    }

    /// Tries `name` itself and below each search domain. hickory would do that too, but would ask only one server, and
    /// would take a failure for one of the names as its absence.
    async fn search<T: Send + 'static, F: Future<Output = Result<T, NetError>> + Send + 'static>(
        &self,
        name: &str,
        query: impl Fn(TokioResolver, Name) -> F,
    ) -> io::Result<T> {
        let mut name = Name::from_ascii(name).ok().filter(|name| name.num_labels() > 0).ok_or_else(not_found_error)?;
        let domains = self.search_domains.iter().filter(|_| !name.is_fqdn());
        let mut candidates: Vec<Name> = domains.filter_map(|domain| name.clone().append_domain(domain).ok()).collect();
        let place = if usize::from(name.num_labels()) > self.options.ndots { 0 } else { candidates.len() };
        name.set_fqdn(true);
        candidates.insert(place, name);
        let mut failure = not_found_error();
        for candidate in candidates {
            match self.ask_in_order(candidate, &query).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) if error.kind() != io::ErrorKind::TimedOut => failure = error,
                ended => return ended,
            }
        }
        Err(failure)
    }

    /// Returns the first answer, which may be that the name does not exist. The next server is asked when one fails or
    /// is slow.
    async fn ask_in_order<T: Send + 'static, F: Future<Output = Result<T, NetError>> + Send + 'static>(
        &self,
        name: Name,
        query: impl Fn(TokioResolver, Name) -> F,
    ) -> io::Result<T> {
        let mut servers = self.servers.iter();
        let mut queries = JoinSet::new();
        let mut failure = timeout_error();
        loop {
            if let Some(server) = servers.next() {
                let config = ResolverConfig::from_parts(None, Vec::new(), vec![server.clone()]);
                let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
                let resolver = builder.with_options(self.options.clone()).build().map_err(io::Error::other)?;
                queries.spawn_boxed(query(resolver, name.clone()));
            }
            let ended = tokio::select! {
                biased;
                ended = queries.join_next() => ended,
                () = sleep(NEXT_SERVER_DELAY), if servers.len() > 0 => continue,
            };
            let Some(ended) = ended else { return Err(failure) };
            match ended? {
                Ok(answer) => return Ok(answer),
                Err(error) if error.is_no_records_found() => return Err(not_found_error()),
                Err(NetError::Timeout) => {}
                Err(error) => failure = io::Error::other(format!("the name server failed: {error}")),
            }
        }
    }
}

/// hickory drops the interface of a server such as `fe80::1%eth0`. A source address on that interface selects it too.
fn source_for_scoped_address(text: &str, server: IpAddr) -> Option<SocketAddr> {
    let mut scoped = text.split_whitespace().filter_map(|word| word.split_once('%'));
    let (_, zone) = scoped.find(|(address, _)| address.parse() == Ok(server))?;
    let is_link_local = |own: &Interface| matches!(own.address, IpAddr::V6(address) if address.is_unicast_link_local());
    let sources = interfaces::all().into_iter().filter(is_link_local);
    let mut sources = sources.filter_map(|own| super::parse_literal(&format!("{}%{}", own.address, own.name), 0));
    let scope_of = |address: &SocketAddr| match address {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(address) => address.scope_id(),
    };
    let scope = scope_of(&super::parse_literal(&format!("{server}%{zone}"), 0)?);
    sources.find(|source| scope_of(source) == scope)
}

fn not_found_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "no such host")
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::Record;
    use tokio::net::UdpSocket;

    use super::*;

    async fn bind_server() -> (UdpSocket, NameServerConfig) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut config = NameServerConfig::udp(socket.local_addr().unwrap().ip());
        config.connections[0].port = socket.local_addr().unwrap().port();
        (socket, config)
    }

    /// Starts a name server that knows one name, and fails its AAAA query.
    async fn server_with(known: &'static str) -> NameServerConfig {
        let (socket, config) = bind_server().await;
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let mut message = Message::from_vec(&buffer[..length]).unwrap().into_response();
                let name = message.queries[0].name().clone();
                match (name == Name::from_ascii(known).unwrap(), message.queries[0].query_type()) {
                    (true, RecordType::A) => {
                        message.add_answer(Record::from_rdata(name, 0, RData::from(IpAddr::from([10, 0, 0, 7]))));
                    }
                    (true, _) if known.starts_with("silent.") => continue,
                    (true, _) => message.metadata.response_code = ResponseCode::ServFail,
                    (false, _) => message.metadata.response_code = ResponseCode::NXDomain,
                }
                socket.send_to(&message.to_vec().unwrap(), client).await.unwrap();
            }
        });
        config
    }

    async fn look_up(servers: Vec<NameServerConfig>, name: &str) -> Result<Vec<IpAddr>, io::ErrorKind> {
        let configuration = Configuration { servers, ..Configuration::parse(b"search shop.test").unwrap() };
        configuration.addresses(name).await.map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn a_dotted_name_is_found_below_a_search_domain_although_its_aaaa_query_fails() {
        let server = server_with("plc_7.hall.shop.test.").await;
        assert_eq!(look_up(vec![server.clone()], "PLC_7.hall").await, Ok(vec![IpAddr::from([10, 0, 0, 7])]));
        assert_eq!(look_up(vec![server], "plc8.hall").await, Err(io::ErrorKind::NotFound));
    }

    #[tokio::test]
    async fn an_unanswered_aaaa_query_is_not_awaited() {
        let servers = vec![server_with("silent.shop.test.").await];
        let mut configuration = Configuration { servers, ..Configuration::parse(b"").unwrap() };
        configuration.options.timeout = Duration::from_hours(1);
        let found = tokio::time::timeout(Duration::from_secs(30), configuration.addresses("silent.shop.test")).await;
        assert_eq!(found.unwrap().unwrap(), [IpAddr::from([10, 0, 0, 7])]);
    }

    #[tokio::test]
    async fn the_second_server_answers_only_if_the_first_is_silent() {
        let (_socket, silent) = bind_server().await;
        let private = server_with("till.shop.test.").await;
        let public = server_with("www.example.test.").await;
        assert!(look_up(vec![private.clone(), public], "till").await.is_ok());
        assert!(look_up(vec![silent, private], "till").await.is_ok());
    }
}
