//! Loads a plugin: validates its format, world, interface versions and description, and prepares it for
//! instantiation.

use crate::bindings::exports::lictor::plugin::{
    about, check, discoverer, notifier, renderer, repeater, validator, wanted_grants,
};
use crate::description::{self, PluginDescription};
use crate::error::LoadError;
use crate::file_kind::FileKind;
use crate::host::HostState;
use crate::program::Program;
use crate::run::{PluginRun, RunParams, retry_until_memory_is_available};
use crate::state::RunState;
use crate::{Failure, Grants, Limits, RunReport};
use agent_core::digest::Digest;
use std::sync::Arc;
use std::time::Duration;
use wasmtime::Engine;
use wasmtime::component::types::ComponentItem;
use wasmtime::component::{Component, InstancePre, Linker};
use wasmtime_wasi::p2::bindings::CommandIndices;

/// The maximum size of a component, in bytes. CPython with a check takes about 40 MB.
pub const COMPONENT_BYTES_MAX: u64 = 64 << 20;
/// The maximum size of a precompiled component, in bytes.
pub const COMPILED_BYTES_MAX: u64 = 256 << 20;

/// The interface version that this agent provides.
const INTERFACE_VERSION: &str = "1.3.0";
const PLUGIN_PACKAGE_PREFIX: &str = "lictor:plugin/";
/// The WASI packages that are linked. Any 0.2 release is accepted.
const LINKED_WASI_PACKAGES: [&str; 7] =
    ["wasi:cli/", "wasi:clocks/", "wasi:filesystem/", "wasi:http/", "wasi:io/", "wasi:random/", "wasi:sockets/"];

/// Linked code, which each run instantiates.
pub(crate) enum LinkedCode {
    Plugin(LinkedComponent),
    Program(Program),
}

/// A component that exports interfaces of `wit/`.
pub(crate) struct LinkedComponent {
    pub(crate) pre: InstancePre<RunState>,
    about: about::GuestIndices,
    wanted_grants: Option<wanted_grants::GuestIndices>,
    pub(crate) check: Option<check::GuestIndices>,
    pub(crate) notifier: Option<notifier::GuestIndices>,
    pub(crate) repeater: Option<repeater::GuestIndices>,
    pub(crate) discoverer: Option<discoverer::GuestIndices>,
    pub(crate) renderer: Option<renderer::GuestIndices>,
    pub(crate) validator: Option<validator::GuestIndices>,
}

/// Checks the size and the header of a WebAssembly file. A compressed file is checked again after it is decompressed.
pub(crate) fn check_component_header(bytes: &[u8]) -> Result<(), LoadError> {
    let not = |what: &str| Err(LoadError::NotAComponent(what.to_owned()));
    if bytes.len() as u64 > COMPONENT_BYTES_MAX {
        return Err(LoadError::TooLarge(COMPONENT_BYTES_MAX));
    }
    match FileKind::of(bytes) {
        FileKind::Component | FileKind::Module | FileKind::Compressed => Ok(()),
        FileKind::Precompiled => Err(LoadError::Precompiled),
        FileKind::Unknown if bytes.is_empty() => not("the file is empty"),
        FileKind::Unknown if bytes.starts_with(b"\0asm") => {
            not("the file is truncated or has an unknown WebAssembly version")
        }
        FileKind::Unknown => not("the file does not start with the WebAssembly header"),
    }
}

