//! Runs this repository's plugins on agents: locates the components, grants capabilities and verifies check results.
//! `servers.rs` provides the servers that the plugins are tested against.

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::agent::{AGENT_TIMEOUT, Agent, Binary, write_config_file};
use crate::http::{Response, get, request};
use crate::pool::poll_until;
use crate::tools::{expect_success, target_dir};

/// Returns the path of a component built by `just plugins`.
///
/// # Panics
/// If the component is missing. The message names the command that builds it.
pub fn built_component_path(name: &str) -> PathBuf {
    let folder = target_dir().join("plugins/wasm32-wasip2/release");
    let file = folder.join(format!("{}.wasm", name.replace('-', "_")));
    assert!(file.exists(), "{} is not there: run `just plugins` first", file.display());
    file
}

/// Returns the path of the precompiled form of a component built by `just plugins`. Compiling takes longer than most
/// tests, so the tests of a plugin's behavior share the result until the component or the agent is rebuilt. The file is
/// named as in a package, so its directory can be an agent's `plugin_dir`.
///
/// # Panics
/// If the component is missing or does not compile.
pub fn precompiled_component_path(name: &str) -> PathBuf {
    let component = built_component_path(name);
    let directory = target_dir().join("precompiled");
    fs::create_dir_all(&directory).expect("the target directory is writable");
    let compiled = directory.join(format!("{}.{ARCH}.cwasm", name.replace('_', "-")));
    let lock = fs::File::create(compiled.with_extension("lock")).expect("the target directory is writable");
    lock.lock().expect("a file lock");

    let built_at = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).expect("the file exists");
    let inputs = format!("{:?}", [built_at(&component), built_at(&Binary::Peer.path())]);
    let record = compiled.with_extension("inputs");
    if !fs::read_to_string(&record).is_ok_and(|recorded| recorded == inputs) {
        let mut compile = Command::new(Binary::Peer.path());
        compile.args(["plugin", "compile", "-target", ARCH, "-out"]).args([&compiled, &component]);
        expect_success(compile.output().expect("the binary can be started"));
        fs::write(record, inputs).expect("the target directory is writable");
    }
    compiled
}

/// A check's configuration, its expected status, and a substring of its expected output.
pub type CheckCase = (Value, &'static str, &'static str);

/// Runs a check plugin from `plugins/` once per case. `allow` is the body of the plugin's `allow` block.
///
/// # Panics
/// If a case has an unexpected result.
pub fn assert_plugin_results(plugin: &str, allow: &str, cases: &[CheckCase]) {
    let cases: Vec<_> = cases.iter().map(|case| (plugin, case.clone())).collect();
    PluginAgent::start(&[(plugin, &precompiled_component_path(plugin), allow)]).assert_check_results(&cases);
}

/// A development agent with plugins.
pub struct PluginAgent {
    /// The agent.
    pub agent: Agent,
    _folder: TempDir,
}

impl PluginAgent {
    /// Starts an agent and waits until all plugins are active. Each entry of `plugins` holds a plugin's name, its
    /// component file and the body of its `allow` block.
    pub fn start(plugins: &[(&str, &Path, &str)]) -> PluginAgent {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let block = |(name, file, allow): &(&str, &Path, &str)| {
            // The suite runs on few CPUs, so the CPU limit is generous and only catches infinite loops.
            format!(
                "plugin {name:?} {{ path = {file:?} allow {{ {allow} }} limits {{ cpu = \"2s\" wall = \"5s\" }} }}\n"
            )
        };
        let text: String = plugins.iter().map(block).collect();
        let config = write_config_file(folder.path(), "plugins.hcl", &text);
        let mut agent = Agent::start(Binary::Lictor, &["-dev", &format!("-config-file={config}")]);
        plugins.iter().for_each(|_| drop(agent.wait_for_line("activated a plugin version")));
        PluginAgent { agent, _folder: folder }
    }

