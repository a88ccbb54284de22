//! Groups many small documents into commands by their size, so that a large fleet needs few Raft writes.

use crate::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use crate::state::tables::DocumentOp;

/// The limits on the total size and the number of documents in one command. The limits leave capacity for the caller to
/// add a rollout's head document and events.
const COMMAND_BYTES_MAX: usize = TEXT_BYTES_MAX / 2;
const COMMAND_OPS_MAX: usize = OPS_MAX / 4 * 3;

/// Divides operations into commands, in order. A document above the size limit gets a command of its own.
pub fn split_into_commands(ops: impl IntoIterator<Item = DocumentOp>) -> impl Iterator<Item = Vec<DocumentOp>> {
    let mut ops = ops.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut command = vec![ops.next()?];
        let mut bytes = size_bytes(&command[0]);
        while command.len() < COMMAND_OPS_MAX
            && let Some(op) = ops.next_if(|op| bytes + size_bytes(op) <= COMMAND_BYTES_MAX)
        {
            bytes += size_bytes(&op);
            command.push(op);
        }
        Some(command)
    })
}

fn size_bytes(op: &DocumentOp) -> usize {
    if let DocumentOp::Put { document, .. } = op { document.text.len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tables::{Collection, Document};

    fn put(kib: usize) -> DocumentOp {
        let document = Document::new(Collection::Site, "report", "x".repeat(kib << 10).into());
        DocumentOp::Put { document: Box::new(document), cas: None }
    }

    #[test]
    fn small_documents_share_a_command_and_a_large_document_gets_a_separate_command() {
        let lengths: Vec<usize> =
            split_into_commands([100, 100, 100, 300, 1, 1].map(put)).map(|ops| ops.len()).collect();
        assert_eq!(lengths, [2, 1, 1, 2]);
    }

    #[test]
    fn a_command_stays_below_the_limit_on_operations() {
        let lengths: Vec<usize> = split_into_commands([1; 100].map(put)).map(|ops| ops.len()).collect();
        assert_eq!(lengths, [48, 48, 4]);
    }
}
