//! The other pages of the guide that install on a host, each with a reboot at the end.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use real::agent::Binary;
use real::machines::{Machine, SimulatedInternet};
use real::plugins::lictor_command;
use real::readme::{blocks, contains_lines};
use real::systemd_host::SystemdHost;
use real::tools::{expect_success, installed_tool_command};

use super::guide::{INSTALL, assert_check_and_template_work, check_and_template_blocks, serve_ups_and_web};
use super::{DOCTOR, boot_with_release, machine_blocks};
use crate::init::getting_started::count_commands;

const CLUSTER: &str = include_str!("../../../../docs/guide/cluster.md");

fn machine_of(block: &str) -> &str {
    block.lines().next().unwrap_or_default().trim_start_matches("# On ")
}

fn assert_healthy_after_reboot(host: &mut SystemdHost) {
    host.reboot();
    assert_eq!(host.run_ok("systemctl is-system-running"), "running");
    host.wait_for_output(DOCTOR, "No problems found");
}

/// Runs a block of a page whose commands all need root.
fn run_as_root(host: &SystemdHost, block: &str) -> String {
    host.run_ok(&format!(
        "sudo bash -e <<'END OF BLOCK'\nset -a; touch .root; . ./.root\n{block}\nexport -p >.root\nEND OF BLOCK"
    ))
}

#[test]
fn three_servers_with_dns_a_check_and_a_template_take_at_most_15_commands() {
    let internet = SimulatedInternet::with_names(&[]);
    let lan = internet.add_lan(2);
    let names = ["server1", "server2", "server3", "client1"].into_iter().zip(20..);
    let mut hosts: BTreeMap<_, _> = names
        .map(|(name, number)| (name, boot_with_release(lan.add(Machine::boot(name, None), number), &["script"])))
        .collect();
    let install = machine_blocks(INSTALL).remove(0);
    let cluster = machine_blocks(CLUSTER);
    hosts.values().for_each(|host| _ = host.run_ok(&install));
    let run = |block: &str| {
        let variables = hosts["server1"].run_ok("export -p | grep -E ' (SERVER|CLIENT|WEB_)' || true");
        hosts[machine_of(block)].run_ok(&format!("{variables}\n{block}"))
    };
    let [servers @ .., client, token, register, lookup, https, use_https] = &cluster[..] else { panic!("{cluster:?}") };
    servers.iter().for_each(|block| _ = run(block));
    let [script, check, template] = check_and_template_blocks();
    serve_ups_and_web(&hosts["server1"]);
    hosts["server1"].run_ok(&format!("{script}{check}{template}"));
    assert_check_and_template_work(&hosts["server1"]);
    let needed = [install.repeat(3), servers.concat(), script, check, template].concat();
    let needed = needed.lines().filter(|line| !line.starts_with("cd ") && !line.starts_with("CLIENT1="));
    assert!(count_commands(&Vec::from_iter(needed).join("\n")) <= 15);

    [client, token, register, lookup, https].into_iter().for_each(|block| _ = run(block));
    let ca = hosts["server1"].run_ok("sudo systemctl restart lictor; cat consul-agent-ca.pem");
    hosts["client1"].write("/home/op/consul-agent-ca.pem", &ca);
    hosts["client1"].write("/etc/hosts", "127.0.0.1 localhost client1\n192.168.1.20 server1.example.com");
    assert!(run(use_https).contains("web"));
    hosts.values_mut().for_each(assert_healthy_after_reboot);
    hosts
        .values()
        .for_each(|host| _ = host.wait_for_output("dig @127.0.0.1 -p 8600 +short ups.service.consul", "192.168.1.20"));

    let removal = CLUSTER.lines().find(|line| line.starts_with("| Remove a running agent")).unwrap();
    hosts["server3"].run_ok(&Vec::from_iter(removal.split('`').skip(1).step_by(2)).join("\n"));
    hosts.get_mut("server3").unwrap().reboot();
    assert_eq!(hosts["server3"].run_failing("systemctl is-active lictor"), "inactive");
    assert!(!hosts["server1"].run_ok("sudo lictor operator raft list-peers").contains("server3"));
}

#[test]
fn a_release_installs_from_a_web_server() {
    let internet = SimulatedInternet::with_names(&[]);
    let mut host = boot_with_release(internet.add(Machine::boot("box", None), 2), &[]);
    host.write("/etc/hosts", "127.0.0.1 localhost box files.example.com");
    host.write(
        "/etc/nginx/conf.d/files.conf",
        "server { listen 443 ssl; ssl_certificate /srv/files.crt; ssl_certificate_key /srv/files.key; root /srv; }",
    );
    host.run_ok(
        "sudo cp -r dist /srv/lictor
         sudo openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=files.example.com -keyout /srv/files.key -out /srv/files.crt
         sudo cp /srv/files.crt /usr/local/share/ca-certificates; sudo update-ca-certificates; sudo systemctl restart nginx",
    );
    let install = machine_blocks(INSTALL);
    host.run_ok(&[&*install[2], &install[1]].concat());
    assert_healthy_after_reboot(&mut host);
}

