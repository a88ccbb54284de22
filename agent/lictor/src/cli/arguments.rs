//! Parses a command's arguments, and finds those that the command would ignore.
//!
//! Consul's commands stop reading flags at the first other word, so forgotten quotes would drop all later flags.

use agent_cli::command::{Command, Failure};
use agent_compat::go::parse_bool;
use agent_compat::goflag::{self, FlagArgument, FlagError, FlagSpec, ParsedFlags};

use self::Condition::{With, WithFiles, Without};
use super::{help, typos};

/// When a flag has no effect.
enum Condition {
    With(&'static str),
    Without(&'static [&'static str]),
    WithFiles,
}

type ConditionalFlags = [(&'static str, &'static [&'static str], Condition)];

/// The flags that a command rejects under a condition, because it would otherwise do something else than was asked.
const CONFLICTING_FLAGS: &ConditionalFlags = &[
    ("acl policy delete", &["name"], With("id")),
    ("acl policy read", &["name"], With("id")),
    ("acl role create", &["var"], Without(&["templated-policy"])),
    ("acl role delete", &["name"], With("id")),
    ("acl role read", &["name"], With("id")),
    ("acl role update", &["var"], Without(&["templated-policy"])),
    ("acl token clone", &["id"], With("accessor-id")),
    ("acl token create", &["var"], Without(&["templated-policy"])),
    ("acl token delete", &["id"], With("accessor-id")),
    ("acl token read", &["id"], With("accessor-id")),
    ("acl token read", &["id", "accessor-id"], With("self")),
    ("acl token update", &["id"], With("accessor-id")),
    ("acl token update", &["var"], Without(&["templated-policy", "append-templated-policy"])),
    ("catalog services", &["node-meta"], With("node")),
    ("config delete", &["modify-index"], Without(&["cas"])),
    ("config write", &["modify-index"], Without(&["cas"])),
    ("intention create", &["allow", "deny", "meta"], With("file")),
    ("kv put", &["acquire", "release"], With("cas")),
    ("kv put", &["modify-index"], Without(&["cas"])),
    ("kv put", &["release"], With("acquire")),
    ("kv put", &["session"], Without(&["acquire", "release"])),
    ("services register", &["address", "id", "kind", "meta", "port", "socket", "tag", "tagged-address"], WithFiles),
];

/// The flags that a command ignores under a condition. They affect neither what it selects nor what it changes.
const IGNORED_FLAGS: &ConditionalFlags = &[
    ("acl policy create", &["token-secret"], Without(&["from-token"])),
    ("kv get", &["base64", "detailed"], With("keys")),
    ("kv get", &["separator"], Without(&["keys"])),
    ("maint", &["format"], With("disable")),
    ("maint", &["format"], With("enable")),
    ("members", &["versions"], With("detailed")),
];

/// The flags whose empty value, as from an unset shell variable, would widen a change. Each row ends with the remedy.
const NONEMPTY_FLAGS: &[(&str, &[&str], &str)] = &[
    ("acl auth-method create", &["max-token-ttl"], "To issue tokens that never expire, omit the flag."),
    ("acl binding-rule create", &["selector"], "To match all logins, omit the flag."),
    ("acl binding-rule update", &["selector"], "To match all logins, omit the flag and use -no-merge."),
    ("acl policy update", &["rules"], "To remove all rules, omit the flag and use -no-merge."),
    ("acl token create", &["expires-ttl"], "To create a token that never expires, omit the flag."),
    ("event", &["node", "service", "tag"], "To fire the event without this filter, omit the flag."),
    ("invite", &["names"], "To allow all names, omit the flag."),
    ("kv import", &["prefix"], "To import the keys without a prefix, omit the flag."),
    ("maint", &["service"], "To select the whole node, omit the flag."),
    ("site approve", &["fingerprint", "node"], "Give it a value, or omit it."),
    ("site remove", &["fingerprint", "node"], "Give it a value, or omit it."),
    ("site replace", &["fingerprint"], "Give it a value, or omit it."),
];

/// Parses the arguments that follow the command's name.
pub(super) fn parse(command: &Command, args: &[String]) -> Result<ParsedFlags, Failure> {
    let table = help::flags(command);
    let invalid = |message| Failure { message, code: command.flag_error_code };
    let usage = || goflag::usage_after_error(&table).trim_end().to_owned();
    let parse = if command.takes_flags_anywhere() { goflag::parse_interspersed } else { goflag::parse };
    let parsed = parse(&table, args).map_err(|error| match error {
        FlagError::Help => Failure::new(usage()),
        error => invalid(format!("{error}\n{}{}", usage(), typos::flag_hint(&error, &table))),
    })?;
    if !command.takes_flags_anywhere() && !has_quoted_kv_value(command, &parsed) {
        let (flags, words) = args.split_at(args.len() - parsed.positional.len());
        reject_misplaced_words(command, &table, flags.last().map_or("", String::as_str), words).map_err(invalid)?;
    }
    reject_unapplied_flags(command, &parsed).map_err(invalid)?;
    Ok(parsed)
}

/// Whether this is `kv put KEY VALUE` with a space in the value, which shows that the value is not a flag.
fn has_quoted_kv_value(command: &Command, parsed: &ParsedFlags) -> bool {
    command.name == "kv put" && matches!(&parsed.positional[..], [_, value] if value.contains(' '))
}

/// Rejects a flag that would change what the command does, but cannot take effect as it is written.
fn reject_unapplied_flags(command: &Command, parsed: &ParsedFlags) -> Result<(), String> {
    if let Some((flag, condition)) = flags_without_effect(CONFLICTING_FLAGS, command, parsed).first() {
        return Err(format!("Flag -{flag} cannot be used {condition}."));
    }
    for (_, flags, remedy) in NONEMPTY_FLAGS.iter().filter(|(name, ..)| *name == command.name) {
        if let Some(flag) = flags.iter().find(|flag| parsed.last(flag) == Some("")) {
            return Err(format!("Flag -{flag} is empty. {remedy}"));
        }
    }
    let is_switch = |word: &&String| command.flags.iter().any(|it| it.name == *word && it.takes == FlagArgument::Bool);
    match parsed.positional.iter().find(is_switch).filter(|_| !command.takes_arguments()) {
        Some(word) => Err(format!("Unexpected argument {word}: write -{word}, or quote a value that has spaces.")),
        None => Ok(()),
    }
}

/// Returns each given flag whose condition in `table` is met, with the condition as text.
fn flags_without_effect(
    table: &ConditionalFlags,
    command: &Command,
    parsed: &ParsedFlags,
) -> Vec<(&'static str, String)> {
    let is_given = |name: &&str| parsed.last(name).is_some_and(|value| !matches!(value, "" | "false"));
    let mut found = Vec::new();
    for (_, flags, condition) in table.iter().filter(|(name, ..)| *name == command.name) {
        let condition = match condition {
            With(other) if is_given(other) => format!("with -{other}"),
            Without(others) if !others.iter().any(is_given) => format!("without -{}", others.join(" or -")),
            WithFiles if !parsed.positional.is_empty() => "with a file".to_owned(),
            With(_) | Without(_) | WithFiles => continue,
        };
        found.extend(flags.iter().copied().filter(is_given).map(|flag| (flag, condition.clone())));
    }
    found
}

/// Checks the `words` that follow `previous`, the last word of the flags. The errors quote no value, which may be secret.
fn reject_misplaced_words(
    command: &Command,
    table: &[FlagSpec],
    previous: &str,
    words: &[String],
) -> Result<(), String> {
    let spec = |name: &str| table.iter().find(|spec| spec.name == name);
    let takes_arguments = command.takes_arguments();
    if let Some(flag) = flag_name(previous).and_then(spec).filter(|_| !takes_arguments && !previous.contains('='))
        && flag.takes == FlagArgument::Bool
        && words.first().is_some_and(|word| parse_bool(word) == Some(false))
    {
        return Err(format!("Flag -{0} takes no separate value: write -{0}=false.", flag.name));
    }
    // A child command gets all words after its own name.
    let own_count = match command.child_position() {
        _ if takes_arguments && previous == "--" => 0,
        Some(position) => position + 1,
        None => words.len(),
    };
    let mut names = words.iter().take(own_count).filter_map(|word| flag_name(word));
    let Some(name) = names.find(|name| !takes_arguments && previous != "--" || spec(name).is_some()) else {
        return Ok(());
    };
    let escape = if takes_arguments { " If it is not a flag, put -- before the first argument." } else { "" };
    Err(format!(
        "Flag -{name} follows an argument, so it would be ignored. Put all flags first, and quote a value that has \
         spaces.{escape}"
    ))
}

fn flag_name(word: &str) -> Option<&str> {
    let name = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?.split('=').next()?;
    name.starts_with(|first: char| first.is_ascii_alphabetic()).then_some(name)
}

/// Returns a warning for each part of a valid command line that has no effect.
pub(super) fn warnings(command: &Command, args: &[String], parsed: &ParsedFlags) -> Vec<String> {
    let ignored = flags_without_effect(IGNORED_FLAGS, command, parsed);
    let mut warnings =
        Vec::from_iter(ignored.iter().map(|(flag, condition)| format!("-{flag} is ignored {condition}.")));
    if !command.takes_arguments() && (1..args.len()).contains(&parsed.positional.len()) {
        warnings.push("the words after the flags are ignored. Quote a value that has spaces.".to_owned());
    }
    let stray = parsed.positional.iter().filter(|word| command.flags.iter().any(|flag| flag.name == *word));
    warnings
        .extend(stray.filter(|_| !command.takes_arguments()).map(|word| format!("{word} is ignored. Write -{word}.")));
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands;

    fn parse_line(line: &str) -> Result<(ParsedFlags, Vec<String>), String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (command, length) = commands::find(&words).expect("a known command");
        let parsed = parse(command, &words[length..]).map_err(|failure| failure.message)?;
        let warnings = warnings(command, &words[length..], &parsed);
        Ok((parsed, warnings))
    }

    #[test]
    fn no_command_drops_a_flag_that_follows_a_stray_word() {
        for command in commands::all().into_iter().filter(|command| command.run.is_some()) {
            for flag in help::flags(command) {
                let word = format!("-{}={}", flag.name, if flag.takes == FlagArgument::Pair { "a=b" } else { "1" });
                let line = format!("{} stray {word}", command.name);
                match parse_line(&line) {
                    Ok((parsed, _)) if command.name == "watch" => assert_eq!(parsed.positional, ["stray", &word]),
                    Ok((parsed, _)) => assert!(parsed.is_set(flag.name), "{line}"),
                    Err(error) => {
                        assert!(error.starts_with(&format!("Flag -{} follows", flag.name)), "{line}: {error}")
                    }
                }
            }
        }
    }

    #[test]
    fn child_commands_and_values_may_start_with_a_dash() {
        for (line, expected) in [
            ("lock -n=2 jobs tail -n 3 -verbose", "jobs tail -n 3 -verbose"),
            ("watch -type=nodes find . -type f", "find . -type f"),
            ("kv put offset -5", "offset -5"),
            ("kv put java -Xmx1g", "java -Xmx1g"),
            ("kv put -- options -stale", "options -stale"),
            ("kv put -base64 0 -", "0 -"),
        ] {
            let (parsed, warnings) = parse_line(line).unwrap();
            assert_eq!((parsed.positional.join(" "), warnings), (expected.to_owned(), Vec::new()));
        }
    }

    #[test]
    fn a_misspelled_late_flag_and_a_separate_false_are_rejected() {
        for (line, expected) in [
            ("acl token create -description a hunter2 --expires-tl=hunter2", "Flag -expires-tl follows"),
            ("kv put -session=1 lock -release", "Flag -release follows"),
            ("kv put key -token=hunter2", "Flag -token follows"),
            ("acl token create -- -local", "Flag -local follows"),
            ("operator autopilot set-config -cleanup-dead-servers false", "write -cleanup-dead-servers=false"),
        ] {
            let error = parse_line(line).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn flags_that_cannot_take_effect_are_rejected() {
        for (line, expected) in [
            ("kv put -modify-index=3 a b", "Flag -modify-index cannot be used without -cas."),
            ("intention create -deny -file a.json", "Flag -deny cannot be used with -file."),
            ("services register -port=80 web.hcl", "Flag -port cannot be used with a file."),
            ("members wan", "write -wan"),
            ("site remove -node= shop", "Flag -node is empty."),
        ] {
            let error = parse_line(line).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn ignored_flags_and_words_get_a_warning() {
        for (line, expected) in [
            ("kv get -keys -detailed a", "-detailed is ignored with -keys."),
            ("kv put -cas -modify-index=3 a b", ""),
            ("members status", "status is ignored. Write -status."),
            ("maint -enable -reason new disk", "the words after the flags are ignored. Quote a value that has spaces."),
        ] {
            assert_eq!(parse_line(line).unwrap().1.concat(), expected);
        }
    }

    #[test]
    fn the_conditional_flags_exist() {
        let conditional = CONFLICTING_FLAGS.iter().chain(IGNORED_FLAGS).map(|(name, flags, condition)| {
            let others = match condition {
                With(other) => std::slice::from_ref(other),
                Without(others) => others,
                WithFiles => &[],
            };
            (name, [*flags, others].concat())
        });
        for (name, flags) in conditional.chain(NONEMPTY_FLAGS.iter().map(|(name, flags, _)| (name, flags.to_vec()))) {
            let table = help::flags(commands::all().into_iter().find(|command| command.name == *name).unwrap());
            for flag in flags {
                assert!(table.iter().any(|spec| spec.name == flag), "{name} -{flag}");
            }
        }
    }
}
