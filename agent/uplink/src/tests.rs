//! Tests WAN connections over real loopback sockets.

use std::net::SocketAddr;
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_runtime::env::{Env, Stream};
use agent_tls::WanTls;
use agent_tls::test_files::Files;
use agent_wan_rules::dialing::Knock;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::config::STREAM_WINDOW;
use crate::quic::PACKET_BATCHING_CONNECTIONS_MAX;
use crate::*;

const TRANSPORTS: [Transport; 2] = [Transport::Quic, Transport::Tcp];
const ANY_PORT: &str = "127.0.0.1:0";

/// How long a test waits to confirm that an event does not happen.
const QUIET_PERIOD: Duration = Duration::from_millis(200);

fn new_wan_tls() -> WanTls {
    let files = Files::new();
    let leaf = files.issue("server.dc1.consul");
    WanTls::from_pem(&leaf.certificate, &leaf.key, &files.ca.certificate).unwrap()
}

fn start_endpoint(allowed: &[Cidr]) -> QuicEndpoint {
    QuicEndpoint::listen(&Env::real(), ANY_PORT.parse().unwrap(), allowed, &new_wan_tls(), &[7; 32]).unwrap()
}

/// Starts a hub endpoint that listens on the same port number for UDP and TCP.
async fn start_hub(allowed: &[Cidr]) -> (QuicEndpoint, SocketAddr) {
    loop {
        let mut hub = start_endpoint(allowed);
        let address = hub.local_address().unwrap();
        if hub.listen_tcp(address).await.is_ok() {
            return (hub, address);
        }
    }
}

fn dial_options_preferring(prefer: Transport) -> DialOptions {
    DialOptions { prefer, ..DialOptions::default() }
}

async fn accept(hub: &QuicEndpoint) -> Uplink {
    loop {
        if let Ok(uplink) = hub.next().await.unwrap().accept().await {
            return uplink;
        }
    }
}

/// Opens a connection, and returns the site's end and the hub's end.
async fn connect(hub: &QuicEndpoint, address: impl ToString, options: &DialOptions) -> (Uplink, Uplink) {
    let dialer = start_endpoint(&[]).dialer();
    tokio::join!(async { dialer.dial_hub(&address.to_string(), options).await.unwrap() }, accept(hub))
}

async fn connected_pair(transport: Transport) -> (Uplink, Uplink) {
    let (hub, address) = start_hub(&[]).await;
    let (site, hub) = connect(&hub, address, &dial_options_preferring(transport)).await;
    assert_eq!((site.transport(), hub.transport()), (transport, transport));
    (site, hub)
}

/// Sends a request, half-closes the stream, and expects the same bytes in response.
async fn echo(client: &Uplink, server: &Uplink, bytes: usize) {
    let sent: Vec<u8> = (0..=250).cycle().take(bytes).collect();
    let request = async {
        let mut stream = client.open_stream().await.unwrap();
        let mut received = Vec::new();
        stream.write_all(&sent).await.unwrap();
        stream.shutdown().await.unwrap();
        stream.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);
    };
    let response = async {
        let mut stream = server.accept_stream().await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        stream.write_all(&received).await.unwrap();
    };
    tokio::join!(request, response);
}

/// Starts a proxy that expects one request for `hub.invalid:443`, responds, and forwards the connection to `to`.
async fn start_proxy(response: String, to: SocketAddr) -> (DialOptions, JoinHandle<()>) {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let proxy = ProxySettings::new(&format!("http://me:p%40ss@{}", listener.local_addr().unwrap()), "");
    let task = tokio::spawn(async move {
        let expected = "CONNECT hub.invalid:443 HTTP/1.1\r\nHost: hub.invalid:443\r\n\
                        Proxy-Authorization: Basic bWU6cEBzcw==\r\n\r\n";
        let mut client = listener.accept().await.unwrap().0;
        let mut buffer = [0; 1024];
        client.read_exact(&mut buffer[..expected.len()]).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&buffer[..expected.len()]), expected);
        client.write_all(response.as_bytes()).await.unwrap();
        if let Ok(length @ 1..) = client.peek(&mut buffer).await {
            assert!(String::from_utf8_lossy(&buffer[..length]).contains("hub.invalid"), "SNI is missing");
            let _ = copy_bidirectional(&mut client, &mut TcpStream::connect(to).await.unwrap()).await;
        }
    });
    (DialOptions { proxy, ..dial_options_preferring(Transport::Tcp) }, task)
}

