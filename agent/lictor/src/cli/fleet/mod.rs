//! `fleet`: validates a fleet directory, compares it with the hub's stable revision, and applies it.
//!
//! [`directory`] turns the files into a revision, [`hub`] sends the requests, and [`plan`] prints the difference.

mod apply;
mod diff;
mod directory;
mod encoding;
mod hub;
mod plan;
mod rejections;
mod releases;
mod show;

use std::collections::BTreeSet;

use agent_cli::command::{
    COMMAND_DEFAULTS, COMMAND_GROUP_DEFAULTS, Command, FORMAT, Failure, Invocation, too_many_arguments_error,
};
use agent_cli::fleet::rollout;
use agent_cli::options::RequestScope;
use agent_cli::terminal::escape_list_item as printable;
use agent_compat::goflag::FlagSpec;

use directory::{Diagnostic, Directory};

/// The maximum number of sites or items that one message names.
const LISTED_NAMES_MAX: usize = 10;

const ALLOW_EMPTY: FlagSpec = FlagSpec::bool(
    "allow-empty",
    "Accept a directory that assigns or selects nothing, or that removes every item from all sites.",
);

const BASE_REVISION: FlagSpec =
    FlagSpec::uint("base", "Fail unless this revision is the stable one. Use the number that `fleet plan` printed.");

const DIFF: FlagSpec = FlagSpec::bool("diff", "Show the changed lines of small text items. The default is true.");

const SHOW_CONFIG: FlagSpec =
    FlagSpec::bool("show-config", "Show scripts and the values in a plugin's config, which may contain secrets.");

const PLUGIN_DIRECTORY: FlagSpec = FlagSpec::value(
    "plugin-dir",
    "directory",
    "Where to find the bundled plugins, which validate checks and templates. (default \"/usr/lib/lictor/plugins\")",
);

const DIRECTORY_COMMAND_DEFAULTS: Command = Command { arguments: "[options] DIRECTORY", ..COMMAND_DEFAULTS };

/// This module's entries in the command table.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "fleet",
        synopsis: "Manage the desired state of this hub's sites",
        about: "A fleet directory assigns keys, plugins, ACL policies, services, checks and templates to the sites\n\
            of a hub. Each applied version of the directory is a numbered revision.",
        examples: &["fleet plan ./fleet", "fleet apply ./fleet"],
        ..COMMAND_GROUP_DEFAULTS
    },
    Command {
        name: "fleet validate",
        synopsis: "Check a fleet directory without contacting the hub",
        about: "Checks the files of a fleet directory, and prints each error with its file and line.",
        examples: &["fleet validate ./fleet"],
        http: RequestScope::NoRequests,
        flags: &[ALLOW_EMPTY, PLUGIN_DIRECTORY],
        run: Some(validate),
        ..DIRECTORY_COMMAND_DEFAULTS
    },
    Command {
        name: "fleet plan",
        synopsis: "Show what applying a fleet directory would change",
        about: "Compares a fleet directory with the hub's stable revision. Lists the items that would be added (+),\n\
            changed (~) and removed (-), with the number of affected sites. Changes nothing.",
        examples: &["fleet plan ./fleet", "fleet plan -detailed-exitcode -diff=false ./fleet"],
        flags: &[
            ALLOW_EMPTY,
            BASE_REVISION,
            FlagSpec::bool("detailed-exitcode", "Exit with 2 instead of 0 if there are changes."),
            DIFF,
            PLUGIN_DIRECTORY,
            SHOW_CONFIG,
            FORMAT,
        ],
        run: Some(apply::plan),
        ..DIRECTORY_COMMAND_DEFAULTS
    },
    Command {
        name: "fleet apply",
        synopsis: "Store a fleet directory as a revision and roll it out",
        about: "Prints the plan, uploads the content that the hub does not have, stores a new revision and starts\n\
            its rollout. Does not ask for confirmation. If nothing has changed, no revision is stored.\n\n\
            The exit code is 2 if the rollout halts or is undone.",
        examples: &["fleet apply ./fleet", "fleet apply -base=41 -stages=ring=0,10% -message='New prices' ./fleet"],
        flags: &[
            ALLOW_EMPTY,
            FlagSpec::value("author", "string", "The author to record. The default is the USER environment variable."),
            BASE_REVISION,
            DIFF,
            FlagSpec::value("message", "string", "A description of the change in one line, such as a Git commit."),
            PLUGIN_DIRECTORY,
            SHOW_CONFIG,
            FlagSpec::bool("store-only", "Store the revision without starting its rollout."),
            rollout::STAGES,
            rollout::STAGE_WAIT_FLAG,
            rollout::TIMEOUT,
            rollout::TOLERATED_FAILURES_FLAG,
            rollout::ON_FAILURE,
            rollout::EMERGENCY,
            rollout::DETACH,
        ],
        run: Some(apply::apply),
        ..DIRECTORY_COMMAND_DEFAULTS
    },
    Command {
        name: "fleet revisions",
        synopsis: "List the stored revisions",
        about: "Lists the revisions that the hub retains, newest first.",
        examples: &["fleet revisions"],
        flags: &[FORMAT],
        run: Some(show::list_revisions),
        ..COMMAND_DEFAULTS
    },
    Command {
        name: "fleet show",
        synopsis: "List the items that a site should have",
        arguments: "[options] SITE",
        about: "Lists the items of the revision that a site should run, and the block that each comes from.\n\
            `lictor site read` shows which revision the site has applied.",
        examples: &["fleet show shop-17", "fleet show -revision=41 shop-17"],
        flags: &[FORMAT, FlagSpec::uint("revision", "Show this revision instead of the site's current one.")],
        run: Some(show::show_site),
        ..COMMAND_DEFAULTS
    },
];

