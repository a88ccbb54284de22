//! Templates in the agent's configuration: single templates, template groups and renderer plugins.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command};
use std::thread;

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::{get, request};
use real::plugins::built_component_path;
use real::pool::poll_until;
use real::servers::nginx_path_directives;
use real::tools::{installed_tool_command, installed_tool_path};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn put(agent: &Agent, path: &str, body: &[u8]) {
    assert_eq!(request(agent.address, "PUT", path, body).status, 200, "{path}");
}

fn wait_for_file_content(file: &Path, text: &str) {
    poll_until(AGENT_TIMEOUT, &format!("{text:?} in {}", file.display()), || {
        fs::read_to_string(file).is_ok_and(|found| found == text).then_some(())
    });
}

fn start(config: &str, more: &[&str]) -> Agent {
    let mut agent = Agent::start(Binary::Lictor, &[&["-dev", &format!("-config-file={config}")], more].concat());
    agent.wait_for_leadership();
    agent
}

#[test]
fn the_agent_renders_a_template_and_reports_its_status() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let text = |more: &str| {
        let shown = folder.display();
        format!(
            "template {{\n  contents = \"{{{{ key \\\"colour\\\" }}}}\"\n  destination = \"{shown}/colour\"\n  command = \"echo changed >>{shown}/log\"\n}}\n{more}"
        )
    };
    let config = write_config_file(folder, "agent.hcl", &text(""));
    let agent = start(&config, &[]);
    let states = || get(agent.address, "/v1/agent/templates");
    poll_until(AGENT_TIMEOUT, "what it waits for", || {
        (states()[0]["WaitsFor"] == json!(["kv.get(colour)"])).then_some(())
    });
    put(&agent, "/v1/kv/colour", b"red");
    wait_for_file_content(&folder.join("colour"), "red");
    wait_for_file_content(&folder.join("log"), "changed\n");
    put(&agent, "/v1/kv/colour", b"blue");
    wait_for_file_content(&folder.join("colour"), "blue");
    wait_for_file_content(&folder.join("log"), "changed\nchanged\n");
    let state = states()[0].clone();
    assert_eq!((&state["WaitsFor"], &state["Error"]), (&json!([]), &json!("")), "{state}");
    assert!(state["Changed"].as_str().is_some_and(|at| at.len() == 24), "{state}");

    let broken = "template {\n  contents = \"{{ \\\"x\\\" | parseInt }}\"\n  destination = \"/nowhere/never\"\n}\n";
    write_config_file(folder, "agent.hcl", &text(broken));
    agent.signal(Signal::HUP);
    poll_until(AGENT_TIMEOUT, "the mistake of the second template", || {
        states()[1]["Error"].as_str().is_some_and(|error| error.contains("error calling parseInt")).then_some(())
    });
    put(&agent, "/v1/kv/colour", b"green");
    wait_for_file_content(&folder.join("colour"), "green");
    assert!(!Path::new("/nowhere").exists());
}

#[test]
fn template_files_are_reread_on_reload_and_a_bad_template_does_not_block_others() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let shown = folder.display();
    let template = |name: &str| {
        format!("template {{\n  source = \"{shown}/{name}.ctmpl\"\n  destination = \"{shown}/{name}\"\n}}\n")
    };
    write_config_file(folder, "a.ctmpl", "{{ nope }}");
    write_config_file(folder, "b.ctmpl", "one");
    let agent = start(&write_config_file(folder, "agent.hcl", &["a", "b", "c"].map(template).concat()), &[]);
    wait_for_file_content(&folder.join("b"), "one");
    let error = |place: usize| get(agent.address, "/v1/agent/templates")[place]["Error"].to_string();
    poll_until(AGENT_TIMEOUT, "both mistakes", || {
        (error(0).contains("function \\\"nope\\\" not defined") && error(2).contains("no such file")).then_some(())
    });
    write_config_file(folder, "a.ctmpl", "mended");
    write_config_file(folder, "b.ctmpl", "two");
    agent.signal(Signal::HUP);
    wait_for_file_content(&folder.join("a"), "mended");
    wait_for_file_content(&folder.join("b"), "two");
}

