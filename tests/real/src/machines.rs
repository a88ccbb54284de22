//! Simulated machines for tests of installation and setup. Each machine has its own network, host name, processes,
//! `/etc`, `/usr` and `/var`. It has no init system.
//!
//! ```text
//!   hub (public)     router (public, NAT)           the internet: 10.88.0.N, with a resolver at 10.88.0.1
//!      └── internet ────┘   └── box, till           each LAN: 192.168.1.N
//! ```
//!
//! Nothing changes outside the machines, and their processes end with the test. Requires root.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Output, Stdio};
use std::sync::Arc;
use std::thread;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tempfile::TempDir;

use crate::agent::Binary;
use crate::plugins::{built_component_path, precompiled_component_path};
use crate::tools::{expect_success, installed_tool_command};

/// The address of the DNS resolver on the simulated internet.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);

/// The boot script. It mounts the machine's disk, prints a line, and waits until its standard input closes. `$1` is the
/// host name, and `$2` is the directory that serves as the disk. Further arguments are the read-only overlay layers of
/// the machine's `Image`, newest first.
const BOOT_SCRIPT: &str = r#"
    for top in etc usr var; do
      mkdir -p "$2/$top" "$2/work-$top"
      lower=$(for layer in "${@:3}"; do printf '%s/%s:' "$layer" "$top"; done)
      mount -t overlay overlay -o "lowerdir=$lower/$top,upperdir=$2/$top,workdir=$2/work-$top" "/$top"
    done
    mount -t tmpfs tmpfs /run
    rm -f /etc/resolv.conf
    echo "nameserver 10.88.0.1" >/etc/resolv.conf
    echo "$1" >/proc/sys/kernel/hostname
    ip link set lo up
    echo booted
    read -r || true
"#;

/// The changes that an installation has made to `/etc`, `/usr` and `/var`.
#[derive(Clone, Default)]
pub struct Image(Vec<Arc<TempDir>>);

/// A running machine. Dropping it kills its processes.
pub struct Machine {
    /// The host name.
    pub name: String,
    /// The process that holds the namespaces.
    holder: Child,
    disk: Arc<TempDir>,
    image: Image,
}

impl Machine {
    /// Boots a machine without a network.
    ///
    /// # Panics
    /// If the namespaces cannot be created.
    pub fn boot(name: &str, image: Option<&Image>) -> Machine {
        let disk = Arc::new(tempfile::tempdir().expect("a temporary directory"));
        fs::create_dir(disk.path().join("home")).expect("the directory is writable");
        let image = image.cloned().unwrap_or_default();
        let mut command = installed_tool_command("unshare");
        command.args([
            "--net",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "bash",
            "-ec",
            BOOT_SCRIPT,
            "boot",
            name,
        ]);
        command.arg(disk.path()).args(image.0.iter().map(|layer| layer.path()));
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare is installed");
        let mut line = String::new();
        BufReader::new(holder.stdout.take().expect("piped")).read_line(&mut line).expect("text");
        assert_eq!(line, "booted\n", "{name} did not boot, and only root may make machines");
        Machine { name: name.to_owned(), holder, disk, image }
    }

    /// Shuts the machine down, and returns its disk for other machines to boot from.
    pub fn into_image(self) -> Image {
        Image([&self.disk].into_iter().chain(&self.image.0).cloned().collect())
    }

    /// The working directory of scripts, which the test can also access.
    pub fn home(&self) -> PathBuf {
        self.disk.path().join("home")
    }

    /// Runs a Bash script as root. The script stops at its first failing command. If the script runs to the end, later
    /// scripts inherit its exported variables.
    ///
    /// # Panics
    /// If `nsenter` is missing.
    pub fn run(&self, script: &str) -> Output {
        let id = self.holder.id();
        let home = self.home();
        let script = format!("cd {home:?}; touch .variables; . ./.variables\n{script}\nexport -p >{home:?}/.variables");
        let path = format!("{}:/usr/bin:/bin:/usr/sbin:/sbin", crate::tools::tools_dir().join("bin").display());
        let mut command = installed_tool_command("nsenter");
        command.args([format!("--target={id}"), format!("--pid=/proc/{id}/ns/pid_for_children")]);
        command.args(["--mount", "--net", "--uts", "env", "-i", &format!("PATH={path}"), "bash", "-ec", &script]);
        command.stdin(Stdio::null()).output().expect("nsenter is installed")
    }

    /// Runs a script that must succeed, and returns its standard output without the last line break.
    ///
    /// # Panics
    /// If the script fails. The message includes the end of the agent's log.
    pub fn run_ok(&self, script: &str) -> String {
        let Output { status, stdout, stderr } = self.run(script);
        let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        assert!(status.success(), "{}: {script}\n{status}: {stdout}{stderr}\n{}", self.name, self.agent_log());
        stdout.trim_end().to_owned()
    }

    /// The end of the log of the agent that `lictor init -start` has started.
    pub fn agent_log(&self) -> String {
        String::from_utf8_lossy(&self.run("tail -n 40 /var/lib/lictor/agent.log").stdout).into_owned()
    }

    /// The file that stands for this machine's network namespace.
    pub fn network_namespace(&self) -> String {
        format!("/proc/{}/ns/net", self.holder.id())
    }

