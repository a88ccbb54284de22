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

/// The flags that a command accepts but ignores under a condition.
const CONDITIONAL_FLAGS: &[(&str, &[&str], Condition)] = &[
    ("acl policy create", &["token-secret"], Without(&["from-token"])),
    ("acl policy delete", &["name"], With("id")),
    ("acl policy read", &["name"], With("id")),
    ("acl role create", &["var"], Without(&["templated-policy"])),
    ("acl role delete", &["name"], With("id")),
    ("acl role read", &["name"], With("id")),
    ("acl token clone", &["id"], With("accessor-id")),
    ("acl token create", &["var"], Without(&["templated-policy"])),
    ("acl token delete", &["id"], With("accessor-id")),
    ("acl token read", &["id"], With("accessor-id")),
    ("acl token read", &["id", "accessor-id"], With("self")),
    ("acl token update", &["id"], With("accessor-id")),
    ("catalog services", &["node-meta"], With("node")),
    ("config delete", &["modify-index"], Without(&["cas"])),
    ("config write", &["modify-index"], Without(&["cas"])),
    ("intention create", &["allow", "deny", "meta"], With("file")),
    ("kv get", &["base64", "detailed"], With("keys")),
    ("kv get", &["separator"], Without(&["keys"])),
    ("kv put", &["acquire", "release"], With("cas")),
    ("kv put", &["modify-index"], Without(&["cas"])),
    ("kv put", &["release"], With("acquire")),
    ("kv put", &["session"], Without(&["acquire", "release"])),
    ("maint", &["format"], With("disable")),
    ("maint", &["format"], With("enable")),
    ("members", &["versions"], With("detailed")),
    ("services register", &["address", "id", "kind", "meta", "port", "socket", "tag", "tagged-address"], WithFiles),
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
    if !command.takes_flags_anywhere() && kv_value(command, &parsed).is_none() {
        let (flags, words) = args.split_at(args.len() - parsed.positional.len());
        reject_misplaced_words(command, &table, flags.last().map_or("", String::as_str), words).map_err(invalid)?;
    }
    Ok(parsed)
}

/// Returns the value of `kv put KEY VALUE`. Any word can be a value, except a lock operation that `-session` lacks.
fn kv_value<'a>(command: &Command, parsed: &'a ParsedFlags) -> Option<&'a str> {
    let [_, value] = &parsed.positional[..] else { return None };
    let completes_session = || {
        matches!(flag_name(value), Some("acquire" | "release"))
            && parsed.is_set("session")
            && !parsed.bool("acquire")
            && !parsed.bool("release")
    };
    (command.name == "kv put" && !completes_session()).then_some(value.as_str())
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
    let is_given = |name: &&str| parsed.last(name).is_some_and(|value| !matches!(value, "" | "false"));
    let mut warnings = Vec::new();
    for (_, flags, condition) in CONDITIONAL_FLAGS.iter().filter(|(name, ..)| *name == command.name) {
        let reason = match condition {
            With(other) if is_given(other) => format!("with -{other}"),
            Without(others) if !others.iter().any(is_given) => format!("without -{}", others.join(" or -")),
            WithFiles if !parsed.positional.is_empty() => "with a file".to_owned(),
            _ => continue,
        };
        warnings.extend(flags.iter().copied().filter(is_given).map(|flag| format!("-{flag} is ignored {reason}.")));
    }
    if !command.takes_arguments() && (1..args.len()).contains(&parsed.positional.len()) {
        warnings.push("the words after the flags are ignored. Quote a value that has spaces.".to_owned());
    }
    if let Some(name) = kv_value(command, parsed).filter(|value| !value.contains(' ')).and_then(flag_name)
        && help::flags(command).iter().any(|flag| flag.name == name)
        && args.iter().rev().nth(parsed.positional.len()).is_none_or(|previous| previous != "--")
    {
        warnings.push(format!("-{name} follows the key, so it is stored as the value. Put a flag before the key."));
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
                let stray = if command.name == "kv put" { "key stray" } else { "stray" };
                let line = format!("{} {stray} {word}", command.name);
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
            ("acl token create -- -local", "Flag -local follows"),
            ("operator autopilot set-config -cleanup-dead-servers false", "write -cleanup-dead-servers=false"),
        ] {
            let error = parse_line(line).unwrap_err();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn ignored_flags_and_words_get_a_warning() {
        for (line, expected) in [
            ("kv put -modify-index=3 a b", "-modify-index is ignored without -cas."),
            ("kv put -cas -modify-index=3 a b", ""),
            (
                "kv put a --release",
                "-release follows the key, so it is stored as the value. Put a flag before the key.",
            ),
            ("members wan", "wan is ignored. Write -wan."),
            ("intention create -deny -file a.json", "-deny is ignored with -file."),
            ("services register -port=80 web.hcl", "-port is ignored with a file."),
            ("maint -enable -reason new disk", "the words after the flags are ignored. Quote a value that has spaces."),
        ] {
            assert_eq!(parse_line(line).unwrap().1.concat(), expected);
        }
    }

    #[test]
    fn the_conditional_flags_exist() {
        for (name, flags, condition) in CONDITIONAL_FLAGS {
            let table = help::flags(commands::all().into_iter().find(|command| command.name == *name).unwrap());
            let others = match condition {
                With(other) => std::slice::from_ref(other),
                Without(others) => others,
                WithFiles => &[],
            };
            for flag in flags.iter().chain(others) {
                assert!(table.iter().any(|spec| spec.name == *flag), "{name} -{flag}");
            }
        }
    }
}
