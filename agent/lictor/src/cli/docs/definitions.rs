//! `definitions.md`: every field of service and check definitions.
//!
//! The tests compare the fields in `definitions.txt` with the fields that the decoder accepts.

use agent_daemon::config::DEFINITION_FIELDS as TABLE;

use super::table;

const INTRODUCTION: &str = "\
# Service and check definitions

These fields define [services and health checks](../services/services.md) in configuration files, in the files of
`lictor services register`, and in `PUT /v1/agent/service/register` and `PUT /v1/agent/check/register`. Field names
match regardless of case and underscores, so both spellings work everywhere. An unknown field is an error, except that
the API ignores it if its value is empty.

A dotted name is a field in a block: write `weights.passing` as `weights { passing = 10 }`. A duration is a string such
as `\"30s\"`. A check needs one of the [types](#check-types) `http`, `tcp`, `udp`, `grpc`, `h2ping`, `ttl`, `args`,
`plugin`, `alias_service` or `alias_node`. See [shared IDs and several targets](../services/services.md#shared-ids-and-several-targets).
";

pub(super) fn page() -> String {
    let tables = table::render(TABLE, ["Field", "In the API", "Type", "Default", "Description"], definition_row_cells);
    format!("{INTRODUCTION}{tables}")
}

fn definition_row_cells([names, kind, default, about]: [&str; 4]) -> [String; 5] {
    let (in_files, in_api) = names.split_once(' ').unwrap_or((names, names));
    let default = if default.is_empty() { "none" } else { default };
    [format!("`{in_files}`"), format!("`{in_api}`"), kind.to_owned(), default.to_owned(), about.to_owned()]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use agent_api::definition::{DecodeError, Defaults, decode_check, decode_services};
    use serde_json::{Value, json};

    use super::*;

    /// A function that tries to decode a JSON block, first wrapping it in a service definition if necessary.
    type Decoder = fn(Value, &Defaults) -> Result<(), DecodeError>;

    /// Each kind of block, as three values: its section in `definitions.txt`, the prefix of its fields in that section,
    /// and its decoder.
    const BLOCK_DECODERS: [(&str, &str, Decoder); 11] = [
        ("Service", "", |block, defaults| decode_services(&block, defaults).map(drop)),
        ("Service", "Ports.", |block, defaults| decode_service_with_field("Ports", &json!([block]), defaults)),
        ("Service", "TaggedAddresses.NAME.", |block, defaults| {
            decode_service_with_field("TaggedAddresses", &json!({"wan": block}), defaults)
        }),
        ("Service", "Weights.", |block, defaults| decode_service_with_field("Weights", &block, defaults)),
        // The test expects an `UnknownKey` error for an unknown field, but the decoder silently ignores unknown fields
        // in `Connect`. The test gives each field an invalid value, so every known field fails to decode. If decoding
        // succeeds, the field must have been ignored, so report it as unknown.
        ("Service", "Connect.", |block, defaults| match decode_service_with_field("Connect", &block, defaults) {
            Ok(()) => Err(DecodeError::UnknownKey(block.to_string())),
            error => error,
        }),
        ("Check", "", |block, defaults| decode_check(&block, defaults).map(drop)),
        ("Check", "", |block, defaults| decode_service_with_field("Check", &block, defaults)),
        ("Proxy", "", |block, defaults| decode_service_with_field("Proxy", &block, defaults)),
        ("Proxy", "MeshGateway.", |block, defaults| {
            decode_service_with_field("Proxy", &json!({"MeshGateway": block}), defaults)
        }),
        ("Upstream", "", |block, defaults| {
            decode_service_with_field("Proxy", &json!({"Upstreams": [block]}), defaults)
        }),
        ("Upstream", "MeshGateway.", |block, defaults| {
            decode_service_with_field("Proxy", &json!({"Upstreams": [{"MeshGateway": block}]}), defaults)
        }),
    ];

    /// Decodes a service that has a name and one further field.
    fn decode_service_with_field(field: &str, value: &Value, defaults: &Defaults) -> Result<(), DecodeError> {
        decode_services(&json!({"Name": "web", field: value}), defaults).map(drop)
    }

    /// Returns every quoted word in the decoder's source code that could be a field name. The test scans the source
    /// because the decoder's lists of fields are private.
    fn possible_field_names() -> BTreeSet<String> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../api/src/definition");
        let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let sources = paths.filter(|path| !path.to_string_lossy().ends_with("tests.rs"));
        let code: String = sources.map(|path| fs::read_to_string(path).unwrap()).collect();
        let is_name = |text: &&str| text.starts_with(char::is_uppercase) && text.chars().all(char::is_alphanumeric);
        code.split('"').filter(is_name).map(str::to_owned).collect()
    }

    /// Whether the decoder recognizes the field `name` in a file or in a request. Errors about the field's value are
    /// ignored.
    fn decoder_accepts_field(decode: Decoder, name: &str) -> bool {
        [Defaults::file(), Defaults::http()].iter().any(|defaults| {
            let result = decode(json!({name: 1}), defaults);
            !matches!(result, Err(DecodeError::UnknownKey(_) | DecodeError::UnknownField(_)))
        })
    }

    #[test]
    fn definitions_txt_lists_exactly_the_fields_that_the_decoder_accepts() {
        let candidates = possible_field_names();
        let mut accepted = BTreeSet::new();
        for (section, prefix, decode) in BLOCK_DECODERS {
            let names = candidates.iter().filter(|name| decoder_accepts_field(decode, name));
            accepted.extend(names.map(|name| format!("{section}: {prefix}{name}")));
        }
        let mut described = BTreeSet::new();
        for (title, rows) in table::sections(TABLE) {
            let section = title.trim_end_matches(" types");
            described.extend(rows.map(|[names, _]| format!("{section}: {}", names.split_once(' ').unwrap().1)));
        }
        let differing: Vec<_> = accepted.symmetric_difference(&described).collect();
        assert!(differing.is_empty(), "update definitions.txt: {differing:?}");
    }

    #[test]
    fn each_row_of_definitions_txt_is_well_formed() {
        for [names, kind, _, about] in table::rows(TABLE) {
            let (in_files, in_api) = names.split_once(' ').unwrap();
            assert!(in_files.replace('_', "").eq_ignore_ascii_case(in_api), "{names} are different fields");
            assert!(!kind.is_empty() && about.ends_with('.'), "{names} has no type or no description");
        }
    }
}
