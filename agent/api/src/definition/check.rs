//! Check definitions.
//!
//! Types are validated before values, so a wrong type is reported ahead of a missing field. The kind of a check depends
//! on which fields are set. If several kinds match, the first gives the main check, as in Consul, and each other one
//! an extra check.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::state::tables::Status;
use agent_node_rules::health::extra_checks;
use agent_node_rules::health::spec::{CheckKind, CheckSpec, TlsOptions};
use agent_node_rules::plugin::tls::PluginTls;
use serde_json::{Map, Value};

use super::duration::milliseconds;
use super::plugin_tls::decode_plugin_tls;
use super::{DEREGISTER_MS_MIN, DecodeError, Defaults, Fields, INTERVAL_MS_MIN, Source, validation_error};

/// Whether `name` is a field of a check, in the spelling of the HTTP API.
#[doc(hidden)]
pub fn is_check_field(name: &str) -> bool {
    FIELDS.contains(&name)
}

/// The fields common to all checks.
pub(super) const FIELDS: &[&str] = &[
    "Name",
    "Notes",
    "Status",
    "Args",
    "ScriptArgs",
    "HTTP",
    "Header",
    "Method",
    "Body",
    "DisableRedirects",
    "TCP",
    "TCPUseTLS",
    "UDP",
    "H2PING",
    "H2PingUseTLS",
    "GRPC",
    "GRPCUseTLS",
    "TLSServerName",
    "TLSSkipVerify",
    "TLSPins",
    "TLSCAFile",
    "TLSCAPem",
    "TLSCertFile",
    "TLSKeyFile",
    "AliasNode",
    "AliasService",
    "DockerContainerID",
    "Shell",
    "Plugin",
    "Config",
    "OSService",
    "TTL",
    "Interval",
    "Timeout",
    "SuccessBeforePassing",
    "FailuresBeforeWarning",
    "FailuresBeforeCritical",
    "DeregisterCriticalServiceAfter",
    "OutputMaxSize",
    "SetsTag",
    "ProxyHTTP",
    "ProxyGRPC",
];

/// Decodes a standalone check: a node check, or a check for a service that is already registered.
///
/// # Errors
/// Returns a [`DecodeError`] with Consul's message if the definition is invalid.
pub fn decode_check(value: &Value, defaults: &Defaults) -> Result<CheckSpec, DecodeError> {
    Ok(decode_checks(value, defaults)?.swap_remove(0))
}

/// Like [`decode_check`], and adds an extra check for each further target.
///
/// # Errors
/// The same as for [`decode_check`].
#[doc(hidden)]
pub fn decode_checks(value: &Value, defaults: &Defaults) -> Result<Vec<CheckSpec>, DecodeError> {
    let mut known = FIELDS.to_vec();
    known.extend(["ID", "ServiceID", "Token"]);
    if defaults.source == Source::File {
        known.push("CheckID");
    }
    let fields = Fields::open(value, &known, defaults.source, "structs.CheckDefinition")?;
    let raw = RawCheck::from_fields(&fields)?;
    let is_named_enough = match defaults.source {
        Source::Http => !raw.name.is_empty(),
        Source::File => !raw.name.is_empty() || !raw.id.is_empty(),
    };
    if !is_named_enough {
        return Err(validation_error("Missing check name"));
    }
    let status = raw.parse_initial_status().ok_or_else(|| validation_error("Bad check status"))?;
    if raw.sets_tag.is_some() && raw.service_id.is_empty() {
        return Err(validation_error("Invalid check: SetsTag needs ServiceID, because a node has no tags"));
    }
    let mut check = raw.into_decoded(status)?;
    if check.main.id.is_empty() {
        check.main.id.clone_from(&check.main.name);
    }
    Ok(check.into_specs().collect())
}

/// A valid check definition, whose ID and name may still be missing.
pub(super) struct DecodedCheck {
    pub(super) main: CheckSpec,
    further_targets: Vec<CheckKind>,
}

