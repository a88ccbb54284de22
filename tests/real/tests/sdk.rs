//! The plugin author's workflow: the steps in `sdk/README.md`, and the examples in each language.

use std::collections::hash_map::DefaultHasher;
use std::ffi::OsStr;
use std::fs;
use std::hash::Hasher;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use real::agent::{AGENT_TIMEOUT, Agent, Binary};
use real::http::get_until;
use real::plugins::{PluginAgent, lictor_command};
use real::readme::{CodeBlock, blocks};
use real::servers::{free_address, start_fixed_http_server, start_mock_server};
use real::tools::{binaries_dir, expect_success, installed_tool_command, target_dir, tools_dir};
use serde_json::{Value, json};

/// A shell script that isolates the README's steps. The only network interface is loopback, and all processes exit
/// with the shell. The directory `$1` is mounted at `/tmp`. The directory `$2` contains the prebuilt agent, and `$3`
/// contains cargo's intermediate artifacts.
const SANDBOX_SETUP_SCRIPT: &str = r#"
ip link set dev lo up
mkdir -p "$1/clone/target/release" "$1/build"
mount --bind "$2" "$1/clone/target/release"
mount --bind "$3" "$1/build"
mount --rbind "$1" /tmp
cd /tmp/clone
"#;

/// The command in `sdk/README.md` that builds the agent. The test skips it, because the agent is already built.
const AGENT_BUILD_COMMAND: &str = "cargo build --release\n";

