//! Tools for plugin authors: `plugin test`, `-watch`, reports of invalid metrics, and compressed components.

use std::fs;
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use real::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use real::guests::{guest_component, wait_for_status, write_file};
use real::plugins::{PluginAgent, built_component_path, lictor_command};
use real::tools::expect_success;
use serde_json::json;

/// Runs `plugin test` in `folder` with these tests, and returns the exit code and the output.
fn run_tests(folder: &Path, plugin: &Path, tests: &str) -> (Option<i32>, String) {
    fs::write(folder.join("tests.hcl"), tests).expect("the folder can be written");
    let done = lictor_command(&["plugin", "test", "-cpu=2s"])
        .arg(plugin)
        .current_dir(folder)
        .output()
        .expect("the binary runs");
    (done.status.code(), String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned())
}

#[track_caller]
fn assert_contains_in_order(output: &str, parts: &[&str]) {
    let mut rest = output;
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("{part:?} is missing or misplaced: {output}")).1;
    }
}

#[test]
fn plugin_test_explains_each_failure_and_still_runs_the_remaining_tests() {
    let tests = r#"
        test "wrong" {
          config = { url = "https://ups.example/a", pointer = "/charge", critical_below = 20 }
          http { url = "https://ups.example/a" body = "{\"charge\": 12}" }
          expect { status = "passing" output = "full" metrics { value = 99 load = 1 } }
        }
        test "misspelled" {
          config = { url = "https://ups.example/a" }
          http { url = "https://ups.example/b" }
          expect { status = "critical" }
        }
        test "off" {
          config = { url = "https://ups.example/a" }
          http { url = "https://ups.example/a" refuse = true }
          expect { status = "critical" output = "refused" }
        }"#;
    let (code, output) = run_tests(tempfile::tempdir().unwrap().path(), &built_component_path("http-json"), tests);
    assert_eq!(code, Some(1), "{output}");
    let expected = [
        "FAIL wrong",
        "The status is critical, not passing.",
        "The output does not contain \"full\".",
        "The metric load is missing.",
        "The metric value is 12, not 99.",
        "FAIL misspelled",
        "No http block matches the request GET https://ups.example/a",
        "No request matched the http block for https://ups.example/b.",
        "ok   off",
        "1 passed, 2 failed",
    ];
    assert_contains_in_order(&output, &expected);
}

#[test]
fn the_plugin_test_command_supports_repeated_runs_and_mocks_for_network_and_files() {
    let folder = tempfile::tempdir().unwrap();
    let plugin = write_file(folder.path(), "devices.wasm", &guest_component("devices"));
    write_file(folder.path(), "temp", b"21500");
    let tests = r#"
        test "tcp" {
          config = { use = "tcp", with = "plc.example:502" }
          runs = 2
          tcp { address = "plc.example:502" response = "first.." close = true }
          tcp { address = "plc.example:502" response_hex = "73 65 63 6f 6e 64 2e" }
          expect { status = "passing" output = "second." }
        }
        test "udp" {
          config = { use = "udp", with = "printer.example:161" }
          udp { address = "printer.example:161" request = "hello" response = "here" }
          expect { status = "passing" output = "here" }
        }
        test "file" {
          config = { use = "file", with = "/sys/class/thermal/temp" }
          directories = { "/sys/class/thermal" = "." }
          expect { status = "passing" output = "21500" }
        }
        test "state" { config { use = "count" } runs = 3 expect { status = "passing" output = "run 3" } }
        test "new state" { config { use = "count" } expect { status = "passing" output = "run 1" } }
        test "error" { kind = "notifier" config { fail = 1 } expect { status = "critical" output = "rejected" } }"#;
    let (code, output) = run_tests(folder.path(), Path::new(&plugin), tests);
    assert!(code == Some(0) && output.contains("6 passed, 0 failed"), "{output}");
}

