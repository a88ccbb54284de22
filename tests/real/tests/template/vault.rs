//! The Vault template functions against a mock server. `real_vault` tests the same functions against Vault itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::sync::{Arc, Mutex};

use real::http::get;
use serde_json::{Value, json};

use super::*;

/// A mock Vault server that logs each request as `METHOD TARGET TOKEN BODY`.
pub(super) struct MockVault {
    pub(super) url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl MockVault {
    /// Starts the server. `respond` receives the path below `/v1/` and the number of earlier requests for that path. If
    /// the JSON from `respond` has the fields `location` or `date`, they become response headers.
    ///
    /// Mount lookups (`sys/internal/ui/mounts/PATH`) are special. If `PATH` starts with `team`, the lookup goes to
    /// `respond`. All other lookups get a built-in response.
    pub(super) fn start(respond: impl Fn(&str, usize) -> (u16, Value) + Send + 'static) -> MockVault {
        let listener = TcpListener::bind((unique_address(), 0)).expect("a free port");
        let vault = MockVault {
            url: format!("http://{}", listener.local_addr().expect("a bound socket")),
            requests: Arc::default(),
        };
        let requests = Arc::clone(&vault.requests);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut reader = BufReader::new(&stream);
                let head: Vec<String> =
                    (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
                let header = |name| head.iter().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
                let Some((method, rest)) = head.first().and_then(|line| line.split_once(" /v1/")) else { continue };
                let path = rest.trim_end_matches(" HTTP/1.1");
                let mut body = String::new();
                let _ = reader.take(header("content-length: ").parse().unwrap_or(0)).read_to_string(&mut body);
                let mut requests = requests.lock().expect("no thread panicked");
                let start = format!("{method} {path} ");
                let (status, response) = match path.strip_prefix("sys/internal/ui/mounts/") {
                    Some(path) if path.starts_with("kv") => {
                        (200, json!({"data": {"path": "kv/", "type": "kv", "options": {"version": "2"}}}))
                    }
                    Some(path) if !path.starts_with("team") => (403, json!({"errors": ["permission denied"]})),
                    _ => respond(path, requests.iter().filter(|line| format!("{line} ").starts_with(&start)).count()),
                };
                requests.push(format!("{start}{} {body}", header("x-vault-token: ")).trim_end().to_owned());
                let [location, date] = ["location", "date"].map(|name| response[name].as_str().unwrap_or_default());
                let _ = write!(
                    stream,
                    "HTTP/1.1 {status} X\r\nlocation: {location}\r\ndate: {date}\r\nconnection: close\r\n\r\n{response}"
                );
            }
        });
        vault
    }

    pub(super) fn request_count(&self, request: &str) -> usize {
        self.requests.lock().expect("no thread panicked").iter().filter(|line| *line == request).count()
    }

    pub(super) fn lictor_template_command(&self, folder: &Path, text: &str, words: &[&str]) -> Command {
        write_config_file(folder, "t", text);
        let mut command = template_command(folder, unique_address(), &[&["-template=t:out"], words].concat());
        command.env("VAULT_ADDR", &self.url).env("VAULT_TOKEN", "t0ken");
        command
    }
}

