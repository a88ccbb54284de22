//! Tests each capability in four cases: with its grant, without a grant, with a grant for a similar resource, and in a
//! plugin that hangs.

use crate::fixture::{CheckReport, Fixture, assert_report_contains, network_grants};
use agent_wasm::{DirectoryGrant, GrantedHosts, Grants, Limits, Plugin};
use real::tools::passed_in_own_process;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket, UnixListener};

struct DevicePluginFixture {
    fixture: Fixture,
    plugin: Plugin,
}

fn generous_limits() -> Limits {
    Limits { cpu: Duration::from_secs(5), wall: Duration::from_secs(60), ..Limits::default() }
}

/// Counts this process's open file descriptors. The test must have a process of its own.
fn count_open_descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let mut interval = tokio::time::interval(Duration::from_millis(5));
    let polled = tokio::time::timeout(Duration::from_secs(30), async {
        while !holds() {
            interval.tick().await;
        }
    });
    polled.await.unwrap_or_else(|_| panic!("timed out until {what}"));
}

impl DevicePluginFixture {
    async fn new() -> DevicePluginFixture {
        let fixture = Fixture::new();
        let plugin = fixture.load("devices").await;
        DevicePluginFixture { fixture, plugin }
    }

    async fn run(&self, grants: &Grants, config: Value) -> CheckReport {
        self.plugin.check(grants, &generous_limits(), "check", &config.to_string()).await
    }

    async fn assert_capability_output(&self, grants: &Grants, capability: &str, with: &str, words: &[&str]) {
        assert_report_contains(&self.run(grants, json!({"use": capability, "with": with})).await, words);
    }

    fn count_resource_acquisitions(&self) -> usize {
        self.fixture.log.messages().iter().filter(|line| *line == "holding").count()
    }

    /// Runs a plugin that sleeps or spins while holding the resource that `capability` opens. Asserts that the run is
    /// stopped and that the resource is usable afterwards.
    async fn assert_resource_released_after_hang(&self, grants: &Grants, capability: &str, with: &str) {
        let descriptors = count_open_descriptors();
        let sleeping = Limits { wall: Duration::from_secs(2), ..generous_limits() };
        let spinning = Limits { cpu: Duration::from_millis(200), ..generous_limits() };
        for (then, limits, remedy) in [("hang", sleeping, "limits.wall"), ("spin", spinning, "limits.cpu")] {
            let holders = self.count_resource_acquisitions();
            let config = json!({"use": capability, "with": with, "then": then}).to_string();
            assert_report_contains(&self.plugin.check(grants, &limits, "check", &config).await, &[remedy]);
            assert_eq!(self.count_resource_acquisitions(), holders + 1, "the run got the resource");
            wait_until("the run's descriptors are closed", || count_open_descriptors() <= descriptors).await;
            self.assert_capability_output(grants, capability, with, &["Passing"]).await;
        }
        self.fixture.assert_host_unharmed().await;
    }
}

fn icmp_grants(hosts: &str) -> Grants {
    Grants { icmp: vec![GrantedHosts::parse_icmp(hosts).unwrap()], ..Grants::default() }
}

#[tokio::test]
#[ignore = "needs root"]
async fn icmp_reaches_only_granted_hosts() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let denied = ["Critical", "add \"127.0.0.1\" to allow.icmp"];
    devices.assert_capability_output(&Grants::default(), "icmp", "127.0.0.1", &denied).await;
    devices.assert_capability_output(&network_grants(&["127.0.0.1:*"]), "icmp", "127.0.0.1", &denied).await;
    devices.assert_capability_output(&icmp_grants("127.0.0.2"), "icmp", "127.0.0.1", &denied).await;
    devices
        .assert_capability_output(&icmp_grants("127.0.0.2"), "icmp", "::ffff:127.0.0.1", &["Critical", "allow.icmp"])
        .await;
    devices
        .assert_capability_output(&icmp_grants("127.0.0.0/24"), "icmp", "127.0.0.1", &["Passing: reply from 127.0.0.1"])
        .await;
    devices
        .assert_capability_output(
            &icmp_grants("127.0.0.1"),
            "icmp flood",
            "127.0.0.1",
            &["Critical", "limit of 100 pings"],
        )
        .await;

    devices.fixture.names.set("localhost", "127.0.0.1");
    devices.fixture.names.set("router.example", "127.0.0.1");
    devices
        .assert_capability_output(&icmp_grants("localhost"), "icmp", "localhost", &["Passing: reply from 127.0.0.1"])
        .await;
    devices
        .assert_capability_output(
            &icmp_grants("localhost"),
            "icmp",
            "router.example",
            &["add \"router.example\" to allow.icmp"],
        )
        .await;
    devices.assert_capability_output(&icmp_grants("router.example"), "icmp", "router.example", &denied).await;
    devices.assert_resource_released_after_hang(&icmp_grants("127.0.0.1"), "icmp", "127.0.0.1").await;
}

