//! Plain WASI commands as checks. `tests/edge` also runs these tests with the edge build.

use std::env::consts::ARCH;

use real::tools::expect_success;

use super::*;

fn build(site: &Site, name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (source, out) = (root.join("tests/cases/commands").join(name), site.path("uptime.wasm"));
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
