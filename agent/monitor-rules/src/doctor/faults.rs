//! Counts failures by cause, so that those which last become findings instead of a log line each.

use std::time::Duration;

use agent_core::Instant;

/// The most subjects of one kind that are counted separately. Further ones share the subject [`OTHER_SUBJECTS`].
const SUBJECTS_MAX: usize = 16;

const OTHER_SUBJECTS: &str = "(others)";

const TEXT_BYTES_MAX: usize = 256;

/// What has failed. Each variant says what its subject is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A recursor gave no usable answer.
    Recursor,
    /// An HTTP request got a status of 500 or more. The subject is its [`error_class`].
    ServerError,
    /// A client address has sent a token that does not exist.
    UnknownToken,
    /// A client address has exceeded a rate limit.
    RateLimit,
    /// A client address has sent a body that exceeds a limit.
    BodyLimit,
    /// The servers do not know the agent token. There is no subject.
    AgentToken,
    /// The last run of this watch handler has failed.
    WatchHandler,
    /// A client address has reached its limit on connections.
    ConnectionLimit,
    /// A call to a server address failed.
    Rpc,
    /// The status of the check with this ID has changed.
    CheckChange,
    /// The member with this name was marked as failed.
    MemberFailure,
    /// Gossip from an address has another key, or none.
    GossipKey,
    /// Gossip from an address belongs to another datacenter.
    GossipPool,
    /// Two agents claim this node name, or its node ID.
    IdentityConflict,
    /// The leader does not add the server with this name, because that server has no credential.
    ServerCredential,
    /// The agent or site with this name is refused, because its version is too old. The cause is the whole refusal.
    OutdatedPeer,
}

/// When failures of one kind count as lasting.
struct Threshold {
    count_min: u64,
    /// The least time from the first failure to the last.
    span_min: Duration,
    /// A longer pause ends the series.
    pause_max: Duration,
}

impl FaultKind {
    fn threshold(self) -> Threshold {
        let (count_min, span_s, pause_s) = match self {
            // A success ends these series, so a pause says nothing.
            FaultKind::Recursor | FaultKind::Rpc | FaultKind::AgentToken => (3, 0, 600),
            // A handler runs again only when its data changes.
            FaultKind::WatchHandler => (1, 0, 86_400),
            FaultKind::ServerError | FaultKind::UnknownToken | FaultKind::RateLimit | FaultKind::BodyLimit => {
                (5, 30, 45)
            }
            FaultKind::ConnectionLimit => (1, 0, 45),
            // A server publishes its credential just after it has joined.
            FaultKind::ServerCredential => (3, 3, 10),
            FaultKind::OutdatedPeer => (1, 0, 900),
            FaultKind::CheckChange => (6, 0, 150),
            FaultKind::MemberFailure => (3, 0, 600),
            FaultKind::GossipKey | FaultKind::GossipPool | FaultKind::IdentityConflict => (2, 30, 150),
        };
        Threshold { count_min, span_min: Duration::from_secs(span_s), pause_max: Duration::from_secs(pause_s) }
    }
}

/// A series of failures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What has failed.
    pub kind: FaultKind,
    /// See [`FaultKind`].
    pub subject: String,
    /// The cause of the last failure.
    pub cause: String,
    /// The number of failures.
    pub count: u64,
    first: Instant,
    last: Instant,
}

impl Fault {
    /// The time from the first failure to the last.
    pub fn span(&self) -> Duration {
        self.last.saturating_since(self.first)
    }

    fn has_ended(&self, now: Instant) -> bool {
        now.saturating_since(self.last) > self.kind.threshold().pause_max
    }
}

/// The current series of failures of one agent.
#[derive(Debug, Default)]
pub struct FaultCounts(Vec<Fault>);

