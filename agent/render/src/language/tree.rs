//! The syntax tree of a parsed template.

use super::value::Text;

/// A part of the template's source, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// Where it begins.
    pub start: usize,
    /// Where it ends.
    pub end: usize,
    /// The place that messages name: its start, or that of the method that is called.
    pub mark: usize,
}

impl Span {
    /// From a place to another.
    pub fn new(start: usize, end: usize) -> Span {
        Span { start, end, mark: start }
    }
}

/// A piece of a template.
#[derive(Debug, PartialEq)]
pub enum Node {
    /// Text that is printed as it stands.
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
        /// What becomes its data.
        data: Option<Pipeline>,
        /// The action.
        at: Span,
    },
    /// `{{ break }}`.
    Break,
    /// `{{ continue }}`.
    Continue,
}

/// What follows when a value is there, and what when it is not.
#[derive(Debug, PartialEq)]
pub struct Branch {
    /// The value.
    pub test: Pipeline,
    /// Printed when it is there, or for each of its elements.
    pub then: Vec<Node>,
    /// Printed when it is not: what `else` says.
    pub otherwise: Vec<Node>,
}

/// Commands of which each is given the value of the one before.
#[derive(Debug, PartialEq)]
pub struct Pipeline {
    /// The variables that take its value.
    pub variables: Vec<String>,
    /// Whether they exist already: `=` in place of `:=`.
    pub assigns: bool,
    /// The commands.
    pub commands: Vec<Command>,
    /// All of it.
    pub at: Span,
}

/// A value, or a function or method with its arguments.
#[derive(Debug, PartialEq)]
pub struct Command {
    /// At least one.
    pub operands: Vec<Operand>,
}

/// An operand and where it stands.
#[derive(Debug, PartialEq)]
pub struct Operand {
    /// What it is.
    pub kind: Kind,
    /// Where it stands.
    pub at: Span,
}

/// What may stand in a command.
#[derive(Debug, PartialEq)]
pub enum Kind {
    /// `.`
    Dot,
    /// `nil`
    Nil,
    /// `true` or `false`.
    Bool(bool),
    /// A text in quotes.
    Text(Text),
    /// A whole number, or a character.
    Int(i64),
    /// A whole number above those that have a sign.
    Uint(u64),
    /// A number with a fraction or an exponent.
    Float(f64),
    /// `.Name.Name`
    Field(Vec<String>),
    /// `$name.Name`, without its sign.
    Variable(String, Vec<String>),
    /// `(…).Name` or `function.Name`
    Chain(Box<Operand>, Vec<String>),
    /// The name of a function.
    Function(String),
    /// `(…)`
    Pipeline(Box<Pipeline>),
}

impl Operand {
    /// Whether it gives the same in every run, so that nothing can be handed to it.
    pub fn is_constant(&self) -> bool {
        match self.kind {
            Kind::Dot | Kind::Nil | Kind::Bool(_) | Kind::Text(_) | Kind::Int(_) | Kind::Uint(_) | Kind::Float(_) => {
                true
            }
            Kind::Field(_) | Kind::Variable(..) | Kind::Chain(..) | Kind::Function(_) | Kind::Pipeline(_) => false,
        }
    }
}