/// Returns the configuration of a template group, with `reload` as its reload command. The group renders three files
/// with the same contents.
fn template_group_config(folder: &Path, reload: &str) -> String {
    let shown = folder.display();
    let mut text = format!("template_group \"web\" {{\n  reload = \"{reload}\"\n}}\n");
    for name in ["a", "b", "c"] {
        text.push_str(&format!(
            "template {{\n  contents = \"{{{{ key \\\"release\\\" }}}}\"\n  destination = \"{shown}/{name}\"\n  template_group = \"web\"\n  check = \"! grep -q bad {{{{.src}}}}\"\n}}\n"
        ));
    }
    text
}

fn read_group_files(folder: &Path) -> Vec<Option<String>> {
    ["a", "b", "c"].iter().map(|name| fs::read_to_string(folder.join(name)).ok()).collect()
}

fn expected_group_files(text: &str) -> Vec<Option<String>> {
    vec![Some(text.to_owned()); 3]
}

#[test]
fn a_template_group_is_rolled_back_when_its_reload_command_fails() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let shown = folder.display();
    let config = write_config_file(
        folder,
        "agent.hcl",
        &template_group_config(folder, &format!("cat {shown}/c >>{shown}/log; ! grep -q broken {shown}/c")),
    );
    let agent = start(&config, &[]);
    let error = || get(agent.address, "/v1/agent/templates")[0]["Error"].as_str().unwrap_or_default().to_owned();
    put(&agent, "/v1/kv/release", b"1;");
    poll_until(AGENT_TIMEOUT, "the first release", || {
        (read_group_files(folder) == expected_group_files("1;")).then_some(())
    });
    put(&agent, "/v1/kv/release", b"bad;");
    poll_until(AGENT_TIMEOUT, "the refusal of the check", || {
        error().contains("check command \"! grep -q bad").then_some(())
    });
    assert_eq!(read_group_files(folder), expected_group_files("1;"));
    put(&agent, "/v1/kv/release", b"broken;");
    poll_until(AGENT_TIMEOUT, "the failed reload", || error().contains("restored the previous files").then_some(()));
    assert_eq!(read_group_files(folder), expected_group_files("1;"));
    // The reload command ran with the new files, and again after the rollback.
    wait_for_file_content(&folder.join("log"), "1;broken;1;");
    put(&agent, "/v1/kv/release", b"2;");
    poll_until(AGENT_TIMEOUT, "the next release", || {
        (read_group_files(folder) == expected_group_files("2;")).then_some(())
    });
    // The directory holds the group's three files, the log and the configuration.
    let count = || fs::read_dir(folder).expect("it is there").count();
    poll_until(AGENT_TIMEOUT, "nothing else in the folder", || (count() == 5).then_some(()));
    poll_until(AGENT_TIMEOUT, "a status without the error", || error().is_empty().then_some(()));
}

#[test]
fn a_template_group_recovers_after_the_agent_is_repeatedly_killed_during_updates() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let config = write_config_file(folder, "agent.hcl", &template_group_config(folder, "sleep 0.01"));
    let data = format!("-data-dir={}", folder.join("data").display());
    let mut release = 0;
    for round in 0..8_u64 {
        let mut agent = Agent::start(
            Binary::Lictor,
            &["-server", "-bootstrap", "-node=n1", &data, &format!("-config-file={config}")],
        );
        agent.wait_for_leadership();
        // Vary the number of updates, so that each round kills the agent at a different stage of replacing the files.
        for _ in 0..=round {
            release += 1;
            put(&agent, "/v1/kv/release", format!("{release};").as_bytes());
        }
        agent.kill();
        // Make the kill look like a power failure instead of a crash, by deleting the file that the agent uses to
        // detect crashes. Otherwise the restarted agent would blame the template for the crash.
        let _ = fs::remove_file(folder.join("data/crash-guard"));
    }
    let mut agent =
        Agent::start(Binary::Lictor, &["-server", "-bootstrap", "-node=n1", &data, &format!("-config-file={config}")]);
    agent.wait_for_leadership();
    poll_until(AGENT_TIMEOUT, "the last release", || {
        (read_group_files(folder) == expected_group_files(&format!("{release};"))).then_some(())
    });
    poll_until(AGENT_TIMEOUT, "nothing that is left", || {
        let names = fs::read_dir(folder).expect("it is there").flatten().map(|entry| entry.file_name());
        (!names.into_iter().any(|name| name.to_string_lossy().ends_with("template-group"))).then_some(())
    });
}