async fn dial_server(dialer: &Dialer, to: SocketAddr, prefer: Transport) -> Result<Uplink, DialError> {
    dialer.dial(to, &dial_options_preferring(prefer)).await
}

#[tokio::test]
async fn one_port_accepts_both_sites_and_wan_pool_members() {
    let (hub, address) = start_hub(&[]).await;
    let dialer = start_endpoint(&[]).dialer();
    for transport in TRANSPORTS {
        let (member, accepted) = tokio::join!(dial_server(&dialer, address, transport), accept(&hub));
        assert!(!member.unwrap().is_site_to_hub() && !accepted.is_site_to_hub());
        assert_eq!(accepted.transport(), transport);
        let (site, accepted) = connect(&hub, address, &dial_options_preferring(transport)).await;
        assert!(site.is_site_to_hub() && accepted.is_site_to_hub());
    }
}

#[tokio::test]
async fn packet_batching_is_turned_off_once_a_hub_has_many_connections() {
    let (hub, address) = start_hub(&[]).await;
    let dialer = start_endpoint(&[]).dialer();
    let mut open = Vec::new();
    for _ in 0..=PACKET_BATCHING_CONNECTIONS_MAX {
        let (dialed, accepted) = tokio::join!(dial_server(&dialer, address, Transport::Quic), accept(&hub));
        open.push((dialed.unwrap(), accepted));
    }
    let (dialed, accepted) = open.last().unwrap();
    echo(dialed, accepted, 100_000).await;

    let sent = accepted.shared.connection.stats().udp_tx;
    assert!(sent.bytes > 100_000 && sent.ios == sent.datagrams, "{sent:?}");
}

#[tokio::test]
async fn the_connectivity_check_succeeds_over_udp_and_tcp() {
    for transport in TRANSPORTS {
        let (site, _hub) = connected_pair(transport).await;
        assert_eq!(site.check_connectivity().await, Ok(()));
    }
}

#[tokio::test]
async fn both_transports_present_the_renewed_certificate() {
    let (mut hub, address) = start_hub(&[]).await;
    let renewed = new_wan_tls();
    hub.replace_certificate(&renewed).unwrap();
    for transport in TRANSPORTS {
        let (site, accepted) = connect(&hub, address, &dial_options_preferring(transport)).await;
        assert_eq!((site.chain.last(), accepted.chain.len()), (Some(&renewed.authority), 2));
    }
}

#[tokio::test]
async fn either_side_can_send_more_data_than_the_flow_control_window() {
    for transport in TRANSPORTS {
        let (site, hub) = connected_pair(transport).await;
        tokio::join!(echo(&site, &hub, 1 << 20), echo(&hub, &site, 1 << 20));
        assert!(transport == Transport::Quic || site.traffic_counters().packets_lost == 0);
    }
}

/// Opens a tunnel, and puts `bytes` into its send buffer.
async fn send_on_new_tunnel(uplink: &Uplink, bytes: usize) -> Box<dyn Stream> {
    let (mut stream, class) = uplink.open_stream_with_class().await.unwrap();
    class.mark_as_tunnel();
    stream.write_all(&vec![0; bytes]).await.unwrap();
    stream
}

