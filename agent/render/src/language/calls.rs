//! Finds the calls of a function in a syntax tree. The search can safely recurse, because the parser limits the tree's
//! depth.

use super::tree::{Command, Node, Operand, OperandKind, Pipeline};

pub(super) struct FunctionCallFinder<'a> {
    pub function: &'a str,
    /// The argument of each call found. An entry is `None` unless the call's only argument is a string literal.
    pub arguments: Vec<Option<String>>,
}

impl FunctionCallFinder<'_> {
    pub fn visit_nodes(&mut self, nodes: &[Node]) {
        for node in nodes {
            match node {
                Node::Action(pipeline) => self.visit_pipeline(pipeline),
                Node::Call { data: Some(pipeline), .. } => self.visit_pipeline(pipeline),
                Node::If(branch) | Node::With(branch) | Node::Range(branch) => {
                    for arm in &branch.arms {
                        self.visit_pipeline(&arm.test);
                        self.visit_nodes(&arm.then);
                    }
                    self.visit_nodes(&branch.otherwise);
                }
                Node::Text(_) | Node::Call { data: None, .. } | Node::Break | Node::Continue => {}
            }
        }
    }

    fn visit_pipeline(&mut self, pipeline: &Pipeline) {
        for (position, Command { operands }) in pipeline.commands.iter().enumerate() {
            match &operands[..] {
                // Match only the first command of a pipeline, because a later command gets the previous command's
                // result as an extra argument.
                [Operand { kind: OperandKind::Function(name), .. }, Operand { kind: OperandKind::Text(text), .. }]
                    if name == self.function && position == 0 =>
                {
                    self.arguments.push(Some(text.chars().into_owned()));
                }
                operands => operands.iter().for_each(|operand| self.visit_operand(operand)),
            }
        }
    }

    fn visit_operand(&mut self, operand: &Operand) {
        match &operand.kind {
            OperandKind::Function(name) if name == self.function => self.arguments.push(None),
            OperandKind::Chain(receiver, _) => self.visit_operand(receiver),
            OperandKind::Pipeline(pipeline) => self.visit_pipeline(pipeline),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Delimiters, Dialect, Template};

    #[test]
    fn function_calls_are_found_in_all_actions_but_not_in_text_or_comments() {
        for (source, expected) in [
            (r#"key "a" {{/* key "a" */}} {{ "key" }}"#, vec![]),
            (r#"{{ key "a" | toJSON }}{{ print (key `b`) }}"#, vec![Some("a"), Some("b")]),
            (r#"{{ if true }}{{ else }}{{ with $x := key "a" }}{{ end }}{{ end }}"#, vec![Some("a")]),
            (r#"{{ define "t" }}{{ template "u" (key "a").Field }}{{ end }}"#, vec![Some("a")]),
            (r#"{{ "a" | key }}{{ key (print "a") }}{{ print key }}{{ "a" | key "b" }}"#, vec![None; 4]),
        ] {
            let template = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate).unwrap();
            let found = template.literal_arguments_of("key");
            assert_eq!(found.iter().map(Option::as_deref).collect::<Vec<_>>(), expected, "{source}");
        }
    }
}
