//! A plugin's self-description, validated against the rules of `wit/about.wit`.

use agent_node_rules::plugin::Schema;

use crate::LoadError;
use crate::bindings::exports::lictor::plugin::about;
use crate::bindings::exports::lictor::plugin::wanted_grants::Want;

/// The maximum length, in characters, of a plugin's summary and of each entry in its `RequestedGrants`.
const SUMMARY_CHARS_MAX: usize = 1024;
const REQUESTED_GRANTS_MAX: usize = 64;

/// A plugin's self-description.
#[derive(Clone, Debug)]
pub struct PluginDescription {
    /// The plugin name: 1 to 64 characters of `a-z`, `0-9` and `-`.
    pub name: String,
    /// A semantic version.
    pub version: String,
    /// A one-sentence summary.
    pub summary: String,
    /// The schema that the plugin's configuration is validated against.
    pub schema: Schema,
    /// The permissions that the plugin requests.
    pub wants: RequestedGrants,
}

/// The permissions that a plugin requests, as text for the operator. Each list has at most 64 lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestedGrants {
    /// Network destinations, in `allow.network` syntax or as free text.
    pub network: Vec<String>,
    /// URLs.
    pub urls: Vec<String>,
    /// Directories.
    pub directories: Vec<String>,
    /// Environment variables.
    pub environment: Vec<String>,
    /// Single files.
    pub files: Vec<String>,
    /// Serial ports.
    pub serial: Vec<String>,
    /// Hosts to ping.
    pub icmp: Vec<String>,
}

pub(crate) fn validate_description(
    said: about::Description,
    further: Vec<Want>,
) -> Result<PluginDescription, LoadError> {
    let about::Description { name, version, summary, config_schema, wants } = said;
    let about::Wants { network, urls, directories, environment } = wants;
    let wanted = |key: &str| further.iter().filter(|want| want.key == key).map(|want| want.text.clone()).collect();
    let [files, serial, icmp] = ["files", "serial", "icmp"].map(wanted);
    let wants = RequestedGrants { network, urls, directories, environment, files, serial, icmp };
    let bad = |field, why: String| Err(LoadError::BadDescription { field, why });
    if !(1..=64).contains(&name.len()) || !name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
        return bad("name", format!("must be 1 to 64 characters of a-z, 0-9 and -, not {:?}", clip_for_message(&name)));
    }
    if !is_semver(&version) {
        return bad(
            "version",
            format!("must be a semantic version such as 1.2.3, not {:?}", clip_for_message(&version)),
        );
    }
    if !is_printable_line(&summary) {
        return bad(
            "summary",
            format!("must be one line of at most {SUMMARY_CHARS_MAX} characters, without control characters"),
        );
    }
    let schema = match Schema::parse(&config_schema) {
        Ok(schema) => schema,
        Err(error) => return bad("config-schema", format!("is not usable: {error}")),
    };
    let RequestedGrants { network, urls, directories, environment, files, serial, icmp } = &wants;
    for wishes in [network, urls, directories, environment, files, serial, icmp] {
        if wishes.len() > REQUESTED_GRANTS_MAX || !wishes.iter().all(|wish| is_printable_line(wish)) {
            return bad(
                "wants",
                format!(
                    "must have at most {REQUESTED_GRANTS_MAX} entries per list. Each entry is limited to {SUMMARY_CHARS_MAX} \
                     printable characters"
                ),
            );
        }
    }
    Ok(PluginDescription { name, version, summary, schema, wants })
}

/// Returns whether `text` is short enough and safe to print in a terminal.
fn is_printable_line(text: &str) -> bool {
    text.chars().count() <= SUMMARY_CHARS_MAX && !text.contains(char::is_control)
}

fn clip_for_message(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Checks the SemVer 2.0.0 grammar: three numbers without leading zeros, then optional pre-release and build parts.
fn is_semver(text: &str) -> bool {
    text.len() <= 128 && semver::Version::parse(text).is_ok()
}

#[cfg(test)]
mod tests {
    use super::is_semver;

    #[test]
    fn versions_follow_semver() {
        for good in ["0.0.0", "1.2.3", "1.2.3-rc.1", "1.2.3-0a+build.007", "10.20.30+x"] {
            assert!(is_semver(good), "{good}");
        }
        for bad in ["", "1", "1.2", "01.2.3", "1.2.3-", "1.2.3-01", "1.2.3+", "v1.2.3", "1.2.3 ", "1.2.3.4"] {
            assert!(!is_semver(bad), "{bad}");
        }
    }
}
