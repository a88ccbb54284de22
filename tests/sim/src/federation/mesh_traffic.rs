//! A service in the mesh of one datacenter, and its callers in another.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_runtime::env::{ListenAddress, Network, Stream};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::driver::SimulationDriver;
use super::host::HostId;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::agents::sockets::HostNetwork;

const SERVICE_PORT: u16 = 9000;
const HTTP_UPSTREAM_PORT: u16 = 9001;
const TCP_UPSTREAM_PORT: u16 = 9002;

/// The name of each service is its protocol.
const SERVICES: [(&str, u16); 2] = [("http", HTTP_UPSTREAM_PORT), ("tcp", TCP_UPSTREAM_PORT)];

/// How long every exchange but [`Exchange::Quick`] lasts.
const SECONDS: u8 = 90;
const SECOND: Duration = Duration::from_secs(1);

/// The time within which a request to a datacenter without power must get an error.
pub(crate) const ERROR_TIME_MAX: Duration = Duration::from_secs(25);

/// The time limit of an exchange that must succeed.
pub(crate) const SUCCESS_TIME_MAX: Duration = Duration::from_secs(600);

/// What a caller does. The last four transfer one byte each second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exchange {
    Quick,
    LateResponse,
    Download,
    Upload,
    WebSocket,
    Tcp,
}

impl Exchange {
    pub const STREAMS: [Exchange; 4] = [Exchange::Download, Exchange::Upload, Exchange::WebSocket, Exchange::Tcp];

    /// Returns the status, once the exchange is complete.
    async fn run(self, network: HostNetwork, proxy: IpAddr) -> io::Result<u16> {
        let port = if self == Exchange::Tcp { TCP_UPSTREAM_PORT } else { HTTP_UPSTREAM_PORT };
        let mut stream = network.connect(SocketAddr::new(proxy, port)).await?;
        let (method, headers) = match self {
            Exchange::Upload => ("POST", format!("Content-Length: {SECONDS}\r\n")),
            Exchange::WebSocket => ("GET", "Connection: upgrade\r\nUpgrade: websocket\r\n".to_owned()),
            _ => ("GET", String::new()),
        };
        stream.write_all(format!("{method} /{self:?} HTTP/1.1\r\nHost: http\r\n{headers}\r\n").as_bytes()).await?;
        if self == Exchange::Upload {
            send_slowly(&mut stream).await?;
        }
        let status = read_head(&mut stream).await?.parse().map_err(io::Error::other)?;
        if status == 101 {
            send_slowly(&mut stream).await?;
        }
        if status == 101 || (self, status) == (Exchange::Download, 200) {
            stream.read_exact(&mut [0; SECONDS as usize]).await?;
        }
        Ok(status)
    }
}

async fn send_slowly(stream: &mut Box<dyn Stream>) -> io::Result<()> {
    for byte in 0..SECONDS {
        stream.write_u8(byte).await?;
        sleep(SECOND).await;
    }
    Ok(())
}

/// Returns the path of a request, or the status of a response.
async fn read_head(stream: &mut Box<dyn Stream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    Ok(head.split(' ').nth(1).unwrap_or_default().to_owned())
}