#[test]
fn the_package_installs_and_its_removal_takes_back_the_grants() {
    let internet = SimulatedInternet::with_names(&[]);
    let mut host = SystemdHost::boot(internet.add(Machine::boot("box", None), 2));
    let pages = tempfile::tempdir().unwrap();
    for kind in ["man", "completions"] {
        expect_success(lictor_command(&["docs", kind]).arg(pages.path().join(kind)).output().unwrap());
    }
    fs::create_dir(pages.path().join("plugins")).unwrap();
    let block = machine_blocks(INSTALL).remove(3);
    let file = block.split_whitespace().find_map(|word| word.strip_prefix("./dist/")).unwrap();
    let mut build = installed_tool_command("bash");
    build.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cross/deb/build")).arg(Binary::Lictor.path());
    build.args([&host.run_ok("dpkg --print-architecture"), env!("CARGO_PKG_VERSION")]).arg(pages.path());
    expect_success(build.arg(host.dist().join(file)).env("DPKG_DEB_COMPRESSOR_LEVEL", "0").output().unwrap());

    host.run_ok(&block);
    host.run_ok(&check_and_template_blocks()[2]);
    assert_healthy_after_reboot(&mut host);
    host.run_ok("sudo dpkg --purge lictor");
    host.run_failing("ls -d /etc/systemd/system/lictor*");
    assert_eq!(host.run_ok("ls -ld /etc/nginx/conf.d | cut -c 1-11"), "drwxr-xr-x");

    host.run_ok(&format!(
        "sudo test ! -e /etc/lictor.d/management.token; sudo dpkg -i dist/{file}
         sudo sed -i 's|/var/lib/lictor|/srv/data|' /etc/lictor.d/lictor.hcl; sudo lictor init -start
         sudo dpkg --purge lictor; sudo test -s /etc/lictor.d/management.token"
    ));
}

#[test]
fn a_small_device_installs_three_plugins() {
    let internet = SimulatedInternet::with_names(&[]);
    let mut host = boot_with_release(internet.add(Machine::boot("box", None), 2), &["script", "ping", "http-json"]);
    // The binary under test stands in for the `edge` one.
    let rename = "for file in *-full; do mv $file ${file%full}edge; done; sed -i 's/-full$/-edge/' SHA256SUMS";
    expect_success(installed_tool_command("bash").args(["-ec", rename]).current_dir(host.dist()).output().unwrap());
    host.run_ok(&machine_blocks(include_str!("../../../../docs/guide/small-devices.md"))[0]);
    host.write(
        "/etc/lictor.d/ping.hcl",
        r#"plugin "ping" { bundled = true allow { icmp = ["10.88.0.1"] } }
           check { name = "ping" plugin = "ping" interval = "1s" config = { host = "10.88.0.1" } }"#,
    );
    host.run_ok("sudo lictor grant");
    assert_healthy_after_reboot(&mut host);
    host.wait_for_output(&super::check_result("ping"), "passing");
}

#[test]
fn a_federation_and_a_fleet_are_set_up_as_printed() {
    let internet = SimulatedInternet::with_names(&[]);
    let boot =
        |name, number| boot_with_release(internet.add(Machine::boot(name, None), number), &["script", "webhook"]);
    let run_page = |page: &str, first: &SystemdHost, second: &SystemdHost, name_of_second: &str| {
        let mut invitation = String::new();
        let mut output = String::new();
        for block in blocks(page) {
            if block.language == "text" {
                assert!(contains_lines(&output, &block.text), "expected:\n{}\nprinted:\n{output}", block.text);
                continue;
            }
            let host = if machine_of(&block.text).ends_with(name_of_second) { second } else { first };
            output = run_as_root(host, &block.text.replace("INVITATION", &invitation));
            invitation.extend(output.lines().filter(|line| line.starts_with("lictor-invitation:")));
        }
    };

    let mut dc1 = boot("m1", 2);
    let mut dc2 = boot("m2", 3);
    dc1.run_ok(&machine_blocks(INSTALL)[..2].concat());
    dc2.run_ok(&machine_blocks(INSTALL)[0]);
    let (federation, _) = include_str!("../../../../docs/guide/federation.md").split_once("## Remove it").unwrap();
    run_page(federation, &dc1, &dc2, "dc2");
    [&mut dc1, &mut dc2].into_iter().for_each(assert_healthy_after_reboot);
    dc2.wait_for_output("dig @127.0.0.1 -p 8600 +short m1.node.dc1.consul", "10.88.0.2");
    drop((dc1, dc2));

    let mut hub = boot("hub1", 4);
    let mut site = boot("box", 5);
    for host in [&hub, &site] {
        host.write("/etc/hosts", "127.0.0.1 localhost hub1 box\n10.88.0.4 hub.example.com alerts.example.com");
    }
    let ssh = site.network.open_socket(|| std::net::TcpListener::bind("127.0.0.1:22")).unwrap();
    std::thread::spawn(move || {
        ssh.incoming().flatten().for_each(|mut stream| _ = std::io::Write::write_all(&mut stream, b"SSH-2.0-test\r\n"));
    });
    run_page(include_str!("../../../../docs/guide/fleet.md"), &hub, &site, "site");
    site.reboot();
    hub.reboot();
    hub.wait_for_output("sudo lictor site list | grep online", "passing");
}
