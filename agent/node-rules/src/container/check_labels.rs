//! Finds the labels and environment variables that are meant to define a check but have no effect.

use std::collections::BTreeSet;

use agent_compat::spelling::closest;

use super::Container;

/// The labels that configure a check, in the form that applies to all ports: `SERVICE_CHECK_TCP`, not
/// `SERVICE_80_CHECK_TCP`.
const CHECK_LABELS: [&str; 15] = [
    "SERVICE_CHECK_HTTP",
    "SERVICE_CHECK_HTTP_METHOD",
    "SERVICE_CHECK_HTTPS",
    "SERVICE_CHECK_HTTPS_METHOD",
    "SERVICE_CHECK_TLS_SKIP_VERIFY",
    "SERVICE_CHECK_TCP",
    "SERVICE_CHECK_GRPC",
    "SERVICE_CHECK_GRPC_USE_TLS",
    "SERVICE_CHECK_TTL",
    "SERVICE_CHECK_CMD",
    "SERVICE_CHECK_SCRIPT",
    "SERVICE_CHECK_INTERVAL",
    "SERVICE_CHECK_TIMEOUT",
    "SERVICE_CHECK_INITIAL_STATUS",
    "SERVICE_CHECK_DEREGISTER_AFTER",
];

/// The maximum number of mistakes that are reported for one container.
const LABEL_ERRORS_MAX: usize = 16;

/// Labels and environment variables with a longer name than this, in bytes, are not checked for mistakes.
const NAME_BYTES_MAX: usize = 128;

impl Container {
    /// Describes each label or environment variable that is meant to configure a check but is ignored, and how to fix
    /// it. Values are omitted, because they may contain secrets.
    pub fn describe_ignored_check_labels(&self) -> Vec<String> {
        let exposed = self.config.exposed_ports.iter().flatten().map(|(port, _)| port);
        let published = self.network_settings.ports.iter().flatten().map(|(port, _)| port);
        let ports: BTreeSet<&str> = exposed.chain(published).filter_map(|port| port.split('/').next()).collect();
        let variables = self.config.env.iter().flatten().filter_map(|pair| Some(pair.split_once('=')?.0));
        let labels = self.config.labels.iter().flatten().map(|(name, _)| name.as_str());
        let names = variables.chain(labels).filter(|name| name.len() <= NAME_BYTES_MAX);
        names.filter_map(|name| describe_label_error(name, &ports)).take(LABEL_ERRORS_MAX).collect()
    }
}

fn describe_label_error(name: &str, ports: &BTreeSet<&str>) -> Option<String> {
    let (numbers, words): (Vec<&str>, Vec<&str>) = name.split('_').partition(|part| part.parse::<u32>().is_ok());
    let port = numbers.first();
    let without_port = words.join("_").to_uppercase();
    let Some(nearest) = closest(&without_port, CHECK_LABELS) else {
        let is_check = without_port == "SERVICE_CHECK" || without_port.starts_with("SERVICE_CHECK_");
        return is_check.then(|| format!("unknown label {name:?}: use one of {}", CHECK_LABELS.join(", ")));
    };
    let nearest = match port {
        Some(port) => nearest.replacen('_', &format!("_{port}_"), 1),
        None => nearest.to_owned(),
    };
    // The `SERVICE_` prefix is case-sensitive, but the rest of the name is not.
    if !name.starts_with("SERVICE_") || !name.eq_ignore_ascii_case(&nearest) {
        return Some(format!("unknown label {name:?}: did you mean {nearest}?"));
    }
    let port = port.filter(|port| !ports.contains(**port))?;
    Some(format!("label {name:?}: the container has no port {port}; use the container's port, not the host's"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_check_label_is_reported_with_a_remedy() {
        let describe = |name: &str| describe_label_error(name, &BTreeSet::from(["80"]));
        for name in CHECK_LABELS.into_iter().chain(["SERVICE_80_check_tcp", "SERVICE_REGION", "SERVICE_CHECKOUT_URL"]) {
            assert_eq!(describe(name), None);
        }
        for (name, remedy) in [
            ("SERVICE_CHECK_HTPP", "mean SERVICE_CHECK_HTTP?"),
            ("SERVICE_80_CHEK_TCP", "mean SERVICE_80_CHECK_TCP?"),
            ("SERVICE_CHECK_80_TCP", "mean SERVICE_80_CHECK_TCP?"),
            ("service_check_ttl", "mean SERVICE_CHECK_TTL?"),
            ("SERVICE_CHECK_COMMAND", "use one of"),
            ("SERVICE_8080_CHECK_TCP", "no port 8080"),
        ] {
            assert!(describe(name).is_some_and(|text| text.contains(name) && text.contains(remedy)), "{name}");
        }
    }
}
