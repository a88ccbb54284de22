//! JSON views of health checks.

use std::collections::BTreeMap;

use agent_compat::duration;
use agent_core::state::tables::{Check, Index};
use agent_node_rules::local::LocalCheck;
use serde::{Serialize, Serializer};

use super::{is_false, non_empty_tags};

/// A check in the catalog's format.
pub type CheckView<'a> = GenericCheckView<'a, &'a [String], DefinitionView<'a>>;

/// A check in the format of `/v1/agent/health/service`: an empty type, `null` for no tags, and an empty definition with
/// all fields present.
pub type AgentCheckView<'a> = GenericCheckView<'a, Option<&'a [String]>, EmptyDefinitionView>;

/// A check in a transaction result, with `null` for no tags.
pub type TxnCheckView<'a> = GenericCheckView<'a, Option<&'a [String]>, DefinitionView<'a>>;

/// A check, generic over the format of its tags and definition.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct GenericCheckView<'a, Tags, Definition> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    status: &'static str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: Tags,
    r#type: &'a str,
    definition: Definition,
    create_index: Index,
    modify_index: Index,
}

impl<'a, Tags, Definition> GenericCheckView<'a, Tags, Definition> {
    fn of(check: &'a Check, service_tags: Tags, definition: Definition) -> Self {
        GenericCheckView {
            node: &check.node,
            check_id: &check.id,
            name: &check.name,
            status: check.status.as_str(),
            notes: &check.notes,
            output: &check.output,
            service_id: &check.service_id,
            service_name: &check.service_name,
            service_tags,
            r#type: &check.kind,
            definition,
            create_index: check.create_index,
            modify_index: check.modify_index,
        }
    }
}

impl<'a> CheckView<'a> {
    /// Creates the view of a catalog check or a local check.
    pub fn new(check: &'a Check) -> Self {
        GenericCheckView::of(check, check.service_tags.as_slice(), DefinitionView::new(check))
    }
}

impl<'a> TxnCheckView<'a> {
    /// Creates the view of a catalog check.
    pub fn new(check: &'a Check) -> Self {
        GenericCheckView::of(check, non_empty_tags(&check.service_tags), DefinitionView::new(check))
    }
}

impl<'a> AgentCheckView<'a> {
    /// Creates the view of a local check.
    pub fn new(check: &'a Check) -> Self {
        let printed = GenericCheckView::of(check, non_empty_tags(&check.service_tags), EmptyDefinitionView::EMPTY);
        GenericCheckView { r#type: "", create_index: 0, modify_index: 0, ..printed }
    }
}

/// A check with its interval and timeout, in the format of `/v1/agent/checks`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LocalCheckView<'a> {
    #[serde(flatten)]
    check: CheckView<'a>,
    #[serde(skip_serializing_if = "GoDuration::is_zero")]
    interval: GoDuration,
    #[serde(skip_serializing_if = "GoDuration::is_zero")]
    timeout: GoDuration,
}

impl<'a> LocalCheckView<'a> {
    /// Creates the view of a local check.
    pub fn new(LocalCheck { check, spec, .. }: &'a LocalCheck) -> Self {
        let interval = GoDuration(spec.interval_ms);
        let timeout = GoDuration(spec.timeout_ms);
        LocalCheckView { check: CheckView::new(check), interval, timeout }
    }
}

/// Milliseconds, serialized as a Go duration string.
#[derive(Clone, Copy, Debug)]
struct GoDuration(u64);

impl GoDuration {
    fn is_zero(&self) -> bool {
        self.0 == 0
    }
}

impl Serialize for GoDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&duration::format_ms(self.0))
    }
}

/// A check definition, with empty fields omitted.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DefinitionView<'a> {
    #[serde(skip_serializing_if = "GoDuration::is_zero")]
    interval: GoDuration,
    #[serde(skip_serializing_if = "GoDuration::is_zero")]
    timeout: GoDuration,
    #[serde(skip_serializing_if = "GoDuration::is_zero")]
    deregister_critical_service_after: GoDuration,
    #[serde(rename = "HTTP", skip_serializing_if = "str::is_empty")]
    http: &'a str,
    #[serde(rename = "TLSServerName", skip_serializing_if = "str::is_empty")]
    tls_server_name: &'a str,
    #[serde(rename = "TLSSkipVerify", skip_serializing_if = "is_false")]
    tls_skip_verify: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    header: &'a BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    method: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    body: &'a str,
    #[serde(rename = "TCP", skip_serializing_if = "str::is_empty")]
    tcp: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_name: Option<&'a str>,
}

impl<'a> DefinitionView<'a> {
    fn new(check: &'a Check) -> Self {
        let definition = &check.definition;
        let session_name = check.required_session_name();
        DefinitionView {
            interval: GoDuration(definition.interval_ms),
            timeout: GoDuration(definition.timeout_ms),
            deregister_critical_service_after: GoDuration(definition.deregister_critical_service_after_ms),
            http: &definition.http,
            tls_server_name: &definition.tls_server_name,
            tls_skip_verify: definition.tls_skip_verify,
            header: &definition.header,
            method: &definition.method,
            body: if session_name.is_some() { "" } else { definition.body.as_str() },
            tcp: &definition.tcp,
            session_name,
        }
    }
}

/// An empty check definition with all fields present.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EmptyDefinitionView {
    interval: &'static str,
    timeout: &'static str,
    deregister_critical_service_after: &'static str,
    #[serde(rename = "HTTP")]
    http: &'static str,
    header: Option<()>,
    method: &'static str,
    body: &'static str,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
    #[serde(rename = "TCP")]
    tcp: &'static str,
}

impl EmptyDefinitionView {
    const EMPTY: EmptyDefinitionView = EmptyDefinitionView {
        interval: "0s",
        timeout: "0s",
        deregister_critical_service_after: "0s",
        http: "",
        header: None,
        method: "",
        body: "",
        tls_skip_verify: false,
        tcp: "",
    };
}