/// A pseudo-terminal whose other end echoes all input in uppercase.
struct UppercaseEchoTerminal {
    process: Child,
    path: String,
}

impl UppercaseEchoTerminal {
    fn new() -> UppercaseEchoTerminal {
        let script = "import os\nmaster, port = os.openpty()\nprint(os.ttyname(port), flush=True)\n\
                      while True: os.write(master, os.read(master, 100).upper())";
        let mut process = Command::new("python3").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        let path = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        UppercaseEchoTerminal { process, path }
    }
}

impl Drop for UppercaseEchoTerminal {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

fn serial_grants(path: &str) -> Grants {
    Grants { serial: vec![path.into()], ..Grants::default() }
}

#[tokio::test]
#[ignore = "needs python3"]
async fn only_granted_serial_ports_are_opened() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let port = UppercaseEchoTerminal::new();
    let neighbor = UppercaseEchoTerminal::new();
    let denied = format!("add {:?} to allow.serial", port.path);
    devices.assert_capability_output(&Grants::default(), "serial", &port.path, &["Critical", &denied]).await;
    devices
        .assert_capability_output(&serial_grants(&neighbor.path), "serial", &port.path, &["Critical", &denied])
        .await;
    devices.assert_capability_output(&serial_grants("/dev/pts"), "serial", &port.path, &["Critical", &denied]).await;
    devices
        .assert_capability_output(
            &serial_grants("/dev/null"),
            "serial",
            "/dev/null",
            &["Critical", "not a serial port"],
        )
        .await;
    devices.assert_capability_output(&serial_grants(&port.path), "serial", &port.path, &["Passing: HELLO"]).await;
    let settings = Command::new("stty").args(["-a", "-F", &port.path]).output().unwrap().stdout;
    let settings = String::from_utf8(settings).unwrap();
    assert!(["speed 19200", " cstopb", "-echo "].iter().all(|part| settings.contains(part)), "{settings}");
    devices.assert_resource_released_after_hang(&serial_grants(&port.path), "serial", &port.path).await;
}

#[tokio::test]
#[ignore = "needs python3"]
async fn a_serial_port_has_only_one_user_at_a_time() {
    let devices = DevicePluginFixture::new().await;
    let port = UppercaseEchoTerminal::new();
    let directory = tempfile::tempdir().unwrap();
    let alias = directory.path().join("by-id").display().to_string();
    std::os::unix::fs::symlink(&port.path, &alias).unwrap();
    let direct = serial_grants(&port.path);
    let aliased = serial_grants(&alias);
    let impatient = json!({"use": "serial", "with": alias, "timeout_ms": 200});

    let holder = devices.run(&direct, json!({"use": "serial", "with": port.path, "then": "hang"}));
    let second = async {
        wait_until("the first run holds the port", || devices.count_resource_acquisitions() == 1).await;
        devices.run(&aliased, impatient.clone()).await
    };
    tokio::select! {
        biased;
        _ = holder => panic!("the first run ended"),
        ran = second => assert_report_contains(&ran, &["Critical", "another check or process is using the port"]),
    }

    let queued = || devices.assert_capability_output(&aliased, "serial", &alias, &["Passing: HELLO ["]);
    tokio::join!(queued(), queued(), queued(), queued());

    let flags = rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NOCTTY;
    let other_program = rustix::fs::open(&port.path, flags, rustix::fs::Mode::empty()).unwrap();
    // The last run closes the port in a task, which needs this thread.
    let lock =
        move || rustix::fs::flock(&other_program, rustix::fs::FlockOperation::LockExclusive).map(|()| other_program);
    let other_program = tokio::task::spawn_blocking(lock).await.unwrap().unwrap();
    assert_report_contains(
        &devices.run(&aliased, impatient).await,
        &["Critical", "another check or process is using the port"],
    );
    drop(other_program);
    queued().await;
}

