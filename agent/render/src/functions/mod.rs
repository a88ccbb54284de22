//! The template functions of consul-template and confd, one file per family.
//!
//! Each family is a table of functions. [`RenderScope`] holds the functions' inputs and state during a render.

mod arguments;
mod confd;
mod encode;
mod for_each;
mod group;
mod letter_case;
mod number;
mod pattern;
mod policy_token;
mod read;
mod scratch;
mod spew;
mod sprig;
mod system;
mod text;
mod value_set;
mod vault;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use agent_compat::go;
use bytes::Bytes;

use super::certificate_files::{CertificateFiles, missing_certificate};
use super::dependency::Dependency;
use super::language::{
    FunctionError, Functions, MissingKeyPolicy, ModifiedMaps, Template, TemplateError, Value, memory,
};
use super::secrecy::may_print_secret;
use arguments::Arguments;
pub use confd::Keys;
pub use for_each::ForEach;
use pattern::RegexCache;
pub use policy_token::TokensByPolicy;
pub use sprig::crypto::{CertificateRequest, Issuer, KeyType};

/// The dependency values fetched so far. A KV key that does not exist has the value [`Value::Nil`].
pub type DependencyValues = BTreeMap<Arc<Dependency>, Value>;

const NO_CRYPTOGRAPHY_MESSAGE: &str = "keys and certificates are not available on this host";

/// The host facilities that template functions use.
pub trait RenderHost {
    /// The memory that one render may use, in bytes. `None` selects a limit that suits a large host.
    fn memory_bytes_max(&self) -> Option<usize> {
        None
    }

    /// Returns an environment variable.
    fn variable(&self, name: &str) -> Option<String>;

    /// The hostname.
    fn name(&self) -> String;

    /// The time in milliseconds since the Unix epoch.
    fn now_ms(&self) -> i64;

    /// A random number.
    fn random(&self) -> u64 {
        0
    }

    /// Generates a private key, as PEM.
    ///
    /// # Errors
    /// The host has no cryptography or no randomness.
    fn generate_key(&self, _: KeyType) -> Result<String, String> {
        Err(NO_CRYPTOGRAPHY_MESSAGE.to_owned())
    }

    /// Issues a certificate, as PEM.
    ///
    /// # Errors
    /// A key, a name or the CA is invalid.
    fn issue_certificate(&self, _: &CertificateRequest) -> Result<String, String> {
        Err(NO_CRYPTOGRAPHY_MESSAGE.to_owned())
    }

    /// Checks that a PEM certificate and a PEM key can be read.
    ///
    /// # Errors
    /// The certificate or the key is invalid.
    fn validate_certificate(&self, _certificate: &str, _key: &str) -> Result<(), String> {
        Err(NO_CRYPTOGRAPHY_MESSAGE.to_owned())
    }

    /// Runs a program with these arguments and returns its output.
    ///
    /// # Errors
    /// The program cannot be started, fails, or times out.
    fn plugin(&self, program: &str, arguments: &[String]) -> Result<Vec<u8>, String>;

    /// Evaluates a go-sockaddr expression and returns the selected addresses.
    ///
    /// # Errors
    /// The expression is invalid.
    fn addresses(&self, expression: &str) -> Result<String, String>;

    /// Resolves a hostname to its sorted addresses; empty if the name is unknown.
    fn resolve(&self, name: &str) -> Vec<String>;

    /// Looks up SRV records and returns the sorted targets, each with its port, priority and weight.
    fn resolve_service(&self, name: &str) -> Vec<(String, [u16; 3])>;

    /// Whether a file exists at `path`.
    fn file_exists(&self, path: &str) -> bool;

    /// Prints debugging output from a template.
    fn print(&self, text: &[u8]);
}

/// A host that returns only empty values, for tests and fuzzing.
pub struct NullHost;

impl RenderHost for NullHost {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn name(&self) -> String {
        String::new()
    }

    fn now_ms(&self) -> i64 {
        0
    }

    fn plugin(&self, _: &str, _: &[String]) -> Result<Vec<u8>, String> {
        Ok(Vec::new())
    }

    fn addresses(&self, _: &str) -> Result<String, String> {
        Ok(String::new())
    }