/// Determines a component's world, checks its interface versions and links it.
pub(crate) fn link_component(
    engine: &Engine,
    linker: &Linker<RunState>,
    component: &Component,
) -> Result<LinkedCode, LoadError> {
    let ty = component.component_type();
    let exports: Vec<String> = ty.exports(engine).map(|(name, _)| name.to_owned()).collect();
    let imports = ty.imports(engine).filter(|(_, import)| !has_only_types(engine, &import.ty));
    let imports: Vec<String> = imports.map(|(name, _)| name.to_owned()).collect();
    for name in exports.iter().chain(&imports) {
        check_wasi_version(name.as_bytes())?;
        check_interface_version(name)?;
    }
    let has = |interface: &str| {
        exports
            .iter()
            .any(|name| name.strip_prefix(PLUGIN_PACKAGE_PREFIX).and_then(|n| n.split('@').next()) == Some(interface))
    };
    // Only a renderer can import the catalog, and only checks, notifiers and discoverers can import capabilities.
    let renders = has("renderer");
    let exports_from = |prefix| exports.iter().any(|name| name.starts_with(prefix));
    let is_command = exports_from("wasi:cli/run@") && !exports_from(PLUGIN_PACKAGE_PREFIX);
    let is_plugin = has("about") && renders != (has("check") || has("notifier") || has("discoverer"));
    if !is_command && !is_plugin {
        return Err(LoadError::WrongWorld(exports));
    }
    if let Some(missing) = imports.iter().find(|name| !is_import_provided(name, renders)) {
        return Err(LoadError::MissingImport(missing.clone()));
    }
    let wrong = |error: wasmtime::Error| LoadError::WrongType(format!("{error:#}"));
    let pre = linker.instantiate_pre(component).map_err(|error| classify_link_error(&error, wrong))?;
    if is_command {
        let export = CommandIndices::new(&pre).map_err(wrong)?;
        return Ok(LinkedCode::Program(Program::Component(pre, export)));
    }
    Ok(LinkedCode::Plugin(LinkedComponent {
        about: about::GuestIndices::new(&pre).map_err(wrong)?,
        wanted_grants: has("wanted-grants")
            .then(|| wanted_grants::GuestIndices::new(&pre))
            .transpose()
            .map_err(wrong)?,
        check: has("check").then(|| check::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        notifier: has("notifier").then(|| notifier::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        repeater: has("repeater").then(|| repeater::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        discoverer: has("discoverer").then(|| discoverer::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        validator: has("validator").then(|| validator::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        renderer: renders.then(|| renderer::GuestIndices::new(&pre)).transpose().map_err(wrong)?,
        pre,
    }))
}

/// Fails if the bytes name an interface of WASI 0.3. They can be a whole component, whose types the compiler rejects.
pub(crate) fn check_wasi_version(bytes: &[u8]) -> Result<(), LoadError> {
    let contains = |word: &[u8], part: &[u8]| word.windows(part.len()).any(|window| window == part);
    let mut words = bytes.split(|byte| !byte.is_ascii_lowercase() && !b"0123456789:/-@.".contains(byte));
    match words.any(|word| contains(word, b"wasi:") && contains(word, b"@0.3.")) {
        true => Err(LoadError::UnsupportedWasi),
        false => Ok(()),
    }
}

/// Checks that a lictor interface has the same major version as `INTERFACE_VERSION`, and the same or an older minor
/// version. See `wit/README.md`.
fn check_interface_version(name: &str) -> Result<(), LoadError> {
    let Some((_, version)) = name.strip_prefix(PLUGIN_PACKAGE_PREFIX).and_then(|rest| rest.split_once('@')) else {
        return Ok(());
    };
    let parts = |version: &str| -> Option<(u64, u64)> {
        let mut parts = version.split(['.', '-', '+']).map(|part| part.parse().ok());
        Some((parts.next()??, parts.next()??))
    };
    let fits = match (parts(version), parts(INTERFACE_VERSION)) {
        (Some((major, minor)), Some((our_major, our_minor))) => major == our_major && minor <= our_minor,
        _ => false,
    };
    match fits {
        true => Ok(()),
        false => Err(LoadError::NewerInterface {
            asked: name.to_owned(),
            ours: format!("lictor:plugin@{INTERFACE_VERSION}"),
        }),
    }
}

/// Whether an import needs nothing from the host. Toolchains add such imports for the types that an interface uses.
fn has_only_types(engine: &Engine, import: &ComponentItem) -> bool {
    match import {
        ComponentItem::Type(_) => true,
        ComponentItem::ComponentInstance(instance) => {
            instance.exports(engine).all(|(_, export)| has_only_types(engine, &export.ty))
        }
        _ => false,
    }
}

fn is_import_provided(name: &str, renders: bool) -> bool {
    match name.strip_prefix(PLUGIN_PACKAGE_PREFIX).map(|rest| rest.split('@').next().unwrap_or(rest)) {
        Some("logging") => true,
        Some("catalog") => renders,
        Some("delivery" | "http") => !renders,
        Some("device" | "icmp" | "serial" | "unix" | "tls" | "udp" | "state" | "system") => !renders,
        Some("gateway" | "key-derivation" | "machine" | "bound-icmp" | "progress" | "lasting-state") => !renders,
        Some(_) => false,
        None => LINKED_WASI_PACKAGES.iter().any(|package| name.starts_with(package)) && name.contains("@0.2."),
    }
}

/// Detects whether a link error is a missing import. wasmtime has no error type for that case, so the import's name is
/// parsed from the message.
fn classify_link_error(error: &wasmtime::Error, otherwise: impl Fn(wasmtime::Error) -> LoadError) -> LoadError {
    let text = format!("{error:#}");
    let named = text.split('`').nth(1).filter(|_| text.contains("was not found in the linker"));
    match named {
        Some(name) => LoadError::MissingImport(name.to_owned()),
        None => otherwise(wasmtime::Error::msg(text)),
    }
}

/// Calls a plugin's `describe` function without any grants. Also returns the instance's peak memory use.
pub(crate) async fn fetch_description(
    shared: &Arc<HostState>,
    digest: Digest,
    engine: &Engine,
    code: &LinkedCode,
) -> Result<(PluginDescription, u64), LoadError> {
    let ((said, further_wants), initial_bytes) = match code {
        LinkedCode::Program(program) => ((crate::command::description(), Vec::new()), program.initial_bytes()),
        LinkedCode::Plugin(template) => {
            let fetch = || fetch_description_once(shared, digest, engine, template);
            let report = retry_until_memory_is_available(shared, fetch).await;
            (report.result.map_err(LoadError::Describe)?, report.usage.memory_bytes_peak)
        }
    };
    Ok((description::validate_description(said, further_wants)?, initial_bytes))
}

async fn fetch_description_once(
    shared: &Arc<HostState>,
    digest: Digest,
    engine: &Engine,
    template: &LinkedComponent,
) -> RunReport<Result<(about::Description, Vec<wanted_grants::Want>), Failure>> {
    let limits = Limits {
        memory_bytes: 128 << 20,
        cpu: Duration::from_secs(5),
        portable_cpu: Duration::from_secs(5),
        wall: Duration::from_secs(20),
        sockets: 0,
        ..Limits::default()
    };
    let start = RunParams {
        shared,
        engine,
        digest,
        plugin: "-".into(),
        subject: "",
        grants: &Grants::default(),
        limits: &limits,
        catalog: None,
        command: None,
        initial_bytes: 0,
    };
    let mut run = PluginRun::prepare(start).await;
    let clock = run.clock.clone();
    let ended = clock
        .run_within_limits(&shared.ticker, limits.wall, async {
            let store = &mut run.store;
            let instance = template.pre.instantiate_async(&mut *store).await?;
            // Load each export to check its type, so that a mismatch is found when the plugin is loaded instead of in
            // its first run.
            template.check.as_ref().map(|export| export.load(&mut *store, &instance)).transpose()?;
            template.notifier.as_ref().map(|export| export.load(&mut *store, &instance)).transpose()?;
            template.repeater.as_ref().map(|export| export.load(&mut *store, &instance)).transpose()?;
            template.discoverer.as_ref().map(|export| export.load(&mut *store, &instance)).transpose()?;
            template.renderer.as_ref().map(|export| export.load(&mut *store, &instance)).transpose()?;
            let said = template.about.load(&mut *store, &instance)?.call_describe(&mut *store).await?;
            let Some(export) = &template.wanted_grants else { return Ok((said, Vec::new())) };
            Ok((said, export.load(&mut *store, &instance)?.call_wanted(store).await?))
        })
        .await;
    run.finish(ended)
}