/// Starts a TCP server that echoes `hello` in uppercase, and serves one connection at a time.
async fn start_uppercase_echo_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let mut stream = listener.accept().await.unwrap().0;
            let mut request = [0; 5];
            while stream.read_exact(&mut request).await.is_ok() {
                stream.write_all(&request.to_ascii_uppercase()).await.unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn connecting_to_an_exclusive_tcp_device_requires_a_network_grant() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let address = start_uppercase_echo_server().await;
    let with = address.to_string();
    let granted = network_grants(&["127.0.0.1:*"]);
    let denied = format!("add {with:?} to allow.network");
    for grants in [Grants::default(), network_grants(&["127.0.0.1:1"]), network_grants(&["127.0.0.2:*"])] {
        devices.assert_capability_output(&grants, "gateway", &with, &["Critical", &denied]).await;
    }
    let closed = Grants { closed_ports: vec![address.port()], ..granted.clone() };
    devices.assert_capability_output(&closed, "gateway", &with, &["Critical", "the agent's own API"]).await;
    devices.assert_resource_released_after_hang(&granted, "gateway", &with).await;
}

#[tokio::test]
async fn two_host_names_for_the_same_tcp_device_share_one_lock() {
    let devices = DevicePluginFixture::new().await;
    let address = start_uppercase_echo_server().await;
    devices.fixture.names.set("localhost", "127.0.0.1");
    let grants = network_grants(&["127.0.0.1:*"]);
    let alias = format!("localhost:{}", address.port());
    let holder = devices.run(&grants, json!({"use": "gateway", "with": address.to_string(), "then": "hang"}));
    let second = async {
        wait_until("the first run is connected", || devices.count_resource_acquisitions() == 1).await;
        devices.run(&grants, json!({"use": "gateway", "with": alias, "timeout_ms": 200})).await
    };
    tokio::select! {
        biased;
        _ = holder => panic!("the first run ended"),
        ran = second => assert_report_contains(&ran, &["Critical", "other checks kept the device busy"]),
    }
    devices.assert_capability_output(&grants, "gateway", &alias, &["Passing: HELLO"]).await;
}

#[tokio::test]
async fn the_cpu_limit_ends_an_endless_key_derivation() {
    let devices = DevicePluginFixture::new().await;
    for function in ["pbkdf2", "hash"] {
        let config = json!({"use": function}).to_string();
        let ran = devices.plugin.check(&Grants::default(), &Limits::default(), "check", &config).await;
        assert_report_contains(&ran, &["used its 100 ms of CPU time"]);
    }
}

#[tokio::test]
async fn a_plugin_connects_only_to_granted_unix_sockets() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let listener = UnixListener::bind(path("a")).unwrap();
    let _silent = UnixListener::bind(path("ab")).unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.read_exact(&mut [0; 5]).await.unwrap();
            stream.write_all(b"welcome").await.unwrap();
        }
    });
    let unix = |name: &str| Grants { unix: vec![path(name).into()], ..Grants::default() };
    devices.assert_capability_output(&Grants::default(), "unix", &path("a"), &["Critical", "to allow.unix"]).await;
    for neighbor in ["ab", "a/../ab"] {
        devices.assert_capability_output(&unix("a"), "unix", &path(neighbor), &["Critical", "to allow.unix"]).await;
    }
    devices.assert_capability_output(&unix("a"), "unix", &path("a"), &["Passing: welcome"]).await;
    assert_report_contains(
        &devices.run(&unix("ab"), json!({"use": "unix", "with": path("ab"), "timeout_ms": 50})).await,
        &["TimedOut"],
    );
    devices.assert_resource_released_after_hang(&unix("a"), "unix", &path("a")).await;
}

fn answer_datagrams(socket: UdpSocket) {
    tokio::spawn(async move {
        while let Ok((_, sender)) = socket.recv_from(&mut [0; 100]).await {
            socket.send_to(b"welcome", sender).await.unwrap();
        }
    });
}

