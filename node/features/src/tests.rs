//! Tests that `cargo install` can compile the crates that the programs share only once.

use std::{collections::BTreeMap, process::Command};

/// The features of each library that `package` links, by name and version.
fn features_below(package: &str) -> BTreeMap<String, String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--package", package])
        .args(["--edges", "normal,no-proc-macro"])
        .args(["--prefix", "none", "--format", "{p}|{f}"])
        .output()
        .expect("cargo has built this test");
    assert!(output.status.success(), "{output:?}");

    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(|line| line.trim_end_matches(" (*)").split_once('|'))
        .map(|(library, features)| (library.to_owned(), features.to_owned()))
        .collect()
}

#[test]
#[ignore = "slow: may download the sources of Wasmtime"]
fn programs_agree_on_the_features_below_their_shared_crates() {
    let in_node = features_below("opus-node");

    for (program, shared_crates) in [
        ("opus-apphost", ["opus-apps", "opus-ipc", "opus-web"]),
        ("opus-live", ["opus-apps", "opus-ipc", "opus-tls"]),
    ] {
        let in_program = features_below(program);
        for shared in shared_crates {
            let libraries = features_below(shared);
            assert!(libraries.len() > 1, "{shared} has dependencies");

            for library in libraries.keys() {
                assert_eq!(
                    in_program[library], in_node[library],
                    "{program} compiles {shared} again; align {library} in node/features"
                );
            }
        }
    }
}
