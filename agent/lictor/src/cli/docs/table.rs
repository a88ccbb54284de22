//! Reads the description tables (`*.txt` in this directory and in `agent_daemon::config`), and writes Markdown.
//!
//! A description table starts with a line that names its columns. `# Title` opens a section, and `|` separates the
//! cells of a row. For each generated page, tests compare the description table with the code.

/// Parses a description table. Returns the title and the rows of each section.
pub(super) fn sections<const N: usize>(table: &str) -> impl Iterator<Item = (&str, impl Iterator<Item = [&str; N]>)> {
    table.split("\n# ").skip(1).filter_map(|section| section.split_once('\n')).map(|(title, body)| {
        let rows = body.lines().filter(|line| !line.is_empty()).map(|line| {
            let mut cells = line.splitn(N, '|').map(str::trim);
            std::array::from_fn(|_| cells.next().unwrap_or_default())
        });
        (title, rows)
    })
}

/// All rows of a description table.
pub(super) fn rows<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    sections(table).flat_map(|(_, rows)| rows)
}

/// Renders each section of a description table as a Markdown heading and table.
pub(super) fn render<const N: usize, const M: usize>(
    table: &str,
    columns: [&str; M],
    cells: impl Fn([&str; N]) -> [String; M],
) -> String {
    sections(table)
        .map(|(title, rows)| format!("\n## {title}\n\n{}", format_markdown_table(columns, rows.map(&cells))))
        .collect()
}

/// A Markdown table.
pub(super) fn format_markdown_table<const N: usize>(
    columns: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let line = |cells: [String; N]| {
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|").replace('\n', " ")).join(" | "))
    };
    format!("| {} |\n{}|\n{}", columns.join(" | "), "|---".repeat(N), rows.map(line).collect::<String>())
}
