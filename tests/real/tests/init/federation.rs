//! Federations that `init` sets up, starting with `docs/guide/federation.md` and the first section of
//! `docs/cluster/federation.md` as printed.

use real::machines::{Machine, SimulatedInternet};
use real::readme;

use super::{
    SET_TOKEN_ENV_COMMAND, assert_anonymous_access_denied, disk_image_with_lictor, kill_agent,
    retry_script_until_success, wait_until_doctor_passes,
};

const GUIDE: &str = include_str!("../../../../docs/guide/federation.md");
const PAGE: &str = include_str!("../../../../docs/cluster/federation.md");

const CREATE_TOKEN: &str = "lictor acl token create -policy-name=global-management | awk '/SecretID/ { print $2 }'";

#[test]
fn the_guide_adds_queries_and_removes_a_datacenter() {
    let blocks = readme::blocks(GUIDE);
    let [invite, join, query, printed, fail_over, remove] = &Vec::from_iter(blocks.iter().map(|block| &block.text))[..]
    else {
        panic!("the guide has other blocks than this test runs")
    };
    let image = disk_image_with_lictor();
    let internet = SimulatedInternet::with_names(&[]);
    let lan = internet.add_lan(3);
    let dc1 = internet.add(Machine::boot("m1", Some(&image)), 2);
    let dc2 = lan.add(Machine::boot("m2", Some(&image)), 2);
    dc1.run_ok("lictor init -start");

    dc2.run_ok(&join.replace("INVITATION", &dc1.run_ok(invite)));
    let output = dc1.run_ok(query);
    assert!(readme::contains_lines(&output, printed), "{output}");

    dc1.run_ok(fail_over);
    dc2.run_ok(&format!("{SET_TOKEN_ENV_COMMAND}; lictor services register -name=postgres -address=192.0.2.7"));
    dc1.run_ok(
        "lictor acl set-agent-token dns $(lictor acl token create -templated-policy=builtin/dns |
            awk '/SecretID/ { print $2 }')",
    );
    retry_script_until_success(&dc1, "dig @127.0.0.1 -p 8600 +short db.query.consul | grep 192.0.2.7");

    dc1.run_ok(remove);
    retry_script_until_success(&dc1, r#"[ "$(lictor catalog datacenters)" = dc1 ]"#);
}

#[test]
fn three_secure_datacenters_take_one_invite_and_one_init_per_machine() {
    let guide = readme::blocks(GUIDE);
    let details = readme::blocks(PAGE);
    let [invite_datacenter, secondary] = std::array::from_fn(|place| guide[place].text.as_str());
    let [invite_server, member, list, listed] = std::array::from_fn(|place| details[place].text.as_str());
    let image = disk_image_with_lictor();
    let internet = SimulatedInternet::with_names(&[]);
    let mut number = 1;
    let mut set_up = |script: &str, invitation: &str| {
        number += 1;
        let machine = internet.add(Machine::boot(&format!("m{number}"), Some(&image)), number);
        machine.run_ok(&script.replace("INVITATION", invitation));
        machine
    };

    let dc1 = set_up("lictor init -start -datacenter=dc1", "");
    let [dc2, dc3] = ["dc2", "dc3"].map(|name| set_up(&secondary.replace("dc2", name), &dc1.run_ok(invite_datacenter)));
    let others = [&dc1, &dc2, &dc3].map(|first| [(); 2].map(|()| set_up(member, &first.run_ok(invite_server))));
    let client = set_up(member, &dc2.run_ok("lictor invite"));

    retry_script_until_success(&dc2, "test $(lictor operator datacenter list | grep -c direct) = 2");
    assert!(readme::contains_lines(&dc2.run_ok(list), listed));
    dc3.run_ok("lictor kv put -datacenter=dc2 config/a 1");
    for machine in [&dc2, &others[1][0], &client] {
        assert_anonymous_access_denied(machine);
        wait_until_doctor_passes(machine);
    }

    // The further servers of a secondary take over the replication.
    retry_script_until_success(&dc2, "test $(lictor operator raft list-peers | grep -c true) = 3");
    kill_agent(&dc2);
    let token = dc3.run_ok(CREATE_TOKEN);
    retry_script_until_success(&client, &format!("lictor kv get -token={token} config/a"));

    others[0].iter().chain([&dc1]).for_each(kill_agent);
    retry_script_until_success(&client, &format!("lictor kv put -token={token} -datacenter=dc3 config/b 1"));
}