#[test]
fn a_plugin_test_does_not_accept_a_crash_as_a_critical_result() {
    let folder = tempfile::tempdir().unwrap();
    let plugin = write_file(folder.path(), "hostile.wasm", &guest_component("hostile"));
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    let tests = format!(
        r#"
        test "crash" {{ config {{ do = "panic" }} expect {{ status = "critical" }} }}
        test "http" {{ config {{ do = "get" with = "http://{address}/" }} expect {{ status = "critical" }} }}
        test "tcp" {{
          config {{ do = "connect" with = "{address}" }}
          tcp {{ address = "other.example:1" request = "PING" }}
          expect {{ status = "critical" }}
        }}"#
    );
    let (_, output) = run_tests(folder.path(), Path::new(&plugin), &tests);
    let expected = ["told to panic", "No http block", "waited for the request \"PING\"", "not allowed", "3 failed"];
    assert_contains_in_order(&output, &expected);
    server.set_nonblocking(true).unwrap();
    assert_eq!(server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

/// A command with `-watch`, and the lines of its standard output and error.
struct Watcher(Child, Receiver<String>);

impl Watcher {
    fn start(mut command: Command) -> Watcher {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let child = command
            .stdin(Stdio::null())
            .stdout(writer.try_clone().expect("a pipe"))
            .stderr(writer)
            .spawn()
            .expect("the binary runs");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Watcher(child, lines)
    }

    fn wait_for_line(&self, part: &str) {
        while !self.1.recv_timeout(AGENT_TIMEOUT * 4).expect(part).contains(part) {}
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn a_watched_plugin_is_rerun_after_each_change_even_after_a_broken_build() {
    let folder = tempfile::tempdir().unwrap();
    let plugin = write_file(folder.path(), "plugin.wasm", &guest_component("devices"));
    let config = write_file(folder.path(), "config.json", br#"{"use": "state", "with": "a"}"#);
    let config_flag = format!("-config=@{config}");
    let mut command = lictor_command(&["plugin", "run", "-watch", "-cpu=2s", "-allow-state", &config_flag, &plugin]);
    command.env("XDG_STATE_HOME", folder.path());
    let watcher = Watcher::start(command);
    watcher.wait_for_line("previous=");

    // Replace the file by renaming a draft over it, as editors do.
    fs::rename(write_file(folder.path(), "draft", br#"{"use": "count"}"#), &config).unwrap();
    watcher.wait_for_line("run 1");
    fs::write(&plugin, "half a build").unwrap();
    watcher.wait_for_line("not a WebAssembly component");
    fs::write(&plugin, guest_component("devices")).unwrap();
    watcher.wait_for_line("run 2");
}

#[test]
fn an_invalid_metric_is_reported_in_the_output_of_its_check() {
    let folder = tempfile::tempdir().unwrap();
    let plugin = write_file(folder.path(), "hostile.wasm", &guest_component("hostile"));
    let agent = PluginAgent::start(&[("hostile", Path::new(&plugin), "")]);
    agent.register("check", "hostile", &json!({"do": "pass", "with": "fine"}));
    let (status, output) = agent.wait_for_check_result("check");
    assert_eq!(status, "passing");
    assert_contains_in_order(&output, &["fine\nThe metric \"Bad name\" was not recorded: a name must", "is NaN"]);
}

#[test]
fn an_oversized_component_can_be_pushed_and_run_if_it_is_gzipped() {
    let folder = tempfile::tempdir().unwrap();
    // A custom section with an empty name, and a size of 16 MiB in LEB128.
    let large = [guest_component("trivial"), vec![0, 0x80, 0x80, 0x80, 0x08], vec![0; 16 << 20]].concat();
    let plugin = write_file(folder.path(), "large.wasm", &large);
    let config = r#"plugin "trivial" {} service { name = "web" check { plugin = "trivial" interval = "1s" } }"#;
    let config = write_config_file(folder.path(), "agent.hcl", config);
    let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
    agent.wait_for_leadership();

    let (is_pushed, output) = agent.run_cli(&["plugin", "push", &plugin]);
    assert!(!is_pushed && output.contains("compress it with gzip"), "{output}");

    expect_success(Command::new("gzip").arg(&plugin).output().unwrap());
    let (is_pushed, output) = agent.run_cli(&["plugin", "push", &format!("{plugin}.gz")]);
    assert!(is_pushed, "{output}");
    wait_for_status(agent.address, "web", "passing");
}
