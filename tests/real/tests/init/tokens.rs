//! The tokens of templates, of DNS and of root's commands, on hosts that `init` has set up.

use real::machines::{Machine, SimulatedInternet};

use super::{disk_image_with_lictor, kill_agent, retry_script_until_success};

const DOCTOR: &str = "lictor doctor -skip=disk -skip=failure-tolerance 2>&1";

/// A shell function that creates a token with the rules `$2`, and writes it to `/etc/lictor.d/$1.token`.
const CREATE_TOKEN: &str = r#"create() {
    lictor acl policy create -name=$1 -rules="$2" >/dev/null
    lictor acl token create -policy-name=$1 | awk '/^SecretID/ { print $2 }' >/etc/lictor.d/$1.token
}"#;

const TEMPLATES: &str = r#"
secret "app" { file = "/etc/lictor.d/app.token" }
secret "web" { file = "/etc/lictor.d/web.token" }
service { name = "web" port = 8080 token = "${secret:web}" }
watches = [{ type = "key" key = "app/color" token = "${secret:app}" args = ["sh", "-c", "cat >/var/lib/lictor/watched"] }]
template {
  destination = "/var/lib/lictor/catalog"
  contents    = "{{ range service \"web\" }}{{ .Port }}{{ end }} {{ with node }}{{ .Node.Node }}{{ end }}"
}
template {
  destination = "/var/lib/lictor/own"
  token       = "${secret:app}"
  contents    = "{{ range ls \"app\" }}{{ .Value }}{{ end }} {{ len (service \"web\") }}"
}
template {
  destination = "/var/lib/lictor/denied"
  contents    = "keys:{{ range ls \"app\" }}{{ .Value }}{{ end }}"
}"#;

fn wait_for_file(machine: &Machine, name: &str, text: &str) {
    retry_script_until_success(machine, &format!("grep -F '{text}' /var/lib/lictor/{name}"));
}

