//! Groups many small documents into commands by their size, so that a large fleet needs few Raft writes.

use agent_core::state::document::{OPS_MAX, TEXT_BYTES_MAX};
use agent_core::state::tables::DocumentOp;

/// The maximum total size of the documents in one command. This limit and `OPS_PER_COMMAND_MAX` leave capacity for the
/// caller to add the rollout's own record and history events.
const BYTES_PER_COMMAND_MAX: usize = TEXT_BYTES_MAX / 2;
const OPS_PER_COMMAND_MAX: usize = OPS_MAX / 4 * 3;

/// Divides operations into commands, in order. A document above the size limit gets a command of its own.
pub fn split_into_batches(ops: impl IntoIterator<Item = DocumentOp>) -> impl Iterator<Item = Vec<DocumentOp>> {
    let mut ops = ops.into_iter().peekable();
    std::iter::from_fn(move || {
        let mut command = vec![ops.next()?];
        let mut bytes = size_bytes(&command[0]);
        while command.len() < OPS_PER_COMMAND_MAX
            && let Some(op) = ops.next_if(|op| bytes + size_bytes(op) <= BYTES_PER_COMMAND_MAX)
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
    use agent_core::state::tables::{Collection, Document};

    use super::*;

    fn put(kib: usize) -> DocumentOp {
        let document = Document::new(Collection::Site, "report", "x".repeat(kib << 10).into());
        DocumentOp::Put { document: Box::new(document), cas: None }
    }

    #[test]
    fn small_documents_share_a_command_and_a_large_document_gets_a_separate_command() {
        let lengths: Vec<usize> =
            split_into_batches([100, 100, 100, 300, 1, 1].map(put)).map(|ops| ops.len()).collect();
        assert_eq!(lengths, [2, 1, 1, 2]);
    }

    #[test]
    fn operations_are_split_so_that_no_batch_exceeds_the_maximum_count() {
        let lengths: Vec<usize> = split_into_batches([1; 100].map(put)).map(|ops| ops.len()).collect();
        assert_eq!(lengths, [48, 48, 4]);
    }
}