    fn resolve(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    fn resolve_service(&self, _: &str) -> Vec<(String, [u16; 3])> {
        Vec::new()
    }

    fn file_exists(&self, _: &str) -> bool {
        false
    }

    fn print(&self, _: &[u8]) {}
}

/// An additional file that a template writes. The file is written only once all of the template's dependencies are
/// available.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileToWrite {
    /// The file path.
    pub path: String,
    /// The owner's name or ID; empty for the user that renders the template.
    pub user: String,
    /// The group's name or ID; empty for the default.
    pub group: String,
    /// The file mode, if one is set.
    pub mode: Option<u32>,
    /// Whether to append to the existing file.
    pub appends: bool,
    /// The contents.
    pub text: Vec<u8>,
}

/// The result of a render.
#[derive(Debug, Default)]
pub struct RenderOutput {
    /// The rendered output. Valid only if no dependency is missing.
    pub printed: Vec<u8>,
    /// The path and contents of each output file, if the template uses `for_each`. In that case, `printed` is empty.
    pub each: Option<Vec<(String, Bytes)>>,
    /// All dependencies that were read.
    pub used: BTreeSet<Dependency>,
    /// The dependencies that were read but have no value yet.
    pub missing: BTreeSet<Dependency>,
    /// Files to be written.
    pub files: Vec<FileToWrite>,
    /// Whether the template reads a secret, which its output may then contain.
    pub uses_secrets: bool,
    /// Set if the render is waiting only for a `pkiCert` certificate. Holds that dependency, and the files in which an
    /// earlier run may have stored the certificate.
    pub certificate_files: Option<(Dependency, CertificateFiles)>,
}

/// The settings and restrictions of template functions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RenderOptions {
    /// Whether a missing map key is an error. If this is not set, only printing the missing value is one.
    pub error_on_missing_key: Option<bool>,
    /// Patterns of forbidden functions, with `*` as a wildcard.
    pub denied: Vec<String>,
    /// The directory that must contain the files that templates read; empty to allow any directory.
    pub sandbox: String,
    /// Whether the Vault functions are available.
    pub has_vault: bool,
    /// Whether error messages always omit the data values that the template handles. Otherwise, they omit those values
    /// only after the template has called a Vault function.
    pub hides_values: bool,
    /// The path of the template's output file. It is part of each `pkiCert` dependency, so templates with different
    /// destinations get separate certificates.
    pub destination: String,
    /// The ACL tokens that the `policyToken` template function can insert.
    pub policy_tokens: TokensByPolicy,
    /// The number of the template's own ACL token, if it has one. See [`Dependency::WithToken`].
    pub token: Option<usize>,
}

impl RenderOptions {
    fn missing_key_policy(&self, default: MissingKeyPolicy) -> MissingKeyPolicy {
        if self.error_on_missing_key == Some(true) { MissingKeyPolicy::Refused } else { default }
    }
}

/// Renders a template with the dependency values fetched so far.
///
/// # Errors
/// The template failed. While a dependency is missing, a failure is reported as an incomplete render instead of an
/// error, so templates need not guard against data that has not arrived.
pub fn render(
    template: &Template,
    for_each: Option<&mut ForEach>,
    facts: &DependencyValues,
    host: &dyn RenderHost,
    options: &RenderOptions,
) -> Result<RenderOutput, (TemplateError, BTreeSet<Dependency>)> {
    let mut scope = RenderScope::new(Dialect::ConsulTemplate, facts, &NO_KEYS, host, options);
    let missing_key = options.missing_key_policy(MissingKeyPolicy::Zero);
    let mut printed = Vec::new();
    let mut each = None;
    let ran = memory::with_memory_limit(host.memory_bytes_max(), || match for_each {
        None => template.run(&Value::Absent, missing_key, &mut scope).map(|text| printed = text),
        Some(for_each) => for_each.run(template, missing_key, &mut scope).map(|files| each = Some(files)),
    });
    let mut rendering = scope.rendering;
    (rendering.printed, rendering.each) = (printed, each);
    rendering.uses_secrets |= scope.holds_secrets || rendering.missing.is_empty() && may_print_secret(template);
    match missing_certificate(&rendering).cloned() {
        // The render is missing both a `pkiCert` certificate and other data. Before a new certificate is requested, the
        // template's output files are checked for one from an earlier run. But the paths of those files may depend on
        // the missing data. So postpone the request, by removing the certificate from `used`, the dependencies to
        // fetch.
        Some(certificate) if rendering.missing.len() > 1 => _ = rendering.used.remove(&certificate),
        Some(certificate) => {
            let files = CertificateFiles::from_render_output(&rendering, options, ran.is_err());
            rendering.certificate_files = Some((certificate, files));
        }
        None => {}
    }
    match ran {
        Ok(()) => {}
        Err(error) if rendering.missing.is_empty() => return Err((error, rendering.used)),
        Err(_) => rendering.files.clear(),
    }
    Ok(rendering)
}

