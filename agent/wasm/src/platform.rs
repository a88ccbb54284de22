//! The kinds of code that this build can load.

use agent_node_rules::plugin::release::{EngineVersion, Platform};

use crate::{LoadError, checksum, compiled, engine, precompiled};

/// The version of the precompiled code format. Change it whenever this build and the previous one cannot load each
/// other's precompiled code. That can happen after any upgrade of wasmtime or a change to `engine::config`. To detect a
/// missed change, tests load checked-in files.
const ENGINE: EngineVersion = EngineVersion { wasmtime: 48, revision: 2 };

/// The platform of this build.
pub const PLATFORM: Platform =
    Platform { engine: ENGINE, architecture: std::env::consts::ARCH, compiles: cfg!(feature = "compiler") };

/// Stamps the binary with its engine: 16 fixed bytes, and the two numbers of the version.
static STAMP: [[u8; 4]; 6] =
    [*b"lict", *b"or-e", *b"ngin", *b"e\0\xff\x01", ENGINE.wasmtime.to_le_bytes(), ENGINE.revision.to_le_bytes()];

/// Reads the engine of another lictor binary, which may be for another CPU. Returns `None` if it has no stamp.
pub fn engine_of_binary(binary: &[u8]) -> Option<EngineVersion> {
    // This keeps the compiler from dropping the stamp, or from making a copy of its start.
    let stamp = std::hint::black_box(&STAMP).as_flattened();
    let found = binary.windows(stamp.len()).find(|window| window[..16] == stamp[..16])?;
    let number = |at: usize| found[at..].first_chunk().copied().map(u32::from_le_bytes);
    Some(EngineVersion { wasmtime: number(16)?, revision: number(20)? })
}

/// Checks that this build can load a precompiled file, without running any of its code. The file must come from a
/// trusted source, as for [`crate::Host::load_trusted_file`]. Blocks.
///
/// # Errors
/// The file is damaged, or was compiled for another CPU or engine version.
pub fn check_precompiled(file: &[u8]) -> Result<(), LoadError> {
    let file = precompiled::to_current_layout(checksum::verify(file)?.into())?;
    let load = |engine: wasmtime::Result<wasmtime::Engine>| compiled::load_trusted_code(&engine?, &file).map(drop);
    load(engine::native_engine())
        .or_else(|error| load(engine::portable_engine()).map_err(|_| error))
        .map_err(|error| LoadError::IncompatiblePrecompiled(error.root_cause().to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_reveals_its_engine() {
        assert_eq!(engine_of_binary(&std::fs::read("/proc/self/exe").unwrap()), Some(ENGINE));
    }

    #[test]
    fn the_precompiled_fixture_is_compatible_with_the_current_engine() {
        let path = format!("{}/../../tests/cases/data/empty-{ENGINE}.cwasm", env!("CARGO_MANIFEST_DIR"));
        let file = std::fs::read(path).expect("a precompiled file exists for ENGINE: see tests/cases/data/README.md");
        assert_eq!(check_precompiled(&file), Ok(()), "the code format has changed: change ENGINE");
        assert!(check_precompiled(&file[..file.len() / 2]).is_err());
    }
}
