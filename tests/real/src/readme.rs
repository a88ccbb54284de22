//! Extracts fenced code blocks from Markdown. Tests run the documented commands, so the documentation cannot drift.

use regex::Regex;

/// A fenced block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CodeBlock {
    /// The language after the opening fence, such as `sh`.
    pub language: String,
    /// The block's lines, without the indentation of the fence.
    pub text: String,
}

/// Returns the fenced blocks of a page, in order.
pub fn blocks(page: &str) -> Vec<CodeBlock> {
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some((indentation, language)) = line.split_once("```") else { continue };
        let inside = lines.by_ref().take_while(|line| line.trim() != "```");
        let text = inside.map(|line| format!("{}\n", line.strip_prefix(indentation).unwrap_or(line))).collect();
        blocks.push(CodeBlock { language: language.to_owned(), text });
    }
    blocks
}

/// Whether `output` contains the expected lines in order. `...` matches any text, and the amount of whitespace is
/// ignored.
///
/// # Panics
/// If an expected line is too long for a regular expression.
pub fn contains_lines(output: &str, expected: &str) -> bool {
    let normalize = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut lines = output.lines().map(normalize);
    expected.lines().all(|expected| {
        let parts: Vec<_> = normalize(expected).split("...").map(regex::escape).collect();
        let pattern = Regex::new(&format!("^{}$", parts.join(".*"))).expect("the text is escaped");
        lines.any(|line| pattern.is_match(&line))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_block_inside_a_list_item_is_unindented() {
        let page = "Text\n\n1. Step\n\n   ```sh\n   a\n     b\n   ```\n\n```hcl\nc\n```\n";
        let block = |language: &str, text: &str| CodeBlock { language: language.into(), text: text.into() };
        assert_eq!(blocks(page), [block("sh", "a\n  b\n"), block("hcl", "c\n")]);
    }
}
