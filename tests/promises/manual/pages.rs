//! Checks the manual's links, and that its lists of phases and classes are complete.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns a page without its code blocks.
fn prose(path: &str) -> String {
    read(path).split("```").step_by(2).collect()
}

/// Lists the Markdown files in a folder.
fn pages(folder: &str) -> Vec<String> {
    let entries = fs::read_dir(Path::new(ROOT).join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let pages = entries.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.map(|path| format!("{folder}/{}", path.file_name().unwrap().display())).collect()
}

/// Returns the anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    text.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let mut broken = Vec::new();
    for folder in [".", "crates", "docs", "docs/reference"] {
        for page in pages(folder) {
            let text = prose(&page);
            let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
            for link in links.filter(|link| !link.contains("://")) {
                let (file, section) = link.split_once('#').unwrap_or((link, ""));
                let target = if file.is_empty() { page.clone() } else { format!("{folder}/{file}") };
                let has_section =
                    || prose(&target).lines().any(|line| line.starts_with('#') && anchor(line) == section);
                if !(Path::new(ROOT).join(&target).exists() && (section.is_empty() || has_section())) {
                    broken.push(format!("{page}: {link}"));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn index_links_to_every_page() {
    let index = read("docs/README.md");
    for page in [pages("docs"), pages("docs/reference")].concat() {
        let link = page.strip_prefix("docs/").unwrap();
        assert!(link == "README.md" || index.contains(&format!("]({link})")), "the index omits {page}");
    }
}

#[test]
fn reference_lists_every_phase_outcome_and_drift_class() {
    for (proto, prefix, page, heading) in [
        ("migration_service", "MIGRATION_PHASE_", "migrations", "## Phases"),
        ("common", "MEMBER_PHASE_", "migrations", "## Member phases"),
        ("migration_service", "MEMBER_OUTCOME_", "migrations", "## Member outcomes"),
        ("common", "DRIFT_CLASS_", "drift", "# Drift classes"),
    ] {
        let source = read(&format!("proto/berth/v1/{proto}.proto"));
        let values = source.lines().filter_map(|line| line.trim().strip_prefix(prefix)?.split(' ').next());
        let values: BTreeSet<_> = values.filter(|value| *value != "UNSPECIFIED").collect();
        let text = read(&format!("docs/reference/{page}.md"));
        let section = text.split_once(heading).unwrap().1.split("\n#").next().unwrap();
        let rows: BTreeSet<_> =
            section.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
        assert!(!values.is_empty(), "{proto}.proto has no {prefix} values");
        assert_eq!(rows, values, "{heading} in {page}.md");
    }
}