#[test]
fn a_template_can_read_list_and_write_vault_secrets() {
    let vault = MockVault::start(|path, _| match path {
        "kv/data/app?version=2" => (200, json!({"data": {"data": {"password": "p", "port": 12_345_678}}})),
        "kv/metadata?list=true" => (200, json!({"data": {"keys": ["b", "a"]}})),
        "old/app" => (200, json!({"lease_duration": 60, "data": {"name": "x"}})),
        "auth/token/create" => (200, json!({"auth": {"client_token": "child"}})),
        "auth/token/renew-self" => (400, json!({"errors": ["lease is not renewable"]})),
        _ => (404, json!({"errors": []})),
    });
    let directory = tempfile::tempdir().unwrap();
    let text = r#"{{ with secret "kv/app?version=2" }}{{ .Data.data | toJSON }} {{ eq .Data.data.port "12345678" }}{{ end }} {{ secrets "kv/" }} {{ secrets "none" }}
{{ with secret "auth/token/create" (printf "policies=%v" (secret "/old/app").LeaseDuration) }}{{ .Auth.ClientToken }}{{ end }}"#;
    let done = vault.lictor_template_command(directory.path(), text, &["-once"]).output().unwrap();
    assert_eq!(exit_code_and_stderr(&done), (Some(0), String::new()));
    wait_for_file_content(&directory.path().join("out"), "{\"password\":\"p\",\"port\":12345678} true [a b] []\nchild");
    assert_eq!(vault.request_count(r#"PUT auth/token/create t0ken {"policies":"60"}"#), 1);
    let done = vault
        .lictor_template_command(directory.path(), r#"{{ secret "kv/none" }}"#, &["-once", "-vault-retry=false"])
        .output();
    let (code, text) = exit_code_and_stderr(&done.unwrap());
    assert!(code == Some(14) && text.ends_with("vault.read(kv/none): no secret exists at kv/none\n"), "{text}");
}

#[test]
fn the_vault_token_and_leases_are_renewed_and_an_expiring_secret_is_replaced() {
    let vault = MockVault::start(|path, count| match (path, count) {
        ("db/creds/app", 0) => {
            (200, json!({"lease_id": "l1", "renewable": true, "lease_duration": 6, "data": {"user": "u1"}}))
        }
        ("db/creds/app", _) => (200, json!({"lease_id": "l2", "lease_duration": 9_000, "data": {"user": "u2"}})),
        ("sys/leases/renew", 0) => (200, json!({"lease_duration": 1})),
        ("auth/token/renew-self", 0) => (503, json!({"errors": ["Vault is sealed"]})),
        ("auth/token/renew-self", _) => (200, json!({"auth": {"lease_duration": 2}})),
        _ => (404, Value::Null),
    });
    let directory = tempfile::tempdir().unwrap();
    let text = r#"{{ with secret "db/creds/app" }}{{ .Data.user }}{{ end }}"#;
    let _running = RunningCommand::start(vault.lictor_template_command(directory.path(), text, &[]));
    wait_for_file_content(&directory.path().join("out"), "u2");
    assert_eq!(vault.request_count(r#"PUT sys/leases/renew t0ken {"lease_id":"l1"}"#), 1);
    poll_until(AGENT_TIMEOUT, "renewals of the token", || {
        (vault.request_count("PUT auth/token/renew-self t0ken") >= 3).then_some(())
    });
}

#[test]
fn secrets_are_fetched_again_when_the_wrapped_token_file_changes() {
    let vault = MockVault::start(|path, count| match path {
        "sys/wrapping/unwrap" => (200, json!({"auth": {"client_token": format!("inner{count}")}})),
        _ => (200, json!({"data": {"count": count}})),
    });
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    write_config_file(folder, "token", "outer0\n");
    let words = ["-vault-agent-token-file=token", "-vault-unwrap-token"];
    let running = RunningCommand::start(vault.lictor_template_command(
        folder,
        r#"{{ with secret "a" }}{{ .Data.count }}{{ end }}"#,
        &words,
    ));
    wait_for_file_content(&folder.join("out"), "0");
    running.signal(Signal::HUP);
    wait_for_file_content(&folder.join("out"), "1");
    fs::rename(write_config_file(folder, "next", r#"{"token": "outer1"}"#), folder.join("token")).unwrap();
    wait_for_file_content(&folder.join("out"), "2");
    let requests = ["PUT sys/wrapping/unwrap outer0", "GET a inner0", "PUT sys/wrapping/unwrap outer1", "GET a inner1"];
    assert_eq!(requests.map(|request| vault.request_count(request)), [1, 2, 1, 1]);
}

#[test]
fn the_pki_cert_function_reuses_the_certificate_in_the_destination_file() {
    let vault = MockVault::start(|_, _| {
        let directory = tempfile::tempdir().unwrap();
        for words in [&["tls", "ca", "create"][..], &["tls", "cert", "create", "-server"]] {
            real::tools::expect_success(
                Command::new(Binary::Lictor.path()).args(words).current_dir(&directory).output().unwrap(),
            );
        }
        let files = ["dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem", "consul-agent-ca.pem"];
        let [leaf, key, ca] = files.map(|name| fs::read_to_string(directory.path().join(name)).unwrap());
        // Return the key and both certificates in one field, as Vault does for `format=pem_bundle`.
        let bundle = format!("{key}{leaf}{ca}");
        (200, json!({"data": {"certificate": bundle.trim(), "private_key": key.trim(), "issuing_ca": ca.trim()}}))
    });
    let directory = tempfile::tempdir().unwrap();
    let render = |fields: &str| {
        let text = format!(r#"{{{{ with pkiCert "pki/issue/web" "common_name=localhost" }}}}{fields}{{{{ end }}}}"#);
        let done = vault.lictor_template_command(directory.path(), &text, &["-once"]).output().unwrap();
        assert_eq!(exit_code_and_stderr(&done), (Some(0), String::new()));
        fs::read_to_string(directory.path().join("out")).unwrap()
    };
    let issued = || vault.request_count(r#"PUT pki/issue/web t0ken {"common_name":"localhost"}"#);
    assert_eq!(render("{{ .Cert }}").matches("-----BEGIN").count(), 1);
    let first = render("{{ .CA }}{{ .Cert }}{{ .Key }}");
    assert_eq!((first.matches("-----BEGIN").count(), issued()), (3, 2), "a certificate without its key is not reused");
    assert_eq!((render("{{ .CA }}{{ .Cert }}{{ .Key }}"), issued()), (first, 2));
}

#[test]
fn a_new_file_with_a_secret_is_private_unless_perms_is_set() {
    let vault = MockVault::start(|_, _| (200, json!({"data": {"password": "hunter2"}})));
    let secret = r#"{{ (secret "a").Data.password | base64Encode }}"#;
    let certificate = r#"{{ (sprig_genCA "ca" 1).Cert }}"#;
    for (text, perms, existing, expected) in [
        ("plain", "", None, 0o644),
        (certificate, "", None, 0o644),
        (secret, "", None, 0o600),
        (r#"{{ if false }}{{ secret "a" }}{{ end }}"#, "", None, 0o600),
        (r#"{{ sprig_genPrivateKey "ecdsa" | base64Encode }}"#, "", None, 0o600),
        ("-----BEGIN EC PRIVATE KEY-----", "", None, 0o600),
        (r#"{{ env "VAULT_TOKEN" }}"#, "", None, 0o600),
        (secret, "perms = 0640", None, 0o640),
        (secret, "", Some(0o664), 0o664),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        if let Some(mode) = existing {
            fs::write(&file, "").unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        }
        write_config_file(
            directory.path(),
            "c.hcl",
            &format!(r#"template {{ source = "t" destination = "file" {perms} }}"#),
        );
        let done = vault.lictor_template_command(directory.path(), text, &["-once", "-config=c.hcl"]).output().unwrap();
        assert_eq!(exit_code_and_stderr(&done), (Some(0), String::new()));
        assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, expected, "{text} {perms}");
    }
}

#[test]
fn secrets_reach_neither_the_log_nor_the_api() {
    let vault = MockVault::start(|path, _| match path {
        "a" => (200, json!({"data": {"password": "hunter2"}})),
        _ => (400, json!({"errors": ["the value hunter2 is not allowed for t0ken"]})),
    });
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path();
    let mut config = format!("vault {{ address = \"{}\" token = \"t0ken\" }}\n", vault.url);
    let actions = [
        "{{ parseInt . }}",
        "{{ range . }}{{ end }}",
        "{{ executeTemplate . }}",
        "{{ spew_dump . }}{{ secret \"b\" \"p=hunter2\" }}",
    ];
    for (number, action) in actions.iter().enumerate() {
        let text =
            format!(r#"{{{{ with secret "a" }}}}{{{{ with .Data.password }}}}{action}{{{{ end }}}}{{{{ end }}}}"#);
        let source = write_config_file(folder, &format!("t{number}"), &text);
        config.push_str(&format!("template {{ source = \"{source}\" destination = \"{source}.out\" }}\n"));
    }
    let config = format!("-config-file={}", write_config_file(folder, "agent.hcl", &config));
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-log-level=trace", &config]);
    agent.wait_for_line("vault.write(b): Vault responded with status 400: the value * is not allowed");
    let states = get(agent.address, "/v1/agent/templates").to_string();
    assert_eq!(states.matches("the details are hidden").count(), 3, "{states}");
    let all = format!("{states}{}{}", get(agent.address, "/v1/agent/self"), agent.output_lines().join("\n"));
    assert!(!all.contains("hunter2") && !all.contains("t0ken"), "{all}");
}

#[test]
fn the_vault_client_follows_at_most_one_redirect_from_a_standby_node() {
    let active = MockVault::start(|path, _| match path {
        "a" => (200, json!({"data": {"v": "x"}})),
        _ => (307, json!({"location": "unused"})),
    });
    let url = active.url.clone();
    let standby = MockVault::start(move |path, _| (307, json!({"location": format!("{url}/v1/{path}")})));
    let directory = tempfile::tempdir().unwrap();
    let run = |text| {
        exit_code_and_stderr(
            &standby
                .lictor_template_command(
                    directory.path(),
                    text,
                    &["-once", "-vault-retry=false", "-vault-renew-token=false"],
                )
                .output()
                .unwrap(),
        )
    };
    assert_eq!(run(r#"{{ (secret "a" "k=v").Data.v }}"#), (Some(0), String::new()));
    wait_for_file_content(&directory.path().join("out"), "x");
    assert_eq!(active.request_count(r#"PUT a t0ken {"k":"v"}"#), 1);
    let (code, text) = run(r#"{{ secret "b" }}"#);
    assert!(code == Some(14) && text.contains("only one redirect"), "{text}");
}

#[test]
fn the_client_logs_in_again_with_the_latest_kubernetes_jwt_if_its_token_is_revoked() {
    let directory = tempfile::tempdir().unwrap();
    let folder = directory.path().to_owned();
    write_config_file(&folder, "jwt", "first\n");
    let vault = MockVault::start(move |path, count| match (path, count) {
        ("auth/pods/login", 0) => {
            write_config_file(&folder, "jwt", "second");
            (200, json!({"auth": {"client_token": "t0", "lease_duration": 4, "renewable": true}}))
        }
        ("auth/pods/login", _) => (200, json!({"auth": {"client_token": "t1"}})),
        ("a", _) => (200, json!({"data": {}})),
        _ => (403, json!({"errors": ["permission denied"]})),
    });
    let mut command = vault.lictor_template_command(directory.path(), r#"{{ secret "a" }}"#, &[]);
    command.env_remove("VAULT_TOKEN").envs([
        ("VAULT_K8S_AUTH_ROLE_NAME", "web"),
        ("VAULT_K8S_SERVICE_MOUNT_PATH", "pods"),
        ("VAULT_K8S_SERVICE_ACCOUNT_TOKEN_PATH", "jwt"),
    ]);
    let _running = RunningCommand::start(command);
    poll_until(AGENT_TIMEOUT, "a read with the second token", || (vault.request_count("GET a t1") > 0).then_some(()));
    let logins = ["first", "second"].map(|jwt| format!("PUT auth/pods/login  {}", json!({"role": "web", "jwt": jwt})));
    assert_eq!(logins.map(|login| vault.request_count(&login)), [1, 1]);
    assert_eq!(vault.request_count("PUT auth/token/renew-self t0"), 1);
}

#[test]
fn a_vault_connection_error_omits_the_query_parameters() {
    let directory = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind((unique_address(), 0)).unwrap();
    let vault = MockVault { url: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };
    // The server responds to the mount lookup, but closes the connection when the secret itself is read.
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            if lines.take_while(|line| !line.is_empty()).filter(|line| line.contains("/mounts/")).count() > 0 {
                let _ = write!(stream, "HTTP/1.1 403 X\r\nconnection: close\r\n\r\n");
            }
        }
    });
    let mut command = vault.lictor_template_command(
        directory.path(),
        r#"{{ secret "a?code=hunter2" }}"#,
        &["-once", "-vault-retry=false"],
    );
    let (code, text) = exit_code_and_stderr(&command.output().unwrap());
    assert!(code == Some(14) && text.contains("/v1/a\"") && !text.contains("hunter2"), "{text}");
}