#[test]
fn for_each_creates_and_removes_one_file_per_element() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let shown = folder.display();
    let text = format!(
        r#"
        template {{
          for_each = "ls \"sites\""
          contents = "{{{{ .Key }}}} is {{{{ .Value }}}}"
          destination = "{shown}/sites/{{{{ .Key }}}}.conf"
          command = "ls {shown}/sites >>{shown}/log"
        }}
        template {{
          for_each = "ls \"sites\""
          contents = "x"
          destination = "{shown}/others/{{{{ .Value }}}}"
        }}"#
    );
    let config = write_config_file(folder, "agent.hcl", &text);
    let names = || {
        let all = fs::read_dir(folder.join("sites")).into_iter().flatten().flatten();
        let mut names: Vec<String> = all.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.retain(|name| !name.starts_with('.'));
        names.sort();
        names
    };
    let wait_for_names =
        |expected: &[&str]| poll_until(AGENT_TIMEOUT, &format!("{expected:?}"), || (names() == expected).then_some(()));
    {
        let agent = start(&config, &[]);
        put(&agent, "/v1/kv/sites/a", b"1");
        wait_for_names(&["a.conf"]);
        put(&agent, "/v1/kv/sites/b", b"2");
        wait_for_names(&["a.conf", "b.conf"]);
        wait_for_file_content(&folder.join("sites/b.conf"), "b is 2");
        assert_eq!(request(agent.address, "DELETE", "/v1/kv/sites/a", b"").status, 200);
        wait_for_names(&["b.conf"]);
        wait_for_file_content(&folder.join("log"), "a.conf\na.conf\nb.conf\nb.conf\n");
        // A `for_each` element whose value contains `..` cannot place a file outside the destination directory.
        put(&agent, "/v1/kv/sites/b", b"../outside");
        poll_until(AGENT_TIMEOUT, "a refusal", || {
            let states = get(agent.address, "/v1/agent/templates");
            states[1]["Error"]
                .as_str()
                .is_some_and(|error| error.contains("is outside the for_each directory"))
                .then_some(())
        });
        assert!(!folder.join("outside").exists());
    }
    // The list of generated files survives a restart. The new agent has only the key `sites/c`, so it removes the files
    // of the other keys.
    let agent = start(&config, &[]);
    put(&agent, "/v1/kv/sites/c", b"3");
    wait_for_names(&["c.conf"]);
}

