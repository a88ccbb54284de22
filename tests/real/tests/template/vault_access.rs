//! How templates reach Vault and find their secrets: addresses, proxies, wrapped tokens, mounts and namespaces.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use real::servers::start_mock_server;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use super::vault::MockVault;
use super::*;

fn kv_mount(path: &str, version: &str) -> (u16, Value) {
    (200, json!({"data": {"path": path, "type": "kv", "options": {"version": version}}}))
}

/// Runs a command with `-once`, and returns the rendered file.
fn render_once(command: &mut Command, folder: &Path) -> String {
    let (code, errors) = exit_code_and_stderr(&command.arg("-once").output().expect("the binary can be started"));
    assert_eq!(code, Some(0), "{errors}");
    fs::read_to_string(folder.join("out")).expect("the rendered file")
}

#[test]
fn secrets_in_the_same_mount_share_one_mount_lookup_even_if_reads_are_rate_limited() {
    let lookups = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&lookups);
    let vault = MockVault::start(move |path, count| match count {
        _ if path.starts_with("sys/internal/") => {
            counter.fetch_add(1, Ordering::SeqCst);
            kv_mount("team/", "2")
        }
        0 => (429, json!({"errors": ["rate limit quota exceeded"]})),
        _ => (200, json!({"data": {"v": "x"}})),
    });
    let directory = tempfile::tempdir().unwrap();
    let text = r#"{{ range loop 30 }}{{ with secret (printf "team/%d" .) }}{{ .Data.v }}{{ end }}{{ end }}"#;
    let rendered = render_once(&mut vault.lictor_template_command(directory.path(), text, &[]), directory.path());
    assert_eq!((rendered, lookups.load(Ordering::SeqCst)), ("x".repeat(30), 1));
}

