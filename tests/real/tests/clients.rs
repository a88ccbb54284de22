//! Third-party clients see no difference between lictor and Consul.

use real::Binary;
use real::client_scenario::ClientScenario;

/// Like current Consul, and unlike 1.8.7, lictor names the missing permission. The npm client replaces a message of that
/// length with the name of the status.
fn without_denial_details(transcript: &str) -> String {
    let details = r#": (anonymous token|token with AccessorID 'UUID') lacks permission '\w+:\w+'( on \\"[^"]*")?"#;
    let transcript = regex::Regex::new(details).expect("a valid pattern").replace_all(transcript, "");
    let transcript = transcript.replace(": no binding rule of the auth method matches this login", "");
    transcript.replace(r#"forbidden","status":403"#, r#"Permission denied","status":403"#)
}

#[track_caller]
fn assert_same_transcript(story: ClientScenario, lines_min: usize) {
    let expected = without_denial_details(&story.run_against(Binary::Consul));
    let told = without_denial_details(&story.run_against(Binary::Lictor));
    assert!(expected.lines().count() >= lines_min, "the story is too short to prove anything:\n{expected}");
    let differing: Vec<String> = expected
        .lines()
        .zip(told.lines())
        .filter(|(consul, lictor)| consul != lictor)
        .map(|(consul, lictor)| format!("consul: {consul}\nlictor: {lictor}"))
        .collect();
    assert!(differing.is_empty(), "{} lines differ:\n{}", differing.len(), differing.join("\n"));
    assert_eq!(expected.lines().count(), told.lines().count());
}

#[test]
fn python_consul_and_dig_get_the_same_results_from_lictor_and_consul() {
    assert_same_transcript(ClientScenario::Python, 90);
}

#[test]
fn the_npm_client_gets_the_same_results_from_lictor_and_consul() {
    assert_same_transcript(ClientScenario::Npm, 20);
}

#[test]
fn python_consul_manages_tokens() {
    assert_same_transcript(ClientScenario::PythonAccess, 20);
}

#[test]
fn py_consul_manages_tokens() {
    assert_same_transcript(ClientScenario::PyConsulAccess, 35);
}

#[test]
fn the_npm_client_manages_tokens() {
    assert_same_transcript(ClientScenario::NpmAccess, 15);
}

#[test]
fn the_official_go_client_gets_the_same_results_from_lictor_and_consul() {
    assert_same_transcript(ClientScenario::Go, 65);
}

#[test]
fn the_programs_of_tutorials_get_the_same_results_from_lictor_and_consul() {
    assert_same_transcript(ClientScenario::FirstSteps, 11);
}
