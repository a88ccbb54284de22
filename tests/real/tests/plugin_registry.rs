//! `plugin publish` and `plugin pull` against Debian's `docker-registry`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use real::agent::{Agent, Binary};
use real::guests::{guest_component, sha256_of_file, write_file};
use real::plugins::lictor_command;
use real::servers::{Server, start_mock_server};
use real::tools::{expect_success, installed_tool_command};
use serde_json::{Value, json};
use tempfile::TempDir;

const PASSWORD: &str = "open sesame";

/// An `htpasswd` line for the user `ci`, with the bcrypt hash of [`PASSWORD`].
const HTPASSWD: &str = "ci:$2b$04$hf43M2JxH9OxLi8MmqN50uqAfFFEUPYoDyXQ8/wGKTpN/a9h.HLYC\n";

const LOGIN_FLAGS: [&str; 2] = ["-username=ci", "-password-file=password"];

/// A working directory with `trivial.wasm`, `password`, `htpasswd` and the registry's storage.
struct Workspace(TempDir);

impl Workspace {
    fn new() -> Workspace {
        let directory = tempfile::tempdir().expect("a temporary directory");
        write_file(directory.path(), "trivial.wasm", &guest_component("trivial"));
        write_file(directory.path(), "password", format!("{PASSWORD}\n").as_bytes());
        write_file(directory.path(), "htpasswd", HTPASSWD.as_bytes());
        Workspace(directory)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Starts a registry. `configure` extends its configuration.
    fn start_registry(&self, configure: impl FnOnce(&mut Value, SocketAddr)) -> Server {
        Server::start(|directory, address| {
            let storage = json!({"filesystem": {"rootdirectory": self.path("storage")}});
            let mut config = json!({"version": "0.1", "storage": storage, "http": {"addr": address.to_string()}});
            configure(&mut config, address);
            let mut command = installed_tool_command("docker-registry");
            command.arg("serve").arg(write_file(directory, "config.yml", config.to_string().as_bytes()));
            command
        })
    }

    /// Runs `lictor plugin`. Returns its standard output, or its standard error if it fails.
    fn run_plugin_command(&self, words: &[&str], flags: &[&str]) -> Result<String, String> {
        let done = lictor_command(&["plugin"])
            .args(words)
            .args(flags)
            .current_dir(self.0.path())
            .output()
            .expect("lictor runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        assert!(!text(&done.stderr).contains(PASSWORD));
        if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stderr)) }
    }

    /// Publishes `trivial.wasm`, and returns its registry reference, which includes the digest.
    fn publish(&self, registry: &Server, flags: &[&str]) -> Result<String, String> {
        self.run_plugin_command(&["publish", "trivial.wasm", &format!("{}/acme/pulled:1.0", registry.address)], flags)
    }

    /// The registry's file for a blob or manifest.
    fn blob_path(&self, digest: &str) -> PathBuf {
        self.path(&format!("storage/docker/registry/v2/blobs/sha256/{}/{}/data", &digest[7..9], &digest[7..]))
    }

    fn read_json_blob(&self, digest: &str) -> Value {
        serde_json::from_slice(&fs::read(self.blob_path(digest)).expect("the blob exists")).expect("JSON")
    }

    fn run_openssl(&self, arguments: &str) {
        let mut command: Command = installed_tool_command("openssl");
        expect_success(command.args(arguments.split(' ')).current_dir(self.0.path()).output().expect("openssl runs"));
    }

    fn run_oras(&self, arguments: &str) {
        let mut command = installed_tool_command("oras");
        expect_success(command.args(arguments.split(' ')).current_dir(self.0.path()).output().expect("oras runs"));
    }

    fn basic_auth(&self) -> Value {
        json!({"htpasswd": {"realm": "test", "path": self.path("htpasswd")}})
    }

    fn assert_plugin_was_pulled(&self) {
        assert_eq!(fs::read(self.path("pulled.wasm")).expect("the file was pulled"), guest_component("trivial"));
    }
}

fn manifest_digest(reference: &str) -> &str {
    reference.split_once('@').expect("a pinned reference").1
}

