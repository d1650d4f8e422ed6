//! Keeps the README and `docs/` in step with the code.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::assert_none;
use crate::source::{File, files, project_root, read_text};

fn pages_and_sources() -> (Vec<&'static File>, Vec<&'static File>) {
    files().into_iter().partition(|file| file.path.ends_with(".md"))
}

fn identifiers(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
}

/// The target of each link within the repository, from its root, and the link's anchor.
fn local_links(page: &File) -> impl Iterator<Item = (PathBuf, Option<&str>)> {
    let links = page.text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    links.filter(|link| !link.contains("://")).map(|link| {
        let (name, anchor) = link.split_once('#').map_or((link, None), |it| (it.0, Some(it.1)));
        let path = Path::new(&page.path);
        (if name.is_empty() { path.to_owned() } else { path.with_file_name(name) }, anchor)
    })
}

/// The anchors that GitHub gives to the headings of a page. It numbers repeated ones.
fn anchors(page: &str) -> BTreeSet<String> {
    let prose = page.split("```").step_by(2).flat_map(str::lines);
    let mut anchors = BTreeSet::new();
    for heading in prose.filter(|line| line.starts_with('#')) {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let (mut anchor, mut repeats) = (name.clone(), 0);
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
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
        targets.extend(local_links(page).map(|(target, _)| (page, target)));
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

#[test]
fn anchors_of_links_exist() {
    let mut broken = Vec::new();
    for page in pages_and_sources().0 {
        for (target, anchor) in local_links(page) {
            let Some(anchor) = anchor else { continue };
            let text = fs::read_to_string(project_root().join(&target)).unwrap_or_default();
            if !anchors(&text).contains(anchor) {
                broken.push(format!("{}: {}#{anchor}", page.path, target.display()));
            }
        }
    }
    assert_none("links to missing headings", &broken);
}

#[test]
fn index_lists_every_page() {
    let index = read_text("docs/README.md");
    let pages = pages_and_sources().0;
    let names = pages.iter().filter_map(|page| page.path.strip_prefix("docs/"));
    let missing =
        names.filter(|name| *name != "README.md" && !index.contains(&format!("]({name})")));
    assert_none("missing from docs/README.md", &Vec::from_iter(missing.map(str::to_owned)));
}

#[test]
fn headings_become_anchors() {
    let page = "# Choosing `max_size`, again\n```sh\n# comment\n```\n## Limits\n### Limits\n";
    assert_eq!(Vec::from_iter(anchors(page)), ["choosing-max_size-again", "limits", "limits-1"]);
}
