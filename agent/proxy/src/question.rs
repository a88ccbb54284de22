//! A blocking query that retries until it has a new result.

use std::time::Duration;

use agent_api::call::{Answer, Call, Caller};
use agent_compat::go::escape_path;
use serde_json::Value;

/// How long an agent may hold it.
const WAIT: &str = "5m";

/// How soon it is asked again where an answer does not say from when on there is a new one.
const POLL: Duration = Duration::from_secs(10);

/// The first pause after a failure; each next one is twice as long.
const PAUSE: Duration = Duration::from_millis(250);

/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The question.
pub(super) struct Question {
    call: Call,
    /// The index of the last answer; `None` before the first.
    index: Option<u64>,
    /// Whether the query is for a config entry, which need not exist.
    is_entry: bool,
    reports_denial: bool,
}

impl Question {
    pub(super) fn new(call: Call) -> Question {
        Question { call, index: None, is_entry: false, reports_denial: false }
    }

    /// The same query, which returns null once when its token stops being accepted.
    pub(super) fn reporting_denial(self) -> Question {
        Question { reports_denial: true, ..self }
    }

    /// A query for a config entry. The result is null while the entry does not exist.
    pub(super) fn entry(kind: &str, name: &str) -> Question {
        let call = Call::new("GET", format!("/v1/config/{kind}/{}", escape_path(name)));
        Question { is_entry: true, ..Question::new(call) }
    }

    fn decode(&self, answer: Answer) -> Result<(u64, Value), String> {
        // Consul before 1.10 has no `mesh` entry.
        let is_absent = answer.status == 404 || answer.status == 500 && answer.body.ends_with(b"entry kind: mesh");
        let index = answer.index;
        Ok((index, if self.is_entry && is_absent { Value::Null } else { answer.ok()?.json()? }))
    }

    /// The index of the last answer, which says whether anything has changed: a server that is back says the same again.
    pub(super) fn index(&self) -> Option<u64> {
        self.index
    }

    /// Waits for the next answer, however often it has to be asked.
    pub(super) async fn next(&mut self, api: &dyn Caller) -> Value {
        if self.index == Some(0) {
            tokio::time::sleep(POLL).await;
        }
        let mut pause = PAUSE;
        loop {
            let call = match self.index.filter(|index| *index > 0) {
                Some(index) => self.call.clone().with("index", index.to_string()).with("wait", WAIT),
                None => self.call.clone(),
            };
            let answered = api.call(call).await;
            let is_denied = answered.as_ref().is_ok_and(|answer| answer.status == 403);
            if is_denied && self.reports_denial && self.index.take().is_some() {
                return Value::Null;
            }
            match answered.and_then(|answer| self.decode(answer)) {
                Ok((index, value)) => {
                    let is_news = self.index != Some(index) || index == 0;
                    self.index = Some(index);
                    if is_news {
                        return value;
                    }
                }
                Err(error) => {
                    tracing::warn!(question = self.call.path, %error, "blocking query failed; proxy is using cached data");
                    // Servers that have lost their data begin anew.
                    self.index = None;
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
            }
        }
    }
}