fn with_two_datacenters(test: impl FnOnce(&Machine, &Machine)) {
    let image = disk_image_with_lictor();
    let internet = SimulatedInternet::with_names(&[]);
    let [dc1, dc2] = [2, 3].map(|number| internet.add(Machine::boot(&format!("m{number}"), Some(&image)), number));
    let use_token = "export CONSUL_HTTP_TOKEN_FILE=/etc/lictor.d/management.token";
    dc1.run_ok(&format!("lictor init -start; {use_token}"));
    dc2.run_ok(&format!("lictor init -start -datacenter=dc2 -join={}; {use_token}", dc1.run_ok("lictor invite -wan")));
    test(&dc1, &dc2);
}

#[test]
fn a_removed_secondary_replicates_again_after_a_new_invitation() {
    with_two_datacenters(|dc1, dc2| {
        let join = || dc2.run_ok(&format!("lictor join -wan {}", dc1.run_ok("lictor invite -wan")));
        dc1.run_ok("lictor fleet history | grep 'dc2 joined as a datacenter'");
        // A member keeps its tokens.
        join();
        dc2.run_ok("lictor catalog nodes -datacenter=dc1");
        dc1.run_ok("lictor operator datacenter remove dc2");
        retry_script_until_success(dc2, "lictor operator datacenter list | grep unreachable");
        let token = dc1.run_ok(CREATE_TOKEN);

        join();

        retry_script_until_success(dc2, &format!("lictor kv put -token={token} a 1"));
        dc2.run_ok("grep 'ACL not found' <(lictor kv get a 2>&1)");
    });
}

#[test]
fn doctor_reports_two_primaries_until_the_former_one_joins_as_a_secondary() {
    with_two_datacenters(|dc1, dc2| {
        let follow_dc2 = |machine: &Machine| {
            kill_agent(machine);
            let settings = r#"primary_datacenter = "dc2" acl { enable_token_replication = true }"#;
            machine.run_ok(&format!("echo '{settings}' > /etc/lictor.d/primary.hcl; lictor init -start"));
        };
        follow_dc2(dc2);
        for (machine, other) in [(dc1, "dc2"), (dc2, "dc1")] {
            retry_script_until_success(machine, &format!("grep 'its primary is {other}' <(lictor doctor)"));
        }
        let token = dc2.run_ok(CREATE_TOKEN);

        follow_dc2(dc1);
        dc1.run_ok(&format!("lictor join -wan {}", dc2.run_ok("lictor invite -wan")));

        retry_script_until_success(dc1, &format!("lictor kv put -token={token} a 1"));
        for machine in [dc1, dc2] {
            retry_script_until_success(machine, "lictor doctor -skip=disk -skip=failure-tolerance");
        }
    });
}

#[test]
fn a_large_response_may_take_longer_than_the_read_timeout_on_a_slow_link() {
    with_two_datacenters(|dc1, dc2| {
        dc1.run_ok("head -c 250000 /dev/urandom | lictor kv put large -");
        let device = "$(ip -o -4 address show scope global | awk '{ print $2 }')";
        dc1.run_ok(&format!("tc qdisc add dev {device} root tbf rate 180kbit burst 3k latency 2s"));

        assert_eq!(dc2.run_ok("lictor kv get -datacenter=dc1 large | wc -c"), "250001");
    });
}
