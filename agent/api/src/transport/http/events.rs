//! Parses the server-sent events of a streamed read.

use http_body_util::BodyExt;
use hyper::body::Incoming;

use crate::Error;

/// The maximum size of an event, in bytes.
const EVENT_BYTES_MAX: usize = 256 << 20;

/// A stream of events.
pub struct Events {
    body: Incoming,
    /// The bytes of the next event that have been received so far.
    buffer: Vec<u8>,
    /// The number of bytes at the start of `buffer` that were already searched for the end of the event.
    searched: usize,
}

/// One result of a streamed read.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// The index of the result.
    pub index: u64,
    /// The result as JSON.
    pub data: String,
}

impl Events {
    /// Creates an event stream from a response body.
    pub(super) fn new(body: Incoming) -> Events {
        Events { body, buffer: Vec::new(), searched: 0 }
    }

    /// Waits for the next event; `None` when the stream has ended.
    ///
    /// # Errors
    /// The agent aborted the stream, or an event is too large.
    pub async fn next(&mut self) -> Result<Option<Event>, Error> {
        while let Some(block) = self.read_event_block().await? {
            if let Some(event) = parse_event(&block).map_err(Error::Transport)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Waits for the next event or keepalive of `/v1/stream`, and returns the latest index of each query that shares
    /// the stream. Returns `None` if the stream has ended or a query was rejected.
    pub(crate) async fn next_query_indexes(&mut self) -> Result<Option<Vec<u64>>, Error> {
        let block = self.read_event_block().await?.unwrap_or_default();
        let id = block.lines().find_map(|line| line.strip_prefix("id: "));
        Ok(id.and_then(|id| id.split(',').map(|index| index.parse().ok()).collect()))
    }

    /// Reads the lines up to the next empty line.
    async fn read_event_block(&mut self) -> Result<Option<String>, Error> {
        loop {
            let end = self.buffer[self.searched..].windows(2).position(|two| two == b"\n\n");
            if let Some(end) = end {
                let rest = self.buffer.split_off(self.searched + end + 2);
                self.searched = 0;
                let whole = std::mem::replace(&mut self.buffer, rest);
                return Ok(Some(String::from_utf8_lossy(&whole).into_owned()));
            }
            self.searched = self.buffer.len().saturating_sub(1);
            // A broken connection is treated as the end of the stream.
            let Some(Ok(frame)) = self.body.frame().await else { return Ok(None) };
            if let Some(data) = frame.data_ref() {
                if self.buffer.len() + data.len() > EVENT_BYTES_MAX {
                    return Err(Error::Decode(format!(
                        "the agent sent an event that is larger than the limit of {EVENT_BYTES_MAX} bytes"
                    )));
                }
                self.buffer.extend_from_slice(data);
            }
        }
    }
}

/// Parses one event; `None` for a keepalive.
fn parse_event(block: &str) -> Result<Option<Event>, String> {
    let mut index = 0;
    let mut data = Vec::new();
    let mut is_refusal = false;
    for line in block.lines() {
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "id" => index = value.parse().unwrap_or(0),
            "data" => data.push(value),
            "event" => is_refusal = value == "error",
            _ => {}
        }
    }
    match data.join("\n") {
        why if is_refusal => Err(why),
        _ if data.is_empty() => Ok(None),
        data => Ok(Some(Event { index, data })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_block_of_lines_as_an_event() {
        let told = |index, data: &str| Ok(Some(Event { index, data: data.to_owned() }));
        assert_eq!(parse_event("id: 7\ndata: {\"a\":\ndata:  1}\n\n"), told(7, "{\"a\":\n 1}"));
        assert_eq!(parse_event(":\n\n"), Ok(None));
        assert_eq!(parse_event("id: 8\n\n"), Ok(None));
        assert_eq!(parse_event("event: error\ndata: ACL not found\n\n"), Err("ACL not found".to_owned()));
    }
}
