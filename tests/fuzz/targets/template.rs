//! Fuzzes consul-template and confd templates. Each input must be rendered or rejected with a message. The text after
//! the first empty line is the value of a key that the template can read, and is also parsed as YAML.
#![no_main]

use std::sync::Arc;

use agent_render::data_formats::yaml;
use agent_render::{
    Delimiters, Dependency, DependencyValues, Dialect, Keys, NullHost, RenderOptions, Template, Value, render,
    render_confd_template,
};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    let (source, value) = text.split_once("\n\n").unwrap_or((text, "a,b"));
    let _ = yaml::read(value);
    if let Ok(template) = Template::parse("t", source, &Delimiters::default(), &Dialect::ConsulTemplate) {
        let key = Dependency::parse_key("a").expect("it is a key");
        let facts = DependencyValues::from([(Arc::new(key), Value::from(value))]);
        let _ = render(&template, None, &facts, &NullHost, &RenderOptions::default());
    }
    if let Ok(template) = Template::parse("t", source, &Delimiters::default(), &Dialect::Confd) {
        let keys = Keys::from([("/a".to_owned(), value.into())]);
        let _ = render_confd_template(&template, &keys, &NullHost, &RenderOptions::default());
    }
});