    /// Calls `open` in this machine's network namespace to open a socket. Any thread may then use the socket.
    ///
    /// # Panics
    /// If the machine has stopped.
    pub fn open_socket<T: Send>(&self, open: impl FnOnce() -> T + Send) -> T {
        let network = File::open(self.network_namespace()).expect("the machine runs");
        let open = || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may enter");
            open()
        };
        thread::scope(|scope| scope.spawn(open).join().expect("the socket can be opened"))
    }

    /// Connects `eth0` to the bridge of `switch`, which is also the default gateway.
    fn connect(&self, switch: &Machine, address: Ipv4Addr) {
        let [a, b, c, _] = address.octets();
        let port = format!("port{}", self.holder.id());
        let [own, other] = [self, switch].map(|machine| machine.holder.id().to_string());
        let mut ip = installed_tool_command("ip");
        ip.args(["link", "add", "eth0", "netns", &own, "type", "veth", "peer", "name", &port, "netns", &other]);
        expect_success(ip.output().expect("ip is installed"));
        switch.run_ok(&format!("ip link set {port} master br0 up"));
        self.run_ok(&format!(
            "ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {a}.{b}.{c}.1"
        ));
    }

    /// Creates the bridge `br0` with a fixed MAC address. Without a fixed address, a bridge uses the lowest MAC address
    /// of its ports. Adding or removing a machine could then change the bridge's MAC address, and leave stale ARP
    /// entries on the other machines for 30 seconds.
    fn create_bridge(&self, address: Ipv4Addr) {
        self.run_ok(&format!(
            "ip link add br0 address 02:00:00:00:00:01 type bridge mcast_snooping 0
             ip address add {address}/24 dev br0; ip link set br0 up"
        ));
    }
}

impl Drop for Machine {
    #[expect(clippy::print_stderr, reason = "the log explains a failed test")]
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- {}\n{}", self.name, self.agent_log());
        }
        // Closing standard input ends the machine's first process, which in turn ends all its other processes.
        drop(self.holder.stdin.take());
        let _ = self.holder.wait();
    }
}

/// The public network, with its resolver.
pub struct SimulatedInternet(Machine);

impl SimulatedInternet {
    /// Creates the network. For each `(name, number)` pair, the resolver resolves `name` to 10.88.0.`number`.
    ///
    /// # Panics
    /// If the network cannot be created.
    pub fn with_names(names: &'static [(&'static str, u8)]) -> SimulatedInternet {
        let switch = Machine::boot("internet", None);
        switch.create_bridge(RESOLVER);
        let socket = switch.open_socket(|| UdpSocket::bind((RESOLVER, 53))).expect("the port is free");
        thread::spawn(move || answer_queries(&socket, names));
        SimulatedInternet(switch)
    }

    /// Gives a machine the public address 10.88.0.`number`, where `number` is from 2 to 254.
    pub fn add(&self, machine: Machine, number: u8) -> Machine {
        machine.connect(&self.0, public_address(number));
        machine
    }

    /// Adds a LAN behind a router that has the public address 10.88.0.`number`.
    pub fn add_lan(&self, number: u8) -> Lan {
        let router = self.add(Machine::boot("router", None), number);
        router.create_bridge(Ipv4Addr::new(192, 168, 1, 1));
        router.run_ok(
            "echo 1 >/proc/sys/net/ipv4/ip_forward
             nft 'add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }'
             nft 'add rule ip nat out oifname eth0 masquerade'",
        );
        Lan(router)
    }
}

/// A private network behind NAT.
pub struct Lan(Machine);

impl Lan {
    /// Gives a machine the address 192.168.1.`number`.
    pub fn add(&self, machine: Machine, number: u8) -> Machine {
        machine.connect(&self.0, Ipv4Addr::new(192, 168, 1, number));
        machine
    }
}

fn public_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 88, 0, number)
}

fn answer_queries(socket: &UdpSocket, names: &[(&str, u8)]) {
    let mut buffer = [0; 1500];
    while let Ok((length, client)) = socket.recv_from(&mut buffer) {
        let Ok(request) = Message::from_vec(&buffer[..length]) else { continue };
        let Some(query) = request.queries.first().cloned() else { continue };
        let mut response = Message::response(request.metadata.id, request.metadata.op_code);
        response.metadata.recursion_available = true;
        let wanted = query.name().to_lowercase().to_ascii();
        let known: Vec<_> = names.iter().filter(|(name, _)| wanted == format!("{name}.")).collect();
        if known.is_empty() {
            response.metadata.response_code = ResponseCode::NXDomain;
        }
        for (_, number) in known.into_iter().filter(|_| query.query_type() == RecordType::A) {
            response.add_answer(Record::from_rdata(query.name().clone(), 60, RData::A(public_address(*number).into())));
        }
        response.add_query(query);
        let _ = socket.send_to(&response.to_vec().expect("a small message"), client);
    }
}

/// Writes a release to `directory`, like the one that `just cross` writes to `dist`. The release contains the binary
/// under test and these plugins.
///
/// # Panics
/// If a plugin has not been built.
pub fn make_release(directory: &Path, plugins: &[&str]) {
    let components = tempfile::tempdir().expect("a temporary directory");
    for name in plugins {
        fs::copy(built_component_path(name), components.path().join(format!("{name}.wasm")))
            .expect("the plugin is built");
        let compiled = precompiled_component_path(name);
        fs::copy(&compiled, components.path().join(compiled.file_name().expect("a file name"))).expect("a copy");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cross/release-directory");
    let mut command = installed_tool_command(&script.to_string_lossy());
    command.arg(Binary::Lictor.path()).arg(components.path()).arg(directory);
    expect_success(command.output().expect("the script is executable"));
}
