//! Agents that start with only a data directory, as on a device that has just booted.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;

use real::agent::{AGENT_TIMEOUT, Binary};
use real::http::{Connection, Response};
use real::namespaces::{Host, Network};
use real::pool::poll_until;
use serde_json::Value;
use tempfile::TempDir;

/// An agent with no configured addresses. Dropping it kills the process.
struct Device<'a> {
    host: &'a Host,
    process: Child,
    _folder: TempDir,
}

impl Device<'_> {
    fn boot<'a>(host: &'a Host, arguments: &[&str]) -> Device<'a> {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut command = host.command(&Binary::Lictor.path());
        command.arg("agent").arg(format!("-data-dir={}", folder.path().display())).args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        Device { host, process: command.spawn().expect("the binary can be started"), _folder: folder }
    }

    fn send_request(&self, address: impl Into<SocketAddr>, method: &str, path: &str) -> io::Result<Response> {
        Connection::from_stream(connect(self.host, address.into())?)?.request(method, path, b"1")
    }

    /// Sends a GET request over loopback. Returns `None` while the agent is not listening.
    fn get(&self, path: &str) -> Option<Value> {
        serde_json::from_str(&self.send_request((Ipv4Addr::LOCALHOST, 8500), "GET", path).ok()?.text()).ok()
    }
}

impl Drop for Device<'_> {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Opens a connection from `host`.
fn connect(host: &Host, address: SocketAddr) -> io::Result<TcpStream> {
    let connect = || {
        host.enter();
        TcpStream::connect_timeout(&address, AGENT_TIMEOUT)
    };
    thread::scope(|scope| scope.spawn(connect).join().expect("connecting does not panic"))
}

fn run_ip_command(host: &Host, words: &str) {
    let ran = host.command(Path::new("ip")).args(words.split(' ')).status().expect("ip can be started");
    assert!(ran.success(), "ip {words}");
}

fn unplug_network(host: &Host) {
    run_ip_command(host, "address flush dev eth0");
    run_ip_command(host, "link set dev eth0 down");
}

fn plug_in_network(host: &Host) {
    run_ip_command(host, "link set dev eth0 up");
    run_ip_command(host, &format!("address add {}/24 dev eth0", host.address));
}

fn wait_until_writable(device: &Device, address: impl Into<SocketAddr> + Copy) {
    poll_until(AGENT_TIMEOUT, "write", || {
        let answer = device.send_request(address, "PUT", "/v1/kv/a").ok()?;
        (answer.text().trim_end() == "true").then_some(())
    });
}

/// Boots without a network, writes a key, connects the network, and verifies the new address and the key.
fn assert_boots_without_network(arguments: &[&str]) {
    let network = Network::with_hosts(1);
    let host = network.host(0);
    unplug_network(host);
    let mut device = Device::boot(host, &[&["-server", "-bootstrap"], arguments].concat());
    wait_until_writable(&device, (Ipv4Addr::LOCALHOST, 8500));

    plug_in_network(host);

    let expected = format!("{}:8300", host.address);
    poll_until(AGENT_TIMEOUT, "leader at the new address", || {
        (device.get("/v1/status/leader")? == expected.as_str()).then_some(())
    });
    poll_until(AGENT_TIMEOUT, "catalog with the new address", || {
        let nodes = device.get("/v1/catalog/nodes")?;
        (nodes[0]["Address"] == host.address.to_string().as_str()).then_some(())
    });
    assert_eq!(device.get("/v1/kv/a").expect("it was written")[0]["Value"], "MQ==");
    assert!(device.process.try_wait().expect("our own child").is_none(), "a service manager sees no end of it");
}

#[test]
fn an_offline_device_listens_on_loopback_and_adopts_a_network_address_later() {
    assert_boots_without_network(&[]);
}

#[test]
fn an_agent_starts_before_its_host_gets_the_configured_bind_address() {
    assert_boots_without_network(&["-bind=10.77.0.1", "-client=127.0.0.1 10.77.0.1"]);
}

#[test]
fn a_device_with_a_link_local_address_joins_once_it_gets_a_routable_address() {
    let network = Network::with_hosts(2);
    let host = network.host(0);
    let other = network.host(1);
    run_ip_command(host, "address flush dev eth0");
    run_ip_command(host, "address add 169.254.7.7/16 dev eth0");
    let server = Device::boot(other, &["-node=server", "-server", "-bootstrap"]);
    let join = format!("-retry-join={}", other.address);
    let device = Device::boot(host, &["-node=device", "-retry-interval=1s", &join]);
    poll_until(AGENT_TIMEOUT, "agent that answers", || device.get("/v1/agent/self"));

    run_ip_command(host, &format!("address add {}/24 dev eth0", host.address));

    let expected = host.address.to_string();
    poll_until(AGENT_TIMEOUT, "member at its new address", || {
        let members = server.get("/v1/agent/members")?;
        let is_there = |member: &Value| member["Name"] == "device" && member["Addr"] == expected.as_str();
        members.as_array()?.iter().any(is_there).then_some(())
    });
}

/// Returns whether the DNS server at `address` resolves the `consul` service.
fn resolves_consul_service(host: &Host, address: impl Into<SocketAddr>) -> io::Result<bool> {
    // A query for `consul.service.consul`, framed for TCP.
    let question = b"\0\x27\0\x07\x01\0\0\x01\0\0\0\0\0\0\x06consul\x07service\x06consul\0\0\x01\0\x01";
    let mut stream = connect(host, address.into())?;
    stream.write_all(question)?;
    let mut answer = [0; 10];
    stream.read_exact(&mut answer)?;
    let [_, _, _, _, _, flags, .., answers] = answer;
    Ok(flags & 15 == 0 && answers == 1)
}

#[test]
fn localhost_is_served_over_ipv4_and_ipv6() {
    let network = Network::with_hosts(1);
    let device = Device::boot(network.host(0), &["-server", "-bootstrap"]);
    wait_until_writable(&device, (Ipv4Addr::LOCALHOST, 8500));
    wait_until_writable(&device, (Ipv6Addr::LOCALHOST, 8500));
    for address in [SocketAddr::from((Ipv4Addr::LOCALHOST, 8600)), (Ipv6Addr::LOCALHOST, 8600).into()] {
        poll_until(AGENT_TIMEOUT, "answer by DNS", || {
            resolves_consul_service(device.host, address).ok().filter(|found| *found)
        });
    }
}

#[test]
fn the_agent_serves_ipv4_on_a_host_without_ipv6() {
    let network = Network::with_hosts(1);
    let host = network.host(0);
    let off = host.command(Path::new("sysctl")).args(["-qw", "net.ipv6.conf.all.disable_ipv6=1"]).status();
    assert!(off.expect("sysctl can be started").success());
    let device = Device::boot(host, &["-server", "-bootstrap"]);
    wait_until_writable(&device, (Ipv4Addr::LOCALHOST, 8500));
    assert!(device.send_request((Ipv6Addr::LOCALHOST, 8500), "GET", "/").is_err());
}
