//! Backups and exports reach only the place that the user names, and no other user.

use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
};

use super::{AT, node_with_store, piped};
use crate::bench::{Bench, chmod, code, ends, errors};

fn mode(bench: &Bench, name: &str) -> u32 {
    bench.path(name).metadata().unwrap().mode() & 0o777
}

/// Runs a command as with `>out`, and returns that file.
async fn redirected(bench: &Bench, line: &str) -> Vec<u8> {
    let out = fs::File::create(bench.path("out")).unwrap();
    chmod(bench.path("out"), 0o644);
    let mut child = bench
        .command(&format!("{AT} {line}"))
        .stdout(out)
        .spawn()
        .unwrap();

    assert!(ends(line, child.wait()).await.unwrap().success(), "{line}");
    assert_eq!(mode(bench, "out"), 0o600, "{line}");
    fs::read(bench.path("out")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_pass_through_links_and_pipes() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    symlink("/dev/stdout", bench.path("stdout")).unwrap();
    symlink("saved", bench.path("link")).unwrap();
    for _ in 0..2 {
        bench.text(&format!("{AT} backup link")).await;
    }

    for (backup, source) in [
        (fs::read(bench.path("saved")).unwrap(), "-"),
        (redirected(&bench, "backup stdout").await, "-"),
        (redirected(&bench, "backup - --json").await, "/dev/stdin"),
        (bench.run(&format!("{AT} backup stdout")).await.stdout, "-"),
    ] {
        let restored = piped(&Bench::new(), &format!("restore {source}"), &backup).await;
        assert_eq!(code(&restored), 0, "{}", errors(&restored));
    }
    assert!(bench.path("stdout").is_symlink() && bench.path("link").is_symlink());
    assert!(!bench.path("-").exists());
    Bench::new()
        .fails("restore /dev/zero", 1, "not a backup")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_are_private_and_replace_only_their_like() {
    let bench = Bench::new();
    let _node = node_with_store(&bench).await;
    assert!(
        redirected(&bench, "state export api")
            .await
            .starts_with(b"OPUSSTATE")
    );
    for line in ["state export api --out export", "backup backup"] {
        for _ in 0..2 {
            bench.text(&format!("{AT} {line}")).await;
        }
    }
    assert_eq!([mode(&bench, "export"), mode(&bench, "backup")], [0o600; 2]);

    let key = ".config/opus/owner.key";
    let read = || ["export", "backup", key].map(|name| fs::read(bench.path(name)).unwrap());
    let before = read();
    for (line, words) in [
        ("state export api --out backup".to_owned(), "another name"),
        ("backup export".to_owned(), "another name"),
        (format!("backup {key}"), "another name"),
        (
            "state export api --out export --key absent".to_owned(),
            "absent",
        ),
    ] {
        let refused = bench.run(&format!("{AT} {line}")).await;
        assert!(
            code(&refused) != 0 && errors(&refused).contains(words),
            "{line}"
        );
    }
    assert_eq!(read(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn ban_deletes_the_only_copy_of_a_store_only_when_confirmed() {
    let bench = Bench::new();
    let _node = node_with_store(&bench).await;
    bench.text(&format!("{AT} state set api k one")).await;

    bench.fails(&format!("{AT} app ban api"), 1, "--yes").await;
    assert_eq!(bench.text(&format!("{AT} state get api k")).await, "one");
    bench.text(&format!("{AT} app ban api --yes")).await;
}
