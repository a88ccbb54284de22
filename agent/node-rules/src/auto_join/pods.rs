//! Selects the join addresses from a Kubernetes `PodList`.

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;

/// The pod annotation with the gossip port: a number, or the name of a container port.
const PORT_ANNOTATION: &str = "consul.hashicorp.com/auto-join-port";

/// Returns the addresses of the running pods that are not marked as unready. An address has a port only if its pod has
/// the port annotation.
pub fn pod_join_addresses(pod_list: &Value, host_network: bool) -> impl Iterator<Item = String> {
    array_elements(&pod_list["items"]).filter_map(move |pod| pod_join_address(pod, host_network))
}

fn array_elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn pod_join_address(pod: &Value, host_network: bool) -> Option<String> {
    let status = &pod["status"];
    let is_unready = |condition: &Value| condition["type"] == "Ready" && condition["status"] != "True";
    if status["phase"] != "Running" || array_elements(&status["conditions"]).any(is_unready) {
        return None;
    }
    let ip: IpAddr = status[if host_network { "hostIP" } else { "podIP" }].as_str()?.parse().ok()?;
    let annotation = pod["metadata"]["annotations"][PORT_ANNOTATION].as_str().unwrap_or_default();
    if annotation.is_empty() {
        return Some(ip.to_string());
    }
    let ports = array_elements(&pod["spec"]["containers"]).flat_map(|container| array_elements(&container["ports"]));
    let field = if host_network { "hostPort" } else { "containerPort" };
    let mut named = ports.filter(|port| port["name"] == annotation).filter_map(|port| port[field].as_u64());
    let port = named.find(|port| *port != 0).or_else(|| annotation.parse().ok())?;
    Some(SocketAddr::new(ip, u16::try_from(port).ok()?).to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ready_pods_with_a_usable_address_are_joined() {
        let pod = |phase: &str, ready: &str, ip: &str, port: &str| {
            json!({
                "metadata": {"annotations": {PORT_ANNOTATION: port}},
                "spec": {"containers": [{"ports": [
                    {"name": "serf", "containerPort": 8301, "hostPort": 9301}, {"name": "inner", "containerPort": 7301},
                ]}]},
                "status": {"phase": phase, "podIP": ip, "hostIP": "10.9.9.9", "conditions": [{"type": "Ready", "status": ready}]},
            })
        };
        let pods = json!({"items": [
            pod("Running", "True", "10.0.0.1", ""),
            pod("Running", "True", "fd00::2", "serf"),
            pod("Running", "True", "10.0.0.3", "inner"),
            pod("Running", "True", "", "99"),
            pod("Running", "True", "10.0.0.5", "absent"),
            pod("Running", "False", "10.0.0.6", ""),
            pod("Pending", "True", "10.0.0.7", ""),
        ]});
        assert_eq!(
            pod_join_addresses(&pods, false).collect::<Vec<_>>(),
            ["10.0.0.1", "[fd00::2]:8301", "10.0.0.3:7301"]
        );
        assert_eq!(pod_join_addresses(&pods, true).collect::<Vec<_>>(), ["10.9.9.9", "10.9.9.9:9301", "10.9.9.9:99"]);
    }
}
