//! Loads the cases in `tests/cases/template`, and runs those for consul-template's functions.

pub mod work;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_compat::go::encode_query;

use super::*;

/// A template and its expected output or error.
pub struct TemplateTestCase {
    pub template: String,
    pub expected: Result<String, String>,
}

/// Parses a case file: blocks of lines that start with `<` (template), `>` (output) or `!` (error).
pub fn parse_cases(text: &str) -> Vec<TemplateTestCase> {
    let mut cases = Vec::new();
    for block in text.split("\n\n") {
        let lines = |sign: &str| {
            let lines: Vec<&str> = block.lines().filter_map(|line| line.strip_prefix(sign)).collect();
            (!lines.is_empty())
                .then(|| lines.iter().map(|line| line.strip_prefix(' ').unwrap_or(line)).collect::<Vec<_>>().join("\n"))
        };
        let Some(template) = lines("<") else { continue };
        let expected = match (lines(">"), lines("!")) {
            (Some(printed), None) => Ok(printed),
            (None, Some(error)) => Err(error),
            _ => panic!("a case needs lines with either > or !: {block}"),
        };
        cases.push(TemplateTestCase { template, expected });
    }
    assert!(!cases.is_empty(), "there is no case");
    cases
}

const FUNCTION_CASES: &str = include_str!("../../../tests/cases/template/functions.txt");
const OWN_CASES: &str = include_str!("../../../tests/cases/template/own.txt");
const CONFD_CASES: &str = include_str!("../../../tests/cases/template/confd.txt");
const RECORDED_CASES: &str = include_str!("../../../tests/cases/template/recorded.jsonl");
const DIFFERENCES: &str = include_str!("../../../docs/consul/differences.md");
const RECORDED_RESPONSES_JSON: &str = include_str!("../../../tests/cases/template/answers.json");

/// A template with the output of consul-template, or `None` if that fails.
#[derive(serde::Deserialize)]
pub struct RecordedCase {
    pub template: String,
    output: Option<String>,
    /// The name of a deliberate difference in the manual, and lictor's output.
    #[serde(default)]
    difference: Option<(String, Option<String>)>,
}

pub fn recorded_cases() -> Vec<RecordedCase> {
    RECORDED_CASES.lines().map(|line| serde_json::from_str(line).expect(line)).collect()
}

/// The options with which a missing value is printed, as it is in consul-template and confd.
fn lenient_options() -> RenderOptions {
    RenderOptions { error_on_missing_key: Some(false), ..RenderOptions::default() }
}

/// Recorded responses from a real Consul, by path and query.
struct RecordedResponses(BTreeMap<String, (u16, serde_json::Value)>);

impl RecordedResponses {
    fn read() -> RecordedResponses {
        RecordedResponses(serde_json::from_str(RECORDED_RESPONSES_JSON).expect("answers.json is JSON"))
    }

    fn dependency_value(&self, dependency: &Dependency) -> Value {
        let asked = api_query::api_query_for(dependency, "n1").expect("no case reads a file");
        let query = encode_query(&asked.query);
        let target = format!("{}{}{query}", asked.path, if query.is_empty() { "" } else { "?" });
        let (status, body) = self.0.get(&target).unwrap_or_else(|| panic!("answers.json lacks {target}"));
        let body = match body {
            serde_json::Value::String(text) => text.clone(),
            json => json.to_string(),
        };
        api_query::response_to_value(dependency, *status, body.as_bytes()).expect("Consul's answer can be read")
    }
}

pub struct FakeHost;

