//! Keeps the README and `docs/` in step with the code.

use std::collections::BTreeSet;
use std::fs;
use std::iter::repeat;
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
        let (name, anchor) = split_anchor(link);
        let path = Path::new(&page.path);
        (if name.is_empty() { path.to_owned() } else { path.with_file_name(name) }, anchor)
    })
}

/// The same for each page of `docs/` that code or configuration names, as in an error message or an alert.
fn references(file: &File) -> impl Iterator<Item = (PathBuf, Option<&str>)> {
    let words = file.text.split(|c: char| !c.is_alphanumeric() && !"/-.#".contains(c));
    let links = words.map(|word| split_anchor(word.trim_end_matches('.')));
    let pages = links.filter(|(path, _)| path.starts_with("docs/") && path.ends_with(".md"));
    pages.map(|(path, anchor)| (path.into(), anchor))
}

fn split_anchor(link: &str) -> (&str, Option<&str>) {
    link.split_once('#').map_or((link, None), |(path, anchor)| (path, Some(anchor)))
}

/// The links of all pages and the references of all other files, with the file that has each.
fn all_links() -> Vec<(&'static File, PathBuf, Option<&'static str>)> {
    let (pages, sources) = pages_and_sources();
    let links = pages.into_iter().flat_map(|page| repeat(page).zip(local_links(page)));
    let references = sources.into_iter().flat_map(|file| repeat(file).zip(references(file)));
    links.chain(references).map(|(file, (target, anchor))| (file, target, anchor)).collect()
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
    let mut links = all_links();
    links.retain(|(_, target, _)| !project_root().join(target).exists());
    let broken =
        links.iter().map(|(file, target, _)| format!("{}: {}", file.path, target.display()));
    assert_none("broken links", &Vec::from_iter(broken));
}

#[test]
fn anchors_of_links_exist() {
    let mut broken = Vec::new();
    for (file, target, anchor) in all_links() {
        let Some(anchor) = anchor else { continue };
        let text = fs::read_to_string(project_root().join(&target)).unwrap_or_default();
        if !anchors(&text).contains(anchor) {
            broken.push(format!("{}: {}#{anchor}", file.path, target.display()));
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
