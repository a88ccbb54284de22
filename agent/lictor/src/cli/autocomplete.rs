//! Shell completion as in Consul: the shell runs this program with the command line in `COMP_LINE`, and
//! `-autocomplete-install` sets the shell up to do so. Packages use the scripts of `docs completions` instead.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::docs::shells::completion_candidates;
use super::{CliEnvironment, commands};

/// Whether the shell asks for completions. A command that another completion function runs inherits `COMP_LINE` too.
pub(super) fn is_completion_call(args: &[String]) -> bool {
    commands::find(args).is_none()
}

/// Returns the completions of the word that ends at the character `point` of `line`, one on each line.
pub(super) fn complete(line: &str, point: Option<String>) -> String {
    let line: String = line.chars().take(point.and_then(|point| point.parse().ok()).unwrap_or(usize::MAX)).collect();
    let (finished, current) = line.rsplit_once(char::is_whitespace).unwrap_or_default();
    let words: Vec<String> = finished.split_whitespace().skip(1).map(str::to_owned).collect();
    let name = commands::find(&words).map_or("", |(command, _)| command.name);
    let candidates = completion_candidates(&commands::all(), name);
    let matches = |word: &&str| word.starts_with(current) && word.starts_with('-') == current.starts_with('-');
    candidates.split_whitespace().filter(matches).flat_map(|word| [word, "\n"]).collect()
}

/// Adds the completion to the startup files of the user's shells, or removes it. Returns the message for the user.
pub(super) fn set_installed(install: bool, shell: &CliEnvironment) -> Result<String, String> {
    let home = PathBuf::from((shell.variable)("HOME").ok_or("Set HOME to the directory of your shell's files.")?);
    let program = shell.program;
    if !program.chars().all(|character| character.is_ascii_alphanumeric() || "._-".contains(character)) {
        return Err(format!("Cannot set up completion for the name {program:?}: call the program lictor or consul."));
    }
    let bash_line = format!("complete -o default -C {program} {program}");
    let zsh_line = format!("autoload -Uz compinit bashcompinit && compinit && bashcompinit && {bash_line}");
    let fish_line = format!("complete -c {program} -a '(env COMP_LINE=(commandline -cp) {program})'");
    let shells: [(&[&str], String); 3] = [
        (&[".bashrc", ".bash_profile"], bash_line),
        (&[".zshrc"], zsh_line),
        (&[".config/fish/config.fish"], fish_line),
    ];
    let mut files = Vec::new();
    for (names, line) in shells {
        let Some(path) = names.iter().map(|name| home.join(name)).find(|path| path.exists()) else { continue };
        set_line(&path, &line, install).map_err(|error| format!("Error changing {}: {error}", path.display()))?;
        files.push(path.display().to_string());
    }
    match (files.is_empty(), install) {
        (true, _) => Err("Found no startup file: create ~/.bashrc, ~/.zshrc or ~/.config/fish/config.fish.".to_owned()),
        (false, true) => Ok(format!("Completion is set up in {}. Start a new shell to use it.", files.join(", "))),
        (false, false) => Ok(format!("Completion is removed from {}.", files.join(", "))),
    }
}

/// Adds or removes one line. All other bytes stay, as do the file's mode and any link to it.
fn set_line(path: &Path, line: &str, is_wanted: bool) -> io::Result<()> {
    let content = fs::read(path)?;
    let (found, others): (Vec<&[u8]>, Vec<&[u8]>) =
        content.split_inclusive(|byte| *byte == b'\n').partition(|found| found.trim_ascii() == line.as_bytes());
    match (is_wanted, found.is_empty()) {
        (true, true) => {
            let separator = if content.last().is_none_or(|last| *last == b'\n') { "" } else { "\n" };
            writeln!(fs::OpenOptions::new().append(true).open(path)?, "{separator}{line}")
        }
        (false, false) => {
            let (path, permissions) = (fs::canonicalize(path)?, fs::metadata(path)?.permissions());
            agent_runtime::durable_file::replace_secret(&path, &others.concat())?;
            fs::set_permissions(path, permissions)
        }
        _ => Ok(()),
    }
}
