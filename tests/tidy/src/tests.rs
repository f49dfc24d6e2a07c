//! The rules, applied to this repository.

use crate::graph::{Graph, root};
use crate::pages::Tree;
use crate::{layers, licences, modules, source};

fn none(complaints: Vec<String>) {
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

#[test]
fn crates_depend_downwards_only() {
    none(layers::check(&Graph::read(&root()).expect("cargo metadata")));
}

#[test]
fn licences_are_allowed() {
    none(licences::check(&Graph::read(&root()).expect("cargo metadata")));
}

#[test]
fn source_files_keep_the_rules() {
    let root = root();
    let files = source::rust_files(&root).expect("reads");
    assert!(files.len() > 50, "found too few files: {}", files.len());
    let judge = |file: &std::path::PathBuf| {
        let text = std::fs::read_to_string(root.join(file)).expect("reads");
        let path = file.to_string_lossy();
        [source::check(&path, &text), modules::check(&path, &text)].concat()
    };
    none(files.iter().flat_map(judge).collect());
}

#[test]
fn links_and_names_of_files_resolve() {
    let tree = Tree::read(&root()).expect("reads");
    assert!(
        tree.pages.contains_key("docs/install/single-host.md"),
        "found too few pages: {:?}",
        tree.pages.keys()
    );
    none(tree.check());
}
