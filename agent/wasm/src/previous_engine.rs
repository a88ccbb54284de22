//! Converts the code that engine 48.1 precompiled, which lictor 0.10 and earlier have.
//!
//! Wasmtime 48.0.11 added one field to the description of each module, and kept the interface between the runtime and
//! machine code. An `edge` agent cannot compile its plugins again, so this module inserts the field. Delete the module
//! with the next major version of wasmtime, which rejects such code by its version.

use std::io::Read;
use std::ops::Range;

use serde::de::DeserializeOwned;
use wasmtime_environ::collections::{TryIndexMap, TryPrimaryMap, TryVec};
use wasmtime_environ::component::{CompiledComponentInfo, ComponentTypes, TypeComponentIndex};
use wasmtime_environ::obj::{EF_WASMTIME_COMPONENT, ELF_WASMTIME_INFO};
use wasmtime_environ::object::elf::{FileHeader64, SectionHeader64};
use wasmtime_environ::object::read::elf::{FileHeader, SectionHeader};
use wasmtime_environ::object::{LittleEndian, from_bytes_mut};
use wasmtime_environ::{
    Atom, CompiledFunctionsTable, CompiledModuleInfo, DefinedTableIndex, EngineOrModuleTypeIndex, EntityIndex,
    FuncIndex, Initializer, MemoryInitialization, ModuleStartup, PassiveElemIndex, RuntimeDataIndex, StaticModuleIndex,
    StringPool, TypeIndex, WasmRefType,
};

/// The list of compiler settings follows the ELF header, and those that are looked for are within this many bytes.
const SETTINGS_END: u64 = 768;

/// The fields of wasmtime's `ComponentArtifacts` before its modules, and the number of modules.
type ComponentStart = (TypeComponentIndex, CompiledComponentInfo, CompiledFunctionsTable, ComponentTypes, usize);

/// The fields of wasmtime's `Module` before the new one, `component_internal`.
type ModuleStart = (
    (StaticModuleIndex, StringPool, Option<Atom>, TryVec<Initializer>, TryIndexMap<Atom, EntityIndex>, ModuleStartup),
    TryPrimaryMap<DefinedTableIndex, TryVec<FuncIndex>>,
    MemoryInitialization,
    TryPrimaryMap<PassiveElemIndex, (WasmRefType, u64)>,
    TryPrimaryMap<RuntimeDataIndex, Range<u32>>,
    TryPrimaryMap<TypeIndex, EngineOrModuleTypeIndex>,
    [usize; 5],
    bool,
);

/// Whether an image is from the previous engine. Its compiler lacked the setting `enable_licm`.
pub(crate) fn has_compiled(image: &mut dyn Read) -> bool {
    let mut start = Vec::new();
    let is_read = image.take(SETTINGS_END).read_to_end(&mut start).is_ok();
    let has = |setting: &[u8]| start.windows(setting.len()).any(|window| window == setting);
    is_read && has(b"\x0248") && has(b"enable_alias_analysis") && !has(b"enable_licm")
}

/// Appends the converted description to an image of the previous engine, and points its section there. Returns `None`
/// if the image has another layout.
pub(crate) fn convert(mut image: Vec<u8>) -> Option<Vec<u8>> {
    let header = FileHeader64::<LittleEndian>::parse(&image[..]).ok()?;
    let sections = header.sections(LittleEndian, &image[..]).ok()?;
    let (index, section) = sections.section_by_name(LittleEndian, ELF_WASMTIME_INFO.as_bytes())?;
    let is_component = header.e_flags(LittleEndian) & EF_WASMTIME_COMPONENT != 0;
    let description = convert_description(section.data(LittleEndian, &image[..]).ok()?.to_vec(), is_component)?;

    let entry = header.e_shoff(LittleEndian) as usize + index.0 * size_of::<SectionHeader64<LittleEndian>>();
    let end = image.len() as u64;
    let (entry, _) = from_bytes_mut::<SectionHeader64<LittleEndian>>(image.get_mut(entry..)?).ok()?;
    entry.sh_offset.set(LittleEndian, end);
    entry.sh_size.set(LittleEndian, description.len() as u64);
    image.reserve_exact(description.len());
    image.extend(description);
    Some(image)
}

fn convert_description(mut description: Vec<u8>, is_component: bool) -> Option<Vec<u8>> {
    let (mut position, modules) = match is_component {
        true => decode::<ComponentStart>(&description).map(|((.., modules), length)| (length, modules))?,
        false => (0, 1),
    };
    for _ in 0..modules {
        let (_, length) = decode::<ModuleStart>(&description[position..])?;
        // The field only keeps a host from instantiating a component's modules on their own, which this host never does.
        description.insert(position + length, u8::from(false));
        position += decode::<CompiledModuleInfo>(&description[position..])?.1;
    }
    Some(description)
}

/// Returns the value at the start of `bytes`, and its length.
fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    postcard::take_from_bytes(bytes).ok().map(|(value, rest)| (value, bytes.len() - rest.len()))
}