/// Returns a site, a hub that accepts a backlog on `tunnels` of the site's tunnels, and streams that must stay open.
async fn pair_for_backlog(transport: Transport, tunnels: usize) -> (Uplink, Uplink, Vec<Box<dyn Stream>>) {
    let (site, hub) = connected_pair(transport).await;
    let mut streams = Vec::new();
    hub.set_stream_limit(2 * tunnels as u32);
    // A backlog needs a large receive window at the hub. Each open tunnel enlarges that window, so the hub opens 64
    // empty tunnels. The site must raise its stream limit to accept them. The round trip afterward ensures that the
    // site has learned the hub's new limits.
    site.set_stream_limit(2 * tunnels as u32);
    for _ in 0..64 {
        streams.push(send_on_new_tunnel(&hub, 0).await);
    }
    echo(&site, &hub, 1).await;
    (site, hub, streams)
}

/// Queues data on 1,000 tunnels, and then 100 KB on one more stream. Returns the percentage of the tunnels' data that
/// has arrived by the time the hub has read those 100 KB.
async fn percent_of_backlog_received(transport: Transport, bytes_each: usize, is_tunnel: bool) -> u64 {
    const TUNNELS: usize = 1_000;
    let (site, hub, mut streams) = pair_for_backlog(transport, TUNNELS).await;
    let mut newest_data = vec![0; 100_000];
    for _ in 0..TUNNELS {
        streams.push(send_on_new_tunnel(&site, bytes_each).await);
    }
    let mut newest = if is_tunnel { send_on_new_tunnel(&site, 0).await } else { site.open_stream().await.unwrap() };
    newest.write_all(&newest_data).await.unwrap();
    for _ in 0..TUNNELS {
        streams.push(hub.accept_stream().await.unwrap());
    }
    hub.accept_stream().await.unwrap().read_exact(&mut newest_data).await.unwrap();
    hub.traffic_counters().bytes_received * 100 / (TUNNELS * bytes_each) as u64
}

#[tokio::test]
async fn a_new_100_kb_transfer_overtakes_earlier_downloads() {
    for transport in TRANSPORTS {
        let percent = percent_of_backlog_received(transport, 20_000, true).await;
        assert!(percent < 50, "{percent}");
    }
}

#[tokio::test]
async fn a_small_page_stays_ahead_of_the_downloads_that_begin_just_after_it() {
    const DOWNLOADS: usize = 500;
    for transport in TRANSPORTS {
        let (site, hub, mut streams) = pair_for_backlog(transport, DOWNLOADS).await;
        let mut page = vec![0; 20_000];
        // Without yielding, so that nothing is sent before all data is queued.
        tokio::task::unconstrained(async {
            streams.push(send_on_new_tunnel(&site, page.len()).await);
            for _ in 0..DOWNLOADS {
                streams.push(send_on_new_tunnel(&site, TUNNEL_WINDOW_MIN as usize).await);
            }
        })
        .await;
        hub.accept_stream().await.unwrap().read_exact(&mut page).await.unwrap();
        let received_each = hub.traffic_counters().bytes_received as usize / DOWNLOADS;
        assert!(received_each < page.len() / 2, "{received_each}");
    }
}

#[tokio::test]
async fn a_long_management_message_arrives_before_most_data_queued_on_tunnels() {
    for transport in TRANSPORTS {
        let percent = percent_of_backlog_received(transport, 8_000, false).await;
        assert!(percent < 50, "{percent}");
    }
}

#[tokio::test]
async fn the_hub_limits_the_open_streams_and_unread_bytes_of_a_site() {
    for transport in TRANSPORTS {
        let (site, hub) = connected_pair(transport).await;
        let mut streams = Vec::new();
        for _ in 0..INITIAL_STREAM_LIMIT {
            streams.push(site.open_stream().await.unwrap());
        }
        assert!(timeout(QUIET_PERIOD, site.open_stream()).await.is_err());
        hub.set_stream_limit(WAN_POOL_INITIAL_STREAM_LIMIT);
        site.open_stream().await.unwrap();
        streams[0].write_all(&vec![0; STREAM_WINDOW as usize]).await.unwrap();
        assert!(timeout(QUIET_PERIOD, streams[1].write_all(&[0])).await.is_err());
        hub.raise_receive_window();
        streams[1].write_all(&[0]).await.unwrap();
    }
}

