//! A compiled template. minijinja has no hooks for operators, assignments or attributes of undefined values, so this
//! module replaces those instructions before they run.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use lictor_plugin::Problem;
use minijinja::machinery::{self, CodeGenerator, Instruction, Instructions};
use minijinja::{AutoEscape, Environment, Value};

use crate::error::{NO_INHERITANCE, Result};
use crate::filters::missing;
use crate::python::containers::MUTATING_METHODS;
use crate::source::Source;
use crate::{files, tokens};

pub struct Program<'a> {
    source: &'a Source,
    files: &'a [Source],
    main: Instructions<'a>,
    /// The template's blocks, and one block for each file.
    blocks: BTreeMap<&'a str, Instructions<'a>>,
}

impl<'a> Program<'a> {
    pub fn compile(source: &'a Source, files: &'a [Source]) -> std::result::Result<Program<'a>, Problem> {
        let generate = |source: &'a Source| {
            let tree = machinery::parse(&source.body, &source.name, source.syntax.clone());
            let mut generator = CodeGenerator::new(&source.name, &source.body);
            generator.compile_stmt(&tree.map_err(|error| source.explain(&error))?);
            Ok::<_, Problem>(generator.finish())
        };
        let (mut main, mut blocks) = generate(source)?;
        for file in files {
            let (code, own_blocks) = generate(file)?;
            if !own_blocks.is_empty() {
                return Err(file.problem(None, NO_INHERITANCE.into()));
            }
            blocks.insert(&file.name, code);
        }
        iter::once(&mut main).chain(blocks.values_mut()).for_each(shorten_ansible_names);
        Ok(Program { source, files, main, blocks })
    }

    pub fn run(self, environment: &Environment<'a>, variables: Value) -> Result<String> {
        let mutates = self.mutates();
        let file_variables = self.file_variables(environment);
        let link = |old: &Instructions<'a>| {
            let file = self.files.iter().find(|file| file.name == old.name());
            let has_tags = numbered(old).any(|(_, instruction)| matches!(instruction, Instruction::Include(_)));
            let tags = if has_tags { tokens::file_tags(file.unwrap_or(self.source)) } else { Vec::new() };
            let mut new = rewrite(old, |position, instruction| {
                files::replace(old, position, &tags, &file_variables)
                    .unwrap_or_else(|| replace(instruction.clone(), position, old, mutates))
            });
            for instruction in file.into_iter().flat_map(|_| files::epilogue()) {
                new.add(instruction);
            }
            new
        };
        let main = link(&self.main);
        let blocks = self.blocks.iter().map(|(name, block)| (*name, link(block))).collect();
        let mut text = String::new();
        let mut output = machinery::make_string_output(&mut text);
        machinery::eval(environment, &main, variables, &blocks, &mut output, AutoEscape::None)?;
        Ok(text)
    }

    /// Returns the names that any file reads, except the predefined functions.
    fn file_variables(&self, environment: &Environment) -> BTreeSet<&'a str> {
        let instructions = self.files.iter().flat_map(|file| numbered(&self.blocks[&*file.name]));
        let names = instructions.filter_map(|(_, instruction)| match instruction {
            Instruction::Lookup(name) | Instruction::CallFunction(name, _) => Some(*name),
            _ => None,
        });
        names.filter(|name| environment.globals().all(|(global, _)| global != *name)).collect()
    }

    /// Whether the template changes a list or map. Only such templates pay for mutable copies.
    pub fn mutates(&self) -> bool {
        self.contains(
            |instruction| matches!(instruction, Instruction::CallMethod(name, _) if MUTATING_METHODS.contains(name)),
        )
    }

    pub fn contains(&self, is_wanted: impl Fn(&Instruction) -> bool) -> bool {
        let mut all = iter::once(&self.main).chain(self.blocks.values()).flat_map(numbered);
        all.any(|(_, instruction)| is_wanted(instruction))
    }

    /// Returns the instructions outside of conditional branches, macros and blocks, with their lines.
    pub fn unconditional_instructions(&self) -> impl Iterator<Item = (&Instruction<'a>, Option<usize>)> {
        let mut branch_end = 0;
        numbered(&self.main).filter_map(move |(position, instruction)| {
            if !matches!(instruction, Instruction::Iterate(_)) {
                branch_end = jump_target(&mut instruction.clone()).map_or(branch_end, |target| branch_end.max(*target));
            }
            (position >= branch_end).then(|| (instruction, self.main.get_line(position)))
        })
    }
}

