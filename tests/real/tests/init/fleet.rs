//! A fleet with a hub and several shops behind NAT. Each shop has a server and a till (a point-of-sale client agent).
//! All machines boot from one disk image. `SHOPS` sets the number of shops.

use real::machines::{Image, Lan, Machine, SimulatedInternet};

use super::{
    SET_TOKEN_ENV_COMMAND, assert_anonymous_access_denied, disk_image_with_lictor, retry_script_until_success,
    wait_until_doctor_passes,
};

const JOIN_COMMAND: &str = "lictor init -start -join-file=/etc/lictor.d/invitation";

const FLEET_ASSIGNMENT: &str = r#"
assignment "shops" {
  keys "config/" { values = { a = "REVISION" } }
  policy "pos" { rules = "key_prefix \"config/\" { policy = \"read\" }" }
  service {
    nodes = { role = "till" }
    name  = "pos"
    port  = 8080
  }
  template {
    nodes       = { role = "till" }
    destination = "/var/lib/lictor-files/pos.env"
    contents    = "A={{ key \"config/a\" }}\nTOKEN={{ policyToken \"pos\" }}\n"
  }
}"#;

struct SiteMachines {
    name: String,
    server: Machine,
    till: Machine,
    lan: Lan,
}

fn start_server(lan: &Lan, image: &Image, name: &str, number: u8) -> (Machine, String) {
    let server = lan.add(Machine::boot(name, Some(image)), number);
    let printed = server.run_ok(JOIN_COMMAND);
    (server, printed)
}

fn apply(hub: &Machine, revision: &str) {
    std::fs::create_dir_all(hub.home().join("fleet")).expect("the directory is writable");
    std::fs::write(hub.home().join("fleet/fleet.hcl"), FLEET_ASSIGNMENT.replace("REVISION", revision))
        .expect("the directory is writable");
    hub.run_ok("lictor fleet apply -detach fleet");
}

/// Waits until the client agent `till` runs `revision`. The file rendered from the hub's template must contain
/// `revision` and a token. Reading the key `config/a` with that token must also return `revision`.
fn wait_for_revision(till: &Machine, revision: &str) {
    let read = "( . /var/lib/lictor-files/pos.env; echo $A $(lictor kv get -token=$TOKEN config/a) )";
    retry_script_until_success(till, &format!("[ \"$( {read} )\" = '{revision} {revision}' ]"));
}

/// Asserts that the machine's lictor configuration and data files contain neither the invitation's text nor the bytes
/// of its secret.
fn assert_has_no_copy_of(machine: &Machine, invitation: &str) {
    let secret = agent_core::ca::invitation::Invitation::parse(invitation).expect("an invitation").secret;
    let files = machine.run("tar -c /etc/lictor.d /var/lib/lictor 2>/dev/null").stdout;
    assert!(files.len() > 10_000);
    for needle in [invitation.as_bytes(), &secret] {
        assert!(!files.windows(needle.len()).any(|part| part == needle), "{} has the invitation", machine.name);
    }
}