async fn serve(mut stream: Box<dyn Stream>) -> io::Result<()> {
    loop {
        match read_head(&mut stream).await?.as_str() {
            "/LateResponse" => sleep(SECOND * SECONDS.into()).await,
            "/Upload" => _ = stream.read_exact(&mut [0; SECONDS as usize]).await?,
            "/Download" => {
                stream.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {SECONDS}\r\n\r\n").as_bytes()).await?;
                send_slowly(&mut stream).await?;
                continue;
            }
            "/WebSocket" | "/Tcp" => {
                stream.write_all(b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n").await?;
                let (mut reader, mut writer) = tokio::io::split(stream);
                return tokio::io::copy(&mut reader, &mut writer).await.map(drop);
            }
            _ => {}
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await?;
    }
}

/// An exchange that has started, and its description.
pub(crate) struct Call(String, JoinHandle<io::Result<u16>>);

/// Mesh traffic between agents that run sidecars.
pub(crate) trait MeshTraffic: SimulationDriver {
    /// Runs the services on `node`, and lets every caller use them.
    fn start_services(&mut self, node: impl HostId) -> Result<(), String> {
        let network = HostNetwork { net: self.ground().net.clone(), host: node.ip().into() };
        self.users().spawn(async move {
            let address = ListenAddress::Tcp(SocketAddr::new(node.ip(), SERVICE_PORT));
            let listener = network.listen(&address).await.expect("the port is free");
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream));
            }
        });
        SERVICES.into_iter().try_for_each(|(name, _)| {
            let sources = json!([{ "Name": "caller", "Action": "allow" }]);
            let intentions = json!({ "Kind": "service-intentions", "Name": name, "Sources": sources });
            self.request(node, "", "PUT config", intentions.to_string())?;
            let proxy = json!({ "LocalServiceAddress": node.ip(), "Config": { "protocol": name } });
            self.register_with_sidecar(node, name, proxy)
        })
    }

    /// Gives `node` upstreams for the services in `datacenter`.
    fn start_upstreams(&mut self, node: impl HostId, datacenter: &str) -> Result<(), String> {
        let upstreams = SERVICES.map(|(name, port)| {
            json!({
                "DestinationName": name,
                "Datacenter": datacenter,
                "LocalBindAddress": node.ip(),
                "LocalBindPort": port,
                "Config": { "protocol": name },
            })
        });
        self.register_with_sidecar(node, "caller", json!({ "Upstreams": upstreams }))
    }

    fn register_with_sidecar(&mut self, node: impl HostId, name: &str, proxy: serde_json::Value) -> Result<(), String> {
        let sidecar = json!({ "Proxy": proxy, "Check": { "TTL": "10h", "Status": "passing" } });
        let service = json!({ "Name": name, "Port": SERVICE_PORT, "Connect": { "SidecarService": sidecar } });
        self.request(node, "", "PUT agent/service/register", service.to_string()).map(drop)
    }

    /// Starts each exchange through the upstreams of each node.
    fn start_calls(&self, nodes: &[impl HostId], exchanges: &[Exchange], limit: Duration) -> Vec<Call> {
        let pairs = nodes.iter().flat_map(|node| exchanges.iter().map(move |exchange| (*node, *exchange)));
        let calls = pairs.map(|(node, exchange)| {
            let network = HostNetwork { net: self.ground().net.clone(), host: CLIENT_IP.into() };
            let running = async move { timeout(limit, exchange.run(network, node.ip())).await? };
            Call(format!("{}: {exchange:?}", node.name()), self.users().spawn(running))
        });
        calls.collect()
    }

    /// Requires that every call ends with one of the `statuses`.
    fn finish_calls(&mut self, calls: Vec<Call>, statuses: &[u16]) -> Result<(), String> {
        let mut failures = Vec::new();
        for Call(name, task) in calls {
            let result = self.complete(async { Ok(task.await.expect("users do not panic")) })?;
            if !result.as_ref().is_ok_and(|status| statuses.contains(status)) {
                failures.push(format!("{name}: {result:?}"));
            }
        }
        self.ground().trace.note(format_args!("the calls have ended"));
        if failures.is_empty() { Ok(()) } else { Err(format!("mesh: expected {statuses:?}: {failures:?}")) }
    }

    /// Requires that all exchanges succeed at the same time.
    fn calls_succeed(&mut self, nodes: &[impl HostId], exchanges: &[Exchange]) -> Result<(), String> {
        self.finish_calls(self.start_calls(nodes, exchanges, SUCCESS_TIME_MAX), &[101, 200])
    }
}

impl<T: SimulationDriver> MeshTraffic for T {}
