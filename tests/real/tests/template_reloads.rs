//! Reloads a real nginx with consul-template and confd configurations.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::Connection;
use real::pool::poll_until;
use real::servers::nginx_path_directives;
use real::tools::{expect_success, installed_tool_command, installed_tool_path};
use rustix::process::{Pid, Signal, kill_process};

/// Returns the nginx site configuration. `name` may be a template expression.
fn nginx_site_config(address: Ipv4Addr, name: &str) -> String {
    format!(
        "upstream www.{name} {{ server {address}:8081; }}\n\
         server {{ listen {address}:8080; location / {{ proxy_pass http://www.{name}; }} }}\n\
         server {{ listen {address}:8081; location / {{ return 200 \"{name}\"; }} }}\n"
    )
}

/// An nginx that includes `sites.conf`, and the process that renders that file. Both stop on drop.
struct Nginx {
    server: Child,
    renders: Child,
}

impl Nginx {
    /// Starts nginx once `sites.conf` exists.
    fn start(folder: &Path, renders: Child) -> Nginx {
        let main = folder.join("nginx.conf");
        let shown = folder.display();
        let paths = nginx_path_directives(folder);
        let text = format!(
            "daemon off;\npid {shown}/pid;\nerror_log {shown}/error.log;\nevents {{}}\nhttp {{ {paths} include {shown}/sites.conf; }}\n"
        );
        fs::write(&main, text).expect("a new file");
        poll_until(AGENT_TIMEOUT, "sites.conf", || folder.join("sites.conf").exists().then_some(()));
        let server = installed_tool_command("nginx").args(["-e", "stderr", "-c"]).arg(&main).spawn();
        Nginx { server: server.expect("run tests/setup first"), renders }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        // Ignore errors, because either process may have exited already. Stop nginx with `SIGTERM` instead of killing
        // it, so that it also stops its worker processes.
        let _ = self.renders.kill();
        let _ = kill_process(Pid::from_child(&self.server), Signal::TERM);
        for child in [&mut self.renders, &mut self.server] {
            let _ = child.wait();
        }
    }
}

fn put(agent: &Agent, key: &str, value: &str) {
    let mut connection = Connection::open(agent.address).expect("the agent accepts connections");
    let status = connection.request("PUT", &format!("/v1/kv/{key}"), value.as_bytes()).expect("it answers").status;
    assert_eq!(status, 200);
}

fn wait_for_answer(address: Ipv4Addr, expected: &str) {
    poll_until(AGENT_TIMEOUT, &format!("{expected} from nginx"), || {
        let ran = Command::new("curl").args(["-s", "-m", "5", &format!("http://{address}:8080/")]).output();
        (ran.expect("curl is installed").stdout == expected.as_bytes()).then_some(())
    });
}

/// Returns the command that reloads the nginx in `folder`. The command fails until nginx is running.
fn nginx_reload_command(folder: &Path) -> String {
    format!("'{}' -e stderr -c {}/nginx.conf -s reload", installed_tool_path("nginx").display(), folder.display())
}

fn start_agent(folder: &Path) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    // Set an initial value. Without it, the template would write no file, and nginx could not start.
    put(&agent, "nginx/http/server/proxy", "first.example");
    fs::create_dir_all(folder).expect("a new folder");
    agent
}

#[test]
fn the_template_command_reloads_nginx_as_its_consul_template_config_specifies() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let agent = start_agent(folder.path());
    let address = unique_address();
    let folder = folder.path();
    write_config_file(folder, "sites.ctmpl", &nginx_site_config(address, "{{ key \"nginx/http/server/proxy\" }}"));
    let config = format!(
        "consul {{\n  address = \"{}:8500\"\n}}\n\ntemplate {{\n  source = \"sites.ctmpl\"\n  destination = \"sites.conf\"\n  command = \"test ! -e pid || {}\"\n}}\n",
        agent.address,
        nginx_reload_command(folder)
    );
    write_config_file(folder, "config.hcl", &config);
    let mut command = Command::new(Binary::Lictor.path());
    command.args(["template", "-config", "config.hcl"]).current_dir(folder);
    let _nginx = Nginx::start(folder, command.spawn().expect("the binary can be started"));
    wait_for_answer(address, "first.example");
    put(&agent, "nginx/http/server/proxy", "second.example");
    wait_for_answer(address, "second.example");
}

#[test]
fn the_confd_command_reloads_nginx_when_a_key_changes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let agent = start_agent(folder.path());
    let address = unique_address();
    let folder = folder.path();
    for inner in ["conf.d", "templates"] {
        fs::create_dir(folder.join(inner)).expect("a new folder");
    }
    let name = "{{getv \"/nginx/http/server/proxy\"}}";
    write_config_file(&folder.join("templates"), "sites.tmpl", &nginx_site_config(address, name));
    let resource = format!(
        "[template]\nsrc = \"sites.tmpl\"\ndest = \"sites.conf\"\nkeys = [\n\"/nginx\",\n]\ncheck_cmd = \"grep -q proxy_pass {{{{.src}}}}\"\nreload_cmd = \"test ! -e pid || {}\"\n",
        nginx_reload_command(folder)
    );
    write_config_file(&folder.join("conf.d"), "config.toml", &resource);
    let node = format!("{}:8500", agent.address);
    let words =
        ["-confdir=./", "-config-file=./conf.d/config.toml", "-interval=2", "-backend", "consul", "-node", &node];
    let confd = |more: &[&str]| {
        let mut command = Command::new(Binary::Lictor.path());
        command.arg("confd").args(words).args(more).current_dir(folder);
        command
    };
    let said = expect_success(confd(&["-onetime", "-noop"]).output().expect("the binary can be started"));
    assert!(said.contains("Noop mode enabled. sites.conf will not be modified"), "{said}");
    let nginx = Nginx::start(folder, confd(&[]).spawn().expect("the binary can be started"));
    wait_for_answer(address, "first.example");
    put(&agent, "nginx/http/server/proxy", "second.example");
    wait_for_answer(address, "second.example");
    drop(nginx);

    let mut following = confd(&["-watch"]).spawn().expect("the binary can be started");
    put(&agent, "nginx/http/server/proxy", "third.example");
    poll_until(AGENT_TIMEOUT, "the change", || {
        fs::read_to_string(folder.join("sites.conf")).is_ok_and(|text| text.contains("third.example")).then_some(())
    });
    following.kill().expect("our own child can be killed");
    following.wait().expect("our own child can be waited for");

    let checked = fs::read_to_string(folder.join("conf.d/config.toml")).expect("it is there");
    write_config_file(&folder.join("conf.d"), "config.toml", &checked.replace("grep -q proxy_pass", "grep -q nothing"));
    put(&agent, "nginx/http/server/proxy", "fourth.example");
    let refused = confd(&["-onetime"]).output().expect("the binary can be started");
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{said}");
    assert!(said.contains("Config check failed: sites.conf: command exited with a non-zero exit status: 1"), "{said}");
    assert!(fs::read_to_string(folder.join("sites.conf")).is_ok_and(|text| text.contains("third.example")));
}
