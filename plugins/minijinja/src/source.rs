//! A template's text and syntax, as selected by the config and by Ansible's `#jinja2:` header.

use lictor_plugin::Problem;
use minijinja::syntax::SyntaxConfig;

use crate::config::{Config, Dialect};
use crate::{error, files, tokens};

pub struct Source {
    /// For one of the config's files, this is the name of its block.
    pub name: String,
    /// The template without its header.
    pub body: String,
    pub syntax: SyntaxConfig,
    pub dialect: Dialect,
    header_lines: usize,
    final_newlines_min: usize,
}

impl Source {
    pub fn new(config: &Config, template: &str) -> Result<Source, Problem> {
        let split = template.strip_prefix("#jinja2:").map(|rest| rest.split_once('\n').unwrap_or((rest, "")));
        let dialect = config.dialect.unwrap_or(if split.is_some() { Dialect::Ansible } else { Dialect::Lictor });
        let (header, body) = split.unwrap_or(("", template));
        let syntax = build_syntax(config, dialect, header)
            .map_err(|cause| Problem { message: format!("invalid #jinja2 header: {cause}"), line: Some(1) })?;
        let restores_newlines = dialect == Dialect::Ansible && config.keep_trailing_newline != Some(false);
        let final_newlines_min = if restores_newlines { count_final_newlines(body) } else { 0 };
        let header_lines = split.is_some().into();
        Source { name: "template".into(), body: body.into(), syntax, dialect, header_lines, final_newlines_min }
            .normalize()
    }

    /// Reads a string from Ansible's `vars`. It has no header, because other delimiters could turn a label into code.
    pub fn of_variable(text: &str) -> Result<Source, Problem> {
        let dialect = Dialect::Ansible;
        let final_newlines_min = count_final_newlines(text);
        let syntax = build_syntax(&Config::default(), dialect, "").expect("the default syntax is valid");
        let body = tokens::escape_backslashes(text, &syntax);
        Source { name: "variable".into(), body, syntax, dialect, header_lines: 0, final_newlines_min }.normalize()
    }

    /// Reads the config's files, which have the syntax of this template.
    pub fn read_files(&self, config: &Config) -> Result<Vec<Source>, Problem> {
        let read = |(name, text): (&String, &String)| {
            let name = format!("{}{name}", files::BLOCK_PREFIX);
            let syntax = self.syntax.clone();
            Source { name, body: text.clone(), syntax, header_lines: 0, ..*self }.normalize()
        };
        config.files.iter().map(read).collect()
    }

    fn normalize(self) -> Result<Source, Problem> {
        let body = match self.dialect {
            Dialect::Lictor => self.body,
            Dialect::Jinja2 | Dialect::Ansible => self.body.replace("\r\n", "\n").replace('\r', "\n"),
        };
        let source = Source { body: tokens::normalize_spaces(body, &self.syntax), ..self };
        Ok(Source { body: tokens::respell(&source)?, ..source })
    }

    /// Ansible's output ends with at least as many line breaks as its template.
    pub fn restore_final_newlines(&self, output: String) -> String {
        let missing = self.final_newlines_min.saturating_sub(count_final_newlines(&output));
        output + &"\n".repeat(missing)
    }

    pub fn explain(&self, error: &minijinja::Error) -> Problem {
        let error = error::innermost(error);
        self.problem(error.line(), error::redacted_message(error, &self.body))
    }

    pub fn problem(&self, body_line: Option<usize>, message: String) -> Problem {
        // A problem's line refers to the template.
        if self.name.starts_with(files::BLOCK_PREFIX) {
            let line = body_line.map(|line| format!(", line {line}")).unwrap_or_default();
            return Problem { message: format!("{}{line}: {message}", self.name), line: None };
        }
        Problem { message, line: body_line.and_then(|line| (line + self.header_lines).try_into().ok()) }
    }
}

fn build_syntax(config: &Config, dialect: Dialect, header: &str) -> Result<SyntaxConfig, String> {
    let mut trim = config.trim_blocks.unwrap_or(dialect != Dialect::Jinja2);
    let mut lstrip = config.lstrip_blocks.unwrap_or(dialect == Dialect::Lictor);
    let mut keep = config.keep_trailing_newline.unwrap_or(dialect == Dialect::Lictor);
    let [mut block, mut variable, mut comment] = [("{%", "%}"), ("{{", "}}"), ("{#", "#}")];
    for setting in header.split(',').filter(|setting| !setting.trim().is_empty()) {
        let (name, value) = setting.split_once(':').ok_or("write each setting as NAME: VALUE")?;
        let name = name.trim();
        let value = value.trim();
        let string = unquote(value).ok_or(format!("{name} must be a quoted string without backslashes"));
        let flag = parse_flag(value).ok_or(format!("{name} must be True or False"));
        match name {
            "trim_blocks" => trim = flag?,
            "lstrip_blocks" => lstrip = flag?,
            "keep_trailing_newline" => keep = flag?,
            "block_start_string" => block.0 = string?,
            "block_end_string" => block.1 = string?,
            "variable_start_string" => variable.0 = string?,
            "variable_end_string" => variable.1 = string?,
            "comment_start_string" => comment.0 = string?,
            "comment_end_string" => comment.1 = string?,
            _ => return Err(format!("{name} is not supported")),
        }
    }
    SyntaxConfig::builder()
        .trim_blocks(trim)
        .lstrip_blocks(lstrip)
        .keep_trailing_newline(keep)
        .block_delimiters(block.0.to_owned(), block.1.to_owned())
        .variable_delimiters(variable.0.to_owned(), variable.1.to_owned())
        .comment_delimiters(comment.0.to_owned(), comment.1.to_owned())
        .build()
        .map_err(|error| error.to_string())
}

/// As in Python, every string except the empty one is true, even `"False"`.
fn parse_flag(value: &str) -> Option<bool> {
    match value {
        "True" | "1" => Some(true),
        "False" | "0" => Some(false),
        _ => unquote(value).map(|string| !string.is_empty()),
    }
}

fn unquote(value: &str) -> Option<&str> {
    let inner = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    inner.filter(|inner| !inner.contains('\\'))
}

fn count_final_newlines(text: &str) -> usize {
    text.len() - text.trim_end_matches('\n').len()
}
