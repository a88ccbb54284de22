//! A private network of hosts, each a network namespace with one address, connected by a switch that can drop packets.
//!
//! ```text
//!   host one       host two       host three          each: eth0, 10.77.0.N, all of the usual ports free
//!       └──────────────┼──────────────┘
//!                   switch                            a bridge in a namespace of its own; nftables drops here
//! ```
//!
//! Nothing changes outside these namespaces, so concurrent tests are isolated although they use the same addresses. The
//! switch drops packets after they have left the sending host, so the sender gets no error, as in a real network.
//! Namespace names include the process ID. If a test is killed, the next test removes its leftover namespaces. Requires
//! root, Debian's iproute2 and nftables.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::http::Connection;
use crate::tools::installed_tool_command;

/// The percentage of packets that [`Network::enable_packet_loss`] drops in each direction.
pub const LOSS_PERCENT: u8 = 20;

/// The maximum number of hosts in a network.
pub const HOSTS_MAX: usize = 100;

/// The prefix of every namespace and disk name.
const NAME_PREFIX: &str = "lictor-";

/// The directory where `ip netns` stores named namespaces.
const NETNS_DIR: &str = "/run/netns";

/// The timeout for connecting to an agent on the same host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A set of hosts and their switch. Dropping the network removes the hosts and the switch.
pub struct Network {
    prefix: String,
    hosts: Vec<Host>,
}

/// A simulated host: a network namespace with its own address.
#[derive(Clone, Debug)]
pub struct Host {
    namespace: String,
    /// The host's only non-loopback address.
    pub address: Ipv4Addr,
}

impl Network {
    /// Creates a network of `count` fully connected hosts.
    ///
    /// # Panics
    /// If the namespaces cannot be created.
    pub fn with_hosts(count: usize) -> Network {
        assert!(count <= HOSTS_MAX, "at most {HOSTS_MAX} hosts, not {count}");
        remove_stale_namespaces_and_disks();
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("{NAME_PREFIX}{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let host = |number: usize| Host {
            namespace: format!("{prefix}-{number}"),
            address: Ipv4Addr::new(10, 77, 0, u8::try_from(number).expect("at most a hundred")),
        };
        let network = Network { hosts: (1..=count).map(host).collect(), prefix };
        network.create_namespaces();
        network
    }

