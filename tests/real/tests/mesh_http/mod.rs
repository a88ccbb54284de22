//! HTTP, gRPC and WebSocket through the proxies that an agent runs.

mod backend;
mod clients;
mod connection_limits;
mod dead_callers;
mod gateways;
mod intentions;
mod reloads;
mod remote;
mod routing;
mod timeouts;
mod trust;

use std::io;
use std::net::TcpStream;

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::{Connection, Response, request};
use real::pool::poll_until;
use serde_json::{Value, json};

use self::backend::Backend;

/// The upstream port through which `web` reaches `api`, on the test's own address.
const UPSTREAM_PORT: u16 = 9191;

/// An agent whose services speak HTTP. Requests enter the mesh through the sidecar of the service `web`.
struct Mesh {
    agent: Agent,
}

impl Mesh {
    fn start() -> Mesh {
        Mesh::start_with_flags(&[])
    }

    fn start_with_flags(more: &[&str]) -> Mesh {
        let arguments = ["-dev", "-log-level=info", "-hcl=connect { sidecars = true }"];
        let mut agent = Agent::start(Binary::Lictor, &[&arguments, more].concat());
        agent.wait_for_leadership();
        let mesh = Mesh { agent };
        mesh.write_config_entry(&json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}));
        mesh.register_caller(&[mesh.upstream_definition("api", UPSTREAM_PORT)]);
        mesh
    }

    fn send_api_write(&self, method: &str, path: &str, body: &Value) {
        let response = request(self.agent.address, method, path, body.to_string().as_bytes());
        assert_eq!(response.status, 200, "{path}: {}", response.text());
    }

    fn write_config_entry(&self, entry: &Value) {
        self.send_api_write("PUT", "/v1/config", entry);
    }

    fn upstream_definition(&self, service: &str, port: u16) -> Value {
        json!({"DestinationName": service, "LocalBindAddress": self.agent.address.to_string(), "LocalBindPort": port})
    }

    fn register_caller(&self, upstreams: &[Value]) {
        self.register("web", "web", 9001, json!({"Upstreams": upstreams}));
    }

    fn register(&self, service: &str, id: &str, port: u16, proxy: Value) {
        self.send_api_write(
            "PUT",
            "/v1/agent/service/register",
            &service_definition_with_sidecar(&self.agent, service, id, port, proxy),
        );
    }

    /// Starts and registers an instance.
    fn add_instance(&self, service: &str, id: &str) -> Backend {
        let backend = Backend::start(self.agent.address, id);
        self.register(service, id, backend.port, json!({}));
        backend
    }

    fn open_connection(&self, port: u16) -> io::Result<Connection> {
        Connection::from_stream(TcpStream::connect((self.agent.address, port))?)
    }

    /// Sends a request on a new connection. Each line of `headers` ends with CRLF.
    fn send_to(&self, port: u16, target: &str, headers: &str, body: &str) -> io::Result<Response> {
        let mut connection = self.open_connection(port)?;
        let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
        connection.send(format!("{target} HTTP/1.1\r\nHost: api\r\n{headers}{length}\r\n{body}").as_bytes())?;
        connection.read_response()
    }

    fn send(&self, target: &str, headers: &str) -> Response {
        self.send_to(UPSTREAM_PORT, target, headers, "").expect("the proxy responds")
    }

    /// Repeats a request until the response satisfies a condition.
    fn wait_for_response(&self, target: &str, headers: &str, is_expected: impl Fn(&Response) -> bool) -> Response {
        let send = || self.send_to(UPSTREAM_PORT, target, headers, "").ok().filter(&is_expected);
        poll_until(AGENT_TIMEOUT, &format!("the expected response to {target}"), send)
    }

    fn wait_for_instance(&self, target: &str, id: &str) -> Response {
        self.wait_for_response(target, "", |response| responding_instance_id(response) == id)
    }
}

/// Returns the definition of a service with a sidecar that is healthy from the start. The service's version is the part
/// of its ID before the hyphen.
fn service_definition_with_sidecar(agent: &Agent, service: &str, id: &str, port: u16, mut proxy: Value) -> Value {
    let address = agent.address.to_string();
    proxy["LocalServiceAddress"] = address.as_str().into();
    let sidecar = json!({"Proxy": proxy, "Check": {"TTL": "1h", "Status": "passing"}});
    json!({
        "Name": service, "ID": id, "Address": address, "Port": port, "Meta": {"version": id.split('-').next()},
        "Connect": {"SidecarService": sidecar},
    })
}

/// Returns the ID of the instance that sent a response, or an empty string if a proxy generated the response.
fn responding_instance_id(response: &Response) -> &str {
    response.header("x-instance").unwrap_or_default()
}
