//! Reads a YAML document into a value.

use std::collections::BTreeMap;

use libyaml_safer::{EventData, Parser, ScalarStyle};
use minijinja::Value;

use super::scalar;
use crate::error::{Result, invalid};
use crate::python::{Map, descend};

pub fn document(text: &str) -> Result {
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    match &(Reader { parser, anchors: BTreeMap::new() }).read_children(0)?[..] {
        [] => Ok(().into()),
        [document] => Ok(document.clone()),
        _ => Err(invalid("from_yaml: the value has more than one document")),
    }
}

struct Reader<'a> {
    parser: Parser<&'a [u8]>,
    anchors: BTreeMap<String, Value>,
}

impl Reader<'_> {
    /// Reads up to the end of the current list, map or stream.
    fn read_children(&mut self, depth: usize) -> Result<Vec<Value>> {
        let malformed = || invalid("from_yaml: the value is not valid YAML");
        let unsupported = || invalid("from_yaml: tags, merge keys, and unquoted dates and times are not supported");
        let mut children = Vec::new();
        loop {
            let (anchor, child) = match self.parser.parse().map_err(|_| malformed())?.data {
                EventData::StreamStart { .. } | EventData::DocumentStart { .. } | EventData::DocumentEnd { .. } => {
                    continue;
                }
                EventData::StreamEnd | EventData::SequenceEnd | EventData::MappingEnd => return Ok(children),
                EventData::Alias { anchor } => (None, self.anchors.get(&anchor).ok_or_else(malformed)?.clone()),
                EventData::Scalar { anchor, tag: None, value, style: ScalarStyle::Plain, .. } => {
                    (anchor, scalar::resolve(&value).ok_or_else(unsupported)?)
                }
                EventData::Scalar { anchor, tag: None, value, .. } => (anchor, value.into()),
                EventData::SequenceStart { anchor, tag: None, .. } => {
                    (anchor, self.read_children(descend(depth)?)?.into())
                }
                EventData::MappingStart { anchor, tag: None, .. } => {
                    let fields = self.read_children(descend(depth)?)?;
                    let map: Map = fields.as_chunks().0.iter().cloned().map(|[key, value]| (key, value)).collect();
                    (anchor, Value::from_object(map))
                }
                _ => return Err(unsupported()),
            };
            self.anchors.extend(anchor.map(|anchor| (anchor, child.clone())));
            children.push(child);
        }
    }
}