#[test]
fn a_template_reads_the_catalog_without_a_token_and_never_empties_a_file_in_silence() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [server, client] =
        [("server", 2), ("client", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    server.run_ok(&format!(
        r#"lictor init -start; lictor kv put app/color blue; {CREATE_TOKEN}
           create app 'key_prefix "app" {{ policy = "read" }}'; create web 'service "web" {{ policy = "write" }}'"#
    ));
    client.run_ok(&format!("lictor init -start -join={}", server.run_ok("lictor invite")));
    for machine in [&server, &client] {
        for file in ["/etc/lictor.d/app.token", "/etc/lictor.d/web.token"] {
            machine.run_ok(&format!("echo {} >{file}", server.run_ok(&format!("cat {file}"))));
        }
        machine.run_ok(&format!(
            "echo working >/var/lib/lictor/denied; cat >/etc/lictor.d/own.hcl <<'END'\n{TEMPLATES}\nEND\nlictor reload"
        ));
    }
    for machine in [&server, &client] {
        wait_for_file(machine, "catalog", &format!("80808080 {}", machine.name));
        wait_for_file(machine, "own", "blue 2");
        wait_for_file(machine, "watched", "app/color");
        retry_script_until_success(
            machine,
            &format!("{DOCTOR} | grep 'denied cannot read its data.*hide the whole list'"),
        );
        assert_eq!(machine.run_ok("cat /var/lib/lictor/denied"), "working");
    }
    let command = r#"echo '{{ len (service "web") }}' >in; echo working >out
                     ! lictor template -once -consul-retry=false -template=in:out 2>&1; cat out"#;
    let output = server.run_ok(command);
    assert!(output.contains("hide the whole list") && output.ends_with("working"), "{output}");

    // A default token decides alone what a template without a token sees.
    client.run_ok(
        "lictor acl set-agent-token -token-file=/etc/lictor.d/agent.token default $(cat /etc/lictor.d/web.token)",
    );
    retry_script_until_success(
        &client,
        &format!("{DOCTOR} | grep 'catalog cannot read its data.*hide the whole list'"),
    );
    assert_eq!(client.run_ok("cat /var/lib/lictor/denied"), "working");
    assert!(!client.run_ok(&format!("{DOCTOR} || true")).contains("permissions of the default token"));
    kill_agent(&client);
    client.run_ok(r#"echo 'client_addr = "0.0.0.0"' >/etc/lictor.d/open.hcl; lictor init -start"#);
    assert!(client.run_ok(&format!("! {DOCTOR}")).contains("gets the permissions of the default token"));
}

#[test]
fn one_flag_gives_dns_a_token_on_every_agent_of_a_federation() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [dc1, dc2, client] =
        [("m1", 2), ("m2", 3), ("m3", 4)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    assert!(!dc1.run_ok("lictor init -start -allow-dns").contains("DNS refuses"));
    let join = format!("lictor init -start -datacenter=dc2 -join={}", dc1.run_ok("lictor invite -wan"));
    assert!(dc2.run_ok(&format!("! {join} -allow-dns 2>&1")).contains("only to a server of the primary"));
    dc2.run_ok(&join);
    let template = r#"template { destination = "/var/lib/lictor/nodes" contents = "{{ range nodes \"@dc1\" }}{{ .Node }}{{ end }}" }"#;
    let printed = client.run_ok(&format!("lictor init -start -hcl='{template}' -join={}", dc2.run_ok("lictor invite")));
    assert!(!printed.contains("DNS refuses"), "{printed}");
    let finds_remote_node = "dig @127.0.0.1 -p 8600 +short m1.node.dc1.consul | grep 10.88.0.2";
    retry_script_until_success(&client, finds_remote_node);
    wait_for_file(&client, "nodes", "m1");
    assert_eq!(client.run_ok("curl -s localhost:8500/v1/catalog/nodes").trim(), "[]");

    let before = client.run_ok("cat /var/lib/lictor/node-tokens.json");
    dc1.run_ok("lictor acl token delete -id=646e7300-0000-0000-0000-000000000001");
    retry_script_until_success(
        &client,
        &format!("! grep -qF '{before}' /var/lib/lictor/node-tokens.json && {finds_remote_node}"),
    );
}

#[test]
fn only_the_local_agent_gets_the_token_files_and_starting_over_keeps_them() {
    let internet = SimulatedInternet::with_names(&[]);
    let image = disk_image_with_lictor();
    let [server, other] =
        [("server", 2), ("other", 3)].map(|(name, at)| internet.add(Machine::boot(name, Some(&image)), at));
    server.run_ok("lictor init -start; lictor kv put a 1; lictor snapshot save backup.snap");
    for denied in
        ["services register -name=web", "maint -enable", "kv get -token= a", "kv get -http-addr=localhost:8500 a"]
    {
        assert!(server.run_ok(&format!("! lictor {denied} 2>&1")).contains("403"), "{denied}");
    }

    kill_agent(&server);
    let request = server.run_ok(
        "setpriv --reuid=nobody /usr/bin/python3 -c \"import socket
print(socket.create_server(('127.0.0.1', 8500)).accept()[0].recv(4096).decode())\" &
         until ss -ltn | grep -q :8500; do sleep 0.1; done; lictor kv get a || wait",
    );
    assert!(request.starts_with("GET /v1/kv/a") && !request.to_lowercase().contains("token"), "{request}");

    let start_over = "rm /etc/lictor.d/init.hcl; rm -r /var/lib/lictor/*";
    let output = server.run_ok(&format!("{start_over}; lictor init -start 2>&1; lictor snapshot restore backup.snap"));
    assert!(output.contains("now in /etc/lictor.d/previous-1"), "{output}");
    assert_eq!(server.run_ok("lictor kv get -token-file=/etc/lictor.d/previous-1/management.token a"), "1");

    let token = server.run_ok("cat /etc/lictor.d/management.token");
    kill_agent(&server);
    other.run_ok("lictor init -start");
    server.run_ok(&format!("{start_over}; lictor init -start -join={}", other.run_ok("lictor invite")));
    assert_eq!(server.run_ok("cat /etc/lictor.d/management.token"), token);
    assert!(server.run_ok("grep encrypt /etc/lictor.d/previous-2/init-secrets.hcl; lictor members").contains("other"));
}
