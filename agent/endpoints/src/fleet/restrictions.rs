//! Restrictions on definitions from a hub. The hub checks them before it stores a revision, and each site enforces
//! them.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_core::acl::node_token::POLICY_TOKEN_FUNCTION_NAME;
use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH, SERVICE_MAINTENANCE_PREFIX};
use agent_render::language::{FunctionError, Functions};
use agent_render::{Delimiters, Dialect, Template, Value};

/// The template functions that a hub may not use. They run commands, use Vault, or access the node's files,
/// environment, output or private keys.
pub const DENIED_FUNCTIONS: [&str; 12] = [
    "plugin",
    "file",
    "writeToFile",
    "env",
    "envOrDefault",
    "mustEnv",
    "caLeaf",
    "spew_dump",
    "spew_printf",
    "secret",
    "secrets",
    "pkiCert",
];

/// The upper limit for `command_timeout`. A running command delays the next revision.
pub const COMMAND_TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// Validates the ID of a service.
///
/// # Errors
/// The ID is `consul`, which is reserved for the servers' own service.
pub fn validate_service_id(id: &str) -> Result<(), String> {
    if id == "consul" { Err("the service ID \"consul\" is reserved".to_owned()) } else { Ok(()) }
}

/// Validates the ID of a check.
///
/// # Errors
/// The ID is reserved for a built-in check.
pub fn validate_check_id(id: &str) -> Result<(), String> {
    let is_reserved = [SERF_HEALTH, NODE_MAINTENANCE_ID].contains(&id) || id.starts_with(SERVICE_MAINTENANCE_PREFIX);
    if is_reserved { Err(format!("the check ID {id:?} is reserved")) } else { Ok(()) }
}

/// Validates a template's `command_timeout`.
///
/// # Errors
/// The timeout is unlimited or too long.
pub fn validate_command_timeout(timeout: Duration) -> Result<(), String> {
    if timeout.is_zero() || timeout > COMMAND_TIMEOUT_MAX {
        return Err("command_timeout must be more than 0s and at most 5m".to_owned());
    }
    Ok(())
}

/// Whether a hub may use this file name in a template's destination. The characters are restricted because a `check`
/// command receives the path in a shell command line.
pub fn is_allowed_template_file_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-+@".contains(&byte);
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain)
}

/// Parses a template, and returns the names of the ACL policies for which the template requests tokens. `name` appears
/// in the error.
///
/// # Errors
/// The syntax is wrong, the template calls one of [`DENIED_FUNCTIONS`], or it gives a policy name that is not a string
/// literal.
pub fn parse_template_policies(
    name: &str,
    contents: &str,
    delimiters: &Delimiters,
) -> Result<BTreeSet<String>, String> {
    let parse = |functions: &dyn Functions| Template::parse(name, contents, delimiters, functions);
    let template = parse(&HubTemplateFunctions).map_err(|error| match parse(&Dialect::ConsulTemplate) {
        Ok(_) => format!("{error} (a template from the hub cannot call {})", DENIED_FUNCTIONS.join(", ")),
        Err(error) => error.to_string(),
    })?;
    let policies: Option<_> = template.literal_arguments_of(POLICY_TOKEN_FUNCTION_NAME).into_iter().collect();
    policies.ok_or_else(|| {
        format!(
            "{POLICY_TOKEN_FUNCTION_NAME} needs a policy name in quotes, as in {{{{ {POLICY_TOKEN_FUNCTION_NAME} \"pos\" }}}}"
        )
    })
}

/// The functions that the parser accepts in a hub's template: all except `DENIED_FUNCTIONS`. The renderer enforces the
/// same restriction again when the template runs.
struct HubTemplateFunctions;

impl Functions for HubTemplateFunctions {
    fn knows(&self, name: &str) -> bool {
        !DENIED_FUNCTIONS.contains(&name) && Dialect::ConsulTemplate.knows(name)
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError> {
        Dialect::ConsulTemplate.call(name, arguments)
    }

    fn execute_template(&self) -> &'static str {
        Dialect::ConsulTemplate.execute_template()
    }
}
