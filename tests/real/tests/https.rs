//! The HTTPS API, used by curl and by the lictor and Consul CLIs. The certificates come from `lictor tls` or
//! `consul tls`.

use std::path::{Path, PathBuf};
use std::process::Command;

use real::address::unique_address;
use real::agent::{Agent, Binary, write_config_file};
use real::tools::tools_dir;
use tempfile::TempDir;

/// Runs a command in `folder`. Returns whether it succeeded, and its output.
fn run(folder: &Path, program: &Path, words: &[&str]) -> (bool, String) {
    let ran = Command::new(program).args(words).current_dir(folder).output().expect("the program can be started");
    let said = [ran.stdout, ran.stderr].concat();
    (ran.status.success(), String::from_utf8_lossy(&said).into_owned())
}

/// Creates a directory with a new CA, a certificate for a server at `address`, and a client certificate.
fn create_certificates(issuer: Binary, address: &str) -> TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let address = format!("-additional-ipaddress={address}");
    for words in [
        &["tls", "ca", "create"][..],
        &["tls", "cert", "create", "-server", &address],
        &["tls", "cert", "create", "-cli"],
    ] {
        let (succeeded, said) = run(folder.path(), &issuer.path(), words);
        assert!(succeeded, "{issuer:?} {words:?}: {said}");
    }
    folder
}

/// Fetches a path with curl. Returns whether it succeeded, and the response or error.
fn curl(agent: &Agent, folder: &Path, with_certificate: bool, path: &str) -> (bool, String) {
    let url = format!("https://{}:8501{path}", agent.address);
    let mut words = vec!["-sS", "--cacert", "consul-agent-ca.pem", &url];
    if with_certificate {
        words.extend(["--cert", "dc1-cli-consul-0.pem", "--key", "dc1-cli-consul-0-key.pem"]);
    }
    run(folder, Path::new("curl"), &words)
}

/// Returns two commands that print the key `a`: one uses python-consul, and the other uses the npm client.
fn client_library_commands(address: &str) -> [(PathBuf, Vec<String>); 2] {
    let tools = tools_dir();
    let python = format!(
        "import consul\n\
         files = ('dc1-cli-consul-0.pem', 'dc1-cli-consul-0-key.pem')\n\
         client = consul.Consul('{address}', 8501, scheme='https', verify='consul-agent-ca.pem', cert=files)\n\
         print(client.kv.get('a')[1]['Value'].decode())"
    );
    let npm = format!(
        "const read = (name) => require('fs').readFileSync(name);\n\
         const Consul = require('{}/npm/node_modules/consul');\n\
         const files = {{ ca: read('consul-agent-ca.pem'), cert: read('dc1-cli-consul-0.pem'), key: read('dc1-cli-consul-0-key.pem') }};\n\
         new Consul({{ host: '{address}', port: 8501, secure: true, ...files }}).kv.get('a').then((found) => console.log(found.Value));",
        tools.display()
    );
    [(tools.join("python/bin/python"), vec!["-c".to_owned(), python]), ("node".into(), vec!["-e".to_owned(), npm])]
}

#[test]
fn https_clients_can_connect_with_certificates_created_by_lictor_or_consul() {
    for issuer in [Binary::Lictor, Binary::Consul] {
        let address = unique_address();
        let files = create_certificates(issuer, &address.to_string());
        let folder = files.path().display();
        let config = format!(
            r#"ports {{ https = 8501 }}
            tls {{ https {{
                ca_file = "{folder}/consul-agent-ca.pem"
                cert_file = "{folder}/dc1-server-consul-0.pem"
                key_file = "{folder}/dc1-server-consul-0-key.pem"
                verify_incoming = true
            }} }}"#
        );
        let config = format!("-config-file={}", write_config_file(files.path(), "agent.hcl", &config));
        let mut agent = Agent::start_at(address, Binary::Lictor, &["-dev", &config]);
        agent.wait_for_leadership();

        let server = format!("-http-addr=https://{address}:8501");
        let tls = [
            "-ca-file=consul-agent-ca.pem",
            "-client-cert=dc1-cli-consul-0.pem",
            "-client-key=dc1-cli-consul-0-key.pem",
        ];
        for (program, value) in [(Binary::Lictor, "1"), (Binary::Consul, "2")] {
            let words = [&["kv", "put", &server], &tls[..], &["a", value]].concat();
            assert_eq!(run(files.path(), &program.path(), &words), (true, "Success! Data written to: a\n".to_owned()));
            assert_eq!(curl(&agent, files.path(), true, "/v1/kv/a?raw"), (true, value.to_owned()), "{issuer:?}");
        }
        for (program, words) in client_library_commands(&address.to_string()) {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            assert_eq!(run(files.path(), &program, &words), (true, "2\n".to_owned()), "{issuer:?} {program:?}");
        }
        let (succeeded, said) = curl(&agent, files.path(), false, "/v1/kv/a?raw");
        assert!(!succeeded && said.contains("certificate required"), "{said}");
    }
}

#[test]
fn reload_replaces_certificates_and_rejects_bad_files() {
    let address = unique_address();
    let files = create_certificates(Binary::Lictor, &address.to_string());
    let folder = files.path().display();
    let config = format!(
        r#"ports {{ https = 8501 }}
        cert_file = "{folder}/dc1-server-consul-0.pem"
        key_file = "{folder}/dc1-server-consul-0-key.pem""#
    );
    let config = format!("-config-file={}", write_config_file(files.path(), "agent.hcl", &config));
    let mut agent = Agent::start_at(address, Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    assert!(curl(&agent, files.path(), false, "/v1/status/leader").0);

    let later = create_certificates(Binary::Lictor, &address.to_string());
    let copy = |name: &str| std::fs::copy(later.path().join(name), files.path().join(name)).expect("both are there");
    copy("dc1-server-consul-0.pem");
    let (succeeded, said) = agent.run_cli(&["reload"]);
    assert!(!succeeded && said.contains("does not belong to the certificate"), "{said}");
    assert!(curl(&agent, files.path(), false, "/v1/status/leader").0, "what it had goes on");

    copy("dc1-server-consul-0-key.pem");
    assert!(agent.run_cli(&["reload"]).0);
    assert!(curl(&agent, later.path(), false, "/v1/status/leader").0, "the new authority's");
    assert!(!curl(&agent, files.path(), false, "/v1/status/leader").0, "the old one's is no longer shown");
}

#[test]
fn certificates_are_read_again_when_their_files_change() {
    let address = unique_address();
    let files = create_certificates(Binary::Lictor, &address.to_string());
    let folder = files.path().display();
    let config = format!(
        r#"auto_reload_config = true
        ports {{ https = 8501 }}
        cert_file = "{folder}/dc1-server-consul-0.pem"
        key_file = "{folder}/dc1-server-consul-0-key.pem""#
    );
    let config = format!("-config-file={}", write_config_file(files.path(), "agent.hcl", &config));
    let mut agent = Agent::start_at(address, Binary::Lictor, &["-dev", &config]);
    agent.wait_for_leadership();
    let later = create_certificates(Binary::Lictor, &address.to_string());
    for name in ["dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem"] {
        std::fs::copy(later.path().join(name), files.path().join(name)).expect("both are there");
    }
    agent.wait_for_line("Configuration reload complete");
    assert!(curl(&agent, later.path(), false, "/v1/status/leader").0, "the new authority's");
}
