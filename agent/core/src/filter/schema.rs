//! The selectors of each record family, and the operators that they support.
//!
//! Selector names are Consul's JSON field names. As in Consul, indexes, check definitions and opaque proxy
//! configuration cannot be selected.

use super::parser::Operator;

/// A kind of record that an endpoint lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// `/v1/catalog/nodes`: [`super::NodeRow`].
    Nodes,
    /// `/v1/catalog/service/:name`: [`super::InstanceRow`].
    Instances,
    /// `/v1/catalog/node/:name`, `/v1/catalog/node-services/:name`, `/v1/agent/services`:
    /// [`crate::state::tables::Service`].
    Services,
    /// `/v1/health/node`, `/v1/health/checks`, `/v1/health/state`, `/v1/agent/checks`:
    /// [`crate::state::tables::Check`].
    Checks,
    /// `/v1/health/service/:name`: [`super::HealthRow`].
    Health,
    /// The identity that the selector of a binding rule is evaluated against: [`crate::acl::login::Identity`].
    Login,
    /// Binding rules of a `kubernetes` auth method: [`crate::acl::login::Identity`].
    KubernetesLogin,
    /// `/v1/connect/intentions`: `agent_mesh_rules::intention::Intention`.
    Intentions,
    /// `/v1/sites`: `agent_fleet_records::report::SiteOverview`.
    Sites,
    /// The gossip members that `/v1/agent/members` lists, each as a [`super::JsonRow`].
    Members,
    /// `/v1/config/:kind`: [`super::JsonRow`]. The fields depend on the kind, so the caller validates
    /// [`super::Filter::fields`].
    ConfigEntries,
    /// `/v1/acl/tokens`: [`super::JsonRow`].
    Tokens,
    /// The items of `/v1/exported-services`: [`super::JsonRow`].
    ExportedServices,
}

impl RecordKind {
    pub(super) fn record_shape(self) -> &'static Shape {
        match self {
            RecordKind::Nodes => &NODE_SHAPE,
            RecordKind::Instances => &INSTANCE_SHAPE,
            RecordKind::Services => &SERVICE_SHAPE,
            RecordKind::Checks => &CHECK_SHAPE,
            RecordKind::Health => &HEALTH_SHAPE,
            RecordKind::Login => &LOGIN_SHAPE,
            RecordKind::KubernetesLogin => &KUBERNETES_LOGIN_SHAPE,
            RecordKind::Intentions => &INTENTION_SHAPE,
            RecordKind::Sites => &SITE_SHAPE,
            RecordKind::Members => &MEMBER_SHAPE,
            RecordKind::ConfigEntries => &Shape::Untyped,
            RecordKind::Tokens => &TOKEN_SHAPE,
            RecordKind::ExportedServices => &EXPORTED_SERVICE_SHAPE,
        }
    }
}

