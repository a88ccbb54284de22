//! Servers that plugins are tested against. Some are in-process mocks. The others come from Debian's packages, and each
//! runs as a process with its own temporary directory and address. Dropping a `Server` kills its process by PID.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

use crate::address::unique_address;
use crate::agent::AGENT_TIMEOUT;
use crate::pool::poll_until;
use crate::tools::{expect_success, installed_tool_command};

/// A process that listens on loopback.
pub struct Server {
    /// The address that the server listens on.
    pub address: SocketAddr,
    command: Command,
    process: Child,
    folder: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        // Killing fails if the process has exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The port of every address that `free_address` returns. Ephemeral ports are higher.
const PORT: u16 = 7100;

/// Returns an unused address. The address stays reserved, so no other test can take it before a slow server binds to
/// it.
pub fn free_address() -> SocketAddr {
    SocketAddr::from((unique_address(), PORT))
}

impl Server {
    /// Starts a server and waits until it accepts connections. `command` builds the server's command from a directory
    /// and an address.
    ///
    /// # Panics
    /// If the program is not installed, exits, or does not start listening.
    pub fn start(command: impl FnOnce(&Path, SocketAddr) -> Command) -> Server {
        let folder = tempfile::tempdir().expect("a folder");
        let address = free_address();
        let mut command = command(folder.path(), address);
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let process = process.unwrap_or_else(|error| panic!("{command:?}: {error}; run tests/setup first"));
        let server = Server { address, command, process, folder };
        poll_until(AGENT_TIMEOUT, "server that accepts", || TcpStream::connect(address).ok());
        server
    }

    /// Kills the server, and starts it again with the same address and directory.
    ///
    /// # Panics
    /// If the server does not start listening.
    pub fn restart(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).expect("the server can be stopped");
        self.process = self.command.spawn().expect("the server has started before");
        poll_until(AGENT_TIMEOUT, "server that accepts", || TcpStream::connect(self.address).ok());
    }

    /// Returns the server's temporary directory.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }
}

/// Starts a Redis server with a password.
pub fn start_redis(password: &str) -> Server {
    Server::start(|folder, address| {
        let mut command = installed_tool_command("redis-server");
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string(), "--save", ""]);
        command.args(["--requirepass", password, "--dir"]).arg(folder);
        command
    })
}

/// Starts a Mosquitto broker that accepts the user `edge` with the password `secret`.
pub fn start_mosquitto() -> Server {
    Server::start(|folder, address| {
        let passwords = folder.join("passwords");
        let made = installed_tool_command("mosquitto_passwd")
            .args(["-b", "-c"])
            .arg(&passwords)
            .args(["edge", "secret"])
            .output();
        expect_success(made.expect("mosquitto_passwd runs"));
        let config = folder.join("mosquitto.conf");
        let ip = address.ip();
        let port = address.port();
        let text =
            format!("listener {port} {ip}\nallow_anonymous false\nuser root\npassword_file {}\n", passwords.display());
        std::fs::write(&config, text).expect("a file");
        let mut command = installed_tool_command("mosquitto");
        command.arg("-c").arg(config);
        command
    })
}

/// Returns directives for nginx's `http` block that disable the access log and put temporary files in `directory`. By
/// default, nginx writes both to `/var`.
pub fn nginx_path_directives(directory: &Path) -> String {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|module| format!("{module}_temp_path {}/{module};", directory.display()));
    format!("access_log off; {}", temporary.join(" "))
}

/// Starts `openssl s_server` with these extra arguments and a self-signed certificate that is valid for `days`.
pub fn start_tls_server(days: u32, arguments: &[&str]) -> Server {
    Server::start(|folder, address| {
        let key = folder.join("key.pem");
        let certificate = folder.join("cert.pem");
        let mut make = installed_tool_command("openssl");
        make.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
        make.args(["-subj", "/CN=localhost", "-days", &days.to_string()])
            .arg("-keyout")
            .arg(&key)
            .arg("-out")
            .arg(&certificate);
        expect_success(make.output().expect("openssl runs"));
        let mut command = installed_tool_command("openssl");
        command.args(["s_server", "-quiet", "-accept", &address.to_string()]).args(arguments);
        command.arg("-key").arg(key).arg("-cert").arg(certificate);
        command
    })
}

/// Starts an in-process server that handles each connection with `answer`.
pub fn start_mock_server(answer: impl Fn(TcpStream) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address");
    thread::spawn(move || listener.incoming().flatten().for_each(&answer));
    address
}

/// Starts a server that sends endless random bytes to each client.
pub fn start_random_bytes_server() -> SocketAddr {
    start_mock_server(|mut stream| {
        let mut random = StdRng::seed_from_u64(1);
        let mut noise = [0; 4096];
        loop {
            random.fill_bytes(&mut noise);
            if stream.write_all(&noise).is_err() {
                break;
            }
        }
    })
}

/// Starts a Modbus TCP device. The holding registers contain the values in `holding`, starting at register 0, and every
/// input register contains 7. Reading past the last holding register fails, as the standard specifies.
pub fn start_modbus_device(holding: Vec<u16>) -> SocketAddr {
    start_mock_server(move |mut stream| {
        let mut request = [0; 12];
        while stream.read_exact(&mut request).is_ok() {
            let word = |at: usize| usize::from(u16::from_be_bytes([request[at], request[at + 1]]));
            let function = request[7];
            let first = word(8);
            let count = word(10);
            let values = match function {
                3 => holding.get(first..first + count).map(<[u16]>::to_vec),
                _ => Some(vec![7; count]),
            };
            let body = match values {
                Some(values) => {
                    let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_be_bytes()).collect();
                    [&[function, bytes.len() as u8], &bytes[..]].concat()
                }
                None => vec![function | 0x80, 2],
            };
            let mut reply = request[..4].to_vec();
            reply.extend((body.len() as u16 + 1).to_be_bytes());
            reply.push(request[6]);
            reply.extend(body);
            if stream.write_all(&reply).is_err() {
                break;
            }
        }
    })
}

/// Starts an HTTP server that responds to every request with this status line and body.
pub fn start_fixed_http_server(status: &'static str, body: &'static str) -> SocketAddr {
    start_mock_server(move |mut stream| {
        let mut head = [0; 4096];
        if stream.read(&mut head).is_ok_and(|read| read > 0) {
            let length = body.len();
            // Ignore clients that have disconnected.
            let _ = write!(stream, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
        }
    })
}
