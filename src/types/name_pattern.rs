//! Regular expressions for queue names, with bounded costs of compiling and matching.
//!
//! Shards and the engine match names, so a pattern is compiled to a deterministic finite automaton
//! (DFA), which takes one table lookup per byte whatever the pattern is.

use std::sync::Arc;

use regex_automata::Input;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_syntax::ast::{self, Ast, Flag};
use regex_syntax::hir::Hir;
use regex_syntax::hir::translate::TranslatorBuilder;

use crate::limits::NAME_BYTES_MAX;

/// Size of the intermediate automaton, which limits the work for each transition of the DFA. Fits
/// `^[\w.-]{1,64}$`.
const NFA_BYTES_MAX: usize = 16 * 1024;
/// Size of the DFA, which has four bytes per transition.
const DFA_BYTES_MAX: usize = 64 * 1024;
/// Working memory for building the DFA.
const BUILD_BYTES_MAX: usize = 32 * 1024;
const NESTING_MAX: u32 = 32;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("pattern must be at most {NAME_BYTES_MAX} bytes, without NUL")]
    TooLong,
    #[error("pattern is not valid: {0}")]
    Syntax(String),
    #[error("pattern must not set the u flag; patterns match bytes, so remove it")]
    Unicode,
    #[error(
        "pattern is too complex; shorten it, anchor it with ^, or use + instead of counted repetitions"
    )]
    TooComplex,
}

/// An unanchored regular expression of bounded size. Classes such as `\w` are ASCII.
#[derive(Clone, Debug)]
pub struct NamePattern {
    text: Arc<str>,
    automaton: Option<Arc<dense::DFA<Vec<u32>>>>,
}

impl NamePattern {
    /// Compiles a pattern, which is too slow for a shard.
    ///
    /// # Errors
    /// `text` is invalid or exceeds a limit.
    pub fn new(text: &str) -> Result<NamePattern, PatternError> {
        let nfa_config = thompson::Config::new()
            .utf8(false)
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(Some(NFA_BYTES_MAX));
        let nfa = thompson::Compiler::new()
            .configure(nfa_config)
            .build_from_hir(&parse(text)?)
            .map_err(|_| PatternError::TooComplex)?;
        let dfa_config = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .accelerate(false)
            .dfa_size_limit(Some(DFA_BYTES_MAX))
            .determinize_size_limit(Some(BUILD_BYTES_MAX));
        let automaton = dense::Builder::new()
            .configure(dfa_config)
            .build_from_nfa(&nfa)
            .map_err(|_| PatternError::TooComplex)?;
        Ok(NamePattern { text: text.into(), automaton: Some(Arc::new(automaton)) })
    }

    /// Stands for a stored pattern that an earlier version accepted, and that exceeds a limit now.
    pub fn uncompiled(text: &str) -> NamePattern {
        NamePattern { text: text.into(), automaton: None }
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `None` if the pattern is [uncompiled](Self::uncompiled).
    pub(crate) fn is_match(&self, name: &str) -> Option<bool> {
        let found = self.automaton.as_ref()?.try_search_fwd(&Input::new(name).earliest(true));
        Some(found.ok()?.is_some())
    }
}

impl PartialEq for NamePattern {
    fn eq(&self, other: &NamePattern) -> bool {
        self.text == other.text
    }
}

impl Eq for NamePattern {}

fn parse(text: &str) -> Result<Hir, PatternError> {
    if text.len() > NAME_BYTES_MAX || text.contains('\0') {
        return Err(PatternError::TooLong);
    }
    let mut parser = ast::parse::ParserBuilder::new().nest_limit(NESTING_MAX).build();
    let tree = parser.parse(text).map_err(|err| PatternError::Syntax(err.to_string()))?;
    ast::visit(&tree, RejectUnicode)?;
    let mut translator = TranslatorBuilder::new().unicode(false).utf8(false).build();
    translator.translate(text, &tree).map_err(|err| PatternError::Syntax(err.to_string()))
}

/// Folding the case of one Unicode class takes milliseconds, and precedes every size check.
struct RejectUnicode;

impl ast::Visitor for RejectUnicode {
    type Output = ();
    type Err = PatternError;

    fn finish(self) -> Result<(), PatternError> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), PatternError> {
        let flags = match node {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        if flags.and_then(|flags| flags.flag_state(Flag::Unicode)) == Some(true) {
            return Err(PatternError::Unicode);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_patterns_fit_the_limits() {
        let word = "a".repeat(32);
        let uuid = "0198c1de-7b1a-7c3e-9f00-1234567890ab";
        for (pattern, name) in [
            (r"^reply-\w{32}$", &*format!("reply-{word}")),
            (r"^[a-z0-9-]{1,64}$", &word.repeat(2)),
            (r"^[\w.-]{1,64}$", &word.repeat(2)),
            (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", &format!("inbox.{uuid}")),
            (r"^(inbox|réponse)\.\w+\.[0-9a-f-]{36}$", &format!("réponse.a.{uuid}")),
            (r"(?i)\b(orders|payments|invoices|shipments)\b.*\.(tmp|retry)$", "eu.Orders.1.tmp"),
            (r"(?-u)^a..b", "aéb"),
        ] {
            let compiled = NamePattern::new(pattern).expect(pattern);
            assert_eq!(compiled.is_match(name), Some(true), "{pattern}");
            assert_eq!(compiled.is_match("other queue"), Some(false), "{pattern}");
        }
    }

    #[test]
    fn expensive_patterns_are_rejected() {
        for pattern in [r"\w{1,255}", "(a{100}){100}", "((a{1000}){1000}){1000}", "a[ab]{20}$"] {
            assert_eq!(NamePattern::new(pattern), Err(PatternError::TooComplex), "{pattern}");
        }
        for pattern in [r"(?iu)[\w\W]", r"a(?u:\w)", r"(?x)( ?u)\w"] {
            assert_eq!(NamePattern::new(pattern), Err(PatternError::Unicode), "{pattern}");
        }
    }
}
