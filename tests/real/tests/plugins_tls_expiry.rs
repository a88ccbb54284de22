//! The `tls-expiry` check against `openssl s_server`: old servers, STARTTLS, and certificate chains with more than one
//! path to a root CA.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::{fs, thread};

use real::plugins::{CheckCase, assert_plugin_results};
use real::servers::{Server, start_mock_server, start_tls_server};
use real::tools::{expect_success, installed_tool_command};
use serde_json::json;

const LOOPBACK_GRANT: &str = "network = [\"127.0.0.0/8:*\"]";
const NEW_EC_KEY_OPTIONS: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

fn openssl(directory: &Path, arguments: &str) {
    let mut command = installed_tool_command("openssl");
    expect_success(command.args(arguments.split(' ')).current_dir(directory).output().expect("openssl runs"));
}

/// Starts a server in `directory`.
fn start_openssl_server(directory: &Path, arguments: &str) -> Server {
    Server::start(|_, address| {
        let mut command = installed_tool_command("openssl");
        command.args(["s_server", "-quiet", "-accept", &address.to_string()]).args(arguments.split(' '));
        command.current_dir(directory);
        command
    })
}

fn tls_expiry_case(address: SocketAddr, status: &'static str, output: &'static str) -> CheckCase {
    (json!({"address": address, "server_name": "localhost"}), status, output)
}

