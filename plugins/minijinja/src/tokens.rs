//! Respells or rejects the tags and string literals that minijinja would compile differently from Jinja2.

use lictor_plugin::Problem;
use minijinja::machinery::{Span, Token, tokenize};
use minijinja::syntax::SyntaxConfig;

use crate::config::Dialect;
use crate::source::Source;

/// A tag that reads another file. minijinja's parser discards `with context` and `without context`.
pub struct FileTag {
    /// The position of the tag's keyword.
    pub offset: u32,
    pub kind: FileTagKind,
    pub has_context: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub enum FileTagKind {
    Include,
    Import,
    From,
}

pub fn file_tags(source: &Source) -> Vec<FileTag> {
    let mut tags = Vec::new();
    let mut current = None;
    let mut previous = Token::BlockEnd;
    for (token, span) in tokenize(&source.body, false, source.syntax.clone()).map_while(Result::ok) {
        let start = |kind| Some(FileTag { offset: span.start_offset, kind, has_context: kind == FileTagKind::Include });
        match (&previous, &token) {
            (Token::BlockStart, Token::Ident("include")) => current = start(FileTagKind::Include),
            (Token::BlockStart, Token::Ident("import")) => current = start(FileTagKind::Import),
            (Token::BlockStart, Token::Ident("from")) => current = start(FileTagKind::From),
            (Token::Ident(word @ ("with" | "without")), Token::Ident("context")) => {
                current = current.map(|tag| FileTag { has_context: *word == "with", ..tag });
            }
            (_, Token::BlockEnd) => tags.extend(current.take()),
            _ => {}
        }
        previous = token;
    }
    tags
}

/// Doubles the backslashes within `{{ }}`. In Ansible's variables, they are ordinary characters there.
pub fn escape_backslashes(text: &str, syntax: &SyntaxConfig) -> String {
    // Without backslashes, the tokenizer cannot reject an escape sequence. The offsets stay the same.
    let masked = text.replace(r"\\", "__").replace(r"\'", "__").replace(r#"\""#, "__").replace('\\', "_");
    let mut result = String::new();
    let mut copied = 0;
    for (token, span) in tokenize(&masked, false, syntax.clone()).map_while(Result::ok) {
        let end = span.end_offset as usize;
        match token {
            Token::VariableStart => result += &text[copied..end],
            Token::VariableEnd => result += &text[copied..end].replace('\\', r"\\"),
            _ => continue,
        }
        copied = end;
    }
    result + &text[copied..]
}

/// Replaces Unicode spaces inside tags, such as a no-break space. Only Jinja2 accepts them there.
pub fn normalize_spaces(mut body: String, syntax: &SyntaxConfig) -> String {
    let is_special = |character: char| character.is_whitespace() && !character.is_ascii();
    while body.contains(is_special) {
        let mut end = 0;
        let fails = tokenize(&body, false, syntax.clone())
            .any(|next| next.map(|(_, span)| end = span.end_offset as usize).is_err());
        let rest = body[end..].trim_ascii_start();
        let Some(after) = rest.strip_prefix(is_special).filter(|_| fails) else { break };
        body.replace_range(body.len() - rest.len()..body.len() - after.len(), " ");
    }
    body
}

/// Returns the respelled template, with the same line numbers. Syntax errors are left to the parser.
pub fn respell(source: &Source) -> Result<String, Problem> {
    let tokens: Vec<_> = tokenize(&source.body, false, source.syntax.clone()).map_while(Result::ok).collect();
    let is_foreign = source.dialect != Dialect::Lictor;
    let mut result = String::new();
    let mut copied = 0;
    for (index, (token, span)) in tokens.iter().enumerate().skip(1) {
        let range = span.start_offset as usize..span.end_offset as usize;
        let problem = |message| source.problem(Some(span.start_line.into()), message);
        let replacement = match (&tokens[index - 1].0, token) {
            // minijinja's `do` accepts only calls, and leaves their result on its stack.
            (Token::BlockStart, Token::Ident("do")) => "set __discarded =".to_owned(),
            (Token::BlockStart, Token::Ident(tag @ ("with" | "macro"))) if is_foreign => {
                let Some(name) = find_reused_name(&tokens[index..], (*tag == "macro").into()) else { continue };
                return Err(problem(format!("a {tag} tag cannot both assign and use {name}: add a set tag")));
            }
            (_, Token::String(_)) if is_foreign => respell_string(&source.body[range.clone()]).map_err(problem)?,
            _ => continue,
        };
        result.extend([&source.body[copied..range.start], &replacement]);
        copied = range.end;
    }
    Ok(result + &source.body[copied..])
}

/// Finds `a` in `with a=1, b=a` and `macro m(a, b=a)`. The names are listed within `list_depth` parentheses.
fn find_reused_name<'a>(tag: &[(Token<'a>, Span)], list_depth: i32) -> Option<&'a str> {
    let mut depth = 0;
    let mut assigned = Vec::new();
    let mut current = None;
    for [(previous, _), (token, _)] in tag.array_windows() {
        match token {
            Token::BlockEnd => break,
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => depth += 1,
            Token::ParenClose | Token::BracketClose | Token::BraceClose => depth -= 1,
            Token::Comma if depth == list_depth => assigned.extend(current.take()),
            Token::Ident(name) if depth == list_depth && current.is_none() => current = Some(*name),
            Token::Ident(name) if assigned.contains(name) && !matches!(previous, Token::Dot | Token::Pipe) => {
                return Some(name);
            }
            _ => {}
        }
    }
    None
}

fn respell_string(literal: &str) -> Result<String, String> {
    let mut result = String::new();
    let mut characters = literal.chars();
    let mut joined_lines = 0;
    while let Some(character) = characters.next() {
        match if character == '\\' { characters.next() } else { None } {
            None => result.push(character),
            Some('/') => result.push_str(r"\\/"),
            Some('a') => result.push('\x07'),
            Some('v') => result.push('\x0b'),
            Some('\n') => joined_lines += 1,
            Some('N' | 'U') => return Err(r"\N and \U are not supported in strings: write the character itself".into()),
            Some(escaped) => result.extend(['\\', escaped]),
        }
    }
    Ok(result + &"\n".repeat(joined_lines))
}