impl DecodedCheck {
    /// Returns the main check, and then the extra checks.
    pub(super) fn into_specs(self) -> impl Iterator<Item = CheckSpec> {
        let DecodedCheck { main, further_targets } = self;
        let extra =
            |kind: CheckKind| CheckSpec { id: extra_checks::id_of(&main.id, kind.as_str()), kind, ..main.clone() };
        let extras: Vec<CheckSpec> = further_targets.into_iter().map(extra).collect();
        std::iter::once(main).chain(extras).map(|mut spec| {
            spec.plugin_tls.take_if(|_| !matches!(spec.kind, CheckKind::Plugin { .. }));
            spec
        })
    }
}

impl From<CheckSpec> for DecodedCheck {
    fn from(main: CheckSpec) -> DecodedCheck {
        DecodedCheck { main, further_targets: Vec::new() }
    }
}

/// Parses a check nested in a service definition, without validating its values.
pub(super) fn parse_nested_check(value: &Value, source: Source) -> Result<RawCheck, DecodeError> {
    let mut known = FIELDS.to_vec();
    known.extend(["CheckID", "ServiceID"]);
    if source == Source::File {
        known.extend(["ID", "Token"]);
    }
    RawCheck::from_fields(&Fields::open(value, &known, source, "structs.CheckType")?)
}

/// A parsed check whose values are not yet validated. Durations are in nanoseconds.
#[derive(Debug)]
pub(super) struct RawCheck {
    source: Source,
    id: String,
    name: String,
    notes: String,
    service_id: String,
    token: String,
    status: String,
    args: Vec<String>,
    http: String,
    header: BTreeMap<String, Vec<String>>,
    method: String,
    body: String,
    disable_redirects: bool,
    tcp: String,
    tcp_use_tls: bool,
    udp: String,
    grpc: String,
    grpc_use_tls: bool,
    h2ping: String,
    h2ping_use_tls: bool,
    tls: TlsOptions,
    plugin_tls: Option<Arc<PluginTls>>,
    alias_node: String,
    alias_service: String,
    docker_container_id: String,
    os_service: String,
    plugin: String,
    config: Map<String, Value>,
    ttl: i64,
    interval: i64,
    timeout: i64,
    deregister_after: i64,
    success_before_passing: u32,
    failures_before_warning: Option<u32>,
    failures_before_critical: u32,
    output_size_max: i64,
    sets_tag: Option<String>,
}

impl RawCheck {
    fn from_fields(fields: &Fields<'_>) -> Result<RawCheck, DecodeError> {
        let flag = |name| Ok(fields.flag(name)?.unwrap_or(false));
        let either = |first, second| {
            let text = fields.string(first)?;
            if text.is_empty() { fields.string(second) } else { Ok(text) }
        };
        let args = fields.strings("Args")?;
        let warning = fields.get("FailuresBeforeWarning").map(|_| fields.count("FailuresBeforeWarning"));
        Ok(RawCheck {
            source: fields.source(),
            id: either("CheckID", "ID")?,
            name: fields.string("Name")?,
            notes: fields.string("Notes")?,
            service_id: fields.string("ServiceID")?,
            token: fields.string("Token")?,
            status: fields.string("Status")?,
            args: if args.is_empty() { fields.strings("ScriptArgs")? } else { args },
            http: fields.string("HTTP")?,
            header: fields.header("Header")?,
            method: fields.string("Method")?,
            body: fields.string("Body")?,
            disable_redirects: flag("DisableRedirects")?,
            tcp: fields.string("TCP")?,
            tcp_use_tls: flag("TCPUseTLS")?,
            udp: fields.string("UDP")?,
            grpc: fields.string("GRPC")?,
            grpc_use_tls: flag("GRPCUseTLS")?,
            h2ping: fields.string("H2PING")?,
            h2ping_use_tls: fields.flag("H2PingUseTLS")?.unwrap_or(true),
            tls: TlsOptions { server_name: fields.string("TLSServerName")?, skip_verify: flag("TLSSkipVerify")? },
            plugin_tls: decode_plugin_tls(fields)?,
            alias_node: fields.string("AliasNode")?,
            alias_service: fields.string("AliasService")?,
            docker_container_id: fields.string("DockerContainerID")?,
            os_service: fields.string("OSService")?,
            plugin: fields.string("Plugin")?,
            config: fields
                .map("Config", "map[string]interface {}")?
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            ttl: fields.duration("TTL")?,
            interval: fields.duration("Interval")?,
            timeout: fields.duration("Timeout")?,
            deregister_after: fields.duration("DeregisterCriticalServiceAfter")?,
            success_before_passing: fields.count("SuccessBeforePassing")?,
            failures_before_warning: warning.transpose()?,
            failures_before_critical: fields.count("FailuresBeforeCritical")?,
            output_size_max: fields.integer("OutputMaxSize")?,
            sets_tag: Some(fields.string("SetsTag")?).filter(|tag| !tag.is_empty()),
        })
    }