#[test]
fn a_template_group_waits_while_too_many_other_agents_are_reloading() {
    /// Consul's clients recognize a KV entry as a lock if its `Flags` field has this value.
    const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let shown = folder.display();
    let text = format!(
        r#"
        template_group "web" {{ reload_limit = 1 }}
        template {{
          contents = "{{{{ key \"release\" }}}}"
          destination = "{shown}/release"
          template_group = "web"
        }}"#
    );
    let agent = start(&write_config_file(folder, "agent.hcl", &text), &[]);
    // Simulate another agent that is reloading.
    let session = request(agent.address, "PUT", "/v1/session/create", br#"{"Name": "other"}"#).text();
    let session: Value = serde_json::from_str(&session).expect("an id");
    let id = session["ID"].as_str().expect("an id");
    let lock = |verb: &str| put(&agent, &format!("/v1/kv/lictor/reload/web/.lock?{verb}={id}&flags={LOCK_FLAGS}"), b"");
    lock("acquire");
    put(&agent, "/v1/kv/release", b"1");
    poll_until(AGENT_TIMEOUT, "the agent to ask for its turn", || {
        let sessions = get(agent.address, "/v1/session/list");
        sessions.as_array()?.iter().any(|session| session["Name"] == "reload of group web").then_some(())
    });
    assert!(!folder.join("release").exists());
    // The agent renders the latest value of the key `release`, not the value from when it started waiting for the lock.
    put(&agent, "/v1/kv/release", b"2");
    lock("release");
    wait_for_file_content(&folder.join("release"), "2");
    poll_until(AGENT_TIMEOUT, "the end of its turn", || {
        let sessions = get(agent.address, "/v1/session/list");
        (sessions.as_array()?.len() == 1).then_some(())
    });
}

/// Serves `name` in response to every HTTP request, until the process exits.
fn serve_fixed_http_response(address: Ipv4Addr, port: u16, name: &'static str) {
    let listener = TcpListener::bind((address, port)).expect("the address is ours");
    thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { continue };
            let mut request = [0; 4096];
            // Ignore clients that disconnect.
            if stream.read(&mut request).is_ok_and(|length| length > 0) {
                let length = name.len();
                let _ =
                    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{name}");
            }
        }
    });
}

/// A proxy process. Dropping this value sends `SIGTERM` to the proxy, which then also stops its workers.
struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// A guard that holds the path of a daemon's PID file. Dropping the guard stops the daemon.
struct DaemonGuard(String);

impl Drop for DaemonGuard {
    fn drop(&mut self) {
        if let Some(pid) = fs::read_to_string(&self.0).ok().and_then(|text| Pid::from_raw(text.trim().parse().ok()?)) {
            // The process may have exited already.
            let _ = kill_process(pid, Signal::TERM);
        }
    }
}

/// Polls until 20 consecutive requests are served by exactly these instances.
fn wait_for_instances(address: SocketAddr, expected: &[&str]) {
    poll_until(AGENT_TIMEOUT, &format!("{expected:?} behind {address}"), || {
        let mut answers: Vec<String> = (0..20)
            .map(|_| {
                let ran = Command::new("curl").args(["-s", "-m", "5", &format!("http://{address}/")]).output();
                String::from_utf8_lossy(&ran.expect("curl is installed").stdout).into_owned()
            })
            .collect();
        answers.sort_unstable();
        answers.dedup();
        (answers == expected).then_some(())
    });
}