#[tokio::test]
async fn udp_reaches_only_granted_ports_and_has_a_timeout() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    let neighbor = silent.local_addr().unwrap().to_string();
    answer_datagrams(server);
    let denied = format!("add {address:?} to allow.network");
    devices.assert_capability_output(&Grants::default(), "udp", &address, &["Critical", &denied]).await;
    devices.assert_capability_output(&network_grants(&[&neighbor]), "udp", &address, &["Critical", &denied]).await;
    devices.assert_capability_output(&network_grants(&[&address]), "udp", &address, &["Passing: welcome"]).await;
    let unanswered = json!({"use": "udp", "with": neighbor, "timeout_ms": 50});
    assert_report_contains(&devices.run(&network_grants(&[&neighbor]), unanswered).await, &["TimedOut"]);
    devices.assert_resource_released_after_hang(&network_grants(&[&address]), "udp", &address).await;
}

/// Checks multicast grants. All datagrams of this test stay on the loopback interface.
#[tokio::test]
async fn multicast_reaches_only_granted_groups() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let ip = Ipv4Addr::new(239, 255, 77, 1);
    let server = UdpSocket::bind((ip, 0)).await.unwrap();
    server.join_multicast_v4(ip, Ipv4Addr::LOCALHOST).unwrap();
    let group = server.local_addr().unwrap();
    answer_datagrams(server);
    let multicast = |group: SocketAddr| Grants { multicast: vec![group], ..Grants::default() };
    let text = group.to_string();
    let denied = format!("add \"{group}\" to allow.multicast");
    let neighbors = [(Ipv4Addr::new(239, 255, 77, 2), group.port()).into(), (ip, group.port() ^ 1).into()];
    for grants in [Grants::default(), network_grants(&[&text]), multicast(neighbors[0]), multicast(neighbors[1])] {
        devices.assert_capability_output(&grants, "multicast", &text, &["Critical", &denied]).await;
        devices.assert_capability_output(&grants, "join", &text, &["Critical", &denied]).await;
    }
    devices.assert_capability_output(&multicast(group), "multicast", &text, &["Passing: welcome"]).await;
    devices.assert_resource_released_after_hang(&multicast(group), "multicast", &text).await;

    // A member of a group receives its own datagram.
    let joined = neighbors[0].to_string();
    devices.assert_capability_output(&multicast(neighbors[0]), "join", &joined, &["Passing: hello"]).await;
    devices.assert_resource_released_after_hang(&multicast(neighbors[0]), "join", &joined).await;
}

#[tokio::test]
async fn a_host_name_grant_covers_only_that_name_and_port() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(b"welcome").await.unwrap();
        }
    });
    devices.fixture.names.set("localhost", "127.0.0.1");
    devices.fixture.names.set("db.example", "127.0.0.1");
    let granted = format!("localhost:{port}");
    let other = format!("db.example:{port}");
    let grants = network_grants(&[&granted]);
    let refused = ["Critical", "was not allowed to connect to 127.0.0.1", "allow.network"];
    devices
        .assert_capability_output(&Grants::default(), "tcp", &granted, &["Critical", "allow.network is empty"])
        .await;
    devices.assert_capability_output(&grants, "tcp", &granted, &["Passing: welcome"]).await;
    devices
        .assert_capability_output(&grants, "tcp", &other, &["Critical", "was not allowed to resolve db.example"])
        .await;
    devices.assert_capability_output(&grants, "tcp", &format!("localhost:{}", port ^ 1), &refused).await;
    devices.assert_capability_output(&grants, "tcp", &format!("127.0.0.1:{port}"), &refused).await;
    // A grant for `db.example` is not enough here, because the name resolves to loopback. If name grants covered
    // loopback, a DNS server could direct a plugin to the agent's own host.
    devices.assert_capability_output(&network_grants(&[&other]), "tcp", &other, &refused).await;
    devices
        .assert_capability_output(&network_grants(&[&other]), "udp", &other, &["Critical", "to allow.network"])
        .await;
    devices.assert_resource_released_after_hang(&grants, "tcp", &granted).await;
}

