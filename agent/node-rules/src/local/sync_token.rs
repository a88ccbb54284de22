//! The token with which a service or check is written to the catalog.
//!
//! A definition has one string for its token, which also says which kind of token it holds.

/// Starts the string of a [`SyncToken::Default`] that has a fallback.
const FALLBACK_PREFIX: &str = "lictor-fallback:";

/// The meaning of a definition's `token`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SyncToken<'a> {
    /// The definition or its request had this token. No other token writes the definition.
    Own(&'a str),
    /// The agent's current default token.
    Default {
        /// The default token that authorized the registration. It is used if the current one is denied, for example
        /// because a restart has lost a token that was set through the API.
        fallback: Option<&'a str>,
    },
}

impl<'a> SyncToken<'a> {
    /// Reads the `token` of a definition.
    pub fn parse(token: &'a str) -> SyncToken<'a> {
        match token.strip_prefix(FALLBACK_PREFIX) {
            Some(fallback) => SyncToken::Default { fallback: Some(fallback) },
            None if token.is_empty() => SyncToken::Default { fallback: None },
            None => SyncToken::Own(token),
        }
    }

    /// Whether `token` holds a [`SyncToken::Own`].
    pub fn is_own(token: &str) -> bool {
        matches!(SyncToken::parse(token), SyncToken::Own(_))
    }

    /// Returns the `token` for a definition.
    pub fn encode(self) -> String {
        match self {
            // A caller must not be able to select the default token.
            SyncToken::Own(token) if token.starts_with(FALLBACK_PREFIX) => format!("invalid:{token}"),
            SyncToken::Own(token) => token.to_owned(),
            SyncToken::Default { fallback: None | Some("") } => String::new(),
            SyncToken::Default { fallback: Some(token) } => format!("{FALLBACK_PREFIX}{token}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_token_of_a_caller_selects_the_default_token() {
        let marked = SyncToken::Default { fallback: Some("a") }.encode();
        assert!(SyncToken::parse(&marked) == SyncToken::Default { fallback: Some("a") });
        for token in ["a", &marked, FALLBACK_PREFIX] {
            assert!(SyncToken::is_own(&SyncToken::Own(token).encode()), "{token}");
        }
    }
}
