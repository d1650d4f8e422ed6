//! Permissions by name, from a token's optional `queen_scope` claim (docs/operations/security.md#scopes).

use queen_types::QueueClass;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub const SCOPE_CLAIM: &str = "queen_scope";

/// Stands for the token's subject in a pattern.
const SUBJECT: &str = "{sub}";

/// The kind of thing that a name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Class {
    Ephemeral,
    Durable,
    Kv,
}

/// What a token may do with a name. No action implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Action {
    Produce,
    Consume,
    Manage,
}

/// An exact name, or a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pattern {
    /// With the subject filled in, and without the final `*`. Every character is literal.
    pub text: String,
    pub is_prefix: bool,
}

/// The names on which a token may act. It narrows the token's role, and never extends it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// By class and action.
    patterns: [[Vec<Pattern>; 3]; 3],
}

/// A token's scope does not permit a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the token's {SCOPE_CLAIM} claim does not permit {} on {} {name:?}; use a token that does",
    .action.name(),
    .class.noun()
)]
pub struct ScopeDenied {
    pub class: Class,
    pub action: Action,
    pub name: Box<str>,
}

/// Why a `queen_scope` claim is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScopeError {
    #[error(
        "token claim {SCOPE_CLAIM} is malformed; it must map ephemeral, durable or kv to produce, \
         consume or manage, and those to arrays of names, which may end in * and may have {SUBJECT} \
         if the token has a subject"
    )]
    Malformed,
    #[error(
        "in token claim {SCOPE_CLAIM}, {SUBJECT} must end a name or be followed by a separator, as \
         in user:{SUBJECT}:*"
    )]
    MissingSeparator,
    #[error(
        "the token's subject contains {0:?}, which follows {SUBJECT} in its {SCOPE_CLAIM} claim, so \
         its names would overlap with another subject's; use a separator that no subject contains, \
         as in user:{SUBJECT}:*"
    )]
    SeparatorInSubject(char),
}

impl Class {
    pub const ALL: [Class; 3] = [Class::Ephemeral, Class::Durable, Class::Kv];

    /// The key in the claim.
    pub fn name(self) -> &'static str {
        self.into()
    }

    fn noun(self) -> &'static str {
        match self {
            Class::Ephemeral => "ephemeral queue",
            Class::Durable => "durable queue",
            Class::Kv => "KV namespace",
        }
    }
}

impl Action {
    pub const ALL: [Action; 3] = [Action::Produce, Action::Consume, Action::Manage];

    /// The key in the claim.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Pattern {
    /// The subject is filled in last, so that it cannot add a wildcard.
    fn parse(pattern: &str, subject: Option<&str>) -> Result<Pattern, ScopeError> {
        let prefix = pattern.strip_suffix('*');
        let text = prefix.unwrap_or(pattern);
        let subject = subject.unwrap_or_default();
        if pattern.is_empty()
            || text.contains('*')
            || (text.contains(SUBJECT) && subject.is_empty())
        {
            return Err(ScopeError::Malformed);
        }
        for (start, _) in pattern.match_indices(SUBJECT) {
            let rest = &pattern[start + SUBJECT.len()..];
            if rest == "*" || rest.starts_with(SUBJECT) {
                return Err(ScopeError::MissingSeparator);
            }
            if let Some(separator) = rest.chars().next().filter(|&it| subject.contains(it)) {
                return Err(ScopeError::SeparatorInSubject(separator));
            }
        }
        Ok(Pattern { text: text.replace(SUBJECT, subject), is_prefix: prefix.is_some() })
    }

    pub fn matches(&self, name: &str) -> bool {
        if self.is_prefix { name.starts_with(&self.text) } else { name == self.text }
    }
}

impl Scope {
    /// Parses a claim of the form `{class: {action: [pattern]}}`.
    ///
    /// # Errors
    /// The claim has anything else, or more than 16 KiB of patterns once `{sub}` is filled in. Or
    /// `{sub}` could match a name of another subject.
    pub fn parse(claim: &Value, subject: Option<&str>) -> Result<Scope, ScopeError> {
        use ScopeError::Malformed;
        let mut scope = Scope::default();
        let mut bytes_left: usize = 16 * 1024;
        for (class, actions) in claim.as_object().ok_or(Malformed)? {
            let class: Class = class.parse().or(Err(Malformed))?;
            for (action, patterns) in actions.as_object().ok_or(Malformed)? {
                let action: Action = action.parse().or(Err(Malformed))?;
                for pattern in patterns.as_array().ok_or(Malformed)? {
                    let pattern = Pattern::parse(pattern.as_str().ok_or(Malformed)?, subject)?;
                    bytes_left = bytes_left.checked_sub(pattern.text.len()).ok_or(Malformed)?;
                    scope.patterns[class as usize][action as usize].push(pattern);
                }
            }
        }
        Ok(scope)
    }

