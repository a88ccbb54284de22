//! Derives services from a container's published ports, using registrator's labels and environment variables.
//!
//! A [`Container`] holds a container's description from the Docker Engine API. Each published port is converted to the
//! body of an ordinary service registration request, so all registrations use the same decoder and validator.
//! `SERVICE_80_NAME` applies only to port 80, and `SERVICE_NAME` applies to all ports. Unknown labels become
//! service metadata. An unknown environment variable does so only if it names a port, because an application may have
//! its own `SERVICE_` variables.

mod check_labels;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::local::ExternalServiceSource;
use crate::secret::{has_credentials, is_credential_name};

/// The length of a short container ID.
const SHORT_ID_LEN: usize = 12;

/// The maximum number of variables that one message names.
const UNPUBLISHED_NAMES_MAX: usize = 16;

/// The default check interval.
const DEFAULT_CHECK_INTERVAL: &str = "10s";

/// A container as described by the Engine API. Omitted fields are empty.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct Container {
    /// The container ID.
    pub id: String,
    /// The container name, with a leading slash.
    pub name: String,
    /// The run state.
    pub state: ContainerState,
    /// The configuration.
    pub config: Config,
    /// The addresses and ports.
    pub network_settings: Network,
}

/// A container's run state.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerState {
    /// Whether the container is running or about to restart.
    pub running: bool,
    /// Whether the container has exited and is about to restart.
    pub restarting: bool,
    /// Whether the container's processes are frozen.
    pub paused: bool,
    /// The result of the container's own `HEALTHCHECK`, if it has one.
    pub health: Option<Health>,
}

/// The result of a container's own `HEALTHCHECK`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`. Podman sends an empty string for a container without a check.
    pub status: String,
}

impl ContainerState {
    /// Returns the reason why a running container must not receive traffic, or `None` if it may receive traffic.
    pub fn unavailable_reason(&self) -> Option<&'static str> {
        match self.health.as_ref().map(|health| health.status.as_str()) {
            _ if self.paused => Some("The container is paused."),
            Some("starting") => Some(
                "The container's HEALTHCHECK has not passed yet. Podman without systemd never runs it: in that case, \
                 run `podman healthcheck run CONTAINER` periodically, or start the container with `--no-healthcheck`.",
            ),
            Some("unhealthy") => Some("The container's HEALTHCHECK is failing."),
            _ => None,
        }
    }
}

/// The configuration that a container was created with.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct Config {
    /// The image name.
    pub image: String,
    /// The environment variables, each as `NAME=value`.
    pub env: Option<Vec<String>>,
    /// The labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// The ports exposed by the image or the command line, such as `80/tcp`.
    pub exposed_ports: Option<BTreeMap<String, Value>>,
}

/// A container's network settings.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    /// The address in the default network.
    #[serde(rename = "IPAddress")]
    pub address: String,
    /// The container's ports and their host bindings.
    pub ports: Option<BTreeMap<String, Option<Vec<PortBinding>>>>,
    /// The attached networks. `host` is the host's network.
    pub networks: Option<BTreeMap<String, NetworkAttachment>>,
}

/// The host address and port on which a container port is published.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortBinding {
    /// The address; `0.0.0.0` for all.
    pub host_ip: String,
    /// The port number on the host.
    pub host_port: String,
}

/// A container's attachment to a network.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// The container's IP address in this network.
    #[serde(rename = "IPAddress")]
    pub address: String,
}

/// Registration settings for all containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrationRules {
    /// The host name, which prefixes service IDs.
    pub host: String,
    /// An address to register for every service, instead of the host address on which the container's port is
    /// published.
    pub address: String,
    /// Whether to register container-internal addresses and ports, including unpublished ones.
    pub internal: bool,
    /// Whether to register only services with an explicit name.
    pub explicit: bool,
    /// Tags added to every service.
    pub tags: Vec<String>,
}

/// A container port and the address at which it is reachable.
struct Port<'a> {
    number: &'a str,
    is_udp: bool,
    address: String,
    port: u16,
}

impl Container {
    /// Returns the short container ID.
    pub fn short_id(&self) -> &str {
        shorten_container_id(&self.id)
    }