#[tokio::test]
async fn a_sysfs_class_grant_allows_only_the_devices_of_that_class() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let directory = |path| Grants { directories: vec![DirectoryGrant::parse(path).unwrap()], ..Grants::default() };
    let (class, device, file) =
        (directory("/sys/class/mem"), directory("/sys/class/mem/null"), "/sys/class/mem/null/dev");
    devices.assert_capability_output(&Grants::default(), "file", file, &["Critical"]).await;
    devices.assert_capability_output(&class, "file", file, &["Passing: 1:3"]).await;
    devices.assert_capability_output(&device, "file", file, &["Passing: 1:3"]).await;
    for (grants, neighbor) in [
        (&class, "/sys/class/net/lo/mtu"),
        (&class, "/sys/class/mem/../net/lo/mtu"),
        (&class, "/sys/class/mem/null/../../net/lo/mtu"),
        (&device, "/sys/class/mem/zero/dev"),
        (&device, "/sys/class/mem/null/subsystem/zero/dev"),
    ] {
        assert!(std::fs::exists(neighbor).unwrap(), "{neighbor}");
        devices.assert_capability_output(grants, "file", neighbor, &["Critical"]).await;
    }
    devices
        .assert_capability_output(
            &directory("/sys/class/absent"),
            "file",
            "/sys/class/absent/a",
            &["Critical: Failure"],
        )
        .await;
    devices.assert_resource_released_after_hang(&class, "file", file).await;
}

#[tokio::test]
async fn each_check_has_its_own_saved_state_and_keeps_it_after_a_hang() {
    let devices = DevicePluginFixture::new().await;
    let grants = Grants { state: true, ..Grants::default() };
    let count = r#"{"use": "count"}"#;
    assert_report_contains(
        &devices.run(&Grants::default(), json!({"use": "count"})).await,
        &["Critical", "set allow.state = true"],
    );
    for (check, expected) in [("a", "run 1"), ("a", "run 2"), ("neighbor", "run 1"), ("a", "run 3")] {
        assert_report_contains(&devices.plugin.check(&grants, &generous_limits(), check, count).await, &[expected]);
    }
    assert_report_contains(
        &devices.plugin.check(&grants, &generous_limits(), "a", r#"{"use": "count", "changed": 1}"#).await,
        &["run 1"],
    );
    assert_report_contains(
        &devices.fixture.load("devices").await.check(&grants, &generous_limits(), "a", count).await,
        &["run 1"],
    );

    let hanging = Grants { environment: vec!["CARGO_PKG_NAME".to_owned()], ..grants.clone() };
    let limits = Limits { wall: Duration::from_secs(2), ..generous_limits() };
    assert_report_contains(&devices.plugin.check(&hanging, &limits, "a", count).await, &["limits.wall"]);
    assert_eq!(devices.count_resource_acquisitions(), 1);
    assert_report_contains(&devices.plugin.check(&grants, &generous_limits(), "a", count).await, &["run 4"]);

    devices.assert_capability_output(&grants, "state", &"x".repeat(8192), &["Passing"]).await;
    devices.assert_capability_output(&grants, "state", &"x".repeat(8193), &["Critical", "the limit is 8192"]).await;
}

#[tokio::test]
async fn reading_system_or_disk_statistics_requires_the_matching_grant() {
    if passed_in_own_process() {
        return;
    }
    let devices = DevicePluginFixture::new().await;
    let system = Grants { system: true, ..Grants::default() };
    let disk = Grants { disks: vec!["/".into()], ..Grants::default() };
    for grants in [&Grants::default(), &disk] {
        devices.assert_capability_output(grants, "system", "", &["Critical", "set allow.system = true"]).await;
    }
    for (grants, path) in [(&Grants::default(), "/"), (&system, "/"), (&disk, "/tmp")] {
        devices
            .assert_capability_output(grants, "disk", path, &["Critical", &format!("add {path:?} to allow.disks")])
            .await;
    }
    let output = |command: &str| {
        let printed = Command::new("sh").args(["-c", command]).output().unwrap().stdout;
        format!("Passing: {} [", String::from_utf8(printed).unwrap().trim())
    };
    let memory = output("echo $(($(getconf _PHYS_PAGES) * $(getconf PAGESIZE))) $(getconf _NPROCESSORS_ONLN)");
    devices.assert_capability_output(&system, "system", "", &[&memory]).await;
    devices.assert_capability_output(&disk, "disk", "/", &[&output("df -B1 --output=size / | tail -n 1")]).await;
    devices.assert_resource_released_after_hang(&system, "system", "").await;
    devices.assert_resource_released_after_hang(&disk, "disk", "/").await;
}
