//! Ingress, API and terminating gateways that an agent runs.

mod api;
mod devices;
mod failed_nodes;
mod ingress;
mod overload;
mod terminating;

use std::fs;
use std::path::Path;
use std::process::Command;

use real::address::unique_address;
use real::http::get;
use real::tools::installed_tool_command;
use tempfile::TempDir;

use super::*;

/// The port of a gateway's HTTP listener. All gateway ports are on the test's own address.
const HTTP_GATEWAY_PORT: u16 = 8080;
const TCP_GATEWAY_PORT: u16 = 8081;
const TLS_GATEWAY_PORT: u16 = 8443;

impl Mesh {
    /// Starts an agent that runs sidecars and gateways, and whose services speak HTTP.
    fn with_gateways(hcl: &str) -> Mesh {
        Mesh::with_gateways_using_command(std::process::Command::new(Binary::Lictor.path()), hcl)
    }

    /// Starts an agent like [`Mesh::with_gateways`], but runs the binary through `command`.
    fn with_gateways_using_command(command: std::process::Command, hcl: &str) -> Mesh {
        let usual = "-hcl=connect { sidecars = true gateways = true }";
        let hcl = format!("-hcl={hcl}");
        let mut agent = Agent::spawn(
            command,
            real::address::unique_address(),
            &["-dev", "-node=n1", "-log-level=info", usual, &hcl],
        );
        agent.wait_for_leadership();
        let mesh = Mesh { agent };
        let defaults = json!({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}).to_string();
        // With ACLs, the first requests may arrive before the management token exists.
        let is_written = || request(mesh.agent.address, "PUT", "/v1/config", defaults.as_bytes()).status == 200;
        poll_until(AGENT_TIMEOUT, "proxy-defaults", || is_written().then_some(()));
        mesh
    }

    /// Registers a gateway named `gw`.
    fn register_gateway(&self, kind: &str, port: u16) {
        let service = json!({"Kind": kind, "Name": "gw", "Address": self.agent.address.to_string(), "Port": port});
        self.send_api_write("PUT", "/v1/agent/service/register", &service);
    }