/// Passes bytes between a client and a new connection to `server`, until one of them disconnects.
fn relay(client: &TcpStream, server: SocketAddr) {
    let server = &TcpStream::connect(server).expect("the server listens");
    thread::scope(|scope| {
        for (mut from, mut to) in [(client, server), (server, client)] {
            scope.spawn(move || {
                // Either side may disconnect at any time.
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
    });
}

#[test]
fn the_expiry_check_supports_servers_with_legacy_tls_settings() {
    let directory = tempfile::tempdir().unwrap();
    openssl(directory.path(), "req -x509 -newkey rsa:1024 -nodes -subj /CN=ups -days 20 -keyout key.pem -out ups.pem");
    let [tls_1_0, tls_1_2] = ["-tls1", "-tls1_2"].map(|version| {
        start_openssl_server(
            directory.path(),
            &format!("-key key.pem -cert ups.pem {version} -cipher AES128-SHA:@SECLEVEL=0"),
        )
    });
    let tls_1_0_address = tls_1_0.address;
    // This device disconnects if the ClientHello specifies a version above TLS 1.0.
    let intolerant = start_mock_server(move |client| {
        let mut hello = [0; 11];
        if client.peek(&mut hello).is_ok() && hello[9..] == [3, 1] {
            relay(&client, tls_1_0_address);
        }
    });
    let cases = [
        tls_expiry_case(
            tls_1_0.address,
            "warning",
            "the certificate \"ups\" is valid for 20.0 more days; read with TLS 1.0",
        ),
        tls_expiry_case(tls_1_2.address, "warning", "read with TLS 1.2"),
        tls_expiry_case(intolerant, "warning", "read with TLS 1.0"),
    ];
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}

#[test]
fn the_expiry_check_supports_each_tls_1_3_curve_and_cipher_suite() {
    let servers = [
        ("X25519", "TLS_CHACHA20_POLY1305_SHA256"),
        ("P-256", "TLS_AES_128_GCM_SHA256"),
        ("P-384", "TLS_AES_256_GCM_SHA384"),
        ("P-521", "TLS_AES_256_GCM_SHA384"),
    ]
    .map(|(curve, suite)| start_tls_server(90, &["-tls1_3", "-groups", curve, "-ciphersuites", suite]));
    let cases = servers.each_ref().map(|server| tls_expiry_case(server.address, "passing", "90.0 more days"));
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}

#[test]
fn the_expiry_check_supports_rare_keys() {
    let directory = tempfile::tempdir().unwrap();
    let servers = [
        ("rsa-pss -pkeyopt rsa_keygen_bits:2048", "-tls1_3"),
        ("rsa-pss -pkeyopt rsa_keygen_bits:2048", "-tls1_2"),
        ("ec -pkeyopt ec_paramgen_curve:secp256k1", "-tls1_2 -groups secp256k1"),
        ("ed25519", "-tls1_2 -groups X448"),
    ]
    .map(|(key, options)| {
        openssl(directory.path(), &format!("req -x509 -newkey {key} -nodes -subj /CN=x -days 90 -keyout k -out c"));
        start_openssl_server(directory.path(), &format!("-key k -cert c {options}"))
    });
    let cases = servers.each_ref().map(|server| tls_expiry_case(server.address, "passing", "90.0 more days"));
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}

#[test]
fn a_certificate_is_read_after_starttls() {
    let server = start_tls_server(90, &[]);
    let tls_address = server.address;
    let smtp = start_mock_server(move |mut client| {
        let mut commands = BufReader::new(client.try_clone().unwrap()).lines().map_while(Result::ok);
        let _ = client.write_all(b"220-mail\r\n220 ready\r\n");
        if commands.next().is_some_and(|command| command.starts_with("EHLO "))
            && client.write_all(b"250-mail\r\n250 STARTTLS\r\n").is_ok()
            && commands.next().is_some_and(|command| command == "STARTTLS")
            && client.write_all(b"220 go ahead\r\n").is_ok()
        {
            relay(&client, tls_address);
        }
    });
    let cases = [
        (json!({"address": smtp, "starttls": "smtp"}), "passing", "\"localhost\" is valid for 90.0 more days"),
        (json!({"address": smtp, "starttls": "pop3"}), "critical", "replied \"220 ready\" instead of \"+OK\""),
    ];
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}

#[test]
fn the_expiry_check_ignores_chain_certificates_that_a_client_does_not_need() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    openssl(
        directory,
        &format!("req -x509 {NEW_EC_KEY_OPTIONS} -subj /CN=old-root -keyout old-root.key -out old-root.pem"),
    );
    for name in ["root", "ca", "leaf"] {
        openssl(
            directory,
            &format!("req -new {NEW_EC_KEY_OPTIONS} -subj /CN={name} -keyout {name}.key -out {name}.csr"),
        );
    }
    for (file, subject, issuer, days) in [
        ("root", "root", "old-root", 0),
        ("ca", "ca", "root", 20),
        ("old-ca", "ca", "root", 0),
        ("leaf", "leaf", "ca", 90),
    ] {
        let signer = format!("-CA {issuer}.pem -CAkey {issuer}.key");
        openssl(directory, &format!("x509 -req -in {subject}.csr {signer} -days {days} -out {file}.pem"));
    }
    let [renewed, cross_signed] = [["old-ca", "ca"], ["ca", "root"]].map(|files| {
        let chain = files.map(|file| fs::read(directory.join(format!("{file}.pem"))).unwrap()).concat();
        fs::write(directory.join(files.concat()), chain).unwrap();
        start_openssl_server(directory, &format!("-key leaf.key -cert leaf.pem -cert_chain {}", files.concat()))
    });
    let ca_expires = "the CA certificate \"ca\" is valid for 20.0 more days";
    let cases = [
        tls_expiry_case(renewed.address, "warning", ca_expires),
        tls_expiry_case(cross_signed.address, "critical", "the CA certificate \"root\""),
        (json!({"address": cross_signed.address, "root_names": ["root"]}), "warning", ca_expires),
    ];
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}

#[test]
fn a_handshake_failure_after_a_valid_certificate_is_a_warning() {
    let mutual = start_tls_server(90, &["-tls1_2", "-Verify", "1"]);
    let plain = start_tls_server(90, &["-tls1_2"]);
    let plain_address = plain.address;
    // This server responds to the ClientHello, and then disconnects without finishing the handshake.
    let broken = start_mock_server(move |mut client| {
        let mut server = TcpStream::connect(plain_address).unwrap();
        let mut hello = [0; 4096];
        let mut reply = Vec::new();
        let length = client.read(&mut hello).unwrap();
        server.write_all(&hello[..length]).unwrap();
        server.shutdown(Shutdown::Write).unwrap();
        server.read_to_end(&mut reply).unwrap();
        let server_hello_done = reply.windows(9).position(|bytes| bytes == [22, 3, 3, 0, 4, 14, 0, 0, 0]).unwrap();
        client.write_all(&reply[..server_hello_done + 9]).unwrap();
        // Closing the socket with the client's next message unread would reset the connection instead.
        client.shutdown(Shutdown::Write).unwrap();
        let _ = io::copy(&mut client, &mut io::sink());
    });
    let cases = [
        tls_expiry_case(mutual.address, "passing", "the server requires a client certificate"),
        tls_expiry_case(
            broken,
            "warning",
            "90.0 more days; but the handshake then failed: the server closed the connection",
        ),
    ];
    assert_plugin_results("tls-expiry", LOOPBACK_GRANT, &cases);
}
