//! `plugin compile`: compiles a component ahead of time, for agents without the plugin compiler.

use agent_cli::command::{Failure, Invocation};
use agent_compat::go;
use agent_compat::goflag::FlagSpec;
use agent_wasm::{COMPONENT_BYTES_MAX, Host};

use super::package::parse_target;
use super::single_argument;

/// The flags of `plugin compile`.
pub const FLAGS: &[FlagSpec] = &[
    FlagSpec::value(
        "target",
        "cpu",
        "Target CPU: aarch64, x86_64, or portable (runs on any CPU, but is interpreted and slower).",
    ),
    FlagSpec::value("out", "file", "The file to write. The default is FILE with the extension .TARGET.cwasm."),
];

/// Runs `plugin compile`.
pub fn compile(run: &mut Invocation) -> Result<(), Failure> {
    let path = single_argument(run, "FILE")?;
    let wanted =
        run.flags.last("target").ok_or_else(|| Failure::new("-target is missing: use aarch64, x86_64 or portable"))?;
    let target = parse_target(wanted)?;
    let out = match run.flags.last("out") {
        Some(out) => out.to_owned(),
        None => format!("{}.{wanted}.cwasm", path.strip_suffix(".wasm").unwrap_or(&path)),
    };
    if out.to_ascii_lowercase().ends_with(".wasm") {
        return Err(Failure::new(format!(
            "-out {out}: a precompiled plugin loads only from a file whose name ends in .cwasm"
        )));
    }
    let component = super::read_bounded_file(&path, COMPONENT_BYTES_MAX)?;
    let compiled = Host::compile(&component, target).map_err(|error| Failure::new(format!("{path}: {error}")))?;
    std::fs::write(&out, &compiled)
        .map_err(|error| Failure::new(format!("could not write {out}: {}", go::format_io_error(&error))))?;
    run.print_line(&format!("Compiled {path} for {wanted}: {out}, {} KiB", compiled.len() >> 10));
    Ok(())
}