    /// Parses the check's initial status. Returns `Some(None)` if the status is not set, and `None` if it is not a
    /// valid Consul status.
    pub(super) fn parse_initial_status(&self) -> Option<Option<Status>> {
        if self.status.is_empty() { Some(None) } else { Status::parse(&self.status).map(Some) }
    }

    /// If Consul can run this check but lictor cannot, returns the reason.
    fn unsupported_reason(&self) -> Option<&'static str> {
        let reason = "OSService checks are not supported; use a script check (Args) instead";
        (!self.os_service.is_empty()).then_some(reason)
    }

    /// Whether a plugin runs the whole check, which has no other target such as `HTTP` or `Args`.
    fn is_plugin_check(&self) -> bool {
        let others = [&self.http, &self.tcp, &self.udp, &self.grpc, &self.h2ping];
        !self.plugin.is_empty() && self.args.is_empty() && others.iter().all(|target| target.is_empty())
    }

    /// Rejects invalid combinations of fields.
    pub(super) fn validate(&self) -> Result<(), DecodeError> {
        let targets = [&self.http, &self.tcp, &self.udp, &self.grpc, &self.h2ping, &self.plugin];
        let runs = targets.iter().any(|target| !target.is_empty()) || !self.args.is_empty();
        let alias = !self.alias_node.is_empty() || !self.alias_service.is_empty();
        let reason = if let Some(reason) = self.unsupported_reason() {
            // Accept an unsupported check in a file, so that the agent and its other services still start. See
            // `into_decoded`.
            if self.source == Source::File {
                return Ok(());
            }
            reason
        } else if self.plugin.is_empty() && !self.config.is_empty() {
            "Config is only valid for plugin checks, but Plugin is not set. Set Plugin to \
                 the plugin's name."
        } else if !self.is_plugin_check() && self.plugin_tls.as_deref().is_some_and(PluginTls::has_plugin_only_settings)
        {
            "TLSPins, TLSCAFile, TLSCAPem, TLSCertFile and TLSKeyFile are only valid for plugin checks. Use the \
             http-json plugin, or remove them."
        } else if self.interval > 0 && self.ttl > 0 {
            "Interval and TTL cannot both be specified"
        } else if runs && self.interval <= 0 {
            "Interval must be > 0 for Script, HTTP, or TCP checks"
        } else if runs && alias {
            "Interval cannot be set for Alias checks"
        } else if alias && self.ttl > 0 {
            "TTL must be not be set for Alias checks"
        } else if !runs && !alias && self.ttl <= 0 {
            "TTL must be > 0 for TTL checks"
        } else if self.sets_tag.is_some() && self.deregister_after > 0 {
            "SetsTag and DeregisterCriticalServiceAfter cannot both be specified. Use a second check for health."
        } else if self.output_size_max < 0 {
            "MaxOutputMaxSize must be positive"
        } else if self.failures_before_warning.is_some_and(|warning| warning > self.failures_before_critical) {
            "FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
        } else {
            return Ok(());
        };
        Err(validation_error(format!("Invalid check: {reason}")))
    }

    /// Validates the check and applies defaults. The ID stays empty unless the definition sets an ID.
    pub(super) fn into_decoded(self, initial_status: Option<Status>) -> Result<DecodedCheck, DecodeError> {
        self.validate()?;
        if let Some(reason) = self.unsupported_reason() {
            return Ok(self.into_always_critical_check(reason).into());
        }
        let floor = |value: u64, least: u64| if value == 0 { 0 } else { value.max(least) };
        let mut kinds = self.kinds();
        let main = CheckSpec {
            id: self.id.clone(),
            name: self.name.clone(),
            notes: self.notes.clone(),
            service_id: self.service_id.clone(),
            initial_status,
            interval_ms: floor(milliseconds(self.interval), INTERVAL_MS_MIN),
            timeout_ms: milliseconds(self.timeout),
            success_before_passing: self.success_before_passing,
            failures_before_warning: self.failures_before_warning.unwrap_or(self.failures_before_critical),
            failures_before_critical: self.failures_before_critical,
            deregister_critical_service_after_ms: floor(milliseconds(self.deregister_after), DEREGISTER_MS_MIN),
            output_bytes_max: usize::try_from(self.output_size_max).unwrap_or(0),
            token: self.token.clone(),
            plugin_tls: self.plugin_tls.clone(),
            sets_tag: self.sets_tag.clone(),
            kind: kinds.remove(0),
            ..CheckSpec::default()
        };
        Ok(DecodedCheck { main, further_targets: kinds })
    }

    /// Converts an unsupported check into a check that never runs. The check is critical because the service's health
    /// is unknown, and the check's notes give the reason.
    fn into_always_critical_check(self, reason: &str) -> CheckSpec {
        CheckSpec {
            id: self.id,
            name: self.name,
            notes: format!("{} {reason}", self.notes).trim_start().to_owned(),
            service_id: self.service_id,
            initial_status: Some(Status::Critical),
            token: self.token,
            sets_tag: self.sets_tag,
            ..CheckSpec::default()
        }
    }

    /// Returns the kind of each target, in Consul's order of precedence. A valid check has at least one.
    fn kinds(&self) -> Vec<CheckKind> {
        let tls = || self.tls.clone();
        let mut kinds = Vec::new();
        if self.ttl > 0 {
            kinds.push(CheckKind::Ttl { ttl_ms: milliseconds(self.ttl) });
        }
        if !self.http.is_empty() {
            kinds.push(CheckKind::Http {
                url: self.http.clone(),
                method: self.method.clone(),
                header: self.header.clone(),
                body: self.body.clone(),
                disable_redirects: self.disable_redirects,
                tls: tls(),
            });
        }
        if !self.tcp.is_empty() {
            kinds.push(CheckKind::Tcp { address: self.tcp.clone(), use_tls: self.tcp_use_tls, tls: tls() });
        }
        if !self.udp.is_empty() {
            kinds.push(CheckKind::Udp { address: self.udp.clone() });
        }
        if !self.grpc.is_empty() {
            kinds.push(CheckKind::Grpc { target: self.grpc.clone(), use_tls: self.grpc_use_tls, tls: tls() });
        }
        if !self.h2ping.is_empty() {
            kinds.push(CheckKind::H2ping { address: self.h2ping.clone(), use_tls: self.h2ping_use_tls, tls: tls() });
        }
        if !self.args.is_empty() && !self.docker_container_id.is_empty() {
            kinds.push(CheckKind::Docker { container: self.docker_container_id.clone(), args: self.args.clone() });
        } else if !self.args.is_empty() {
            kinds.push(CheckKind::Script { args: self.args.clone() });
        }
        if !self.plugin.is_empty() {
            let config = Value::Object(self.config.clone()).to_string();
            kinds.push(CheckKind::Plugin { plugin: self.plugin.clone(), config });
        }
        if kinds.is_empty() {
            kinds.push(CheckKind::Alias { node: self.alias_node.clone(), service: self.alias_service.clone() });
        }
        kinds
    }
}
