//! `lictor template` with consul-template's configuration, templates and signals.

mod certificates;
mod connections;
mod diagnosis;
mod exec;
mod files;
mod lists;
mod real_vault;
mod restart;
mod vault;
mod vault_access;
mod vault_certificates;
mod vault_refresh;

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use real::address::unique_address;
use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::http::Connection;
use real::pool::poll_until;
use rustix::process::{Pid, Signal, kill_process};

fn put(address: Ipv4Addr, path: &str, body: &str) {
    let mut connection = Connection::open(address).expect("the agent accepts connections");
    let status = connection.request("PUT", path, body.as_bytes()).expect("the agent answers").status;
    assert_eq!(status, 200, "{path}");
}

fn start_agent(binary: Binary) -> Agent {
    let mut agent = Agent::start(binary, &["-dev", "-node=n1"]);
    agent.wait_for_leadership();
    agent
}

/// Returns a `lictor template` command that runs in `folder` against the agent at `address`.
fn template_command(folder: &Path, address: Ipv4Addr, words: &[&str]) -> Command {
    let mut command = Command::new(Binary::Lictor.path());
    command.arg("template").args(words).current_dir(folder).env("CONSUL_HTTP_ADDR", format!("{address}:8500"));
    command
}

fn exit_code_and_stderr(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// A long-running command that is killed on drop.
struct RunningCommand(Child);

impl RunningCommand {
    fn start(mut command: Command) -> RunningCommand {
        RunningCommand(command.stderr(Stdio::inherit()).spawn().expect("the binary can be started"))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("our own child can be signalled");
    }

    fn wait_for_exit_code(&mut self) -> Option<i32> {
        poll_until(AGENT_TIMEOUT, "end of the command", || self.0.try_wait().expect("our own child can be waited for"))
            .code()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for_file_content(file: &Path, text: &str) {
    poll_until(AGENT_TIMEOUT, &format!("{text:?} in {}", file.display()), || {
        fs::read_to_string(file).is_ok_and(|found| found == text).then_some(())
    });
}

#[test]
fn a_key_change_rerenders_the_file_and_runs_the_command() {
    let agent = start_agent(Binary::Lictor);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    write_config_file(
        folder,
        "greeting.ctmpl",
        "GREETING = '{{ keyOrDefault \"python-web-service/greeting\" \"Hello World\" }}'",
    );
    let config = format!(
        "consul {{\n  address = \"{}:8500\"\n}}\n\ntemplate {{\n  source = \"greeting.ctmpl\"\n  destination = \"app/settings.py\"\n  command = \"echo changed >>log\"\n}}\n",
        agent.address
    );
    write_config_file(folder, "config.hcl", &config);
    let mut running =
        RunningCommand::start(template_command(folder, Ipv4Addr::UNSPECIFIED, &["-config", "config.hcl"]));
    wait_for_file_content(&folder.join("app/settings.py"), "GREETING = 'Hello World'");
    wait_for_file_content(&folder.join("log"), "changed\n");
    put(agent.address, "/v1/kv/other", "x");
    put(agent.address, "/v1/kv/python-web-service/greeting", "Moin");
    wait_for_file_content(&folder.join("app/settings.py"), "GREETING = 'Moin'");
    wait_for_file_content(&folder.join("log"), "changed\nchanged\n");
    let more = "template {\n  contents = \"x\"\n  destination = \"second\"\n}\n";
    write_config_file(folder, "config.hcl", &(config.replace("echo changed", "echo new") + more));
    running.signal(Signal::HUP);
    wait_for_file_content(&folder.join("second"), "x");
    put(agent.address, "/v1/kv/python-web-service/greeting", "Hej");
    wait_for_file_content(&folder.join("log"), "changed\nchanged\nnew\n");
    running.signal(Signal::INT);
    assert_eq!(running.wait_for_exit_code(), Some(12), "as consul-template says that it was interrupted");
}

#[test]
fn the_service_manager_is_notified_of_readiness_once_the_template_is_rendered() {
    let agent = start_agent(Binary::Lictor);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let socket = UnixDatagram::bind(folder.join("manager")).expect("a socket");
    socket.set_read_timeout(Some(AGENT_TIMEOUT)).expect("a time");
    write_config_file(folder, "late.ctmpl", r#"{{ key "late" }}{{ file "none" }}"#);
    let words = ["-template", "late.ctmpl:late", "-log-file", "logs/"];
    let mut command = template_command(folder, agent.address, &words);
    command.env("NOTIFY_SOCKET", folder.join("manager"));
    let _running = RunningCommand::start(command);
    let log = poll_until(AGENT_TIMEOUT, "a message in the log file", || {
        let file = fs::read_dir(folder.join("logs")).ok()?.next()?.expect("the folder is readable").path();
        fs::read_to_string(&file).ok().filter(|text| text.ends_with('\n')).map(|text| (file, text))
    });
    assert!(log.0.display().to_string().contains("/logs/consul-template-"), "{log:?}");
    assert!(log.1.contains(" [WARN]  template: file(none): "), "{log:?}");
    write_config_file(folder, "none", "!");
    put(agent.address, "/v1/kv/late", "x");
    let mut heard = [0; 100];
    let count = socket.recv(&mut heard).expect("it is told");
    assert_eq!(&heard[..count], b"READY=1\n");
    assert_eq!(fs::read_to_string(folder.join("late")).expect("the file is there by then"), "x!");
}

#[test]
fn rendering_against_lictor_and_consul_gives_the_same_files() {
    let text = r#"{{ range service "web" }}server {{ .Name }} {{ .Address }}:{{ .Port }} {{ .Tags | join "," }} {{ .ServiceMeta.zone }}
{{ else }}nobody
{{ end }}{{ range services }}{{ .Name }} {{ .Tags }}
{{ end }}{{ range nodes }}{{ .Node }}
{{ end }}{{ with node }}{{ .Node.Node }} has {{ len .Services }}{{ end }}
{{ range tree "app" }}{{ .Key }}={{ .Value }}
{{ end }}{{ tree "app" | explode | toYAML }}
{{ datacenters }} {{ key "app/db/host" }} {{ keyExists "app/none" }} {{ range ls "app/db" }}{{ .Key }} {{ end }}"#;
    let render = |binary: Binary| {
        let agent = start_agent(binary);
        let folder = tempfile::tempdir().expect("a temporary folder");
        for (key, value) in [("app/db/host", "db1"), ("app/db/port", "5432"), ("app/name", "lictor: \"1\"")] {
            put(agent.address, &format!("/v1/kv/{key}"), value);
        }
        for (id, port) in [("web-2", 8002), ("web-1", 8001)] {
            let service = format!(
                r#"{{"ID": "{id}", "Name": "web", "Port": {port}, "Address": "10.0.0.1", "Tags": ["v1", "a"], "Meta": {{"zone": "z"}}}}"#
            );
            put(agent.address, "/v1/agent/service/register", &service);
        }
        write_config_file(folder.path(), "all.ctmpl", text);
        let render_once = || {
            let done =
                template_command(folder.path(), agent.address, &["-template", "all.ctmpl:all", "-once"]).output();
            assert_eq!(exit_code_and_stderr(&done.expect("the binary can be started")), (Some(0), String::new()));
            fs::read_to_string(folder.path().join("all")).expect("it was rendered")
        };
        // The services reach the catalog shortly after they are registered with the agent.
        poll_until(AGENT_TIMEOUT, "both instances and the server's own service", || {
            render_once().contains(" has 3\n").then_some(())
        });
        // Render once more. In the previous run, the template's other queries may have run before the last service
        // reached the catalog.
        render_once()
    };
    let ours = render(Binary::Lictor);
    assert_eq!(ours, render(Binary::Consul));
    assert!(ours.contains("server web 10.0.0.1:8001 a,v1 z\nserver web 10.0.0.1:8002 a,v1 z\n"), "{ours}");
}

#[test]
fn exec_mode_starts_the_child_after_rendering_and_signals_the_child_on_each_change() {
    let agent = start_agent(Binary::Lictor);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    write_config_file(folder, "port.ctmpl", "{{ key \"port\" }}");
    let program = "trap 'cat port >>log; echo >>log' USR1; trap 'exit 7' TERM; cat port >log; echo >>log; while :; do sleep 0.05; done";
    let words = ["-template", "port.ctmpl:port", "-exec", program, "-exec-reload-signal=SIGUSR1"];
    let mut running = RunningCommand::start(template_command(folder, agent.address, &words));
    put(agent.address, "/v1/kv/port", "1");
    wait_for_file_content(&folder.join("log"), "1\n");
    put(agent.address, "/v1/kv/port", "2");
    wait_for_file_content(&folder.join("log"), "1\n2\n");
    running.signal(Signal::TERM);
    assert_eq!(running.wait_for_exit_code(), Some(7), "the program's own code");
}

#[test]
fn a_template_error_includes_the_file_and_line_and_does_not_stop_other_templates() {
    let agent = start_agent(Binary::Lictor);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    let run = |words: &[&str]| {
        exit_code_and_stderr(&template_command(folder, agent.address, words).output().expect("it can be started"))
    };
    write_config_file(folder, "bad.ctmpl", "a\n{{ nothing }}");
    write_config_file(folder, "late.ctmpl", "\u{feff}a\r\n{{ parseInt \"x\" }}");
    write_config_file(folder, "good.ctmpl", "\u{feff}good\r\n");
    fs::create_dir(folder.join("taken")).expect("a new folder");
    for (words, expected) in [
        (
            vec!["-template", "bad.ctmpl:out", "-once"],
            (14, "template: bad.ctmpl:2: function \"nothing\" not defined\n"),
        ),
        (
            vec!["-template", "late.ctmpl:out", "-once"],
            (
                14,
                "late.ctmpl: template: late.ctmpl:2:3: executing \"late.ctmpl\" at <parseInt \"x\">: error calling parseInt: parseInt: strconv.ParseInt: parsing \"x\": invalid syntax\n",
            ),
        ),
        (
            vec!["-template", "good.ctmpl:taken", "-once"],
            (14, "error rendering \"good.ctmpl\" => \"taken\": taken: is a directory\n"),
        ),
        (
            vec!["-template", "gone.ctmpl:out", "-once"],
            (14, "failed to read template: open gone.ctmpl: no such file or directory\n"),
        ),
        (vec!["-config", "gone.hcl"], (15, "gone.hcl: no such file or directory\n")),
        (vec![], (15, "no template is configured: use -template, or -config with a template block\n")),
        (
            vec!["-template", "good.ctmpl:out:exit 3", "-once"],
            (
                14,
                "failed to execute command [\"exit 3\"] from \"good.ctmpl\" => \"out\": command exited with a non-zero exit status: 3\n",
            ),
        ),
    ] {
        assert_eq!(run(&words), (Some(expected.0), expected.1.to_owned()), "{words:?}");
    }
    assert_eq!(fs::read(folder.join("out")).ok(), Some(b"good\r\n".to_vec()), "without the mark, with its line ends");
    let (code, said) = run(&["-unknown"]);
    assert_eq!((code, said.lines().next()), (Some(13), Some("flag provided but not defined: -unknown")));

    let running = RunningCommand::start(template_command(
        folder,
        agent.address,
        &["-template-error-fatal=false", "-template", "late.ctmpl:late", "-template", "good.ctmpl:fine"],
    ));
    wait_for_file_content(&folder.join("fine"), "good\r\n");
    assert!(!folder.join("late").exists());
    drop(running);
    let left: Vec<_> = fs::read_dir(folder).expect("it is there").flatten().map(|entry| entry.file_name()).collect();
    let hidden: Vec<_> = left.iter().filter(|name| name.to_string_lossy().starts_with('.')).collect();
    assert_eq!(hidden, [".out.command-failed"]);
}

#[test]
fn a_hung_command_is_killed_with_its_child_processes() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let folder = folder.path();
    // If a child process survived the timeout, it would keep the output pipe open and this test would hang.
    let config = "template {\n  contents = \"x\"\n  destination = \"file\"\n  command = \"sleep 600 & sleep 600\"\n  command_timeout = \"100ms\"\n}\n";
    write_config_file(folder, "config.hcl", config);
    let done = template_command(folder, Ipv4Addr::LOCALHOST, &["-config", "config.hcl", "-once"]).output();
    let (code, text) = exit_code_and_stderr(&done.expect("the binary can be started"));
    assert_eq!(code, Some(14), "{text}");
    assert!(text.contains("command did not exit within 0.1s and was killed"), "{text}");
    assert_eq!(fs::read_to_string(folder.join("file")).ok().as_deref(), Some("x"));
}

#[test]
fn a_symlink_named_consul_template_runs_the_template_command() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let link = folder.path().join("consul-template");
    symlink(Binary::Lictor.path(), &link).expect("a new link");
    write_config_file(folder.path(), "a.ctmpl", "{{ env \"NAME\" }}\n");
    let mut command = Command::new(&link);
    command.args(["-template", "a.ctmpl:a", "-once", "-dry"]).env("NAME", "lictor").current_dir(folder.path());
    let printed = command.output().expect("the link can be started");
    assert_eq!(String::from_utf8_lossy(&printed.stdout), "> a\nlictor\n");
    assert!(!folder.path().join("a").exists());
}