    /// Runs the cases concurrently, as checks on this agent.
    ///
    /// # Panics
    /// If a case has an unexpected result.
    pub fn assert_check_results(&self, cases: &[(&str, CheckCase)]) {
        let name = |number: usize| format!("case-{number}");
        for (number, (plugin, (config, ..))) in cases.iter().enumerate() {
            self.register(&name(number), plugin, config);
        }
        for (number, (plugin, (config, status, part))) in cases.iter().enumerate() {
            let (found, output) = self.wait_for_check_result(&name(number));
            let expected = found == *status && output.contains(part);
            assert!(expected, "{plugin} with {config} is {found}, not {status} with {part:?}: {output}");
        }
    }

    /// Runs one check of `plugin` for each case, and verifies the results.
    ///
    /// The first element of a case is a JSON object with fields of the check, such as `Config`. This method adds
    /// `Name`, `Plugin` and `Interval`.
    ///
    /// # Panics
    /// If the agent rejects a check, or a case has an unexpected result.
    pub fn assert_results_with_check_fields(&self, plugin: &str, cases: &[CheckCase]) {
        let name = |number: usize| format!("{plugin}-{number}");
        for (number, (fields, ..)) in cases.iter().enumerate() {
            let mut body = fields.clone();
            (body["Name"], body["Plugin"], body["Interval"]) = (name(number).into(), plugin.into(), "1s".into());
            let answer = self.request("PUT", "/v1/agent/check/register", &body);
            assert_eq!(answer.status, 200, "{body}: {}", answer.text());
        }
        for (number, (fields, status, part)) in cases.iter().enumerate() {
            let (found, output) = self.wait_for_check_result(&name(number));
            let expected = found == *status && output.contains(part);
            assert!(expected, "{plugin} with {fields} is {found}, not {status} with {part:?}: {output}");
        }
    }

    /// Sends one request to the agent.
    pub fn request(&self, method: &str, path: &str, body: &Value) -> Response {
        request(self.agent.address, method, path, body.to_string().as_bytes())
    }

    /// Registers a check.
    ///
    /// # Panics
    /// If the agent rejects the check.
    pub fn register(&self, name: &str, plugin: &str, config: &Value) {
        let body = json!({"Name": name, "Plugin": plugin, "Config": config, "Interval": "1s"});
        let answer = self.request("PUT", "/v1/agent/check/register", &body);
        assert_eq!(answer.status, 200, "{body}: {}", answer.text());
    }

    /// Waits until a check has this status and its output contains `part`.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_for(&self, name: &str, status: &str, part: &str) {
        poll_until(AGENT_TIMEOUT, &format!("check {name} that is {status} and says {part:?}"), || {
            let (found, output) = self.wait_for_check_result(name);
            (found == status && output.contains(part)).then_some(())
        });
    }

    /// Waits for a check to run, and returns its status and output.
    pub fn wait_for_check_result(&self, name: &str) -> (String, String) {
        poll_until(AGENT_TIMEOUT, "outcome of the check", || {
            let checks = get(self.agent.address, "/v1/agent/checks");
            let field = |field: &str| checks[name][field].as_str().unwrap_or_default().to_owned();
            let status = field("Status");
            let output = field("Output");
            (!output.is_empty()).then_some((status, output))
        })
    }

    /// Runs a renderer from `plugins/` against this agent's catalog, and returns the rendered text.
    ///
    /// # Panics
    /// When rendering fails.
    pub fn render(&self, renderer: &str, config: &Value, template: &str) -> String {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let file = write_config_file(folder.path(), "template", template);
        let done = lictor_command(&["plugin", "run", "-cpu=2s"])
            .env("CONSUL_HTTP_ADDR", format!("http://{}:8500", self.agent.address))
            .arg(format!("-template={file}"))
            .arg(format!("-out={}", folder.path().join("out").display()))
            .arg(format!("-config={config}"))
            .arg(precompiled_component_path(renderer))
            .output();
        expect_success(done.expect("the binary can be started"));
        fs::read_to_string(folder.path().join("out/out")).expect("the renderer's file")
    }
}

/// Returns a `lictor` command with these arguments.
pub fn lictor_command(words: &[&str]) -> Command {
    let mut command = Command::new(Binary::Lictor.path());
    command.args(words);
    command
}
