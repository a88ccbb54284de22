//! Broken sites that are repaired with commands at the hub alone.

mod admission;
mod damage;
mod guide;
mod other_nodes;
mod quorum;

use real::machines::{Image, Lan, Machine, SimulatedInternet};

use super::{SET_TOKEN_ENV_COMMAND, disk_image_with_lictor, kill_agent, retry_script_until_success as until};

const DATA: &str = "/var/lib/lictor";

/// Succeeds once the site accepts a write and has its desired state.
const WORKS: &str = "lictor kv put -datacenter=shop probe && [ \"$(lictor kv get -datacenter=shop config/a)\" = 1 ]";

const HAS_THREE_VOTERS: &str = "[ $(lictor operator raft list-peers -datacenter=shop | grep -c ' true ') = 3 ]";

const DELETE_FILE: &str = "rm -f $file";
const TRUNCATE_FILE: &str = "[ ! -e $file ] || truncate -s $(($(wc -c <$file) / 2)) $file";
const CORRUPT_FILE: &str = "[ ! -e $file ] || for at in $(seq 20 4096 $(wc -c <$file) | head -64); do
    printf 7z | dd of=$file bs=1 seek=$at conv=notrunc; done";

/// A hub, and the site `shop` with its first server.
struct Shop {
    hub: Machine,
    server: Machine,
    lan: Lan,
    image: Image,
    invitation: String,
    _internet: SimulatedInternet,
}

impl Shop {
    fn open(flags: &str) -> Shop {
        let internet = SimulatedInternet::with_names(&[]);
        let image = disk_image_with_lictor();
        let hub = internet.add(Machine::boot("hub", Some(&image)), 2);
        let lan = internet.add_lan(10);
        hub.run_ok(&format!("lictor init -start -datacenter=hub; {SET_TOKEN_ENV_COMMAND}"));
        let invitation = hub.run_ok("lictor invite -site -clients=2 -label=ring=1");
        let key = hub.run_ok("lictor release keygen -out=key");
        hub.run_ok(
            r#"mkdir fleet; echo 'assignment "keys" { keys "config/" { values = { a = "1" } } }' >fleet/keys.hcl"#,
        );
        hub.run_ok("lictor fleet apply -detach fleet");
        let server = lan.add(Machine::boot("box1", Some(&image)), 2);
        server.run_ok(&format!(
            "lictor init -join={invitation} -datacenter=shop -release-key={key} {flags}; {SET_TOKEN_ENV_COMMAND}"
        ));
        power_on(&server);
        until(&hub, WORKS);
        Shop { hub, server, lan, image, invitation, _internet: internet }
    }

    fn add(&self, name: &str, number: u8, flags: &str) -> Machine {
        let machine = self.lan.add(Machine::boot(name, Some(&self.image)), number);
        machine.run_ok(&format!("lictor init {flags}"));
        power_on(&machine);
        machine
    }

    fn add_till(&self, name: &str, number: u8) -> Machine {
        let till = self.add(name, number, &format!("-role=client -join={}", self.invitation));
        self.wait_for_node(name);
        till
    }

    fn add_two_servers(&self) -> [Machine; 2] {
        let servers = [2, 3].map(|number| {
            let flags = format!("-allow-repair -join={}", self.server.run_ok("lictor invite -server"));
            self.add(&format!("box{number}"), 1 + number, &flags)
        });
        until(&self.hub, HAS_THREE_VOTERS);
        servers
    }

    fn wait_for_node(&self, name: &str) {
        until(
            &self.hub,
            &format!("lictor site logs -node={name} shop && lictor catalog nodes -datacenter=shop | grep {name}"),
        );
    }

    /// Writes a binary to `dist` on the hub, which runs the shell `command`, and then the installed binary.
    fn download_binary(&self, command: &str) {
        let binary = format!(
            "lictor-{}-{}",
            env!("CARGO_PKG_VERSION"),
            real::releases::own_platform().replace('-', "-unknown-linux-musl-")
        );
        self.hub.run_ok(&format!(r#"mkdir -p dist; printf '#!/bin/sh\n{command}\nexec lictor "$@"\n' >dist/{binary}"#));
    }

    /// Assigns a release whose binary runs the shell `command`, and then the installed binary.
    fn release(&self, sequence: u8, command: &str, fragment: &str, flags: &str) {
        self.download_binary(command);
        self.hub.run_ok(&format!(
            r#"echo '{fragment}' >f.hcl
            lictor release create -key=key -sequence={sequence} -binaries=dist -config=f.hcl fleet/r{sequence}
            echo 'assignment "agent" {{ release = "r{sequence}" }}' >fleet/agent.hcl
            lictor fleet apply {flags} fleet"#
        ));
    }

    fn confirm_release(&self, command: &str) {
        self.release(1, command, r#"node_meta { release = "one" }"#, "-stages=1 -wait=1s -timeout=30s");
        until(&self.server, &format!("grep 'confirmed release r1' {DATA}/agent.log"));
    }

    /// Waits for a rejected device whose line matches `pattern`, and returns its `-fingerprint` flag.
    fn rejected(&self, pattern: &str) -> String {
        let line = format!("lictor site rejected | grep -w '{pattern}'");
        until(&self.hub, &line);
        format!("-fingerprint={}", self.hub.run_ok(&format!("{line} | cut -d' ' -f1")))
    }

    /// Asserts that a command at the hub fails with this text.
    fn refuses(&self, command: &str, text: &str) {
        let output = self.hub.run_ok(&format!("if lictor {command} 2>&1; then false; fi"));
        assert!(output.contains(text), "{command}: {output}");
    }
}

fn power_on(machine: &Machine) {
    machine
        .run_ok(&format!("lictor agent -config-dir=/etc/lictor.d >>{DATA}/agent.log 2>&1 & echo $! >{DATA}/agent.pid"));
}

/// Cuts the power, runs `script` in the data directory, and starts the agent again.
fn reboot(machine: &Machine, script: &str) {
    kill_agent(machine);
    machine.run_ok(&format!("(cd {DATA}; flock crash-guard true; {script})"));
    power_on(machine);
}

/// Calls `damage` with each file in the data directory, including those that appear meanwhile. Returns the files.
fn for_each_data_file(machine: &Machine, damage: impl Fn(&str)) -> Vec<String> {
    let list =
        format!("cd {DATA}; find . -type f ! -path '*damaged*' ! -name 'agent.[lp][oi][gd]' ! -name '*.corrupt'");
    let mut done = Vec::new();
    let kind = |file: &str| file.split("snapshot").next().unwrap_or(file).to_owned();
    // The record comes last: its loss puts the release on trial again, and further damage would then postpone it.
    let order = |file: &&str| (file.ends_with("releases/record.json"), file.to_string());
    while let Some(file) = machine.run_ok(&list).lines().filter(|file| !done.contains(&kind(file))).min_by_key(order) {
        done.push(kind(file));
        damage(file);
    }
    done
}