    fn create_namespaces(&self) {
        let switch = self.namespace_of_switch();
        run_ip_command(&["netns", "add", &switch]);
        run_ip_command(&[
            "-n",
            &switch,
            "link",
            "add",
            "name",
            "br0",
            "type",
            "bridge",
            "stp_state",
            "0",
            "forward_delay",
            "0",
        ]);
        run_ip_command(&["-n", &switch, "link", "set", "dev", "br0", "up"]);
        for (place, host) in self.hosts.iter().enumerate() {
            let port = format!("port{place}");
            let inside = &host.namespace;
            let address = format!("{}/24", host.address);
            run_ip_command(&["netns", "add", inside]);
            run_ip_command(&[
                "-n", &switch, "link", "add", "name", &port, "type", "veth", "peer", "name", "eth0", "netns", inside,
            ]);
            run_ip_command(&["-n", &switch, "link", "set", "dev", &port, "master", "br0", "up"]);
            run_ip_command(&["-n", inside, "address", "add", &address, "dev", "eth0"]);
            run_ip_command(&["-n", inside, "link", "set", "dev", "lo", "up"]);
            run_ip_command(&["-n", inside, "link", "set", "dev", "eth0", "up"]);
        }
        self.nft(&format!(
            "table bridge faults {{
               set cut {{ type ipv4_addr . ipv4_addr; }}
               set no_udp {{ type ipv4_addr . ipv4_addr; }}
               set lossy {{ type ipv4_addr . ipv4_addr; }}
               chain forward {{
                 type filter hook forward priority 0; policy accept;
                 ip saddr . ip daddr @cut drop
                 ip protocol udp ip saddr . ip daddr @no_udp drop
                 ip saddr . ip daddr @lossy numgen random mod 100 < {LOSS_PERCENT} drop
               }}
             }}"
        ));
    }

    fn namespace_of_switch(&self) -> String {
        format!("{}-switch", self.prefix)
    }

    /// Returns the host at this zero-based index.
    pub fn host(&self, place: usize) -> &Host {
        &self.hosts[place]
    }

    /// Partitions the hosts in `side` from all other hosts, in both directions. The hosts in `side` can still reach
    /// each other.
    pub fn cut_off(&self, side: &[usize]) {
        self.drop_packets_between("cut", side, true, true);
    }

    /// Drops packets from these hosts to all others. Inbound packets still arrive.
    pub fn drop_outbound(&self, side: &[usize]) {
        self.drop_packets_between("cut", side, true, false);
    }

    /// Drops the packets that other hosts send to the hosts in `side`. Packets in the opposite direction still arrive.
    pub fn drop_inbound(&self, side: &[usize]) {
        self.drop_packets_between("cut", side, false, true);
    }

    /// Drops UDP packets between these hosts and all others.
    pub fn block_udp(&self, side: &[usize]) {
        self.drop_packets_between("no_udp", side, true, true);
    }

    /// Drops each packet between two hosts with a probability of [`LOSS_PERCENT`].
    pub fn enable_packet_loss(&self) {
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        all.iter().for_each(|place| self.drop_packets_between("lossy", &[*place], true, false));
    }

    /// Puts a host behind a stateful firewall that blocks inbound connections.
    pub fn block_inbound(&self, place: usize) {
        let rules = r#"table inet router {
            chain input {
                type filter hook input priority 0; policy drop;
                iifname "lo" accept
                ct state established,related accept
            }
        }"#;
        apply_nftables_rules(&self.hosts[place].namespace, rules);
    }

    /// Puts a host behind NAT with the external address 10.77.0.`number`. Calling this again changes the external
    /// address, and the previous address becomes unreachable.
    pub fn set_nat_address(&self, place: usize, number: u8) {
        assert!(usize::from(number) > HOSTS_MAX, "up to {HOSTS_MAX} hosts may have that address");
        let Host { namespace, address } = &self.hosts[place];
        let outside = Ipv4Addr::new(10, 77, 0, number);
        run_ip_command(&["-n", namespace, "address", "replace", &format!("{outside}/32"), "dev", "eth0"]);
        let rules = format!(
            r#"table ip translation
            delete table ip translation
            table ip translation {{
                chain out {{
                    type filter hook postrouting priority 300; policy accept;
                    oifname "eth0" ip saddr {address} ip saddr set {outside}
                }}
                chain in {{
                    type filter hook prerouting priority -300; policy accept;
                    iifname "eth0" ip daddr != {outside} drop
                    iifname "eth0" ip daddr set {address}
                }}
            }}"#
        );
        apply_nftables_rules(namespace, &rules);
    }

    /// Stops dropping packets between hosts: ends all partitions, UDP blocking and packet loss. A host's own firewall
    /// and NAT stay in place.
    pub fn heal(&self) {
        self.nft("flush set bridge faults cut; flush set bridge faults no_udp; flush set bridge faults lossy");
    }

    fn drop_packets_between(&self, set: &str, side: &[usize], outwards: bool, inwards: bool) {
        let address = |place: usize| self.hosts[place].address;
        let others: Vec<usize> = (0..self.hosts.len()).filter(|place| !side.contains(place)).collect();
        let pairs = side.iter().flat_map(|inside| others.iter().map(|outside| (address(*inside), address(*outside))));
        let directed = pairs.flat_map(|(inside, outside)| {
            let out = outwards.then(|| format!("{inside} . {outside}"));
            out.into_iter().chain(inwards.then(|| format!("{outside} . {inside}")))
        });
        let elements: Vec<String> = directed.collect();
        if !elements.is_empty() {
            self.nft(&format!("add element bridge faults {set} {{ {} }}", elements.join(", ")));
        }
    }

    fn nft(&self, rules: &str) {
        apply_nftables_rules(&self.namespace_of_switch(), rules);
    }
}

/// Adds rules to the firewall of a namespace.
fn apply_nftables_rules(namespace: &str, rules: &str) {
    let mut command = installed_tool_command("ip");
    command.args(["netns", "exec", namespace, "nft", "-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = command.spawn().expect("ip can be started: run tests/setup");
    let mut input = nft.stdin.take().expect("standard input is piped");
    input.write_all(rules.as_bytes()).expect("nft reads its rules: run tests/setup");
    drop(input);
    let output = nft.wait_with_output().expect("our own child can be waited for");
    assert!(output.status.success(), "nft: {}\n{rules}", String::from_utf8_lossy(&output.stderr));
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in &self.hosts {
            remove_namespace(&host.namespace);
        }
        remove_namespace(&self.namespace_of_switch());
    }
}

impl Host {
    /// Returns the name of the host's namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns a command that runs `program` on this host. `ip netns exec` replaces itself with the program, so the PID
    /// of the spawned child is the program's PID.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = installed_tool_command("ip");
        command.args(["netns", "exec", &self.namespace]).arg(program);
        command
    }

    /// Moves the calling thread into this host's namespace, so that its new sockets belong to the host.
    ///
    /// # Panics
    /// When the host was removed.
    pub fn enter(&self) {
        let name = File::open(Path::new(NETNS_DIR).join(&self.namespace)).expect("the host is there");
        move_into_link_name_space(name.as_fd(), Some(LinkNameSpaceType::Network)).expect("root may enter namespaces");
    }

    /// Connects to the HTTP API of this host's agent, from inside the host's namespace.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn connect(&self) -> io::Result<Connection> {
        Connection::from_stream(self.connect_to_port(8500)?)
    }

    /// Opens a connection to a port of this host, from this host.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn connect_to_port(&self, port: u16) -> io::Result<TcpStream> {
        self.open_in_namespace(|| TcpStream::connect_timeout(&SocketAddr::from((self.address, port)), CONNECT_TIMEOUT))
    }

    /// Listens on a port of this host.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn listen(&self, port: u16) -> io::Result<TcpListener> {
        self.open_in_namespace(|| TcpListener::bind((self.address, port)))
    }

    /// Calls `open` in this host's namespace to open a socket. Any thread may then use the socket.
    fn open_in_namespace<T: Send>(&self, open: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let open = || {
            self.enter();
            open()
        };
        thread::scope(|scope| scope.spawn(open).join().expect("a socket can be asked for"))
    }
}

