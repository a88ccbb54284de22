//! Resolves `${secret:NAME}` in the gossip key and in tokens: the agent's own, and those of its definitions.

use std::borrow::Cow;
use std::path::{Path, PathBuf};

use agent_compat::go::format_io_error;
use agent_node_rules::secret::reference::{TextOrReference, split_at_references};
use agent_runtime::credential_file;
use agent_runtime::unit_sandbox::explain_failed_read;
use serde_json::Value;

use super::ConfigError;
use super::access::{AGENT_TOKEN_CONFIG_KEYS, INITIAL_MANAGEMENT_TOKEN_KEYS};
use super::raw::ConfigDocument;
use super::shared::parse_secret_blocks;

/// The settings whose blocks have a `token` field.
const DEFINITION_KEYS: [&str; 6] = ["services", "checks", "watches", "templates", "discover", "consul"];

/// The fields of a definition that lead to another `token` field. A `token` elsewhere, as in a check's `config`, is
/// resolved for each run instead.
const NESTED_DEFINITIONS: [&str; 5] = ["check", "checks", "connect", "sidecar_service", "sidecarservice"];

/// systemd keeps a directory here for the `LoadCredential` files of each unit, while that unit runs.
const CREDENTIALS_DIRECTORY: &str = "/run/credentials";

/// Values that pass validation in place of a gossip key and of a token.
const PLACEHOLDER_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
const PLACEHOLDER_TOKEN: &str = "00000000-0000-4000-8000-000000000000";

/// Gets the name of a setting and the file of its secret. Returns the value, or `None` to keep the reference.
type Lookup<'a> = dyn FnMut(&str, &str, &Path) -> Result<Option<String>, ConfigError> + 'a;

/// Returns the document with the content of the secrets' files in place of the references.
pub(super) fn resolve(document: &ConfigDocument) -> Result<Cow<'_, ConfigDocument>, ConfigError> {
    replace_references(document, &mut read_secret)
}

/// Returns the definitions of the services, with their tokens resolved.
pub(super) fn resolve_in_services(document: &ConfigDocument) -> Result<Vec<Value>, ConfigError> {
    let mut services = document.definitions("services");
    let mut replacer = Replacer { document, lookup: &mut read_secret };
    services.iter_mut().try_for_each(|service| replacer.replace_in_definition("services.token", service).map(drop))?;
    Ok(services)
}

/// The files that [`resolve`] reads.
pub(super) fn referenced_files(document: &ConfigDocument) -> Vec<PathBuf> {
    let mut files = Vec::new();
    // `resolve` reports an invalid reference.
    let _ = replace_references(document, &mut |_, _, path| {
        files.push(path.to_owned());
        Ok(None)
    });
    files
}

/// Puts placeholders where the document refers to a credential of a systemd unit that is not running. No agent may run
/// with the result.
pub(super) fn skip_absent_credentials(document: &mut ConfigDocument, warnings: &mut Vec<String>) {
    let replaced = replace_references(document, &mut |key, name, path| {
        let unit = path.ancestors().find(|directory| directory.parent() == Some(Path::new(CREDENTIALS_DIRECTORY)));
        if unit.is_none_or(|unit| unit.read_dir().is_ok_and(|mut entries| entries.next().is_some())) {
            return Ok(None);
        }
        warnings
            .push(format!("{key}: the secret {name:?} was not checked, because it exists only while its unit runs"));
        Ok(Some(if key == "encrypt" { PLACEHOLDER_KEY } else { PLACEHOLDER_TOKEN }.to_owned()))
    });
    // `resolve` reports an invalid reference.
    if let Ok(Cow::Owned(replaced)) = replaced {
        *document = replaced;
    }
}

fn replace_references<'a>(
    document: &'a ConfigDocument,
    lookup: &mut Lookup<'_>,
) -> Result<Cow<'a, ConfigDocument>, ConfigError> {
    let mut replacer = Replacer { document, lookup };
    let mut resolved = Cow::Borrowed(document);
    let tokens = AGENT_TOKEN_CONFIG_KEYS.iter().flat_map(|(_, keys)| *keys).chain(INITIAL_MANAGEMENT_TOKEN_KEYS);
    for key in tokens.chain(&["encrypt", "containers.token"]) {
        if let Some(value) = replacer.value_of(key, document.text(key).unwrap_or_default())? {
            resolved.to_mut().set(key, value.into());
        }
    }
    for key in DEFINITION_KEYS {
        let mut blocks = document.definitions(key);
        let mut is_changed = false;
        for block in &mut blocks {
            // A `discover` block is nested in its label.
            let definitions = match block {
                Value::Object(labeled) if key == "discover" => labeled.values_mut().collect(),
                unlabeled => vec![unlabeled],
            };
            for definition in definitions {
                is_changed |= replacer.replace_in_definition(&format!("{key}.token"), definition)?;
            }
        }
        if is_changed {
            resolved.to_mut().set(key, blocks.into());
        }
    }
    Ok(resolved)
}

struct Replacer<'a, 'b> {
    document: &'a ConfigDocument,
    lookup: &'a mut Lookup<'b>,
}

impl Replacer<'_, '_> {
    /// Returns whether a token was replaced.
    fn replace_in_definition(&mut self, key: &str, definition: &mut Value) -> Result<bool, ConfigError> {
        let mut is_changed = false;
        for item in definition.as_array_mut().into_iter().flatten() {
            is_changed |= self.replace_in_definition(key, item)?;
        }
        for (field, value) in definition.as_object_mut().into_iter().flatten() {
            let field = field.to_ascii_lowercase();
            if NESTED_DEFINITIONS.contains(&&*field) {
                is_changed |= self.replace_in_definition(key, value)?;
            } else if field == "token"
                && let Some(token) = self.value_of(key, value.as_str().unwrap_or_default())?
            {
                (*value, is_changed) = (token.into(), true);
            }
        }
        Ok(is_changed)
    }

    fn value_of(&mut self, key: &str, text: &str) -> Result<Option<String>, ConfigError> {
        let invalid = |reason: String| ConfigError::new(format!("{key}: {reason}"));
        let name = match split_at_references(text)[..] {
            [TextOrReference::Text(_)] => return Ok(None),
            [TextOrReference::Text(""), TextOrReference::Reference(name), TextOrReference::Text("")] => name,
            _ => return Err(invalid("${secret:NAME} must be the whole value".to_owned())),
        };
        let secrets = parse_secret_blocks(&self.document.definitions("secret")).map_err(invalid)?;
        let undeclared = || format!("the secret {name:?} is not declared: add secret {name:?} {{ file = \"PATH\" }}");
        (self.lookup)(key, name, &secrets.get(name).ok_or_else(|| invalid(undeclared()))?.path)
    }
}

fn read_secret(key: &str, name: &str, path: &Path) -> Result<Option<String>, ConfigError> {
    let failed = |cause: &str| {
        let message = format!("{key}: could not read the secret {name:?} from {}: {cause}", path.display());
        ConfigError::of_unreadable_file(explain_failed_read(message, path))
    };
    match credential_file::read(path).map_err(|error| failed(&format_io_error(&error)))?.0.trim() {
        // An empty value would turn gossip encryption off.
        "" => Err(failed("the file is empty")),
        value if value.contains(char::is_control) => Err(failed("the file must have only one line")),
        value => Ok(Some(value.to_owned())),
    }
}
