//! Compares the work of templates at two sizes. Work is counted, so that the result does not depend on the machine.

use std::cell::Cell;

use crate::*;

thread_local! {
    /// Comparisons of strings, and visits of keys and values.
    pub static STEPS: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Copy, Debug)]
pub struct Work {
    steps: u64,
    allocated_bytes: u64,
}

impl Work {
    pub fn of<T>(run: impl FnOnce() -> T) -> (Work, T) {
        let before = STEPS.get();
        let mut result = None;
        let allocated_bytes = allocation_counter::measure(|| result = Some(run())).bytes_total;
        (Work { steps: STEPS.get() - before, allocated_bytes }, result.unwrap())
    }

    /// Whether this is the work for 10 times the input of `small`, allowing for sorting and for buffers that double.
    pub fn follows(self, small: Work) -> bool {
        self.steps <= 25 * (small.steps + 1) && self.allocated_bytes <= 25 * (small.allocated_bytes + 1)
    }
}

fn work_of(source: &str, dialect: Dialect, size: usize) -> Work {
    let key = |number: usize| (format!("/sites/{number}/port"), "80".into());
    let keys = Keys::from_iter((0..size).map(key));
    let source = source.replace("SIZE", &size.to_string());
    let options = RenderOptions::default();
    let (work, printed) = Work::of(|| {
        let template = Template::parse("t", source, &Delimiters::default(), &dialect).unwrap();
        match dialect {
            Dialect::Confd => render_confd_template(&template, &keys, &NullHost, &options).unwrap(),
            Dialect::ConsulTemplate => render(&template, None, &[].into(), &NullHost, &options).unwrap().printed,
        }
    });
    assert!(!printed.is_empty());
    work
}

#[test]
fn the_work_of_the_parser_follows_the_number_of_lines() {
    for line in [
        "port {{ add 20000 -0x1F }} {{ 2.5e3 }}\n",
        "{{/* a comment */}} {{- 'a' }} {{ `raw` | printf \"%s\" -}} ",
        "{{ if false }}{{ else if $x := 1 }}{{ range $i, $e := loop 1 }}{{ $x }}{{ end }}{{ end }}",
    ] {
        let [small, large] = [100, 1000].map(|lines| work_of(&line.repeat(lines), Dialect::ConsulTemplate, 0));
        assert!(large.follows(small), "{line}: {small:?}, and then {large:?}");
    }
}

#[test]
fn the_work_of_a_loop_follows_the_number_of_its_rounds() {
    let maps = r#"{{ $all := print "[" (sprig_repeat SIZE "{},") "{}]" | parseJSON }}{{ $m := sprig_dict }}"#;
    for (dialect, source) in [
        (Dialect::ConsulTemplate, r#"{{ $_ := sprig_set $m "a" 1 }}{{ range $all }}{{ sprig_kindOf $all }}{{ end }}"#),
        (Dialect::ConsulTemplate, r#"{{ range $i, $e := $all }}{{ sprig_set $m (print $i) $e | len }}{{ end }}"#),
        (
            Dialect::ConsulTemplate,
            r#"{{ range $i, $e := $all }}{{ sprig_dict (print $i) 1 | mergeMap $m | len }}{{ end }}"#,
        ),
        (Dialect::ConsulTemplate, r#"{{ range $i, $e := $all }}{{ scratch.MapSet "m" (print $i) $e }}.{{ end }}"#),
        (Dialect::Confd, r#"{{ range lsdir "/sites" }}{{ gets (print "/sites/" . "/*") }}{{ end }}"#),
        (
            Dialect::Confd,
            r#"{{ range ls "/sites" }}{{ ls (print "/sites/" .) }}{{ getvs (print "/sites/" . "/p*") }}{{ end }}"#,
        ),
    ] {
        let source = if dialect == Dialect::Confd { source.to_owned() } else { format!("{maps}{source}") };
        let [small, large] = [100, 1000].map(|size| work_of(&source, dialect, size));
        assert!(large.follows(small), "{source}: {small:?}, and then {large:?}");
    }
}

#[test]
fn a_pattern_in_a_loop_is_compiled_once() {
    let source = r#"{{ range loop SIZE }}{{ regexMatch `^\w+-(\d+)$` "web-1" }}{{ end }}"#;
    let [once, often] = [1, 100].map(|size| work_of(source, Dialect::ConsulTemplate, size).allocated_bytes);
    assert!(often < 3 * once, "{once} bytes, and then {often}");
}