    pub fn patterns(&self, class: Class, action: Action) -> &[Pattern] {
        &self.patterns[class as usize][action as usize]
    }

    pub fn allows(&self, class: Class, action: Action, name: &str) -> bool {
        self.patterns(class, action).iter().any(|pattern| pattern.matches(name))
    }

    /// Whether listings and statistics may show a name, which any action on it permits.
    pub fn reveals(&self, class: Class, name: &str) -> bool {
        Action::ALL.into_iter().any(|action| self.allows(class, action, name))
    }

    /// Like [`Self::allows`], with an error that names what was denied.
    pub fn permit(&self, class: Class, action: Action, name: &str) -> Result<(), ScopeDenied> {
        if self.allows(class, action, name) {
            return Ok(());
        }
        Err(ScopeDenied { class, action, name: name.into() })
    }

    /// Checks that the action is permitted on every name of the class, by the pattern `*`.
    pub fn permit_all(&self, class: Class, action: Action) -> Result<(), ScopeDenied> {
        // No other pattern matches the empty name.
        if self.allows(class, action, "") {
            return Ok(());
        }
        Err(ScopeDenied { class, action, name: "*".into() })
    }
}

impl From<QueueClass> for Class {
    fn from(class: QueueClass) -> Class {
        match class {
            QueueClass::Durable => Class::Durable,
            QueueClass::Ephemeral => Class::Ephemeral,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_match_exactly_or_by_prefix() {
        let claim = json!({"durable": {"produce": ["orders", "user.{sub}.*"], "manage": ["*"]}});
        let scope = Scope::parse(&claim, Some("ada")).unwrap();
        let may_produce = |name| scope.allows(Class::Durable, Action::Produce, name);
        assert!(may_produce("orders") && may_produce("user.ada.inbox"));
        assert!(!may_produce("orders2") && !may_produce("user.bob.inbox"));
        assert!(!scope.allows(Class::Durable, Action::Consume, "orders"));
        assert!(!scope.reveals(Class::Ephemeral, "orders"));
        assert!(scope.permit_all(Class::Durable, Action::Manage).is_ok());
        assert!(scope.permit_all(Class::Durable, Action::Produce).is_err());
    }

    #[test]
    fn subject_cannot_add_a_wildcard() {
        let scope = Scope::parse(&json!({"kv": {"consume": ["{sub}"]}}), Some("*")).unwrap();
        assert!(scope.reveals(Class::Kv, "*") && !scope.reveals(Class::Kv, "config"));
    }

    #[test]
    fn subject_cannot_reach_the_names_of_another() {
        for (pattern, subject, error) in [
            ("user.{sub}.*", "bob@example.co", Some(ScopeError::SeparatorInSubject('.'))),
            ("{sub}:{sub}/inbox", "a/b", Some(ScopeError::SeparatorInSubject('/'))),
            ("user:{sub}*", "ada", Some(ScopeError::MissingSeparator)),
            ("{sub}{sub}:*", "ada", Some(ScopeError::MissingSeparator)),
            ("user:{sub}:*", "bob@example.co", None),
            ("user.{sub}", "bob@example.co", None),
        ] {
            let claim = json!({"kv": {"consume": [pattern]}});
            assert_eq!(Scope::parse(&claim, Some(subject)).err(), error, "{pattern}");
        }
    }

    #[test]
    fn malformed_claims_are_rejected() {
        let with_patterns = |patterns| json!({"kv": {"consume": patterns}});
        for claim in [
            json!(null),
            json!("*"),
            json!({"queues": {}}),
            json!({"kv": {"read": []}}),
            with_patterns(json!("*")),
            with_patterns(json!([""])),
            with_patterns(json!([1])),
            with_patterns(json!(["a*b"])),
            with_patterns(json!(["{sub}*"])),
        ] {
            assert_eq!(Scope::parse(&claim, None), Err(ScopeError::Malformed), "{claim}");
        }
    }

    #[test]
    fn denial_names_the_action_and_the_target() {
        let scope = Scope::parse(&json!({"kv": {"consume": ["a"]}}), None).unwrap();
        let denial = scope.permit(Class::Durable, Action::Produce, "orders").unwrap_err();
        assert!(denial.to_string().contains(r#"produce on durable queue "orders""#), "{denial}");
    }
}