    /// Returns the container's service registrations; empty unless it is running.
    pub fn services(&self, rules: &RegistrationRules) -> Vec<Value> {
        // Check `paused` too, because Podman reports a paused container as not running.
        let is_up = (self.state.running || self.state.paused) && !self.state.restarting;
        let ports = if is_up { self.ports(rules) } else { Vec::new() };
        ports.iter().filter_map(|port| self.service_definition(rules, port, ports.len() > 1)).collect()
    }

    fn ports(&self, rules: &RegistrationRules) -> Vec<Port<'_>> {
        let Network { address, ports, networks } = &self.network_settings;
        let joined = networks.iter().flatten();
        let shares_host = joined.clone().any(|(name, _)| name == "host");
        let own = [address].into_iter().chain(joined.map(|(_, network)| &network.address));
        let own = own.into_iter().find(|address| !address.is_empty()).cloned().unwrap_or_default();
        let exposed = self.config.exposed_ports.iter().flatten().map(|(port, _)| (port.as_str(), None));
        let published = ports.iter().flatten().map(|(port, published)| (port.as_str(), published.as_ref()));
        let all: BTreeMap<&str, Option<&Vec<PortBinding>>> = exposed.chain(published).collect();
        let found = all.into_iter().filter_map(|(name, published)| {
            let (number, protocol) = name.split_once('/').unwrap_or((name, "tcp"));
            let host = published.and_then(|published| published.first());
            let (address, port) = match host {
                _ if rules.internal => (own.as_str(), number),
                Some(PortBinding { host_ip, host_port }) if !host_port.is_empty() => {
                    (host_ip.as_str(), host_port.as_str())
                }
                _ if shares_host => ("", number),
                _ => return None,
            };
            // A port that is bound to a wildcard address is reachable at the node's address. Leave the service address
            // empty, so that the node's address is used.
            let address = if matches!(address, "0.0.0.0" | "::") { "" } else { address };
            let address = if rules.address.is_empty() { address } else { &rules.address };
            Some(Port { number, is_udp: protocol == "udp", address: address.to_owned(), port: port.parse().ok()? })
        });
        found.collect()
    }

    fn service_definition(&self, rules: &RegistrationRules, port: &Port<'_>, is_one_of_several: bool) -> Option<Value> {
        let (mut said, named_by_port) = self.port_attributes(port.number);
        let mut take = |name: &str| said.remove(name).filter(|value| !value.is_empty());
        if take("ignore").is_some() {
            return None;
        }
        let name = take("name");
        let id = take("id");
        let tags = take("tags").unwrap_or_default();
        if rules.explicit && name.is_none() {
            return None;
        }
        let mut name = name.unwrap_or_else(|| self.image_name().to_owned());
        if is_one_of_several && !named_by_port {
            name = format!("{name}-{}", port.number);
        }
        let suffix = if port.is_udp { ":udp" } else { "" };
        let id = id
            .unwrap_or_else(|| format!("{}:{}:{}{suffix}", rules.host, self.name.trim_start_matches('/'), port.number));
        let udp = port.is_udp.then(|| "udp".to_owned());
        let tags: Vec<String> =
            split_on_unescaped_commas(&tags).into_iter().chain(rules.tags.iter().cloned()).chain(udp).collect();
        let mut service = json!({"ID": id, "Name": name, "Tags": tags, "Address": port.address, "Port": port.port});
        if let Some(check) = self.build_check_definition(&said, port) {
            service["Check"] = check;
        }
        // Keep the check attributes out of the metadata, because metadata is public and a check's command or path may
        // contain a password.
        said.retain(|name, _| !name.starts_with("check_"));
        ExternalServiceSource::CONTAINERS.set_owner_in_meta(&mut said, self.short_id());
        service["Meta"] = said.into_iter().map(|(key, value)| (key, Value::from(value))).collect::<Map<_, _>>().into();
        Some(service)
    }

    /// Returns a port's attributes from the labels and environment variables. The keys omit the `SERVICE_` prefix. The
    /// returned Boolean is true if the service name was set specifically for that port.
    fn port_attributes(&self, port: &str) -> (BTreeMap<String, String>, bool) {
        let env = self.service_variables().filter(|(name, value)| {
            is_service_setting_variable(name) || is_port_variable(name) && !may_be_credential(name, value)
        });
        let labels = self.config.labels.iter().flatten().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut of_all = BTreeMap::new();
        let mut of_port = BTreeMap::new();
        for (name, value) in env.chain(labels) {
            let Some(name) = name.strip_prefix("SERVICE_").map(str::to_lowercase) else { continue };
            match name.split_once('_').filter(|(number, _)| number.parse::<u32>().is_ok()) {
                Some((number, name)) if number == port => drop(of_port.insert(name.to_owned(), value.to_owned())),
                Some(_) => {}
                None => drop(of_all.insert(name, value.to_owned())),
            }
        }
        let named_by_port = of_port.contains_key("name");
        of_all.extend(of_port);
        (of_all, named_by_port)
    }

    fn service_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        let variables = self.config.env.iter().flatten().filter_map(|pair| pair.split_once('='));
        variables.filter(|(name, _)| name.starts_with("SERVICE_"))
    }

    /// Names the environment variables that may be meant as metadata, but are not published. Returns `None` if there
    /// are none, or if no variable configures the registration.
    pub fn describe_unpublished_variables(&self) -> Option<String> {
        self.service_variables().find(|(name, _)| is_service_setting_variable(name))?;
        let is_unpublished = |(name, value): &(&str, &str)| {
            !is_service_setting_variable(name) && !is_port_variable(name) && !may_be_credential(name, value)
        };
        let names = self.service_variables().filter(is_unpublished).map(|(name, _)| name);
        let names = Vec::from_iter(names.take(UNPUBLISHED_NAMES_MAX));
        (!names.is_empty()).then(|| format!("{names:?}: to publish a value as service metadata, set it as a label"))
    }

    /// The last part of the image's name, without its tag and digest.
    fn image_name(&self) -> &str {
        let name = self.config.image.rsplit('/').next().unwrap_or_default();
        name.split([':', '@']).next().unwrap_or_default()
    }

    fn build_check_definition(&self, said: &BTreeMap<String, String>, port: &Port<'_>) -> Option<Value> {
        let get = |name: &str| said.get(&format!("check_{name}")).map(String::as_str).filter(|value| !value.is_empty());
        let address = if port.address.is_empty() { "127.0.0.1" } else { &port.address };
        let at = if address.contains(':') {
            format!("[{address}]:{}", port.port)
        } else {
            format!("{address}:{}", port.port)
        };
        // Always put a slash after the port. Otherwise, a path such as `@host/` would change the host of the URL.
        let url = |scheme: &str, path: &str| format!("{scheme}://{at}/{}", path.strip_prefix('/').unwrap_or(path));
        let mut check = if let Some(path) = get("http") {
            json!({"HTTP": url("http", path), "Method": get("http_method").unwrap_or_default()})
        } else if let Some(path) = get("https") {
            json!({"HTTP": url("https", path), "Method": get("https_method").unwrap_or_default(),
                "TLSSkipVerify": get("tls_skip_verify").is_some()})
        } else {
            json!({})
        };
        if let Some(command) = get("cmd") {
            check["DockerContainerID"] = json!(self.id);
            check["Args"] = json!(["/bin/sh", "-c", command]);
        } else if let Some(script) = get("script") {
            let script = script.replace("$SERVICE_IP", address).replace("$SERVICE_PORT", &port.port.to_string());
            check["Args"] = json!(["/bin/sh", "-c", script]);
        }
        if let Some(ttl) = get("ttl").filter(|_| check == json!({})) {
            check["TTL"] = ttl.into();
        } else {
            if get("tcp").is_some() {
                check["TCP"] = json!(at);
            }
            if get("grpc").is_some() {
                check["GRPC"] = json!(at);
                check["GRPCUseTLS"] = get("grpc_use_tls").is_some().into();
                check["TLSSkipVerify"] = get("tls_skip_verify").is_some().into();
            }
        }
        if check == json!({}) {
            return None;
        }
        if check.get("TTL").is_none() {
            check["Interval"] = get("interval").unwrap_or(DEFAULT_CHECK_INTERVAL).into();
        }
        let others = [
            ("Timeout", "timeout"),
            ("Status", "initial_status"),
            ("DeregisterCriticalServiceAfter", "deregister_after"),
        ];
        for (field, name) in others {
            if let Some(value) = get(name) {
                check[field] = value.into();
            }
        }
        Some(check)
    }
}

