//! `secret`, `secrets` and `pkiCert`. Their error messages never quote an argument, which may be secret.

use std::collections::BTreeMap;

use agent_compat::go;

use super::arguments::Arguments;
use super::{ANY_ARGUMENT_COUNT, Function, RenderScope, variadic_function};
use crate::certificate_files::placeholder_certificate;
use crate::dependency::Dependency;
use crate::language::{FunctionError, Value};
use crate::vault::{Operation, VaultQuery, certificate_value};

pub const FUNCTIONS: &[Function] = &[
    variadic_function("pkiCert", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        let operation = Operation::Certificate { destination: scope.options.destination.clone() };
        Ok(query_vault(scope, given, operation)?.unwrap_or(Value::Nil))
    }),
    variadic_function("secret", 0, ANY_ARGUMENT_COUNT, |scope, given| {
        let operation = if given.count() > 1 { Operation::Write } else { Operation::Read };
        Ok(query_vault(scope, given, operation)?.unwrap_or(Value::Nil))
    }),
    variadic_function("secrets", 1, 1, |scope, given| {
        Ok(query_vault(scope, given, Operation::List)?.unwrap_or(Value::list([])))
    }),
];

fn query_vault(
    scope: &mut RenderScope<'_>,
    given: &Arguments<'_>,
    operation: Operation,
) -> Result<Option<Value>, FunctionError> {
    if !scope.options.has_vault {
        return Err("Vault is not configured: add a vault block with an address".into());
    }
    scope.holds_secrets = true;
    let arguments = given.strings_starting_at(0)?;
    let Some((target, data)) = arguments.split_first().filter(|(target, _)| !target.trim().is_empty()) else {
        return Ok(None);
    };
    let is_write = !matches!(operation, Operation::Read | Operation::List);
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let query = go::parse_query(query).ok_or("the query string of the path is invalid")?;
    let mut parameters: BTreeMap<String, String> = query.into_iter().collect();
    for (position, pair) in data.iter().enumerate().filter(|(_, pair)| !pair.is_empty()) {
        let invalid = || format!("argument {} must have the form key=value", position + 2);
        let (name, value) = pair.split_once('=').ok_or_else(invalid)?;
        parameters.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    let is_certificate = matches!(operation, Operation::Certificate { .. });
    let path = path.trim().trim_matches('/').to_owned();
    let dependency = Dependency::Vault(Box::new(VaultQuery { operation, path, parameters }));
    // Do not start a new Vault write while data is missing. The arguments may be placeholders, and a write with
    // placeholders could not be undone.
    let missing = &scope.rendering.missing;
    if is_write && !missing.is_empty() && !missing.contains(&dependency) && !scope.facts.contains_key(&dependency) {
        // For `pkiCert`, return an empty certificate, so that the template runs to its end. This matters if the
        // template has two `pkiCert` calls and is still waiting for the first certificate.
        // `CertificateFiles::from_render_output` needs the complete output to find the files of that first certificate.
        return Ok(is_certificate.then(|| certificate_value("", "", &[])));
    }
    Ok(scope.read(dependency).or_else(|| is_certificate.then(placeholder_certificate)))
}