#[tokio::test]
async fn closing_a_connection_sends_the_reason_to_the_peer_and_makes_reads_fail() {
    for transport in TRANSPORTS {
        let (site, hub) = connected_pair(transport).await;
        echo(&site, &hub, 1).await;
        let mut stream = site.open_stream().await.unwrap();
        hub.close("site\nremoved");
        assert!(stream.read(&mut [0]).await.is_err());
        site.close("too late");
        assert_eq!([site.closed().await, hub.closed().await], ["site removed"; 2]);
    }
}

#[tokio::test]
async fn a_site_falls_back_to_tcp_after_only_a_few_unanswered_udp_packets() {
    let mut hub = start_endpoint(&[]);
    let silent = loop {
        let socket = std::net::UdpSocket::bind(ANY_PORT).unwrap();
        if hub.listen_tcp(socket.local_addr().unwrap()).await.is_ok() {
            break socket;
        }
    };
    let (site, hub) = connect(&hub, silent.local_addr().unwrap(), &DialOptions::default()).await;
    assert_eq!(site.transport(), Transport::Tcp);
    echo(&site, &hub, 1).await;
    silent.set_nonblocking(true).unwrap();
    let packets = std::iter::from_fn(|| silent.recv(&mut [0; 1500]).ok()).count();
    // Each of the two UDP attempts sends two packets. If the test machine stalls at a deadline, an attempt also sends
    // retransmissions.
    assert!((2..=8).contains(&packets), "{packets}");
}

#[tokio::test]
async fn a_site_retries_udp_after_its_tcp_connection_to_the_hub_succeeds() {
    let (udp, tcp) = loop {
        let udp = UdpSocket::bind(ANY_PORT).await.unwrap();
        if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
            break (udp, tcp);
        }
    };
    let dialer = start_endpoint(&[]).dialer();
    let address = tcp.local_addr().unwrap().to_string();
    let connection_id = async || {
        let mut packet = [0; 1500];
        udp.recv(&mut packet).await.unwrap();
        packet[6..14].to_vec()
    };
    let options = DialOptions::default();
    let second_try = async {
        let first = connection_id().await;
        while connection_id().await == first {}
    };
    tokio::select! {
        biased;
        () = second_try => {}
        _ = dialer.dial_hub(&address, &options) => panic!("UDP was tried only once"),
    }
}

#[tokio::test]
async fn a_site_does_not_fall_back_to_tcp_when_the_hub_postpones_the_quic_handshake() {
    let (hub, address) = start_hub(&[]).await;
    let dialer = start_endpoint(&[]).dialer();
    let address = address.to_string();
    let options = DialOptions::default();
    let busy = async {
        hub.next().await.unwrap().ignore_attempt();
        accept(&hub).await
    };
    let (site, _accepted) = tokio::join!(dialer.dial_hub(&address, &options), busy);
    assert_eq!(site.unwrap().transport(), Transport::Quic);
}

#[tokio::test]
async fn a_hub_does_not_keep_answering_an_abandoned_quic_handshake() {
    let hub = start_endpoint(&[]);
    let relay = UdpSocket::bind(ANY_PORT).await.unwrap();
    let server = hub.local_address().unwrap();
    let dialer = start_endpoint(&[]).dialer();
    let mut packet = [0; 1500];
    // Drop the client's first packet at the relay, and then abandon the attempt.
    let client = tokio::select! {
        biased;
        received = relay.recv_from(&mut packet) => received.unwrap().1,
        _ = dial_server(&dialer, relay.local_addr().unwrap(), Transport::Quic) => panic!("the relay does not respond"),
    };
    let count_responses = async {
        let mut responses = 0;
        loop {
            match timeout(QUIET_PERIOD, relay.recv_from(&mut packet)).await {
                Ok(received) => {
                    let (length, from) = received.unwrap();
                    responses += usize::from(from == server);
                    relay.send_to(&packet[..length], if from == server { client } else { server }).await.unwrap();
                }
                Err(_) if responses > 0 => break responses,
                Err(_) => {}
            }
        }
    };
    tokio::select! {
        biased;
        // Allow a second response, which the hub sends if the machine stalls after the first response.
        responses = count_responses => assert!(responses <= 2, "{responses}"),
        _ = hub.next() => panic!("the attempt was abandoned"),
    }
}