impl FaultCounts {
    /// Counts a failure. Returns whether it begins a series.
    pub fn record(&mut self, now: Instant, kind: FaultKind, subject: &str, cause: &str) -> bool {
        self.0.retain(|fault| !fault.has_ended(now));
        let mut subject = truncated(subject);
        let cause = truncated(cause);
        let of_kind = || self.0.iter().filter(|fault| fault.kind == kind);
        if of_kind().count() >= SUBJECTS_MAX && of_kind().all(|fault| fault.subject != subject) {
            // Single events of many checks or members must not add up to a flapping one.
            if matches!(kind, FaultKind::CheckChange | FaultKind::MemberFailure) {
                let rarest = of_kind().min_by_key(|fault| (fault.count, fault.last)).map(|fault| fault.subject.clone());
                self.clear(kind, &rarest.unwrap_or_default());
            } else {
                subject = OTHER_SUBJECTS;
            }
        }
        if let Some(fault) = self.0.iter_mut().find(|fault| fault.kind == kind && fault.subject == subject) {
            (fault.count, fault.last) = (fault.count + 1, now);
            cause.clone_into(&mut fault.cause);
            return false;
        }
        self.0.push(Fault {
            kind,
            subject: subject.to_owned(),
            cause: cause.to_owned(),
            count: 1,
            first: now,
            last: now,
        });
        true
    }

    /// Ends a series, because the subject works again or is gone.
    pub fn clear(&mut self, kind: FaultKind, subject: &str) {
        self.0.retain(|fault| fault.kind != kind || fault.subject != truncated(subject));
    }

    /// Whether any series of this kind has begun.
    pub fn has_any(&self, kind: FaultKind) -> bool {
        self.0.iter().any(|fault| fault.kind == kind)
    }

    /// The series that are long enough to report.
    pub fn lasting(&self, now: Instant) -> Vec<Fault> {
        let lasts = |fault: &&Fault| {
            let Threshold { count_min, span_min, .. } = fault.kind.threshold();
            fault.count >= count_min && fault.span() >= span_min && !fault.has_ended(now)
        };
        self.0.iter().filter(lasts).cloned().collect()
    }
}

fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]
}

/// The start of an error message, without the names and numbers that differ between errors with one cause.
pub fn error_class(message: &str) -> &str {
    message.split(|it: char| it.is_ascii_digit() || "\"'(/".contains(it)).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::START + Duration::from_secs(seconds)
    }

    #[test]
    fn a_burst_of_errors_is_not_lasting_and_a_pause_ends_a_series() {
        let mut counts = FaultCounts::default();
        let begun = (0..1000).filter(|_| counts.record(at(0), FaultKind::ServerError, "a", "first")).count();
        assert_eq!((begun, counts.lasting(at(0)).len()), (1, 0));
        counts.record(at(30), FaultKind::ServerError, "a", "last");
        assert_eq!(Vec::from_iter(counts.lasting(at(75)).iter().map(|it| (it.count, &*it.cause))), [(1001, "last")]);
        assert_eq!(counts.lasting(at(76)), []);
        assert!(counts.record(at(76), FaultKind::ServerError, "a", "again"));
    }

    #[test]
    fn endless_subjects_take_bounded_memory_and_log_lines() {
        let mut counts = FaultCounts::default();
        let begun = (0..1000).filter(|n| counts.record(at(n / 25), FaultKind::ServerError, &n.to_string(), "")).count();
        assert_eq!((begun, counts.0.len()), (SUBJECTS_MAX + 1, SUBJECTS_MAX + 1));
        assert_eq!(counts.lasting(at(40))[0].subject, OTHER_SUBJECTS);
    }

    #[test]
    fn one_flapping_check_stands_out_among_many_that_change_once() {
        let mut counts = FaultCounts::default();
        for number in 0..100 {
            let id = if number % 10 == 0 { "flapping".to_owned() } else { number.to_string() };
            counts.record(at(number), FaultKind::CheckChange, &id, "");
        }
        assert_eq!(Vec::from_iter(counts.lasting(at(100)).iter().map(|it| &*it.subject)), ["flapping"]);
    }

    #[test]
    fn errors_that_differ_in_a_name_have_one_class() {
        assert_eq!(error_class("invalid session \"ab\""), error_class("invalid session \"cd\""));
        assert_ne!(error_class("rpc error: No cluster leader"), error_class("rpc error: No path to datacenter"));
    }
}