#[test]
fn a_hub_and_sites_with_client_agents_can_be_set_up_from_one_disk_image() {
    let count: u8 = std::env::var("SHOPS").map_or(2, |count| count.parse().unwrap());
    let internet =
        SimulatedInternet::with_names(&[("hub.example.com", 2), ("hub.example.com", 3), ("hub.example.com", 4)]);
    let installed = disk_image_with_lictor();
    let hubs = [2, 3, 4].map(|number| internet.add(Machine::boot(&format!("hub{number}"), Some(&installed)), number));
    let hub = &hubs[0];
    hub.run_ok(&format!("lictor init -start -datacenter=hub -address=hub.example.com; {SET_TOKEN_ENV_COMMAND}"));
    for other in &hubs[1..] {
        other.run_ok(&format!("lictor init -start -join={}", hub.run_ok("lictor invite -server")));
        other.run_ok("grep hub.example.com /etc/lictor.d/init.hcl");
    }
    hub.run_ok("lictor kv put config/a hub");
    let invitation = hub.run_ok(&format!("lictor invite -site -uses={count} -clients=4 -names='shop-*'"));
    let builder = Machine::boot("builder", Some(&installed));
    builder.run_ok(&format!("echo {invitation} >/etc/lictor.d/invitation"));
    let image = builder.into_image();

    let start_shop = |number: u8| {
        let name = format!("shop-{number}");
        let lan = internet.add_lan(10 + number);
        let (server, _) = start_server(&lan, &image, &name, 2);
        let till = lan.add(Machine::boot("till-1", Some(&image)), 3);
        till.run_ok(&format!("{JOIN_COMMAND} -role=client -hcl='node_meta {{ role = \"till\" }}'"));
        SiteMachines { name, server, till, lan }
    };
    let mut shops: Vec<SiteMachines> = (1..=count).map(start_shop).collect();
    apply(hub, "one");
    for SiteMachines { name, server, till, .. } in &shops {
        wait_for_revision(till, "one");
        retry_script_until_success(hub, &format!("lictor catalog services -datacenter={name} | grep pos"));
        for machine in [server, till] {
            wait_until_doctor_passes(machine);
            assert_anonymous_access_denied(machine);
            assert_has_no_copy_of(machine, &invitation);
        }
    }
    retry_script_until_success(hub, &format!("[ $(lictor site list | grep online | grep -cw passing) = {count} ]"));
    for machine in &hubs {
        wait_until_doctor_passes(machine);
        assert_anonymous_access_denied(machine);
    }
    let secrets = |shop: &SiteMachines| shop.server.run_ok("grep -o '\".*\"' /etc/lictor.d/init-secrets.hcl");
    assert!(secrets(&shops[0]).lines().all(|secret| !secrets(&shops[1]).contains(secret)));

    // Take the first shop, and add a visitor's host to its network. The visitor lacks the shop's invitation, so it is
    // not admitted.
    let SiteMachines { name, server, till, lan } = shops.remove(0);
    let visitor = lan.add(Machine::boot("visitor", Some(&installed)), 9);
    let sites_only = hub.run_ok("lictor invite -site");
    let error = visitor.run_ok(&format!("! lictor init -role=client -join={sites_only} 2>&1"));
    assert!(error.contains("the invitation admits no client agents"), "{error}");

    // Shut down the shop's server, and start a replacement at another address. The shop's client agent, `till`,
    // reconnects automatically.
    drop(server);
    let (_replacement, printed) = start_server(&lan, &image, &name, 4);
    assert!(printed.contains("lictor site replace -fingerprint="), "{printed}");
    hub.run_ok(&format!("lictor site replace {name}"));
    apply(hub, "two");
    wait_for_revision(&till, "two");
    retry_script_until_success(hub, &format!("lictor catalog services -datacenter={name} | grep pos"));
}

#[test]
fn a_check_of_a_service_cannot_displace_that_of_the_node_or_of_another_service() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [hub, shop] = [("hub1", 2), ("shop", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}"));
    shop.run_ok(&format!("lictor init -start -join={}", hub.run_ok("lictor invite -site")));
    hub.run_ok(
        r#"mkdir fleet; echo 'assignment "all" {
             service { name = "app" checks = [{ id = "disk", ttl = "1h" }, { id = "service:db", ttl = "1h" }] }
             service { name = "cache" check { id = "custom" ttl = "1h" } }
             service { name = "web" check { id = "custom" ttl = "1h" notes = "kept" } }
             service { name = "db" check { ttl = "1h" notes = "kept" } }
             check { id = "disk" name = "disk" ttl = "1h" notes = "kept" }
           }' >fleet/all.hcl; lictor fleet apply -detach fleet"#,
    );
    let checks = "curl -s localhost:8500/v1/agent/checks?token=$(cat /etc/lictor.d/management.token)";
    retry_script_until_success(&shop, &format!("[ $({checks} | grep -o kept | wc -l) = 3 ]"));
}