    fn get_with_host_header(&self, port: u16, host: &str, path: &str) -> io::Result<Response> {
        let mut connection = self.open_connection(port)?;
        let forged = "X-Forwarded-Client-Cert: forged\r\nX-Forwarded-Proto: forged\r\n";
        connection.send(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n{forged}\r\n").as_bytes())?;
        connection.read_response()
    }

    /// Repeats a request until the response has this status.
    fn wait_for_status(&self, port: u16, host: &str, path: &str, status: u16) -> Response {
        let send = || self.get_with_host_header(port, host, path).ok().filter(|response| response.status == status);
        poll_until(AGENT_TIMEOUT, &format!("status {status} from {host}:{port}{path}"), send)
    }

    fn wait_until_port_closed(&self, port: u16) {
        poll_until(AGENT_TIMEOUT, "a closed port", || self.open_connection(port).is_err().then_some(()));
    }

    /// Sends an HTTPS request with curl, which trusts only the CA certificate `ca`. Returns the body if the request
    /// succeeds.
    fn curl(&self, host: &str, ca: &Path, more: &[&str]) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-sf",
            "--noproxy",
            "*",
            "-m",
            "30",
            "--resolve",
            &format!("{host}:{TLS_GATEWAY_PORT}:{}", self.agent.address),
        ]);
        let output =
            curl.arg("--cacert").arg(ca).args(more).arg(format!("https://{host}:{TLS_GATEWAY_PORT}/")).output();
        let output = output.expect("curl is installed");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the services of the gateway `gw`, as `NAME:PORT`.
    fn gateway_services(&self) -> Vec<String> {
        let listed = get(self.agent.address, "/v1/catalog/gateway-services/gw");
        let name = |one: &Value| format!("{}:{}", text(&one["Service"]["Name"]), one["Port"].as_u64().unwrap_or(0));
        listed.as_array().into_iter().flatten().map(name).collect()
    }

    /// Starts a client agent that runs gateways.
    fn start_client_agent(&self) -> (Mesh, TempDir) {
        let data = tempfile::tempdir().expect("a temporary directory");
        let settings = ["-hcl=connect { gateways = true }"];
        let mut agent = Agent::start_member(data.path(), "c1", unique_address(), &[self.agent.address], &settings);
        agent.wait_for_line("Adding server");
        (Mesh { agent }, data)
    }

    fn dig(&self, name: &str) -> String {
        let output = installed_tool_command("dig")
            .args([&format!("@{}", self.agent.address), "-p", "8600", "+short", name])
            .output();
        String::from_utf8_lossy(&output.expect("dig is installed").stdout).trim().to_owned()
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Writes a new self-signed certificate to `HOST.pem` and its key to `HOST.key`, and returns both.
fn write_self_signed_certificate(directory: &Path, host: &str) -> [String; 2] {
    let issued = rcgen::generate_simple_self_signed([host.to_owned()]).expect("a certificate");
    let pems = [issued.cert.pem(), issued.signing_key.serialize_pem()];
    for (extension, pem) in ["pem", "key"].iter().zip(&pems) {
        fs::write(directory.join(format!("{host}.{extension}")), pem).expect("the directory is writable");
    }
    pems
}

#[test]
fn the_cli_and_the_api_warn_about_a_config_entry_field_that_has_no_effect() {
    let mesh = Mesh::with_gateways("");
    let (client, data) = mesh.start_client_agent();
    let entry = r#"Kind = "http-route" Name = "r" Parents = [{ Name = "absent" }]"#;
    let (succeeded, output) =
        client.agent.run_cli(&["config", "write", &real::agent::write_config_file(data.path(), "r.hcl", entry)]);
    assert!(succeeded && output.contains("Warning: Parents[0] has no effect"), "{output}");

    client.write_config_entry(
        &json!({"Kind": "service-defaults", "Name": "db", "Protocol": "http", "Mode": "transparent"}),
    );
    let read = request(client.agent.address, "GET", "/v1/config/service-defaults/db", b"");
    assert!(
        read.header("x-lictor-warning").is_some_and(|warning| warning.starts_with("Mode has no effect")),
        "{read:?}"
    );
    let listed = get(client.agent.address, "/v1/internal/ui/config-warnings");
    assert_eq!(listed.as_array().unwrap().iter().map(|one| text(&one["Name"])).collect::<Vec<_>>(), ["r", "db"]);
}

#[test]
fn a_valid_but_probably_mistaken_config_entry_is_stored_with_a_warning() {
    let mesh = Mesh::with_gateways("");
    let source = json!({"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]});
    mesh.write_config_entry(&json!({"Kind": "service-intentions", "Name": "api", "Sources": [source]}));
    let listener = json!({"Port": HTTP_GATEWAY_PORT, "Protocol": "http", "Services": [{"Name": "shop"}]});
    mesh.write_config_entry(&json!({"Kind": "ingress-gateway", "Name": "gw", "Listeners": [listener]}));
    let linked = json!({"Services": [{"Name": "bank"}]});
    let route = |destination: Value| json!({"Routes": [{"Destination": destination}]});
    for (kind, name, mut entry, expected) in [
        ("service-defaults", "db", json!({"Protocol": "htp"}), "is unknown and is treated as tcp"),
        ("service-defaults", "db", json!({"Protocol": "tcp"}), ""),
        ("service-defaults", "api", json!({"Protocol": "tcp"}), "deny all matching connections"),
        ("service-defaults", "shop", json!({"Protocol": "tcp"}), "sends it HTTP/1.1"),
        ("service-router", "web", route(json!({"RetryOn": ["5xxx"]})), "has no effect: use one of 5xx"),
        ("service-router", "web", route(json!({"RequestTimeout": 5})), "is only 5 nanoseconds"),
        ("service-router", "web", route(json!({"RetryOn": ["5xx", "internal"], "RequestTimeout": "5s"})), ""),
        ("terminating-gateway", "exit", linked.clone(), ""),
        ("service-resolver", "bank", json!({"Subsets": {"v1": {"OnlyPassing": true}}}), "not the instances behind"),
        ("terminating-gateway", "exit", linked, "not the instances behind"),
    ] {
        (entry["Kind"], entry["Name"]) = (kind.into(), name.into());
        let response = request(mesh.agent.address, "PUT", "/v1/config", entry.to_string().as_bytes());
        let warning = response.header("x-lictor-warning").unwrap_or_default();
        assert_eq!(response.status, 200, "{entry}: {}", response.text());
        assert!(warning.contains(expected) && warning.is_empty() == expected.is_empty(), "{entry}: {warning}");
    }

    mesh.write_config_entry(&json!({"Kind": "service-defaults", "Name": "api", "Protocol": "http"}));
    mesh.send_api_write("DELETE", "/v1/config/service-router/web", &Value::Null);
    mesh.send_api_write("DELETE", "/v1/config/proxy-defaults/global", &Value::Null);
    let deleted = request(mesh.agent.address, "DELETE", "/v1/config/service-defaults/api", b"");
    assert!(deleted.header("x-lictor-warning").unwrap().contains("deny all matching connections"), "{deleted:?}");
}