/// Renders a confd template with all the keys that it may read.
///
/// # Errors
/// The template failed, for example on a missing key.
pub fn render_confd_template(
    template: &Template,
    keys: &Keys,
    host: &dyn RenderHost,
    options: &RenderOptions,
) -> Result<Vec<u8>, TemplateError> {
    let mut scope = RenderScope::new(Dialect::Confd, &NO_DEPENDENCY_VALUES, keys, host, options);
    memory::with_memory_limit(host.memory_bytes_max(), || {
        template.run(&Value::Absent, options.missing_key_policy(MissingKeyPolicy::Absent), &mut scope)
    })
}

static NO_DEPENDENCY_VALUES: DependencyValues = DependencyValues::new();
static NO_KEYS: Keys = Keys::new();

/// The inputs and state of the functions during one render.
pub struct RenderScope<'a> {
    dialect: Dialect,
    facts: &'a DependencyValues,
    /// The keys for confd templates.
    keys: &'a Keys,
    host: &'a dyn RenderHost,
    options: &'a RenderOptions,
    rendering: RenderOutput,
    scratch: BTreeMap<String, Value>,
    edits: ModifiedMaps,
    regexes: RegexCache,
    /// Whether a Vault function or `policyToken` has been called.
    holds_secrets: bool,
}

impl<'a> RenderScope<'a> {
    fn new(
        dialect: Dialect,
        facts: &'a DependencyValues,
        keys: &'a Keys,
        host: &'a dyn RenderHost,
        options: &'a RenderOptions,
    ) -> Self {
        RenderScope {
            dialect,
            facts,
            keys,
            host,
            options,
            rendering: RenderOutput::default(),
            scratch: BTreeMap::new(),
            edits: ModifiedMaps::default(),
            regexes: RegexCache::default(),
            holds_secrets: false,
        }
    }
}

/// The template dialect, which determines the available functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// The functions of consul-template.
    ConsulTemplate,
    /// The functions of confd.
    Confd,
}

impl Dialect {
    fn find_function(self, name: &str) -> Option<&'static Function> {
        static CONSUL_TEMPLATE: LazyLock<FunctionIndex> = LazyLock::new(|| index_of(FUNCTION_TABLES));
        static SPRIG: LazyLock<FunctionIndex> = LazyLock::new(|| index_of(sprig::FUNCTION_TABLES));
        static CONFD: LazyLock<FunctionIndex> = LazyLock::new(|| {
            let mut index = index_of(&[confd::FUNCTIONS, METHODS]);
            index.extend(confd::SPRIG_FUNCTION_NAMES.iter().map(|name| (*name, SPRIG[name])));
            index.extend(confd::CONSUL_TEMPLATE_FUNCTION_NAMES.iter().map(|name| (*name, CONSUL_TEMPLATE[name])));
            index
        });
        match (self, name.strip_prefix("sprig_")) {
            (Dialect::ConsulTemplate, Some(name)) => SPRIG.get(name).copied(),
            (Dialect::ConsulTemplate, None) => CONSUL_TEMPLATE.get(name).copied(),
            (Dialect::Confd, _) => CONFD.get(name).copied(),
        }
    }
}

type FunctionIndex = BTreeMap<&'static str, &'static Function>;