impl RenderHost for FakeHost {
    fn variable(&self, name: &str) -> Option<String> {
        match name {
            "CASE" => Some("value".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        }
    }

    fn name(&self) -> String {
        "n1".to_owned()
    }

    fn now_ms(&self) -> i64 {
        0
    }

    fn plugin(&self, program: &str, arguments: &[String]) -> Result<Vec<u8>, String> {
        assert_eq!(program, "echo");
        Ok(format!("{}\n", arguments.join(" ")).into_bytes())
    }

    fn addresses(&self, expression: &str) -> Result<String, String> {
        Ok(match expression {
            "GetPrivateIP"
            | "GetAllInterfaces | include \"name\" \"^eth0\\\\.1$\" | include \"type\" \"IPv4\" | limit 1 | attr \"address\"" => {
                "10.1.1.1".to_owned()
            }
            other if other.contains("IPv6") => "fd00::1".to_owned(),
            _ => String::new(),
        })
    }

    fn resolve(&self, name: &str) -> Vec<String> {
        if name == "host" { vec!["10.0.0.1".to_owned(), "fd00::1".to_owned()] } else { Vec::new() }
    }

    fn resolve_service(&self, name: &str) -> Vec<(String, [u16; 3])> {
        if name == "_mail._tcp.example.com" { vec![("mx.example.com.".to_owned(), [25, 1, 10])] } else { Vec::new() }
    }

    fn file_exists(&self, path: &str) -> bool {
        path == "/etc/hosts"
    }

    fn print(&self, _: &[u8]) {}
}

/// Renders a template repeatedly until no dependency is missing.
fn render_until_complete(source: &str, answers: &RecordedResponses) -> Result<String, String> {
    let template = Template::parse("", source, &Delimiters::default(), &Dialect::ConsulTemplate)
        .map_err(|error| error.to_string())?;
    let mut facts = DependencyValues::new();
    for _ in 0..10 {
        let rendering = render(&template, None, &facts, &FakeHost, &lenient_options());
        let rendering = rendering.map_err(|(error, _)| error.to_string())?;
        if rendering.missing.is_empty() {
            return Ok(String::from_utf8_lossy(&rendering.printed).into_owned());
        }
        for dependency in rendering.missing {
            let fact = answers.dependency_value(&dependency);
            facts.insert(Arc::new(dependency), fact);
        }
    }
    panic!("{source} never has all that it reads")
}

#[test]
fn function_results_match_consul_template() {
    let answers = RecordedResponses::read();
    let mut wrong = Vec::new();
    for case in [FUNCTION_CASES, OWN_CASES].into_iter().flat_map(parse_cases) {
        let got = render_until_complete(&case.template, &answers);
        if got != case.expected {
            wrong.push(format!("{}\n  expected {:?}\n       got {got:?}", case.template, case.expected));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_function_gives_the_recorded_output_or_differs_as_the_manual_says() {
    let answers = RecordedResponses::read();
    let mut wrong = Vec::new();
    for RecordedCase { template, output, difference } in recorded_cases() {
        if let Some((name, own)) = &difference {
            assert!(DIFFERENCES.contains(&format!("| {name}")) && *own != output, "{template}: {name}");
        }
        let expected = difference.map_or(output, |(_, own)| own);
        let got = render_until_complete(&template, &answers).ok();
        if got != expected {
            wrong.push(serde_json::json!({"template": template, "expected": expected, "got": got}).to_string());
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn printing_a_missing_value_fails_unless_the_template_allows_it() {
    let key = Arc::new(Dependency::parse_key("db").unwrap());
    let run = |action: &str, facts: &DependencyValues, options: &RenderOptions| {
        let source = format!("{{{{ $db := key `db` | parseJSON }}}}{{{{ {action} }}}}");
        let template = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate).unwrap();
        render(&template, None, facts, &FakeHost, options).map(|done| done.printed).map_err(|(error, _)| error.0)
    };
    let facts = DependencyValues::from([(key, Value::from(r#"{"user": "u"}"#))]);
    for action in [
        "$db.password",
        "index $db `password`",
        "printf `%s` $db.password",
        "$db.password | urlquery",
        "print `a` $db.password | trimSpace",
        "$v := sprig_toString $db.password }}{{ $v",
        "printf `%s` $db.password | base64Encode",
        "define `x` }}{{ . }}{{ end }}{{ executeTemplate `x`",
    ] {
        assert!(run(action, &facts, &RenderOptions::default()).unwrap_err().contains("error_on_missing_key = false"));
        assert!(run(action, &facts, &lenient_options()).is_ok());
        assert!(run(action, &DependencyValues::new(), &RenderOptions::default()).is_ok(), "the key may still arrive");
    }
    for action in [
        "or $db.password `none`",
        "$db.password | sprig_default `none`",
        "if not $db.password }}none{{ end",
        "define `x` }}{{ . }}{{ end }}{{ executeTemplate `x` | replaceAll `<no value>` `none`",
    ] {
        assert_eq!(run(action, &facts, &RenderOptions::default()).unwrap(), b"none");
    }
}

#[test]
fn template_errors_are_ignored_until_all_keys_are_available() {
    let template = Template::parse(
        "",
        "{{ index (key \"a\" | split \",\") 1 }}",
        &Delimiters::default(),
        &Dialect::ConsulTemplate,
    );
    let template = template.expect("it can be read");
    let key = Arc::new(Dependency::parse_key("a").expect("it is a key"));
    let missing = |facts: &DependencyValues| {
        let rendering = render(&template, None, facts, &FakeHost, &RenderOptions::default());
        rendering.map(|rendering| rendering.missing.len()).map_err(|(error, used)| (error.to_string(), used.len()))
    };
    assert_eq!(missing(&DependencyValues::new()), Ok(1), "nothing is known");
    assert_eq!(missing(&DependencyValues::from([(key.clone(), Value::Nil)])), Ok(1), "there is no such key");
    let (error, used) =
        missing(&DependencyValues::from([(key.clone(), Value::from("x"))])).expect_err("it has one part");
    assert_eq!(
        error,
        "template: :1:3: executing \"\" at <index (key \"a\" | split \",\") 1>: error calling index: index out of range: 1"
    );
    assert_eq!(used, 1, "a change of the key can mend it");
    assert_eq!(missing(&DependencyValues::from([(key, Value::from("x,y"))])), Ok(0));
}

#[test]
fn calling_a_denied_template_function_fails() {
    let template = Template::parse("", "{{ env \"CASE\" }}", &Delimiters::default(), &Dialect::ConsulTemplate)
        .expect("it can be read");
    let options = RenderOptions { denied: vec!["e*v".to_owned()], ..RenderOptions::default() };
    let denied = render(&template, None, &DependencyValues::new(), &FakeHost, &options);
    let error = denied.expect_err("env is denied").0.to_string();
    assert!(error.ends_with("error calling env: function is disabled"), "{error}");
}

#[test]
fn confd_templates_render_as_they_do_in_confd() {
    let keys = [
        ("/nginx/domain", "example.com"),
        ("/nginx/workers", "2"),
        ("/app/upstream/app1", "10.0.1.100:80"),
        ("/app/upstream/app2", "10.0.1.101:80"),
        ("/app/x", "1"),
        ("/app/long", "2"),
        ("/json", r#"{"name":"es","port":9200,"list":["a","b"]}"#),
        ("/list", r#"["a", 1]"#),
        ("/deep/a/b", "1"),
        ("/deep/c", "2"),
        ("/deep/d/e/f", "3"),
    ];
    let keys: Keys = keys.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    let run = |source: &str| {
        let template = Template::parse("t", source, &Delimiters::default(), &Dialect::Confd)?;
        render_confd_template(&template, &keys, &FakeHost, &lenient_options())
            .map(|text| String::from_utf8_lossy(&text).into_owned())
    };
    let mut wrong = Vec::new();
    for case in parse_cases(CONFD_CASES) {
        let got = run(&case.template).map_err(|error| error.to_string());
        if got != case.expected {
            wrong.push(format!("{}\n  expected {:?}\n       got {got:?}", case.template, case.expected));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn an_excessively_nested_value_is_rejected() {
    let answers = RecordedResponses::read();
    for source in [
        "{{ $l := sprig_list }}{{ range loop 300000 }}{{ $l = sprig_list $l }}{{ end }}",
        "{{ range loop 300000 }}{{ scratch.MapSet \"m\" \"k\" (scratch.Get \"m\") }}{{ end }}",
    ] {
        let refused = render_until_complete(source, &answers).expect_err("it never ends");
        assert!(refused.contains("the value is nested more than 500 levels deep"), "{refused}");
    }
}

pub fn render_without_dependencies(source: &str) -> Vec<u8> {
    let template = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate).unwrap();
    let rendered = render(&template, None, &DependencyValues::new(), &NullHost, &RenderOptions::default());
    rendered.map_err(|(error, _)| error.to_string()).unwrap().printed
}

#[test]
fn rendering_fails_if_it_exceeds_the_memory_limit() {
    let run = |source: &str| {
        let template = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate).unwrap();
        let render = || render(&template, None, &DependencyValues::new(), &NullHost, &RenderOptions::default());
        language::memory::with_memory_limit(Some(1 << 20), render)
            .map(|done| done.printed)
            .map_err(|(error, _)| error.to_string())
    };
    let text = r#"{{ $t := sprig_repeat 100000 "x" }}"#;
    for source in [
        r#"{{ range loop 6 }}{{ $t = print $t $t }}{{ end }}"#,
        r#"{{ range $i := loop 50 }}{{ scratch.Set (print $i) (print $t $i) }}{{ end }}"#,
        r#"{{ $m := sprig_dict }}{{ range $i := loop 50 }}{{ $_ := sprig_set $m (print $i) (print $t) }}{{ end }}"#,
        r#"{{ range $i := loop 50000 }}{{ scratch.MapSet "m" (print $i) 1 }}{{ end }}"#,
        r#"{{ $l := sprig_list 1 }}{{ range loop 20 }}{{ $l = sprig_list $l $l }}{{ end }}{{ $l | toJSON | len }}"#,
        r#"{{ split "" $t | len }}"#,
        r#"{{ sprig_splitList "" $t | len }}"#,
        r#"{{ sprig_until 100 | sprig_join $t | len }}"#,
        r#"{{ sprig_until 1000000 | len }}"#,
        r#"{{ regexReplaceAll ".+" (sprig_repeat 20 "$0") $t | len }}"#,
        r#"{{ print "[" (sprig_repeat 90000 "0,") "0]" | parseJSON | len }}"#,
        r#"{{ define "r" }}{{ . }}{{ executeTemplate "r" . }}{{ end }}{{ template "r" $t }}"#,
    ] {
        let error = run(&format!("{text}{source}")).map(|printed| printed.len()).expect_err(source);
        assert!(error.ends_with("bytes, which is the limit") || error.contains("bytes of memory"), "{source}: {error}");
    }
    // This loop allocates far more than the memory limit in total. It succeeds because freed values do not count toward
    // the limit.
    let appends = r#"{{ range $i := loop 1000 }}{{ $t = print $t $i }}{{ end }}{{ len $t }}"#;
    assert_eq!(run(&format!("{text}{appends}")), Ok(b"102890".to_vec()));
}

#[test]
fn an_error_without_values_keeps_its_position_function_and_kind() {
    let key = Arc::new(Dependency::parse_key("a").expect("it is a key"));
    let facts = DependencyValues::from([(key, Value::from("tulip-42"))]);
    let options = RenderOptions { hides_values: true, ..RenderOptions::default() };
    for (action, expected) in [
        ("parseInt .", "t:1:21: error calling parseInt: invalid syntax ("),
        ("parseJSON .", "error calling parseJSON: invalid character"),
        ("base64Decode .", "error calling base64Decode: illegal base64 data"),
        ("add . 1", "error calling add: an operand is not a number"),
        ("regexMatch (print . `(`) ``", "invalid regular expression"),
        ("divide 0 1", "error calling divide: runtime error: integer divide by zero"),
        ("executeTemplate .", "the template is not defined"),
        ("sprig_fail .", "error calling sprig_fail: the details are hidden"),
        ("sprig_fail `set a port`", "error calling sprig_fail: set a port"),
        ("mustEnv .", "a required environment variable is empty"),
        ("mustEnv `PORT`", "required environment variable PORT is empty"),
    ] {
        let source = format!("{{{{ with key `a` }}}}{{{{ {action} }}}}{{{{ end }}}}");
        let template = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate).expect(action);
        let error = render(&template, None, &facts, &FakeHost, &options).expect_err(action).0.to_string();
        assert!(error.contains(expected) && !error.contains("tulip"), "{error}");
    }
}
