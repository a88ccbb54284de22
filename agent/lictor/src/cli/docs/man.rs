//! Manual pages in roff, by the conventions of `man-pages(7)`.

use agent_cli::command::Command;
use agent_compat::goflag::{FlagArgument, FlagSpec};

use crate::cli::help;

/// Returns the manual page of one command.
pub fn page(command: &Command, date: &str) -> String {
    let name = format!("lictor-{}", command.name.replace(' ', "-"));
    let mut page = title_header(&name, date);
    page.push_str(&format!(".SH NAME\n{} \\- {}\n", escape_roff(&name), escape_roff_line(command.synopsis)));
    page.push_str(&format!(
        ".SH SYNOPSIS\n.B lictor {}\n{}\n",
        escape_roff(command.name),
        escape_roff_line(command.arguments)
    ));
    page.push_str(&format!(".SH DESCRIPTION\n{}", format_roff_paragraphs(command.about)));
    let flags = help::flags(command);
    if !flags.is_empty() {
        page.push_str(".SH OPTIONS\n");
        flags.iter().for_each(|flag| page.push_str(&format_flag_entry(flag)));
    }
    if !command.examples.is_empty() {
        page.push_str(".SH EXAMPLES\n.nf\n");
        command.examples.iter().for_each(|line| page.push_str(&format!("lictor {}\n", escape_roff(line))));
        page.push_str(".fi\n");
    }
    page.push_str(".SH SEE ALSO\n.BR lictor (1)\n");
    page
}

/// Returns the manual page that lists all commands.
pub fn overview_man_page(commands: &[&Command], date: &str) -> String {
    let mut page = title_header("lictor", date);
    page.push_str(".SH NAME\nlictor \\- a small agent for service discovery, health checks and key/value data\n");
    page.push_str(".SH SYNOPSIS\n.B lictor\n[\\-\\-version] [\\-\\-help] <command> [<args>]\n.SH COMMANDS\n");
    for command in commands {
        let name = format!("lictor\\-{}", escape_roff(&command.name.replace(' ', "-")));
        page.push_str(&format!(".TP\n.BR {name} (1)\n{}\n", escape_roff_line(command.synopsis)));
    }
    page
}

fn title_header(name: &str, date: &str) -> String {
    let version = env!("CARGO_PKG_VERSION");
    format!(".TH {} 1 \"{date}\" \"lictor {version}\" \"lictor\"\n", escape_roff(&name.to_uppercase()))
}

fn format_flag_entry(flag: &FlagSpec) -> String {
    let value = match flag.takes {
        FlagArgument::Bool => String::new(),
        _ => format!("=\\fI{}\\fR", escape_roff(flag.value_name)),
    };
    format!(".TP\n\\fB\\-{}\\fR{value}\n{}\n", escape_roff(flag.name), escape_roff_line(flag.help))
}

/// Formats paragraphs, which roff reflows.
fn format_roff_paragraphs(about: &str) -> String {
    about.split("\n\n").map(|paragraph| format!(".PP\n{}\n", escape_roff_line(paragraph))).collect()
}

/// Escapes text that starts a line. In roff, a line that starts with `.` or `'` is a formatting command.
fn escape_roff_line(words: &str) -> String {
    words
        .lines()
        .map(|line| if line.starts_with(['.', '\'']) { format!("\\&{}", escape_roff(line)) } else { escape_roff(line) })
        .collect::<Vec<_>>()
        .join("\n")
}

fn escape_roff(words: &str) -> String {
    words.replace('\\', "\\e").replace('-', "\\-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands;

    #[test]
    fn a_man_page_has_all_sections_and_lists_the_flags_of_its_command() {
        let get = commands::all().into_iter().find(|command| command.name == "kv get").expect("there is `kv get`");
        let page = page(get, "2026-11-21");
        assert!(page.starts_with(".TH LICTOR\\-KV\\-GET 1 \"2026-11-21\""), "{page}");
        assert!(page.contains("\\fB\\-http\\-addr\\fR=\\fIaddress\\fR"), "{page}");
        for section in ["NAME", "SYNOPSIS", "DESCRIPTION", "OPTIONS", "EXAMPLES", "SEE ALSO"] {
            assert!(page.contains(&format!("\n.SH {section}\n")), "{section}");
        }
    }

    #[test]
    fn roff_control_characters_are_escaped() {
        assert_eq!(escape_roff_line(".hidden -x\nC:\\dir\n'quoted'"), "\\&.hidden \\-x\nC:\\edir\n\\&'quoted'");
    }
}
