//! Reads server-sent events from a streaming response.

use http_body_util::BodyExt;
use hyper::body::Incoming;

/// The longest event that is taken, in bytes.
const EVENT_BYTES_MAX: usize = 256 << 20;

/// A stream of events.
pub struct Events {
    body: Incoming,
    /// What has come of the next event.
    begun: Vec<u8>,
    /// How far its end was looked for.
    looked: usize,
}

/// An answer, with the place to go on from.
#[derive(Debug, PartialEq, Eq)]
pub struct Event {
    /// The index that the answer has.
    pub index: u64,
    /// The answer.
    pub data: String,
}

impl Events {
    /// The events of a body.
    pub fn new(body: Incoming) -> Events {
        Events { body, begun: Vec::new(), looked: 0 }
    }

    /// Waits for the next event; `None` when the stream has ended.
    ///
    /// # Errors
    /// The question is refused from now on; the text says why.
    pub async fn next(&mut self) -> Result<Option<Event>, String> {
        loop {
            let end = self.begun[self.looked..].windows(2).position(|two| two == b"\n\n");
            if let Some(end) = end {
                let rest = self.begun.split_off(self.looked + end + 2);
                self.looked = 0;
                let whole = std::mem::replace(&mut self.begun, rest);
                match event(&String::from_utf8_lossy(&whole))? {
                    Some(event) => return Ok(Some(event)),
                    None => continue,
                }
            }
            self.looked = self.begun.len().saturating_sub(1);
            // A connection that breaks ends it as well as the server does.
            let Some(Ok(frame)) = self.body.frame().await else { return Ok(None) };
            if let Some(data) = frame.data_ref() {
                if self.begun.len() + data.len() > EVENT_BYTES_MAX {
                    return Err(format!("an event is larger than {EVENT_BYTES_MAX} bytes"));
                }
                self.begun.extend_from_slice(data);
            }
        }
    }
}

/// What a block of lines says; nothing for a sign of life.
fn event(block: &str) -> Result<Option<Event>, String> {
    let (mut index, mut data, mut is_refusal) = (0, Vec::new(), false);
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
    fn a_block_of_lines_is_an_event() {
        let told = |index, data: &str| Ok(Some(Event { index, data: data.to_owned() }));
        assert_eq!(event("id: 7\ndata: {\"a\":\ndata:  1}\n\n"), told(7, "{\"a\":\n 1}"));
        assert_eq!(event(":\n\n"), Ok(None));
        assert_eq!(event("id: 8\n\n"), Ok(None));
        assert_eq!(event("event: error\ndata: ACL not found\n\n"), Err("ACL not found".to_owned()));
    }
}
