//! The TLS settings of plugin checks and notifiers, against nginx, Redis and Mosquitto. Also tests `HTTPS_PROXY`, and
//! the requests of `http-json`.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::{fs, thread};

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::get;
use real::plugins::{PluginAgent, assert_plugin_results, lictor_command, precompiled_component_path};
use real::pool::poll_until;
use real::servers::{Server, start_fixed_http_server, start_mock_server};
use real::tls_files::TlsFiles;
use real::tools::installed_tool_command;
use serde_json::{Value, json};

fn start_agent(plugin: &str, allow: &str) -> PluginAgent {
    PluginAgent::start(&[(plugin, &precompiled_component_path(plugin), allow)])
}

/// Returns an `allow` entry that grants access to the CA certificate, the client certificate and the client key.
fn allow_entry_for_tls_files(files: &TlsFiles) -> String {
    format!("tls_files = {:?}", ["ca.pem", "client.pem", "client.key"].map(|file| files.path(file)))
}

/// Returns the fields of a check that trusts the CA, and optionally presents the client certificate.
fn tls_fields_trusting_ca(files: &TlsFiles, presents_certificate: bool) -> Value {
    let mut fields = json!({"TLSCAFile": files.path("ca.pem"), "TLSServerName": "server.test"});
    if presents_certificate {
        (fields["TLSCertFile"], fields["TLSKeyFile"]) =
            (files.path("client.pem").into(), files.path("client.key").into());
    }
    fields
}

fn with_plugin_config(mut fields: Value, config: Value) -> Value {
    fields["Config"] = config;
    fields
}

fn battery_check_fields(server: &Server, fields: Value) -> Value {
    with_plugin_config(
        fields,
        json!({"url": format!("https://{}/", server.address), "pointer": "/battery", "critical_below": 20}),
    )
}

/// Reads the request line and the headers, in lower case.
fn read_head(stream: &mut impl BufRead) -> Vec<String> {
    stream.lines().map_while(Result::ok).take_while(|line| !line.is_empty()).map(|line| line.to_lowercase()).collect()
}

#[test]
fn a_plugin_accepts_a_self_signed_certificate_only_if_the_check_trusts_it() {
    let files = TlsFiles::generate();
    let servers = [("device", "ssl_protocols TLSv1.2;"), ("ca", "ssl_protocols TLSv1.3;")]
        .map(|(name, directives)| (name, files.start_nginx(name, directives)));
    let urls = servers.each_ref().map(|(_, server)| format!("https://{}", server.address));
    let agent = start_agent("http-json", &format!("urls = {urls:?}"));
    let cases = servers.iter().flat_map(|(name, server)| {
        let pem = fs::read_to_string(files.path(&format!("{name}.pem"))).expect("a certificate");
        let cases = [
            (json!({}), "critical", "certificate is self-signed"),
            (json!({"TLSSkipVerify": true}), "passing", "is 87"),
            (json!({"TLSPins": [files.fingerprint("server"), files.fingerprint(name)]}), "passing", "is 87"),
            (json!({"TLSPins": [files.fingerprint("server")]}), "critical", "is not pinned"),
            (json!({"TLSCAPem": pem}), "passing", "is 87"),
        ];
        cases.map(|(fields, status, part)| (battery_check_fields(server, fields), status, part))
    });
    agent.assert_results_with_check_fields("http-json", &cases.collect::<Vec<_>>());
    agent.wait_for("http-json-0", "critical", &files.fingerprint("device").replace(':', "").to_lowercase());
}

#[test]
fn the_redis_check_presents_a_client_certificate_only_from_granted_files() {
    let files = TlsFiles::generate();
    let redis = Server::start(|folder, address| {
        let mut command = installed_tool_command("redis-server");
        command.args(["--bind", &address.ip().to_string(), "--port", "0", "--tls-port", &address.port().to_string()]);
        command.args(["--tls-cert-file", &files.path("server.pem"), "--tls-key-file", &files.path("server.key")]);
        command.args(["--tls-ca-cert-file", &files.path("ca.pem"), "--tls-protocols", "TLSv1.2", "--save", ""]);
        command.args(["--protected-mode", "no", "--dir"]).arg(folder);
        command
    });
    let agent =
        start_agent("redis", &format!("network = [\"{}\"] {}", redis.address, allow_entry_for_tls_files(&files)));
    let ping = |fields, address: SocketAddr| with_plugin_config(fields, json!({"address": address, "tls": true}));
    let ungranted = start_fixed_http_server("200 OK", "");
    let cases = [
        (ping(tls_fields_trusting_ca(&files, true), redis.address), "passing", "PONG"),
        (ping(tls_fields_trusting_ca(&files, false), redis.address), "critical", "client certificate"),
        (ping(json!({"TLSCAFile": files.path("ca.pem")}), redis.address), "critical", "is not valid for 127."),
        (ping(json!({}), redis.address), "critical", "unknown authority"),
        (
            with_plugin_config(tls_fields_trusting_ca(&files, true), json!({"address": redis.address})),
            "critical",
            "without TLS",
        ),
        (ping(json!({}), ungranted), "critical", "to allow.network"),
    ];
    agent.assert_results_with_check_fields("redis", &cases);

    let mut check = ping(tls_fields_trusting_ca(&files, true), redis.address);
    (check["Name"], check["Plugin"], check["Interval"]) = ("other".into(), "redis".into(), "1s".into());
    check["TLSKeyFile"] = files.path("server.key").into();
    let answer = agent.request("PUT", "/v1/agent/check/register", &check);
    assert!(answer.status == 403 && answer.text().contains("allow.tls_files"), "{}", answer.text());
}