/// Starts an HTTP server that responds with `respond(request head)`. Returns its address and the request heads that it
/// has received.
fn start_recording_http_server(
    respond: impl Fn(&str) -> (u16, Vec<u8>) + Send + 'static,
) -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let heads = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&heads);
    let address = start_mock_server(move |mut stream| {
        let lines = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
        let head = lines.collect::<Vec<_>>().join("\n");
        let (status, body) = respond(&head);
        received.lock().expect("no thread panicked").push(head);
        let head = format!("HTTP/1.1 {status} -\r\ncontent-length: {}\r\n\r\n", body.len());
        let _ = stream.write_all(&[head.as_bytes(), &body].concat());
    });
    (address, heads)
}

#[test]
fn a_signed_release_can_be_published_to_a_registry_and_pulled_back_intact() {
    let work = Workspace::new();
    let registry = work.start_registry(|_, _| {});
    let public_key = work.run_plugin_command(&["keygen"], &[]).unwrap();
    let flags = ["-plain-http", "-key=plugin.key", "-target=portable"];

    let reference = work.publish(&registry, &flags).unwrap();

    assert_eq!(work.publish(&registry, &flags).unwrap(), reference, "the same files have the same digest");
    let component = sha256_of_file(&work.path("trivial.wasm").display().to_string());
    let manifest = work.read_json_blob(manifest_digest(&reference));
    let [layer] = &manifest["layers"].as_array().unwrap()[..] else { panic!("not one layer: {manifest}") };
    assert_eq!((&layer["mediaType"], &layer["digest"]), (&json!("application/wasm"), &json!(component)));
    assert_eq!(manifest["config"]["mediaType"], "application/vnd.wasm.config.v0+json");
    let config = work.read_json_blob(manifest["config"]["digest"].as_str().unwrap());
    assert_eq!(
        json!([config["architecture"], config["os"], config["layerDigests"]]),
        json!(["wasm", "wasip2", [component]])
    );
    assert!(config["component"]["exports"].to_string().contains("lictor:plugin/check@"), "{config}");

    work.run_plugin_command(&["pull", &reference], &["-plain-http"]).unwrap();
    work.assert_plugin_was_pulled();
    work.run_plugin_command(&["verify", "pulled.wasm", "-key", &public_key], &[]).unwrap();
    let settings = format!("plugin_trust = [{public_key:?}] plugin_compile = false plugin \"trivial\" {{}}");
    let mut agent = Agent::start(Binary::Lictor, &["-dev", "-hcl", &settings]);
    agent.wait_for_leadership();
    let (is_pushed, output) = agent.run_cli(&["plugin", "push", &work.path("pulled.wasm").display().to_string()]);
    assert!(is_pushed, "{output}");
    agent.wait_for_line("activated a plugin version");

    let unsigned = work.publish(&registry, &["-plain-http"]).unwrap();
    work.run_plugin_command(&["pull", &unsigned], &["-plain-http"]).unwrap();
    let leftovers = ["pulled.wasm.sig", "pulled.wasm.release", "pulled.wasm.release.sig"];
    assert!(!leftovers.iter().any(|name| work.path(name).exists()));
}

#[test]
fn a_pull_requires_a_digest_and_verifies_every_blob() {
    let work = Workspace::new();
    let registry = work.start_registry(|_, _| {});
    let reference = work.publish(&registry, &["-plain-http"]).unwrap();
    let pull = |reference: &str| work.run_plugin_command(&["pull", reference], &["-plain-http"]);

    let error = pull(reference.split_once('@').unwrap().0).unwrap_err();
    assert!(error.contains("must include a digest") && error.ends_with(&reference), "{error}");
    let manifest = work.read_json_blob(manifest_digest(&reference));
    let blobs = [&manifest["config"], &manifest["layers"][0]].map(|blob| blob["digest"].as_str().unwrap());
    for digest in [manifest_digest(&reference), blobs[0], blobs[1]] {
        let original = fs::read(work.blob_path(digest)).unwrap();
        let mut changed = original.clone();
        changed[original.windows(4).position(|text| text == b"wasm" || text == b"wasi").unwrap()] = b'v';
        fs::write(work.blob_path(digest), changed).unwrap();
        let error = pull(&reference).unwrap_err();
        assert!(error.contains("does not match the digest") && !work.path("pulled.wasm").exists(), "{error}");
        fs::write(work.blob_path(digest), original).unwrap();
    }
    let unknown = pull(&format!("{}/acme/pulled@sha256:{}", registry.address, "0".repeat(64))).unwrap_err();
    assert!(unknown.contains("404 Not Found"), "{unknown}");
    pull(&reference).unwrap();
}

