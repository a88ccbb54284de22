//! What `init` has set up keeps working when routes, proxies and the hub's servers change.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use real::machines::{Machine, SimulatedInternet};

use super::{SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, kill_agent, retry_script_until_success as until};

const REACHES_SHOP: &str = "lictor kv put -datacenter=shop probe";

const USE_MODEM: &str =
    "ip link add wwan0 up type veth peer name cell; ip link set cell up; ip address add 100.70.0.2/24 dev wwan0
         ip route replace default via 100.70.0.1; ip route add 10.88.0.0/24 via 192.168.1.1";

fn start_hub(hub: &Machine) -> String {
    hub.run_ok(&format!("lictor init -start -datacenter=hub -address=10.88.0.2; {SET_TOKEN_ENV_COMMAND}"));
    hub.run_ok("lictor invite -site -clients=1")
}

#[test]
fn a_server_that_reboots_on_its_modem_keeps_its_tills() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub", Some(&image)), 2);
    let lan = internet.add_lan(10);
    let [server, till] = [("shop", 2), ("till", 3)].map(|(name, at)| lan.add(Machine::boot(name, Some(&image)), at));
    let invitation = start_hub(&hub);
    server.run_ok(&format!("lictor init -start -join={invitation}; {SET_TOKEN_ENV_COMMAND}"));
    till.run_ok(&format!("lictor init -start -role=client -join={invitation}"));
    until(&server, "grep till /var/lib/lictor/serf/local.snapshot");
    server.run_ok(USE_MODEM);
    let write = format!("lictor kv put -token={} sale", server.run_ok("cat $CONSUL_HTTP_TOKEN_FILE"));
    for before in [":", "ip address flush dev eth0"] {
        [&server, &till].into_iter().for_each(kill_agent);
        server.run_ok(&format!("{before}; lictor init -start; ip address replace 192.168.1.2/24 dev eth0"));
        until(&server, "lictor members | grep 'shop  *192.168.1.2:'");
        till.run_ok("lictor init -start");
        until(&till, &write);
    }
}

#[test]
fn a_server_that_was_set_up_on_its_modem_admits_tills_with_its_own_host_name() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let hub = internet.add(Machine::boot("hub", Some(&image)), 2);
    let lan = internet.add_lan(10);
    let [server, first, second] = [2, 3, 4].map(|at| lan.add(Machine::boot("shop", Some(&image)), at));
    start_hub(&hub);
    let invitation = hub.run_ok("lictor invite -site -clients=2");
    server.run_ok(&format!("{USE_MODEM}; lictor init -start -join={invitation}; {SET_TOKEN_ENV_COMMAND}"));
    for till in [&first, &second] {
        until(&hub, REACHES_SHOP);
        till.run_ok(&format!("lictor init -start -role=client -join={invitation}"));
    }
    until(&server, "[ $(lictor members | grep -c '^shop.* 192.168.1.*alive') = 3 ]");
    hub.run_ok("lictor operator ca rotate");
    first.run_ok(&format!("lictor init -role=client -join={}", hub.run_ok("lictor invite -site -clients=1")));
}

#[test]
fn virtual_machines_do_not_advertise_the_nat_address_that_they_share() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, first, second] =
        [("hub", 2), ("v1", 3), ("v2", 4)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    start_hub(&hub);
    for machine in [&first, &second] {
        machine.run_ok(
            "ip link add nat0 up type veth peer name host; ip link set host up
             ip address add 10.0.2.15/24 dev nat0; ip route replace default via 10.0.2.2",
        );
        machine.run_ok(&format!("lictor init -start -join={}", hub.run_ok("lictor invite")));
    }
    until(&hub, "[ $(lictor members | grep -c ' 10.88.0.*alive') = 3 ]");
}

