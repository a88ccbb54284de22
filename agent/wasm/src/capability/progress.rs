//! Keeps what a check has found so far, so that a crash or a limit later in the run does not hide it.

use super::saved_state::STATE_BYTES_MAX;
use crate::bindings::progress;
use crate::state::RunState;

/// The maximum size of the saved problems, and of the other lines, in bytes.
const SAVED_BYTES_MAX: usize = 16 << 10;

#[derive(Default)]
pub(crate) struct Findings {
    problems: String,
    others: String,
}

impl Findings {
    /// Returns the lines that fit into `bytes_max`, problems first.
    pub(crate) fn text(&self, bytes_max: u64) -> Box<str> {
        let all = format!("{}{}", self.problems, self.others);
        whole_lines(&all, usize::try_from(bytes_max).unwrap_or(usize::MAX)).into()
    }
}

/// Returns the complete lines within `bytes_max`. A cut line could end in a part of a secret, which redaction misses.
pub(crate) fn whole_lines(text: &str, bytes_max: usize) -> &str {
    text[..text.floor_char_boundary(bytes_max)].rsplit_once('\n').map_or("", |(lines, _)| lines)
}

impl progress::Host for RunState {
    fn found(&mut self, line: String, is_problem: bool) -> wasmtime::Result<()> {
        let Findings { problems, others } = &mut self.capabilities.findings;
        let saved = if is_problem { problems } else { others };
        if saved.len() + line.len() < SAVED_BYTES_MAX {
            saved.extend([&line, "\n"]);
        }
        Ok(())
    }

    fn set_fallback_state(&mut self, bytes: Vec<u8>) -> wasmtime::Result<()> {
        self.capabilities.fallback_state = (bytes.len() <= STATE_BYTES_MAX).then_some(bytes);
        Ok(())
    }
}
