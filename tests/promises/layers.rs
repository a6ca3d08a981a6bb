//! Checks that no module imports one that its crate's header lists after it.

use std::fs;
use std::path::{Path, PathBuf};

/// Lists the source files of a module, without its tests.
fn sources(module: &Path) -> Vec<PathBuf> {
    let mut files = vec![module.with_extension("rs")];
    for entry in fs::read_dir(module).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_file() && !path.ends_with("tests.rs") {
            files.extend(sources(&path.with_extension("")));
        }
    }
    files
}

#[test]
fn imports_follow_the_layers() {
    let mut upward = Vec::new();
    for name in ["reconcile", "migrate"] {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../crates/{name}/src"));
        let lib = fs::read_to_string(root.join("lib.rs")).unwrap();
        let table = lib.lines().skip_while(|line| !line.contains("| Module |")).skip(2);
        let cells = table.map_while(|line| line.split('|').nth(1));
        let layers = Vec::from_iter(cells.map(|cell| Vec::from_iter(cell.split('`').skip(1).step_by(2))));
        let layer_of = |module: &str| layers.iter().position(|layer| layer.contains(&module));
        for module in lib.lines().filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod ")) {
            let module = module.trim_end_matches(';');
            let own = layer_of(module).unwrap_or_else(|| panic!("the table of {name} lacks `{module}`"));
            for file in sources(&root.join(module)) {
                for path in fs::read_to_string(&file).unwrap().split("crate::").skip(1) {
                    let used = path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
                    if layer_of(used).is_some_and(|layer| layer > own) {
                        upward.push(format!("{} uses `{used}`", file.display()));
                    }
                }
            }
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}
