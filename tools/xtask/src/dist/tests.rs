//! Packages a small program in place of ours. `cargo xtask dist-check` runs the real artefacts.

use super::{tools::text, *};

#[test]
#[ignore = "needs dpkg-deb"]
fn package_has_all_files_and_belongs_to_root() {
    require("dpkg-deb", "apt install dpkg").unwrap();

    let dir = tempfile::tempdir().unwrap();
    let root = crate::workspace::root().unwrap();
    for name in PROGRAMS {
        // Its completions are its arguments.
        std::os::unix::fs::symlink("/bin/echo", dir.path().join(name)).unwrap();
    }
    let payload = Payload::load(&root, &dir.path().join(NODE)).unwrap();
    let package = deb::build(&root, &payload, dir.path()).unwrap();
    let fields = text(Command::new("dpkg-deb").arg("--field").arg(&package)).unwrap();
    assert!(fields.contains("\nDepends: libc6 (>= 2."), "{fields}");
    assert_eq!(fields.matches('@').count(), 1, "{fields}");
    let contents = text(Command::new("dpkg-deb").arg("--contents").arg(&package)).unwrap();
    assert!(contents.lines().all(|line| line.contains(" root/root ")));
    let mode = |place: &str| {
        let line = contents.lines().find(|line| line.ends_with(place));
        line.map(|line| &line[..10])
    };
    for program in PROGRAMS.map(|name| format!("./usr/bin/{name}")) {
        assert_eq!(mode(&program), Some("-rwxr-xr-x"), "{program}");
    }
    let shared = payload.help.keys().chain(payload.licences.keys());
    for place in shared.map(String::as_str).chain(deb::COPIED.map(|it| it.1)) {
        assert_eq!(mode(place), Some("-rw-r--r--"), "{place}");
    }
}

#[test]
#[ignore = "slow"]
fn notices_name_linked_and_embedded_works_only() {
    let files = notices::collect(&crate::workspace::root().unwrap(), env!("TARGET")).unwrap();
    let notices = String::from_utf8_lossy(&files["NOTICES"]);
    // libp2p has no licence file, and names its holder in the sources.
    for part in ["\nwasmtime ", "\nhls.js\n", "Copyright 2018 Parity"] {
        assert!(notices.contains(part), "{part}");
    }
    assert!(!notices.contains("\nproptest ") && !notices.contains("\nopus-core "));
}