#[test]
fn renderer_plugins_keep_nginx_and_haproxy_configured() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let shown = folder.display();
    let address = unique_address();
    for (port, name) in [(9001, "one"), (9002, "two"), (9003, "three")] {
        serve_fixed_http_response(address, port, name);
    }
    let plugin = |name: &str| {
        format!(
            "plugin {name:?} {{ path = {:?} limits {{ cpu = \"2s\" wall = \"5s\" }} }}\n",
            built_component_path(name)
        )
    };
    let template = |name: &str, destination: &str, reload: &str| {
        format!(
            "template {{\n  renderer = {name:?}\n  config = {{ services = [{{ name = \"web\" }}] }}\n  destination = \"{shown}/{destination}\"\n  command = \"{reload}\"\n}}\n"
        )
    };
    let nginx_reload = format!(
        "test ! -e {shown}/nginx.pid || '{}' -e stderr -c {shown}/nginx.conf -s reload",
        installed_tool_path("nginx").display()
    );
    let haproxy = format!(
        "defaults\n    mode http\n    timeout connect 1s\n    timeout client 5s\n    timeout server 5s\nfrontend all\n    bind {address}:8081\n    default_backend web\n"
    );
    let haproxy = write_config_file(folder, "haproxy.cfg", &haproxy);
    // Reload by starting a new process, because HAProxy ignores SIGUSR2 while it is reloading. This command returns
    // only when the new process is running.
    let haproxy_reload = format!(
        "'{}' -D -p {shown}/haproxy.pid -f {haproxy} -f {shown}/backends.cfg -sf $(cat {shown}/haproxy.pid)",
        installed_tool_path("haproxy").display()
    );
    let _haproxy = DaemonGuard(write_config_file(folder, "haproxy.pid", ""));
    let config = [
        plugin("nginx-upstreams"),
        plugin("haproxy-backends"),
        template("nginx-upstreams", "upstreams.conf", &nginx_reload),
        template("haproxy-backends", "backends.cfg", &haproxy_reload),
    ];
    let config = write_config_file(folder, "agent.hcl", &config.concat());
    let agent = start(&config, &[]);
    let register = |name: &str, port: u16| {
        let service = json!({"ID": name, "Name": "web", "Address": address.to_string(), "Port": port});
        put(&agent, "/v1/agent/service/register", service.to_string().as_bytes());
    };
    register("one", 9001);
    for file in ["upstreams.conf", "backends.cfg"] {
        poll_until(AGENT_TIMEOUT, file, || {
            fs::read_to_string(folder.join(file)).is_ok_and(|text| text.contains("9001")).then_some(())
        });
    }
    let paths = nginx_path_directives(folder);
    let nginx = format!(
        "daemon off;\npid {shown}/nginx.pid;\nerror_log {shown}/error.log;\nevents {{}}\nhttp {{ {paths} include {shown}/upstreams.conf; server {{ listen {address}:8080; location / {{ proxy_pass http://web; }} }} }}\n"
    );
    let nginx = write_config_file(folder, "nginx.conf", &nginx);
    let _nginx = Proxy(
        installed_tool_command("nginx").args(["-e", "stderr", "-c", &nginx]).spawn().expect("run tests/setup first"),
    );
    let proxies = [8080, 8081].map(|port| SocketAddr::from((address, port)));
    let expect = |names: &[&str]| proxies.iter().for_each(|proxy| wait_for_instances(*proxy, names));
    expect(&["one"]);
    register("two", 9002);
    register("three", 9003);
    expect(&["one", "three", "two"]);
    put(&agent, "/v1/agent/service/deregister/one", b"");
    expect(&["three", "two"]);
    let states: Value = get(agent.address, "/v1/agent/templates");
    assert_eq!((&states[0]["Source"], &states[0]["Error"]), (&json!("nginx-upstreams"), &json!("")), "{states}");
}

#[test]
fn a_template_is_not_reported_as_failing_while_its_renderer_is_being_compiled() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let plugin = folder.path().join("renderer.wasm");
    let output = folder.path().join("upstreams.conf");
    let config = format!(
        r#"plugin "nginx-upstreams" {{ path = {plugin:?} limits {{ cpu = "2s" wall = "5s" }} }}
        template {{ renderer = "nginx-upstreams" config = {{ services = [{{ name = "web" }}] }} destination = {output:?} }}"#
    );
    let config = write_config_file(folder.path(), "agent.hcl", &config);
    let has_finding = |agent: &Agent| {
        let report = get(agent.address, "/v1/agent/doctor");
        report["Problems"].as_array().expect("a list of problems").iter().any(|problem| problem["Check"] == "templates")
    };

    let agent = start(&config, &[]);
    poll_until(AGENT_TIMEOUT, "the failure of a template whose plugin is missing", || {
        has_finding(&agent).then_some(())
    });
    agent.kill();

    fs::copy(built_component_path("nginx-upstreams"), &plugin).expect("the plugin can be copied");
    let mut agent = start(&config, &[]);
    poll_until(AGENT_TIMEOUT, "the rendered file", || {
        assert!(!has_finding(&agent), "{}", get(agent.address, "/v1/agent/templates"));
        output.exists().then_some(())
    });
    let errors: Vec<_> = agent.output_lines().iter().filter(|line| line.contains("[ERROR]")).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}
