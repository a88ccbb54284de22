//! A compiled template. minijinja has no hooks for operators, assignments or attributes of undefined values, so this
//! module replaces those instructions before they run.

use std::collections::BTreeMap;
use std::iter;

use minijinja::machinery::{self, CodeGenerator, Instruction, Instructions};
use minijinja::{AutoEscape, Environment, Value};

use crate::error::Result;
use crate::filters::missing;
use crate::python::containers::MUTATING_METHODS;
use crate::source::Source;

const NAME: &str = "template";

pub struct Program<'a> {
    main: Instructions<'a>,
    blocks: BTreeMap<&'a str, Instructions<'a>>,
}

impl<'a> Program<'a> {
    pub fn compile(source: &'a Source) -> Result<Program<'a>> {
        let mut generator = CodeGenerator::new(NAME, &source.body);
        generator.compile_stmt(&machinery::parse(&source.body, NAME, source.syntax.clone())?);
        let (mut main, mut blocks) = generator.finish();
        iter::once(&mut main).chain(blocks.values_mut()).for_each(shorten_ansible_names);
        Ok(Program { main, blocks })
    }

    pub fn run(self, environment: &Environment<'a>, variables: Value) -> Result<String> {
        let mutates = self.mutates();
        let main = rewrite(self.main, mutates);
        let blocks = self.blocks.into_iter().map(|(name, block)| (name, rewrite(block, mutates))).collect();
        let mut text = String::new();
        let mut output = machinery::make_string_output(&mut text);
        machinery::eval(environment, &main, variables, &blocks, &mut output, AutoEscape::None)?;
        Ok(text)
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

fn rewrite(old: Instructions, mutates: bool) -> Instructions {
    let mut new = Instructions::new(old.name(), old.source());
    let (mut new_positions, mut length) = (Vec::new(), 0);
    for (position, instruction) in numbered(&old) {
        new_positions.push(length);
        let line = old.get_line(position).unwrap_or(1) as u16;
        for replacement in replace(instruction.clone(), position, &old, mutates) {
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
    // `u8::MAX` bypasses minijinja's cache of filters, whose slots are already assigned.
    let operator = |name, operands| ApplyFilter(name, Some(operands), u8::MAX);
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
