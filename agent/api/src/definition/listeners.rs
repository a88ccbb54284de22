//! The `Ports` and `SocketPath` fields of a service.

use agent_core::state::catalog::{NamedPort, ServiceListeners};
use serde_json::Value;

use super::{DecodeError, Fields, validation_error};

/// The maximum number of ports of one service instance.
const PORTS_MAX: usize = 64;

/// The maximum length of a port name in bytes, because DNS uses the name as a label.
const NAME_BYTES_MAX: usize = 63;

/// The maximum length of a socket path in bytes, which is Linux's limit for paths.
const PATH_BYTES_MAX: usize = 4096;

/// Decodes and validates the listeners of a service. If no port is marked as the default, the first port is the
/// default.
///
/// # Errors
/// A field has the wrong type, or the ports conflict.
pub fn decode_listeners(service: &Fields<'_>) -> Result<ServiceListeners, DecodeError> {
    let socket_path = service.string("SocketPath")?;
    if socket_path.len() > PATH_BYTES_MAX {
        return Err(validation_error(format!("Invalid SocketPath: must be at most {PATH_BYTES_MAX} bytes")));
    }
    let written = service.list("Ports", "structs.ServicePorts")?;
    if written.len() > PORTS_MAX {
        return Err(invalid_ports_error(&format!("a service can have at most {PORTS_MAX} ports")));
    }
    let mut ports: Vec<NamedPort> = Vec::new();
    for value in written {
        let port = decode_named_port(service, value)?;
        if ports.iter().any(|other| other.name.eq_ignore_ascii_case(&port.name)) {
            return Err(invalid_ports_error(&format!("the name {:?} is used more than once", port.name)));
        }
        if port.default && ports.iter().any(|other| other.default) {
            return Err(invalid_ports_error("only one port can be the Default"));
        }
        ports.push(port);
    }
    let default_at = ports.iter().position(|port| port.default).unwrap_or(0);
    if let Some(default) = ports.get_mut(default_at) {
        default.default = true;
        // Allow `Port` if it equals the default port. API responses contain both `Port` and `Ports`, and a client may
        // send such a response back unchanged as a registration.
        if ![0, i64::from(default.port)].contains(&service.integer("Port")?) {
            return Err(invalid_ports_error("Port and Ports are mutually exclusive: remove Port"));
        }
        if !matches!(service.string("Kind")?.as_str(), "" | "typical") {
            return Err(ports_not_allowed_error());
        }
    }
    Ok(ServiceListeners { ports, socket_path })
}

fn decode_named_port(service: &Fields<'_>, value: &Value) -> Result<NamedPort, DecodeError> {
    let fields = Fields::open(value, &["Name", "Port", "Default"], service.source(), "structs.ServicePort")?;
    let fields = fields.of("ServicePort");
    let name = fields.string("Name")?;
    if name.trim().is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(invalid_ports_error(&format!("each port needs a Name of 1 to {NAME_BYTES_MAX} bytes")));
    }
    let Ok(port @ 1..) = u16::try_from(fields.integer("Port")?) else {
        return Err(invalid_ports_error(&format!("the Port of {name:?} must be between 1 and 65535")));
    };
    Ok(NamedPort { name, port, default: fields.flag("Default")?.unwrap_or(false) })
}

pub(super) fn ports_not_allowed_error() -> DecodeError {
    invalid_ports_error("a proxy or gateway has only one port: use Port")
}

fn invalid_ports_error(reason: &str) -> DecodeError {
    validation_error(format!("Invalid Ports: {reason}"))
}
