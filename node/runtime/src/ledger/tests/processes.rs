//! Tests in child processes: kills during appends, and a full disk.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};

use super::*;

/// Environment variable with the ledger directory of a child process.
const DIR: &str = "OPUS_TEST_LEDGER";

/// Arguments that run one ignored test of this file in a child process.
fn arguments(test: &str) -> [String; 4] {
    let name = format!("ledger::tests::processes::{test}");
    [
        name,
        "--exact".into(),
        "--ignored".into(),
        "--nocapture".into(),
    ]
}

fn dir_of_parent() -> StateDir {
    let dir = std::env::var_os(DIR).expect("the parent test sets the directory");
    StateDir::open(Path::new(&dir)).unwrap()
}

#[tokio::test]
#[ignore = "child: a process for `confirmed_epochs_survive_any_kill`"]
async fn appends_until_it_is_killed() {
    let (ledger, _) = Ledger::open(&dir_of_parent(), &SECRET, NET);
    let by_epoch = Filter {
        by: By::Epoch,
        ..Filter::default()
    };
    let rows = ledger.usage(by_epoch).await.unwrap();
    let last = rows.last().and_then(|row| row.epoch).unwrap_or(0);
    let mut ended = ledger.ended();
    for epoch in last + 1..=u64::MAX {
        ledger.append(epoch, vec![used(1, epoch)]).unwrap();
        ended.changed().await.unwrap();
        println!(" {epoch}");
    }
}

#[test]
fn confirmed_epochs_survive_any_kill() {
    let (_temp, dir) = dir();
    let mut confirmed = 0;
    for round in 0..20 {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(arguments("appends_until_it_is_killed"))
            .env(DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        // The harness writes before the first number, on the same line.
        let numbers = lines.map_while(|line| {
            let line = line.ok()?;
            Some(
                line.rsplit(' ')
                    .next()
                    .and_then(|word| word.parse::<u64>().ok()),
            )
        });
        let mut numbers = numbers.flatten();
        confirmed = numbers
            .by_ref()
            .nth(round * 7 % 11)
            .expect("the child must append");
        child.kill().unwrap();
        confirmed = numbers.last().unwrap_or(confirmed);
        child.wait().unwrap();
        let (writer, _) = open::open(&dir, signer());
        let found = epochs(&writer);
        let last = *found.last().unwrap();
        assert!(
            found.iter().copied().eq(1..=last) && last >= confirmed,
            "{confirmed}: {found:?}"
        );
        assert_eq!(earned(&writer), 1_000_000 * last);
    }
    assert!(
        confirmed > 20,
        "each process must continue after its killed predecessor"
    );
}

#[tokio::test]
#[ignore = "child: a process for `full_disk_is_reported_and_loses_nothing`"]
async fn appends_to_a_full_disk() {
    let dir = dir_of_parent();
    let (ledger, _) = Ledger::open(&dir, &SECRET, NET);
    ledger.append(1, vec![used(1, 1)]).unwrap();
    assert_eq!(ledger.flush().await, None);
    let filler = dir.path().join("filler");
    fs::write(&filler, vec![1; 1 << 20]).unwrap_err();
    for epoch in 2..=100 {
        ledger.append(epoch, vec![used(1, epoch)]).unwrap();
        let why = ledger.flush().await;
        // The last allocated page still has space for a few records.
        assert!(epoch < 40 || why.unwrap().contains("No space left"));
    }
    assert!(ledger.write_failure().is_some());
    let rows = ledger.usage(Filter::default()).await.unwrap();
    assert_eq!(rows[0].sums.paid(), 100_000_000);
    fs::remove_file(filler).unwrap();
    ledger.append(101, vec![used(1, 101)]).unwrap();
    assert_eq!(ledger.flush().await, None);
    assert_eq!(ledger.write_failure(), None);
    let (writer, report) = open::open(&dir, signer());
    assert_eq!(report, None);
    assert!(epochs(&writer).into_iter().eq(1..=101));
}

/// Mounts a small tmpfs and runs a command. Unprivileged mounts need a user namespace.
const SMALL_DISK: &str =
    r#"mount -t tmpfs -o size=128k none "$OPUS_TEST_LEDGER" && exec "$0" "$@""#;

#[test]
#[ignore = "needs namespaces"]
fn full_disk_is_reported_and_loses_nothing() {
    let (_temp, dir) = dir();
    let on_small_disk = |program: &Path, arguments: &[String]| {
        let mut command = Command::new("unshare");
        command.args([
            "--user",
            "--map-root-user",
            "--mount",
            "sh",
            "-c",
            SMALL_DISK,
        ]);
        command.arg(program).args(arguments).env(DIR, dir.path());
        command.output().unwrap()
    };
    let may = on_small_disk(Path::new("true"), &[]);
    assert!(may.status.success(), "this test needs namespaces: {may:?}");

    let program = std::env::current_exe().unwrap();
    let done = on_small_disk(&program, &arguments("appends_to_a_full_disk"));
    let [read_failure, why] =
        [&done.stdout, &done.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(
        done.status.success() && read_failure.contains("1 passed"),
        "{read_failure}{why}"
    );
}