#[test]
fn the_mqtt_check_and_the_mqtt_notifier_use_the_configured_tls_files() {
    let files = TlsFiles::generate();
    let [ca, certificate, key] = ["ca.pem", "server.pem", "server.key"].map(|file| files.path(file));
    let broker = Server::start(|folder, address| {
        let text = format!(
            "user root\nallow_anonymous true\nlistener {} {}\ncafile {ca}\ncertfile {certificate}\nkeyfile {key}\n\
             require_certificate true\n",
            address.port(),
            address.ip()
        );
        let mut command = installed_tool_command("mosquitto");
        command.args(["-c", &write_config_file(folder, "mosquitto.conf", &text)]);
        command
    });
    let address = broker.address;
    let plugin = precompiled_component_path("mqtt");
    let [certificate, key] = ["client.pem", "client.key"].map(|file| files.path(file));
    let shared = format!(
        r#"plugin = "mqtt" config = {{ address = "{address}" tls = true topic = "a" }}
        tls_ca_file = {ca:?} tls_server_name = "server.test" tls_cert_file = {certificate:?} tls_key_file = {key:?}"#
    );
    let text = format!(
        r#"server = true
        plugin "mqtt" {{ path = {plugin:?} allow {{ network = ["{address}"] }} limits {{ cpu = "2s" }} }}
        check {{ name = "broker" interval = "1s" {shared} }}
        notify "bus" {{ {shared} }}"#
    );
    let config = write_config_file(broker.folder(), "agent.hcl", &text);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_leadership();
    poll_until(AGENT_TIMEOUT, "passing check", || {
        (get(agent.address, "/v1/agent/checks")["broker"]["Status"] == "passing").then_some(())
    });
    let (is_delivered, output) = agent.run_cli(&["notify", "test", "bus"]);
    assert!(is_delivered, "{output}");
}

/// Starts a proxy that requires the user `me` and the password `secret`. The proxy connects each client to `server`,
/// regardless of the requested host.
fn start_proxy(server: SocketAddr) -> SocketAddr {
    start_mock_server(move |mut client| {
        let head = read_head(&mut BufReader::new(&client));
        if !head.iter().any(|line| line == "proxy-authorization: basic bwu6c2vjcmv0") {
            return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").expect("a response");
        }
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("a response");
        let server = TcpStream::connect(server).expect("the server accepts");
        let copy = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
        for (mut from, mut to) in [(copy(&client), copy(&server)), (server, client)] {
            thread::spawn(move || io::copy(&mut from, &mut to));
        }
    })
}

#[test]
fn the_plugin_run_command_uses_a_proxy_without_printing_the_proxy_password() {
    let files = TlsFiles::generate();
    let server = files.start_nginx("server", "");
    let proxy = start_proxy(server.address);
    // Nothing connects to this address, which is reserved for documentation. The proxy ignores it and connects to
    // `server`.
    let url = "https://192.0.2.1/";
    for (password, expected) in [("secret", "answered 200"), ("hunter2", "the proxy responded with status 407")] {
        let mut command = lictor_command(&["plugin", "run", "-cpu=2s", "-allow-proxy", "-allow-url", url]);
        command.args(["-tls-ca-file", &files.path("ca.pem"), "-tls-server-name=server.test"]);
        command.arg(format!("-config={}", json!({"url": url}))).arg(precompiled_component_path("http-json"));
        command
            .env("HTTPS_PROXY", format!("http://me:{password}@{proxy}"))
            .env_remove("NO_PROXY")
            .env_remove("no_proxy");
        let done = command.output().expect("the binary runs");
        let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        assert!(output.contains(expected) && !output.contains(password), "{output}");
    }
}

/// Starts a mock device that requires `Content-Length` in POST requests, and echoes the request body as a JSON string.
/// Some of its paths redirect.
fn start_redirecting_device(elsewhere: SocketAddr) -> SocketAddr {
    start_mock_server(move |mut stream| {
        let mut request = BufReader::new(&stream);
        let head = read_head(&mut request);
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = String::new();
        request.take(length.unwrap_or(0)).read_to_string(&mut body).expect("a body");
        let status = match head[0].split(' ').take(2).collect::<Vec<_>>()[..] {
            ["post", _] if length.is_none() => "411 Length Required".to_owned(),
            [_, "/old/status"] => "307 Moved\r\nLocation: ../status".to_owned(),
            [_, "/loop"] => "302 Found\r\nLocation: /loop".to_owned(),
            [_, "/away"] => format!("302 Found\r\nLocation: http://{elsewhere}/"),
            _ => "200 OK".to_owned(),
        };
        write!(stream, "HTTP/1.0 {status}\r\n\r\n{{\"received\": \"{body}\"}}").expect("a response");
    })
}

#[test]
fn the_http_json_check_sends_content_length_and_follows_redirects_only_to_allowed_urls() {
    let device = start_redirecting_device(start_fixed_http_server("200 OK", "{}"));
    let url = |path: &str| format!("http://{device}{path}");
    let post =
        |path| json!({"url": url(path), "method": "POST", "body": "7", "pointer": "/received", "warning_above": 5});
    let cases = [
        (post("/status"), "warning", "is 7, above 5"),
        (post("/old/status"), "warning", "is 7, above 5"),
        (json!({"url": url("/loop")}), "critical", "redirects more than 5 times"),
        (json!({"url": url("/away")}), "critical", "allow.urls"),
        (json!({"url": url("/away"), "status": 302}), "passing", "answered 302"),
        (json!({"url": url("/loop"), "disable_redirects": true}), "critical", "answered 302, not 200"),
    ];
    assert_plugin_results("http-json", &format!("urls = [{:?}]", url("/")), &cases);
}
