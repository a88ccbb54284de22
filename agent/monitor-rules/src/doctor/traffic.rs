//! Checks of failures that keep happening: DNS, requests, connections, watch handlers and flapping.

use super::Severity::{Critical, Warning};
use super::faults::{Fault, FaultKind};
use super::kind::FindingKind;
use super::{Facts, Findings, UnknownDnsToken, format_rounded_duration, format_truncated_list};

impl Facts {
    pub(super) fn faults_of(&self, kind: FaultKind) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.kind == kind)
    }

    pub(super) fn subjects_of(&self, kind: FaultKind) -> Vec<String> {
        self.faults_of(kind).map(|fault| fault.subject.clone()).collect()
    }
}

fn span(fault: &Fault) -> String {
    format_rounded_duration(fault.span().as_secs().saturating_mul(1000))
}

pub(super) fn check_dns(facts: &Facts, findings: &mut Findings<'_>) {
    for Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::Recursor) {
        findings.of(FindingKind::FailingRecursor).about(subject).add(
            Warning,
            format!("Recursor {subject} has failed the last {count} DNS queries: {cause}."),
            "Check that DNS server and the route to it, and that it does not forward these queries back to this agent. \
             Or change recursors and run `lictor reload`.",
        );
    }
    let (severity, effect) = match facts.unknown_dns_token {
        None => return,
        Some(UnknownDnsToken::HidesServices) => (Critical, "no service resolves"),
        Some(UnknownDnsToken::ShowsSomeServices) => (Warning, "DNS shows only what the anonymous token may read"),
    };
    findings.of(FindingKind::UnknownDnsToken).add(
        severity,
        format!("The DNS token has been deleted or has expired, so {effect}."),
        "Create a token with `lictor acl token create -templated-policy=builtin/dns`, and set it as acl.tokens.dns or \
         with `lictor acl set-agent-token dns`. Without a DNS token, DNS uses acl.tokens.default.",
    );
}

pub(super) fn check_requests(facts: &Facts, findings: &mut Findings<'_>) {
    for fault @ Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::ServerError) {
        findings.of(FindingKind::FailingRequests).about(subject).add(
            Warning,
            format!("{count} requests have failed in {}. The last was {cause}", span(fault)),
            "Fix any other problem of this agent first. Otherwise correct the caller. `lictor top` lists the callers, \
             and `lictor monitor -log-level=debug` shows each request.",
        );
    }
    for fault @ Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::UnknownToken) {
        findings.of(FindingKind::UnknownToken).about(subject).add(
            Warning,
            format!(
                "{count} requests from {subject} in {} had a deleted or expired token. The last was {cause}.",
                span(fault)
            ),
            "Give that program a valid token. A request without a token uses acl.tokens.default. If the caller is \
             an agent, run `lictor doctor` there.",
        );
    }
    for fault @ Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::BodyLimit) {
        findings.of(FindingKind::LargeRequests).about(subject).add(
            Warning,
            format!("{count} requests from {subject} in {} were too large. The last was {cause}", span(fault)),
            "Make that program send less at once, or raise the limit that the message names, on every agent.",
        );
    }
    for fault @ Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::RateLimit) {
        findings.of(FindingKind::RateLimit).about(subject).add(
            Warning,
            format!("{count} requests from {subject} in {} exceeded a rate limit. The last was {cause}.", span(fault)),
            "Find the cause of the load with `lictor top`, or raise limits.rpc_rate or limits.request_limits.",
        );
    }
}

pub(super) fn check_connections(facts: &Facts, findings: &mut Findings<'_>) {
    for Fault { subject, cause, count, .. } in facts.faults_of(FaultKind::ConnectionLimit) {
        findings.of(FindingKind::ConnectionLimit).about(subject).add(
            Warning,
            format!("Client address {subject} holds all of its {cause} connections, and {count} more were rejected."),
            "Find the program that keeps them open with `ss -tnp` on that host, and make it close or reuse them. If it \
             needs that many, raise limits.http_max_conns_per_client.",
        );
    }
}

pub(super) fn check_watches(facts: &Facts, findings: &mut Findings<'_>) {
    for Fault { subject, cause, .. } in facts.faults_of(FaultKind::WatchHandler) {
        findings.of(FindingKind::FailingWatch).about(subject).add(
            Warning,
            format!("The last run of watch handler {subject} has failed: {cause}"),
            "Fix the handler, and run `lictor reload`, which runs it again. To see its output, use `lictor watch`.",
        );
    }
}

pub(super) fn check_flapping(facts: &Facts, findings: &mut Findings<'_>) {
    for fault @ Fault { subject, count, .. } in facts.faults_of(FaultKind::CheckChange) {
        findings.of(FindingKind::FlappingCheck).about(subject).add(
            Warning,
            format!("Check {subject:?} is flapping: its status has changed {count} times in {}.", span(fault)),
            "Read its output at /v1/agent/checks. Raise its timeout or TTL, or set failures_before_critical and \
             success_before_passing. Each change is a write, and wakes every watch of the service.",
        );
    }
    let mut members = facts.subjects_of(FaultKind::MemberFailure);
    members.retain(|name| !facts.gossip.shares_address(name));
    if !members.is_empty() && facts.reports_on_others() {
        findings.of(FindingKind::FlappingMembers).listing(&members).add(
            Warning,
            format!("These members are flapping between alive and failed: {}.", format_truncated_list(&members)),
            "Run `lictor doctor` there. Look for restarts, packet loss, a starved CPU, a wrong advertise_addr, or a \
             second device with that IP address. If all members flap, look at this host instead.",
        );
    }
}
