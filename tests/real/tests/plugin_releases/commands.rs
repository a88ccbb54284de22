//! Plain WASI programs as checks and renderers. `tests/edge` also runs these tests with the edge build.

use std::env::consts::ARCH;

use real::tools::{expect_success, installed_tool_command, tools_dir};

use super::*;

fn build(site: &Site, name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let source = root.join("tests/cases/commands").join(name);
    let out = site.path("uptime.wasm");
    let mut rustc = Command::new("rustc");
    rustc.args(["--target=wasm32-wasip2", "-O", "-Cstrip=debuginfo", "-o"]).arg(&out);
    if name.ends_with(".c") {
        // Rust's toolchain has the C library and the linker of the WASI SDK.
        let mut compile = Command::new(root.join("cross/wasm-cc"));
        expect_success(compile.arg("-c").arg(source).arg("-o").arg(site.path("main.o")).output().expect("zig runs"));
        rustc.arg(format!("-Clink-arg={}", site.path("main.o").display()));
        rustc.arg(write_config_file(site.directory.path(), "empty.rs", "#![no_main]"));
    } else {
        rustc.arg(source);
    }
    expect_success(rustc.output().expect("rustc runs"));
    out.display().to_string()
}

#[test]
fn a_rust_and_a_c_program_run_as_checks_with_and_without_the_compiler() {
    for source in ["uptime.rs", "uptime.c"] {
        let site = Site::new();
        let checks = r#"plugin "uptime" { allow { files = ["/proc/uptime"] } limits { cpu = "5s" } }
            checks { id = "passing" plugin = "uptime" interval = "1s" config = { args = ["0"] } }
            checks { id = "warning" plugin = "uptime" interval = "1s" config = { args = ["1e12"] } }"#;
        let agents = [site.start_server(&[&site.trust, checks]), site.start_edge_client(&[&site.trust, checks])];
        let file = build(&site, source);
        site.run(&["plugin", "push", &file, "-name=uptime", "-key", &site.key, "-target", ARCH]);
        for agent in &agents {
            poll_until(WAIT_TIMEOUT, "both results", || {
                let checks = get(agent.address, "/v1/agent/checks");
                ["passing", "warning"].iter().all(|id| checks[id]["Status"] == *id).then_some(())
            });
            assert!(get(agent.address, "/v1/agent/metrics").to_string().contains("check.uptime_seconds"));
        }
        let denied = site.try_run(&["plugin", "run", &file, "-cpu=5s", "--", "0"]).unwrap_err();
        assert!(denied.contains("critical") && denied.contains("/proc/uptime: add it to allow.files"), "{denied}");
    }
}

#[test]
fn a_trap_has_a_backtrace_and_wasi_0_3_is_called_unsupported() {
    let site = Site::new();
    let file = build(&site, "uptime.rs");
    let crash = site.try_run(&["plugin", "run", &file, "-cpu=5s", "--", "-x"]).unwrap_err();
    assert!(crash.contains("  uptime::read_threshold\n") && crash.contains("the argument is a number"), "{crash}");

    // A stream type, and an import of WASI 0.3.
    let component = b"\0asm\r\0\x01\0\x07\x05\x02\x66\0\x42\0\x0a\x19\x01\0\x14wasi:cli/types@0.3.0\x05\x01";
    std::fs::write(&file, component).unwrap();
    let error = site.try_run(&["plugin", "run", &file]).unwrap_err();
    assert!(error.contains("WASI 0.3, which is unsupported"), "{error}");
}

/// Builds a program with the plain command of its toolchain. All but Python make a module of WASI 0.1.
fn build_plain(site: &Site, name: &str) -> String {
    let command = match name.rsplit('.').next() {
        Some("go") => "GOOS=wasip1 GOARCH=wasm $TOOLS/plugin-go/bin/go build -o $OUT $SOURCE",
        Some("c") => "zig cc -target wasm32-wasi -Os -o $OUT $SOURCE",
        Some("zig") => "zig build-exe -target wasm32-wasi -O ReleaseSmall -femit-bin=$OUT $SOURCE",
        Some("rs") => "rustc --target wasm32-wasip1 -O -Cstrip=debuginfo -o $OUT $SOURCE",
        _ => {
            "cp $SOURCE app.py
            echo 'package wasi:cli@0.2.0; interface run { run: func() -> result; } world cli { export run; }' >cli.wit
            $TOOLS/python/bin/componentize-py -d cli.wit -w cli componentize app -o $OUT"
        }
    };
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../cases/commands").join(name);
    let mut shell = installed_tool_command("bash");
    let out = site.path("program.wasm");
    shell.env("TOOLS", tools_dir()).env("SOURCE", source).env("OUT", &out).current_dir(&site.directory);
    expect_success(shell.args(["-euc", command]).output().expect("bash runs"));
    out.display().to_string()
}

