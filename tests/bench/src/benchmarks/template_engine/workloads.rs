//! The templates that the engine benchmark renders, and their data.

use serde_json::{Value, json};

/// The name of the first key, and of the file that a change affects.
pub const CHANGED_KEY: &str = "k0";

/// The path and the body of a write.
type Write = (String, String);

/// One line of the benchmark.
pub struct Workload {
    /// The labels of the small and the large size.
    pub labels: [&'static str; 2],
    pub(super) size: u64,
    /// Returns the write that creates the record with a number.
    pub(super) record: Option<fn(u64) -> Write>,
    pub(super) lictor: fn(u64) -> Setup,
    /// The same work for consul-template.
    pub peer: Option<fn(u64) -> Setup>,
    /// Returns the write that puts a number into the file [`CHANGED_KEY`]. If set, such writes are measured, instead of
    /// the first render.
    pub(super) change: Option<fn(&str) -> Write>,
}

/// The `template` blocks of a run, and what shows that they are rendered.
pub struct Setup {
    pub(super) templates: Vec<Value>,
    pub(super) is_confd: bool,
    pub(super) last_file: String,
    pub(super) last_text: String,
}

impl Setup {
    fn of_block(mut block: Value, last_text: String) -> Setup {
        block["destination"] = format!("out/{CHANGED_KEY}").into();
        Setup { templates: vec![block], is_confd: false, last_file: CHANGED_KEY.to_owned(), last_text }
    }

    /// A template whose output has the text `v` and the last number.
    fn of_text(contents: &str, size: u64) -> Setup {
        Setup::of_block(json!({"contents": contents}), format!("v{}", size.saturating_sub(1)))
    }