#[test]
fn following_the_sdk_readme_produces_a_check_that_passes_and_then_detects_a_failure() {
    let page = include_str!("../../../sdk/README.md");
    let steps: Vec<String> = blocks(page).iter().map(as_shell_commands).collect();
    assert!(steps[0].starts_with(AGENT_BUILD_COMMAND), "the first step builds the agent: {}", steps[0]);
    let script = format!(
        "{SANDBOX_SETUP_SCRIPT}{}",
        steps.join("echo '=== the next step'\n").replacen(AGENT_BUILD_COMMAND, "", 1)
    );
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut machine = Command::new("unshare");
    machine.args("--mount --net --pid --fork --kill-child --mount-proc bash -euc".split(' ')).args([&script, "bash"]);
    machine.arg(folder.path()).arg(binaries_dir()).arg(cargo_folder());

    let said = expect_success(
        configure_offline_build(&mut machine)
            .env("CARGO_BUILD_BUILD_DIR", "/tmp/build")
            .output()
            .expect("unshare runs"),
    );

    let (tried, rest) = said.split_once("\npassing\nhttp://127.0.0.1:9999/ answered with status 200").expect(&said);
    let (passing, critical) = rest.split_once(r#""Status": "critical""#).expect(&said);
    assert!(!tried.contains("Status") && passing.contains(r#""Status": "passing""#), "{said}");
    assert!(critical.contains("could not request http://127.0.0.1:9999/"), "{said}");
}

/// Converts a README code block to shell commands. An `sh` block is returned verbatim. An `hcl` block becomes a command
/// that writes the agent's configuration.
fn as_shell_commands(block: &CodeBlock) -> String {
    match block.language.as_str() {
        "sh" => block.text.clone(),
        "hcl" => format!("cat > agent.hcl <<'END'\n{}END\n", block.text),
        other => panic!("a block in {other} is none of the steps"),
    }
}

/// Configures a command to build offline, reusing this tree's downloads and artifacts.
fn configure_offline_build(command: &mut Command) -> &mut Command {
    command.env("CARGO_NET_OFFLINE", "true").env_remove("CARGO_TARGET_DIR");
    command.env_remove("RUSTFLAGS").env_remove("CARGO_ENCODED_RUSTFLAGS")
}

/// Returns cargo's build directory for the examples. It is the directory in which the bundled plugins are built,
/// because their dependencies are mostly the same.
fn cargo_folder() -> PathBuf {
    let folder = target_dir().join("plugins");
    fs::create_dir_all(&folder).expect("the target folder can be written");
    folder
}

#[test]
fn the_rust_example_checks_a_url() {
    assert_check_works(&RUST);
    assert_push_succeeds(&RUST.build_cached());
}

#[test]
fn the_c_example_checks_a_url() {
    assert_check_works(&C);
    assert_push_succeeds(&C.build_cached());
}

#[test]
fn the_go_example_checks_a_url() {
    assert_check_works(&GO);
    assert_push_succeeds(&GO.build_cached());
}

#[test]
fn the_python_example_checks_a_url() {
    assert_check_works(&PYTHON);
}

#[test]
fn the_javascript_example_checks_a_url() {
    assert_check_works(&JAVASCRIPT);
}

fn assert_check_works(example: &Example) {
    example.assert_tests_pass();
    let server = start_fixed_http_server("200 OK", "fine");
    let output = example.run(|command| replace_example_address(server, command));
    assert!(output.contains("answered with status 200\ngauge response_bytes 4\n"), "{output}");

    let failing = start_fixed_http_server("503 Unavailable", "");
    let closed = free_address();
    let allow = format!("urls = [\"http://{server}\", \"http://{failing}\", \"http://{closed}\"]");
    let agent = PluginAgent::start(&[("example", &example.component(), &allow)]);
    let case = |url: String, status, part| ("example", (json!({"url": url}), status, part));
    agent.assert_check_results(&[
        case(format!("http://{server}/"), "passing", "status 200"),
        case(format!("http://{failing}/"), "critical", "status 503"),
        case(format!("http://{closed}/"), "critical", "refused"),
        case(format!("https://{server}/"), "critical", "allow.urls"),
    ]);
}

#[test]
fn the_c_example_reads_a_file() {
    let probe = r#"
        #include <stdio.h>
        __attribute__((constructor)) static void probe(void) {
            char text[99] = "";
            FILE *file = fopen("/data/raid", "r");
            if (file && fread(text, 1, 98, file)) fprintf(stderr, "%s\n", text);
        }"#;
    assert_probe_prints(Example { probe: Some(("probe.c", probe)), ..C }, &["disk 2 has failed"]);
}

#[test]
fn the_go_example_reads_a_file() {
    let probe = r#"package main
        import "os"
        func init() { text, _ := os.ReadFile("/data/raid"); println(string(text)) }"#;
    assert_probe_prints(Example { probe: Some(("probe.go", probe)), ..GO }, &["disk 2 has failed"]);
}

/// What a probe prints for the capabilities in `wit/capabilities.wit`: two results, and five denials.
const CAPABILITY_RESULTS: [&str; 7] = [
    "state 7",
    "memory true",
    "icmp allow.icmp",
    "serial allow.serial",
    "unix allow.unix",
    "tls allow.network",
    "udp allow.network",
];

fn assert_probe_prints(example: Example, parts: &[&str]) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let server = start_fixed_http_server("200 OK", "");
    fs::write(folder.path().join("raid"), "disk 2 has failed").expect("a writable folder");
    let grants = format!("-allow-state -allow-system -allow-directory={}=/data", folder.path().display());
    let output = example.run(|command| format!("{} {grants} 2>&1", replace_example_address(server, command)));
    assert!(parts.iter().all(|part| output.contains(part)), "{output}");
}

/// A push compiles the component, which takes a minute if it contains an interpreter.
mod variations {
    use super::*;

    #[test]
    fn the_python_example_reaches_each_capability() {
        let probe = r#"
import re
from wit_world.imports import icmp, serial, state, system, tls, udp, unix
def check(config):
    state.set(bytes([7]))
    lines = [open("/data/raid").read(), f"state {state.get()[0]}", f"memory {system.memory().total > 0}".lower()]
    port = serial.Settings(9600, 8, serial.Parity.NONE, 1)
    for name, call, arguments in [
        ("icmp", icmp.open, ["127.0.0.1"]), ("serial", serial.open, ["/none", port, 1]), ("unix", unix.connect, ["/none", 1]),
        ("tls", tls.connect_plain, ["127.0.0.1:1", 1]), ("udp", udp.connect, ["127.0.0.1:1"]),
    ]:
        try:
            call(*arguments)
        except Err as error:
            lines.append(name + " " + re.search("allow[.][a-z]+", error.value.value)[0])
    return Outcome(Status.PASSING, "\n".join(lines), [])
"#;
        let expected = [&CAPABILITY_RESULTS[..], &["disk 2 has failed"]].concat();
        assert_probe_prints(Example { probe: Some(("app.py", probe)), ..PYTHON }, &expected);
    }

    #[test]
    fn the_javascript_example_reaches_each_capability() {
        let import = |name| format!("import * as {name} from 'lictor:plugin/{name}@1.3.0'\n");
        let probe = ["icmp", "serial", "state", "system", "tls", "udp", "unix"].map(import).concat()
            + r#"request = () => {
                state.set(new Uint8Array([7]))
                const port = { baud: 9600, dataBits: 8, parity: 'none', stopBits: 1 }
                const denials = Object.entries({
                    icmp: () => icmp.open('127.0.0.1'), serial: () => serial.open('/none', port, 1),
                    unix: () => unix.connect('/none', 1), tls: () => tls.connectPlain('127.0.0.1:1', 1),
                    udp: () => udp.connect('127.0.0.1:1'),
                }).map(([name, call]) => {
                    try { call() } catch (error) { return `${name} ${error.payload.val.match(/allow[.][a-z]+/)}` }
                })
                const output = `state ${state.get()[0]} memory ${system.memory().total > 0} ${denials}`
                return { status: 'passing', output, metrics: [] }
            }"#;
        assert_probe_prints(Example { probe: Some(("check.js", probe.leak())), ..JAVASCRIPT }, &CAPABILITY_RESULTS);
    }

    #[test]
    fn the_python_example_can_be_pushed() {
        assert_push_succeeds(&PYTHON.build_cached());
    }

    #[test]
    fn the_javascript_example_can_be_pushed() {
        assert_push_succeeds(&JAVASCRIPT.build_cached());
    }
}

fn assert_push_succeeds(component: &Path) {
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    let (is_pushed, output) = agent.run_cli(&["plugin", "push", &component.display().to_string()]);
    assert!(is_pushed, "{output}");
}

#[test]
fn the_renderer_example_prints_service_addresses_from_a_running_agent() {
    Example { kind: "renderer", ..RUST }.assert_tests_pass();
    let mut agent = Agent::start(Binary::Lictor, &["-dev"]);
    agent.wait_for_leadership();
    get_until(agent.address, "/v1/health/service/consul?passing", |found| found[0].is_object());
    let output = Example { kind: "renderer", ..RUST }
        .run(|command| format!("CONSUL_HTTP_ADDR={}:8500 {command}", agent.address));
    assert!(output.starts_with(&format!("{}:8300\n", agent.address)), "{output}");
}

#[test]
fn the_notifier_example_posts_a_notification() {
    Example { kind: "notifier", ..RUST }.assert_tests_pass();
    let (sender, requests) = mpsc::channel();
    let server = start_mock_server(move |mut stream| {
        let mut reader = BufReader::new(stream.try_clone().unwrap());
        let head: Vec<String> =
            reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
        let body: Vec<String> = reader.lines().map_while(Result::ok).collect();
        sender.send((head, body)).unwrap();
    });
    let output = Example { kind: "notifier", ..RUST }.run(|command| replace_example_address(server, command));
    assert!(output.contains("Delivered a test notification."), "{output}");
    let (head, body) = requests.recv_timeout(AGENT_TIMEOUT).unwrap();
    assert!(head[0].starts_with("POST / ") && body.iter().any(|line| line.starts_with("TEST: ")), "{head:?} {body:?}");
}

#[test]
fn the_discoverer_example_in_rust_finds_a_device() {
    assert_discoverer_finds_device(Example { kind: "discoverer", ..RUST });
}

#[test]
fn the_discoverer_example_in_python_finds_a_device() {
    assert_discoverer_finds_device(Example { kind: "discoverer", ..PYTHON });
}

#[test]
fn the_discoverer_example_in_javascript_finds_a_device() {
    assert_discoverer_finds_device(Example { kind: "discoverer", ..JAVASCRIPT });
}

fn assert_discoverer_finds_device(example: Example) {
    example.assert_tests_pass();
    let address = start_fixed_http_server("200 OK", r#"[{"id": "printer", "address": "127.0.0.7", "port": 9100}]"#);
    let output = example.run(|command| replace_example_address(address, command));
    let service: Value = serde_json::from_str(output.lines().next().expect("a line of output")).expect(&output);
    assert_eq!([&service["Name"], &service["Address"]], ["example", "127.0.0.7"]);
    assert_eq!(service["Port"], 9100);

    let empty = start_fixed_http_server("200 OK", "[]");
    let output = example.run(|command| replace_example_address(empty, command));
    assert!(output.contains("The plugin found no services."), "{output}");
    let output = example.run(|command| {
        format!("! {}", replace_example_address(address, command.split(" -allow-").next().expect("a command")))
    });
    assert!(output.contains("allow.urls") && !output.contains("trap"), "{output}");
}

/// Takes a command from a project's README, and replaces the example address in that command with `peer`.
fn replace_example_address(peer: SocketAddr, command: &str) -> String {
    command.replace("127.0.0.1:9999", &peer.to_string())
}

#[test]
fn the_plugin_new_command_creates_nothing_for_an_unsupported_kind_or_language() {
    let folder = tempfile::tempdir().unwrap();
    for (kind, language, expected) in [
        ("probe", "rust", "use check, renderer, notifier or discoverer"),
        ("notifier", "python", "-kind notifier is not available with -lang python: use -lang rust"),
        ("renderer", "js", "-kind renderer is not available with -lang js: use -lang rust"),
    ] {
        let done = lictor_command(&["plugin", "new", "-kind", kind, "-lang", language, "x"])
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(!done.status.success() && String::from_utf8_lossy(&done.stderr).contains(expected), "{done:?}");
        assert!(!folder.path().join("x").exists());
    }
}

/// An SDK project template.
struct Example {
    kind: &'static str,
    language: &'static str,
    /// The README's install command, which `tests/setup` has already run.
    install: &'static str,
    /// The installed dependencies, such as `node_modules`. The first string is their directory name in the project. The
    /// second is the path at which `tests/setup` has installed them, relative to the tools directory.
    installed: Option<(&'static str, &'static str)>,
    /// The component that the README's commands build.
    component: &'static str,
    /// Whether the component compiles so slowly that its precompiled form is cached across test runs.
    large: bool,
    /// A file of the project, and code to append to it.
    probe: Option<(&'static str, &'static str)>,
}

const RUST: Example = Example {
    kind: "check",
    language: "rust",
    install: "rustup target add wasm32-wasip2\n",
    installed: None,
    component: "target/wasm32-wasip2/release/example.wasm",
    large: false,
    probe: None,
};

const PYTHON: Example = Example {
    kind: "check",
    language: "python",
    install: "python3 -m venv venv && venv/bin/pip install -r requirements.txt\n",
    installed: Some(("venv", "python")),
    component: "example.wasm.gz",
    large: true,
    probe: None,
};

const JAVASCRIPT: Example = Example {
    kind: "check",
    language: "js",
    install: "npm install\n",
    installed: Some(("node_modules", "componentize-js/node_modules")),
    component: "example.wasm",
    large: true,
    probe: None,
};

const C: Example = Example { language: "c", large: false, ..JAVASCRIPT };

const GO: Example = Example { language: "go", ..JAVASCRIPT };

impl Example {
    /// Runs `plugin new` in a temporary directory, and returns the project's directory.
    fn create(&self, parent: &Path) -> PathBuf {
        let mut command = lictor_command(&["plugin", "new", "-kind", self.kind, "-lang", self.language, "example"]);
        expect_success(command.current_dir(parent).output().expect("the agent runs"));
        let project = parent.join("example");
        if let Some((name, code)) = self.probe {
            let file = fs::File::options().create(true).append(true).open(project.join(name));
            file.and_then(|mut file| file.write_all(code.as_bytes())).expect("a writable folder");
        }
        project
    }

    /// Takes the `lictor plugin run` command from the project's README, passes the command through `adapt`, and runs
    /// the result. Returns the output.
    fn run(&self, adapt: impl Fn(&str) -> String) -> String {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let page = fs::read_to_string(self.create(folder.path()).join("README.md")).expect("a page");
        let prefix = format!("lictor plugin run {} ", self.component);
        let flags = page.lines().find_map(|line| line.strip_prefix(&prefix)).expect(&page);
        // The default CPU limit is too low for a debug build on a busy host.
        let command = adapt(&format!(r#""$0" plugin run "$1" -cpu=2s {flags}"#));
        let mut shell = Command::new("bash");
        expect_success(
            shell.args(["-c", &command]).arg(Binary::Lictor.path()).arg(self.component()).output().expect("bash runs"),
        )
    }

    /// Runs the tests that come with the project.
    fn assert_tests_pass(&self) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut command = lictor_command(&["plugin", "test", "-cpu=2s"]);
        expect_success(
            command.arg(self.component()).current_dir(self.create(folder.path())).output().expect("it runs"),
        );
    }

    /// Returns the project's component, which is precompiled if it is large.
    fn component(&self) -> PathBuf {
        if self.large { get_or_build_precompiled(&self.build_cached()) } else { self.build_cached() }
    }

    /// Builds the project with the commands of its README. The result is cached until the project's files change.
    fn build_cached(&self) -> PathBuf {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let written = self.create(folder.path());
        let folder = target_dir().join("examples").join(format!(
            "{}-{}",
            self.language,
            self.probe.map_or(self.kind, |_| "probe")
        ));
        let kept = folder.join(format!("{:016x}.wasm", hash_directory(&written)));
        // Several tests use the same example.
        fs::create_dir_all(&folder).expect("the target folder can be written");
        let example_lock = fs::File::create(folder.with_extension("lock")).expect("the target folder can be written");
        example_lock.lock().expect("a file lock");
        if !kept.exists() {
            // Lock while building a Rust project, because all Rust projects write the same file in a shared build
            // directory.
            let lock =
                fs::File::create(cargo_folder().join("examples.lock")).expect("the target folder can be written");
            if self.language == "rust" {
                lock.lock().expect("a file lock");
            }
            // Cargo would take files from before the previous project's build for that project's, and build nothing.
            let parent = tempfile::tempdir().expect("a temporary folder");
            let written = self.create(parent.path());
            self.build(&written);
            // Remove any components that were cached for earlier versions of the project's files.
            let _ = fs::remove_dir_all(&folder);
            fs::create_dir_all(&folder).expect("the target folder can be written");
            let draft = kept.with_extension("draft");
            fs::copy(written.join(self.component), &draft).expect("the component was built");
            fs::rename(draft, &kept).expect("the target folder can be written");
        }
        kept
    }

    fn build(&self, folder: &Path) {
        let page = fs::read_to_string(folder.join("README.md")).expect("a page");
        let commands = blocks(&page).remove(0).text;
        assert!(commands.contains(self.install), "{commands}");
        let building = |line: &&str| !line.starts_with("lictor ");
        let commands: String = commands.replacen(self.install, "", 1).split_inclusive('\n').filter(building).collect();
        if let Some((name, place)) = self.installed {
            symlink(tools_dir().join(place), folder.join(name)).expect("a link");
        }
        let commands = format!("PATH={}/plugin-go/bin:$PATH\n{commands}", tools_dir().display());
        let mut shell = installed_tool_command("bash");
        shell.args(["-euc", &commands]).current_dir(folder).env("CARGO_BUILD_BUILD_DIR", cargo_folder());
        expect_success(configure_offline_build(&mut shell).output().expect("bash runs"));
    }
}

/// Returns the path of the precompiled form of `component`. The file is cached next to the component, and is rebuilt if
/// the agent cannot load it.
fn get_or_build_precompiled(component: &Path) -> PathBuf {
    let kept = component.with_extension("cwasm");
    // Check that the cached file still loads. `plugin run` first loads the file, and then validates the config. The
    // config `1` is invalid on purpose, so that the plugin never runs. An error about the config means that loading
    // succeeded.
    let taken = lictor_command(&["plugin", "run", "-config=1"]).arg(&kept).output().expect("the agent runs");
    if !String::from_utf8_lossy(&taken.stderr).contains("-config: ") {
        let draft = component.with_extension("draft");
        let mut compile = lictor_command(&["plugin", "compile", "-target", std::env::consts::ARCH]);
        expect_success(compile.arg("-out").arg(&draft).arg(component).output().expect("the agent runs"));
        fs::rename(draft, &kept).expect("the target folder can be written");
    }
    kept
}

/// Returns a hash of all files in a directory.
fn hash_directory(folder: &Path) -> u64 {
    let mut hasher = DefaultHasher::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        let mut entries: Vec<PathBuf> =
            fs::read_dir(folder).expect("a folder").flatten().map(|entry| entry.path()).collect();
        entries.sort();
        for path in entries {
            hasher.write(path.file_name().map_or(&[], OsStr::as_encoded_bytes));
            match path.is_dir() {
                true => folders.push(path),
                false => hasher.write(&fs::read(path).expect("a file")),
            }
        }
    }
    hasher.finish()
}
