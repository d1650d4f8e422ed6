//! Keeps the README and `docs/` in step with the code.

use std::collections::BTreeSet;
use std::path::Path;

use crate::assert_none;
use crate::source::{File, files, project_root, read_text};

fn pages_and_sources() -> (Vec<File>, Vec<File>) {
    files().into_iter().partition(|file| file.path.ends_with(".md"))
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

#[test]
fn readme_is_short() {
    let words = read_text("README.md").split_whitespace().count();
    assert!(words <= 1_200, "the README has {words} words; move details to docs/");
}

/// Covers settings, metrics, error codes and test names.
#[test]
fn documented_identifiers_exist() {
    let (pages, sources) = pages_and_sources();
    let known: BTreeSet<&str> = sources.iter().flat_map(|file| identifiers(&file.text)).collect();
    let mut violations = Vec::new();
    for page in pages {
        let is_ours = |name: &&str| {
            !name.ends_with('_')
                && !name.starts_with("pg_")
                && (name.starts_with("QUEEN_") || name.matches('_').count() >= 4)
        };
        let is_known =
            |name: &&str| known.contains(name) || known.contains(name.trim_end_matches("_total"));
        let unknown = identifiers(&page.text).filter(is_ours).filter(|name| !is_known(name));
        violations.extend(unknown.map(|name| format!("{}: {name}", page.path)));
    }
    assert_none("documented but not in the code", &violations);
}

#[test]
fn links_and_references_resolve() {
    let (pages, sources) = pages_and_sources();
    let mut targets = Vec::new();
    for page in &pages {
        let links = page.text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        let local = links.filter(|link| !link.contains("://"));
        targets.extend(local.map(|link| (page, Path::new(&page.path).with_file_name(link))));
    }
    for file in &sources {
        let words = file.text.split(|c: char| !c.is_alphanumeric() && !"/-.".contains(c));
        let paths = words.map(|word| word.trim_end_matches('.'));
        let references = paths.filter(|path| path.starts_with("docs/") && path.ends_with(".md"));
        targets.extend(references.map(|path| (file, path.into())));
    }
    targets.retain(|(_, target)| !project_root().join(target).exists());
    let broken =
        targets.iter().map(|(file, target)| format!("{}: {}", file.path, target.display()));
    assert_none("broken links", &Vec::from_iter(broken));
}