#[test]
fn a_site_with_only_ipv6_joins_with_its_till_and_returns_after_a_reboot() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, server, till, other] = [("hub", 2), ("shop", 3), ("till", 4), ("other", 5)]
        .map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.run_ok("ip address add fd00::2/64 dev eth0 nodad");
    hub.run_ok(&format!("lictor init -start -address='[fd00::2]:8302' -address=10.88.0.2; {SET_TOKEN_ENV_COMMAND}"));
    let invitation = hub.run_ok("lictor invite -site -uses=2 -clients=1");
    for (machine, number, role) in [(&server, 3, "server"), (&till, 4, "client")] {
        machine.run_ok(&format!("ip -4 address flush dev eth0; ip address add fd00::{number}/64 dev eth0 nodad"));
        machine.run_ok(&format!("lictor init -start -role={role} -join={invitation}"));
    }
    [&server, &till].into_iter().for_each(kill_agent);
    for machine in [&server, &till] {
        machine.run_ok("lictor init -start");
    }
    until(&hub, "lictor site logs -node=till shop");
    other.run_ok(&format!("lictor init -start -join={invitation}"));
    until(&hub, "lictor site list | grep ' 10.88.0.5:'");
}

fn relay_to_hub(client: TcpStream, hub: TcpStream) -> io::Result<u64> {
    let mut requests = BufReader::new(client.try_clone()?);
    let mut responses = hub.try_clone()?;
    let head: Vec<_> = (&mut requests).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    assert!(head.iter().any(|line| line == "Proxy-Authorization: Basic YTpi"), "{head:?}");
    (&client).write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    thread::spawn(move || io::copy(&mut responses, &mut &client));
    io::copy(&mut requests, &mut &hub).and_then(|bytes| hub.shutdown(std::net::Shutdown::Both).map(|()| bytes))
}

#[test]
fn a_site_keeps_the_proxy_through_which_it_has_joined() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, proxy, shop] =
        [("hub", 2), ("proxy", 3), ("shop", 4)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    proxy.open_socket(|| {
        let listener = TcpListener::bind("10.88.0.3:3128").unwrap();
        // A new thread stays in the machine's network.
        thread::spawn(move || {
            for client in listener.incoming() {
                thread::spawn(move || relay_to_hub(client?, TcpStream::connect("10.88.0.2:8302")?));
            }
        });
    });
    shop.run_ok("ip route add blackhole 10.88.0.2");
    shop.run_ok(&format!("NO_PROXY=other HTTPS_PROXY=http://a:b@10.88.0.3:3128 lictor init -join={}", start_hub(&hub)));
    for _ in 0..2 {
        shop.run_ok("lictor init -start");
        until(&hub, REACHES_SHOP);
        let own = shop.run_ok("curl -sf localhost:8500/v1/agent/self?token=$(cat /etc/lictor.d/agent.token)");
        assert!(!own.contains("a:b@") && !shop.agent_log().contains("a:b@"));
        kill_agent(&shop);
    }
    let printed = shop.run_ok("ip route add blackhole 10.88.0.3; lictor init -start 2>&1");
    assert!(printed.contains("not connected to its hub"), "{printed}");
}

#[test]
fn sites_outlive_the_first_server_of_a_hub_which_can_rejoin_after_leaving() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [first, second, third, shop] = [("hub1", 2), ("hub2", 3), ("hub3", 4), ("shop", 5)]
        .map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    shop.run_ok(&format!("lictor init -start -join={}", start_hub(&first)));
    first.run_ok("lictor invite -site -ttl=8760h");
    for server in [&second, &third] {
        server.run_ok(&format!("lictor init -start -join={}", first.run_ok("lictor invite -server")));
    }
    second.run_ok(&format!("export CONSUL_HTTP_TOKEN={}", first.run_ok("cat $CONSUL_HTTP_TOKEN_FILE")));
    let has_three_voters = "[ $(lictor operator raft list-peers | grep -c ' true ') = 3 ]";
    until(&second, has_three_voters);
    assert!(second.run_ok("! lictor doctor").contains("site invitations are older"));
    until(&shop, "grep -q '10.88.0.[34]:8302' /var/lib/lictor/raft/*");
    first.run_ok("lictor leave; flock /var/lib/lictor/crash-guard true");
    until(&second, REACHES_SHOP);
    until(&first, "lictor init -start -address=10.88.0.2");
    until(&second, has_three_voters);
}