/// The type of a record, or of a field that a filter can select.
#[derive(Debug)]
pub(super) enum Shape {
    Text,
    Int,
    Bool,
    Strings,
    Map(&'static Shape),
    Record(&'static [(&'static str, &'static Shape)]),
    /// A list of records. A selector applies to each of them.
    Records(&'static Shape),
    /// JSON of any type, with any fields.
    Untyped,
}

impl Shape {
    /// Returns the type of the field that the selector `path` names.
    ///
    /// # Errors
    /// `path` is invalid. The error value is the number of segments up to and including the first invalid one.
    pub(super) fn resolve(&self, path: &[String]) -> Result<&Shape, usize> {
        let Some((head, rest)) = path.split_first() else { return Ok(self) };
        let found = match self {
            Shape::Text | Shape::Int | Shape::Bool | Shape::Strings => None,
            Shape::Map(value) => Some(*value),
            Shape::Record(fields) => fields.iter().find(|(name, _)| name == head).map(|(_, field)| *field),
            Shape::Untyped => return Ok(self),
            Shape::Records(record) => return record.resolve(path),
        };
        found.ok_or(1_usize)?.resolve(rest).map_err(|length| length + 1)
    }

    pub(super) fn supports_operator(&self, operator: Operator) -> bool {
        let equality = matches!(operator, Operator::Equal | Operator::NotEqual);
        let membership = matches!(operator, Operator::In | Operator::NotIn);
        let emptiness = matches!(operator, Operator::IsEmpty | Operator::IsNotEmpty);
        match self {
            Shape::Text => !emptiness,
            Shape::Int | Shape::Bool => equality,
            Shape::Strings | Shape::Map(_) => membership || emptiness,
            Shape::Records(_) => emptiness,
            Shape::Record(_) => false,
            Shape::Untyped => true,
        }
    }
}

const TEXT: &Shape = &Shape::Text;
const INT: &Shape = &Shape::Int;
const BOOL: &Shape = &Shape::Bool;
const TEXT_LIST: &Shape = &Shape::Strings;
const TEXT_MAP: &Shape = &Shape::Map(TEXT);
const ADDRESS_MAP: &Shape = &Shape::Map(&Shape::Record(&[("Address", TEXT), ("Port", INT)]));
const WEIGHTS_SHAPE: &Shape = &Shape::Record(&[("Passing", INT), ("Warning", INT)]);
const CONNECT_SHAPE: &Shape = &Shape::Record(&[("Native", BOOL)]);
const PORTS_SHAPE: &Shape = &Shape::Records(&Shape::Record(&[("Name", TEXT), ("Port", INT), ("Default", BOOL)]));
const MESH_GATEWAY_SHAPE: &Shape = &Shape::Record(&[("Mode", TEXT)]);

const PROXY_SHAPE: &Shape = &Shape::Record(&[
    ("DestinationServiceName", TEXT),
    ("DestinationServiceID", TEXT),
    ("LocalServiceAddress", TEXT),
    ("LocalServicePort", INT),
    ("Mode", TEXT),
    ("TransparentProxy", &Shape::Record(&[("OutboundListenerPort", INT)])),
    (
        "Upstreams",
        &Shape::Records(&Shape::Record(&[
            ("DestinationType", TEXT),
            ("DestinationNamespace", TEXT),
            ("DestinationName", TEXT),
            ("Datacenter", TEXT),
            ("LocalBindAddress", TEXT),
            ("LocalBindPort", INT),
            ("MeshGateway", MESH_GATEWAY_SHAPE),
        ])),
    ),
    ("MeshGateway", MESH_GATEWAY_SHAPE),
    (
        "Expose",
        &Shape::Record(&[
            ("Checks", BOOL),
            (
                "Paths",
                &Shape::Records(&Shape::Record(&[
                    ("ListenerPort", INT),
                    ("Path", TEXT),
                    ("LocalPathPort", INT),
                    ("Protocol", TEXT),
                    ("ParsedFromCheck", BOOL),
                ])),
            ),
        ]),
    ),
]);

const NODE_SHAPE: Shape = Shape::Record(&[
    ("ID", TEXT),
    ("Node", TEXT),
    ("Address", TEXT),
    ("Datacenter", TEXT),
    ("TaggedAddresses", TEXT_MAP),
    ("Meta", TEXT_MAP),
]);

const SERVICE_SHAPE: Shape = Shape::Record(&[
    ("Kind", TEXT),
    ("ID", TEXT),
    ("Service", TEXT),
    ("Tags", TEXT_LIST),
    ("Address", TEXT),
    ("TaggedAddresses", ADDRESS_MAP),
    ("Meta", TEXT_MAP),
    ("Port", INT),
    ("Ports", PORTS_SHAPE),
    ("SocketPath", TEXT),
    ("Weights", WEIGHTS_SHAPE),
    ("EnableTagOverride", BOOL),
    ("Proxy", PROXY_SHAPE),
    ("Connect", CONNECT_SHAPE),
]);

const INSTANCE_SHAPE: Shape = Shape::Record(&[
    ("ID", TEXT),
    ("Node", TEXT),
    ("Address", TEXT),
    ("Datacenter", TEXT),
    ("TaggedAddresses", TEXT_MAP),
    ("NodeMeta", TEXT_MAP),
    ("ServiceKind", TEXT),
    ("ServiceID", TEXT),
    ("ServiceName", TEXT),
    ("ServiceTags", TEXT_LIST),
    ("ServiceAddress", TEXT),
    ("ServiceTaggedAddresses", ADDRESS_MAP),
    ("ServiceWeights", WEIGHTS_SHAPE),
    ("ServiceMeta", TEXT_MAP),
    ("ServicePort", INT),
    ("ServicePorts", PORTS_SHAPE),
    ("ServiceSocketPath", TEXT),
    ("ServiceEnableTagOverride", BOOL),
    ("ServiceProxy", PROXY_SHAPE),
    ("ServiceConnect", CONNECT_SHAPE),
]);

const CHECK_SHAPE: Shape = Shape::Record(&[
    ("Node", TEXT),
    ("CheckID", TEXT),
    ("Name", TEXT),
    ("Status", TEXT),
    ("Notes", TEXT),
    ("Output", TEXT),
    ("ServiceID", TEXT),
    ("ServiceName", TEXT),
    ("ServiceTags", TEXT_LIST),
    ("Type", TEXT),
]);

const MEMBER_SHAPE: Shape = Shape::Record(&[
    ("Name", TEXT),
    ("Addr", TEXT),
    ("Port", INT),
    ("Tags", TEXT_MAP),
    ("Status", INT),
    ("ProtocolMin", INT),
    ("ProtocolMax", INT),
    ("ProtocolCur", INT),
    ("DelegateMin", INT),
    ("DelegateMax", INT),
    ("DelegateCur", INT),
]);

const ACL_LINKS_SHAPE: &Shape = &Shape::Records(&Shape::Record(&[("ID", TEXT), ("Name", TEXT)]));

const TOKEN_SHAPE: Shape = Shape::Record(&[
    ("AccessorID", TEXT),
    ("Description", TEXT),
    ("Local", BOOL),
    ("Legacy", BOOL),
    ("AuthMethod", TEXT),
    ("CreateTime", TEXT),
    ("ExpirationTime", TEXT),
    ("Policies", ACL_LINKS_SHAPE),
    ("Roles", ACL_LINKS_SHAPE),
    ("ServiceIdentities", &Shape::Records(&Shape::Record(&[("ServiceName", TEXT), ("Datacenters", TEXT_LIST)]))),
    ("NodeIdentities", &Shape::Records(&Shape::Record(&[("NodeName", TEXT), ("Datacenter", TEXT)]))),
    (
        "TemplatedPolicies",
        &Shape::Records(&Shape::Record(&[
            ("TemplateName", TEXT),
            ("TemplateVariables", &Shape::Record(&[("Name", TEXT)])),
            ("Datacenters", TEXT_LIST),
        ])),
    ),
]);

const EXPORTED_SERVICE_SHAPE: Shape =
    Shape::Record(&[("Service", TEXT), ("Consumers", &Shape::Record(&[("Peers", TEXT_LIST)]))]);

const LOGIN_SHAPE: Shape = Shape::Record(&[("value", TEXT_MAP), ("list", &Shape::Map(TEXT_LIST))]);

const KUBERNETES_LOGIN_SHAPE: Shape =
    Shape::Record(&[("serviceaccount", &Shape::Record(&[("namespace", TEXT), ("name", TEXT), ("uid", TEXT)]))]);

const INTENTION_SHAPE: Shape = Shape::Record(&[
    ("ID", TEXT),
    ("Description", TEXT),
    ("SourceNS", TEXT),
    ("SourceName", TEXT),
    ("DestinationNS", TEXT),
    ("DestinationName", TEXT),
    ("SourceType", TEXT),
    ("Action", TEXT),
    ("Precedence", INT),
    ("Meta", TEXT_MAP),
]);

const SITE_SHAPE: Shape = Shape::Record(&[
    ("Name", TEXT),
    ("Status", TEXT),
    ("Health", TEXT),
    ("CurrentHealth", TEXT),
    ("Behind", BOOL),
    ("DesiredRevision", INT),
    ("Labels", TEXT_MAP),
    ("HubServer", TEXT),
    ("Transport", TEXT),
    ("Device", &Shape::Record(&[("Node", TEXT), ("Version", TEXT)])),
    ("Report", &SITE_REPORT_SHAPE),
]);

const SITE_REPORT_SHAPE: Shape = Shape::Record(&[
    ("AppliedRevision", INT),
    ("Converged", BOOL),
    ("Rejected", &Shape::Record(&[("Revision", INT), ("Error", TEXT)])),
    ("CanRevert", BOOL),
    ("Reverted", &Shape::Record(&[("Revision", INT)])),
    ("ChecksCritical", INT),
    ("ServiceCount", INT),
    ("ProblemCount", INT),
    ("Services", &Shape::Records(&SITE_SERVICE_SHAPE)),
    ("Problems", &Shape::Records(&SITE_PROBLEM_SHAPE)),
]);

const SITE_SERVICE_SHAPE: Shape =
    Shape::Record(&[("Name", TEXT), ("Passing", INT), ("Warning", INT), ("Critical", INT)]);

const SITE_PROBLEM_SHAPE: Shape =
    Shape::Record(&[("Kind", TEXT), ("Node", TEXT), ("Service", TEXT), ("Name", TEXT), ("Detail", TEXT)]);

const HEALTH_SHAPE: Shape =
    Shape::Record(&[("Node", &NODE_SHAPE), ("Service", &SERVICE_SHAPE), ("Checks", &Shape::Records(&CHECK_SHAPE))]);
