//! Compares template output with Go's, as recorded in `tests/cases/template/language.txt`.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::tests::parse_cases;

const CASES: &str = include_str!("../../../../tests/cases/template/language.txt");

/// The template functions that were available when Go produced the expected outputs in `CASES`.
struct TestFunctions;

impl Functions for TestFunctions {
    fn knows(&self, name: &str) -> bool {
        ["list", "texts", "dict", "twice", "fails"].contains(&name)
    }

    fn call(&mut self, name: &str, values: &[Value]) -> Result<Value, FunctionError> {
        match (name, values) {
            ("list" | "texts", values) => Ok(Value::list(values.iter().cloned())),
            ("dict", values) => {
                let pairs = values.chunks(2).filter_map(|pair| match pair {
                    [Value::Text(key), value] => Some((Key::Text(key.clone()), value.clone())),
                    _ => None,
                });
                Ok(Value::map(pairs.collect::<BTreeMap<_, _>>()))
            }
            ("twice", [Value::Text(text)]) => Ok(Value::from(text.bytes().repeat(2))),
            ("twice", values) => {
                Err(FunctionError::Call(format!("wrong number of args for twice: want 1 got {}", values.len())))
            }
            _ => Err("no luck".into()),
        }
    }
}

fn run(source: &str) -> Result<String, String> {
    let template =
        Template::parse("t", source, &Delimiters::default(), &TestFunctions).map_err(|error| error.to_string())?;
    let printed =
        template.run(&Value::Absent, MissingKeyPolicy::Zero, &mut TestFunctions).map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&printed).into_owned())
}

#[test]
fn template_output_matches_go() {
    let mut wrong = Vec::new();
    for case in parse_cases(CASES) {
        let got = run(&case.template);
        if got != case.expected {
            wrong.push(format!("{}\n  expected {:?}\n       got {got:?}", case.template, case.expected));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn ranging_over_an_integer_starts_at_zero() {
    assert_eq!(run("{{ range 3 }}{{ . }}{{ end }}"), Ok("012".to_owned()), "as since Go 1.22");
}

#[test]
fn a_chain_of_else_if_does_not_count_as_nested() {
    for keyword in ["if", "with"] {
        let arms = String::from_iter((1..1000).map(|n| format!("{{{{ else {keyword} eq $n {n} }}}}arm {n}")));
        let chain =
            |n| run(&format!("{{{{ $n := {n} }}}}{{{{ {keyword} false }}}}{arms}{{{{ else }}}}none{{{{ end }}}}"));
        assert_eq!([chain(999).unwrap(), chain(1000).unwrap()], ["arm 999", "none"]);
    }
}

#[test]
fn template_recursion_and_nesting_and_result_size_are_limited() {
    let deep = run("{{ define \"a\" }}{{ template \"a\" }}{{ end }}{{ template \"a\" }}").expect_err("it calls itself");
    assert!(deep.contains("exceeded maximum template depth (250)"), "{deep}");
    let endless = run("{{ $x := \"ab\" }}{{ range 100 }}{{ $x = twice $x }}{{ end }}").expect_err("it doubles a text");
    assert!(endless.contains("the result has more than 67108864 bytes"), "{endless}");
    let nested = run(&"{{ if true }}".repeat(200)).expect_err("it is too deep");
    assert!(nested.contains("nested more than 100 levels deep"), "{nested}");
    let brackets = run(&format!("{{{{ {}1{} }}}}", "(".repeat(200), ")".repeat(200))).expect_err("it is too deep");
    assert!(brackets.contains("nested more than 100 levels deep"), "{brackets}");
}

proptest! {
    #[test]
    fn arbitrary_templates_do_not_panic(source in "(\\{\\{-? ?|-?\\}\\}|if |range |end|else|define \"a\"|template \"a\"|\\$x|:=|\\(|\\)|\\.a|\"b\"|1|\\||printf| |x|é|'|\\\\|`|/\\*|\\*/){0,24}") {
        let _ = run(&source);
    }

    #[test]
    fn arbitrary_printf_formats_do_not_panic(format in "(%[-+# 0]{0,2}[0-9]{0,6}(\\.[0-9]{0,6})?(\\[[0-9]{1,2}\\])?[*vdsqxXUcbOfegtT%é]|a|%){0,3}") {
        let values = [Value::Int(i64::MIN), Value::Float(-0.1), Value::from("é"), Value::string_list(["a", "b"]), Value::Nil];
        for first in 0..values.len() {
            let _ = printf(format.as_bytes(), &values[first..]);
        }
    }
}