#[test]
fn listing_secrets_still_works_after_the_mount_is_upgraded_to_kv_version_2() {
    let is_upgraded = AtomicBool::new(false);
    let vault = MockVault::start(move |path, _| match path {
        "team?list=true" if !is_upgraded.swap(true, Ordering::SeqCst) => (200, json!({"data": {"keys": ["a"]}})),
        "team/metadata?list=true" => (200, json!({"data": {"keys": ["a", "b"]}})),
        "sys/internal/ui/mounts/team" => kv_mount("team/", if is_upgraded.load(Ordering::SeqCst) { "2" } else { "1" }),
        _ => (404, json!({"errors": []})),
    });
    let directory = tempfile::tempdir().unwrap();
    let words = ["-vault-default-lease-duration=1s", "-template=t:copy:cat copy >>history"];
    let _running =
        RunningCommand::start(vault.lictor_template_command(directory.path(), r#"{{ secrets "team" }}"#, &words));
    wait_for_file_content(&directory.path().join("history"), "[a][a b]");
}

#[test]
fn a_template_can_read_and_list_kv_v2_secrets_in_a_child_namespace() {
    let vault = MockVault::start(|path, _| match path {
        "team/secret/data/app" => (200, json!({"data": {"data": {"v": "x"}}})),
        "team/secret/metadata?list=true" => (200, json!({"data": {"keys": ["app"]}})),
        _ if path.starts_with("sys/internal/") => kv_mount("admin/team/secret/", "2"),
        _ => (404, json!({"errors": []})),
    });
    let directory = tempfile::tempdir().unwrap();
    let text = r#"{{ secrets "team/secret" }} {{ (secret "team/secret/app").Data.data.v }}"#;
    let words = ["-vault-namespace=admin", "-vault-retry=false"];
    let mut command = vault.lictor_template_command(directory.path(), text, &words);
    assert_eq!(render_once(&mut command, directory.path()), "[app] x");
}

#[test]
fn listing_an_invalid_path_is_an_error_and_not_an_empty_list() {
    let vault = MockVault::start(|path, _| match path {
        "errors?list=true" => (404, json!({"errors": ["the path is wrong"]})),
        _ => (404, json!({"warnings": ["the path is wrong"]})),
    });
    let directory = tempfile::tempdir().unwrap();
    for text in [r#"{{ secrets "errors" }}"#, r#"{{ secrets "warnings" }}"#] {
        let done = vault.lictor_template_command(directory.path(), text, &["-once", "-vault-retry=false"]).output();
        let (code, errors) = exit_code_and_stderr(&done.unwrap());
        assert!(code == Some(14) && errors.contains("the path is wrong"), "{errors}");
    }
}

#[test]
fn a_wrapped_token_from_vault_agent_is_unwrapped_only_if_unwrap_token_is_set() {
    let vault = MockVault::start(|path, _| match path {
        "sys/wrapping/unwrap" => (200, json!({"auth": null, "data": {"token": "inner"}})),
        _ => (200, json!({"data": {"v": "x"}})),
    });
    let directory = tempfile::tempdir().unwrap();
    write_config_file(directory.path(), "token", r#"{"token": "outer", "creation_path": "sys/wrapping/wrap"}"#);
    let words = ["-vault-agent-token-file=token", "-vault-retry=false"];
    let command = || vault.lictor_template_command(directory.path(), r#"{{ (secret "a").Data.v }}"#, &words);
    let (code, errors) = exit_code_and_stderr(&command().arg("-once").output().unwrap());
    assert!(code == Some(14) && errors.contains("set vault.unwrap_token"), "{errors}");
    assert_eq!(render_once(command().arg("-vault-unwrap-token"), directory.path()), "x");
    assert_eq!(["PUT sys/wrapping/unwrap outer", "GET a inner"].map(|request| vault.request_count(request)), [1, 1]);
}

/// Reads the header of a request, and returns its first line.
fn read_request_line(stream: impl Read) -> io::Result<String> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while stream.read_line(&mut head)? > "\r\n".len() {}
    Ok(head.lines().next().unwrap_or_default().to_owned())
}

/// Acts as an HTTP proxy and as the Vault server behind it. The returned secret contains two request lines: the one
/// sent to the proxy and the one sent to Vault.
fn serve_proxied_vault_request(mut stream: TcpStream, config: &Arc<ServerConfig>) -> io::Result<()> {
    let tunnel = read_request_line(&stream)?;
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?, stream);
    let body = json!({"data": {"lines": format!("{tunnel}, {}", read_request_line(&mut stream)?)}}).to_string();
    write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len())?;
    stream.flush()
}

#[test]
fn the_vault_client_reads_its_address_and_proxy_and_ca_from_environment_variables() {
    let issued = rcgen::generate_simple_self_signed(["vault.invalid".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(agent_tls::ring_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring supports them")
        .with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![issued.cert.der().clone()], key.into()).unwrap());
    // Ignore I/O errors, because `lictor template` closes the connection if it rejects the certificate.
    let proxy = start_mock_server(move |stream| drop(serve_proxied_vault_request(stream, &config)));
    let directory = tempfile::tempdir().unwrap();
    write_config_file(directory.path(), "t", r#"{{ (secret "a//b").Data.lines }}"#);
    let words = ["-template=t:out", "-vault-retry=false", "-vault-renew-token=false", "-vault-token=t0ken"];
    let mut command = template_command(directory.path(), unique_address(), &words);
    command.env_remove("NO_PROXY").env_remove("no_proxy").envs([
        ("VAULT_ADDR", "https://vault.invalid:8200/prefix/".to_owned()),
        ("HTTPS_PROXY", format!("http://{proxy}")),
        ("VAULT_CACERT_BYTES", issued.cert.pem()),
    ]);
    let expected = "CONNECT vault.invalid:8200 HTTP/1.1, GET /prefix/v1/a/b HTTP/1.1";
    assert_eq!(render_once(&mut command, directory.path()), expected);
}

#[test]
fn an_http_error_page_is_summarized_on_one_line_without_secrets() {
    let long = "x".repeat(5_000);
    for (status, body, expected) in [
        (503, "no healthy\u{7}upstream\nsecond line", ": no healthy upstream"),
        (502, "<html><style>p {}</style>\n<TITLE>Bad\nGateway</TITLE><p>text</p></html>", ": Bad Gateway"),
        (503, "<html><body><h1>Service Unavailable</h1>No server</body></html>", ": Service Unavailable"),
        (403, r#"{"message": "Forbidden"}"#, ": Forbidden"),
        (400, "bad t0ken, dXNlcjpodW50ZXIy, hunter2, a%21b%40c", ": bad *, <hidden>, *, <hidden>"),
        (500, r#"{"data": {"password": "cut off"#, ""),
        (500, &long, &format!(": {}", &long[..300])),
    ] {
        let response =
            format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let proxy = start_mock_server(move |mut stream| {
            drop(read_request_line(&stream).and_then(|_| stream.write_all(response.as_bytes())));
        });
        let directory = tempfile::tempdir().unwrap();
        write_config_file(directory.path(), "t", r#"{{ secret "a?code=a!b@c" }}"#);
        let words = ["-template=t:out", "-once", "-vault-retry=false", "-vault-renew-token=false"];
        let mut command = template_command(directory.path(), unique_address(), &words);
        command.env("VAULT_ADDR", format!("http://user:hunter2@{proxy}")).env("VAULT_TOKEN", "t0ken");
        let (code, errors) = exit_code_and_stderr(&command.output().unwrap());
        assert!(code == Some(14) && errors.ends_with(&format!("with status {status}{expected}\n")), "{errors}");
    }
}