fn index_of(tables: &[&'static [Function]]) -> FunctionIndex {
    tables.iter().copied().flatten().map(|function| (function.name, function)).collect()
}

impl Functions for Dialect {
    fn knows(&self, name: &str) -> bool {
        self.find_function(name).is_some()
    }

    fn call(&mut self, name: &str, _: &[Value]) -> Result<Value, FunctionError> {
        Err(format!("{name} can only be called while a template is rendered").into())
    }

    fn execute_template(&self) -> &'static str {
        match self {
            Dialect::ConsulTemplate => "executeTemplate",
            Dialect::Confd => "include",
        }
    }
}

impl Functions for RenderScope<'_> {
    fn knows(&self, name: &str) -> bool {
        self.dialect.knows(name)
    }

    fn call(&mut self, name: &str, arguments: &[Value]) -> Result<Value, FunctionError> {
        let Some(function) = self.dialect.find_function(name) else {
            return Err(FunctionError::Call(format!("function {} not defined", go::quote(name))));
        };
        if self.options.denied.iter().any(|pattern| go::matches(pattern, name)) {
            return Err("function is disabled".into());
        }
        let got = arguments.len();
        if got < function.least || got > function.most {
            let want = match function.most {
                most if most == function.least => most.to_string(),
                _ if got < function.least => format!("at least {}", function.least),
                most => format!("at most {most}"),
            };
            return Err(FunctionError::Call(format!("wrong number of args for {name}: want {want} got {got}")));
        }
        (function.run)(self, &Arguments(arguments))
    }

    fn execute_template(&self) -> &'static str {
        self.dialect.execute_template()
    }

    fn modified_maps(&self) -> Option<&ModifiedMaps> {
        Some(&self.edits)
    }

    fn is_shallow(&self, name: &str) -> bool {
        name.starts_with("scratch.") || sprig::SHALLOW_FUNCTIONS.contains(&name.trim_prefix("sprig_"))
    }

    fn may_print_missing_values(&self) -> bool {
        // A render that lacks data continues, to find the rest of the data that it needs.
        self.options.error_on_missing_key == Some(false) || !self.rendering.missing.is_empty()
    }

    fn hides_values(&self) -> bool {
        self.holds_secrets || self.options.hides_values
    }
}

/// Methods that values have in every dialect.
const METHODS: &[Function] = &[
    function("time.Format", 2, |_, given| match given.value(0) {
        Value::Time(at) => Ok(Value::from(go::format_time(*at, &given.text(1)?))),
        other => Err(arguments::wrong_type("time.Time", other)),
    }),
    function("time.Unix", 1, |_, given| match given.value(0) {
        Value::Time(at) => Ok(Value::Int(at.div_euclid(1_000))),
        other => Err(arguments::wrong_type("time.Time", other)),
    }),
];

/// The definition of a template function, as listed in a module's `FUNCTIONS` table.
struct Function {
    name: &'static str,
    /// The minimum number of arguments.
    least: usize,
    /// The maximum number of arguments.
    most: usize,
    run: fn(&mut RenderScope<'_>, &Arguments<'_>) -> Result<Value, FunctionError>,
}

/// Defines a function with a fixed number of arguments.
const fn function(
    name: &'static str,
    arguments: usize,
    run: fn(&mut RenderScope<'_>, &Arguments<'_>) -> Result<Value, FunctionError>,
) -> Function {
    Function { name, least: arguments, most: arguments, run }
}

/// Defines a function that takes `least` to `most` arguments.
const fn variadic_function(
    name: &'static str,
    least: usize,
    most: usize,
    run: fn(&mut RenderScope<'_>, &Arguments<'_>) -> Result<Value, FunctionError>,
) -> Function {
    Function { name, least, most, run }
}

/// The maximum argument count of a function that accepts any number of arguments.
const ANY_ARGUMENT_COUNT: usize = usize::MAX;

const FUNCTION_TABLES: &[&[Function]] = &[
    read::FUNCTIONS,
    text::FUNCTIONS,
    encode::FUNCTIONS,
    group::FUNCTIONS,
    number::FUNCTIONS,
    policy_token::FUNCTIONS,
    scratch::FUNCTIONS,
    spew::FUNCTIONS,
    system::FUNCTIONS,
    vault::FUNCTIONS,
    METHODS,
];

#[cfg(test)]
mod tests;
