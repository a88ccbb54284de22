//! The commands of Consul that lictor does not have, each with the reason or the alternative.

const ENTERPRISE_ONLY_REASON: &str = "it belongs to Consul Enterprise";

const UNSUPPORTED_COMMANDS: [(&str, &str); 12] = [
    ("connect envoy", "lictor has no xDS server; use the built-in sidecars or `connect proxy`"),
    ("connect expose", "write the config entries with `config write`"),
    ("connect redirect-traffic", "lictor has no transparent proxy; configure upstreams instead"),
    ("exec", "it would turn a KV write into remote command execution; use `event` with a watch"),
    ("license", ENTERPRISE_ONLY_REASON),
    ("namespace", ENTERPRISE_ONLY_REASON),
    ("operator area", ENTERPRISE_ONLY_REASON),
    ("operator audit", ENTERPRISE_ONLY_REASON),
    ("operator utilization", ENTERPRISE_ONLY_REASON),
    ("partition", ENTERPRISE_ONLY_REASON),
    ("snapshot agent", "use the `backup` block in the servers' configuration"),
    ("troubleshoot", "use `doctor`"),
];

/// Returns the error message if `args` begin with an unsupported command.
pub(super) fn unsupported_command_message(args: &[String]) -> Option<String> {
    let is_named = |name: &str| name.split(' ').eq(args.iter().take(name.split(' ').count()));
    let (name, reason) = UNSUPPORTED_COMMANDS.iter().find(|(name, _)| is_named(name))?;
    Some(format!("The command `{name}` is not supported: {reason}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_implemented_command_is_listed_as_unsupported() {
        for command in crate::cli::commands::all() {
            let words: Vec<String> = command.name.split(' ').map(str::to_owned).collect();
            assert_eq!(unsupported_command_message(&words), None);
        }
    }
}