#[tokio::test]
async fn a_proxy_failure_closes_both_ends_of_a_proxied_connection() {
    let (hub, address) = start_hub(&[]).await;
    let (options, task) = start_proxy("HTTP/1.0 200 OK\r\nVia: test\r\n\r\n".to_owned(), address).await;
    let (site, hub) = connect(&hub, "hub.invalid:443", &options).await;
    echo(&hub, &site, 10_000).await;
    let mut stream = site.open_stream().await.unwrap();
    task.abort();
    assert!(stream.read(&mut [0]).await.is_err());
    for reason in [site.closed().await, hub.closed().await] {
        assert!(reason.starts_with("the TCP connection"), "{reason}");
    }
}

#[tokio::test]
async fn dropping_a_connection_closes_its_tunnel() {
    let (hub, address) = start_hub(&[]).await;
    let (options, task) = start_proxy("HTTP/1.1 200 OK\r\n\r\n".to_owned(), address).await;
    let (site, hub) = connect(&hub, "hub.invalid:443", &options).await;
    echo(&site, &hub, 1).await;
    drop(site);
    task.await.unwrap();
    hub.closed().await;
}

#[tokio::test]
async fn a_proxy_error_includes_the_cause() {
    let (_hub, address) = start_hub(&[]).await;
    let target = agent_tls::HostPort::parse("hub.invalid", 443).unwrap();
    for (response, expected) in [
        ("HTTP/1.1 407 No\r\n\r\n".to_owned(), "check the user and password"),
        ("HTTP/1.1 403 No\r\n\r\n".to_owned(), "status 403"),
        ("hello 200\r\n\r\n".to_owned(), "not HTTP"),
        ("x".repeat(9_000), "exceeds"),
    ] {
        let (options, _task) = start_proxy(response, address).await;
        let proxy = options.proxy.proxy_for(&target).unwrap().unwrap();
        let mut stream = Env::real().network.connect(proxy.address.to_string().parse().unwrap()).await.unwrap();
        let error = proxy.request_tunnel(&mut stream, &target).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn allowed_cidrs_apply_to_both_transports_and_both_directions() {
    let others = [Cidr::parse("192.0.2.0/24").unwrap()];
    let (hub, address) = start_hub(&others).await;
    let dialer = start_endpoint(&[]).dialer();
    let address = address.to_string();
    let options = DialOptions::default();
    tokio::select! {
        biased;
        _ = hub.next() => panic!("the address is not allowed"),
        result = dialer.dial_hub(&address, &options) => assert!(result.is_err()),
    }
    for proxy in [ProxySettings::default(), ProxySettings::new(&address, "")] {
        let result = start_endpoint(&others).dialer().dial_hub(&address, &DialOptions { proxy, ..options }).await;
        assert!(matches!(result, Err(DialError::Rejected { .. })));
        assert_eq!(result.err().unwrap().to_string(), "127.0.0.1 is not in serf_wan_allowed_cidrs");
    }
}

#[tokio::test]
async fn an_invalid_packet_length_ends_the_tunnel() {
    let (hub, address) = start_hub(&[]).await;
    for length in [0, u16::MAX] {
        let site = async {
            let config = hub.dialer().config;
            let stream = TcpStream::connect(address).await.unwrap();
            let mut stream = config.tunnel_connector.connect(address.ip().into(), stream).await.unwrap();
            stream.write_u16(length).await.unwrap();
            assert!(stream.read_u8().await.is_err());
        };
        let ((), accepted) = tokio::join!(site, async { hub.next().await.unwrap().accept().await });
        assert_eq!(accepted.err().unwrap().to_string(), "the TCP connection closed during the handshake");
    }
}

#[tokio::test]
async fn a_restarted_hub_answers_a_site_keepalive_with_a_connection_reset() {
    let old = start_endpoint(&[]);
    let new = start_endpoint(&[]);
    let relay = UdpSocket::bind(ANY_PORT).await.unwrap();
    let hubs = [old.local_address().unwrap(), new.local_address().unwrap()];
    let current = std::cell::Cell::new(hubs[0]);
    let relaying = async {
        let mut packet = [0; 1500];
        let mut site = None;
        loop {
            let (length, from) = relay.recv_from(&mut packet).await.unwrap();
            let site = *site.get_or_insert(from);
            relay.send_to(&packet[..length], if from == site { current.get() } else { site }).await.unwrap();
        }
    };
    let restart = async {
        let options = DialOptions { keep_alive: *KEEP_ALIVE_RANGE.start(), ..DialOptions::default() };
        let (site, _accepted) = connect(&old, relay.local_addr().unwrap(), &options).await;
        assert!(timeout(QUIET_PERIOD, site.closed()).await.is_err());
        current.set(hubs[1]);
        assert_eq!(site.closed().await, "reset by peer");
    };
    tokio::select! { biased; () = restart => {}, _ = relaying => {} }
}

#[tokio::test]
async fn quic_stateless_resets_are_not_rate_limited() {
    let hub = start_endpoint(&[]);
    let socket = UdpSocket::bind(ANY_PORT).await.unwrap();
    socket.connect(hub.local_address().unwrap()).await.unwrap();
    let keepalive = [0x40; 30];
    for _ in 0..200 {
        socket.send(&keepalive).await.unwrap();
        let reset = timeout(Duration::from_secs(30), socket.recv(&mut [0; 64])).await;
        assert!(reset.unwrap().unwrap() < keepalive.len());
    }
}

#[tokio::test]
async fn an_ipv4_endpoint_dials_an_ipv6_address_over_quic() {
    let remote = QuicEndpoint::listen(&Env::real(), "[::1]:0".parse().unwrap(), &[], &new_wan_tls(), &[7; 32]).unwrap();
    let dialer = start_endpoint(&[]).dialer();
    let address = remote.local_address().unwrap();
    let dialing = async { dial_server(&dialer, address, Transport::Quic).await.unwrap() };
    let (dialed, accepted) = tokio::join!(dialing, accept(&remote));
    echo(&dialed, &accepted, 100).await;
}

#[tokio::test]
async fn gossip_does_not_count_as_use_of_a_connection() {
    let (site, hub) = connected_pair(Transport::Quic).await;
    let (mut sent, class) = site.open_stream_with_class().await.unwrap();
    class.mark_as_gossip();
    sent.write_all(b"news").await.unwrap();
    let (mut received, class) = hub.accept_stream_with_class().await.unwrap();
    received.read_exact(&mut [0; 4]).await.unwrap();
    class.mark_as_gossip();
    assert_eq!([site.stream_activity(), hub.stream_activity()], [0, 0]);

    echo(&site, &hub, 10).await;

    assert_eq!([site.stream_activity(), hub.stream_activity()], [20, 20]);
}

#[tokio::test]
async fn a_knock_is_answered_over_either_transport_and_only_by_an_allowed_listener() {
    let [over_udp, over_both] = [false, true].map(|tries_tcp| Knock { repeats: true, tries_tcp });
    let server = start_endpoint(&[]);
    let tcp_only = TcpListener::bind(ANY_PORT).await.unwrap();
    let udp = server.local_address().unwrap();
    let tcp = tcp_only.local_addr().unwrap();
    let silent = UdpSocket::bind(ANY_PORT).await.unwrap();
    let [dialer, restricted] =
        [&[][..], &[Cidr::parse("192.0.2.0/24").unwrap()]].map(|cidrs| start_endpoint(cidrs).dialer());
    let answers = tokio::join!(
        dialer.knock(udp, over_udp),
        dialer.knock(tcp, over_both),
        dialer.knock(silent.local_addr().unwrap(), over_udp),
        restricted.knock(udp, over_both),
    );
    assert_eq!(answers, (true, true, false, false));
}
