//! `include` and `import` of the config's `files`.
//!
//! minijinja's loader would compile a file itself, without the changes of [`crate::program`]. So each file becomes a
//! block of the template, and the tags become filters that render such a block.

use std::collections::BTreeSet;

use minijinja::machinery::{Instruction, Instructions};
use minijinja::{Environment, ErrorKind, State, Value};

use crate::error::{Result, invalid, invalid_quoting};
use crate::program::operator;
use crate::python::{is_list, items, print, require_defined};
use crate::tokens::{FileTag, FileTagKind};

/// The prefix of a file's block. It cannot occur in the name of a real block.
pub const BLOCK_PREFIX: &str = "file ";

const DEPTH_MAX: usize = 16;

/// The local variable that holds a module during its `import` tag.
const MODULE: &str = "<module>";

/// A name that is never defined. minijinja quotes it if a file uses a variable that is hidden from it.
const HIDDEN: &str = "a variable in a file without context";

#[derive(Default)]
struct Inclusion {
    depth: usize,
    /// The macros and variables of the file that ended last.
    exports: Value,
}

pub fn register(environment: &mut Environment) {
    environment.add_filter("<include>", render);
    environment.add_filter("<import>", |state: &mut State, name: &Value| {
        render(state, name, false).map(|_| inclusion(state).exports.clone())
    });
    environment.add_filter("<export>", |state: &mut State, exports: Value| inclusion(state).exports = exports);
}

/// Returns the instructions that end each file.
pub fn epilogue() -> [Instruction<'static>; 4] {
    use Instruction::*;
    [LoadConst("".into()), ExportLocals, operator("<export>", 1), DiscardTop]
}

/// Returns the replacement for the instruction at `position`, if it concerns files. `tags` are those of `code`, and
/// `variables` are the names that any file reads.
pub fn replace<'a>(
    code: &Instructions<'a>,
    position: u32,
    tags: &[FileTag],
    variables: &BTreeSet<&'a str>,
) -> Option<Vec<Instruction<'a>>> {
    use Instruction::*;
    let ignore_missing = match code.get(position)? {
        Include(ignore_missing) => *ignore_missing,
        ExportLocals => return Some(vec![DiscardTop, Lookup(MODULE)]),
        // A macro captures only the names that it uses itself, but it may include a file that uses others.
        GetClosure if !tags.is_empty() => {
            return Some(variables.iter().copied().map(Enclose).chain([GetClosure]).collect());
        }
        _ => return None,
    };
    let offset = code.get_span(position)?.start_offset;
    let tag = tags.iter().find(|tag| tag.offset == offset)?;
    let mut result = vec![PushWith];
    if !tag.has_context {
        result.extend(variables.iter().flat_map(|name| [Lookup(HIDDEN), StoreLocal(name)]));
    }
    match tag.kind {
        FileTagKind::Include => {
            result.extend([LoadConst(ignore_missing.into()), operator("<include>", 2), PopFrame, Emit])
        }
        FileTagKind::Import => result.extend([operator("<import>", 1), PopFrame, StoreLocal(MODULE)]),
        FileTagKind::From => {
            result.extend([operator("<import>", 1), PopFrame]);
            // The next instructions read the imported names as local variables.
            for next in position + 1.. {
                let Some(Lookup(name)) = code.get(next) else { break };
                result.extend([DupTop, GetAttr(name), StoreLocal(name)]);
            }
            result.push(DiscardTop);
        }
    }
    Some(result)
}

/// Renders the first declared file among `names`, which is a name or a list of names.
fn render(state: &mut State, names: &Value, ignore_missing: bool) -> Result {
    require_defined(state, names)?;
    if inclusion(state).depth == DEPTH_MAX {
        return Err(invalid(format!("files include or import each other more than {DEPTH_MAX} levels deep")));
    }
    for name in if is_list(names) { items(names)? } else { vec![names.clone()] } {
        inclusion(state).depth += 1;
        let result = state.render_block(&format!("{BLOCK_PREFIX}{}", print::text(&name)?));
        inclusion(state).depth -= 1;
        if !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::UnknownBlock && error.line().is_none()) {
            return result.map(Value::from_safe_string);
        }
    }
    let names = print::text(names)?;
    if ignore_missing {
        Ok("".into())
    } else {
        Err(invalid_quoting(format!("file {names} is not declared: add it to files"), &[&names]))
    }
}

fn inclusion<'a>(state: &'a mut State) -> &'a mut Inclusion {
    state.get_or_insert_extension_with(Inclusion::default)
}
