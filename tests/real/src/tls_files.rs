//! Certificates generated with OpenSSL, and an nginx server that uses them.

use std::fs;

use tempfile::TempDir;

use crate::servers::{Server, nginx_path_directives};
use crate::tools::{expect_success, installed_tool_command};

/// A directory with these certificates, each as `NAME.pem` and `NAME.key`:
///
/// - `ca`: self-signed and marked as a CA, without alternative names
/// - `server`: issued by `ca` for `server.test`
/// - `client`: issued by `ca`
/// - `device`: self-signed with an RSA key, without extensions (X.509 version 1 before OpenSSL 3.2), and expired
pub struct TlsFiles(TempDir);

impl TlsFiles {
    /// Generates the certificates.
    pub fn generate() -> TlsFiles {
        let files = TlsFiles(tempfile::tempdir().expect("a folder"));
        let new_key = "-nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1";
        files.openssl(&format!("req -x509 {new_key} -subj /CN=ca -keyout ca.key -out ca.pem"));
        for name in ["server", "client"] {
            files.openssl(&format!(
                "req -x509 {new_key} -subj /CN={name} -keyout {name}.key -out {name}.pem -CA ca.pem -CAkey ca.key \
                 -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{name}.test"
            ));
        }
        files.openssl("req -new -nodes -newkey rsa:2048 -subj /CN=device -keyout device.key -out device.csr");
        files.openssl("x509 -req -in device.csr -signkey device.key -days 0 -out device.pem");
        files
    }

    /// Returns the absolute path of a file.
    pub fn path(&self, file: &str) -> String {
        self.0.path().join(file).display().to_string()
    }

    /// Returns the SHA-256 fingerprint of a certificate, as OpenSSL prints it.
    pub fn fingerprint(&self, name: &str) -> String {
        let line = self.openssl(&format!("x509 -noout -fingerprint -sha256 -in {name}.pem"));
        line.trim().split_once('=').expect("a fingerprint").1.to_owned()
    }

    /// Starts an HTTPS server with the certificate `name` and these extra directives in its `server` block. The server
    /// responds with `{"battery": "87"}`.
    pub fn start_nginx(&self, name: &str, directives: &str) -> Server {
        Server::start(|folder, address| {
            let certificate = self.path(&format!("{name}.pem"));
            let key = self.path(&format!("{name}.key"));
            let text = format!(
                r#"daemon off; master_process off; pid nginx.pid; events {{}}
                http {{ {} server {{
                    listen {address} ssl; ssl_certificate {certificate}; ssl_certificate_key {key}; {directives}
                    location / {{ return 200 '{{"battery": "87"}}'; }}
                }} }}"#,
                nginx_path_directives(folder)
            );
            fs::write(folder.join("nginx.conf"), text).expect("a file");
            let mut command = installed_tool_command("nginx");
            command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(folder);
            command
        })
    }

    fn openssl(&self, arguments: &str) -> String {
        let done =
            installed_tool_command("openssl").args(arguments.split_whitespace()).current_dir(self.0.path()).output();
        expect_success(done.expect("openssl runs"))
    }
}