#[test]
fn publishing_to_an_https_registry_requires_a_trusted_ca_and_valid_credentials() {
    let work = Workspace::new();
    let new_key = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    let registry = work.start_registry(|config, address| {
        work.run_openssl(&format!("{new_key} -subj /CN=ca -keyout ca.key -out ca.pem"));
        work.run_openssl(&format!(
            "{new_key} -subj /CN=registry -keyout tls.key -out tls.pem -CA ca.pem -CAkey ca.key \
             -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{}",
            address.ip()
        ));
        config["http"]["tls"] = json!({"certificate": work.path("tls.pem"), "key": work.path("tls.key")});
        config["auth"] = work.basic_auth();
    });
    let trusted = ["-ca-file=ca.pem", LOGIN_FLAGS[0], LOGIN_FLAGS[1]];

    for (flags, expected) in [
        (&LOGIN_FLAGS[..], "Use -ca-file for a private CA"),
        (&trusted[..1], "log in with -username and -password-file"),
        (&[trusted[0], "-username=other", LOGIN_FLAGS[1]], "check the credentials"),
    ] {
        let error = work.publish(&registry, flags).unwrap_err();
        assert!(error.contains(expected), "{flags:?}: {error}");
    }
    work.run_plugin_command(&["pull", &work.publish(&registry, &trusted).unwrap()], &trusted).unwrap();
    work.assert_plugin_was_pulled();
}

/// Returns a bearer token for the repository `acme/pulled`, and the certificate that the registry must trust to accept
/// the token.
fn signed_token(work: &Workspace) -> (String, PathBuf) {
    work.run_openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=issuer -keyout issuer.key -out issuer.pem");
    let pem = fs::read_to_string(work.path("issuer.pem")).expect("the certificate");
    let certificate: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    let header = json!({"typ": "JWT", "alg": "RS256", "x5c": [certificate]});
    let access = json!([{"type": "repository", "name": "acme/pulled", "actions": ["pull", "push"]}]);
    let claims = json!({"iss": "issuer", "sub": "ci", "aud": "registry", "exp": u32::MAX, "access": access});
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    fs::write(work.path("message"), &message).expect("the directory is writable");
    work.run_openssl("dgst -sha256 -sign issuer.key -out signature message");
    let signature = URL_SAFE_NO_PAD.encode(fs::read(work.path("signature")).expect("the signature"));
    (format!("{message}.{signature}"), work.path("issuer.pem"))
}

#[test]
fn a_bearer_token_is_requested_from_the_token_service_named_by_the_registry() {
    let work = Workspace::new();
    let (token, certificate) = signed_token(&work);
    let login = format!("authorization: Basic {}", STANDARD.encode(format!("ci:{PASSWORD}")));
    let (service, requests) = start_recording_http_server(move |head| match head.contains(&login) {
        true => (200, json!({"token": token}).to_string().into_bytes()),
        false => (401, Vec::new()),
    });
    let registry = work.start_registry(|config, _| {
        let realm = format!("http://{service}/token");
        config["auth"] =
            json!({"token": {"realm": realm, "service": "registry", "issuer": "issuer", "rootcertbundle": certificate}});
    });
    let flags = ["-plain-http", LOGIN_FLAGS[0], LOGIN_FLAGS[1]];

    let error = work.publish(&registry, &flags[..1]).unwrap_err();
    assert!(error.contains("could not get a registry token") && error.contains("log in with"), "{error}");
    work.run_plugin_command(&["pull", &work.publish(&registry, &flags).unwrap()], &flags).unwrap();

    work.assert_plugin_was_pulled();
    let pull_request = requests.lock().unwrap().pop().unwrap();
    assert!(pull_request.starts_with("GET /token?service=registry&scope=repository%3Aacme%2Fpulled%3Apull "));
}