/// A file system of a fixed size for one data directory. Dropping it removes the file system and its contents.
pub struct FixedSizeDisk {
    path: PathBuf,
}

impl FixedSizeDisk {
    /// Mounts a disk of `mib` MiB.
    ///
    /// # Panics
    /// If `mount` fails.
    pub fn mount_with_mib(mib: u32) -> FixedSizeDisk {
        FixedSizeDisk::mount(Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"]))
    }

    /// Mounts an ext4 file system on a loop device, which can hang.
    pub fn mount_ext4() -> FixedSizeDisk {
        let image = tempfile::NamedTempFile::new().expect("a temporary file can be made");
        run(Command::new("mke2fs").args(["-q", "-t", "ext4"]).arg(image.path()).arg("256M"));
        FixedSizeDisk::mount(Command::new("mount").args(["-o", "loop"]).arg(image.path()))
    }

    /// Makes all writes to an ext4 disk hang, until the result is dropped or this process ends.
    pub fn hang(&self) -> HungDisk {
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.path));
        let script = r#"trap '' HUP INT TERM; read -r _; fsfreeze --unfreeze "$0""#;
        let thaw = Command::new("sh").args(["-c", script]).arg(&self.path).stdin(std::process::Stdio::piped()).spawn();
        HungDisk(thaw.expect("there is a shell"))
    }

    fn mount(command: &mut Command) -> FixedSizeDisk {
        remove_stale_namespaces_and_disks();
        static NEXT_DISK_NUMBER: AtomicU32 = AtomicU32::new(0);
        let name =
            format!("{NAME_PREFIX}{}-disk{}", std::process::id(), NEXT_DISK_NUMBER.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).expect("a temporary folder can be made");
        run(command.arg(&path));
        FixedSizeDisk { path }
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Fills the disk completely with a file that [`FixedSizeDisk::remove_filler_file`] removes.
    pub fn fill(&self) {
        let mut filler = File::create(self.filler_file_path()).expect("a file can be made on it");
        let block = vec![0_u8; 64 * 1024];
        while filler.write_all(&block).is_ok() {}
        while filler.write_all(&[0]).is_ok() {}
    }

    /// Undoes [`FixedSizeDisk::fill`].
    pub fn remove_filler_file(&self) {
        fs::remove_file(self.filler_file_path()).expect("the disk was filled");
    }

    /// Remounts the disk with these options, such as `ro`.
    pub fn remount(&self, options: &str) {
        run(Command::new("mount").args(["-o", &format!("remount,{options}")]).arg(&self.path));
    }

    fn filler_file_path(&self) -> PathBuf {
        self.path.join("filler")
    }
}

/// A shell that lets a disk continue when its input closes. A process that writes to a hung disk cannot be killed.
pub struct HungDisk(std::process::Child);

impl Drop for HungDisk {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

impl Drop for FixedSizeDisk {
    fn drop(&mut self) {
        unmount(&self.path);
    }
}

fn unmount(path: &Path) {
    // Unmount lazily, because a process from a failed test may still have a file open.
    let _ = Command::new("umount").arg("--lazy").arg(path).status();
    let _ = fs::remove_dir(path);
}

/// Kills the processes in a namespace and removes the namespace.
fn remove_namespace(namespace: &str) {
    let listed = installed_tool_command("ip").args(["netns", "pids", namespace]).output();
    for process in listed.iter().flat_map(|output| output.stdout.split(|byte| *byte == b'\n')) {
        let number = std::str::from_utf8(process).ok().and_then(|text| text.trim().parse().ok());
        if let Some(process) = number.and_then(rustix::process::Pid::from_raw) {
            // The process may have exited already.
            let _ = rustix::process::kill_process(process, rustix::process::Signal::KILL);
        }
    }
    let _ = installed_tool_command("ip").args(["netns", "delete", namespace]).stderr(Stdio::null()).status();
}

/// Removes the namespaces and disks of processes that no longer exist.
fn remove_stale_namespaces_and_disks() {
    let is_orphan = |name: &str| {
        let process = name.strip_prefix(NAME_PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        process.is_some_and(|process| !Path::new("/proc").join(process.to_string()).exists())
    };
    let orphans = |folder: &Path| -> Vec<String> {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| is_orphan(name)).collect()
    };
    orphans(Path::new(NETNS_DIR)).iter().for_each(|name| remove_namespace(name));
    let temporary = std::env::temp_dir();
    orphans(&temporary).iter().for_each(|name| unmount(&temporary.join(name)));
}

fn run_ip_command(words: &[&str]) {
    run(installed_tool_command("ip").args(words));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}; run tests/setup"));
    assert!(
        output.status.success(),
        "{command:?} failed, and only root may make networks: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}