/// Returns the command's only positional argument.
fn single_positional_argument(run: &Invocation, what: &str) -> Result<String, Failure> {
    match run.args() {
        [only] if !only.is_empty() => Ok(only.clone()),
        [] | [_] => Err(Failure::new(format!("Missing {what} argument"))),
        words => Err(too_many_arguments_error(1, words.len())),
    }
}

fn format_count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Lists at most `LISTED_NAMES_MAX` names and counts the rest, as in `a, b and 7 more`.
fn format_name_list(names: &BTreeSet<&str>) -> String {
    let listed = names.iter().copied().take(LISTED_NAMES_MAX).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Counts and lists sites, as in `2 sites (a, b)`.
fn format_site_list(sites: &BTreeSet<&str>) -> String {
    format!("{} ({})", format_count(sites.len(), "site"), format_name_list(sites))
}

fn warn(run: &mut Invocation, warning: impl ToString) {
    run.eprint_line(&format!("Warning: {}", printable(&warning.to_string())));
}

fn invalid_directory_failure(errors: &[Diagnostic]) -> Failure {
    let lines: String = errors.iter().map(|error| printable(&error.to_string()) + "\n").collect();
    Failure::new(format!("{lines}The fleet directory has {}.", format_count(errors.len(), "error")))
}

/// Reads and validates the directory that the argument names.
fn load_directory(run: &mut Invocation) -> Result<Directory, Failure> {
    let path = single_positional_argument(run, "DIRECTORY")?;
    let directory = Directory::load(path.as_ref()).map_err(|errors| invalid_directory_failure(&errors))?;
    directory.warnings.iter().for_each(|warning| warn(run, warning));
    let findings = directory.validate_with_plugins(&super::plugin::plugin_directory(run));
    findings.warnings.iter().for_each(|warning| warn(run, warning));
    if !findings.errors.is_empty() {
        return Err(invalid_directory_failure(&findings.errors));
    }
    if directory.revision.items().next().is_none() && !run.flags.bool("allow-empty") {
        return Err(Failure::new(format!(
            "The directory {path} assigns nothing. Check the path, or pass -allow-empty to remove every item from \
             all sites."
        )));
    }
    Ok(directory)
}

fn validate(run: &mut Invocation) -> Result<(), Failure> {
    let revision = load_directory(run)?.revision;
    let assignments = revision.shared_assignments().len();
    let items = revision.items().count();
    run.print_line(&format!(
        "The fleet directory is valid: {}, {}, {}.",
        format_count(assignments, "assignment"),
        format_count(revision.assignments.len() - assignments, "site block"),
        format_count(items, "item")
    ));
    Ok(())
}