fn shorten_ansible_names(code: &mut Instructions) {
    for position in 0..numbered(code).count() as u32 {
        if let Some(Instruction::ApplyFilter(name, ..) | Instruction::PerformTest(name, ..)) = code.get_mut(position) {
            *name = name.trim_start_matches("ansible.builtin.");
        }
    }
}

fn rewrite<'a>(
    old: &Instructions<'a>,
    replace: impl Fn(u32, &Instruction<'a>) -> Vec<Instruction<'a>>,
) -> Instructions<'a> {
    let mut new = Instructions::new(old.name(), old.source());
    let mut new_positions = Vec::new();
    let mut length = 0;
    for (position, instruction) in numbered(old) {
        new_positions.push(length);
        let line = old.get_line(position).unwrap_or(1) as u16;
        for replacement in replace(position, instruction) {
            length = new.add_with_line(replacement, line) + 1;
        }
    }
    new_positions.push(length);
    for position in 0..length {
        if let Some(target) = new.get_mut(position).and_then(jump_target) {
            *target = new_positions[*target as usize];
        }
    }
    new
}

/// Jumps in the result refer to positions in `old`. The filters are those of [`crate::python::operators`].
fn replace<'a>(instruction: Instruction<'a>, position: u32, old: &Instructions, mutates: bool) -> Vec<Instruction<'a>> {
    use Instruction::*;
    let skip_if_undefined = |count, access| vec![DupTop, IsUndefined, Not, JumpIfFalse(position + count), access];
    match instruction {
        Rem => vec![operator("%", 2)],
        StringConcat => vec![operator("~", 2)],
        Lt => vec![operator("<", 2)],
        Lte => vec![operator("<=", 2)],
        Gt => vec![operator(">", 2)],
        Gte => vec![operator(">=", 2)],
        Lookup(name) if missing::needs_definition(old, position, name) => vec![instruction, operator("mandatory", 1)],
        StoreLocal(_) if mutates => vec![operator("=", 1), instruction],
        SetAttr(_) if mutates => vec![Swap, operator("=", 1), Swap, instruction],
        // As in Ansible, `a.b.c | default(1)` works without `a`. Where possible, minijinja still performs the access,
        // because it records the name for error messages.
        GetAttr(_) => skip_if_undefined(1, instruction),
        LoadConst(_) if matches!(old.get(position + 1), Some(GetItem)) => skip_if_undefined(2, instruction),
        GetItem if !matches!(old.get(position - 1), Some(LoadConst(_))) => vec![operator("[]", 2)],
        _ => vec![instruction],
    }
}

pub fn operator(name: &str, operands: u16) -> Instruction<'_> {
    // `u8::MAX` bypasses minijinja's cache of filters, whose slots are already assigned.
    Instruction::ApplyFilter(name, Some(operands), u8::MAX)
}

fn jump_target<'a>(instruction: &'a mut Instruction) -> Option<&'a mut u32> {
    use Instruction::*;
    match instruction {
        Jump(target) | JumpIfFalse(target) | JumpIfFalseOrPop(target) | JumpIfTrueOrPop(target) => Some(target),
        Iterate(target) | BuildMacro(_, target, _) => Some(target),
        _ => None,
    }
}

fn numbered<'a, 'b>(code: &'b Instructions<'a>) -> impl Iterator<Item = (u32, &'b Instruction<'a>)> {
    (0..).map_while(|position| Some((position, code.get(position)?)))
}