#[test]
fn credentials_are_not_forwarded_to_blob_storage() {
    let work = Workspace::new();
    let reference = work.publish(&work.start_registry(|_, _| {}), &["-plain-http"]).unwrap();
    let root = work.path("storage");
    let (storage, requests) = start_recording_http_server(move |head| {
        let path = Path::new(head.split(' ').nth(1).unwrap()).strip_prefix("/").unwrap();
        (200, fs::read(root.join(path)).unwrap())
    });
    let registry = work.start_registry(|config, _| {
        config["auth"] = work.basic_auth();
        let redirect = json!({"name": "redirect", "options": {"baseurl": format!("http://{storage}")}});
        config["middleware"] = json!({"storage": [redirect]});
    });

    let reference = format!("{}/acme/pulled@{}", registry.address, manifest_digest(&reference));
    work.run_plugin_command(&["pull", &reference, "-plain-http"], &LOGIN_FLAGS).unwrap();

    work.assert_plugin_was_pulled();
    let requests = requests.lock().unwrap();
    assert!(requests.len() == 2 && !requests.concat().to_lowercase().contains("authorization"), "{requests:?}");
}

#[test]
fn a_token_request_uses_the_scope_from_the_registry_challenge() {
    let work = Workspace::new();
    let (service, requests) = start_recording_http_server(|_| (200, br#"{"token": "t"}"#.to_vec()));
    // Mimic a proxy that serves repositories under the path prefix `mirror`. Such a proxy forwards the upstream
    // registry's challenge unchanged, so the scope in the challenge lacks the prefix.
    let challenge = format!(r#"Bearer realm="http://{service}/token",scope="repository:acme/pulled:pull other""#);
    let registry = start_mock_server(move |mut stream| {
        BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
        let _ = write!(stream, "HTTP/1.1 401 -\r\nwww-authenticate: {challenge}\r\ncontent-length: 0\r\n\r\n");
    });

    let reference = format!("{registry}/mirror/acme/pulled:1.0");
    work.run_plugin_command(&["pull", &reference], &["-plain-http"]).unwrap_err();

    let request = requests.lock().unwrap().pop().unwrap();
    assert!(request.starts_with("GET /token?scope=repository%3Aacme%2Fpulled%3Apull&scope=other "), "{request}");
}

#[test]
fn the_oras_cli_can_copy_a_release_between_registries_and_pull_the_plugin_file() {
    let work = Workspace::new();
    let other = Workspace::new();
    let registry = work.start_registry(|_, _| {});
    let mirror = other.start_registry(|_, _| {});
    work.run_plugin_command(&["keygen"], &[]).unwrap();
    let flags = ["-plain-http", "-key=plugin.key", "-target=portable"];
    let digest = manifest_digest(&work.publish(&registry, &flags).unwrap()).to_owned();
    let source = format!("{}/acme/pulled", registry.address);
    let copy = format!("{}/copy/pulled", mirror.address);
    work.run_oras(&format!("attach --plain-http --artifact-type=text/example {source}@{digest} htpasswd"));
    work.publish(&registry, &flags).unwrap();

    work.run_oras(&format!("copy -r --from-plain-http --to-plain-http {source}:1.0 {copy}:1.0"));

    let pulled = work.run_plugin_command(&["pull", &format!("{copy}@{digest}")], &["-plain-http"]).unwrap();
    assert!(pulled.contains("with precompiled variants"), "{pulled}");
    let attached = sha256_of_file(&work.path("htpasswd").display().to_string());
    assert!(other.blob_path(&attached).exists(), "publishing again has removed another referrer");
    work.run_oras(&format!("pull --plain-http --output=oras {copy}:1.0"));
    assert_eq!(fs::read(work.path("oras/trivial.wasm")).unwrap(), guest_component("trivial"));
}
