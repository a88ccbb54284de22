//! Runs `docs/guide/cluster.md` as printed: three servers and a client agent, a DNS token and HTTPS.

use std::collections::BTreeMap;

use real::machines::{Machine, SimulatedInternet};
use real::readme::{self, CodeBlock};

use super::{
    assert_anonymous_http_denied, disk_image_with_lictor, kill_agent, retry_script_until_success,
    wait_until_doctor_passes,
};

const PAGE: &str = include_str!("../../../../docs/guide/cluster.md");

#[test]
fn the_documented_example_sets_up_three_servers_and_a_client_with_invite_and_init() {
    let internet = SimulatedInternet::with_names(&[("server1.example.com", 2)]);
    let image = disk_image_with_lictor();
    let names = ["server1", "server2", "server3", "client1"].into_iter().zip(2..);
    let machines: BTreeMap<_, _> =
        names.map(|(name, number)| (name, internet.add(Machine::boot(name, Some(&image)), number))).collect();
    let server1 = &machines["server1"];
    let server2 = &machines["server2"];
    let client1 = &machines["client1"];

    // Each block starts with a comment, such as `# On server1`, that says which machine runs it. Pass the first
    // server's shell variables to each block, as an operator would do by hand.
    let run = |block: &CodeBlock| {
        let variables = server1.run_ok(r#"export -p | grep -E ' (SERVER|CLIENT|WEB_)' || true"#);
        let name = block.text.lines().next().unwrap().trim_start_matches("# On ");
        machines[name].run_ok(&format!("{variables}\nsudo() {{ \"$@\"; }}\nset -a\n{}", block.text))
    };
    let blocks = readme::blocks(PAGE);
    let [setup @ .., look_up, answer, enable_https, use_https] = &blocks[..] else {
        panic!("the page ends with the DNS token and HTTPS")
    };
    for block in setup {
        run(block);
    }
    retry_script_until_success(server1, "[ $(lictor operator raft list-peers | grep -c ' true ') = 3 ]");
    retry_script_until_success(server1, "lictor catalog services | grep web");
    server1.run_ok("lictor kv put config/a 1");
    for machine in machines.values() {
        wait_until_doctor_passes(machine);
        assert_anonymous_http_denied(machine);
    }

    let modes = server1.run_ok("cd /etc/lictor.d; stat -c '%n %a %U' init-secrets.hcl *.token /var/lib/lictor");
    assert_eq!(
        modes,
        "init-secrets.hcl 600 lictor\nagent.token 600 root\nmanagement.token 600 root\n/var/lib/lictor 700 lictor"
    );
    for machine in [server2, client1] {
        machine.run_ok("grep 'Gossip: true' /var/lib/lictor/agent.log");
        machine.run_ok("[ ! -e /etc/lictor.d/management.token ]");
        assert!(!machine.run_ok("cat /etc/lictor.d/*").contains("lictor-invitation"), "{}", machine.name);
    }

    assert!(readme::contains_lines(&run(look_up), &answer.text));
    run(enable_https);

    // The client must be able to restart while the first server is down, although the client's invitation listed only
    // that server.
    let token = server1.run_ok("cat /etc/lictor.d/management.token");
    kill_agent(server1);
    client1.run_ok(
        "id=$(cat /var/lib/lictor/agent.pid); kill -INT $id; while grep -qs . /proc/$id/cmdline; do sleep 0.1; done",
    );
    assert!(client1.run_ok("lictor init -start").contains("already initialized as a client agent"));
    retry_script_until_success(client1, &format!("lictor kv get -token={token} config/a"));

    // Restart the first server twice with `init`. With its data, the server rejoins its cluster. With an empty data
    // directory, `init` must fail instead of forming a second cluster.
    server1.run_ok("lictor init -start");
    retry_script_until_success(server1, "lictor kv get config/a");
    // That restart has also enabled HTTPS.
    std::fs::copy(server1.home().join("consul-agent-ca.pem"), client1.home().join("consul-agent-ca.pem")).unwrap();
    assert!(run(use_https).lines().any(|service| service == "web"));
    kill_agent(server1);
    let error = server1.run_ok("rm -r /var/lib/lictor/*; ! lictor init -start 2>&1");
    assert!(error.contains("lacks the data that belongs to it"), "{error}");
}

#[test]
fn init_and_doctor_give_the_commands_for_a_dns_token_that_survives_a_restart() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let server = internet.add(Machine::boot("server1", Some(&image)), 2);
    let printed = server.run_ok("lictor init -start");
    let commands = Vec::from_iter(printed.lines().skip_while(|line| !line.contains("builtin/dns")).take(2)).join("\n");
    let report = server.run_ok("lictor doctor -skip=disk -skip=failure-tolerance 2>&1");
    assert!(report.contains("DNS refuses lookups") && report.contains(&commands), "{report}");

    server.run_ok(&format!("export CONSUL_HTTP_TOKEN_FILE=/etc/lictor.d/management.token\n{commands}"));
    kill_agent(&server);
    server.run_ok("lictor init -start");
    retry_script_until_success(&server, "dig @127.0.0.1 -p 8600 +short consul.service.consul SRV | grep 8300");
    assert!(!server.run_ok("lictor doctor -skip=disk -skip=failure-tolerance 2>&1").contains("DNS refuses lookups"));
}