/// Whether a `SERVICE_*` environment variable is a setting, such as the service's name or a check option, rather than
/// service metadata.
fn is_service_setting_variable(variable: &str) -> bool {
    let name = variable.trim_start_matches("SERVICE_").trim_start_matches(|one: char| one.is_ascii_digit());
    let name = name.trim_start_matches('_').to_lowercase();
    ["name", "id", "tags", "ignore"].contains(&name.as_str()) || name.starts_with("check_")
}

/// Whether a variable has the form `SERVICE_80_REGION`, which only a registration uses.
fn is_port_variable(variable: &str) -> bool {
    variable.split('_').nth(1).is_some_and(|port| port.parse::<u16>().is_ok())
}

fn may_be_credential(name: &str, value: &str) -> bool {
    is_credential_name(name) || has_credentials(value)
}

/// Shortens a container ID for display.
pub fn shorten_container_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}

/// Splits a list on unescaped commas: `a,b\,c` becomes `a` and `b,c`.
fn split_on_unescaped_commas(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut rest = text.chars().peekable();
    while let Some(next) = rest.next() {
        match next {
            '\\' if rest.peek() == Some(&',') => parts.last_mut().expect("parts is never empty").extend(rest.next()),
            ',' => parts.push(String::new()),
            _ => parts.last_mut().expect("parts is never empty").push(next),
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running_container(env: &[&str], labels: Value, ports: Value) -> Container {
        let all = json!({
            "Id": "0123456789abcdef", "Name": "/shop", "State": {"Running": true, "Pid": 7},
            "Config": {"Image": "registry:5000/acme/web:2@sha256:ab", "Env": env, "Labels": labels, "ExposedPorts": {"22/tcp": {}}},
            "NetworkSettings": {"IPAddress": "172.17.0.2", "Ports": ports, "Networks": {"bridge": {"IPAddress": "172.17.0.2"}}},
        });
        serde_json::from_value(all).expect("it is what the engine says")
    }

    fn default_rules() -> RegistrationRules {
        RegistrationRules { host: "box".to_owned(), ..RegistrationRules::default() }
    }

    fn port_bindings(port: &str) -> Value {
        json!([{"HostIp": "0.0.0.0", "HostPort": port}, {"HostIp": "::", "HostPort": port}])
    }

    #[test]
    fn a_published_port_becomes_a_service_named_after_the_image() {
        let found = running_container(&[], json!(null), json!({"80/tcp": port_bindings("8080"), "443/tcp": null}))
            .services(&default_rules());
        let meta = json!({"docker-container": "0123456789ab", "external-source": "docker"});
        let expected =
            json!([{"ID": "box:shop:80", "Name": "web", "Tags": [], "Address": "", "Port": 8080, "Meta": meta}]);
        assert_eq!(Value::from(found), expected);
        let stopped = Container {
            state: ContainerState::default(),
            ..running_container(&[], json!({}), json!({"80/tcp": port_bindings("1")}))
        };
        assert_eq!(stopped.services(&default_rules()), Vec::<Value>::new());
        let failing = ContainerState { running: true, restarting: true, ..ContainerState::default() };
        assert_eq!(Container { state: failing, ..stopped }.services(&default_rules()), Vec::<Value>::new());
    }

    #[test]
    fn each_port_gets_its_service_name_and_check_from_labels_and_environment_variables() {
        let ports =
            json!({"80/tcp": port_bindings("8080"), "53/udp": port_bindings("53"), "9/tcp": port_bindings("9")});
        let labels = json!({
            "SERVICE_80_CHECK_HTTP": "/health", "SERVICE_80_CHECK_INTERVAL": "15s", "SERVICE_9_IGNORE": "yes",
            "SERVICE_region": "eu", "com.docker.compose": "x",
        });
        let env =
            ["SERVICE_NAME=shop", "SERVICE_80_NAME=front", "SERVICE_TAGS=a,b\\,c", "SERVICE_80_TAGS=x", "PATH=/bin"];
        let found = running_container(&env, labels, ports).services(&default_rules());
        let [dns, front] = found.as_slice() else { panic!("one is ignored: {found:?}") };
        assert_eq!((&dns["ID"], &dns["Name"]), (&json!("box:shop:53:udp"), &json!("shop-53")));
        assert_eq!((&dns["Tags"], &dns["Meta"]["region"]), (&json!(["a", "b,c", "udp"]), &json!("eu")));
        assert_eq!((&front["Name"], &front["Tags"]), (&json!("front"), &json!(["x"])));
        let check = json!({"HTTP": "http://127.0.0.1:8080/health", "Method": "", "Interval": "15s"});
        assert_eq!((&front["Check"], &dns["Check"]), (&check, &Value::Null));
    }

    #[test]
    fn credentials_and_check_settings_of_a_container_are_not_copied_to_service_metadata() {
        let env = ["SERVICE_PASSWORD=x", "SERVICE_80_API_KEY=x", "SERVICE_80_DB=pg://u:x@db", "SERVICE_80_REGION=eu"];
        let env = [&env[..], &["SERVICE_ACCOUNT_JSON={}"]].concat();
        let env = [&env[..], &["SERVICE_HEALTH_CHECK_TOKEN=x", "SERVICE_80_TAGS=urlprefix-/ auth=basic"]].concat();
        let labels = json!({"SERVICE_CHECK_CMD": "login -p x", "SERVICE_shard_key": "a"});
        let found =
            running_container(&env, labels, json!({"80/tcp": port_bindings("8080")})).services(&default_rules());
        let keys: Vec<_> = found[0]["Meta"].as_object().unwrap().keys().collect();
        assert_eq!(keys, ["docker-container", "external-source", "region", "shard_key"]);
        assert_eq!(found[0]["Tags"], json!(["urlprefix-/ auth=basic"]));
    }

    #[test]
    fn exposed_ports_are_registered_if_the_container_uses_the_host_network() {
        let mut host = running_container(&[], json!({"SERVICE_NAME": "ssh"}), json!({}));
        assert_eq!(host.services(&default_rules()), Vec::<Value>::new(), "it is not published");
        let internal = RegistrationRules { internal: true, ..default_rules() };
        assert_eq!((&host.services(&internal)[0]["Address"]), &json!("172.17.0.2"));
        host.network_settings.networks =
            Some([("host".to_owned(), NetworkAttachment::default())].into_iter().collect());
        assert_eq!(host.services(&default_rules())[0]["Port"], 22);
        let elsewhere =
            RegistrationRules { address: "10.0.0.1".to_owned(), tags: vec!["edge".to_owned()], ..default_rules() };
        let found = &host.services(&elsewhere)[0];
        assert_eq!((&found["Address"], &found["Tags"]), (&json!("10.0.0.1"), &json!(["edge"])));
        assert_eq!(
            running_container(&[], json!({}), json!({"80/tcp": port_bindings("80")}))
                .services(&RegistrationRules { explicit: true, ..default_rules() })
                .len(),
            0
        );
    }

    #[test]
    fn container_labels_can_define_each_type_of_health_check() {
        let check = |label: &str, value: &str| {
            let labels = json!({ format!("SERVICE_CHECK_{label}"): value });
            running_container(&[], labels, json!({"80/tcp": [{"HostIp": "10.0.0.7", "HostPort": "8080"}]}))
                .services(&default_rules())[0]["Check"]
                .clone()
        };
        assert_eq!(check("TCP", "true"), json!({"TCP": "10.0.0.7:8080", "Interval": "10s"}));
        assert_eq!(check("HTTP", "@other/")["HTTP"], "http://10.0.0.7:8080/@other/");
        assert_eq!(check("TTL", "30s"), json!({"TTL": "30s"}));
        assert_eq!(check("SCRIPT", "nc $SERVICE_IP $SERVICE_PORT")["Args"][2], "nc 10.0.0.7 8080");
        assert_eq!(check("CMD", "/up")["DockerContainerID"], "0123456789abcdef");
        assert_eq!(check("GRPC", "yes")["GRPC"], "10.0.0.7:8080");
        assert_eq!(check("OTHER", "yes"), Value::Null);
    }
}
