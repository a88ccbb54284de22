//! The syntax tree of a parsed template.

use super::value::{Key, Text};

/// A byte range in the template's source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The start offset.
    pub start: usize,
    /// The end offset.
    pub end: usize,
    /// The offset to show in error messages. This is usually `start`. For a chain such as `scratch.Get`, it is the
    /// position of the called method or field.
    pub error_offset: usize,
}

impl Span {
    /// Creates a span from `start` to `end`.
    pub fn new(start: usize, end: usize) -> Span {
        Span { start, end, error_offset: start }
    }
}

/// A node of the syntax tree.
#[derive(Debug, PartialEq)]
pub enum Node {
    /// Literal text.
    Text(Span),
    /// `{{ pipeline }}`: printed, unless it sets a variable.
    Action(Pipeline),
    /// `{{ if }}`.
    If(Branch),
    /// `{{ with }}`.
    With(Branch),
    /// `{{ range }}`.
    Range(Branch),
    /// `{{ template "name" data }}`.
    Call {
        /// The template's name.
        name: String,
        /// The data passed to the template.
        data: Option<Box<Pipeline>>,
        /// The span of the action.
        at: Span,
    },
    /// `{{ break }}`.
    Break,
    /// `{{ continue }}`.
    Continue,
}

/// The conditions and bodies of an `if`, `with` or `range`.
#[derive(Debug, PartialEq)]
pub struct Branch {
    /// The first condition, and then one for each `else if` or `else with`.
    pub arms: Vec<Arm>,
    /// The `else` body.
    pub otherwise: Vec<Node>,
}

/// A condition and its body.
#[derive(Debug, PartialEq)]
pub struct Arm {
    /// The condition, or the value to iterate over.
    pub test: Pipeline,
    /// The body that runs if the value is true, or for each element.
    pub then: Vec<Node>,
}

/// The name of a field or a method.
#[derive(Debug, PartialEq)]
pub struct FieldName {
    /// The name.
    pub name: String,
    /// The name as the key of a map.
    pub key: Key,
}

/// A sequence of commands, each of which receives the previous one's result.
#[derive(Debug, PartialEq)]
pub struct Pipeline {
    /// The variables that receive the result.
    pub variables: Box<[String]>,
    /// Whether the variables already exist: `=` instead of `:=`.
    pub assigns: bool,
    /// The commands.
    pub commands: Box<[Command]>,
    /// The span of the whole pipeline.
    pub at: Span,
}

/// A value, or a function or method with its arguments.
#[derive(Debug, PartialEq)]
pub struct Command {
    /// The operands; at least one.
    pub operands: Box<[Operand]>,
}

/// An operand and its position.
#[derive(Debug, PartialEq)]
pub struct Operand {
    /// The kind of operand.
    pub kind: OperandKind,
    /// The position in the source.
    pub at: Span,
}

/// The kinds of operand in a command.
#[derive(Debug, PartialEq)]
pub enum OperandKind {
    /// `.`
    Dot,
    /// `nil`
    Nil,
    /// `true` or `false`.
    Bool(bool),
    /// A quoted string.
    Text(Text),
    /// An integer or a character constant.
    Int(i64),
    /// An integer too large for `i64`.
    Uint(u64),
    /// A number with a fraction or an exponent.
    Float(f64),
    /// `.Name.Name`
    Field(Vec<FieldName>),
    /// `$name.Name`, without the `$`.
    Variable(String, Vec<FieldName>),
    /// `(…).Name` or `function.Name`
    Chain(Box<Operand>, Vec<FieldName>),
    /// The name of a function.
    Function(String),
    /// `(…)`
    Pipeline(Box<Pipeline>),
}

impl Operand {
    /// Whether the operand is a literal or `.`. Such an operand cannot receive a piped value.
    pub(crate) fn is_constant(&self) -> bool {
        match self.kind {
            OperandKind::Dot
            | OperandKind::Nil
            | OperandKind::Bool(_)
            | OperandKind::Text(_)
            | OperandKind::Int(_)
            | OperandKind::Uint(_)
            | OperandKind::Float(_) => true,
            OperandKind::Field(_)
            | OperandKind::Variable(..)
            | OperandKind::Chain(..)
            | OperandKind::Function(_)
            | OperandKind::Pipeline(_) => false,
        }
    }
}
