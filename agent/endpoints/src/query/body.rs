//! Decodes prepared query definitions. [`Query::check`] validates them.

use agent_api::definition::{DecodeError, Fields, Source};
use agent_query_rules::prepared::{Failover, Query, QueryDnsSettings, QueryTemplate, ServiceQuery};
use serde_json::Value;

use crate::routes::criteria::reject_other_namespace_in;

/// A section of a query definition: its Go type, the prefix of its fields in errors, and its field names.
struct SectionSchema(&'static str, &'static str, &'static [&'static str]);

const QUERY_SCHEMA: SectionSchema = SectionSchema(
    "structs.PreparedQuery",
    "PreparedQuery",
    &[
        "ID",
        "Name",
        "Session",
        "Token",
        "Template",
        "Service",
        "DNS",
        "CreateIndex",
        "ModifyIndex",
        "Namespace",
        "Partition",
    ],
);

const TEMPLATE_SCHEMA: SectionSchema = SectionSchema(
    "structs.QueryTemplateOptions",
    "QueryTemplateOptions.Template",
    &["Type", "Regexp", "RemoveEmptyTags"],
);

const SERVICE_QUERY_SCHEMA: SectionSchema = SectionSchema(
    "structs.ServiceQuery",
    "ServiceQuery.Service",
    &[
        "Service",
        "Failover",
        "OnlyPassing",
        "IgnoreCheckIDs",
        "Near",
        "Tags",
        "NodeMeta",
        "ServiceMeta",
        "Connect",
        "Namespace",
        "Partition",
    ],
);

const FAILOVER_SCHEMA: SectionSchema = SectionSchema(
    "structs.QueryDatacenterOptions",
    "QueryDatacenterOptions.Service.Failover",
    &["NearestN", "Datacenters", "Targets"],
);

const FAILOVER_TARGET_SCHEMA: SectionSchema =
    SectionSchema("structs.QueryFailoverTarget", "QueryFailoverTarget.Service.Failover.Targets", &["Datacenter"]);

const DNS_SCHEMA: SectionSchema = SectionSchema("structs.QueryDNSOptions", "QueryDNSOptions.DNS", &["TTL"]);

impl SectionSchema {
    fn fields<'a>(&self, value: &'a Value, source: Source) -> Result<Fields<'a>, DecodeError> {
        let SectionSchema(go_type, owner, members) = self;
        reject_other_namespace_in(value)?;
        Ok(Fields::open(value, members, source, go_type)?.of(owner))
    }

    /// Returns the fields of this section, which is nested in `whole` under the key `name`. A missing section is empty.
    fn nested_fields<'a>(&self, whole: &Fields<'a>, name: &str) -> Result<Fields<'a>, DecodeError> {
        match whole.get(name) {
            Some(value) if !value.is_object() && whole.source() == Source::Http => {
                Err(whole.mismatch(value, name, self.0))
            }
            part => self.fields(part.unwrap_or(&Value::Null), whole.source()),
        }
    }
}

/// Decodes a query, ignoring any indexes that the client sent.
///
/// # Errors
/// A field is unknown or has the wrong type.
pub(crate) fn decode(body: &Value, source: Source) -> Result<Query, DecodeError> {
    let fields = QUERY_SCHEMA.fields(body, source)?;
    let template = TEMPLATE_SCHEMA.nested_fields(&fields, "Template")?;
    Ok(Query {
        id: fields.string("ID")?,
        name: fields.string("Name")?,
        session: fields.string("Session")?,
        token: fields.string("Token")?,
        template: QueryTemplate {
            kind: template.string("Type")?,
            regexp: template.string("Regexp")?,
            remove_empty_tags: template.flag("RemoveEmptyTags")?.unwrap_or(false),
        },
        service: decode_service_query(&SERVICE_QUERY_SCHEMA.nested_fields(&fields, "Service")?)?,
        dns: QueryDnsSettings { ttl: DNS_SCHEMA.nested_fields(&fields, "DNS")?.string("TTL")? },
        ..Query::default()
    })
}

fn decode_service_query(fields: &Fields<'_>) -> Result<ServiceQuery, DecodeError> {
    let failover = FAILOVER_SCHEMA.nested_fields(fields, "Failover")?;
    let map = |name: &str| fields.get(name).map(|_| fields.string_map(name)).transpose();
    Ok(ServiceQuery {
        service: fields.string("Service")?,
        failover: Failover {
            nearest_n: failover.integer("NearestN")?,
            datacenters: decode_failover_datacenters(&failover)?,
            ..Failover::default()
        },
        only_passing: fields.flag("OnlyPassing")?.unwrap_or(false),
        ignore_check_ids: decode_optional_strings(fields, "IgnoreCheckIDs")?,
        near: fields.string("Near")?,
        tags: decode_optional_strings(fields, "Tags")?,
        node_meta: map("NodeMeta")?,
        service_meta: map("ServiceMeta")?,
        connect: fields.flag("Connect")?.unwrap_or(false),
    })
}

/// Returns the failover datacenters. Newer clients list them in `Targets`.
fn decode_failover_datacenters(failover: &Fields<'_>) -> Result<Option<Vec<String>>, DecodeError> {
    let named = decode_optional_strings(failover, "Datacenters")?;
    let targets = match failover.get("Targets") {
        None => return Ok(named),
        Some(Value::Array(targets)) => targets,
        Some(other) => return Err(failover.mismatch(other, "Targets", "[]structs.QueryFailoverTarget")),
    };
    let targets: Vec<String> = targets
        .iter()
        .map(|target| FAILOVER_TARGET_SCHEMA.fields(target, failover.source())?.string("Datacenter"))
        .collect::<Result<_, _>>()?;
    Ok(if targets.is_empty() { named } else { Some(named.into_iter().flatten().chain(targets).collect()) })
}

/// Reads an optional list, preserving the difference between empty and missing.
fn decode_optional_strings(fields: &Fields<'_>, name: &str) -> Result<Option<Vec<String>>, DecodeError> {
    fields.get(name).map(|_| fields.strings(name)).transpose()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failover_targets_are_decoded_into_an_ordered_list_of_datacenters() {
        let datacenters = |failover: Value| {
            let query = decode(&json!({"Service": {"Service": "web", "Failover": failover}}), Source::Http);
            query.map(|query| query.service.failover.datacenters).map_err(|error| error.http_text())
        };
        let named = |names: &[&str]| Ok(Some(names.iter().map(ToString::to_string).collect()));
        let targets = json!([{"Peer": "", "Datacenter": "dc3"}, {"Datacenter": "dc2"}]);
        assert_eq!(datacenters(json!({"Datacenters": null, "Targets": targets})), named(&["dc3", "dc2"]));
        assert_eq!(datacenters(json!({"Datacenters": ["dc4"], "Targets": null})), named(&["dc4"]));
        assert_eq!(datacenters(json!({"Targets": []})), Ok(None));
        let peer = datacenters(json!({"Targets": [{"Peer": "shop"}]}));
        assert_eq!(peer, Err("Request decode failed: json: unknown field \"Peer\"".into()));
    }
}