/// The file is compressed, and the agents have the default limits of small devices.
fn assert_all_exit_codes(source: &str) {
    let site = Site::new();
    let file = build_plain(&site, source);
    let data = write_file(site.directory.path(), "data", b"fine");
    expect_success(Command::new("gzip").arg(&file).output().expect("gzip runs"));
    let check = |code| {
        format!(
            "checks {{ id = \"{code}\" plugin = \"exit\" interval = \"1s\" config = {{ args = [\"{code}\", {data:?}] }} }}\n"
        )
    };
    let checks = format!(
        "profile = \"edge\" plugin \"exit\" {{ allow {{ files = [{data:?}] }} }}\n{}",
        [0, 1, 2, 3].map(check).concat()
    );
    let _server = site.start_server(&[&site.trust]);
    let client = site.start_edge_client(&[&site.trust, &checks]);
    site.run(&["plugin", "push", &format!("{file}.gz"), "-name=exit", "-key", &site.key, "-target", ARCH]);
    let checks = poll_until(WAIT_TIMEOUT, "all results", || {
        let checks = get(client.address, "/v1/agent/checks");
        ["0", "1", "2", "3"].iter().all(|id| checks[id]["Output"] == "read fine | bytes=4").then_some(checks)
    });
    assert_eq!(["0", "1", "2", "3"].map(|id| &checks[id]["Status"]), ["passing", "warning", "critical", "critical"]);
    assert!(get(client.address, "/v1/agent/metrics").to_string().contains("check.bytes"));
}

#[test]
fn a_rust_module_has_all_exit_codes() {
    assert_all_exit_codes("exit.rs");
}

#[test]
fn a_c_module_has_all_exit_codes() {
    assert_all_exit_codes("exit.c");
}

#[test]
fn a_zig_module_has_all_exit_codes() {
    assert_all_exit_codes("exit.zig");
}

const QUERIES: &str = r#"config = { queries = { web = { service = "web" }, mode = { key = "app/mode" } } }"#;

fn assert_renders_in_an_agent(site: &Site, program: &str) {
    let compiled = site.path("program.cwasm").display().to_string();
    site.run(&["plugin", "compile", "-target", ARCH, "-out", &compiled, program]);
    let destination = site.path("backends.conf");
    let old = "old";
    std::fs::write(&destination, old).expect("a writable directory");
    let _server = site.start_server(&[]);
    let mut client = site.start_edge_client(&[&format!(
        "plugin \"backends\" {{ path = {compiled:?} }} template {{ renderer = \"backends\" destination = {destination:?} {QUERIES} }}"
    )]);
    let content = || std::fs::read_to_string(&destination).expect("the file exists");
    client.wait_for_line("the mode is missing");
    assert_eq!(content(), old);
    site.run(&["kv", "put", "app/mode", "http"]);
    poll_until(WAIT_TIMEOUT, "the key", || (content() == "mode http\n").then_some(()));
    site.run(&["services", "register", "-name=web", "-address=10.0.0.1", "-port=80"]);
    poll_until(WAIT_TIMEOUT, "the service", || (content() == "server 10.0.0.1:80\nmode http\n").then_some(()));
}

#[test]
fn a_go_program_renders_a_file_with_and_without_an_agent() {
    let site = Site::new();
    assert_renders_in_an_agent(&site, &build_plain(&site, "backends.go"));

    let program = site.path("program.cwasm").display().to_string();
    let input = write_file(site.directory.path(), "input.json", br#"{"queries": {"mode": "tcp"}}"#);
    assert!(site.run(&["plugin", "run", "-input", &input, &program]).starts_with("mode tcp\n"));
    let test = |absent: &str| {
        let text = format!(
            r#"test "t" {{ {QUERIES} keys = {{ "app/mode" = "tcp" }}
                instance {{ service = "web" port = 80 }}
                instance {{ service = "web" port = 81 id = "b" status = "critical" }}
                expect {{ status = "passing" absent = {absent} }} }}"#
        );
        site.try_run(&["plugin", "test", &program, &write_config_file(site.directory.path(), "tests.hcl", &text)])
    };
    test(r#"":81""#).unwrap();
    assert!(test(r#"[":81", ":80"]"#).unwrap_err().contains(r#"The output contains ":80", which must be absent."#));
}

/// These compile a runtime or an interpreter.
mod variations {
    use super::*;

    #[test]
    fn a_go_program_has_all_exit_codes() {
        assert_all_exit_codes("exit.go");
    }

    #[test]
    fn a_python_program_renders_a_file() {
        let site = Site::new();
        assert_renders_in_an_agent(&site, &build_plain(&site, "backends.py"));
    }
}