    /// Returns a setup that starts the same program, and does no work.
    pub(super) fn without_actions(self) -> Setup {
        match self.templates.first().filter(|block| block.get("renderer").is_some()) {
            Some(block) => Setup::of_block(block.clone(), String::new()),
            None => Setup { is_confd: self.is_confd, ..Setup::of_text("v0", 1) },
        }
    }
}

const fn first_render(
    labels: [&'static str; 2],
    record: Option<fn(u64) -> Write>,
    setup: fn(u64) -> Setup,
) -> Workload {
    Workload { labels, size: 10_000, record, lictor: setup, peer: Some(setup), change: None }
}

const fn key_change(labels: [&'static str; 2], lictor: fn(u64) -> Setup) -> Workload {
    let change: fn(&str) -> Write = |text| (format!("/v1/kv/b/{CHANGED_KEY}"), text.to_owned());
    Workload { labels, size: 1_000, record: Some(key), lictor, peer: Some(file_per_key), change: Some(change) }
}

const fn instance_change(labels: [&'static str; 2], lictor: fn(u64) -> Setup) -> Workload {
    let change: fn(&str) -> Write = |port| register(0, port);
    Workload { labels, size: 1_000, record: Some(instance), lictor, peer: Some(server_lines), change: Some(change) }
}

/// All lines, in the order in which they run.
pub const WORKLOADS: &[Workload] = &[
    first_render(["1 000 lines", "10 000 lines"], None, |size| {
        let line = |number| format!("listen meter-v{number} on the port {{{{ add 20000 {number} }}}} as usual\n");
        Setup::of_text(&String::from_iter((0..size).map(line)), size)
    }),
    first_render(["`key` for each of 1 000 keys", "`key` for each of 10 000 keys"], Some(key), |size| {
        Setup::of_text(&format!(r#"{{{{ range loop {size} }}}}{{{{ key (print "b/k" .) }}}} {{{{ end }}}}"#), size)
    }),
    first_render(["regular expressions over 1 000 keys", "regular expressions over 10 000 keys"], Some(key), |size| {
        let actions = r#"{{ if .Key | regexMatch "^k[0-9]+$" }}{{ .Value | regexReplaceAll "([a-z]+)([0-9]+)" "$1$2;" }}{{ end }}"#;
        Setup::of_text(&format!(r#"{{{{ range tree "b" }}}}{actions}{{{{ end }}}}"#), size)
    }),
    first_render(["nested ranges, 1 000 keys times 20", "nested ranges, 10 000 keys times 20"], Some(key), |size| {
        Setup::of_text(
            r#"{{ range $k := tree "b" }}{{ range $n := loop 20 }}{{ $k.Value }}:{{ $n }} {{ end }}{{ end }}"#,
            size,
        )
    }),
    first_render(["`tree` of 1 000 keys", "`tree` of 10 000 keys"], Some(key), |size| {
        Setup::of_text(r#"{{ range tree "b" }}{{ .Key }}={{ .Value }} {{ end }}"#, size)
    }),
    first_render(
        ["a loop after `sprig_set`, 1 000 keys", "a loop after `sprig_set`, 10 000 keys"],
        Some(key),
        |size| {
            let before = r#"{{ $all := tree "b" | explode }}{{ $_ := sprig_set $all "more" "x" }}"#;
            Setup::of_text(
                &format!("{before}{{{{ range $k, $_ := $all }}}}{{{{ sprig_get $all $k }}}} {{{{ end }}}}"),
                size,
            )
        },
    ),
    Workload {
        peer: None,
        ..first_render(
            ["confd's `lsdir` with `gets`, 1 000 keys", "confd's `lsdir` with `gets`, 10 000 keys"],
            Some(nested_key),
            |size| {
                let contents =
                    r#"{{ range lsdir "/b" }}{{ range gets (printf "/b/%s/*" .) }}{{ .Value }} {{ end }}{{ end }}"#;
                Setup { is_confd: true, ..Setup::of_text(contents, size) }
            },
        )
    },
    key_change(["one change in a `for_each` of 100 files", "one change in a `for_each` of 1 000 files"], |size| {
        let elements = format!("sprig_until {size}");
        let contents = r#"{{ key (print "b/k" .) }}"#;
        let block = json!({"for_each": elements, "contents": contents, "destination": "out/k{{ . }}"});
        Setup { templates: vec![block], ..file_per_key(size) }
    }),
    key_change(["one change in a group of 100 files", "one change in a group of 1 000 files"], |size| {
        let mut setup = file_per_key(size);
        setup.templates.iter_mut().for_each(|block| block["template_group"] = "all".into());
        setup
    }),
    instance_change(
        ["nginx-upstreams, a change of 100 instances", "nginx-upstreams, a change of 1 000 instances"],
        |size| renderer(json!({"renderer": "nginx-upstreams", "config": {"services": [{"name": "web"}]}}), size),
    ),
    instance_change(
        ["haproxy-backends, a change of 100 instances", "haproxy-backends, a change of 1 000 instances"],
        |size| renderer(json!({"renderer": "haproxy-backends", "config": {"services": [{"name": "web"}]}}), size),
    ),
    instance_change(["minijinja, a change of 100 instances", "minijinja, a change of 1 000 instances"], |size| {
        let contents = "{% for it in service('web') %}server {{ it.address }}:{{ it.port }};\n{% endfor %}";
        renderer(json!({"renderer": "minijinja", "contents": contents}), size)
    }),
];

fn key(number: u64) -> Write {
    (format!("/v1/kv/b/k{number}"), format!("v{number}"))
}

fn nested_key(number: u64) -> Write {
    (format!("/v1/kv/b/d{}/k{number}", number / 5), format!("v{number}"))
}

fn instance(number: u64) -> Write {
    register(number, &(20_000 + number).to_string())
}

fn register(number: u64, port: &str) -> Write {
    let node = format!("n{number}");
    let address = format!("10.0.{}.{}", number / 250, number % 250 + 1);
    let body =
        format!(r#"{{"Node": "{node}", "Address": "{address}", "Service": {{"Service": "web", "Port": {port}}}}}"#);
    ("/v1/catalog/register".to_owned(), body)
}

fn file_per_key(size: u64) -> Setup {
    let block = |number| json!({"contents": format!(r#"{{{{ key "b/k{number}" }}}}"#), "destination": format!("out/k{number}")});
    let last_file = format!("k{}", size.saturating_sub(1));
    Setup { templates: (0..size).map(block).collect(), last_file, ..Setup::of_text("", size) }
}

fn renderer(block: Value, size: u64) -> Setup {
    Setup::of_block(block, format!(":{}", 19_999 + size))
}

fn server_lines(size: u64) -> Setup {
    renderer(json!({"contents": "{{ range service \"web\" }}server {{ .Address }}:{{ .Port }};\n{{ end }}"}), size)
}
